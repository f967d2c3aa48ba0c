//! Forwards a container's output from its standard streams to the log and to attached clients.

use super::Place;
use super::clients::Clients;
use super::log::Log;
use crate::logs::LogStream;
use crate::logs::settings::LogSettings;
use crate::streams::stdio::StreamEnds;

/// Reads of one stream in a row.
const BURST: usize = 16;
/// Reads of one stream after the end: more than a pipe can hold.
const DRAIN: usize = 1024;
/// Bytes of one read.
const READ_SIZE: usize = 16 << 10;

/// Passes output on.
pub(super) struct Output {
    pub(super) log: Log,
    /// Empty while the container has said nothing.
    buffer: Vec<u8>,
}

impl Output {
    pub(super) fn new(settings: &LogSettings, place: &Place) -> Self {
        Self { log: Log::new(settings, place), buffer: Vec::new() }
    }

    /// Whether the container has to wait, for its log or for a client.
    pub(super) fn holds_up(&self, clients: &Clients) -> bool {
        self.log.is_behind() || clients.hold_up()
    }

    /// Forwards a burst of output, stopping early if the log or a client applies backpressure.
    pub(super) fn pass(&mut self, stream: LogStream, ends: &mut StreamEnds, clients: &mut Clients) {
        for _ in 0..BURST {
            if !self.pass_once(stream, ends, clients) || self.holds_up(clients) {
                return;
            }
        }
    }

    /// Passes on all that is left: the container has ended.
    pub(super) fn drain(&mut self, ends: &mut StreamEnds, clients: &mut Clients) {
        for stream in [LogStream::Stdout, LogStream::Stderr] {
            for _ in 0..DRAIN {
                if !self.pass_once(stream, ends, clients) {
                    break;
                }
            }
        }
        self.log.finish();
    }

    fn pass_once(&mut self, stream: LogStream, ends: &mut StreamEnds, clients: &mut Clients) -> bool {
        self.buffer.resize(READ_SIZE, 0);
        let Some(count) = ends.read(stream, &mut self.buffer) else { return false };
        let bytes = &self.buffer[..count];
        self.log.write(stream, bytes);
        clients.output(stream, bytes);
        true
    }
}
