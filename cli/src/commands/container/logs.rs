//! `logs`: prints or follows a container's log.

use std::io::Write;

use anyhow::{Result, bail};
use jiff::Timestamp;
use skep_engine::host::log_details::{escaped, prefix};
use skep_engine::time::parse_time_arg;
use skep_runtime::{LogOptions, LogStream};

use crate::args::container::Logs;
use crate::context::Node;
use crate::format::human;

/// Implements `skep logs`.
pub(crate) fn print_container_logs(node: &Node, args: &Logs) -> Result<i32> {
    let runtime = node.runtime()?;
    let now = Timestamp::now();
    let options = LogOptions {
        follow: args.follow,
        since: args.since.as_deref().map(|text| parse_time_arg(text, now)).transpose()?,
        until: args.until.as_deref().map(|text| parse_time_arg(text, now)).transpose()?,
        tail: parse_tail(&args.tail)?.map(|lines| usize::try_from(lines).unwrap_or(usize::MAX)),
        stdout: true,
        stderr: true,
    };
    let (mut out, mut err) = (std::io::stdout().lock(), std::io::stderr().lock());
    for entry in runtime.logs(&args.container, options)? {
        let entry = entry?;
        let mut line = Vec::new();
        if args.timestamps {
            line.extend(format!("{} ", human::rfc3339(Some(entry.time))).bytes());
        }
        if args.details {
            line.extend(prefix(&escaped(&entry.details)).bytes());
        }
        line.extend(&entry.line);
        let write_result = match entry.stream {
            LogStream::Stdout => out.write_all(&line).and_then(|()| out.flush()),
            LogStream::Stderr => err.write_all(&line),
        };
        match write_result {
            Err(failure) if failure.kind() == std::io::ErrorKind::BrokenPipe => return Ok(0),
            io_result => io_result?,
        }
    }
    Ok(0)
}

/// Writes a prefixed log line to the stream it came from. Returns false if the reader has closed the pipe.
///
/// # Errors
/// The write failed.
pub(crate) fn write_prefixed_line(stream: LogStream, prefix: &str, content: &[u8]) -> Result<bool> {
    let mut line = prefix.as_bytes().to_vec();
    line.extend(content);
    if !line.ends_with(b"\n") {
        line.push(b'\n');
    }
    let write_result = match stream {
        LogStream::Stdout => std::io::stdout().lock().write_all(&line),
        LogStream::Stderr => std::io::stderr().lock().write_all(&line),
    };
    match write_result {
        Err(failure) if failure.kind() == std::io::ErrorKind::BrokenPipe => Ok(false),
        io_result => Ok(io_result.map(|()| true)?),
    }
}

/// Parses `--tail`, which is a number or `all`.
pub(crate) fn parse_tail(text: &str) -> Result<Option<u64>> {
    match text {
        "all" => Ok(None),
        number if number.starts_with('-') => Ok(None),
        number => match number.parse() {
            Ok(lines) => Ok(Some(lines)),
            Err(_) => bail!("invalid tail {text:?}: it is neither a number nor \"all\""),
        },
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn logs_tail_accepts_a_number_or_all() {
        assert_eq!(parse_tail("5").unwrap(), Some(5));
        assert_eq!(parse_tail("all").unwrap(), None);
        assert!(parse_tail("x").is_err());
    }
}
