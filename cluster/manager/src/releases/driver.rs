//! The swarm leader's background loop for stack releases (deployments). It advances each release in progress, probes the release's HTTP
//! routes, deletes the release history of removed stacks, and ends the protections that were kept for old tasks.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use skep_cluster_api::{Release, ServiceCheck, StoreAction};
use skep_cluster_model::error::Error;
use skep_cluster_store::View;
use skep_cluster_store::releases::is_active;
use skep_common::ErrorKind;
use skep_common::duration::{SECOND_NS, nanoseconds};

use crate::control::ControlService;
use crate::releases::pages::Pages;
use crate::releases::{Monitor, ProbeKey, fail_after_late_crash, finished_standbys, history, probe};
use crate::routes::protection::end_finished_holds;

/// The minimum interval between passes over the releases, which bounds their cost while the store is busy.
const PASS_INTERVAL: Duration = Duration::from_millis(40);
const RETRY_NS: i64 = SECOND_NS / 2;
/// The release history of a removed stack is kept this long, because a client may still be waiting for the stack's last release.
const REMOVAL_DELAY_NS: i64 = 30 * SECOND_NS;

/// The outcome of a route probe: the stack release's ID, what was tested, and the result.
type ProbeOutcome = (String, ProbeKey, ServiceCheck);

pub struct ReleaseDriver {
    control: ControlService,
    /// The instant from which this driver's monotonic timestamps are measured.
    epoch: Instant,
    /// The monitors of active releases, by release ID.
    monitors: BTreeMap<String, Monitor>,
    /// When to delete the history of each removed stack, by the ID of its latest release.
    removals: BTreeMap<String, i64>,
}

impl ControlService {
    pub fn release_driver(&self) -> ReleaseDriver {
        ReleaseDriver {
            control: self.clone(),
            epoch: self.env.clock.instant(),
            monitors: BTreeMap::new(),
            removals: BTreeMap::new(),
        }
    }

    /// Commits the actions that `build_actions` returns. If there are none, it takes no lock and contacts no other manager.
    async fn commit_if_needed(
        &self,
        build_actions: impl Fn(&View) -> Vec<StoreAction> + Send + Sync,
    ) -> Result<(), Error> {
        if build_actions(&self.store.view()).is_empty() {
            return Ok(());
        }
        self.decide_and_commit(|view| Ok((build_actions(view), ()))).await
    }
}

impl ReleaseDriver {
    /// Runs until the leader's term ends.
    pub async fn run(mut self) {
        self.control.stop.clone().run_until_cancelled(self.run_passes()).await;
    }

    async fn run_passes(&mut self) {
        let clock = self.control.env.clock.clone();
        let mut view_rx = self.control.store.watch();
        let mut route_probes = FuturesUnordered::new();
        loop {
            view_rx.mark_unchanged();
            let start_time = clock.instant();
            let wake_at_ns = skep_cluster_model::liveness::step("a pass over the releases", self.step()).await;
            route_probes.extend(self.start_probes());
            clock
                .sleep(PASS_INTERVAL.max(clock.instant().saturating_duration_since(start_time).min(10 * PASS_INTERVAL)))
                .await;
            let delay = wake_at_ns.map(|at_ns| Duration::from_nanos((at_ns - self.now_ns()).max(0).unsigned_abs()));
            // Cancel safe: unfinished route probes stay in their set.
            let mut finished_probe = tokio::select! {
                biased;
                Some(outcome) = route_probes.next() => Some(outcome),
                changed = view_rx.changed() => if changed.is_err() { return } else { None },
                () = clock.sleep(delay.unwrap_or_default()), if delay.is_some() => None,
            };
            while let Some((release_id, key, result)) = finished_probe {
                let now_ns = self.now_ns();
                if let Some(monitor) = self.monitors.get_mut(&release_id) {
                    monitor.record_probe(&key, result, now_ns);
                }
                finished_probe = route_probes.next().now_or_never().flatten();
            }
        }
    }

    fn now_ns(&self) -> i64 {
        nanoseconds(self.control.env.clock.instant().saturating_duration_since(self.epoch))
    }

    /// Runs one pass over every stack. Returns the time at which the next pass is due if the store does not change.
    pub async fn step(&mut self) -> Option<i64> {
        let view = self.control.store.view();
        let (mut release_monitors, removals) = (std::mem::take(&mut self.monitors), std::mem::take(&mut self.removals));
        let mut errors = Vec::new();
        for release in Vec::from_iter(view.latest_releases()) {
            if is_active(release) {
                let existing_monitor = release_monitors.remove(&release.id).filter(|monitor| monitor.is_for(release));
                let mut monitor = existing_monitor
                    .unwrap_or_else(|| Monitor::new(release, self.now_ns(), self.control.probes_routes));
                errors.extend(self.advance(release, &mut monitor).await.err());
                self.monitors.insert(release.id.clone(), monitor);
            } else if history::is_stack_removed(&view, release) && !history::awaits_first_success(release) {
                let due_ns = removals.get(&release.id).copied().unwrap_or(self.now_ns() + REMOVAL_DELAY_NS);
                if due_ns <= self.now_ns() {
                    errors.extend(self.remove_history(release).await.err());
                } else {
                    self.removals.insert(release.id.clone(), due_ns);
                }
            }
        }
        errors.extend(self.control.commit_if_needed(|view| finished_standbys(&self.control, view)).await.err());
        errors.extend(self.control.commit_if_needed(end_finished_holds).await.err());
        let now_ns = self.control.env.clock.now_ns();
        let fail_late =
            |view: &View| view.latest_releases().filter_map(|it| fail_after_late_crash(view, it, now_ns)).collect();
        errors.extend(self.control.commit_if_needed(fail_late).await.err());
        if let Some(error) = errors.first() {
            tracing::warn!(%error, "cannot store the progress of a release; retrying");
            return Some(self.now_ns() + RETRY_NS);
        }
        self.monitors.values().filter_map(Monitor::wake_at_ns).chain(self.removals.values().copied()).min()
    }

    async fn advance(&self, release: &Release, monitor: &mut Monitor) -> Result<(), Error> {
        let (control_service, stack) = (&self.control, &release.stack);
        monitor.set_time(self.now_ns());
        if control_service.decide_release_pass(&control_service.store.view(), stack, monitor).0.is_empty() {
            return Ok(());
        }
        match control_service.commit_release_pass(stack, monitor).await {
            // Abort the release, because the store will never accept this commit.
            Err(error) if error.kind() == ErrorKind::BadArgument => {
                let build_abort_actions = |view: &View| match view.latest_release(stack) == Some(release) {
                    true => history::abort_release(view, release, error.message(), control_service.env.clock.now_ns()),
                    false => Vec::new(),
                };
                control_service.commit_if_needed(build_abort_actions).await
            }
            commit_result => commit_result.map(drop),
        }
    }

    async fn remove_history(&self, latest_release: &Release) -> Result<(), Error> {
        let build_actions = |view: &View| match view.latest_release(&latest_release.stack) == Some(latest_release) {
            true => self.control.remove_history(view, &latest_release.stack),
            false => Vec::new(),
        };
        self.control.commit_if_needed(build_actions).await
    }

    fn start_probes(&mut self) -> Vec<BoxFuture<'static, ProbeOutcome>> {
        let view = self.control.store.view();
        let mut route_probes = Vec::new();
        for release in view.latest_releases() {
            let grace_ns = release.options.as_ref().map_or(0, |options| options.progress_timeout_ns);
            for (key, check) in self.monitors.get_mut(&release.id).into_iter().flat_map(Monitor::take_probe_requests) {
                let (control, view, release_id) = (self.control.clone(), view.clone(), release.id.clone());
                let stack = release.stack.clone();
                let probe_future = async move {
                    let (broker, clock) = (&control.logs, control.env.clock.as_ref());
                    let result = match &key {
                        ProbeKey::Ports(id, _) => match view.services().get(id.as_str()) {
                            Some(service) => probe::probe_routes(broker, clock, &view, service, check, grace_ns).await,
                            None => check,
                        },
                        ProbeKey::Pages(urls) => {
                            let routes = &control.route_resolver().resolve(&view);
                            Pages { broker, clock, view: &view, routes, stack: &stack }.check(urls).await
                        }
                    };
                    (release_id, key, result)
                };
                route_probes.push(probe_future.boxed());
            }
        }
        route_probes
    }
}
