//! Parses and detects the detach key sequence, which disconnects a client and leaves the process running.

use crate::error::{Error, Result};

/// The default detach sequence: Ctrl-P Ctrl-Q.
const DEFAULT_KEYS: [u8; 2] = [0x10, 0x11];

/// Detects the detach keys in user input.
#[derive(Debug)]
pub struct DetachKeys {
    keys: Vec<u8>,
    matched: usize,
}

impl DetachKeys {
    /// Creates a detector for `keys`. `None` means Ctrl-P Ctrl-Q; an empty sequence disables detaching.
    pub fn new(keys: Option<&[u8]>) -> Self {
        Self { keys: keys.unwrap_or(&DEFAULT_KEYS).to_vec(), matched: 0 }
    }

    /// Returns the input to forward, and whether the user detached. A partial match is held back until the next key.
    pub fn scan_input(&mut self, bytes: &[u8]) -> (Vec<u8>, bool) {
        let mut to_forward = Vec::with_capacity(bytes.len());
        for byte in bytes {
            if self.keys.get(self.matched) == Some(byte) {
                self.matched += 1;
                if self.matched == self.keys.len() {
                    self.matched = 0;
                    return (to_forward, true);
                }
                continue;
            }
            to_forward.extend_from_slice(&self.keys[..self.matched]);
            self.matched = usize::from(self.keys.first() == Some(byte));
            if self.matched == 0 {
                to_forward.push(*byte);
            }
        }
        (to_forward, false)
    }
}

/// Converts key names such as `ctrl-p,ctrl-q` to the bytes that terminals send.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] for an invalid key name.
pub fn parse_detach_keys(names: &str) -> Result<Vec<u8>> {
    let parse_key = |name: &str| match (name.strip_prefix("ctrl-").map(str::as_bytes), name.as_bytes()) {
        (Some([byte @ (b'a'..=b'z' | b'@' | b'[' | b'\\' | b']' | b'^' | b'_')]), _) => {
            Ok(byte.to_ascii_uppercase() & 0x1f)
        }
        (None, [byte]) => Ok(*byte),
        _ => Err(Error::bad_argument(format!("Unknown character: '{name}'"))),
    };
    names.split(',').map(parse_key).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn detach_keys_match_across_reads_and_other_input_is_forwarded() {
        let mut keys = DetachKeys::new(None);
        assert_eq!(keys.scan_input(b"ab\x10"), (b"ab".to_vec(), false));
        assert_eq!(keys.scan_input(b"c"), (b"\x10c".to_vec(), false));
        assert_eq!(keys.scan_input(b"\x10\x10"), (b"\x10".to_vec(), false));
        assert_eq!(keys.scan_input(b"\x11rest"), (Vec::new(), true));
        assert_eq!(DetachKeys::new(Some(b"")).scan_input(b"\x10\x11"), (b"\x10\x11".to_vec(), false));
    }

    #[test]
    fn detach_key_names_are_parsed() {
        assert_eq!(parse_detach_keys("ctrl-p,ctrl-q").unwrap(), DEFAULT_KEYS);
        assert_eq!(parse_detach_keys("a,ctrl-a").unwrap(), [97, 1]);
        for unknown in ["ctrl-1", "ctrl-", "ab", ""] {
            assert!(parse_detach_keys(unknown).is_err(), "{unknown}");
        }
    }
}
