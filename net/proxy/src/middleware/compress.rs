//! Compresses text responses with gzip.

use std::io::Write;
use std::pin::Pin;
use std::task::{Context, Poll};

use flate2::write::GzEncoder;
use http::header::{
    ACCEPT_ENCODING, ACCEPT_RANGES, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, ETAG, IF_MATCH,
    TRAILER, VARY,
};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use hyper::body::{Body, Frame};
use skep_routes::Compression;

use crate::body::{NextFrame, ResponseBody};
use crate::headers::{has_token, tokens};

/// The minimum body size to compress. A smaller body fits into one packet anyway.
const MIN_BYTES: u64 = 1024;
/// The gzip level is low because the thread also serves other requests.
const LEVEL: flate2::Compression = flate2::Compression::new(3);

pub(super) fn is_accepted(options: &Compression, request_headers: &HeaderMap) -> bool {
    let accepts_encoding = |name: &str| {
        tokens(request_headers, ACCEPT_ENCODING).find_map(|token| {
            let (coding, parameter) = token.split_once(';').unwrap_or((token, ""));
            let weight = parameter.split_once('=').and_then(|(_, weight)| weight.trim().parse::<f32>().ok());
            coding.trim().eq_ignore_ascii_case(name).then_some(weight != Some(0.0))
        })
    };
    accepts_encoding("gzip")
        .or_else(|| accepts_encoding("*"))
        .unwrap_or(options.by_default && !request_headers.contains_key(ACCEPT_ENCODING))
}

fn is_compressible(options: &Compression, response: &Response<ResponseBody>) -> bool {
    let headers = response.headers();
    let media_type = tokens(headers, CONTENT_TYPE).next().and_then(|value| value.split(';').next());
    let media_type = media_type.unwrap_or_default().trim().to_ascii_lowercase();
    let is_text = media_type.starts_with("text/")
        || ["json", "xml", "javascript", "wasm"].iter().any(|suffix| media_type.ends_with(suffix));
    let is_included = match &options.included_types[..] {
        [] => is_text && media_type != "text/event-stream",
        types => types.contains(&media_type),
    };
    is_included
        && !options.excluded_types.contains(&media_type)
        && !media_type.starts_with("application/grpc")
        && response.status() != StatusCode::PARTIAL_CONTENT
        && !response.body().is_end_stream()
        && response.body().size_hint().exact().is_none_or(|bytes| bytes >= options.min_bytes.unwrap_or(MIN_BYTES))
        && !headers.contains_key(CONTENT_ENCODING)
        && !headers.contains_key(TRAILER)
        && !has_token(headers, CACHE_CONTROL, "no-transform")
}

pub(super) fn apply(
    options: &Compression,
    mut response: Response<ResponseBody>,
    accepts_gzip: bool,
) -> Response<ResponseBody> {
    if !is_compressible(options, &response) {
        return response;
    }
    let headers = response.headers_mut();
    if !has_token(headers, VARY, "accept-encoding") {
        headers.append(VARY, HeaderValue::from_static("Accept-Encoding"));
    }
    if !accepts_gzip {
        return response;
    }
    headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    headers.remove(CONTENT_LENGTH);
    headers.remove(ACCEPT_RANGES);
    // Make a strong ETag weak, because it identifies the exact uncompressed bytes.
    if let Some(tag) = headers.get_mut(ETAG).filter(|tag| tag.as_bytes().starts_with(b"\""))
        && let Ok(weak_etag) = [b"W/", tag.as_bytes()].concat().try_into()
    {
        *tag = weak_etag;
    }
    let encoder = Some(GzEncoder::new(Vec::new(), LEVEL));
    response
        .map(|source_body| ResponseBody::Gzip(Box::new(GzipBody { source: source_body, encoder, needs_flush: false })))
}

/// Undoes in `If-Match` what [`apply`] did to an `ETag`, because a weak tag never matches there.
pub(super) fn restore_strong_tags(headers: &mut HeaderMap) {
    if let Some(tags) = headers.get_mut(IF_MATCH)
        && let Some(strong_tags) = tags.to_str().ok().and_then(|text| text.replace("W/\"", "\"").try_into().ok())
    {
        *tags = strong_tags;
    }
}

pub(crate) struct GzipBody {
    source: ResponseBody,
    /// `None` once the body has ended.
    encoder: Option<GzEncoder<Vec<u8>>>,
    needs_flush: bool,
}

impl GzipBody {
    pub(crate) fn poll_frame(&mut self, context: &mut Context<'_>) -> NextFrame {
        while let Some(encoder) = &mut self.encoder {
            let frame = Pin::new(&mut self.source).poll_frame(context)?;
            match &frame {
                Poll::Ready(Some(frame)) => encoder.write_all(frame.data_ref().map_or(&[], |data| data))?,
                Poll::Ready(None) => encoder.try_finish()?,
                // Flush when the source has no more data ready, so that a streamed response is not held back in the compressor.
                Poll::Pending if self.needs_flush => encoder.flush()?,
                Poll::Pending => return Poll::Pending,
            }
            self.needs_flush = frame.is_ready();
            let output = std::mem::take(encoder.get_mut());
            if matches!(frame, Poll::Ready(None)) {
                self.encoder = None;
            }
            if !output.is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(output.into()))));
            }
        }
        Poll::Ready(None)
    }
}
