//! What the leader keeps in memory about an active release: its timers and its route probes.
//!
//! Times are monotonic, so no wall clock can end a release. A new leader continues from the stored elapsed time, and
//! starts the progress timers again.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_cluster_api::{Release, ReleasePlan, ReleaseState, ServiceCheck, ServiceOutcome};
use skep_cluster_model::StallTimer;
use skep_cluster_model::error::Error;
use skep_cluster_store::View;
use skep_common::duration::SECOND_NS;

use super::history;
use crate::routes::protection::Cause;

const PROBE_INTERVAL_NS: i64 = SECOND_NS;
/// After this many probes without an answer, a service counts as converged, with a warning.
const INCONCLUSIVE_MAX: usize = 10;

#[derive(Default)]
struct Probe {
    /// The service's convergence status, queued here to request a connection test of its route ports. The test takes the value when it
    /// starts, and updates it with the result.
    request: Option<ServiceCheck>,
    is_pending: bool,
    /// The route probe's last result, and when it was recorded.
    result: Option<(ServiceCheck, i64)>,
    inconclusive_count: usize,
}

/// What a probe tests.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ProbeKey {
    /// The route ports of the service with this ID and spec version.
    Ports(String, u64),
    /// The stack's pages that had these statuses.
    Pages(BTreeMap<String, u32>),
}

#[derive(Default)]
pub(crate) struct Monitor {
    release_id: String,
    state: ReleaseState,
    pub cause: Cause,
    plan: Option<Arc<ReleasePlan>>,
    now_ns: i64,
    pub(super) elapsed_ns: i64,
    /// Whether the release is waiting for an operator. That time does not count towards any timeout.
    pub(super) is_suspended: bool,
    had_pending_removals: bool,
    stalls: BTreeMap<String, StallTimer>,
    /// By a service's index in the release, from when its clients can rely on it, in nanoseconds since the epoch.
    pub(super) ready_at_ns: BTreeMap<usize, i64>,
    /// `None` in the simulator, whose tasks have no sockets.
    probes: Option<BTreeMap<ProbeKey, Probe>>,
    wake_at_ns: Option<i64>,
}

impl Monitor {
    pub(crate) fn new(release: &Release, now_ns: i64, probes_routes: bool) -> Self {
        Self {
            release_id: release.id.clone(),
            state: release.state(),
            cause: super::cause_of(release.options.as_ref(), release.state()),
            now_ns,
            elapsed_ns: release.elapsed_ns,
            probes: probes_routes.then(BTreeMap::new),
            ..Self::default()
        }
    }

    /// Whether this monitor belongs to `release`. A release's rollback gets a new monitor.
    pub(crate) fn is_for(&self, release: &Release) -> bool {
        self.release_id == release.id && self.state == release.state()
    }

    pub(crate) fn set_time(&mut self, now_ns: i64) {
        if !self.is_suspended {
            self.elapsed_ns += now_ns - self.now_ns;
        }
        (self.now_ns, self.wake_at_ns) = (now_ns, None);
    }

    /// When the release must be evaluated again even if the store does not change.
    pub(crate) fn wake_at_ns(&self) -> Option<i64> {
        self.wake_at_ns
    }

    pub(super) fn wake_after(&mut self, delay_ns: i64) {
        let requested_ns = self.now_ns.saturating_add(delay_ns);
        self.wake_at_ns = Some(self.wake_at_ns.map_or(requested_ns, |scheduled_ns| scheduled_ns.min(requested_ns)));
    }

    /// Whether `passed_ns` has reached the limit. If not, schedules a pass for the time when it will. A limit of 0 means no limit.
    pub(super) fn has_reached(&mut self, passed_ns: i64, limit_ns: i64) -> bool {
        if limit_ns > 0 && passed_ns < limit_ns {
            self.wake_after(limit_ns - passed_ns);
        }
        limit_ns > 0 && passed_ns >= limit_ns
    }

    pub(super) fn has_run_for(&mut self, limit_ns: i64) -> bool {
        !self.is_suspended && self.has_reached(self.elapsed_ns, limit_ns)
    }

    pub(super) fn has_stalled_for(&mut self, check: &ServiceCheck, limit_ns: i64) -> bool {
        let stalled_ns = self.stalls.entry(check.service_id.clone()).or_default().observe(check, self.now_ns);
        check.outcome() == ServiceOutcome::Stalled && self.has_reached(stalled_ns, limit_ns)
    }

    /// Resets the deploy's stall timers when the last service to be pruned has been removed. The caller must derive `are_pending` from the
    /// committed state, because an uncommitted reconciliation pass may be repeated.
    pub(super) fn observe_removals(&mut self, are_pending: bool) {
        if std::mem::replace(&mut self.had_pending_removals, are_pending) && !are_pending {
            self.stalls.clear();
        }
    }

    pub(super) fn plan(&mut self, view: &View, stack: &str) -> Result<Arc<ReleasePlan>, Error> {
        let release_plan = match self.plan.take() {
            Some(release_plan) => release_plan,
            None => Arc::new(history::read_message(view, &history::plan_key(stack))?),
        };
        Ok(self.plan.insert(release_plan).clone())
    }

    /// Refines a converged service's status with the result of its last route probe, and requests a new probe if one is due.
    pub(super) fn with_probe(&mut self, key: ProbeKey, check: ServiceCheck) -> ServiceCheck {
        let Some(route_probes) = &mut self.probes else { return check };
        let route_probe = route_probes.entry(key).or_default();
        let (result, delay_ns) = match route_probe.result.clone() {
            Some((result, _)) if matches!(result.outcome(), ServiceOutcome::Converged | ServiceOutcome::Failed) => {
                return result;
            }
            Some((result, at_ns)) => (result, at_ns + PROBE_INTERVAL_NS - self.now_ns),
            None => (ServiceCheck { outcome: ServiceOutcome::Working.into(), ..check.clone() }, 0),
        };
        if delay_ns > 0 {
            self.wake_after(delay_ns);
        } else if !route_probe.is_pending {
            (route_probe.request, route_probe.is_pending) = (Some(check), true);
        }
        result
    }

    pub(crate) fn take_probe_requests(&mut self) -> Vec<(ProbeKey, ServiceCheck)> {
        self.probes.iter_mut().flatten().filter_map(|(key, probe)| Some((key.clone(), probe.request.take()?))).collect()
    }

    pub(crate) fn record_probe(&mut self, key: &ProbeKey, mut result: ServiceCheck, now_ns: i64) {
        if let Some(probe) = self.probes.as_mut().and_then(|probes| probes.get_mut(key)) {
            let has_warning = result.detail.as_ref().is_some_and(|detail| !detail.cause.is_empty());
            let is_inconclusive = result.outcome() == ServiceOutcome::Converged && has_warning;
            let inconclusive_count = probe.inconclusive_count + usize::from(is_inconclusive);
            if is_inconclusive && inconclusive_count < INCONCLUSIVE_MAX {
                result.set_outcome(ServiceOutcome::Working);
            }
            *probe = Probe { result: Some((result, now_ns)), inconclusive_count, ..Probe::default() };
        }
    }
}
