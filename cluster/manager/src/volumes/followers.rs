//! Ends an operation that has not begun together with the command that waits for it.
//!
//! Such a command polls its operation, and one with `--detach` never does. Once a poll has found the operation queued, the driver runs
//! none of its steps until a later poll has found it started. Only the leader's memory has this, so a new leader learns it from the next poll.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_cluster_api::{StoreAction, VolumeOperation, VolumePhase};
use skep_cluster_store::{View, update};
use tokio::sync::watch;

use super::phases::failed;

/// A command that makes no poll in such an interval has ended.
pub(super) const INTERVAL: Duration = Duration::from_secs(5);

/// The IDs of the operations that their commands last saw queued, and whether that was in the current [`INTERVAL`].
#[derive(Clone, Default)]
pub struct Followers(watch::Sender<BTreeMap<String, bool>>);

impl Followers {
    pub(crate) fn record_poll(&self, operation: &VolumeOperation) {
        let is_queued =
            operation.phase() == VolumePhase::Scheduled && !operation.is_recurring() && !operation.is_for_drain;
        self.0.send_modify(|queued| {
            if is_queued {
                queued.insert(operation.id.clone(), true)
            } else {
                queued.remove(&operation.id)
            };
        });
    }

    pub(super) async fn wait_until(&self, condition: impl FnMut(&BTreeMap<String, bool>) -> bool) {
        self.0.subscribe().wait_for(condition).await.ok();
    }

    /// The changes that cancel the operations whose commands have ended.
    pub(super) fn cancel_abandoned(&self, view: &View, now_ns: i64) -> Vec<StoreAction> {
        let queued = self.0.borrow();
        let abandoned = view.operations().filter(|it| queued.get(&it.id) == Some(&false) && !it.has_ended());
        let reason = "cancelled, because its command ended or was suspended before it began: use --detach to queue it";
        abandoned
            .map(|it| update(VolumeOperation { is_cancelled: true, ..failed(it, reason.to_owned(), now_ns) }))
            .collect()
    }

    /// Forgets the operations that [`Self::cancel_abandoned`] has ended.
    pub(super) fn start_interval(&self) {
        self.0.send_modify(|queued| queued.retain(|_, was_polled| std::mem::take(was_polled)));
    }
}
