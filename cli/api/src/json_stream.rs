//! JSON stream formats (JSON Lines, NDJSON, JSON sequences) and their content negotiation.

use axum::http::{HeaderMap, HeaderValue, header};
use bytes::Bytes;
use serde::Serialize;

/// The record separator that starts each object of a JSON sequence (RFC 7464).
const SEPARATOR: u8 = 0x1e;

/// The content type of a JSON stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct JsonStreamFormat(&'static str);

impl JsonStreamFormat {
    /// One object per line, under the legacy content type.
    pub(crate) const JSON: Self = Self("application/json");
    /// One object per line.
    pub(crate) const LINES: Self = Self("application/jsonl");
    /// One object per line, under the NDJSON content type.
    pub(crate) const DELIMITED: Self = Self("application/x-ndjson");
    const SEQUENCE: Self = Self("application/json-seq");

    /// The preferred format that the `Accept` header names explicitly. Wildcards select none.
    pub(crate) fn from_accept_header(headers: &HeaderMap) -> Option<Self> {
        let accept_values = headers.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok());
        let mut best_match: Option<(Self, f32)> = None;
        for media_range in accept_values.flat_map(|value| value.split(',')) {
            let mut parts = media_range.split(';').map(str::trim);
            let name = parts.next().unwrap_or_default();
            let mut supported_formats = [Self::LINES, Self::DELIMITED, Self::SEQUENCE].into_iter();
            let Some(stream_format) =
                supported_formats.find(|stream_format| stream_format.0.eq_ignore_ascii_case(name))
            else {
                continue;
            };
            let quality_value =
                parts.find_map(|part| part.strip_prefix("q=")).map_or(1.0, |text| text.parse().unwrap_or(0.0));
            if quality_value > best_match.map_or(0.0, |(_, quality_value)| quality_value) {
                best_match = Some((stream_format, quality_value));
            }
        }
        best_match.map(|(stream_format, _)| stream_format)
    }

    pub(crate) fn content_type(self) -> HeaderValue {
        HeaderValue::from_static(self.0)
    }

    /// Encodes one object with its delimiters.
    pub(crate) fn encode_record(self, object: &impl Serialize) -> Bytes {
        let mut record = if self == Self::SEQUENCE { vec![SEPARATOR] } else { Vec::new() };
        record.extend(serde_json::to_vec(object).unwrap_or_default());
        record.push(b'\n');
        record.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_stream_format_follows_accept_header_quality() {
        let negotiate = |accepted: &'static str| {
            let headers = HeaderMap::from_iter([(header::ACCEPT, HeaderValue::from_static(accepted))]);
            JsonStreamFormat::from_accept_header(&headers)
        };
        assert_eq!(
            (
                negotiate("*/*"),
                negotiate("application/json, text/*"),
                JsonStreamFormat::from_accept_header(&HeaderMap::new())
            ),
            (None, None, None)
        );
        assert_eq!(negotiate("application/x-ndjson"), Some(JsonStreamFormat::DELIMITED));
        assert_eq!(negotiate("application/jsonl;q=0.5, application/json-seq; q=0.9"), Some(JsonStreamFormat::SEQUENCE));
        assert_eq!(negotiate("application/jsonl;q=0"), None);
    }

    #[test]
    fn json_seq_record_starts_with_record_separator() {
        assert_eq!(&JsonStreamFormat::LINES.encode_record(&7)[..], b"7\n");
        assert_eq!(&JsonStreamFormat::SEQUENCE.encode_record(&7)[..], b"\x1e7\n");
    }
}
