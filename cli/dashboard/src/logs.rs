//! `GET /logs/ID`: streams the logs of a task, or of all tasks of a service.

use std::convert::Infallible;

use axum::extract::{Path, Query, State};
use axum::response::Response;
use futures::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use skep_engine::error::chain_of;
use skep_engine::services::logs::{ReadServiceLogs, ServiceLog, ServiceLogLine};
use skep_runtime::LogStream;

use crate::failure::Result;
use crate::{AppState, encode_sse_event, sse_response};

/// Number of past lines per task, unless the page requests fewer.
const TAIL: u64 = 500;
/// Maximum number of lines in one event.
const LINES_MAX: usize = 500;

#[derive(Deserialize)]
pub(crate) struct LogsParams {
    tail: Option<u64>,
}

/// A log line as sent to a page.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct LogLine {
    /// Empty for a notice that explains missing lines.
    task: String,
    /// Milliseconds since 1970; 0 where that is not known.
    time: i64,
    is_error: bool,
    text: String,
}

pub(crate) async fn stream_service_or_task_logs(
    State(served): State<AppState>,
    Path(id): Path<String>,
    Query(asked): Query<LogsParams>,
) -> Result<Response> {
    let tail = Some(asked.tail.unwrap_or(TAIL).min(TAIL));
    let asked = ReadServiceLogs { follow: true, tail, ..ReadServiceLogs::default() };
    let logs = served.engine.swarm().await?.service_logs(&id, &asked).await?;
    let lines =
        logs.map(|log| log.map_or_else(|error| notice_line(chain_of(&error)), to_log_line)).ready_chunks(LINES_MAX);
    // A page would treat the end of the response as a lost connection, and reconnect.
    let end = stream::once(std::future::ready(encode_sse_event("end", &())));
    let news = lines.map(|lines| encode_sse_event("lines", &lines)).chain(end);
    Ok(sse_response(news.map(Ok::<_, Infallible>), served.stopping))
}

fn to_log_line(log: ServiceLog) -> LogLine {
    match log {
        ServiceLog::Notice(words) => notice_line(words),
        ServiceLog::Line(ServiceLogLine { task_id, time, stream, line, .. }) => LogLine {
            task: task_id,
            time: time.map_or(0, |time| time.as_millisecond()),
            is_error: stream == LogStream::Stderr,
            text: String::from_utf8_lossy(&line).trim_end_matches(['\r', '\n']).to_owned(),
        },
    }
}

fn notice_line(text: String) -> LogLine {
    LogLine { task: String::new(), time: 0, is_error: true, text }
}
