//! Container log lines, log options, and the log broker's requests and responses.

use skep_cluster_api::{LogOrigin, LogSearch};

use super::{NodeId, ServiceId, TaskId, TunnelEnd};

/// The stream to which a container wrote a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogStream {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

/// A container log line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogLine {
    /// When the line was printed, in nanoseconds since the epoch by the node's clock.
    pub timestamp_ns: i64,
    /// The stream that the line was written to.
    pub stream: LogStream,
    /// The content, including the newline; without one it is a partial line.
    pub data: Vec<u8>,
}

/// A log line and its source task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskLine {
    /// The task's service.
    pub service_id: ServiceId,
    /// The task whose container wrote the line.
    pub task_id: TaskId,
    /// The task's node.
    pub node_id: NodeId,
    /// The log line that the task wrote.
    pub line: LogLine,
    /// The name of the line's service and its slot. Set by a node that has applied a log search.
    pub origin: Option<LogOrigin>,
}

/// Selects the part of a container's log to read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogOptions {
    /// Keep streaming new output until the container exits.
    pub follow: bool,
    /// Number of lines from the end; `None` for all.
    pub tail: Option<u64>,
    /// Omit lines before this time (ns since the epoch); 0 for all lines.
    pub since_ns: i64,
    /// Include standard output.
    pub stdout: bool,
    /// Include standard error.
    pub stderr: bool,
}

/// A request from the log broker to a node.
#[derive(Debug, Clone, PartialEq)]
pub enum BrokerRequest {
    /// Send the logs of some of the node's tasks.
    Read {
        /// The request ID, echoed in the node's responses.
        id: String,
        /// The tasks whose logs to send.
        task_ids: Vec<TaskId>,
        /// Selects which logs to send.
        options: LogOptions,
        /// If set, the node sends only the log lines that match the search, and also searches the logs of removed tasks.
        search: Option<LogSearch>,
    },
    /// Stop sending: the reader has disconnected.
    Close {
        /// The ID of the request to close.
        id: String,
    },
    /// Asks the node to connect back to the leader, and to relay bytes between that connection and the container of one of its tasks.
    Tunnel {
        /// The request ID, echoed in the callback.
        id: String,
        /// The target task.
        task_id: TaskId,
        /// The operation in the container that the tunnel connects to, such as a file copy. `None` if this version of skep does not know
        /// the requested operation.
        end: Option<TunnelEnd>,
    },
}

/// A node's response to a log request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogBatch {
    /// The request ID.
    pub id: String,
    /// The log lines of this batch.
    pub lines: Vec<TaskLine>,
    /// Set on the final batch: "" on success, otherwise why some logs could not be read.
    pub end: Option<String>,
}
