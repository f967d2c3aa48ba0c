//! Runs on the leader: evaluates the problems, stores the transitions of their alerts, and sends messages and heartbeats.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use skep_cluster_api::{Alert, AlertFormat, AlertSilence, AlertTarget, Problem, StoreAction};
use skep_cluster_model::error::Error;
use skep_cluster_model::liveness::waiting;
use skep_cluster_store::alerts::{alert_key, is_heartbeat, is_silence_active};
use skep_cluster_store::{TRANSACTION_ACTIONS_MAX, View, remove_record};
use skep_common::ErrorKind;
use skep_common::duration::{SECOND_NS, nanoseconds, positive_duration};

use crate::control::{ControlService, propose_error_to_api};
use crate::status::alerts::delivery::{Outcome, are_alerts_undeliverable};
use crate::status::alerts::format::{JSON_NOTICES_MAX, Message};
use crate::status::alerts::releases::next_release;
use crate::status::alerts::schedule::Schedule;
use crate::status::alerts::settings::Settings;
use crate::status::alerts::tracker::{Notice, Time, Tracker};
use crate::status::alerts::url;
use crate::status::problems::{Monitor, merge_for_alerts};

const PASS_INTERVAL_NS: i64 = 5 * SECOND_NS;
/// The minimum time between wake-ups of the alert loop while no alert target is configured. It keeps frequent swarm state changes from
/// waking the loop constantly.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// A finished webhook request.
struct Delivery {
    target_id: String,
    heartbeat_ns: Option<i64>,
    notices: Vec<Notice>,
    outcome: Outcome,
}

pub struct AlertDriver {
    control: ControlService,
    problems: Monitor,
    /// The instant from which this driver's monotonic timestamps are measured.
    epoch: Instant,
    /// The alert tracker, loaded by the first evaluation pass that has a quorum.
    tracker: Option<Tracker>,
    /// The delivery schedule of each alert target, by target ID.
    schedules: BTreeMap<String, Schedule>,
    /// Delivery outcomes that are not stored yet, by target ID.
    unsaved_outcomes: BTreeMap<String, Outcome>,
    next_pass_ns: i64,
    /// Whether the last evaluation pass confirmed the quorum and stored its changes.
    is_working: bool,
}

impl ControlService {
    pub fn alert_driver(&self, problem_monitor: Monitor) -> AlertDriver {
        AlertDriver {
            control: self.clone(),
            problems: problem_monitor,
            epoch: self.env.clock.instant(),
            tracker: None,
            schedules: BTreeMap::new(),
            unsaved_outcomes: BTreeMap::new(),
            next_pass_ns: 0,
            is_working: true,
        }
    }
}

impl AlertDriver {
    /// Runs until the leader's term ends.
    pub async fn run(mut self) {
        self.control.stop.clone().run_until_cancelled(self.run_passes()).await;
    }

    async fn run_passes(&mut self) {
        let clock = self.control.env.clock.clone();
        let mut view_rx = self.control.store.watch();
        let mut pending_deliveries = FuturesUnordered::new();
        loop {
            view_rx.mark_unchanged();
            if pending_deliveries.is_empty() && !has_work(&self.control.store.view()) {
                self.tracker = None;
                clock.sleep(IDLE_INTERVAL).await;
                if view_rx.changed().await.is_err() {
                    return;
                }
                continue;
            }
            let mut finished_deliveries = Vec::new();
            let new_deliveries = {
                // Keep polling the webhook requests while the evaluation pass waits for Raft, or they would time out. Cancel safe: the pass
                // is pinned.
                let mut evaluation_pass = std::pin::pin!(waiting("the managers to confirm its changes", self.pass()));
                loop {
                    tokio::select! {
                        biased;
                        new_deliveries = &mut evaluation_pass => break new_deliveries,
                        Some(delivery) = pending_deliveries.next() => finished_deliveries.push(delivery),
                    }
                }
            };
            pending_deliveries.extend(new_deliveries);
            if finished_deliveries.is_empty() {
                let delay = positive_duration(self.next_pass_ns - self.now().monotonic_ns).unwrap_or_default();
                // Cancel safe: unfinished webhook requests stay in the `FuturesUnordered`.
                tokio::select! {
                    biased;
                    Some(delivery) = pending_deliveries.next() => finished_deliveries.push(delivery),
                    () = clock.sleep(delay) => {}
                }
            }
            finished_deliveries.into_iter().for_each(|delivery| self.finish(delivery));
        }
    }

    fn now(&self) -> Time {
        let clock = &self.control.env.clock;
        Time {
            wall_ns: clock.now_ns(),
            monotonic_ns: nanoseconds(clock.instant().saturating_duration_since(self.epoch)),
        }
    }

    /// Runs one pass and returns the webhook requests to send. A leader that cannot confirm its quorum sends none.
    async fn pass(&mut self) -> Vec<BoxFuture<'static, Delivery>> {
        let confirmed_view = self.control.store.linearizable_view().await;
        let evaluation_result = match &confirmed_view {
            Ok(view) => self.observe_and_save(view).await,
            Err(error) => Err(propose_error_to_api(error)),
        };
        match (&evaluation_result, self.is_working) {
            (Err(error), true) => tracing::warn!(%error, "cannot store alerts; sending no heartbeats until that works"),
            (Ok(()), false) => tracing::info!("alerts are stored again"),
            _ => {}
        }
        self.is_working = evaluation_result.is_ok();
        let view = self.control.store.view();
        self.next_pass_ns = self.now().monotonic_ns + PASS_INTERVAL_NS.min(Settings::of(&view).group_interval_ns / 2);
        self.schedules.retain(|id, _| view.record::<AlertTarget>(id).is_some());
        // After a failed pass, send alerts only if this manager still leads, because a commit may have failed due to a leader change.
        if !self.is_working && (confirmed_view.is_err() || self.control.store.linearizable_view().await.is_err()) {
            return Vec::new();
        }
        view.alert_targets().filter(|it| !it.is_paused).filter_map(|target| self.start_if_due(&view, target)).collect()
    }

    async fn observe_and_save(&mut self, view: &View) -> Result<(), Error> {
        let problem_monitor = view.alert_targets().next().map(|_| self.problems.clone());
        let evaluate = move || problem_monitor.map(|problem_monitor| problem_monitor.evaluate()).unwrap_or_default();
        let evaluation = self.control.env.run_blocking(evaluate).await;
        let evaluation =
            evaluation.map_err(|_| Error::new(ErrorKind::Internal, "the evaluation of problems failed"))?;
        let now = self.now();
        let alert_tracker = self.tracker.get_or_insert_with(|| Tracker::load(view, now));
        let open_alerts = view.records::<Alert>().map(|(_, alert)| alert).filter(|alert| alert.ended_ns.is_none());
        let (problems, continued) =
            merge_for_alerts(&evaluation.problems, open_alerts.filter_map(|it| it.problem.as_ref()));
        let lacks_evidence =
            |problem: &Problem| evaluation.is_unknown(problem) || continued.contains(&alert_key(problem));
        alert_tracker.observe(view, &problems, lacks_evidence, now);
        while !self.unsaved_changes(&self.control.store.view()).is_empty() {
            self.control.decide_and_commit(|view| Ok((self.unsaved_changes(view), ()))).await?;
        }
        self.unsaved_outcomes.clear();
        Ok(())
    }

    /// Returns as many unsaved changes as fit into one transaction.
    fn unsaved_changes(&self, view: &View) -> Vec<StoreAction> {
        let now_ns = self.now().wall_ns;
        let outcome_actions = self.unsaved_outcomes.iter().filter_map(|(id, outcome)| outcome.to_action(view, id));
        let expired_silences =
            view.records::<AlertSilence>().filter(|(_, silence)| !is_silence_active(silence, now_ns));
        let expired_silences = expired_silences.map(|(id, _)| remove_record::<AlertSilence>(id));
        let alert_actions = self.tracker.iter().flat_map(|tracker| tracker.unsaved_changes(view));
        outcome_actions.chain(expired_silences).chain(alert_actions).take(TRANSACTION_ACTIONS_MAX).collect()
    }

    fn start_if_due(&mut self, view: &View, target: &AlertTarget) -> Option<BoxFuture<'static, Delivery>> {
        let now = self.now();
        let delivery_schedule = self.schedules.entry(target.id.clone()).or_default();
        let last_delivery_failed = self
            .unsaved_outcomes
            .get(&target.id)
            .map_or(!target.error.is_empty(), |last_delivery| last_delivery.error.is_some());
        delivery_schedule.review_backoff(url::version(view, target), last_delivery_failed);
        let heartbeat_ns = is_heartbeat(target).then_some(target.heartbeat_ns);
        let (mut alert_notices, mut release) = (Vec::new(), None);
        let due_ns = match heartbeat_ns {
            Some(_) if !self.is_working || are_alerts_undeliverable(view) => return None,
            Some(interval_ns) => delivery_schedule.heartbeat_due_ns(interval_ns)?,
            None => {
                alert_notices = self.tracker.as_ref()?.notices(view, &target.id, now.wall_ns);
                let group_interval_ns = Settings::of(view).group_interval_ns;
                let alerts_due_ns =
                    delivery_schedule.message_due_ns(!alert_notices.is_empty(), group_interval_ns, now.monotonic_ns);
                // Alerts go first. A release is sent only while its delivery can be stored, or it would be repeated without end.
                let are_alerts_due = alerts_due_ns.is_some_and(|due_ns| due_ns <= now.monotonic_ns);
                release = next_release(view, target).filter(|_| self.is_working && !are_alerts_due);
                if release.is_some() { delivery_schedule.due_ns(now.monotonic_ns)? } else { alerts_due_ns? }
            }
        };
        if due_ns > now.monotonic_ns {
            self.next_pass_ns = self.next_pass_ns.min(due_ns);
            return None;
        }
        delivery_schedule.start(now.monotonic_ns);
        if release.is_some() {
            alert_notices.clear();
        } else if target.format() == AlertFormat::Json {
            alert_notices.truncate(JSON_NOTICES_MAX);
        }
        let message = release.map_or(Message::Alerts(&alert_notices), Message::Release);
        let (request, target_id) = (self.control.send_alert(view, target, &message), target.id.clone());
        Some(request.map(move |outcome| Delivery { target_id, heartbeat_ns, notices: alert_notices, outcome }).boxed())
    }

    fn finish(&mut self, Delivery { target_id, heartbeat_ns, notices, outcome: delivery_outcome }: Delivery) {
        let (now, view) = (self.now(), self.control.store.view());
        let Some(target) = view.record::<AlertTarget>(&target_id) else { return };
        self.schedules.entry(target_id.clone()).or_default().finish(&delivery_outcome, heartbeat_ns, now.monotonic_ns);
        match (&delivery_outcome.error, &mut self.tracker) {
            (None, Some(alert_tracker)) => alert_tracker.acknowledge(&target_id, &notices, now.wall_ns),
            (Some(error), _) if *error != target.error => {
                tracing::warn!(name = target.name, error, "cannot deliver to an alert target; retrying");
            }
            _ => {}
        }
        self.unsaved_outcomes.insert(target_id, delivery_outcome);
    }
}

fn has_work(view: &View) -> bool {
    view.alert_targets().next().is_some()
        || view.records::<Alert>().next().is_some()
        || view.records::<AlertSilence>().next().is_some()
}
