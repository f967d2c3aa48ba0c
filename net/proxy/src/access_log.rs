//! The access log: one JSON object for each request. A thread writes it, so a slow or full disk loses lines but delays no request.

use std::io::{self, Write};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use serde::Serialize;

use crate::lock;

const MAX_PENDING_BYTES: usize = 2 << 20;
const BATCH_INTERVAL: Duration = Duration::from_millis(20);

/// One line of the access log.
#[derive(Serialize)]
pub(crate) struct Record<'a> {
    pub time: jiff::Timestamp,
    pub client: IpAddr,
    /// The address of the trusted front proxy that reported the client's address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub front: Option<IpAddr>,
    pub scheme: &'a str,
    pub method: &'a str,
    pub host: &'a str,
    pub path: &'a str,
    pub status: u16,
    pub duration_ms: f64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
    pub route: &'a str,
    pub service: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub task: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<&'a str>,
}

pub(crate) struct AccessLog {
    writer: Arc<Writer>,
    wake: mpsc::SyncSender<()>,
}

struct Writer {
    pending: Mutex<Vec<u8>>,
    output: Mutex<Box<dyn Write + Send>>,
    dropped: AtomicU64,
}

impl Writer {
    fn flush(&self) {
        let mut output = lock(&self.output);
        let lines = std::mem::take(&mut *lock(&self.pending));
        if output.write_all(&lines).and_then(|()| output.flush()).is_err() {
            self.dropped.fetch_add(lines.iter().filter(|byte| **byte == b'\n').count() as u64, Relaxed);
        }
    }
}

impl AccessLog {
    /// Starts the writer thread, which ends when the log is dropped.
    pub(crate) fn start(output: Box<dyn Write + Send>) -> io::Result<Self> {
        let writer = Arc::new(Writer { pending: Mutex::default(), output: Mutex::new(output), dropped: 0.into() });
        let (wake_tx, wake_rx) = mpsc::sync_channel(1);
        let log = Self { writer: writer.clone(), wake: wake_tx };
        std::thread::Builder::new().name("access-log".to_owned()).spawn(move || {
            for () in wake_rx {
                writer.flush();
                std::thread::sleep(BATCH_INTERVAL);
            }
        })?;
        Ok(log)
    }

    pub(crate) fn append(&self, record: &Record<'_>) {
        let mut pending_lines = lock(&self.writer.pending);
        let length = pending_lines.len();
        if length > MAX_PENDING_BYTES || serde_json::to_writer(&mut *pending_lines, record).is_err() {
            pending_lines.truncate(length);
            self.writer.dropped.fetch_add(1, Relaxed);
            return;
        }
        pending_lines.push(b'\n');
        if length == 0 {
            // If the channel is full, a wakeup is already pending.
            self.wake.try_send(()).ok();
        }
    }

    /// Writes the pending access log lines, blocking the calling thread.
    pub(crate) fn flush(&self) {
        self.writer.flush();
    }

    pub(crate) fn dropped_lines(&self) -> u64 {
        self.writer.dropped.load(Relaxed)
    }
}
