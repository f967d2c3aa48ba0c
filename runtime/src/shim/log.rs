//! Routes a container's output from the shim to its log.
//!
//! The shim only writes to a file, on its disk thread. The rest is done by `skep __log` ([`crate::logs::remote`]),
//! which gets lines as fast as it accepts them, and by `skep __compress`, for which the container waits if necessary.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use super::ShimContext;
use super::disk::DiskQueue;
use super::log_file::QueuedLogFile;
use crate::error::{Error, Result};
use crate::kernel::helper::Helper;
use crate::kernel::process;
use crate::logs::LogStream;
use crate::logs::entry::{Format, LogEntry};
use crate::logs::file::LogFile;
use crate::logs::lines::LineSplitter;
use crate::logs::remote::DRAIN_TIMEOUT;
use crate::logs::settings::LogSettings;

/// Bytes of pending lines above which the container blocks.
const BACKPRESSURE_THRESHOLD: usize = 64 << 10;
/// How long the log process may take to report whether it can send to the log collector.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum time between attempts to respawn a killed log process.
const RESPAWN_INTERVAL: Duration = Duration::from_secs(1);

/// How long container exit waits for log compression, so that the current file does not exceed its size limit.
const COMPRESSION_TIMEOUT: Duration = Duration::from_secs(5);

/// The reasons reported for lost lines: a full buffer with `mode=non-blocking`, or a killed `skep __log`.
const REASON_BUFFER_FULL: &str = "they came faster than the log took them";
const REASON_PROCESS_KILLED: &str = "the process that keeps the log was killed";

/// Turns output into lines of the log.
pub(super) struct Log {
    lines: LineSplitter,
    keeper: LogSink,
}

/// Where the shim sends a container's log lines.
enum LogSink {
    Nobody,
    /// The shim writes the log itself.
    Here(Box<QueuedLogFile>),
    There(Box<LogProcess>),
}

impl Log {
    pub(super) fn new(settings: &LogSettings, context: &ShimContext) -> Self {
        let sink = match settings.file_settings() {
            _ if settings.needs_log_process() => LogSink::There(Box::new(LogProcess::new(settings, context))),
            Some(file_settings) => LogSink::Here(Box::new(QueuedLogFile::new(LogFile::new(file_settings)))),
            None => LogSink::Nobody,
        };
        Self { lines: LineSplitter::default(), keeper: sink }
    }

    /// Starts the log process, if one is needed.
    ///
    /// # Errors
    /// [`Error::LogDriver`]: the collector is unreachable.
    pub(super) fn start(&mut self) -> Result<()> {
        match &mut self.keeper {
            LogSink::There(log_process) => log_process.start(),
            LogSink::Here(_) | LogSink::Nobody => Ok(()),
        }
    }

    /// Writes output from one stream to the log.
    pub(super) fn write(&mut self, stream: LogStream, bytes: &[u8]) {
        let Self { lines, keeper: log_sink } = self;
        if !matches!(log_sink, LogSink::Nobody) {
            lines.feed_output(stream, bytes, |line| log_sink.write_line(stream, line));
        }
    }

    /// Passes pending lines to the disk thread if the shim writes the log file itself.
    pub(super) fn submit(&mut self, disk: &mut DiskQueue) {
        if let LogSink::Here(file) = &mut self.keeper {
            file.submit(disk);
        }
    }

    /// Writes unterminated lines after the container has exited.
    pub(super) fn flush_at_container_exit(&mut self) {
        let Self { lines, keeper: log_sink } = self;
        lines.flush_partial_lines(|stream, line| log_sink.write_line(stream, line));
        if let LogSink::Here(file) = log_sink {
            file.flush_at_exit(COMPRESSION_TIMEOUT);
        }
    }

    /// Returns whether the shim should stop reading the container's output because too much log data is waiting to be written.
    pub(super) fn applies_backpressure(&self) -> bool {
        match &self.keeper {
            LogSink::There(log_process) => {
                log_process.buffer_limit.is_none() && log_process.waiting.len() > BACKPRESSURE_THRESHOLD
            }
            LogSink::Here(file) => {
                file.pending_bytes() > BACKPRESSURE_THRESHOLD || file.blocking_compressor_fd().is_some()
            }
            LogSink::Nobody => false,
        }
    }

    /// The descriptor of the helper process that pending lines wait for; ready when it accepts more or has exited.
    pub(super) fn blocking_process_fd(&self) -> Option<BorrowedFd<'_>> {
        match &self.keeper {
            LogSink::There(log_process) if !log_process.waiting.is_empty() => {
                log_process.socket.as_ref().map(AsFd::as_fd)
            }
            LogSink::Here(file) => file.blocking_compressor_fd(),
            LogSink::There(_) | LogSink::Nobody => None,
        }
    }

    /// Forwards pending lines once [`Self::blocking_process_fd`] is ready.
    pub(super) fn flush(&mut self) {
        match &mut self.keeper {
            LogSink::There(log_process) => log_process.flush(),
            LogSink::Here(file) => file.on_compressor_exit(),
            LogSink::Nobody => {}
        }
    }

    /// Lets the helper process finish its work and exit, with a timeout.
    pub(super) fn close(&mut self) {
        if let LogSink::There(log_process) = &mut self.keeper {
            log_process.close();
        }
    }
}

impl LogSink {
    fn write_line(&mut self, stream: LogStream, line: &[u8]) {
        match self {
            Self::Nobody => {}
            Self::Here(file) => file.push(process::now(), stream, line),
            Self::There(log_process) => log_process.queue_log_line(stream, line),
        }
    }
}

/// The connection to `skep __log`. Its buffer is bounded, either by blocking the container or by dropping lines.
struct LogProcess {
    /// The arguments that identify the container.
    arguments: Vec<std::ffi::OsString>,
    /// The socket to the log process; `None` while none is running.
    socket: Option<UnixStream>,
    spawned_at: Instant,
    waiting: Vec<u8>,
    /// Bytes buffered before lines are dropped; `None` blocks the container instead.
    buffer_limit: Option<usize>,
    /// The number of lines dropped since the last accepted one; `loss_reason` says why.
    lost: u64,
    loss_reason: &'static str,
}

impl LogProcess {
    fn new(settings: &LogSettings, context: &ShimContext) -> Self {
        let ShimContext { roots, id, .. } = context;
        let arguments = vec![
            "__log".into(),
            roots.root.clone().into(),
            roots.run_root.clone().into(),
            roots.cgroup_parent.clone().into(),
            id.clone().into(),
        ];
        let buffer_limit = settings.buffer.map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        Self {
            arguments,
            socket: None,
            spawned_at: Instant::now(),
            waiting: Vec::new(),
            buffer_limit,
            lost: 0,
            loss_reason: REASON_BUFFER_FULL,
        }
    }

    fn start(&mut self) -> Result<()> {
        if self.socket.is_some() {
            return Ok(());
        }
        let driver_error = |message: String| Error::LogDriver(message);
        let socket = self.spawn("first").map_err(|error| driver_error(error.to_string()))?;
        let mut response = String::new();
        let read_result = socket
            .set_read_timeout(Some(START_TIMEOUT))
            .and_then(|()| BufReader::new(&socket).read_line(&mut response));
        match (read_result, response.trim_end()) {
            (Ok(1..), "") => {}
            (Ok(0), _) => return Err(driver_error("the log process was killed".to_owned())),
            (Ok(_), message) => return Err(driver_error(message.to_owned())),
            (Err(error), _) => return Err(driver_error(error.to_string())),
        }
        socket.set_nonblocking(true).map_err(|error| driver_error(error.to_string()))?;
        self.socket = Some(socket);
        Ok(())
    }

    /// Spawns the log process. `start_mode` is `"first"` if the collector must be reachable at start, or `"again"` for a respawn.
    fn spawn(&mut self, start_mode: &str) -> std::io::Result<UnixStream> {
        self.spawned_at = Instant::now();
        let (shim_end, helper_end) = UnixStream::pair()?;
        Helper::new("skep-log")
            .args(&self.arguments)
            .args([start_mode])
            .spawn_detached(Some(helper_end.as_fd()), None)?;
        Ok(shim_end)
    }

    fn queue_log_line(&mut self, stream: LogStream, line: &[u8]) {
        if self.socket.is_none() && !self.respawn() {
            return self.count_lost_lines(1, REASON_PROCESS_KILLED);
        }
        if self.buffer_limit.is_some_and(|limit| !self.waiting.is_empty() && self.waiting.len() + line.len() > limit) {
            return self.count_lost_lines(1, REASON_BUFFER_FULL);
        }
        self.report_lost_lines();
        Format::Plain.encode_entry(&mut self.waiting, process::now(), stream, line, "");
        self.flush();
    }

    fn count_lost_lines(&mut self, count: u64, reason: &'static str) {
        self.lost += count;
        self.loss_reason = reason;
    }

    /// Writes a notice of the dropped lines, if there are any.
    fn report_lost_lines(&mut self) {
        if self.lost > 0 {
            let notice = LogEntry::dropped_lines_notice(process::now(), self.lost, self.loss_reason);
            Format::Plain.encode_entry(&mut self.waiting, notice.time, notice.stream, &notice.line, "");
            self.lost = 0;
        }
    }

    /// Replaces a killed log process, rate-limited.
    fn respawn(&mut self) -> bool {
        if self.spawned_at.elapsed() < RESPAWN_INTERVAL {
            return false;
        }
        let socket = self.spawn("again").ok();
        self.socket = socket.filter(|socket| socket.set_nonblocking(true).is_ok());
        self.socket.is_some()
    }

    fn flush(&mut self) {
        let mut bytes_sent = 0;
        while bytes_sent < self.waiting.len()
            && let Some(socket) = &mut self.socket
        {
            match socket.write(&self.waiting[bytes_sent..]) {
                Ok(count) => bytes_sent += count,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(_) => {
                    let lines = self.waiting[bytes_sent..].iter().filter(|byte| **byte == b'\n').count();
                    self.count_lost_lines(lines as u64, REASON_PROCESS_KILLED);
                    (self.socket, bytes_sent) = (None, self.waiting.len());
                }
            }
        }
        self.waiting.drain(..bytes_sent);
        if self.waiting.is_empty() {
            self.waiting = Vec::new();
        }
    }

    fn close(&mut self) {
        let Some(mut socket) = self.socket.take() else { return };
        self.report_lost_lines();
        let send_result = socket
            .set_nonblocking(false)
            .and_then(|()| socket.set_write_timeout(Some(DRAIN_TIMEOUT)))
            .and_then(|()| socket.write_all(&self.waiting))
            .and_then(|()| socket.shutdown(std::net::Shutdown::Write));
        self.waiting = Vec::new();
        if send_result.is_ok() && socket.set_read_timeout(Some(DRAIN_TIMEOUT)).is_ok() {
            // EOF arrives when the log process exits.
            socket.read_to_end(&mut Vec::new()).ok();
        }
    }
}
