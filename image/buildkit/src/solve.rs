//! Rewrites the solve requests that Docker's clients send to Docker's embedded BuildKit, so that any BuildKit accepts
//! them.
//!
//! The encoded messages are patched only where necessary, because clients may send fields that skep does not know.

use std::collections::HashMap;

use bollard_buildkit_proto::moby::buildkit::v1::{Exporter, SolveRequest, SolveResponse};
use bytes::{Buf, BufMut};
use prost::encoding::{DecodeContext, decode_key, skip_field};
use prost::{DecodeError, Message};
use skep_image::{ImageId, Reference};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use super::attributes::parse_exported_image_names;

/// The exporter with which Docker's BuildKit stores a result in its daemon.
const MOBY_EXPORTER: &str = "moby";
/// The BuildKit exporter that replaces Docker's `moby` exporter. It writes OCI archives, because Docker's archive format cannot hold
/// several platforms or build provenance.
const OCI_EXPORTER: &str = "oci";
/// The fields of `SolveRequest` that configure exporters.
const EXPORTER_FIELDS: [u32; 3] = [3, 4, 13];
/// The response keys that clients use as the image ID, in order of preference.
const CONFIG_DIGEST: &str = "containerimage.config.digest";
const DIGEST: &str = "containerimage.digest";

/// A client's solve request, rewritten for a standalone BuildKit.
pub(crate) struct RewrittenSolve {
    /// The message for BuildKit.
    pub message: Vec<u8>,
    /// The id of the session that serves the build's inputs.
    pub session: String,
    /// The build outputs to load into the local image store. Each is the index of an exporter in the BuildKit request, with the names to
    /// give its image.
    pub images: Vec<(usize, Vec<Reference>)>,
}

impl RewrittenSolve {
    /// Decodes a client's request and replaces exports to the daemon by archive exports. If an image is to be pushed,
    /// the client asks the daemon for that afterwards.
    ///
    /// # Errors
    /// The message cannot be decoded.
    pub(crate) fn rewrite_daemon_exports(message: Vec<u8>) -> Result<Self, DecodeError> {
        let request = SolveRequest::decode(message.as_slice())?;
        let mut export_list = request.exporters;
        if export_list.is_empty() && !request.exporter_deprecated.is_empty() {
            export_list
                .push(Exporter { r#type: request.exporter_deprecated, attrs: request.exporter_attrs_deprecated });
        }
        let mut images = Vec::new();
        for (exporter_index, exporter) in export_list.iter_mut().enumerate() {
            if exporter.r#type != MOBY_EXPORTER {
                continue;
            }
            images.push((exporter_index, parse_exported_image_names(&exporter.attrs)));
            exporter.r#type = OCI_EXPORTER.to_owned();
        }
        let message = match images.is_empty() {
            true => message,
            false => replace_exporters(&message, export_list)?,
        };
        Ok(Self { message, session: request.session, images })
    }
}

fn replace_exporters(message: &[u8], new_exporters: Vec<Exporter>) -> Result<Vec<u8>, DecodeError> {
    // BuildKit before 0.13 supports a single exporter.
    let first_exporter = new_exporters.first().cloned().unwrap_or_default();
    let exporter_fields = SolveRequest {
        exporter_deprecated: first_exporter.r#type,
        exporter_attrs_deprecated: first_exporter.attrs,
        exporters: new_exporters,
        ..SolveRequest::default()
    };
    let mut message = strip_protobuf_fields(message, &EXPORTER_FIELDS)?;
    message.extend(exporter_fields.encode_to_vec());
    Ok(message)
}

/// Copies an encoded message without the given fields.
fn strip_protobuf_fields(mut message: &[u8], fields: &[u32]) -> Result<Vec<u8>, DecodeError> {
    let mut stripped_message = Vec::with_capacity(message.len());
    while !message.is_empty() {
        let mut after_field = message;
        let (field_number, wire_type) = decode_key(&mut after_field)?;
        skip_field(wire_type, field_number, &mut after_field, DecodeContext::default())?;
        if !fields.contains(&field_number) {
            stripped_message.extend_from_slice(&message[..message.len() - after_field.len()]);
        }
        message = after_field;
    }
    Ok(stripped_message)
}

/// Encodes protobuf fields to append to BuildKit's response to a [`RewrittenSolve`]. They replace the image digests reported to the client
/// with the local image ID, which is the digest of the image config.
pub(crate) fn encode_image_id(image: ImageId) -> Vec<u8> {
    let exporter_response = HashMap::from([CONFIG_DIGEST, DIGEST].map(|key| (key.to_owned(), image.to_string())));
    SolveResponse { exporter_response }.encode_to_vec()
}

/// A gRPC codec that passes messages through undecoded.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RawCodec;

impl Codec for RawCodec {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        let mut message = vec![0; buffer.remaining()];
        buffer.copy_to_slice(&mut message);
        Ok(Some(message))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// An unknown protobuf field, as a future client might send.
    const UNKNOWN_FIELD: &[u8] = b"\xa2\x06\x03new";

    fn result(kind: &str, attributes: &[(&str, &str)]) -> Exporter {
        let attrs = attributes.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Exporter { r#type: kind.to_owned(), attrs }
    }

    /// Encodes a solve request as clients do, repeating the first exporter in the deprecated fields.
    fn asked(results: &[Exporter]) -> Vec<u8> {
        let first = results[0].clone();
        let request = SolveRequest {
            session: "s".to_owned(),
            exporter_deprecated: first.r#type,
            exporter_attrs_deprecated: first.attrs,
            exporters: results.to_vec(),
            ..SolveRequest::default()
        };
        [request.encode_to_vec(), UNKNOWN_FIELD.to_vec()].concat()
    }

    #[test]
    fn buildkit_solve_request_has_its_moby_exporter_rewritten_to_oci() {
        let moby = result("moby", &[("name", "app,r.example/app:1")]);
        let solve = RewrittenSolve::rewrite_daemon_exports(asked(&[result("local", &[]), moby.clone()])).unwrap();
        let names = ["app", "r.example/app:1"].map(|name| name.parse().unwrap());
        assert_eq!((solve.session.as_str(), solve.images), ("s", vec![(1, names.to_vec())]));
        let forwarded = SolveRequest::decode(solve.message.as_slice()).unwrap();
        assert_eq!(forwarded.exporters, [result("local", &[]), Exporter { r#type: "oci".to_owned(), ..moby.clone() }]);
        assert_eq!((forwarded.session.as_str(), forwarded.exporter_deprecated.as_str()), ("s", "local"));
        assert!(solve.message.windows(UNKNOWN_FIELD.len()).any(|bytes| bytes == UNKNOWN_FIELD));

        // Old clients set only the deprecated fields.
        let old = SolveRequest {
            exporter_deprecated: moby.r#type,
            exporter_attrs_deprecated: moby.attrs,
            ..SolveRequest::default()
        };
        let solve = RewrittenSolve::rewrite_daemon_exports(old.encode_to_vec()).unwrap();
        assert_eq!(solve.images, [(0, names.to_vec())]);
        assert_eq!(SolveRequest::decode(solve.message.as_slice()).unwrap().exporter_deprecated, "oci");
    }

    #[test]
    fn buildkit_solve_request_with_a_pushing_moby_exporter_gets_only_an_oci_exporter() {
        let pushed = result("moby", &[("name", "r.example/app"), ("push", "true")]);
        let solve = RewrittenSolve::rewrite_daemon_exports(asked(&[pushed, result("local", &[])])).unwrap();
        let forwarded = SolveRequest::decode(solve.message.as_slice()).unwrap();
        let kinds: Vec<&str> = forwarded.exporters.iter().map(|result| result.r#type.as_str()).collect();
        assert_eq!((kinds, forwarded.exporter_deprecated.as_str()), (vec!["oci", "local"], "oci"));
    }

    #[test]
    fn buildkit_solve_request_with_a_standard_exporter_is_forwarded_unchanged() {
        let message = asked(&[result("local", &[])]);
        let solve = RewrittenSolve::rewrite_daemon_exports(message.clone()).unwrap();
        assert_eq!((solve.message, solve.images.len()), (message, 0));
    }

    #[test]
    fn buildkit_solve_response_has_its_digests_replaced_by_the_local_image_id() {
        let image: ImageId = format!("sha256:{}", "a".repeat(64)).parse().unwrap();
        let original = HashMap::from([(DIGEST.to_owned(), "of its manifest".to_owned())]);
        let original = SolveResponse { exporter_response: original }.encode_to_vec();
        let response = [original, encode_image_id(image)].concat();
        let response = SolveResponse::decode(response.as_slice()).unwrap().exporter_response;
        assert_eq!([&response[DIGEST], &response[CONFIG_DIGEST]], [&image.to_string(); 2]);
    }
}
