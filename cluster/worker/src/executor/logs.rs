//! Streams a task's container logs in the cluster's format.

use std::sync::Arc;

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use jiff::Timestamp;
use skep_cluster_model::executor::ExecutorError;
use skep_cluster_model::time::timestamp;
use skep_cluster_model::{LogLine, LogOptions, LogStream, Task};
use skep_runtime::{LogEntry, LogReader, asynchronous};

use super::{ExecutorState, from_engine_error, from_runtime_error, run_on_blocking_pool};

/// Streams a task's log to its end or, when following, until the container exits. Dropping the stream stops following.
pub(super) fn stream_task_logs(
    executor: Arc<ExecutorState>,
    task: Arc<Task>,
    options: LogOptions,
) -> BoxStream<'static, Result<LogLine, ExecutorError>> {
    stream_task_entries(executor, task, options).map_ok(to_log_line).boxed()
}

/// Like [`stream_task_logs`], but yields entries in the runtime's format.
pub(super) fn stream_task_entries(
    executor: Arc<ExecutorState>,
    task: Arc<Task>,
    options: LogOptions,
) -> BoxStream<'static, Result<LogEntry, ExecutorError>> {
    let open_future = run_on_blocking_pool(move || open_log_reader(&executor, &task, &options));
    let entries = stream::once(open_future)
        .map_ok(|reader| stream::iter(reader.map(asynchronous::logs)).flatten().map_err(from_engine_error));
    entries.try_flatten().boxed()
}

/// The log of a task's container, if there is one.
fn open_log_reader(
    executor: &ExecutorState,
    task: &Task,
    options: &LogOptions,
) -> Result<Option<LogReader>, ExecutorError> {
    let Some(id) = executor.find_task_container(task)? else { return Ok(None) };
    let log_options = skep_runtime::LogOptions {
        follow: options.follow,
        since: timestamp(options.since_ns),
        until: None,
        tail: options.tail.map(|lines| usize::try_from(lines).unwrap_or(usize::MAX)),
        stdout: options.stdout,
        stderr: options.stderr,
    };
    match executor.runtime.logs(&id, log_options) {
        // The container was removed meanwhile.
        Err(error) if error.is_not_found() => Ok(None),
        open_result => open_result.map(Some).map_err(from_runtime_error),
    }
}

fn to_log_line(entry: LogEntry) -> LogLine {
    let stream = match entry.stream {
        skep_runtime::LogStream::Stdout => LogStream::Stdout,
        skep_runtime::LogStream::Stderr => LogStream::Stderr,
    };
    LogLine { timestamp_ns: to_unix_nanoseconds(entry.time), stream, data: entry.line }
}

pub(super) fn to_unix_nanoseconds(time: Timestamp) -> i64 {
    i64::try_from(time.as_nanosecond()).unwrap_or(i64::MAX)
}
