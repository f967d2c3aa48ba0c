//! Streams a container's logs to a client (`GET /containers/ID/logs`).

use std::convert::Infallible;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use futures::stream::BoxStream;
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};
use skep_engine::Error;
use skep_engine::error::chain_of;
use skep_engine::host::log_details::{escaped, prefix};
use skep_engine::time::{parse_time_arg, rfc3339};
use skep_runtime::{LogEntry, LogOptions, LogStream};

use crate::Node;
use crate::failure::{Failure, Result};
use crate::frames::{Channel, Framing};
use crate::json_stream::JsonStreamFormat;
use crate::query::{Flag, Query};
use crate::version::Version;

/// A stream of log entries.
pub(super) type Entries = BoxStream<'static, Result<LogEntry, Error>>;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct LogsParams {
    follow: Flag,
    stdout: Flag,
    stderr: Flag,
    timestamps: Flag,
    details: Flag,
    since: String,
    until: String,
    tail: String,
    format: String,
}

impl LogsParams {
    fn to_log_options(&self, now: Timestamp) -> Result<LogOptions> {
        if !self.stdout.0 && !self.stderr.0 {
            return Err(Failure::bad_request("Bad parameters: you must choose at least one stream"));
        }
        // Some clients send 0 as `since` or `until` to mean no time limit.
        let parse_time = |text: &str| (!matches!(text, "" | "0")).then(|| parse_time_arg(text, now)).transpose();
        Ok(LogOptions {
            follow: self.follow.0,
            since: parse_time(&self.since)?,
            until: parse_time(&self.until)?.filter(|until| until.as_second() != skep_engine::docker::NEVER_SECONDS),
            // As in Docker, a non-numeric `tail` value means all log lines.
            tail: self.tail.parse().ok(),
            stdout: self.stdout.0,
            stderr: self.stderr.0,
        })
    }

    /// The JSON stream format, if the client requested one object per line.
    fn negotiate_json_format(&self, headers: &HeaderMap, version: Version) -> Result<Option<JsonStreamFormat>> {
        match self.format.as_str() {
            _ if version < Version(54) => Ok(None),
            "" => Ok(JsonStreamFormat::from_accept_header(headers)),
            "json" => Ok(Some(JsonStreamFormat::from_accept_header(headers).unwrap_or(JsonStreamFormat::DELIMITED))),
            other => Err(Failure::bad_request(format!("unsupported log format {other:?}: only \"json\" is supported"))),
        }
    }

    fn entry_to_json(&self, entry: &LogEntry) -> Value {
        let mut entry_json = json!({
            "Line": String::from_utf8_lossy(&entry.line),
            "Source": entry.stream.as_str(),
            "Timestamp": rfc3339(Some(entry.time)),
        });
        if self.details.0 {
            entry_json["Attrs"] =
                entry.details.iter().map(|(key, value)| json!({ "Key": key, "Value": value })).collect();
        }
        entry_json
    }

    fn format_line(&self, entry: &LogEntry) -> Vec<u8> {
        let time = if self.timestamps.0 { format!("{} ", rfc3339(Some(entry.time))) } else { String::new() };
        let details_prefix = if self.details.0 { prefix(&escaped(&entry.details)) } else { String::new() };
        [time.as_bytes(), details_prefix.as_bytes(), &entry.line].concat()
    }
}

pub(super) async fn stream_container_logs(
    State(node): State<Node>,
    version: Version,
    Path(id): Path<String>,
    Query(params): Query<LogsParams>,
    headers: HeaderMap,
) -> Result<Response> {
    let options = params.to_log_options(Timestamp::now())?;
    let json_format = params.negotiate_json_format(&headers, version)?;
    let output_framing = Framing::for_terminal(node.engine.has_terminal(&id).await?);
    let entries = node.engine.logs(&id, options).await?;
    let log_chunks = entries.map(move |entry| {
        Ok::<_, Infallible>(match (entry, json_format) {
            (Ok(entry), Some(json_format)) => json_format.encode_record(&params.entry_to_json(&entry)),
            (Err(error), Some(json_format)) => json_format.encode_record(&json!({ "Error": chain_of(&error) })),
            (Ok(entry), None) => {
                output_framing.encode_frame(to_frame_channel(entry.stream), &params.format_line(&entry))
            }
            (Err(error), None) => {
                let message = format!("Error grabbing logs: {}\n", chain_of(&error));
                output_framing.encode_frame(Channel::Failure, message.as_bytes())
            }
        })
    });
    let framed_content_type = HeaderValue::from_static(output_framing.content_type(version));
    let content_type =
        [(header::CONTENT_TYPE, json_format.map_or(framed_content_type, JsonStreamFormat::content_type))];
    Ok((content_type, Body::from_stream(log_chunks)).into_response())
}

pub(super) fn to_frame_channel(stream: LogStream) -> Channel {
    match stream {
        LogStream::Stdout => Channel::Stdout,
        LogStream::Stderr => Channel::Stderr,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn parse_params(address: &str) -> LogsParams {
        let uri = format!("/?{address}").parse().unwrap();
        axum::extract::Query::try_from_uri(&uri).map(|axum::extract::Query(params)| params).unwrap()
    }

    #[test]
    fn container_logs_query_is_parsed_like_docker() {
        let now = Timestamp::from_second(1_000_000).unwrap();
        let all = LogOptions::default();
        assert_eq!(parse_params("stdout=1&stderr=true&tail=all&since=0&until=").to_log_options(now).unwrap(), all);
        let some = parse_params("stderr=1&follow=1&tail=5&since=7.000000001").to_log_options(now).unwrap();
        assert_eq!((some.follow, some.stdout, some.tail), (true, false, Some(5)));
        assert_eq!(some.since.unwrap().as_nanosecond(), 7_000_000_001);
        parse_params("follow=1").to_log_options(now).unwrap_err();
        let until = |text: &str| parse_params(&format!("stdout=1&until={text}")).to_log_options(now).unwrap().until;
        assert_eq!(until("-62135596800.000000000"), None, "Go's zero time");
        assert_eq!(until("7.000000001"), some.since);
    }

    fn entry() -> LogEntry {
        LogEntry {
            time: Timestamp::UNIX_EPOCH,
            stream: LogStream::Stdout,
            line: b"a b\n".to_vec(),
            details: [("x".to_owned(), "1 2".to_owned())].into(),
        }
    }

    #[test]
    fn container_logs_format_json_yields_objects_since_api_1_54() {
        let records =
            |address: &str, version| parse_params(address).negotiate_json_format(&HeaderMap::new(), Version(version));
        assert_eq!((records("", 54).unwrap(), records("format=json", 53).unwrap()), (None, None));
        assert_eq!(records("format=json", 54).unwrap(), Some(JsonStreamFormat::DELIMITED));
        records("format=xml", 54).unwrap_err();
        let time = "1970-01-01T00:00:00.000000000Z";
        assert_eq!(
            parse_params("").entry_to_json(&entry()),
            json!({"Line": "a b\n", "Source": "stdout", "Timestamp": time})
        );
        assert_eq!(parse_params("details=1").entry_to_json(&entry())["Attrs"], json!([{"Key": "x", "Value": "1 2"}]));
    }

    #[test]
    fn container_log_line_has_timestamp_then_details_then_text() {
        let entry = entry();
        assert_eq!(parse_params("").format_line(&entry), b"a b\n");
        let formatted = parse_params("timestamps=1&details=1").format_line(&entry);
        assert_eq!(formatted, b"1970-01-01T00:00:00.000000000Z x=1+2 a b\n");
    }
}
