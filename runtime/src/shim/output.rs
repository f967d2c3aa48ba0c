//! Forwards a container's output from its standard streams to the log and to attached clients.

use super::ShimContext;
use super::clients::Clients;
use super::log::Log;
use crate::logs::LogStream;
use crate::logs::settings::LogSettings;
use crate::streams::stdio::HostStdio;

/// Maximum consecutive reads of one stream.
const BURST_READS: usize = 16;
/// The maximum number of reads used to drain stdout or stderr after the container exits. It is more than enough to empty a full pipe.
const DRAIN_READS: usize = 1024;
/// The read buffer size in bytes.
const READ_SIZE: usize = 16 << 10;

/// Forwards a container's output.
pub(super) struct Output {
    pub(super) log: Log,
    /// The read buffer, which is empty until the container writes output.
    buffer: Vec<u8>,
}

impl Output {
    pub(super) fn new(settings: &LogSettings, context: &ShimContext) -> Self {
        Self { log: Log::new(settings, context), buffer: Vec::new() }
    }

    /// Whether the container's output must block because the log or a client is not keeping up.
    pub(super) fn has_backpressure(&self, clients: &Clients) -> bool {
        self.log.applies_backpressure() || clients.has_slow_client()
    }

    /// Forwards a burst of output, stopping early if the log or a client applies backpressure.
    pub(super) fn forward_output_burst(
        &mut self,
        stream: LogStream,
        host_stdio: &mut HostStdio,
        clients: &mut Clients,
    ) {
        for _ in 0..BURST_READS {
            if !self.forward_one_read(stream, host_stdio, clients) || self.has_backpressure(clients) {
                return;
            }
        }
    }

    /// Forwards the remaining output after the container has exited.
    pub(super) fn drain_remaining_output(&mut self, host_stdio: &mut HostStdio, clients: &mut Clients) {
        for stream in [LogStream::Stdout, LogStream::Stderr] {
            for _ in 0..DRAIN_READS {
                if !self.forward_one_read(stream, host_stdio, clients) {
                    break;
                }
            }
        }
        self.log.flush_at_container_exit();
    }

    fn forward_one_read(&mut self, stream: LogStream, host_stdio: &mut HostStdio, clients: &mut Clients) -> bool {
        self.buffer.resize(READ_SIZE, 0);
        let Some(count) = host_stdio.read_output(stream, &mut self.buffer) else { return false };
        let bytes = &self.buffer[..count];
        self.log.write(stream, bytes);
        clients.broadcast_output(stream, bytes);
        true
    }
}
