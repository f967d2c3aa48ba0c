//! Path normalisation (RFC 3986, section 6.2.2), so that equivalent paths match the same route.

use std::borrow::Cow;

/// Decodes escaped unreserved characters, upper-cases other escapes, escapes a stray `%` and bytes outside visible ASCII, resolves dot
/// segments and merges slashes. `%2F` stays escaped. Text that does not start with a slash, such as `*`, is returned unchanged.
pub fn normalize_path(path: &str) -> Cow<'_, str> {
    let may_change = |pair: &[u8]| matches!(pair, [b'/', b'/' | b'.'] | [_, b'%' | ..=b' ' | 0x7f..]);
    if !path.starts_with('/') || !path.as_bytes().windows(2).any(may_change) {
        return Cow::Borrowed(path);
    }
    let normalized_path = resolve_segments(&normalize_escapes(path));
    if normalized_path == path { Cow::Borrowed(path) } else { Cow::Owned(normalized_path) }
}

/// The escaping part of [`normalize_path`].
pub(crate) fn normalize_escapes(path: &str) -> String {
    let hex_digit = |digit: u8| char::from(b"0123456789ABCDEF"[usize::from(digit)]);
    let mut normalized_path = String::with_capacity(path.len());
    let mut rest = path.as_bytes();
    while let [first_byte, remaining_bytes @ ..] = rest {
        let (byte, is_literal, remaining_bytes) = match split_escape(rest) {
            Some((byte, remaining_bytes)) => {
                (byte, byte.is_ascii_alphanumeric() || b"-._~".contains(&byte), remaining_bytes)
            }
            // A stray `%` could form a new escape with the characters that are decoded after it.
            None => (*first_byte, first_byte.is_ascii_graphic() && *first_byte != b'%', remaining_bytes),
        };
        if is_literal {
            normalized_path.push(char::from(byte));
        } else {
            normalized_path.extend(['%', hex_digit(byte >> 4), hex_digit(byte & 15)]);
        }
        rest = remaining_bytes;
    }
    normalized_path
}

fn split_escape(text: &[u8]) -> Option<(u8, &[u8])> {
    let [b'%', high, low, rest @ ..] = text else { return None };
    let value = char::from(*high).to_digit(16)? * 16 + char::from(*low).to_digit(16)?;
    Some((u8::try_from(value).ok()?, rest))
}

fn resolve_segments(path: &str) -> String {
    let mut normalized_path = String::with_capacity(path.len());
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => normalized_path.truncate(normalized_path.rfind('/').unwrap_or(0)),
            _ => normalized_path.extend(["/", segment]),
        }
    }
    if matches!(path.rsplit('/').next(), Some("" | "." | "..")) {
        normalized_path.push('/');
    }
    normalized_path
}
