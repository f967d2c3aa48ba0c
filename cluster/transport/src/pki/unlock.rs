//! Unlock keys (`SWMKEY-1-…`), which encrypt the managers' keys on disk when `--autolock` is on.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use rand::Rng;

use super::CaError;

const PREFIX: &str = "SWMKEY-1-";
const KEY_BYTES: usize = 32;

/// The key that a locked manager needs to decrypt its files.
#[derive(Clone, PartialEq, Eq)]
pub struct UnlockKey([u8; KEY_BYTES]);

impl UnlockKey {
    /// Generates a new key.
    pub fn generate() -> Self {
        let mut bytes = [0; KEY_BYTES];
        rand::rng().fill_bytes(&mut bytes);
        Self(bytes)
    }

    /// Parses the output of [`fmt::Display`].
    ///
    /// # Errors
    /// If `text` is not a valid unlock key.
    pub fn parse(text: &str) -> Result<Self, CaError> {
        let bytes = text.trim().strip_prefix(PREFIX).and_then(|text| STANDARD_NO_PAD.decode(text).ok());
        bytes.and_then(|bytes| bytes.try_into().ok()).map(Self).ok_or(CaError::UnlockKey)
    }

    /// The raw bytes of the key.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Display for UnlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}", STANDARD_NO_PAD.encode(self.0))
    }
}

impl fmt::Debug for UnlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}…")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unlock_key_round_trips_and_malformed_keys_are_rejected() {
        let key = UnlockKey::generate();
        let text = key.to_string();
        assert_eq!(text.len(), PREFIX.len() + 43);
        assert_eq!(UnlockKey::parse(&format!("{text}\n")).unwrap(), key);
        assert_eq!(format!("{key:?}"), "SWMKEY-1-…");
        for wrong in ["", "SWMKEY-1-", &text[..20], &text.replace("-1-", "-2-"), &format!("{text}AAAA")] {
            assert!(UnlockKey::parse(wrong).is_err(), "{wrong}");
        }
    }
}
