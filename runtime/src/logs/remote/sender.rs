//! The thread that sends queued log entries to the collector, reconnecting with exponential backoff.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::connection::Connection;
use super::queue::{Queue, QueuedEntry};
use super::{Driver, Message, PartialLine, Remote, RetryPolicy};
use crate::kernel::process;
use crate::logs::LogStream;
use crate::logs::entry::LogEntry;

/// The longest time between two attempts.
const DELAY_MAX: Duration = Duration::from_secs(60);
/// How long the container waits for a collector that is connected but stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason given in the notice about dropped lines.
const DROP_REASON: &str = "the log collector did not accept them";

/// Sends queued entries to the collector.
struct Sender {
    remote: Remote,
    queue: Arc<Queue>,
    /// The connection, and when it was established.
    connection: Option<(Connection, Instant)>,
    epoch: String,
    number: u64,
    /// For each stream, the unfinished line: its ID and the number of parts so far.
    lines: [Option<(String, u64)>; 2],
}

/// Connects, and spawns a thread that sends the entries pushed to the returned queue.
///
/// # Errors
/// The collector is unreachable, and the driver requires it at start.
pub(super) fn spawn_sender_thread(remote: Remote, is_restart: bool) -> io::Result<Arc<Queue>> {
    let driver = remote.driver();
    let retry_policy = driver.patience();
    let connection = match is_restart || retry_policy.later {
        true => None,
        false => Some((driver.connect()?, Instant::now())),
    };
    let queue = Arc::new(Queue::new(retry_policy.buffer, STALL_TIMEOUT));
    let sender_id = skep_common::names::random_id();
    let log_sender =
        Sender { remote, queue: Arc::clone(&queue), connection, epoch: sender_id, number: 0, lines: [None, None] };
    std::thread::Builder::new().name("sender".to_owned()).spawn(move || log_sender.send_queued_entries())?;
    Ok(queue)
}

/// The delay after `attempts` failed attempts.
fn backoff_delay(policy: &RetryPolicy, attempts: u32) -> Duration {
    policy.delay.mul_f64(1.5_f64.powi(attempts.min(20) as i32)).min(DELAY_MAX)
}

impl Sender {
    fn send_queued_entries(mut self) {
        while let Some(QueuedEntry { lost: dropped_count, entry }) = self.queue.pop_blocking() {
            if dropped_count > 0 {
                self.send_entry_with_retries(
                    &LogEntry::dropped_lines_notice(entry.time, dropped_count, DROP_REASON),
                    dropped_count,
                );
            }
            self.send_entry_with_retries(&entry, 1);
        }
        let dropped_count = self.queue.trailing_dropped_count();
        if dropped_count > 0 {
            self.send_entry_with_retries(
                &LogEntry::dropped_lines_notice(process::now(), dropped_count, DROP_REASON),
                dropped_count,
            );
        }
        self.queue.mark_drained();
    }

    /// Sends a log entry, retrying as long as the policy allows. If the entry is dropped, it counts as `line_count` lost lines.
    fn send_entry_with_retries(&mut self, entry: &LogEntry, line_count: u64) {
        let partial_line = self.track_partial_line(entry.stream, entry.line.ends_with(b"\n"));
        let text = String::from_utf8_lossy(&entry.line);
        self.number += 1;
        let retry_policy = self.remote.driver().patience();
        for attempt in 0.. {
            let message = Message {
                time: entry.time,
                stream: entry.stream,
                text: text.strip_suffix('\n').unwrap_or(&text),
                piece: partial_line.as_ref().map(|(id, ordinal, is_last)| PartialLine {
                    id,
                    ordinal: *ordinal,
                    last: *is_last,
                }),
                epoch: &self.epoch,
                number: self.number,
            };
            match connect_and_send_once(self.remote.driver(), &mut self.connection, &retry_policy, &message) {
                Ok(()) => return self.queue.mark_collector_up(),
                Err(error) => tracing::debug!(%error, "not sent"),
            }
            self.connection = None;
            let should_give_up = self.queue.is_closed() || retry_policy.attempts.is_some_and(|limit| attempt >= limit);
            match attempt {
                // Retry the first failure at once, because the collector may just have restarted.
                0 => {}
                _ if should_give_up => return self.queue.drop_pending(line_count),
                _ => _ = self.queue.mark_collector_down_and_wait(backoff_delay(&retry_policy, attempt - 1)),
            }
        }
    }

    /// An entry's position within a split line; `None` for a complete line.
    fn track_partial_line(&mut self, stream: LogStream, ends_line: bool) -> Option<(String, u64, bool)> {
        let line = &mut self.lines[stream as usize];
        let (partial_line_id, part_number) = match line.take() {
            Some((partial_line_id, part_count)) => (partial_line_id, part_count + 1),
            None if ends_line => return None,
            None => (skep_common::names::random_id(), 1),
        };
        if !ends_line {
            *line = Some((partial_line_id.clone(), part_number));
        }
        Some((partial_line_id, part_number, ends_line))
    }
}

fn connect_and_send_once(
    driver: &dyn Driver,
    connection: &mut Option<(Connection, Instant)>,
    policy: &RetryPolicy,
    message: &Message<'_>,
) -> io::Result<()> {
    let is_reusable = connection.as_mut().is_some_and(|(open_connection, connected_at)| {
        policy.renew.is_none_or(|max_age| connected_at.elapsed() < max_age) && open_connection.is_open()
    });
    if !is_reusable {
        *connection = None;
    }
    let (open_connection, _) = match connection {
        Some(open_connection) => open_connection,
        None => connection.insert((driver.connect()?, Instant::now())),
    };
    driver.send(open_connection, message)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Read;
    use std::net::TcpListener;

    use super::super::tests::remote;
    use super::*;

    #[test]
    fn dropped_log_lines_are_reported_to_collector_at_shutdown() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = format!("tcp://{}", listener.local_addr().unwrap());
        let queue =
            spawn_sender_thread(remote("syslog", &[("syslog-address", address.as_str())]).unwrap(), false).unwrap();
        queue.drop_pending(3);
        queue.close_and_drain(Duration::MAX);
        let mut received = String::new();
        listener.accept().unwrap().0.read_to_string(&mut received).unwrap();
        assert!(
            received.ends_with(": skep: 3 lines are missing here: the log collector did not accept them\n"),
            "{received}"
        );
    }
}
