//! `service logs` and `stack logs`: streams the output of tasks from all nodes.

use std::collections::{BTreeMap, VecDeque};

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use jiff::Timestamp;
use skep_cluster_api::{LogMessage, LogSearch, ServiceLogsRequest, ServiceLogsResponse};
use skep_cluster_transport::client::{Answers, Client};
use skep_runtime::{LogPattern, LogStream};

use crate::client::{Swarm, replace_not_found_message};
use crate::error::{Error, Result};
use crate::reconnect::retry_request;
use crate::time::timestamp;

/// A message shorter than this is a complete line even without a newline. The log splits long lines at 16 KiB, on a character boundary.
const PART_BYTES_MIN: usize = (16 << 10) - 4;
/// The maximum length of a log line. Longer lines are split.
const LINE_BYTES_MAX: usize = 1 << 20;
/// The length of the IDs that lists show.
const SHORT_ID_LENGTH: usize = 12;

/// Selects the log lines to read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReadServiceLogs {
    /// Follow new output until the tasks end.
    pub follow: bool,
    /// The number of lines from the end of each task's log; `None` means all.
    pub tail: Option<u64>,
    /// Omit lines older than this.
    pub since: Option<Timestamp>,
    /// Only this stream; `None` means both stdout and stderr.
    pub stream: Option<LogStream>,
}

/// The service, task or stack whose logs are searched. It may have been removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogTarget<'a> {
    /// A service or a task.
    Service(&'a str),
    /// All services of a stack.
    Stack(&'a str),
}

/// Selects the log lines that the nodes send.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SearchLogs {
    /// Follow new output until the service or stack is removed.
    pub follow: bool,
    /// Return only this many of the newest matching log lines for each task. Removed tasks that ran in the same replica slot on the same
    /// node share one limit.
    pub tail: Option<u64>,
    /// Omit lines older than this.
    pub since: Option<Timestamp>,
    /// Omit lines newer than this. Cannot be combined with `follow`.
    pub until: Option<Timestamp>,
    /// Only lines that match this regular expression.
    pub grep: Option<String>,
    /// Match `grep` case-insensitively.
    pub ignore_case: bool,
    /// Treat `grep` as plain text instead of a regular expression.
    pub fixed_strings: bool,
}

/// One result of a log search.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundLog {
    /// A log line, or a notice about missing lines.
    pub item: ServiceLog,
    /// The service name and slot of the line's task. Always present if the task has been removed.
    pub origin: Option<LogOrigin>,
}

/// Identifies the task that wrote a log line, even if the swarm no longer lists that task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogOrigin {
    /// The name of the task's service.
    pub service_name: String,
    /// The task's slot, or 0 for a global service.
    pub slot: u64,
}

/// An item of a service's log stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServiceLog {
    /// A line of output.
    Line(ServiceLogLine),
    /// A message for the user that explains why lines are missing from this point on.
    Notice(String),
}

/// A complete or partial log line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceLogLine {
    /// The service ID.
    pub service_id: String,
    /// The task ID.
    pub task_id: String,
    /// The node ID.
    pub node_id: String,
    /// When the line was written, by the clock of the task's node.
    pub time: Option<Timestamp>,
    /// The output stream (stdout or stderr) that the line was written to.
    pub stream: LogStream,
    /// The line, including its newline if it has one.
    pub line: Vec<u8>,
}

/// The lines of a service or task: existing ones in time order, then new ones. Dropping the stream stops the senders.
pub type ServiceLogs = BoxStream<'static, Result<ServiceLog>>;

impl Swarm {
    /// Streams the logs of a service or task. Ends after the existing lines or, when following, with the service.
    /// Continues across leader changes.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if there is no such service or task. The stream yields an error if the logs end up incomplete.
    pub async fn service_logs(&self, name: &str, options: &ReadServiceLogs) -> Result<ServiceLogs> {
        Ok(self.read_logs(to_request(name, options)).await?.map_ok(|log_entry| log_entry.item).boxed())
    }

    /// Streams logs like [`Self::service_logs`], but the nodes filter the lines and add those of removed tasks.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for invalid search options. The stream yields an error if the logs end up incomplete, or if no node knows
    /// the target.
    pub async fn search_logs(
        &self,
        target: LogTarget<'_>,
        search: &SearchLogs,
    ) -> Result<BoxStream<'static, Result<FoundLog>>> {
        let SearchLogs { follow, tail, since, until, ignore_case, fixed_strings, .. } = *search;
        if follow && until.is_some() {
            return Err(Error::bad_argument("logs cannot be followed until a time: omit one of the two"));
        }
        let pattern = search.grep.clone().map(|text| if fixed_strings { regex::escape(&text) } else { text });
        if let Some(pattern) = &pattern {
            LogPattern::new(pattern, ignore_case)?;
        }
        let (name, stack) = match target {
            LogTarget::Service(name) => (name, None),
            LogTarget::Stack(stack) => ("/", Some(stack.to_owned())),
        };
        let mut request = to_request(name, &ReadServiceLogs { follow, tail, since, stream: None });
        request.search = Some(LogSearch {
            stack,
            pattern,
            ignore_case,
            until_ns: until.map(to_nanoseconds),
            ..LogSearch::default()
        });
        self.read_logs(request).await
    }

    async fn read_logs(&self, request: ServiceLogsRequest) -> Result<BoxStream<'static, Result<FoundLog>>> {
        let responses = self.client().service_logs(request.clone()).await;
        let format_not_found = || format!("no such task or service: {}", request.r#ref);
        let responses = responses.map_err(|error| replace_not_found_message(error, format_not_found))?;
        let reader = ServiceLogReader {
            client: self.client().clone(),
            request,
            responses: Some(responses),
            queued: VecDeque::new(),
            partial_lines: BTreeMap::new(),
        };
        Ok(stream::unfold(reader, async |mut reader| Some((reader.next_log_item().await?, reader))).boxed())
    }
}

fn to_request(name: &str, options: &ReadServiceLogs) -> ServiceLogsRequest {
    ServiceLogsRequest {
        r#ref: name.to_owned(),
        follow: options.follow,
        tail: options.tail.map_or(-1, |lines| i64::try_from(lines).unwrap_or(i64::MAX)),
        since_ns: options.since.map_or(0, to_nanoseconds),
        stdout: options.stream != Some(LogStream::Stderr),
        stderr: options.stream != Some(LogStream::Stdout),
        ..ServiceLogsRequest::default()
    }
}

fn to_nanoseconds(time: Timestamp) -> i64 {
    i64::try_from(time.as_nanosecond().max(0)).unwrap_or(i64::MAX)
}

struct ServiceLogReader {
    client: Client,
    /// The log request, which is sent again to the next leader if the current leader is lost.
    request: ServiceLogsRequest,
    /// The stream of log responses; `None` once it has ended.
    responses: Option<Answers<ServiceLogsResponse>>,
    queued: VecDeque<FoundLog>,
    /// Incomplete long lines, by task and stream.
    partial_lines: BTreeMap<(String, u32), LogMessage>,
}

impl ServiceLogReader {
    async fn next_log_item(&mut self) -> Option<Result<FoundLog>> {
        loop {
            if let Some(queued_item) = self.queued.pop_front() {
                return Some(Ok(queued_item));
            }
            let response = self.responses.as_mut()?.next().await;
            match response {
                Some(Ok(response)) => self.queue_response_lines(response),
                Some(Err(error)) if self.request.follow && error.is_retryable() => {
                    // Resume after the last line received.
                    match retry_request(error, || self.client.service_logs(self.request.clone())).await {
                        Ok(responses) => self.responses = Some(responses),
                        Err(error) => {
                            self.responses = None;
                            return Some(Err(error.into()));
                        }
                    }
                }
                Some(Err(error)) => {
                    self.responses = None;
                    return Some(Err(error.into()));
                }
                None => {
                    self.responses = None;
                    self.queued.extend(std::mem::take(&mut self.partial_lines).into_values().map(to_found_line));
                }
            }
        }
    }

    fn queue_response_lines(&mut self, response: ServiceLogsResponse) {
        for message in response.messages {
            if self.request.last_ns.is_empty() {
                self.report_short_id_match(&message);
            }
            let last_timestamp = self.request.last_ns.entry(message.task_id.clone()).or_insert(message.timestamp_ns);
            *last_timestamp = message.timestamp_ns.max(*last_timestamp);
            self.queued.extend(reassemble_line(&mut self.partial_lines, message).map(to_found_line));
        }
        if !response.notice.is_empty() {
            self.queue_notice(response.notice);
        }
    }

    /// Queues a notice if the requested name was matched as an ID prefix. The name of a removed service, such as `db`, may also be the
    /// start of another service's or task's ID.
    fn report_short_id_match(&mut self, message: &LogMessage) {
        let reference = self.request.r#ref.as_str();
        if let Some(origin) = &message.origin
            && origin.service_name != reference
            && reference.len() < SHORT_ID_LENGTH
            && (message.service_id.starts_with(reference) || message.task_id.starts_with(reference))
        {
            let remedy = "for a removed service of that name, use its ID from `skep system log-archive ls --all-nodes`";
            let prefix_match_notice =
                format!("{reference} is taken as the start of an ID of service {}; {remedy}", origin.service_name);
            self.queue_notice(prefix_match_notice);
        }
    }

    fn queue_notice(&mut self, notice: String) {
        self.queued.push_back(FoundLog { item: ServiceLog::Notice(notice), origin: None });
    }
}

/// Returns the line that this message completes, if any: the log splits long lines.
fn reassemble_line(partial_lines: &mut BTreeMap<(String, u32), LogMessage>, message: LogMessage) -> Option<LogMessage> {
    let task_stream_key = (message.task_id.clone(), message.stream);
    let is_partial = message.data.len() >= PART_BYTES_MIN && !message.data.ends_with(b"\n");
    let line = match partial_lines.remove(&task_stream_key) {
        Some(mut line) => {
            line.data.extend(message.data);
            line
        }
        None => message,
    };
    if is_partial && line.data.len() < LINE_BYTES_MAX {
        partial_lines.insert(task_stream_key, line);
        return None;
    }
    Some(line)
}

fn to_found_line(message: LogMessage) -> FoundLog {
    let line = ServiceLogLine {
        service_id: message.service_id,
        task_id: message.task_id,
        node_id: message.node_id,
        time: timestamp(message.timestamp_ns),
        stream: if message.stream == 2 { LogStream::Stderr } else { LogStream::Stdout },
        line: message.data,
    };
    let origin = message.origin.map(|origin| LogOrigin { service_name: origin.service_name, slot: origin.slot });
    FoundLog { item: ServiceLog::Line(line), origin }
}
