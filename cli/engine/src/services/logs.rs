//! `service logs`: streams the output of a service's tasks from all nodes.

use std::collections::{BTreeMap, VecDeque};

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use jiff::Timestamp;
use skep_cluster::api::{LogMessage, ServiceLogsRequest, ServiceLogsResponse};
use skep_cluster::client::{Answers, Client};
use skep_runtime::LogStream;

use crate::client::{Swarm, replace_not_found_message};
use crate::error::Result;
use crate::reconnect::retry_request;
use crate::time::timestamp;

/// A shorter message without a newline is complete. The log splits lines at 16 KiB, on a character boundary.
const PART_BYTES_MIN: usize = (16 << 10) - 4;
/// Longer lines are split.
const LINE_BYTES_MAX: usize = 1 << 20;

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

/// An item of a service's log stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServiceLog {
    /// A line of output.
    Line(ServiceLogLine),
    /// Why lines are missing from here on, for the user.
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
    /// When it was written, by that node's clock.
    pub time: Option<Timestamp>,
    /// The stream that it was written to.
    pub stream: LogStream,
    /// With its newline, where it has one.
    pub line: Vec<u8>,
}

/// The lines of a service or task: existing ones in time order, then new ones. Dropping the stream stops the senders.
pub type ServiceLogs = BoxStream<'static, Result<ServiceLog>>;

impl Swarm {
    /// Streams the logs of a service or task. Ends after the existing lines or, when following, with the service.
    /// Continues across leader changes.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`]; the stream yields an error if the logs end up incomplete.
    pub async fn service_logs(&self, name: &str, asked: &ReadServiceLogs) -> Result<ServiceLogs> {
        let request = ServiceLogsRequest {
            r#ref: name.to_owned(),
            follow: asked.follow,
            tail: asked.tail.map_or(-1, |lines| i64::try_from(lines).unwrap_or(i64::MAX)),
            since_ns: asked.since.map_or(0, |time| i64::try_from(time.as_nanosecond()).unwrap_or(0)),
            stdout: asked.stream != Some(LogStream::Stderr),
            stderr: asked.stream != Some(LogStream::Stdout),
            last_ns: BTreeMap::new(),
        };
        let answers = self.client().service_logs(request.clone()).await;
        let answers =
            answers.map_err(|error| replace_not_found_message(error, || format!("no such task or service: {name}")))?;
        let reading = ServiceLogReader {
            client: self.client().clone(),
            request,
            answers: Some(answers),
            said: VecDeque::new(),
            begun: BTreeMap::new(),
        };
        Ok(stream::unfold(reading, async |mut reading| Some((reading.next_log_item().await?, reading))).boxed())
    }
}

struct ServiceLogReader {
    client: Client,
    /// Sent again to the next leader if the current one is lost.
    request: ServiceLogsRequest,
    /// `None` after the end.
    answers: Option<Answers<ServiceLogsResponse>>,
    said: VecDeque<ServiceLog>,
    /// Incomplete long lines, by task and stream.
    begun: BTreeMap<(String, u32), LogMessage>,
}

impl ServiceLogReader {
    async fn next_log_item(&mut self) -> Option<Result<ServiceLog>> {
        loop {
            if let Some(said) = self.said.pop_front() {
                return Some(Ok(said));
            }
            match self.answers.as_mut()?.next().await {
                Some(Ok(answer)) => self.queue_response_lines(answer),
                Some(Err(error)) if self.request.follow && error.is_retryable() => {
                    // From the line after the last one on.
                    match retry_request(error, || self.client.service_logs(self.request.clone())).await {
                        Ok(answers) => self.answers = Some(answers),
                        Err(error) => {
                            self.answers = None;
                            return Some(Err(error.into()));
                        }
                    }
                }
                Some(Err(error)) => {
                    self.answers = None;
                    return Some(Err(error.into()));
                }
                None => return Some(Ok(ServiceLog::Line(to_log_line(self.begun.pop_first()?.1)))),
            }
        }
    }

    fn queue_response_lines(&mut self, answer: ServiceLogsResponse) {
        for message in answer.messages {
            let last = self.request.last_ns.entry(message.task_id.clone()).or_insert(message.timestamp_ns);
            *last = message.timestamp_ns.max(*last);
            self.said.extend(reassemble_line(&mut self.begun, message).map(|line| ServiceLog::Line(to_log_line(line))));
        }
        if !answer.notice.is_empty() {
            self.said.push_back(ServiceLog::Notice(answer.notice));
        }
    }
}

/// Returns the line that this message completes, if any: the log splits long lines.
fn reassemble_line(begun: &mut BTreeMap<(String, u32), LogMessage>, message: LogMessage) -> Option<LogMessage> {
    let key = (message.task_id.clone(), message.stream);
    let goes_on = message.data.len() >= PART_BYTES_MIN && !message.data.ends_with(b"\n");
    let line = match begun.remove(&key) {
        Some(mut line) => {
            line.data.extend(message.data);
            line
        }
        None => message,
    };
    if goes_on && line.data.len() < LINE_BYTES_MAX {
        begun.insert(key, line);
        return None;
    }
    Some(line)
}

fn to_log_line(message: LogMessage) -> ServiceLogLine {
    ServiceLogLine {
        service_id: message.service_id,
        task_id: message.task_id,
        node_id: message.node_id,
        time: timestamp(message.timestamp_ns),
        stream: if message.stream == 2 { LogStream::Stderr } else { LogStream::Stdout },
        line: message.data,
    }
}
