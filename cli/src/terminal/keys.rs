//! Decodes terminal input bytes and escape sequences into keys.

/// An unterminated escape sequence longer than this is discarded.
const SEQUENCE_MAX: usize = 32;
const ESCAPE: u8 = 0x1b;
const BELL: u8 = 0x07;

/// A key press.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Key {
    /// A character key.
    Char(char),
    /// A letter together with Ctrl.
    Ctrl(char),
    Enter,
    Escape,
    Tab,
    /// Shift-Tab.
    BackTab,
    Backspace,
    Up,
    Down,
    Left,
    Right,
    PageUp,
    PageDown,
    Home,
    End,
}

/// An incremental decoder; input may be split anywhere.
#[derive(Debug, Default)]
pub(super) struct KeyDecoder {
    waiting: Vec<u8>,
}

impl KeyDecoder {
    /// Adds bytes, and returns the keys that are now complete.
    pub(super) fn decode_bytes(&mut self, bytes: &[u8]) -> Vec<Key> {
        self.waiting.extend_from_slice(bytes);
        let mut keys = Vec::new();
        while let Some((key, length)) = decode_key(&self.waiting) {
            keys.extend(key);
            self.waiting.drain(..length);
        }
        keys
    }

    /// Whether an incomplete sequence is pending, which may be a lone Escape.
    pub(super) fn has_incomplete_sequence(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Flushes an incomplete terminal escape sequence once no further input has arrived. A lone ESC byte is returned as the Escape key; any
    /// other partial sequence is discarded.
    pub(super) fn finish_incomplete_sequence(&mut self) -> Option<Key> {
        let pending_bytes = std::mem::take(&mut self.waiting);
        (pending_bytes.as_slice() == [ESCAPE]).then_some(Key::Escape)
    }
}

/// The first key, if recognized, and its length in bytes; `None` if it is incomplete.
fn decode_key(bytes: &[u8]) -> Option<(Option<Key>, usize)> {
    let (first_byte, rest) = bytes.split_first()?;
    let key = match *first_byte {
        ESCAPE => return decode_escape_sequence(rest).map(|(key, length)| (key, length + 1)),
        b'\r' | b'\n' => Some(Key::Enter),
        b'\t' => Some(Key::Tab),
        0x08 | 0x7f => Some(Key::Backspace),
        control_code @ 1..=26 => Some(Key::Ctrl(char::from(control_code + b'a' - 1))),
        0..=31 => None,
        _ => return decode_utf8(bytes),
    };
    Some((key, 1))
}

/// Decodes the bytes after an escape byte.
fn decode_escape_sequence(bytes: &[u8]) -> Option<(Option<Key>, usize)> {
    match bytes.split_first()? {
        (b'[', rest) => {
            let Some(final_index) = rest.iter().position(|byte| (0x40..=0x7e).contains(byte)) else {
                return (rest.len() > SEQUENCE_MAX).then_some((None, bytes.len()));
            };
            let (parameters, end) = rest.split_at(final_index);
            Some((decode_special_key(parameters.split(|byte| *byte == b';').next()?, *end.first()?), final_index + 2))
        }
        (b'O', rest) => Some((decode_special_key(&[], *rest.first()?), 2)),
        // An OSC or DCS sequence is the terminal's reply to a program that has exited. That program chose its contents, so they must not
        // count as key presses.
        (b']' | b'P', rest) => {
            let end = rest.iter().position(|byte| matches!(*byte, BELL | ESCAPE))?;
            let final_index = if *rest.get(end)? == BELL { end } else { end + 1 };
            rest.get(final_index).map(|_| (None, final_index + 2))
        }
        // The Escape key itself, followed by another key.
        _ => Some((Some(Key::Escape), 0)),
    }
}

fn decode_special_key(parameter: &[u8], final_byte: u8) -> Option<Key> {
    Some(match (final_byte, parameter) {
        (b'A', _) => Key::Up,
        (b'B', _) => Key::Down,
        (b'C', _) => Key::Right,
        (b'D', _) => Key::Left,
        (b'Z', _) => Key::BackTab,
        (b'H', _) | (b'~', b"1" | b"7") => Key::Home,
        (b'F', _) | (b'~', b"4" | b"8") => Key::End,
        (b'~', b"5") => Key::PageUp,
        (b'~', b"6") => Key::PageDown,
        _ => return None,
    })
}

fn decode_utf8(bytes: &[u8]) -> Option<(Option<Key>, usize)> {
    let length = match *bytes.first()? {
        0..=0x7f => 1,
        0xc2..=0xdf => 2,
        0xe0..=0xef => 3,
        0xf0..=0xf4 => 4,
        _ => return Some((None, 1)),
    };
    let text = std::str::from_utf8(bytes.get(..length)?).ok();
    let character = text.and_then(|text| text.chars().next());
    Some((character.map(Key::Char), character.map_or(1, |_| length)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_decoder_handles_sequences_split_across_reads() {
        let typed = "j\x1b[A\x1bOB\x1b[5~\x1b[1;5H\x1b[99x\r\x7f\x03é\x1b[Z日";
        let expected = [
            Key::Char('j'),
            Key::Up,
            Key::Down,
            Key::PageUp,
            Key::Home,
            Key::Enter,
            Key::Backspace,
            Key::Ctrl('c'),
            Key::Char('é'),
            Key::BackTab,
            Key::Char('日'),
        ];
        assert_eq!(KeyDecoder::default().decode_bytes(typed.as_bytes()), expected);
        let mut keys = KeyDecoder::default();
        let one_by_one: Vec<Key> = typed.bytes().flat_map(|byte| keys.decode_bytes(&[byte])).collect();
        assert_eq!(one_by_one, expected);
        assert!(!keys.has_incomplete_sequence());
    }

    #[test]
    fn lone_escape_byte_decodes_as_escape_key() {
        let mut keys = KeyDecoder::default();
        assert!(keys.decode_bytes(b"\x1b").is_empty() && keys.has_incomplete_sequence());
        assert_eq!((keys.finish_incomplete_sequence(), keys.has_incomplete_sequence()), (Some(Key::Escape), false));
        assert_eq!(keys.decode_bytes(b"\x1b\x1b[B"), [Key::Escape, Key::Down]);
        assert_eq!(keys.decode_bytes(b"\x1bq"), [Key::Escape, Key::Char('q')]);
        let endless = [b"\x1b[".as_slice(), &[b'1'; SEQUENCE_MAX + 1]].concat();
        assert!(keys.decode_bytes(&endless).is_empty() && !keys.has_incomplete_sequence());
        assert_eq!(keys.decode_bytes(b"\xff\xc3x"), [Key::Char('x')]);
    }

    #[test]
    fn key_decoder_ignores_terminal_query_responses() {
        let responses = b"\x1b]11;rgb:ff/ff/ff\x1b\\\x1b]lxy\x07\x1bP1$rxy\x1b\\q";
        assert_eq!(KeyDecoder::default().decode_bytes(responses), [Key::Char('q')]);
        let mut keys = KeyDecoder::default();
        let one_by_one: Vec<Key> = responses.iter().flat_map(|byte| keys.decode_bytes(&[*byte])).collect();
        assert_eq!(one_by_one, [Key::Char('q')]);
    }
}
