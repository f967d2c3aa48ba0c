//! `/services/ID/logs` and `/tasks/ID/logs`: merged task logs, optionally with each line's node, service and task ID.

use std::collections::BTreeMap;
use std::convert::Infallible;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{StreamExt, stream};
use jiff::Timestamp;
use serde::Deserialize;
use skep_engine::Error;
use skep_engine::docker::service::TaskSpec;
use skep_engine::error::chain_of;
use skep_engine::host::log_details::{escaped, prefix};
use skep_engine::swarm::Swarm;
use skep_engine::swarm::services::logs::{ReadServiceLogs, ServiceLog, ServiceLogLine};
use skep_engine::time::{parse_time_arg, rfc3339};
use skep_runtime::LogStream;

use crate::Node;
use crate::failure::{Failure, Result};
use crate::frames::{Channel, Framing};
use crate::query::{Flag, Query};
use crate::version::Version;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct LogsParams {
    stdout: Flag,
    stderr: Flag,
    follow: Flag,
    timestamps: Flag,
    details: Flag,
    since: String,
    tail: String,
}

impl LogsParams {
    fn to_read_logs_request(&self) -> Result<ReadServiceLogs> {
        let stream = match (self.stdout.0, self.stderr.0) {
            (true, true) => None,
            (true, false) => Some(LogStream::Stdout),
            (false, true) => Some(LogStream::Stderr),
            (false, false) => {
                return Err(Failure::bad_request("Bad parameters: you must choose at least one stream"));
            }
        };
        let invalid_tail_error = |_| Failure::bad_request("tail value must be a positive integer or \"all\"");
        let tail = match self.tail.as_str() {
            "" | "all" => None,
            number => Some(number.parse().map_err(invalid_tail_error)?),
        };
        let since = (!self.since.is_empty()).then(|| parse_time_arg(&self.since, Timestamp::now())).transpose()?;
        Ok(ReadServiceLogs { follow: self.follow.0, tail, since, stream })
    }
}

pub(super) async fn stream_service_logs(
    State(node): State<Node>,
    version: Version,
    Path(id): Path<String>,
    Query(params): Query<LogsParams>,
) -> Result<Response> {
    let logs_request = params.to_read_logs_request()?;
    let swarm = node.engine.swarm().await?;
    let service = swarm.service(&id).await?;
    let output_framing = framing_for_task(&service.spec.task_template);
    stream_merged_logs(swarm, &service.id, &logs_request, output_framing, version, &params).await
}

pub(super) async fn stream_task_logs(
    State(node): State<Node>,
    version: Version,
    Path(id): Path<String>,
    Query(params): Query<LogsParams>,
) -> Result<Response> {
    let logs_request = params.to_read_logs_request()?;
    let swarm = node.engine.swarm().await?;
    let task = swarm.task(&id).await?;
    let output_framing = framing_for_task(&task.spec);
    stream_merged_logs(swarm, &task.id, &logs_request, output_framing, version, &params).await
}

fn framing_for_task(task: &TaskSpec) -> Framing {
    Framing::for_terminal(task.container_spec.as_ref().is_some_and(|container| container.tty == Some(true)))
}

async fn stream_merged_logs(
    swarm: Swarm,
    service_or_task: &str,
    logs_request: &ReadServiceLogs,
    framing: Framing,
    version: Version,
    params: &LogsParams,
) -> Result<Response> {
    let lines = swarm.service_logs(service_or_task, logs_request).await?;
    let prefix_cache = params.details.0.then(BTreeMap::new);
    let formatter = LogFormatter { swarm, framing, timestamps: params.timestamps.0, details: prefix_cache };
    let log_frames = stream::unfold((lines, formatter), async |(mut lines, mut formatter)| {
        loop {
            let entry = lines.next().await?;
            if let Some(frame) = formatter.encode_log_frame(entry).await {
                return Some((Ok::<_, Infallible>(frame), (lines, formatter)));
            }
        }
    });
    let content_type = [(header::CONTENT_TYPE, HeaderValue::from_static(framing.content_type(version)))];
    Ok((content_type, Body::from_stream(log_frames)).into_response())
}

/// Formats log lines the way Docker's clients parse them.
struct LogFormatter {
    swarm: Swarm,
    framing: Framing,
    timestamps: bool,
    /// The cached line prefix of each task, if details were requested.
    details: Option<BTreeMap<String, String>>,
}

impl LogFormatter {
    async fn encode_log_frame(&mut self, entry: Result<ServiceLog, Error>) -> Option<Bytes> {
        match entry {
            Ok(ServiceLog::Line(line)) => {
                let channel = match line.stream {
                    LogStream::Stdout => Channel::Stdout,
                    LogStream::Stderr => Channel::Stderr,
                };
                let line_prefix = self.details_prefix(&line).await;
                Some(self.framing.encode_frame(channel, &format_line(&line, self.timestamps, &line_prefix)))
            }
            // Docker's log protocol cannot tell the client that logs are incomplete, so the server only logs a warning.
            Ok(ServiceLog::Notice(notice)) => {
                tracing::warn!(notice, "incomplete logs");
                None
            }
            Err(error) => {
                let message = format!("Error grabbing logs: {}\n", chain_of(&error));
                Some(self.framing.encode_frame(Channel::Failure, message.as_bytes()))
            }
        }
    }

    async fn details_prefix(&mut self, line: &ServiceLogLine) -> String {
        let Some(prefix_cache) = &mut self.details else { return String::new() };
        if let Some(details) = prefix_cache.get(&line.task_id) {
            return details.clone();
        }
        // If the task has been removed, the lookup fails and the details contain only the node, service and task IDs.
        let mut details = self.swarm.log_details(&line.task_id).await.unwrap_or_default();
        let ids = [("node", &line.node_id), ("service", &line.service_id), ("task", &line.task_id)];
        details.extend(ids.map(|(kind, id)| (format!("com.docker.swarm.{kind}.id"), id.clone())));
        prefix_cache.entry(line.task_id.clone()).or_insert(prefix(&escaped(&details))).clone()
    }
}

fn format_line(line: &ServiceLogLine, with_timestamps: bool, details: &str) -> Vec<u8> {
    let timestamp_prefix = if with_timestamps { format!("{} ", rfc3339(line.time)) } else { String::new() };
    [timestamp_prefix.as_bytes(), details.as_bytes(), &line.line].concat()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn convert_params(stdout: bool, stderr: bool, tail: &str) -> Result<ReadServiceLogs> {
        let (stdout, stderr) = (Flag(stdout), Flag(stderr));
        LogsParams { stdout, stderr, tail: tail.to_owned(), since: "0".to_owned(), ..LogsParams::default() }
            .to_read_logs_request()
    }

    #[test]
    fn service_logs_query_is_parsed_and_validated() {
        let all = ReadServiceLogs { since: Some(Timestamp::UNIX_EPOCH), ..ReadServiceLogs::default() };
        assert_eq!(convert_params(true, true, "all").unwrap(), all);
        let last = ReadServiceLogs { tail: Some(5), stream: Some(LogStream::Stderr), ..all };
        assert_eq!(convert_params(false, true, "5").unwrap(), last);
        for (stdout, tail) in [(false, ""), (true, "-1"), (true, "few")] {
            convert_params(stdout, false, tail).unwrap_err();
        }
    }

    #[test]
    fn service_log_line_has_timestamp_then_details_then_text() {
        let line = ServiceLogLine {
            service_id: "s".to_owned(),
            task_id: "t".to_owned(),
            node_id: "n".to_owned(),
            time: Some(Timestamp::UNIX_EPOCH),
            stream: LogStream::Stdout,
            line: b"a b\n".to_vec(),
        };
        assert_eq!(format_line(&line, true, "x=1 "), b"1970-01-01T00:00:00.000000000Z x=1 a b\n");
        assert_eq!(format_line(&line, false, ""), b"a b\n");
    }
}
