//! Bounded queue of log entries waiting to be sent. When full, it applies backpressure while the collector is up and
//! drops entries while it is down.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::logs::entry::LogEntry;

/// An entry's memory overhead in addition to its text, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 96;

/// A queue of entries between two threads.
#[derive(Debug)]
pub(super) struct Queue {
    state: Mutex<State>,
    changed: Condvar,
    /// The capacity, in bytes.
    capacity: usize,
    /// How long the consumer may stall before the collector counts as down.
    stall_timeout: Duration,
}

#[derive(Debug, Default)]
struct State {
    entries: VecDeque<QueuedEntry>,
    bytes: usize,
    /// Whether the collector is unreachable or stalled.
    down: bool,
    /// The queue is closed.
    ended: bool,
    /// The queue is closed, and all entries are sent or dropped.
    done: bool,
    /// The number of entries dropped or abandoned since the last one that was queued.
    lost: u64,
}

/// An entry taken from the queue.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct QueuedEntry {
    /// The number of entries lost before this one.
    pub(super) lost: u64,
    pub(super) entry: LogEntry,
}

fn entry_size(entry: &LogEntry) -> usize {
    entry.line.len() + ENTRY_OVERHEAD_BYTES
}

impl Queue {
    pub(super) fn new(capacity: usize, stall_timeout: Duration) -> Self {
        Self { state: Mutex::default(), changed: Condvar::new(), capacity, stall_timeout }
    }

    fn lock_state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits while `condition` holds, no longer than `timeout`.
    fn wait_while_with_timeout<'a>(
        &self,
        state: MutexGuard<'a, State>,
        timeout: Duration,
        condition: impl FnMut(&mut State) -> bool,
    ) -> MutexGuard<'a, State> {
        self.changed.wait_timeout_while(state, timeout, condition).unwrap_or_else(PoisonError::into_inner).0
    }

    /// Adds an entry. If the queue is full, waits for the consumer; if the collector is down, drops the entry.
    pub(super) fn push(&self, entry: LogEntry) {
        let size = entry_size(&entry);
        let is_full = |state: &State| !state.entries.is_empty() && state.bytes + size > self.capacity;
        let mut state = self.lock_state();
        while is_full(&state) && !state.down {
            let count = state.entries.len();
            state = self.wait_while_with_timeout(state, self.stall_timeout, |state| {
                state.entries.len() == count && !state.down
            });
            // If no entry was consumed during the wait, treat the collector as down. A collector that is connected but stalled would
            // otherwise block the container.
            state.down |= state.entries.len() == count;
        }
        if is_full(&state) {
            state.lost += 1;
            return;
        }
        state.bytes += size;
        let dropped_count = std::mem::take(&mut state.lost);
        state.entries.push_back(QueuedEntry { lost: dropped_count, entry });
        self.changed.notify_all();
    }

    /// Waits for the next entry; `None` once the queue is closed and empty.
    pub(super) fn pop_blocking(&self) -> Option<QueuedEntry> {
        let state = self.lock_state();
        let is_idle = |state: &mut State| state.entries.is_empty() && !state.ended;
        let mut state = self.changed.wait_while(state, is_idle).unwrap_or_else(PoisonError::into_inner);
        let next_entry = state.entries.pop_front()?;
        state.bytes -= entry_size(&next_entry.entry);
        self.changed.notify_all();
        Some(next_entry)
    }

    /// The number of entries that were dropped after the last queued entry.
    pub(super) fn trailing_dropped_count(&self) -> u64 {
        self.lock_state().lost
    }

    /// Marks all entries as sent or dropped.
    pub(super) fn mark_drained(&self) {
        self.lock_state().done = true;
        self.changed.notify_all();
    }

    /// Marks the collector as up.
    pub(super) fn mark_collector_up(&self) {
        self.lock_state().down = false;
    }

    /// Marks the collector as down and waits for `delay`. Returns true, at once, if the queue is closed.
    pub(super) fn mark_collector_down_and_wait(&self, delay: Duration) -> bool {
        let mut state = self.lock_state();
        state.down = true;
        self.changed.notify_all();
        self.wait_while_with_timeout(state, delay, |state| !state.ended).ended
    }

    /// Whether the queue is closed.
    pub(super) fn is_closed(&self) -> bool {
        self.lock_state().ended
    }

    /// Drops all queued log entries, and also counts `dequeued_count` entries that were already taken from the queue as dropped.
    pub(super) fn drop_pending(&self, dequeued_count: u64) {
        let mut state = self.lock_state();
        let discarded_count: u64 = state.entries.drain(..).map(|queued| queued.lost + 1).sum();
        state.lost += dequeued_count + discarded_count;
        state.bytes = 0;
        self.changed.notify_all();
    }

    /// Closes the queue and waits until it is drained, at most for `timeout`.
    pub(super) fn close_and_drain(&self, timeout: Duration) {
        let mut state = self.lock_state();
        state.ended = true;
        self.changed.notify_all();
        drop(self.wait_while_with_timeout(state, timeout, |state| !state.done));
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::thread;

    use super::*;

    fn entry(text: &str) -> LogEntry {
        let line = format!("2026-01-02T03:04:05Z stdout F {text}\n");
        crate::logs::entry::parse_log_line(line.as_bytes()).unwrap()
    }

    /// The next entry's text, and the number of entries lost before it.
    fn text(next: Option<QueuedEntry>) -> (String, u64) {
        let QueuedEntry { entry, lost } = next.unwrap();
        (String::from_utf8(entry.line).unwrap(), lost)
    }

    #[test]
    fn full_log_queue_blocks_producer_while_consumer_is_active() {
        let queue = Queue::new(2 * ENTRY_OVERHEAD_BYTES, Duration::MAX);
        thread::scope(|scope| {
            let producer = scope.spawn(|| (0..100).for_each(|number| queue.push(entry(&number.to_string()))));
            for number in 0..100 {
                assert_eq!(text(queue.pop_blocking()), (format!("{number}\n"), 0));
            }
            producer.join().unwrap();
        });
    }

    #[test]
    fn full_log_queue_drops_and_counts_entries_while_collector_is_down() {
        let queue = Queue::new(2 * ENTRY_OVERHEAD_BYTES + 10, Duration::MAX);
        assert!(!queue.mark_collector_down_and_wait(Duration::ZERO));
        ["a", "b", "c", "d"].into_iter().for_each(|text| queue.push(entry(text)));
        queue.mark_collector_up();
        assert_eq!(text(queue.pop_blocking()), ("a\n".to_owned(), 0));
        queue.push(entry("e"));
        assert_eq!(text(queue.pop_blocking()), ("b\n".to_owned(), 0));
        assert_eq!(text(queue.pop_blocking()), ("e\n".to_owned(), 2));
        assert!(!queue.mark_collector_down_and_wait(Duration::ZERO));
        ["f", "g", "h"].into_iter().for_each(|text| queue.push(entry(text)));
        assert_eq!(text(queue.pop_blocking()), ("f\n".to_owned(), 0));
        queue.push(entry("i"));
        // Lost: "g", "h", "i", and one entry that was already popped.
        queue.drop_pending(1);
        queue.push(entry("j"));
        assert_eq!(text(queue.pop_blocking()), ("j\n".to_owned(), 4));
        queue.drop_pending(1);
        queue.close_and_drain(Duration::ZERO);
        assert!(queue.is_closed() && queue.mark_collector_down_and_wait(Duration::MAX));
        assert_eq!((queue.pop_blocking(), queue.trailing_dropped_count()), (None, 1));
        queue.mark_drained();
        queue.close_and_drain(Duration::MAX);
    }

    #[test]
    fn full_log_queue_drops_entries_when_collector_stalls() {
        let queue = Queue::new(ENTRY_OVERHEAD_BYTES, Duration::ZERO);
        ["a", "b", "c"].into_iter().for_each(|text| queue.push(entry(text)));
        assert_eq!(text(queue.pop_blocking()), ("a\n".to_owned(), 0));
        queue.push(entry("d"));
        assert_eq!(text(queue.pop_blocking()), ("d\n".to_owned(), 2));
    }
}
