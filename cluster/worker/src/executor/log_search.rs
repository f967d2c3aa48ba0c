//! Runs a manager's log search on this node.

use std::future::ready;
use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::stream::{self, BoxStream, select_all};
use futures::{StreamExt, TryStreamExt};
use jiff::Timestamp;
use skep_cluster_api::{LogMessage, LogOrigin, LogSearch};
use skep_cluster_model::executor::ExecutorError;
use skep_cluster_model::time::timestamp;
use skep_cluster_model::{LogOptions, Task};
use skep_runtime::{LineJoiner, LogEntry, LogFilter, LogOwner, LogPattern, LogQuery, LogSink, LogStream};
use tokio::sync::mpsc;

use super::logs::{stream_task_entries, to_unix_nanoseconds};
use super::{ExecutorState, from_runtime_error, run_on_blocking_pool, run_on_own_thread};

/// A batch is sent when it reaches one of these limits. An empty batch shows the leader that the search is making progress.
const BATCH_LINES: usize = 256;
const BATCH_BYTES: usize = 64 << 10;
const BATCH_INTERVAL: Duration = Duration::from_millis(500);
/// Long log lines are sent in parts of this size, which the client joins.
const PART_BYTES: usize = 16 << 10;

pub(super) type Batch = Result<Vec<LogMessage>, ExecutorError>;

/// See [`skep_cluster_model::executor::Executor::search_logs`]. Dropping the stream ends the search.
pub(super) fn search_logs(
    executor: Arc<ExecutorState>,
    search: LogSearch,
    tasks: Vec<Arc<Task>>,
    options: LogOptions,
) -> BoxStream<'static, Batch> {
    let search_setup = run_on_blocking_pool(move || {
        let query = to_query(&search, &options)?;
        if !options.follow {
            return Ok(search_files(executor, search, tasks, query));
        }
        let follow_task = |task| follow_matches(Arc::clone(&executor), task, options.clone(), query.filter.clone());
        Ok(select_all(tasks.into_iter().map(follow_task)).boxed())
    });
    stream::once(search_setup).try_flatten().boxed()
}

fn to_query(search: &LogSearch, options: &LogOptions) -> Result<LogQuery, ExecutorError> {
    let mut query = LogQuery::default();
    if let Some(pattern) = &search.pattern {
        query.filter.pattern = Some(LogPattern::new(pattern, search.ignore_case).map_err(from_runtime_error)?.into());
    }
    query.filter.since = timestamp(options.since_ns);
    query.filter.until = search.until_ns.map(|time| timestamp(time).unwrap_or_default());
    query.filter.stream = match (options.stdout, options.stderr) {
        (true, false) => Some(LogStream::Stdout),
        (false, true) => Some(LogStream::Stderr),
        _ => None,
    };
    query.tail = options.tail.map(|lines| usize::try_from(lines).unwrap_or(usize::MAX));
    let resume_at =
        |(task, last_time_ns): (&String, &i64)| Some((task.clone(), timestamp(last_time_ns.saturating_add(1))?));
    query.resume_at = search.last_ns.iter().filter_map(resume_at).collect();
    Ok(query)
}

/// Searches the log files on a dedicated thread, because a slow client blocks the search.
fn search_files(
    executor: Arc<ExecutorState>,
    search: LogSearch,
    tasks: Vec<Arc<Task>>,
    query: LogQuery,
) -> BoxStream<'static, Batch> {
    let (sender, mut receiver) = mpsc::channel(1);
    let search_result = run_on_own_thread(move || {
        let mut batcher =
            Batcher { search, tasks, sender, batch: Vec::new(), bytes: 0, sent: Instant::now(), has_found: false };
        executor.runtime.search_task_logs(&query, &mut batcher).map_err(from_runtime_error)?;
        batcher.flush();
        Ok(Vec::new())
    });
    stream::select(stream::once(search_result), stream::poll_fn(move |context| receiver.poll_recv(context))).boxed()
}

fn follow_matches(
    executor: Arc<ExecutorState>,
    task: Arc<Task>,
    options: LogOptions,
    filter: LogFilter,
) -> BoxStream<'static, Batch> {
    let mut owner = LogOwner::default();
    (owner.task_id, owner.service_id) = (task.id.to_string(), task.service_id.to_string());
    (owner.service_name, owner.slot) = (task.service_annotations.name.clone(), task.slot);
    let mut joiner = LineJoiner::default();
    // When the log ends, stdout and stderr may each have an unfinished line.
    let entries = stream_task_entries(executor, task, options).map_ok(Some).chain(stream::iter([Ok(None), Ok(None)]));
    let matching_lines = entries.try_filter_map(move |entry| {
        let joined_log_line = match entry {
            Some(entry) => joiner.join(entry),
            None => joiner.take_unfinished(),
        };
        ready(Ok(joined_log_line
            .filter(|joined_log_line| filter.accepts(joined_log_line))
            .map(|joined_log_line| to_messages(&owner, &joined_log_line).collect())))
    });
    matching_lines.boxed()
}

/// A log message that carries only a task's identity and a timestamp, without log data.
fn marker(owner: &LogOwner, time: Timestamp) -> LogMessage {
    LogMessage {
        service_id: owner.service_id.clone(),
        task_id: owner.task_id.clone(),
        timestamp_ns: to_unix_nanoseconds(time),
        origin: Some(LogOrigin { service_name: owner.service_name.clone(), slot: owner.slot }),
        ..LogMessage::default()
    }
}

fn to_messages(owner: &LogOwner, line: &LogEntry) -> impl Iterator<Item = LogMessage> {
    let stream = if line.stream == LogStream::Stderr { 2 } else { 1 };
    line.line.chunks(PART_BYTES).map(move |part| LogMessage { stream, data: part.to_vec(), ..marker(owner, line.time) })
}

struct Batcher {
    search: LogSearch,
    /// The selected tasks that the swarm still lists on this node.
    tasks: Vec<Arc<Task>>,
    sender: mpsc::Sender<Batch>,
    batch: Vec<LogMessage>,
    bytes: usize,
    sent: Instant,
    has_found: bool,
}

impl Batcher {
    fn flush(&mut self) {
        // A send error can be ignored here, because `proceed` detects the closed channel.
        self.sender.blocking_send(Ok(mem::take(&mut self.batch))).ok();
        (self.bytes, self.sent) = (0, Instant::now());
    }
}

impl LogSink for Batcher {
    fn select(&mut self, owner: &LogOwner) -> bool {
        let LogSearch { stack, references, .. } = &self.search;
        let owner_matches_search =
            stack.as_ref() == Some(&owner.stack) || references.iter().any(|reference| owner.is_named(reference));
        if owner_matches_search && !mem::replace(&mut self.has_found, true) {
            self.batch.push(marker(owner, Timestamp::UNIX_EPOCH));
        }
        owner_matches_search
    }

    fn may_select(&self, container_name: &str) -> bool {
        // A task's container is named SERVICE.SLOT.TASK.
        let mut name_parts = container_name.rsplitn(3, '.');
        let (Some(task_id), Some(service)) = (name_parts.next(), name_parts.nth(1)) else { return false };
        let mut owner = LogOwner::default();
        (owner.task_id, owner.service_name) = (task_id.to_owned(), service.to_owned());
        self.tasks.iter().any(|task| task.service_annotations.name == service)
            || self.search.references.iter().any(|reference| owner.is_named(reference))
            || self.search.stack.as_ref().is_some_and(|stack| service.starts_with(&format!("{stack}_")))
    }

    fn line(&mut self, owner: &LogOwner, line: LogEntry) {
        self.bytes += line.line.len();
        self.batch.extend(to_messages(owner, &line));
    }

    fn searched(&mut self, owner: &LogOwner, searched_until: Timestamp) {
        // Only a search with a pattern needs a position marker. Otherwise the last line itself tells a following client where to continue.
        if self.search.pattern.is_some() {
            let progress_message = marker(owner, searched_until);
            self.batch.push(LogMessage { timestamp_ns: progress_message.timestamp_ns.max(1), ..progress_message });
        }
    }

    fn failed(&mut self, error: skep_runtime::Error) {
        // When searching a whole stack's logs, ignore `LogNotReadable`: a service that stores no logs does not make the results incomplete.
        // Report every other error.
        if self.search.stack.is_none() || !matches!(error, skep_runtime::Error::LogNotReadable) {
            self.sender.blocking_send(Err(from_runtime_error(error))).ok();
        }
    }

    fn proceed(&mut self) -> bool {
        if self.batch.len() >= BATCH_LINES || self.bytes >= BATCH_BYTES || self.sent.elapsed() >= BATCH_INTERVAL {
            self.flush();
        }
        !self.sender.is_closed()
    }
}
