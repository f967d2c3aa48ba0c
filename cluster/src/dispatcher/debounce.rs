//! Debouncing: how long changes are collected before they are sent or committed as a batch.

use std::time::{Duration, Instant};

use crate::store::{Haste, View};

/// Number of batches that use the short delay after a pause or a service change, so that a single task does not wait at
/// each of its steps.
const SOON: usize = 8;
const SOON_WAIT: Duration = Duration::from_millis(5);
const WAIT: Duration = Duration::from_millis(50);
/// What counts as a pause.
const PAUSE: Duration = Duration::from_millis(500);

/// Debounce state for one kind of change.
#[derive(Debug)]
pub(super) struct Pacing {
    last: Option<Instant>,
    haste: Haste,
}

impl Default for Pacing {
    fn default() -> Self {
        Self { last: None, haste: Haste::new(SOON) }
    }
}

impl Pacing {
    /// How long to wait for more changes, now that one has arrived.
    pub(super) fn wait(&mut self, view: &View, now: Instant) -> Duration {
        let has_paused = self.last.replace(now).is_none_or(|last| now.saturating_duration_since(last) >= PAUSE);
        if self.haste.takes(view, now, has_paused) { SOON_WAIT } else { WAIT }
    }

    /// The same for node reports. A node sends no more until it gets a response, so a long wait is pointless with few
    /// nodes.
    pub(super) fn wait_for_nodes(&mut self, view: &View, now: Instant) -> Duration {
        let nodes = u32::try_from(view.nodes().len()).unwrap_or(u32::MAX);
        self.wait(view, now).min(SOON_WAIT.saturating_mul(nodes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Node;
    use crate::store::{MemoryStore, Store, create};

    #[test]
    fn little_news_is_passed_on_soon_and_much_together() {
        let (begun, mut pacing) = (Instant::now(), Pacing::default());
        let mut at = |milliseconds| pacing.wait(&View::default(), begun + Duration::from_millis(milliseconds));
        assert!((0..8).all(|turn| at(turn * 10) == SOON_WAIT));
        assert_eq!((at(80), at(130), at(629)), (WAIT, WAIT, WAIT));
        assert_eq!(at(1129), SOON_WAIT);
    }

    #[tokio::test]
    async fn the_fewer_nodes_there_are_the_less_they_wait_for_each_other() {
        let (store, now, mut pacing) = (MemoryStore::new(), Instant::now(), Pacing::default());
        (0..SOON).for_each(|_| _ = pacing.wait(&store.view(), now));
        let mut waits = Vec::new();
        for number in 0..20 {
            store.propose(vec![create(Node { id: format!("n{number}").into(), ..Node::default() })]).await.unwrap();
            waits.push(pacing.wait_for_nodes(&store.view(), now).as_millis());
        }
        assert_eq!([waits[0], waits[2], waits[19]], [5, 15, 50]);
    }
}
