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
/// The exporter used instead. Docker's archive format cannot hold several platforms or build provenance.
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
    /// The results to load locally: their exporter indexes and image names.
    pub images: Vec<(usize, Vec<Reference>)>,
}

impl RewrittenSolve {
    /// Decodes a client's request and replaces exports to the daemon by archive exports. If an image is to be pushed,
    /// the client asks the daemon for that afterwards.
    ///
    /// # Errors
    /// The message cannot be decoded.
    pub(crate) fn rewrite_daemon_exports(message: Vec<u8>) -> Result<Self, DecodeError> {
        let asked = SolveRequest::decode(message.as_slice())?;
        let mut results = asked.exporters;
        if results.is_empty() && !asked.exporter_deprecated.is_empty() {
            results.push(Exporter { r#type: asked.exporter_deprecated, attrs: asked.exporter_attrs_deprecated });
        }
        let mut images = Vec::new();
        for (number, result) in results.iter_mut().enumerate() {
            if result.r#type != MOBY_EXPORTER {
                continue;
            }
            images.push((number, parse_exported_image_names(&result.attrs)));
            result.r#type = OCI_EXPORTER.to_owned();
        }
        let message = match images.is_empty() {
            true => message,
            false => replace_exporters(&message, results)?,
        };
        Ok(Self { message, session: asked.session, images })
    }
}

fn replace_exporters(message: &[u8], results: Vec<Exporter>) -> Result<Vec<u8>, DecodeError> {
    // Releases before 0.13 know one result.
    let only = results.first().cloned().unwrap_or_default();
    let said = SolveRequest {
        exporter_deprecated: only.r#type,
        exporter_attrs_deprecated: only.attrs,
        exporters: results,
        ..SolveRequest::default()
    };
    let mut message = strip_protobuf_fields(message, &EXPORTER_FIELDS)?;
    message.extend(said.encode_to_vec());
    Ok(message)
}

/// Copies an encoded message without the given fields.
fn strip_protobuf_fields(mut message: &[u8], fields: &[u32]) -> Result<Vec<u8>, DecodeError> {
    let mut kept = Vec::with_capacity(message.len());
    while !message.is_empty() {
        let mut after = message;
        let (field, kind) = decode_key(&mut after)?;
        skip_field(kind, field, &mut after, DecodeContext::default())?;
        if !fields.contains(&field) {
            kept.extend_from_slice(&message[..message.len() - after.len()]);
        }
        message = after;
    }
    Ok(kept)
}

/// Bytes to append to BuildKit's response to a [`RewrittenSolve`]. They override the image's digests with the local id, which
/// is the digest of its configuration.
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

    /// A field that nobody knows yet.
    const NEWS: &[u8] = b"\xa2\x06\x03new";

    fn result(kind: &str, attributes: &[(&str, &str)]) -> Exporter {
        let attrs = attributes.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Exporter { r#type: kind.to_owned(), attrs }
    }

    /// As clients send it: the first result also in the words of old.
    fn asked(results: &[Exporter]) -> Vec<u8> {
        let first = results[0].clone();
        let question = SolveRequest {
            session: "s".to_owned(),
            exporter_deprecated: first.r#type,
            exporter_attrs_deprecated: first.attrs,
            exporters: results.to_vec(),
            ..SolveRequest::default()
        };
        [question.encode_to_vec(), NEWS.to_vec()].concat()
    }

    #[test]
    fn images_for_the_daemon_come_as_archives() {
        let here = result("moby", &[("name", "app,r.example/app:1")]);
        let question = RewrittenSolve::rewrite_daemon_exports(asked(&[result("local", &[]), here.clone()])).unwrap();
        let names = ["app", "r.example/app:1"].map(|name| name.parse().unwrap());
        assert_eq!((question.session.as_str(), question.images), ("s", vec![(1, names.to_vec())]));
        let told = SolveRequest::decode(question.message.as_slice()).unwrap();
        assert_eq!(told.exporters, [result("local", &[]), Exporter { r#type: "oci".to_owned(), ..here.clone() }]);
        assert_eq!((told.session.as_str(), told.exporter_deprecated.as_str()), ("s", "local"));
        assert!(question.message.windows(NEWS.len()).any(|bytes| bytes == NEWS));

        // As clients of old say it.
        let old = SolveRequest {
            exporter_deprecated: here.r#type,
            exporter_attrs_deprecated: here.attrs,
            ..SolveRequest::default()
        };
        let question = RewrittenSolve::rewrite_daemon_exports(old.encode_to_vec()).unwrap();
        assert_eq!(question.images, [(0, names.to_vec())]);
        assert_eq!(SolveRequest::decode(question.message.as_slice()).unwrap().exporter_deprecated, "oci");
    }

    #[test]
    fn what_the_client_pushes_itself_only_comes_here() {
        let pushed = result("moby", &[("name", "r.example/app"), ("push", "true")]);
        let question = RewrittenSolve::rewrite_daemon_exports(asked(&[pushed, result("local", &[])])).unwrap();
        let told = SolveRequest::decode(question.message.as_slice()).unwrap();
        let kinds: Vec<&str> = told.exporters.iter().map(|result| result.r#type.as_str()).collect();
        assert_eq!((kinds, told.exporter_deprecated.as_str()), (vec!["oci", "local"], "oci"));
    }

    #[test]
    fn what_every_buildkit_knows_is_asked_as_it_was() {
        let message = asked(&[result("local", &[])]);
        let question = RewrittenSolve::rewrite_daemon_exports(message.clone()).unwrap();
        assert_eq!((question.message, question.images.len()), (message, 0));
    }

    #[test]
    fn an_image_goes_by_its_id_here() {
        let image: ImageId = format!("sha256:{}", "a".repeat(64)).parse().unwrap();
        let said = HashMap::from([(DIGEST.to_owned(), "of its manifest".to_owned())]);
        let said = SolveResponse { exporter_response: said }.encode_to_vec();
        let answer = [said, encode_image_id(image)].concat();
        let answer = SolveResponse::decode(answer.as_slice()).unwrap().exporter_response;
        assert_eq!([&answer[DIGEST], &answer[CONFIG_DIGEST]], [&image.to_string(); 2]);
    }
}
