//! Protobuf conversions of container log lines and log requests.

use skep_cluster_api as api;

use super::super::{BrokerRequest, LogBatch, LogLine, LogOptions, LogStream, TaskId, TaskLine, TunnelEnd};

/// The stream number that marks a line as stderr.
const STDERR: u32 = 2;
const STDOUT: u32 = 1;
/// The line count that means all lines.
const ALL: i64 = -1;

fn tail_lines_to_proto(lines: Option<u64>) -> i64 {
    lines.map_or(ALL, |lines| i64::try_from(lines).unwrap_or(i64::MAX))
}

impl From<TaskLine> for api::LogMessage {
    fn from(task_line: TaskLine) -> Self {
        Self {
            service_id: task_line.service_id.into(),
            task_id: task_line.task_id.into(),
            node_id: task_line.node_id.into(),
            timestamp_ns: task_line.line.timestamp_ns,
            stream: match task_line.line.stream {
                LogStream::Stdout => STDOUT,
                LogStream::Stderr => STDERR,
            },
            data: task_line.line.data,
            origin: task_line.origin,
        }
    }
}

impl From<api::LogMessage> for TaskLine {
    fn from(proto: api::LogMessage) -> Self {
        let stream = if proto.stream == STDERR { LogStream::Stderr } else { LogStream::Stdout };
        Self {
            service_id: proto.service_id.into(),
            task_id: proto.task_id.into(),
            node_id: proto.node_id.into(),
            line: LogLine { timestamp_ns: proto.timestamp_ns, stream, data: proto.data },
            origin: proto.origin,
        }
    }
}

impl From<&api::ServiceLogsRequest> for LogOptions {
    fn from(request: &api::ServiceLogsRequest) -> Self {
        Self {
            follow: request.follow,
            tail: u64::try_from(request.tail).ok(),
            since_ns: request.since_ns,
            stdout: request.stdout,
            stderr: request.stderr,
        }
    }
}

impl From<BrokerRequest> for api::SubscriptionMessage {
    fn from(request: BrokerRequest) -> Self {
        match request {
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
            BrokerRequest::Tunnel { id, task_id, end: tunnel_end } => {
                let tunnel = api::TunnelTarget { r#ref: task_id.into(), end: tunnel_end.map(Into::into) };
                Self { id, tunnel: Some(tunnel), ..Self::default() }
            }
        }
    }
}

impl From<api::SubscriptionMessage> for BrokerRequest {
    fn from(proto: api::SubscriptionMessage) -> Self {
        if proto.close {
            return Self::Close { id: proto.id };
        }
        if let Some(target) = proto.tunnel {
            return Self::Tunnel {
                id: proto.id,
                task_id: target.r#ref.as_str().into(),
                end: TunnelEnd::from_target(target),
            };
        }
        let options = LogOptions {
            follow: proto.follow,
            tail: u64::try_from(proto.tail).ok(),
            since_ns: proto.since_ns,
            stdout: proto.stdout,
            stderr: proto.stderr,
        };
        Self::Read {
            id: proto.id,
            task_ids: proto.task_ids.into_iter().map(TaskId::from).collect(),
            options,
            search: proto.search,
        }
    }
}

impl From<LogBatch> for api::PublishLogsMessage {
    fn from(batch: LogBatch) -> Self {
        Self {
            subscription_id: batch.id,
            messages: batch.lines.into_iter().map(Into::into).collect(),
            done: batch.end.is_some(),
            error: batch.end.unwrap_or_default(),
        }
    }
}

impl From<api::PublishLogsMessage> for LogBatch {
    fn from(proto: api::PublishLogsMessage) -> Self {
        Self {
            id: proto.subscription_id,
            lines: proto.messages.into_iter().map(Into::into).collect(),
            end: proto.done.then_some(proto.error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::{TunnelEnd, TunnelProgram};

    #[test]
    fn log_broker_requests_and_batches_round_trip_through_protobuf() {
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
                let batch = LogBatch { id: "a".into(), lines: vec![line.clone()], end };
                assert_eq!(LogBatch::from(api::PublishLogsMessage::from(batch.clone())), batch);
            }
        }
    }
}
