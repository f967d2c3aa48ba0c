//! Verifies an image's signatures against the policy. podman, and cosign before release 3, sign a payload that names
//! the image ("simple signing").

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;

use super::PolicyError;
use super::bundle;
use super::identity::SignedIdentity;
use super::key::PublicKey;
use crate::digest::Digest;
use crate::reference::Reference;

const SIMPLE_SIGNING_TYPE: &str = "cosign container image signature";

/// An unverified signature from a registry.
#[derive(Debug)]
pub(crate) struct Signature {
    /// The signed payload.
    pub(crate) payload: Arc<[u8]>,
    /// The signature, in base64.
    pub(crate) signature: String,
}

/// The signatures that an image requires: one from each signer.
#[derive(Debug)]
pub(crate) struct Demands {
    pub(super) image: Reference,
    /// The policy file, and its section that requires the signatures.
    pub(super) path: PathBuf,
    pub(super) section: String,
    pub(super) signers: Vec<Signer>,
}

/// A required signer, identified by any of these keys.
#[derive(Debug)]
pub(super) struct Signer {
    pub(super) keys: Vec<PublicKey>,
    /// The image name that the signature must contain. By default, the image's own name, if the signature has a name at all.
    pub(super) identity: Option<SignedIdentity>,
}

/// The claims in a signed payload.
struct SignedClaims {
    digests: Vec<String>,
    name: Option<String>,
}

#[derive(Deserialize)]
struct Payload {
    critical: Critical,
}

/// The payload's `critical` section, in which unknown fields are rejected.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Critical {
    #[serde(rename = "type")]
    kind: String,
    image: SignedImage,
    identity: SignedName,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct SignedImage {
    docker_manifest_digest: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct SignedName {
    docker_reference: String,
}

impl Demands {
    /// The image reference that the policy is evaluated for.
    pub(crate) fn image(&self) -> &Reference {
        &self.image
    }

    /// Checks that the image has all required signatures. A signature may cover any of the digests: the manifest's or
    /// that of an index listing it.
    pub(crate) fn check_image_signed(&self, digests: &[Digest], signatures: &[Signature]) -> Result<(), PolicyError> {
        for signer in &self.signers {
            let mut rejection_reasons = BTreeSet::new();
            let is_signed = signatures.iter().any(|signature| {
                let rejection = signer.check_image_signed(&self.image, digests, signature).err();
                let is_accepted = rejection.is_none();
                rejection_reasons.extend(rejection);
                is_accepted
            });
            if !is_signed {
                let rejection_reasons: Vec<String> = rejection_reasons.into_iter().collect();
                let reason = if rejection_reasons.is_empty() {
                    "it has no signature".to_owned()
                } else {
                    rejection_reasons.join(", ")
                };
                let (reference, path, policy_section) =
                    (self.image.familiar_reference(), self.path.clone(), self.section.clone());
                return Err(PolicyError::Unsigned { reference, path, place: policy_section, reason });
            }
        }
        Ok(())
    }
}

impl Signer {
    /// Checks that this signer has signed the image; the error describes the mismatch.
    fn check_image_signed(&self, image: &Reference, digests: &[Digest], signature: &Signature) -> Result<(), String> {
        let bytes = STANDARD.decode(&signature.signature).unwrap_or_default();
        // Verify first: until then the payload is untrusted.
        if !self.keys.iter().any(|key| key.verifies_signature(&signature.payload, &bytes)) {
            return Err("it is signed with another key".to_owned());
        }
        let claims = SignedClaims::parse(&signature.payload, digests)?;
        if !digests.iter().any(|digest| claims.digests.contains(&digest.to_string())) {
            return Err(format!("its signature is for another manifest, {}", claims.digests.join(", ")));
        }
        let default_identity = SignedIdentity::MatchRepoDigestOrExact {};
        match (&self.identity, claims.name) {
            (None, None) => Ok(()),
            (Some(_), None) => Err("its signature names no image, as signedIdentity demands: sign with cosign's \
                                    --new-bundle-format=false, or leave signedIdentity out"
                .to_owned()),
            (identity, Some(name))
                if identity.as_ref().unwrap_or(&default_identity).accepts_signed_name(image, &name) =>
            {
                Ok(())
            }
            (_, Some(name)) => Err(format!("it is signed as {name}, which signedIdentity does not accept")),
        }
    }
}

impl SignedClaims {
    /// Extracts the signed digests and image name from a payload whose signature has been verified. The payload is a simple signing
    /// document, an in-toto statement, or the image manifest itself, whose hash must then be one of `digests`.
    fn parse(payload: &[u8], digests: &[Digest]) -> Result<SignedClaims, String> {
        if let Some(subject_digests) = bundle::statement_digests(payload) {
            return Ok(SignedClaims { digests: subject_digests?, name: None });
        }
        if let Some(matching_digest) =
            digests.iter().find(|digest| digest.digest_with_same_algorithm(payload) == **digest)
        {
            return Ok(SignedClaims { digests: vec![matching_digest.to_string()], name: None });
        }
        let payload = serde_json::from_slice::<Payload>(payload);
        let Critical { kind, image, identity } =
            payload.map_err(|error| format!("its signature cannot be understood: {error}"))?.critical;
        match kind == SIMPLE_SIGNING_TYPE {
            true => {
                Ok(SignedClaims { digests: vec![image.docker_manifest_digest], name: Some(identity.docker_reference) })
            }
            false => Err(format!("its signature has the unsupported type {kind:?}")),
        }
    }
}
