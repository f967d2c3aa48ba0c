//! Public keys in PEM, as `cosign generate-key-pair` and `openssl pkey -pubout` write them.

use ring::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use rustls_pki_types::SubjectPublicKeyInfoDer;
use rustls_pki_types::pem::PemObject;
use x509_parser::oid_registry::{
    OID_EC_P256, OID_KEY_TYPE_EC_PUBLIC_KEY, OID_NIST_EC_P384, OID_PKCS1_RSAENCRYPTION, OID_SIG_ED25519,
};
use x509_parser::prelude::FromDer;
use x509_parser::x509::SubjectPublicKeyInfo;

/// A public key, with a verifier for each signature algorithm that it may be used with.
#[derive(Debug)]
pub(super) struct PublicKey(Vec<UnparsedPublicKey<Vec<u8>>>);

impl PublicKey {
    /// Parses the first public key in `pem`; the error describes the problem.
    pub(super) fn from_pem(pem: &[u8]) -> Result<PublicKey, &'static str> {
        let der = SubjectPublicKeyInfoDer::from_pem_slice(pem).map_err(|_| "it is not in PEM, as PUBLIC KEY")?;
        let (_, key_info) = SubjectPublicKeyInfo::from_der(&der).map_err(|_| "it is malformed")?;
        let key_for = |algorithm: &'static dyn VerificationAlgorithm| {
            UnparsedPublicKey::new(algorithm, key_info.subject_public_key.data.to_vec())
        };
        let algorithm_oid = &key_info.algorithm.algorithm;
        if *algorithm_oid == OID_SIG_ED25519 {
            return Ok(PublicKey(vec![key_for(&signature::ED25519)]));
        }
        if *algorithm_oid == OID_PKCS1_RSAENCRYPTION {
            return Ok(PublicKey(vec![key_for(&signature::RSA_PKCS1_2048_8192_SHA256)]));
        }
        let curve = key_info.algorithm.parameters.as_ref().and_then(|parameters| parameters.as_oid().ok());
        match curve.filter(|_| *algorithm_oid == OID_KEY_TYPE_EC_PUBLIC_KEY) {
            Some(curve) if curve == OID_EC_P256 => Ok(PublicKey(vec![key_for(&signature::ECDSA_P256_SHA256_ASN1)])),
            // For a long time cosign used SHA-256 with every key type.
            Some(curve) if curve == OID_NIST_EC_P384 => Ok(PublicKey(vec![
                key_for(&signature::ECDSA_P384_SHA256_ASN1),
                key_for(&signature::ECDSA_P384_SHA384_ASN1),
            ])),
            _ => Err("unsupported key type: expected ECDSA on P-256 or P-384, Ed25519 or RSA"),
        }
    }

    /// Whether a message's signature verifies with this key.
    pub(super) fn verifies_signature(&self, message: &[u8], signature: &[u8]) -> bool {
        self.0.iter().any(|verifier| verifier.verify(message, signature).is_ok())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use rcgen::{KeyPair, SigningKey as _};

    use super::*;

    /// Generated with `openssl dgst -sha256 -sign`, because ring can neither generate RSA keys nor sign with P-384 and SHA-256.
    const OPENSSL: [(&str, &str); 2] = [
        (
            "MIIBIjANBgkqhkiG9w0BAQEFAAOCAQ8AMIIBCgKCAQEA0Z5JjSMIQFWAi7011w+W\n\
             oXlnT6nDCKZI0jD+Y1AAVbUTulp5g7lVc/2PZGQHp3/oWoxhqwqFwUAVJIxBsB5N\n\
             vD9ZFw0MtCNOmdVjGJofY8jcxbvlgEa4I93Fiy7o80bmXOhZqHlOzHvBLyLOmZT6\n\
             HlvGOpUfFQ9B0KAo3piSTQjxaR5jjv/7XnScGj7+H3c2R92ClZdiSEoYa/UvXGjo\n\
             V6TM/4WZWJMnCkpGLDW1EecdgAyw7v/pRvVlhRT1d/fU6RN2qdpK17iXusQfzCG7\n\
             2QLWJgqMcASM18SwUtx8aGRCdBK+hQuqnrbxcTTGnSxC48VWRxe1/VeKtHk43Or7\n\
             GwIDAQAB",
            "NqROU/gqfmyKC2bDcX1nnrkHU16Y8d8bG891K7xlfW3hqjrE9ChfwUz3zT/Vcw35zL10Vn2N+VDYcMSIMDPfiKMTDpMc+8O0beI7\
             72wHet69v9PUELwzP3iZHGGn5cT1L9HXRuN359SE5zz49O+SFabPxSvn3+VevELFQRdUSDmxrIHF2lQlOQXVPYwet7Zbf334KWX+\
             P8neTeDxQg440H+hXNJRjzjzbJCYxan08TFrrRXYnelNotHdKLMw2k1vODeK7/xniJPJ/qxqkGfAyGsje/9pKDDU4FYvT1i3PJP3\
             zcaGl2nnca6inDMxbf/gk964Ixn+K7V25K8f4mR1rA==",
        ),
        (
            "MHYwEAYHKoZIzj0CAQYFK4EEACIDYgAE5NkSHfao3vjx9ljYEvVoxUSwSfN50DX6\n\
             2WonWr+AtMrDymdf8ej01Aad4DJTZpp5cqnPYoYlN9+mAiWD6F/PQl2HW2NLjcno\n\
             Y2cGr+1ZPi/ZCCfrPSZSdfYKtyaachn3",
            "MGYCMQDYAAnIECJa1iJZBBMzPEuCehDTHEwOAsEGuzRU7O7ez8yzLOgcX69gyMMUq1/qLkICMQDGmX0Rl7LQwLplvJYTaRcQZfm7\
             HjL57oacuYCsbRtYBr8sFKdO/2pTFz2Y1mxZNsk=",
        ),
    ];

    #[track_caller]
    fn check(pem: &str, signature: &[u8]) {
        let key = PublicKey::from_pem(pem.as_bytes()).unwrap();
        assert!(key.verifies_signature(b"signed", signature));
        assert!(!key.verifies_signature(b"another", signature) && !key.verifies_signature(b"signed", &signature[1..]));
    }

    #[test]
    fn signatures_verify_with_every_supported_public_key_type() {
        for algorithm in [&rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_ECDSA_P384_SHA384, &rcgen::PKCS_ED25519] {
            let pair = KeyPair::generate_for(algorithm).unwrap();
            check(&pair.public_key_pem(), &pair.sign(b"signed").unwrap());
        }
        for (key, signature) in OPENSSL {
            let pem = format!("-----BEGIN PUBLIC KEY-----\n{key}\n-----END PUBLIC KEY-----\n");
            check(&pem, &STANDARD.decode(signature).unwrap());
        }
    }

    #[test]
    fn invalid_public_key_pem_is_rejected() {
        let pair = KeyPair::generate().unwrap();
        let cut = "-----BEGIN PUBLIC KEY-----\nMHYw\n-----END PUBLIC KEY-----\n".to_owned();
        for (text, expected) in [("x".to_owned(), "PEM"), (pair.serialize_pem(), "PEM"), (cut, "malformed")] {
            assert!(PublicKey::from_pem(text.as_bytes()).unwrap_err().contains(expected), "{text}");
        }
    }
}
