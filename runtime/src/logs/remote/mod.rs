//! Remote log drivers: `skep __log`, one forwarding process for each container that uses one.
//!
//! Started by the shim with a socket as standard input, on which entries arrive in the short format. Before the first
//! entry it replies with one line: empty, or the error from connecting to the collector. It exits when the socket
//! closes.
//!
//! | who | does | file |
//! |---|---|---|
//! | main thread | writes each entry to its file, then into the queue | this one |
//! | the sender | connects, sends, waits for the other side | `sender` |
//!
//! Invariants: while the collector responds, no entry is lost, and the container blocks if necessary. While the collector is unresponsive,
//! the queue holds the entries that fit, the rest are counted as dropped, and nothing blocks. A collector that accepts nothing for a second
//! counts as unresponsive. Unless the driver uses acknowledgements, data that the collector's host has accepted counts as sent, even if the
//! collector never reads it.

mod address;
mod connection;
mod fluentd;
mod gelf;
mod journald;
mod queue;
mod sender;
mod syslog;

use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use self::connection::Connection;
use self::queue::Queue;
use super::attributes::{self, ContainerInfo};
use super::file::LogFile;
use super::options::Options;
use super::{LogStream, entry};
use crate::error::{Error, Result};
use crate::error_chain::DisplayChain;
use crate::launch::Launch;
use crate::records::roots::Roots;

/// How long the remaining entries may take to send after the container has exited. It is shorter than the time that `kill` waits for the
/// shim.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// A remote log driver and its settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Remote {
    Syslog(syslog::Syslog),
    Journald(journald::Journald),
    Fluentd(fluentd::Fluentd),
    Gelf(gelf::Gelf),
}

impl Remote {
    /// Reads a driver's options.
    ///
    /// # Errors
    /// There is no such driver, or an option is invalid.
    pub(super) fn from_options(
        driver: &str,
        options: &mut Options<'_>,
        container_info: ContainerInfo<'_>,
    ) -> Result<Self> {
        let attributes = attributes::take_attribute_options(options, container_info.labels, container_info.env)?;
        let tag = container_info.render_log_tag(options.take("tag").unwrap_or("{{.ID}}"))?;
        Ok(match driver {
            "syslog" => Self::Syslog(syslog::Syslog::from_options(options, container_info, tag)?),
            "journald" => Self::Journald(journald::Journald::new(container_info, tag, attributes)),
            "fluentd" => Self::Fluentd(fluentd::Fluentd::from_options(options, container_info, tag, attributes)?),
            "gelf" => Self::Gelf(gelf::Gelf::from_options(options, container_info, tag, attributes)?),
            _ => return Err(Error::InvalidConfig(format!("logger: no log driver named '{driver}' is registered"))),
        })
    }

    fn driver(&self) -> &dyn Driver {
        match self {
            Self::Syslog(driver) => driver,
            Self::Journald(driver) => driver,
            Self::Fluentd(driver) => driver,
            Self::Gelf(driver) => driver,
        }
    }
}

/// One entry, as drivers see it.
#[derive(Debug, Clone, Copy)]
struct Message<'a> {
    time: Timestamp,
    stream: LogStream,
    /// The text, without the trailing newline.
    text: &'a str,
    /// Set if the line is too long for one entry.
    piece: Option<PartialLine<'a>>,
    /// Identifies the sending process.
    epoch: &'a str,
    /// The sequence number of this message within the sending process.
    number: u64,
}

/// The position of an entry within a line that was split.
#[derive(Debug, Clone, Copy)]
struct PartialLine<'a> {
    /// The ID shared by all parts of the line.
    id: &'a str,
    /// The part number, starting at 1.
    ordinal: u64,
    last: bool,
}

/// The protocol-specific part of a remote log driver.
trait Driver: Send {
    /// Connects to the collector.
    fn connect(&self) -> io::Result<Connection>;

    /// Sends one message.
    fn send(&self, connection: &mut Connection, message: &Message<'_>) -> io::Result<()>;

    /// How to behave while the collector is unreachable.
    fn patience(&self) -> RetryPolicy {
        RetryPolicy::default()
    }
}

/// Buffering and retry settings for when the collector is unreachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RetryPolicy {
    /// The container may start before the collector is reachable.
    later: bool,
    /// The buffer size, in bytes.
    buffer: usize,
    /// The delay before the first retry; it grows with each attempt.
    delay: Duration,
    /// The number of attempts before buffered entries are dropped; `None` retries forever.
    attempts: Option<u32>,
    /// Reconnect after this time, in case another collector has taken over.
    renew: Option<Duration>,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self { later: false, buffer: 1 << 20, delay: Duration::from_secs(1), attempts: None, renew: None }
    }
}

/// Stores and forwards a container's log; returns the process's exit code. `is_restart`: this replaces an earlier process,
/// so the collector does not have to be reachable yet.
pub(crate) fn main(roots: &Roots, container_id: &str, is_restart: bool) -> i32 {
    let Ok(input) = io::stdin().as_fd().try_clone_to_owned().map(UnixStream::from) else { return 125 };
    let launch_config =
        Launch::load(&roots.container_paths(container_id)).map_err(|error| DisplayChain(&error).to_string());
    match launch_config.and_then(|launch_config| open_outputs(launch_config, is_restart)) {
        Ok((file, send_queue)) => {
            crate::kernel::trim_memory();
            (&input).write_all(b"\n").ok();
            forward_entries(input, file, &send_queue);
            0
        }
        Err(error) => {
            writeln!(&input, "{error}").ok();
            125
        }
    }
}

fn open_outputs(launch_config: Launch, is_restart: bool) -> Result<(Option<LogFile>, Option<Arc<Queue>>), String> {
    let send_queue =
        launch_config.log.remote.clone().map(|remote| sender::spawn_sender_thread(remote, is_restart)).transpose();
    let send_queue = send_queue.map_err(|error| error.to_string())?;
    Ok((launch_config.log.file_settings().map(LogFile::new), send_queue))
}

/// Forwards entries until the input ends.
fn forward_entries(input: UnixStream, mut file: Option<LogFile>, queue: &Option<Arc<Queue>>) {
    let (mut input, mut line) = (BufReader::new(input), Vec::new());
    while input.read_until(b'\n', &mut line).is_ok_and(|count| count > 0) {
        if let Some(entry) = entry::parse_log_line(&line) {
            if let Some(file) = &mut file {
                file.write(entry.time, entry.stream, &entry.line);
                while file.blocking_compressor_fd().is_some() {
                    file.resume_after_compression();
                }
            }
            if let Some(queue) = queue {
                queue.push(entry);
            }
        }
        line.clear();
    }
    if let Some(queue) = queue {
        queue.close_and_drain(DRAIN_TIMEOUT);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::logs::attributes::tests::with_subject;

    /// A driver with these options, for a container called `web`.
    pub(super) fn remote(driver: &str, options: &[(&str, &str)]) -> Result<Remote> {
        let all = options.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let mut options = Options::new(driver, &all);
        let remote = with_subject(|subject| Remote::from_options(driver, &mut options, subject))?;
        options.reject_unknown_options().map(|()| remote)
    }

    /// The first message of a container.
    pub(super) fn message(text: &str) -> Message<'_> {
        let time = "2026-01-02T03:04:05.678901234Z".parse().unwrap();
        Message { time, stream: LogStream::Stdout, text, piece: None, epoch: "e", number: 1 }
    }
}
