//! Protobuf conversions of container log lines and log requests.

use super::super::{BrokerRequest, LogBatch, LogLine, LogOptions, LogStream, TaskId, TaskLine, TunnelEnd};
use crate::api;

/// The stream number that marks a line as stderr.
const STDERR: u32 = 2;
const STDOUT: u32 = 1;
/// The line count that means all lines.
const ALL: i64 = -1;

fn tail_lines_to_proto(lines: Option<u64>) -> i64 {
    lines.map_or(ALL, |lines| i64::try_from(lines).unwrap_or(i64::MAX))
}

impl From<TaskLine> for api::LogMessage {
    fn from(given: TaskLine) -> Self {
        Self {
            service_id: given.service_id.into(),
            task_id: given.task_id.into(),
            node_id: given.node_id.into(),
            timestamp_ns: given.line.timestamp_ns,
            stream: match given.line.stream {
                LogStream::Stdout => STDOUT,
                LogStream::Stderr => STDERR,
            },
            data: given.line.data,
            origin: given.origin,
        }
    }
}

impl From<api::LogMessage> for TaskLine {
    fn from(given: api::LogMessage) -> Self {
        let stream = if given.stream == STDERR { LogStream::Stderr } else { LogStream::Stdout };
        Self {
            service_id: given.service_id.into(),
            task_id: given.task_id.into(),
            node_id: given.node_id.into(),
            line: LogLine { timestamp_ns: given.timestamp_ns, stream, data: given.data },
            origin: given.origin,
        }
    }
}

impl From<&api::ServiceLogsRequest> for LogOptions {
    fn from(given: &api::ServiceLogsRequest) -> Self {
        Self {
            follow: given.follow,
            tail: u64::try_from(given.tail).ok(),
            since_ns: given.since_ns,
            stdout: given.stdout,
            stderr: given.stderr,
        }
    }
}

impl From<BrokerRequest> for api::SubscriptionMessage {
    fn from(given: BrokerRequest) -> Self {
        match given {
            BrokerRequest::Read { id, task_ids, options, search } => Self {
                id,
                task_ids: task_ids.into_iter().map(String::from).collect(),
                follow: options.follow,
                tail: tail_lines_to_proto(options.tail),
                since_ns: options.since_ns,
                stdout: options.stdout,
                stderr: options.stderr,
                close: false,
                tunnel: None,
                search,
            },
            BrokerRequest::Close { id } => Self { id, close: true, ..Self::default() },
            BrokerRequest::Tunnel { id, task_id, end } => {
                let tunnel = api::TunnelTarget { r#ref: task_id.into(), end: end.map(Into::into) };
                Self { id, tunnel: Some(tunnel), ..Self::default() }
            }
        }
    }
}

impl From<api::SubscriptionMessage> for BrokerRequest {
    fn from(given: api::SubscriptionMessage) -> Self {
        if given.close {
            return Self::Close { id: given.id };
        }
        if let Some(target) = given.tunnel {
            return Self::Tunnel {
                id: given.id,
                task_id: target.r#ref.as_str().into(),
                end: TunnelEnd::from_target(target),
            };
        }
        let options = LogOptions {
            follow: given.follow,
            tail: u64::try_from(given.tail).ok(),
            since_ns: given.since_ns,
            stdout: given.stdout,
            stderr: given.stderr,
        };
        Self::Read {
            id: given.id,
            task_ids: given.task_ids.into_iter().map(TaskId::from).collect(),
            options,
            search: given.search,
        }
    }
}

impl From<LogBatch> for api::PublishLogsMessage {
    fn from(given: LogBatch) -> Self {
        Self {
            subscription_id: given.id,
            messages: given.lines.into_iter().map(Into::into).collect(),
            done: given.end.is_some(),
            error: given.end.unwrap_or_default(),
        }
    }
}

impl From<api::PublishLogsMessage> for LogBatch {
    fn from(given: api::PublishLogsMessage) -> Self {
        Self {
            id: given.subscription_id,
            lines: given.messages.into_iter().map(Into::into).collect(),
            end: given.done.then_some(given.error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{TunnelEnd, TunnelProgram};

    #[test]
    fn orders_and_answers_come_out_as_they_went_in() {
        let options = LogOptions { follow: true, tail: Some(3), since_ns: 4, stdout: true, stderr: false };
        let read = |options| BrokerRequest::Read {
            id: "a".into(),
            task_ids: vec!["t".into()],
            options,
            search: Some(api::LogSearch::default()),
        };
        let tunnel = |end| BrokerRequest::Tunnel { id: "a".into(), task_id: "t".into(), end: Some(end) };
        let program = TunnelProgram {
            args: vec!["sh".into()],
            env: vec!["A=b".into()],
            user: Some("web".into()),
            terminal_size: Some((24, 80)),
            tty: true,
            stdin: true,
            ..TunnelProgram::default()
        };
        let orders = [
            read(options.clone()),
            read(LogOptions { tail: None, ..options }),
            BrokerRequest::Close { id: "a".into() },
            tunnel(TunnelEnd::Program(program)),
            tunnel(TunnelEnd::Attach { stdin: true }),
            tunnel(TunnelEnd::Port(80)),
            tunnel(TunnelEnd::CopyOut { path: "/x".into(), follow_link: true }),
            tunnel(TunnelEnd::CopyIn { path: "/x".into(), within: true }),
            tunnel(TunnelEnd::Examination { repair: true }),
        ];
        for order in orders {
            assert_eq!(BrokerRequest::from(api::SubscriptionMessage::from(order.clone())), order);
        }
        for stream in [LogStream::Stdout, LogStream::Stderr] {
            let line = TaskLine {
                service_id: "s".into(),
                task_id: "t".into(),
                node_id: "n".into(),
                line: LogLine { timestamp_ns: 5, stream, data: b"hello\n".to_vec() },
                origin: Some(api::LogOrigin { service_name: "web".into(), slot: 2 }),
            };
            for end in [None, Some(String::new()), Some("gone".to_owned())] {
                let answer = LogBatch { id: "a".into(), lines: vec![line.clone()], end };
                assert_eq!(LogBatch::from(api::PublishLogsMessage::from(answer.clone())), answer);
            }
        }
    }
}
