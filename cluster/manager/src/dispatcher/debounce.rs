//! Debouncing: how long changes are collected before they are sent or committed as a batch.

use std::time::{Duration, Instant};

use skep_cluster_store::{DebounceBypass, View};

/// The number of batches that wait only `FAST_DELAY` instead of `BATCH_DELAY` after an idle period or a service change. This keeps a single
/// task from waiting the full delay at each state transition.
const FAST_BATCHES: usize = 8;
const FAST_DELAY: Duration = Duration::from_millis(5);
const BATCH_DELAY: Duration = Duration::from_millis(50);
/// After this long without changes, the debouncer returns from `BATCH_DELAY` to the shorter `FAST_DELAY`.
const PAUSE: Duration = Duration::from_millis(500);

/// Debounce state for one kind of change.
#[derive(Debug)]
pub(super) struct Debouncer {
    last: Option<Instant>,
    haste: DebounceBypass,
}

impl Default for Debouncer {
    fn default() -> Self {
        Self { last: None, haste: DebounceBypass::new(FAST_BATCHES) }
    }
}

impl Debouncer {
    /// How long to wait for more changes, now that one has arrived.
    pub(super) fn next_batch_delay(&mut self, view: &View, now: Instant) -> Duration {
        let was_idle =
            self.last.replace(now).is_none_or(|last_change| now.saturating_duration_since(last_change) >= PAUSE);
        if self.haste.try_skip_debounce(view, now, was_idle) { FAST_DELAY } else { BATCH_DELAY }
    }

    /// How long to wait for more node reports. A node sends no more until it gets a response, so a long wait is pointless with few nodes.
    pub(super) fn delay_for_reports(&mut self, view: &View, now: Instant) -> Duration {
        let node_count = u32::try_from(view.nodes().len()).unwrap_or(u32::MAX);
        self.next_batch_delay(view, now).min(FAST_DELAY.saturating_mul(node_count))
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_model::Node;
    use skep_cluster_store::testing::MemoryStore;
    use skep_cluster_store::{Store, create};

    use super::*;

    #[test]
    fn debouncer_uses_short_delay_after_a_pause_and_long_delay_under_load() {
        let (start, mut pacing) = (Instant::now(), Debouncer::default());
        let mut at =
            |milliseconds| pacing.next_batch_delay(&View::default(), start + Duration::from_millis(milliseconds));
        assert!((0..8).all(|index| at(index * 10) == FAST_DELAY));
        assert_eq!((at(80), at(130), at(629)), (BATCH_DELAY, BATCH_DELAY, BATCH_DELAY));
        assert_eq!(at(1129), FAST_DELAY);
    }

    #[tokio::test]
    async fn status_report_batch_delay_grows_with_the_node_count() {
        let (store, now, mut pacing) = (MemoryStore::new(), Instant::now(), Debouncer::default());
        (0..FAST_BATCHES).for_each(|_| _ = pacing.next_batch_delay(&store.view(), now));
        let mut waits = Vec::new();
        for number in 0..20 {
            store.propose(vec![create(Node { id: format!("n{number}").into(), ..Node::default() })]).await.unwrap();
            waits.push(pacing.delay_for_reports(&store.view(), now).as_millis());
        }
        assert_eq!([waits[0], waits[2], waits[19]], [5, 15, 50]);
    }
}
