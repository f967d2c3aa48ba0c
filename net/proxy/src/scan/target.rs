//! Percent-encodes the bytes of a request's target that other servers accept, but that `http::Uri` cannot hold.

use percent_encoding::percent_encode_byte;

/// Percent-encodes part of a request target; `None` if nothing changes. `is_query` says whether an earlier part of the target had a `?`.
pub(super) fn escape(target_part: &[u8], mut is_query: bool) -> Option<Vec<u8>> {
    if !target_part.iter().any(|byte| matches!(byte, b'"' | b'<' | b'>' | b'`' | 0x80..)) {
        return None;
    }
    let mut escaped_bytes = Vec::with_capacity(target_part.len());
    for chunk in target_part.utf8_chunks() {
        for byte in chunk.valid().bytes() {
            is_query |= byte == b'?';
            match (byte, is_query) {
                (b'<' | b'>', _) | (b'"', true) | (b'`', false) => {
                    escaped_bytes.extend(percent_encode_byte(byte).bytes())
                }
                _ => escaped_bytes.push(byte),
            }
        }
        escaped_bytes.extend(chunk.invalid().iter().flat_map(|byte| percent_encode_byte(*byte).bytes()));
    }
    (escaped_bytes.len() != target_part.len()).then_some(escaped_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_target_escapes_exactly_the_visible_bytes_invalid_in_uri() {
        for byte in (b'!'..=b'~').chain(0x80..=0xff) {
            for target in [vec![b'/', byte], vec![b'/', b'?', byte]] {
                let escaped = escape(&target, false);
                assert_eq!(escaped.is_some(), http::Uri::try_from(&target[..]).is_err(), "{target:?}");
                assert!(http::Uri::try_from(escaped.unwrap_or(target)).is_ok(), "{byte}");
            }
        }
    }
}
