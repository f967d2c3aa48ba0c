//! Content digests: the names of blobs, layers and images.
//!
//! Every registry serves sha256; some images are pinned to sha512. Parsing rejects other algorithms by name, so a [`Digest`] is always well
//! formed.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use skep_common::ErrorKind;
use thiserror::Error;

/// Why a text is not a digest.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum DigestError {
    /// The digest lacks the `algorithm:` prefix.
    #[error("invalid checksum digest format: {text:?} (expected sha256:<64 hexadecimal digits>)")]
    Format {
        /// The input text.
        text: String,
    },
    /// The algorithm is not one of those supported.
    #[error("unsupported digest algorithm {algorithm:?} (sha256 and sha512 are supported)")]
    Algorithm {
        /// The digest's algorithm name, which is the part before the colon in `ALGORITHM:HEX`.
        algorithm: String,
    },
    /// The hexadecimal part has the wrong length for the algorithm.
    #[error("invalid checksum digest length: {text:?} has {digits} digits, {algorithm} has {expected}")]
    Length {
        /// The input text.
        text: String,
        /// The actual number of characters in the digest's hexadecimal part.
        digits: usize,
        /// The algorithm name.
        algorithm: &'static str,
        /// The required number of digits.
        expected: usize,
    },
}

impl DigestError {
    /// The kind of failure: always a bad argument.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        ErrorKind::BadArgument
    }
}

/// How a digest is computed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Algorithm {
    Sha256,
    Sha512,
}

impl Algorithm {
    const ALL: [Algorithm; 2] = [Algorithm::Sha256, Algorithm::Sha512];

    fn name(self) -> &'static str {
        match self {
            Algorithm::Sha256 => "sha256",
            Algorithm::Sha512 => "sha512",
        }
    }

    /// The digest length in bytes.
    fn length_in_bytes(self) -> usize {
        match self {
            Algorithm::Sha256 => 32,
            Algorithm::Sha512 => 64,
        }
    }
}

/// A digest, written `sha256:<64 lower-case hexadecimal digits>`, or `sha512:` with 128 of them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Digest {
    algorithm: Algorithm,
    /// The digest bytes, zero-padded for shorter algorithms.
    bytes: [u8; 64],
}

impl Digest {
    /// The sha256 digest of bytes that are in memory.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Digest {
        Hasher::new().digest_bytes(bytes)
    }

    /// Computes the digest of `bytes` with the same algorithm as `self`.
    #[must_use]
    pub(crate) fn digest_with_same_algorithm(&self, bytes: &[u8]) -> Digest {
        Hasher::with_algorithm_of(self).digest_bytes(bytes)
    }

    /// The hexadecimal digits, without the algorithm.
    #[must_use]
    pub fn hex(&self) -> String {
        let mut hex = String::with_capacity(2 * self.algorithm.length_in_bytes());
        for byte in &self.bytes[..self.algorithm.length_in_bytes()] {
            for nibble in [byte >> 4, byte & 15] {
                hex.push(char::from_digit(u32::from(nibble), 16).unwrap_or('0'));
            }
        }
        hex
    }

    pub(crate) fn is_sha256(&self) -> bool {
        self.algorithm == Algorithm::Sha256
    }

    /// The name of the algorithm.
    pub(crate) fn algorithm(&self) -> &'static str {
        self.algorithm.name()
    }

    /// A digest from its hexadecimal digits, of which there are 64 or 128; `None` if the text is anything else.
    #[must_use]
    pub(crate) fn from_hex(hex: &str) -> Option<Digest> {
        let algorithm = Algorithm::ALL.into_iter().find(|algorithm| hex.len() == 2 * algorithm.length_in_bytes())?;
        let mut bytes = [0_u8; 64];
        for (byte, pair) in bytes.iter_mut().zip(hex.as_bytes().chunks_exact(2)) {
            *byte = parse_hex_digit(pair[0])? << 4 | parse_hex_digit(pair[1])?;
        }
        Some(Digest { algorithm, bytes })
    }
}

fn parse_hex_digit(digit: u8) -> Option<u8> {
    match digit {
        b'0'..=b'9' => Some(digit - b'0'),
        b'a'..=b'f' => Some(digit - b'a' + 10),
        _ => None,
    }
}

impl FromStr for Digest {
    type Err = DigestError;

    fn from_str(text: &str) -> Result<Digest, DigestError> {
        let format_error = || DigestError::Format { text: text.into() };
        let (algorithm, hex) = text.split_once(':').ok_or_else(format_error)?;
        if algorithm.is_empty() || !algorithm.bytes().all(|b| b.is_ascii_alphanumeric() || b"+._-".contains(&b)) {
            return Err(format_error());
        }
        let Some(supported_algorithm) =
            Algorithm::ALL.into_iter().find(|supported_algorithm| supported_algorithm.name() == algorithm)
        else {
            return Err(DigestError::Algorithm { algorithm: algorithm.into() });
        };
        let expected_digits = 2 * supported_algorithm.length_in_bytes();
        if hex.len() != expected_digits {
            let (text, digit_count, algorithm) = (text.into(), hex.len(), supported_algorithm.name());
            return Err(DigestError::Length { text, digits: digit_count, algorithm, expected: expected_digits });
        }
        Digest::from_hex(hex).ok_or_else(format_error)
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}", self.algorithm(), self.hex())
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

impl Serialize for Digest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Digest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Digest, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

/// Computes a [`Digest`] from bytes as they stream by.
#[derive(Clone)]
pub(crate) struct Hasher {
    algorithm: Algorithm,
    context: ring::digest::Context,
}

impl Hasher {
    /// Creates a sha256 hasher.
    pub(crate) fn new() -> Hasher {
        Hasher::with_algorithm(Algorithm::Sha256)
    }

    /// Creates a hasher with the same algorithm as the given digest.
    pub(crate) fn with_algorithm_of(digest: &Digest) -> Hasher {
        Hasher::with_algorithm(digest.algorithm)
    }

    fn with_algorithm(algorithm: Algorithm) -> Hasher {
        let context = ring::digest::Context::new(match algorithm {
            Algorithm::Sha256 => &ring::digest::SHA256,
            Algorithm::Sha512 => &ring::digest::SHA512,
        });
        Hasher { algorithm, context }
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.context.update(bytes);
    }

    pub(crate) fn finish(self) -> Digest {
        let mut bytes = [0_u8; 64];
        bytes[..self.algorithm.length_in_bytes()].copy_from_slice(self.context.finish().as_ref());
        Digest { algorithm: self.algorithm, bytes }
    }

    fn digest_bytes(mut self, bytes: &[u8]) -> Digest {
        self.update(bytes);
        self.finish()
    }
}

/// The identity of an image: the digest of its configuration, as docker's image id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ImageId(pub Digest);

impl ImageId {
    /// Parses a full image ID, with or without `sha256:`. Registries do not identify images by it.
    #[must_use]
    pub fn from_full_id(text: &str) -> Option<ImageId> {
        Digest::from_hex(text.strip_prefix("sha256:").unwrap_or(text)).map(ImageId)
    }

    /// The first 12 hexadecimal digits, as `docker images` shows them.
    #[must_use]
    pub fn short(&self) -> String {
        let mut hex = self.0.hex();
        hex.truncate(12);
        hex
    }
}

impl fmt::Display for ImageId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

impl FromStr for ImageId {
    type Err = DigestError;

    fn from_str(text: &str) -> Result<ImageId, DigestError> {
        text.parse().map(ImageId)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use super::*;

    const EMPTY: &str = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    #[test]
    fn digest_of_empty_input_matches_sha256_test_vector() {
        assert_eq!(Digest::of(b"").to_string(), EMPTY);
        assert_eq!(EMPTY.parse::<Digest>().unwrap(), Digest::of(b""));
        assert_eq!(ImageId(Digest::of(b"")).short(), "e3b0c44298fc");
    }

    #[test]
    fn malformed_digests_are_rejected_with_specific_errors() {
        assert!(matches!("e3b0".parse::<Digest>(), Err(DigestError::Format { .. })));
        assert!(matches!("sha384:00".parse::<Digest>(), Err(DigestError::Algorithm { .. })));
        assert!(matches!("sha512:00".parse::<Digest>(), Err(DigestError::Length { expected: 128, .. })));
        assert!(matches!("sha256:00".parse::<Digest>(), Err(DigestError::Length { digits: 2, .. })));
        assert!(EMPTY.to_uppercase().replace("SHA", "sha").parse::<Digest>().is_err());
        assert!("../../x:".parse::<Digest>().is_err());
    }

    proptest::proptest! {
        #[test]
        fn digests_round_trip_through_text_and_json(content in ".{0,9}", long: bool) {
            let hasher = Hasher::with_algorithm(if long { Algorithm::Sha512 } else { Algorithm::Sha256 });
            let digest = hasher.digest_bytes(content.as_bytes());
            proptest::prop_assert_eq!(digest.to_string().parse::<Digest>(), Ok(digest));
            let json = serde_json::to_string(&digest).unwrap();
            proptest::prop_assert_eq!(serde_json::from_str::<Digest>(&json).unwrap(), digest);
        }
    }
}
