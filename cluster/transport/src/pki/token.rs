//! Join tokens: `SWMTKN-1-DIGEST-SECRET`, both in base 36, the digest being the SHA-256 of the root certificate.

use std::fmt;

use rand::Rng;
use ring::digest::{SHA256, digest};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use super::CaError;

const PREFIX: &str = "SWMTKN";
const FORMAT: &str = "1";
const DIGEST_LENGTH: usize = 50;
const SECRET_LENGTH: usize = 25;

/// A join token: the digest of the swarm's root certificate, and the secret for a role.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// Digest of the root certificate.
    pub digest: String,
    /// The secret that admits a node in one role, as a worker or as a manager.
    pub secret: String,
}

impl JoinToken {
    /// Parses a token.
    ///
    /// # Errors
    /// If `text` is not a valid join token.
    pub fn parse(text: &str) -> Result<Self, CaError> {
        let parts: Vec<&str> = text.trim().split('-').collect();
        let [prefix, format, digest, secret] = parts.as_slice() else { return Err(CaError::Token) };
        let is_base36 = |text: &str| text.bytes().all(|c| c.is_ascii_digit() || c.is_ascii_lowercase());
        let is_well_formed = *prefix == PREFIX
            && *format == FORMAT
            && digest.len() == DIGEST_LENGTH
            && secret.len() == SECRET_LENGTH
            && is_base36(digest)
            && is_base36(secret);
        if !is_well_formed {
            return Err(CaError::Token);
        }
        Ok(Self { digest: (*digest).to_owned(), secret: (*secret).to_owned() })
    }

    /// Compares two tokens in constant time.
    pub fn equals_in_constant_time(&self, other: &str) -> bool {
        let (expected_token, presented_token) = (self.to_string(), other);
        expected_token.len() == presented_token.len()
            && expected_token
                .bytes()
                .zip(presented_token.bytes())
                .fold(0, |difference, (expected_byte, presented_byte)| difference | (expected_byte ^ presented_byte))
                == 0
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}-{FORMAT}-{}-{}", self.digest, self.secret)
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}-{FORMAT}-{}-…", self.digest)
    }
}

/// The digest of a root certificate (PEM), as used in tokens.
///
/// # Errors
/// If `root_pem` is not a PEM certificate.
pub fn root_certificate_digest(root_pem: &[u8]) -> Result<String, CaError> {
    let der =
        CertificateDer::from_pem_slice(root_pem).map_err(|_| CaError::Malformed { what: "the root certificate" })?;
    Ok(digest_of_der(&der))
}

/// Like [`root_certificate_digest`], for a DER certificate.
pub fn digest_of_der(root: &CertificateDer<'_>) -> String {
    encode_base36(digest(&SHA256, root).as_ref(), DIGEST_LENGTH)
}

/// A new secret of 16 random bytes.
pub fn generate_token_secret() -> String {
    let mut bytes = [0; 16];
    rand::rng().fill_bytes(&mut bytes);
    encode_base36(&bytes, SECRET_LENGTH)
}

fn encode_base36(bytes: &[u8], length: usize) -> String {
    let mut dividend_bytes = bytes.to_vec();
    let mut digits = vec![b'0'; length];
    for digit in digits.iter_mut().rev() {
        let mut remainder = 0u32;
        for byte in &mut dividend_bytes {
            let value = remainder * 256 + u32::from(*byte);
            *byte = u8::try_from(value / 36).unwrap_or(u8::MAX);
            remainder = value % 36;
        }
        *digit = char::from_digit(remainder, 36).map_or(b'0', |c| c as u8);
    }
    digits.into_iter().map(char::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_token_base36_is_padded_and_big_endian() {
        assert_eq!(encode_base36(&[0, 0, 35], 4), "000z");
        assert_eq!(encode_base36(&[1, 0], 4), "0074");
        assert_eq!(encode_base36(&[0xff; 16], SECRET_LENGTH), "f5lxx1zz5pnorynqglhzmsp33");
        assert_eq!(encode_base36(&[0xff; 32], DIGEST_LENGTH), "6dp5qcb22im238nr3wvp0ic7q99w035jmy2iw7i6n43d37jtof");
    }

    #[test]
    fn join_token_round_trips_and_malformed_tokens_are_rejected() {
        let token = JoinToken { digest: encode_base36(&[7; 32], DIGEST_LENGTH), secret: generate_token_secret() };
        let text = token.to_string();
        assert_eq!(JoinToken::parse(&text).unwrap(), token);
        assert!(token.equals_in_constant_time(&text));
        assert!(!token.equals_in_constant_time(&text[..text.len() - 1]));
        for bad in
            ["", "SWMTKN-1-a-b", &text[..text.len() - 1], &text.replace("SWMTKN-1", "SWMTKN-2"), &text.to_uppercase()]
        {
            assert!(matches!(JoinToken::parse(bad), Err(CaError::Token)), "{bad}");
            assert!(!token.equals_in_constant_time(bad));
        }
    }
}
