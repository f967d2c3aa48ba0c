//! Starts all reconcilers when this manager becomes the leader, and stops them when it loses leadership.

use std::sync::Arc;

use skep_cluster_model::env::AgentEnv;
use skep_cluster_model::timing::Timing;
use skep_cluster_store::{AllocationLock, Store};
use tokio_util::sync::CancellationToken;

use crate::allocator::Allocator;
use crate::ca::RootRotationReconciler;
use crate::one_off::OneOffReaper;
use crate::orchestrator::{Orchestrator, Reaper};
use crate::reconciler::{ReconcileTiming, run_reconciler};
use crate::scheduler::{HintSource, Rebalancer, Scheduler};
use crate::volumes::VolumeReconciler;
use crate::volumes::inventory::SharedInventory;

/// Runs the reconcilers until `cancel_token` is cancelled or one of them ends, and returns when all have stopped. The allocation lock
/// `allocation_lock` is shared with the control API. `hints` and `inventory` come from the nodes' reports.
pub async fn run_leader(
    store: Arc<dyn Store>,
    allocation_lock: AllocationLock,
    hints: HintSource,
    inventory: SharedInventory,
    timing: Timing,
    env: AgentEnv,
    cancel_token: CancellationToken,
) {
    // A reconciler that ends cancels the others, which the caller must not mistake for the end of the term.
    let cancel_token = cancel_token.child_token();
    let reconcile_timing = ReconcileTiming::default();
    let orchestrator = Orchestrator::new(timing, env.clock.now_ns());
    tokio::join!(
        run_reconciler(orchestrator, store.clone(), env.clone(), reconcile_timing, cancel_token.clone()),
        run_reconciler(
            Allocator::new(allocation_lock),
            store.clone(),
            env.clone(),
            reconcile_timing,
            cancel_token.clone()
        ),
        run_reconciler(
            Scheduler::new(inventory.clone(), Some(hints)),
            store.clone(),
            env.clone(),
            reconcile_timing,
            cancel_token.clone()
        ),
        run_reconciler(Rebalancer, store.clone(), env.clone(), reconcile_timing, cancel_token.clone()),
        run_reconciler(
            VolumeReconciler::new(inventory),
            store.clone(),
            env.clone(),
            reconcile_timing,
            cancel_token.clone()
        ),
        run_reconciler(Reaper::default(), store.clone(), env.clone(), reconcile_timing, cancel_token.clone()),
        run_reconciler(OneOffReaper, store.clone(), env.clone(), reconcile_timing, cancel_token.clone()),
        run_reconciler(RootRotationReconciler, store.clone(), env.clone(), reconcile_timing, cancel_token.clone()),
    );
}
