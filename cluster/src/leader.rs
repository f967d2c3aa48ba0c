//! Starts all reconcilers when this manager becomes the leader, and stops them when it loses leadership.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::allocator::Allocator;
use crate::ca::Succession;
use crate::env::Surroundings;
use crate::orchestrator::{Orchestrator, Reaper};
use crate::reconciler::{Pace, run_brain};
use crate::scheduler::{Hearsay, Rebalancer, Scheduler};
use crate::store::{Store, Turn};
use crate::timing::Timing;

/// Runs the reconcilers until `cancel`; returns when all have stopped. `turn` is shared with the control API, `hearsay`
/// with the services that receive the nodes' reports.
pub(crate) async fn run_leader(
    store: Arc<dyn Store>,
    turn: Turn,
    hearsay: Hearsay,
    timing: Timing,
    surroundings: Surroundings,
    cancel: CancellationToken,
) {
    let pace = Pace::default();
    let orchestrator = Orchestrator::new(timing, surroundings.clock.now_ns());
    tokio::join!(
        run_brain(orchestrator, store.clone(), surroundings.clone(), pace, cancel.clone()),
        run_brain(Allocator::new(turn), store.clone(), surroundings.clone(), pace, cancel.clone()),
        run_brain(Scheduler::hearing(hearsay), store.clone(), surroundings.clone(), pace, cancel.clone()),
        run_brain(Rebalancer, store.clone(), surroundings.clone(), pace, cancel.clone()),
        run_brain(Reaper::default(), store.clone(), surroundings.clone(), pace, cancel.clone()),
        run_brain(Succession, store.clone(), surroundings.clone(), pace, cancel.clone()),
    );
}
