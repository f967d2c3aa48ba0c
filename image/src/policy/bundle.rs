//! Parses sigstore bundles, the signature format of cosign 3 and later. A bundle signs a manifest, or an in-toto
//! statement about its digest in a DSSE envelope. It names no image.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;

use super::signature::Signature;

const STATEMENT_TYPE: &str = "application/vnd.in-toto+json";
/// The DSSE prefix of the signed data, followed by the statement's length and the statement.
const DSSE_PREAMBLE: &[u8] = b"DSSEv1 28 application/vnd.in-toto+json ";
/// The in-toto statement type and predicate type of a cosign signature. Other types describe an image's provenance or contents.
const EXPECTED_STATEMENT_TYPES: [&str; 2] = ["https://in-toto.io/Statement/v1", "https://sigstore.dev/cosign/sign/v1"];

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Bundle {
    dsse_envelope: Option<Envelope>,
    message_signature: Option<MessageSignature>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Envelope {
    payload: String,
    payload_type: String,
    signatures: Vec<EnvelopeSignature>,
}

#[derive(Deserialize)]
struct EnvelopeSignature {
    sig: String,
}

#[derive(Deserialize)]
struct MessageSignature {
    signature: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Statement {
    #[serde(rename = "_type")]
    kind: String,
    predicate_type: String,
    subject: Vec<Subject>,
}

#[derive(Deserialize)]
struct Subject {
    digest: BTreeMap<String, String>,
}

impl Signature {
    /// Extracts the signature from a sigstore bundle attached to this manifest; `None` for other kinds of bundle.
    pub(crate) fn from_bundle(bundle: &[u8], manifest: &Arc<[u8]>) -> Option<Signature> {
        match serde_json::from_slice::<Bundle>(bundle).ok()? {
            Bundle { dsse_envelope: None, message_signature: Some(MessageSignature { signature }) } => {
                Some(Signature { payload: Arc::clone(manifest), signature })
            }
            Bundle { dsse_envelope: Some(envelope), message_signature: None } => {
                let statement = STANDARD.decode(envelope.payload).ok()?;
                let [EnvelopeSignature { sig }] = <[EnvelopeSignature; 1]>::try_from(envelope.signatures).ok()?;
                let length = format!("{} ", statement.len());
                let payload = [DSSE_PREAMBLE, length.as_bytes(), &statement].concat().into();
                (envelope.payload_type == STATEMENT_TYPE).then_some(Signature { payload, signature: sig })
            }
            Bundle { .. } => None,
        }
    }
}

/// The subject digests of an in-toto statement; `None` if the payload is not a statement. Fails with the reason if it
/// is invalid.
pub(super) fn statement_digests(payload: &[u8]) -> Option<Result<Vec<String>, String>> {
    let mut parts = payload.strip_prefix(DSSE_PREAMBLE)?.splitn(2, |byte| *byte == b' ');
    let statement = parts.nth(1)?;
    Some(match serde_json::from_slice::<Statement>(statement) {
        Ok(Statement { kind, predicate_type, subject })
            if [kind.as_str(), &predicate_type] == EXPECTED_STATEMENT_TYPES =>
        {
            let digests = subject.into_iter().flat_map(|subject| subject.digest);
            Ok(digests.map(|(algorithm, hex)| format!("{algorithm}:{hex}")).collect())
        }
        Ok(other_statement) => {
            Err(format!("its signature is a {:?}, not a cosign image signature", other_statement.predicate_type))
        }
        Err(error) => Err(format!("its signature cannot be understood: {error}")),
    })
}
