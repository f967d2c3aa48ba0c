//! A non-blocking log writer: lines are queued for a dedicated thread. An agent may have only one async thread; if that
//! blocked on a hung disk, the node would be marked down.

use std::io::{self, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// While this many bytes are queued, further lines are dropped.
const BYTES_MAX: usize = 1 << 20;
/// How long the process waits at exit for queued log lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// A queue of log lines. It accepts one line per write, and never blocks.
#[derive(Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    lines: Vec<u8>,
    dropped: usize,
    is_behind: bool,
}

/// Waits for the queued log lines to be written when it is dropped.
pub(crate) struct FlushGuard(pub(super) Arc<Queue>);

impl Queue {
    /// Starts the thread that writes to `sink`.
    pub(super) fn spawn_writer_thread(sink: impl Write + Send + 'static) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Self::default());
        let writer_queue = queue.clone();
        std::thread::Builder::new().name("log".to_owned()).spawn(move || writer_queue.run_writer(sink))?;
        Ok(queue)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run_writer(&self, mut sink: impl Write) {
        loop {
            let mut state = self.lock();
            while state.lines.is_empty() {
                state.is_behind = false;
                self.changed.notify_all();
                state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
            }
            let (lines, dropped_count) = (std::mem::take(&mut state.lines), std::mem::take(&mut state.dropped));
            drop(state);
            // There is nowhere to report a failure.
            sink.write_all(&lines).ok();
            if dropped_count > 0 {
                writeln!(sink, "{dropped_count} lines are missing here: the log could not be written in time").ok();
            }
        }
    }
}

impl Write for &Queue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut state = self.lock();
        if state.lines.len() < BYTES_MAX {
            state.lines.extend_from_slice(line);
        } else {
            state.dropped += 1;
        }
        state.is_behind = true;
        drop(state);
        self.changed.notify_all();
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for FlushGuard {
    fn drop(&mut self) {
        drop(self.0.changed.wait_timeout_while(self.0.lock(), FLUSH_TIMEOUT, |state| state.is_behind));
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn blocked_log_sink_does_not_block_writers_and_reports_dropped_lines() {
        let (reader, sink) = io::pipe().unwrap();
        let queue = Queue::spawn_writer_thread(sink).unwrap();
        let mut writer: &Queue = &queue;
        let line = format!("{}\n", "x".repeat(BYTES_MAX));
        for _ in 0..4 {
            writer.write_all(line.as_bytes()).unwrap();
        }
        assert!(BufReader::new(reader).lines().any(|line| line.unwrap().contains("lines are missing")));
    }
}
