//! Follows or searches the logs of a task, a service or a stack, for a page's feed.

use std::collections::VecDeque;
use std::future::ready;

use axum::extract::ws::Utf8Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};
use skep_engine::error::chain_of;
use skep_engine::swarm::services::logs::{FoundLog, LogTarget, SearchLogs, ServiceLog, ServiceLogLine};
use skep_engine::{ErrorKind, Result};
use skep_runtime::LogStream;

use crate::AppState;

/// The most lines in one message.
const LINES_MAX: usize = 500;
/// The most lines that a search returns, and the most past lines of each task.
const MATCHES_MAX: usize = 5000;
/// The maximum length of a log line in bytes. Longer lines are truncated.
const LINE_BYTES_MAX: usize = 16 << 10;

/// The log that a page asks for.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct LogRequest {
    /// Repeated in the answers, so that the page can drop those to an earlier request.
    serial: u64,
    /// A service or a task, or with `is_stack` a stack.
    name: String,
    is_stack: bool,
    /// If present, the log is followed, after this many past lines of each task.
    tail: Option<u64>,
    grep: Option<String>,
    is_regex: bool,
    since: Option<Timestamp>,
    until: Option<Timestamp>,
}

/// The messages for a request. The last one has `isEnd`; an earlier one may have a `failure`.
pub(crate) fn read(state: AppState, request: LogRequest) -> BoxStream<'static, Utf8Bytes> {
    let (serial, hub) = (request.serial, state.hub.clone());
    let lines = stream::once(read_lines(state, request)).try_flatten();
    let batches = lines.try_ready_chunks(LINES_MAX).map(move |batch| match batch {
        Ok(lines) => json!({ "serial": serial, "lines": lines }),
        Err(stream::TryReadyChunksError(lines, error)) => {
            let is_final = matches!(error.kind(), ErrorKind::NotFound | ErrorKind::BadArgument);
            json!({ "serial": serial, "lines": lines, "failure": chain_of(&error), "isFinal": is_final })
        }
    });
    let end = stream::once(ready(json!({ "serial": serial, "lines": [], "isEnd": true })));
    batches.chain(end).map(move |data| hub.encode("log", data)).boxed()
}

async fn read_lines(state: AppState, request: LogRequest) -> Result<BoxStream<'static, Result<Value>>> {
    let LogRequest { name, is_stack, tail, grep, is_regex, since, until, .. } = request;
    // A search requests one match more than the limit, to detect that there are too many.
    let (follow, tail) = (tail.is_some(), Some(tail.unwrap_or(u64::MAX).min(MATCHES_MAX as u64 + 1)));
    let (ignore_case, fixed_strings) = (grep.is_some(), grep.is_some() && !is_regex);
    let search = SearchLogs { follow, tail, since, until, grep, ignore_case, fixed_strings };
    let target = if is_stack { LogTarget::Stack(&name) } else { LogTarget::Service(&name) };
    let lines = state.engine.swarm().await?.search_logs(target, &search).await?.map_ok(encode_line).boxed();
    Ok(if follow { lines } else { stream::iter(keep_newest(lines).await).boxed() })
}

/// The last [`MATCHES_MAX`] lines, followed by all notices and errors.
async fn keep_newest(mut lines: BoxStream<'static, Result<Value>>) -> VecDeque<Result<Value>> {
    let (mut notices, mut matching_lines, mut is_truncated) = (Vec::new(), VecDeque::new(), false);
    while let Some(line) = lines.next().await {
        if line.as_ref().is_ok_and(|line| line.get("log").is_some()) {
            matching_lines.push_back(line);
        } else {
            notices.push(line);
        }
        is_truncated |= matching_lines.len() > MATCHES_MAX && matching_lines.pop_front().is_some();
    }
    let notice = format!("Only the newest {MATCHES_MAX} matches are shown. Narrow the search.");
    matching_lines.extend(is_truncated.then(|| Ok(json!({ "notice": notice }))).into_iter().chain(notices));
    matching_lines
}

fn encode_line(log: FoundLog) -> Value {
    let ServiceLogLine { task_id, time, stream, mut line, .. } = match log.item {
        ServiceLog::Notice(text) => return json!({ "notice": text }),
        ServiceLog::Line(line) => line,
    };
    if line.len() > LINE_BYTES_MAX {
        line.truncate(LINE_BYTES_MAX);
        line.extend_from_slice(b" [truncated]");
    }
    json!({
        // For a task that the page does not know.
        "name": match log.origin {
            Some(origin) if origin.slot == 0 => origin.service_name,
            Some(origin) => format!("{}.{}", origin.service_name, origin.slot),
            None => task_id.clone(),
        },
        "task": task_id,
        // With all digits, so that the page can compare two times as text.
        "time": format!("{:.9}", time.unwrap_or_default()),
        "isError": stream == LogStream::Stderr,
        "log": String::from_utf8_lossy(&line).trim_end_matches(['\r', '\n']),
    })
}
