//! Routes a container's output from the shim to its log.
//!
//! The shim itself only writes to a file. Anything that may block is done by `skep __log` ([`crate::logs::remote`]),
//! which gets lines as fast as it accepts them, and by `skep __compress`, for which the container waits if necessary.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use super::Place;
use crate::error::{Error, Result};
use crate::kernel::helper::Helper;
use crate::kernel::process;
use crate::logs::LogStream;
use crate::logs::entry::{Format, LogEntry};
use crate::logs::file::LogFile;
use crate::logs::lines::Lines;
use crate::logs::remote::FAREWELL;
use crate::logs::settings::LogSettings;

/// Bytes of pending lines above which the container blocks.
const BEHIND: usize = 64 << 10;
/// How long the log process may take to report whether it can send.
const BEGINNING: Duration = Duration::from_secs(60);
/// Minimum time between attempts to respawn a killed log process.
const ANEW: Duration = Duration::from_secs(1);

/// How long the end of a container waits for files to be compressed, so that no other one outgrows its size.
const COMPRESSING: Duration = Duration::from_secs(5);

/// Why lines are missing with `mode=non-blocking`, and where `skep __log` was killed.
const FASTER: &str = "they came faster than the log took them";
const KILLED: &str = "the process that keeps the log was killed";

/// Turns output into lines of the log.
pub(super) struct Log {
    lines: Lines,
    keeper: Keeper,
}

/// Where the lines go.
enum Keeper {
    Nobody,
    /// This process.
    Here(LogFile),
    There(Box<Passage>),
}

impl Log {
    pub(super) fn new(settings: &LogSettings, place: &Place) -> Self {
        let keeper = match settings.kept() {
            _ if settings.needs_another() => Keeper::There(Box::new(Passage::new(settings, place))),
            Some(kept) => Keeper::Here(LogFile::new(kept)),
            None => Keeper::Nobody,
        };
        Self { lines: Lines::default(), keeper }
    }

    /// Starts the log process, if one is needed.
    ///
    /// # Errors
    /// [`Error::LogDriver`]: the collector is unreachable.
    pub(super) fn begin(&mut self) -> Result<()> {
        match &mut self.keeper {
            Keeper::There(passage) => passage.begin(),
            Keeper::Here(_) | Keeper::Nobody => Ok(()),
        }
    }

    /// Takes output of one stream.
    pub(super) fn write(&mut self, stream: LogStream, bytes: &[u8]) {
        let Self { lines, keeper } = self;
        if !matches!(keeper, Keeper::Nobody) {
            lines.take(stream, bytes, |line| keeper.keep(stream, line));
        }
    }

    /// Writes what has no end of line; the container has ended.
    pub(super) fn finish(&mut self) {
        let Self { lines, keeper } = self;
        lines.finish(|stream, line| keeper.keep(stream, line));
        if let Keeper::Here(file) = keeper {
            file.rest(COMPRESSING);
        }
    }

    /// Whether the container has to wait for its log.
    pub(super) fn is_behind(&self) -> bool {
        match &self.keeper {
            Keeper::There(passage) => passage.room.is_none() && passage.waiting.len() > BEHIND,
            Keeper::Here(file) => file.waits_for().is_some(),
            Keeper::Nobody => false,
        }
    }

    /// The other process, if lines wait for it: it takes more, or has ended.
    pub(super) fn waits_for(&self) -> Option<BorrowedFd<'_>> {
        match &self.keeper {
            Keeper::There(passage) if !passage.waiting.is_empty() => passage.socket.as_ref().map(AsFd::as_fd),
            Keeper::Here(file) => file.waits_for(),
            Keeper::There(_) | Keeper::Nobody => None,
        }
    }

    /// Passes on what waits for the process of [`Self::waits_for`], from which something was heard.
    pub(super) fn flush(&mut self) {
        match &mut self.keeper {
            Keeper::There(passage) => passage.flush(),
            Keeper::Here(file) => file.go_on(),
            Keeper::Nobody => {}
        }
    }

    /// Lets the other process end, once it has taken care of everything; it has some time for that.
    pub(super) fn close(&mut self) {
        if let Keeper::There(passage) = &mut self.keeper {
            passage.close();
        }
    }
}

impl Keeper {
    fn keep(&mut self, stream: LogStream, line: &[u8]) {
        match self {
            Self::Nobody => {}
            Self::Here(file) => file.write(process::now(), stream, line),
            Self::There(passage) => passage.push(stream, line),
        }
    }
}

/// The connection to `skep __log`. Its buffer is bounded, either by blocking the container or by dropping lines.
struct Passage {
    /// The arguments that identify the container.
    arguments: Vec<std::ffi::OsString>,
    /// `None` where there is no such process.
    socket: Option<UnixStream>,
    began: Instant,
    waiting: Vec<u8>,
    /// Bytes that may wait before lines are lost; `None`: none is lost, the container waits.
    room: Option<usize>,
    /// Lines that were lost since the last one that was not, and why.
    lost: u64,
    why: &'static str,
}

impl Passage {
    fn new(settings: &LogSettings, place: &Place) -> Self {
        let Place { roots, id, .. } = place;
        let arguments = vec![
            "__log".into(),
            roots.root.clone().into(),
            roots.run_root.clone().into(),
            roots.cgroup_parent.clone().into(),
            id.clone().into(),
        ];
        let room = settings.buffer.map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        Self { arguments, socket: None, began: Instant::now(), waiting: Vec::new(), room, lost: 0, why: FASTER }
    }

    fn begin(&mut self) -> Result<()> {
        if self.socket.is_some() {
            return Ok(());
        }
        let refused = |words: String| Error::LogDriver(words);
        let socket = self.spawn("first").map_err(|error| refused(error.to_string()))?;
        let mut answer = String::new();
        let read =
            socket.set_read_timeout(Some(BEGINNING)).and_then(|()| BufReader::new(&socket).read_line(&mut answer));
        match (read, answer.trim_end()) {
            (Ok(1..), "") => {}
            (Ok(0), _) => return Err(refused("the log process was killed".to_owned())),
            (Ok(_), words) => return Err(refused(words.to_owned())),
            (Err(error), _) => return Err(refused(error.to_string())),
        }
        socket.set_nonblocking(true).map_err(|error| refused(error.to_string()))?;
        self.socket = Some(socket);
        Ok(())
    }

    /// Spawns the process. `which` says whether the collector has to be reachable at start.
    fn spawn(&mut self, which: &str) -> std::io::Result<UnixStream> {
        self.began = Instant::now();
        let (near, far) = UnixStream::pair()?;
        Helper::new("skep-log").args(&self.arguments).args([which]).start(Some(far.as_fd()), None)?;
        Ok(near)
    }

    fn push(&mut self, stream: LogStream, line: &[u8]) {
        if self.socket.is_none() && !self.begin_anew() {
            return self.lose(1, KILLED);
        }
        if self.room.is_some_and(|room| !self.waiting.is_empty() && self.waiting.len() + line.len() > room) {
            return self.lose(1, FASTER);
        }
        self.tell_missing();
        Format::Plain.write(&mut self.waiting, process::now(), stream, line, "");
        self.flush();
    }

    fn lose(&mut self, count: u64, why: &'static str) {
        self.lost += count;
        self.why = why;
    }

    /// Says where lines are missing, if any are.
    fn tell_missing(&mut self) {
        if self.lost > 0 {
            let missing = LogEntry::missing(process::now(), self.lost, self.why);
            Format::Plain.write(&mut self.waiting, missing.time, missing.stream, &missing.line, "");
            self.lost = 0;
        }
    }

    /// Replaces a killed log process, rate-limited.
    fn begin_anew(&mut self) -> bool {
        if self.began.elapsed() < ANEW {
            return false;
        }
        let socket = self.spawn("again").ok();
        self.socket = socket.filter(|socket| socket.set_nonblocking(true).is_ok());
        self.socket.is_some()
    }

    fn flush(&mut self) {
        let mut sent = 0;
        while sent < self.waiting.len()
            && let Some(socket) = &mut self.socket
        {
            match socket.write(&self.waiting[sent..]) {
                Ok(count) => sent += count,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(_) => {
                    let lines = self.waiting[sent..].iter().filter(|byte| **byte == b'\n').count();
                    self.lose(lines as u64, KILLED);
                    (self.socket, sent) = (None, self.waiting.len());
                }
            }
        }
        self.waiting.drain(..sent);
        if self.waiting.is_empty() {
            self.waiting = Vec::new();
        }
    }

    fn close(&mut self) {
        let Some(mut socket) = self.socket.take() else { return };
        self.tell_missing();
        let sent = socket
            .set_nonblocking(false)
            .and_then(|()| socket.set_write_timeout(Some(FAREWELL)))
            .and_then(|()| socket.write_all(&self.waiting))
            .and_then(|()| socket.shutdown(std::net::Shutdown::Write));
        self.waiting = Vec::new();
        if sent.is_ok() && socket.set_read_timeout(Some(FAREWELL)).is_ok() {
            // It ends when the other process does.
            socket.read_to_end(&mut Vec::new()).ok();
        }
    }
}
