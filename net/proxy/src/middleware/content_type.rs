//! Detects a missing `Content-Type` from the first bytes of the response body, following the WHATWG MIME Sniffing standard.

use std::sync::Arc;

use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderValue, Response};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame};

use super::read_ahead::ReadAhead;
use crate::body::ResponseBody;
use crate::exchange::Exchange;
use crate::refusal::Refusal;

const INSPECTED_BYTES: usize = 512;
const HTML_TAGS: &str = "!doctype html,html,head,script,iframe,h1,div,font,table,a,style,title,b,body,br,p,!--";
const SIGNATURES: [(&[u8], &str); 10] = [
    (b"%PDF-", "application/pdf"),
    (b"GIF87a", "image/gif"),
    (b"GIF89a", "image/gif"),
    (b"\x89PNG\r\n\x1a\n", "image/png"),
    (b"\xff\xd8\xff", "image/jpeg"),
    (b"wOFF", "font/woff"),
    (b"wOF2", "font/woff2"),
    (b"\x1f\x8b\x08", "application/x-gzip"),
    (b"PK\x03\x04", "application/zip"),
    (b"\0asm", "application/wasm"),
];

pub(super) async fn apply(response: Response<ResponseBody>, http_exchange: &Arc<Exchange>) -> Response<ResponseBody> {
    let has_content_headers = [CONTENT_TYPE, CONTENT_ENCODING].iter().any(|name| response.headers().contains_key(name));
    if has_content_headers || response.body().is_end_stream() {
        return response;
    }
    let (mut head, mut body) = response.into_parts();
    let Ok(first_frame) = body.frame().await.transpose() else { return Refusal::NO_RESPONSE.into() };
    let (data, trailers, remaining_body) = match first_frame.map(Frame::into_data) {
        Some(Ok(data)) => (data, None, Some(body)),
        Some(Err(frame)) => (Bytes::new(), frame.into_trailers().ok(), None),
        None => (Bytes::new(), None, None),
    };
    if !data.is_empty() {
        head.headers.insert(CONTENT_TYPE, HeaderValue::from_static(detect(&data[..data.len().min(INSPECTED_BYTES)])));
    }
    Response::from_parts(
        head,
        ReadAhead { data, trailers, rest: remaining_body, exchange: http_exchange.clone() }.into(),
    )
}

fn detect(data: &[u8]) -> &'static str {
    let markup = data.trim_ascii_start().strip_prefix(b"<").unwrap_or_default();
    let starts_with_tag = |tag: &str| {
        matches!(markup.get(tag.len()), Some(b' ' | b'>')) && markup[..tag.len()].eq_ignore_ascii_case(tag.as_bytes())
    };
    if HTML_TAGS.split(',').any(starts_with_tag) {
        "text/html; charset=utf-8"
    } else if markup.starts_with(b"?xml") {
        "text/xml; charset=utf-8"
    } else if let Some((_, media_type)) = SIGNATURES.iter().find(|(signature, _)| data.starts_with(signature)) {
        media_type
    } else if data.iter().any(|byte| *byte < b' ' && !b"\t\n\x0c\r\x1b".contains(byte)) {
        "application/octet-stream"
    } else {
        "text/plain; charset=utf-8"
    }
}
