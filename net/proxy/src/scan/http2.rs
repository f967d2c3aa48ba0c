//! Tracks the boundaries of HTTP/2 frames. It escapes `:path`, and detects pings, which h2 answers without reporting them.
//!
//! **Invariant:** the server's HPACK dynamic table must stay identical to the client's, so a `:path` that the client adds to the table is
//! not escaped.

use std::borrow::Cow;

use super::{Step, huffman, target};

pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEAD_BYTES: usize = 9;
/// The default of `SETTINGS_MAX_FRAME_SIZE`.
const PAYLOAD_BYTES: usize = 16 << 10;
const HEADERS: u8 = 1;
const PING: u8 = 6;
const FLAG_ACK: u8 = 0x01;
const FLAG_PADDED: u8 = 0x08;
const FLAG_PRIORITY: u8 = 0x20;
/// How many header fields are searched for `:path`. It follows at most two table size updates and the other pseudo-headers.
const LEADING_FIELDS: usize = 7;

pub(crate) struct Http2Scanner {
    /// The number of input bytes to pass through before the next HTTP/2 frame starts.
    skip: usize,
    pub has_ping: bool,
}

impl Http2Scanner {
    pub(crate) fn new() -> Self {
        Self { skip: PREFACE.len(), has_ping: false }
    }

    pub(super) fn step(&mut self, input: &[u8]) -> Step {
        if self.skip == 0 {
            let Some(&[length_high, length_middle, length_low, frame_type, flags, ..]) =
                input.first_chunk::<FRAME_HEAD_BYTES>()
            else {
                return Step::Incomplete;
            };
            let length = u32::from_be_bytes([0, length_high, length_middle, length_low]) as usize;
            if frame_type == HEADERS && length <= PAYLOAD_BYTES {
                let Some(frame) = input.get(..FRAME_HEAD_BYTES + length) else { return Step::Incomplete };
                return escape_path(frame, flags)
                    .map_or(Step::Pass(frame.len()), |replacement| Step::Replace(frame.len(), replacement));
            }
            self.has_ping |= frame_type == PING && flags & FLAG_ACK == 0;
            self.skip = FRAME_HEAD_BYTES + length;
        }
        let skipped_bytes = self.skip.min(input.len());
        self.skip -= skipped_bytes;
        Step::Pass(skipped_bytes)
    }
}

/// Returns a HEADERS frame with its `:path` escaped. `None` leaves the frame unchanged, for h2 to accept or reject.
fn escape_path(frame: &[u8], flags: u8) -> Option<Vec<u8>> {
    let is_padded = flags & FLAG_PADDED != 0;
    let block_start = FRAME_HEAD_BYTES + usize::from(is_padded) + if flags & FLAG_PRIORITY == 0 { 0 } else { 5 };
    let block_end = frame.len().checked_sub(if is_padded { usize::from(*frame.get(FRAME_HEAD_BYTES)?) } else { 0 })?;
    let mut header_block = Block(frame.get(block_start..block_end)?);
    header_block.seek_path()?;
    let before_path = &frame[..block_end - header_block.0.len()];
    let path = target::escape(&header_block.string()?, false)?;
    let mut new_frame =
        [before_path, &encode_length(path.len()), &path, &frame[block_end - header_block.0.len()..]].concat();
    let length = new_frame.len() - FRAME_HEAD_BYTES;
    new_frame[..3].copy_from_slice(&(length as u32).to_be_bytes()[1..]);
    (length <= PAYLOAD_BYTES).then_some(new_frame)
}

/// The unread part of a header block (RFC 7541, sections 5 and 6).
struct Block<'a>(&'a [u8]);

impl<'a> Block<'a> {
    /// Advances to the value of a literal `:path` that does not enter the dynamic table.
    fn seek_path(&mut self) -> Option<()> {
        for _ in 0..LEADING_FIELDS {
            match *self.0.first()? {
                0x80.. => _ = self.integer(0x7f)?,
                0x20..0x40 => _ = self.integer(0x1f)?,
                first_byte => {
                    let enters_table = first_byte >= 0x40;
                    let is_path_header = match self.integer(if enters_table { 0x3f } else { 0x0f })? {
                        0 => *self.string()? == *b":path",
                        static_index => matches!(static_index, 4 | 5),
                    };
                    if is_path_header {
                        return (!enters_table).then_some(());
                    }
                    self.encoded_string()?;
                }
            }
        }
        None
    }

    fn integer(&mut self, mask: u8) -> Option<usize> {
        let mut value = usize::from(self.0.split_off_first()? & mask);
        if value < usize::from(mask) {
            return Some(value);
        }
        for shift in [0, 7, 14] {
            let byte = self.0.split_off_first()?;
            value += usize::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(value);
            }
        }
        None
    }

    fn encoded_string(&mut self) -> Option<&'a [u8]> {
        let length = self.integer(0x7f)?;
        self.0.split_off(..length)
    }

    fn string(&mut self) -> Option<Cow<'a, [u8]>> {
        let is_huffman = self.0.first()? & 0x80 != 0;
        let bytes = self.encoded_string()?;
        Some(if is_huffman { huffman::decode(bytes)?.into() } else { bytes.into() })
    }
}

/// Encodes the length prefix of an HPACK string that has no Huffman coding.
fn encode_length(length: usize) -> Vec<u8> {
    let Some(mut remaining_length) = length.checked_sub(0x7f) else { return vec![length as u8] };
    let mut bytes = vec![0x7f];
    while remaining_length >= 0x80 {
        bytes.push(remaining_length as u8 | 0x80);
        remaining_length >>= 7;
    }
    bytes.push(remaining_length as u8);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scan::Scanner;

    /// A frame with padding and a priority. `name` is the start of the field that has the path.
    fn frame(kind: u8, name: &[u8], path: &str) -> Vec<u8> {
        let start = b"\x02\0\0\0\0\x10\x3f\xe1\x1f\x82\x41\x01<";
        let payload = [start, name, &encode_length(path.len()), path.as_bytes(), b"\x86\0\0"].concat();
        let head = [kind, FLAG_PADDED | FLAG_PRIORITY, 0, 0, 0, 1];
        [&(payload.len() as u32).to_be_bytes()[1..], &head, &payload].concat()
    }

    #[test]
    fn http2_scanner_escapes_only_paths_that_are_not_added_to_the_hpack_dynamic_table() {
        let stream = |path: &str| {
            let unchanged = [frame(0, b"\x04", "/<"), frame(HEADERS, b"\x44", "/<")].concat();
            let changed = [&b"\x04"[..], b"\x15", b"\0\x05:path"].map(|name| frame(HEADERS, name, path)).concat();
            [PREFACE, &unchanged, &changed].concat()
        };
        let (input, expected) = (stream(&"/<".repeat(70)), stream(&"/%3C".repeat(70)));
        for size in 1..=input.len() {
            assert_eq!(Scanner::Http2(Http2Scanner::new()).scan_in_parts(&input, size), expected, "{size}");
        }
    }

    #[test]
    fn http2_escape_path_returns_none_for_truncated_frame_or_oversized_path() {
        let (whole, flags) = (frame(HEADERS, b"\x04", "/<<<"), FLAG_PADDED | FLAG_PRIORITY);
        for end in FRAME_HEAD_BYTES..=whole.len() {
            assert_eq!(escape_path(&whole[..end], flags).is_some(), end >= whole.len() - 1, "{end}");
        }
        assert_eq!(escape_path(&frame(HEADERS, b"\x04", &"<".repeat(6000)), flags), None);
    }
}
