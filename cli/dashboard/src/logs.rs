//! Follows or searches the logs of a task, a service or a stack, as server-sent events.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::ready;

use axum::extract::{Path, Query, State};
use axum::response::Response;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use skep_engine::Result;
use skep_engine::error::chain_of;
use skep_engine::services::logs::{FoundLog, LogTarget, SearchLogs, ServiceLog, ServiceLogLine};
use skep_runtime::LogStream;

use crate::{AppState, encode_sse_event, sse_response};

/// Number of past lines per task when following, unless the page requests fewer.
const TAIL: u64 = 500;
/// Maximum number of lines in one event.
const LINES_MAX: usize = 500;
/// Maximum number of lines that a search returns.
const MATCHES_MAX: usize = 5000;
/// The maximum length of a log line in bytes. Longer lines are truncated.
const LINE_BYTES_MAX: usize = 16 << 10;

/// The query parameters of a logs request. Without `grep`, `since` and `until`, the logs are followed.
#[derive(Deserialize)]
pub(crate) struct LogsParams {
    tail: Option<u64>,
    grep: Option<String>,
    since: Option<Timestamp>,
    until: Option<Timestamp>,
}

/// A log line as sent to a page.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct LogLine {
    /// The task that wrote the line; empty for a notice that explains missing lines.
    task: String,
    /// The task's name, for tasks that are missing from the browser's task list.
    name: String,
    /// Milliseconds since 1970; 0 where that is not known.
    time: i64,
    is_error: bool,
    text: String,
}

/// `GET /logs/ID`
pub(crate) async fn stream_service_or_task_logs(
    State(state): State<AppState>,
    Path(id): Path<String>,
    Query(params): Query<LogsParams>,
) -> Response {
    stream_logs(state, LogTarget::Service(&id), params).await
}

/// `GET /stacks/NAME/logs`
pub(crate) async fn stream_stack_logs(
    State(state): State<AppState>,
    Path(name): Path<String>,
    Query(params): Query<LogsParams>,
) -> Response {
    stream_logs(state, LogTarget::Stack(&name), params).await
}

async fn stream_logs(state: AppState, target: LogTarget<'_>, params: LogsParams) -> Response {
    // Report errors and the end of the logs as events, because a page cannot read the body of an error response, and would reconnect if the
    // stream just ended.
    let (lines, final_event) = match read_lines(&state, target, params).await {
        Ok(lines) => (lines, encode_sse_event("end", &())),
        Err(error) => (stream::empty().boxed(), encode_sse_event("failure", &chain_of(&error))),
    };
    let events = lines.ready_chunks(LINES_MAX).map(|lines| encode_sse_event("lines", &lines));
    sse_response(events.chain(stream::once(ready(final_event))).map(Ok::<_, Infallible>), state.stopping)
}

async fn read_lines(
    state: &AppState,
    target: LogTarget<'_>,
    params: LogsParams,
) -> Result<BoxStream<'static, LogLine>> {
    let mut search_request = SearchLogs::default();
    search_request.follow = params.grep.is_none() && params.since.is_none() && params.until.is_none();
    // A search requests one match more than the limit, to detect that there are too many.
    search_request.tail =
        Some(if search_request.follow { params.tail.unwrap_or(TAIL).min(TAIL) } else { MATCHES_MAX as u64 + 1 });
    search_request.ignore_case = params.grep.is_some();
    (search_request.grep, search_request.since, search_request.until) = (params.grep, params.since, params.until);
    let logs = state.engine.swarm().await?.search_logs(target, &search_request).await?;
    let lines = logs.map(|log| log.map_or_else(|error| notice_line(chain_of(&error)), to_log_line)).boxed();
    Ok(if search_request.follow { lines } else { stream::once(keep_newest(lines)).flat_map(stream::iter).boxed() })
}

/// All notices, followed by the last [`MATCHES_MAX`] lines.
async fn keep_newest(mut lines: BoxStream<'static, LogLine>) -> Vec<LogLine> {
    let (mut notices, mut matching_lines, mut is_truncated) = (Vec::new(), VecDeque::new(), false);
    while let Some(line) = lines.next().await {
        if line.task.is_empty() {
            notices.push(line);
        } else {
            matching_lines.push_back(line);
        }
        if matching_lines.len() > MATCHES_MAX {
            matching_lines.pop_front();
            is_truncated = true;
        }
    }
    if is_truncated {
        notices.push(notice_line(format!("Only the newest {MATCHES_MAX} matches are shown. Narrow the search.")));
    }
    notices.into_iter().chain(matching_lines).collect()
}

fn to_log_line(log: FoundLog) -> LogLine {
    let ServiceLogLine { task_id, time, stream, mut line, .. } = match log.item {
        ServiceLog::Notice(text) => return notice_line(text),
        ServiceLog::Line(line) => line,
    };
    if line.len() > LINE_BYTES_MAX {
        line.truncate(LINE_BYTES_MAX);
        line.extend_from_slice(b" [truncated]");
    }
    LogLine {
        name: match log.origin {
            Some(origin) if origin.slot == 0 => origin.service_name,
            Some(origin) => format!("{}.{}", origin.service_name, origin.slot),
            None => task_id.clone(),
        },
        task: task_id,
        time: time.map_or(0, Timestamp::as_millisecond),
        is_error: stream == LogStream::Stderr,
        text: String::from_utf8_lossy(&line).trim_end_matches(['\r', '\n']).to_owned(),
    }
}

fn notice_line(text: String) -> LogLine {
    LogLine { is_error: true, text, ..LogLine::default() }
}
