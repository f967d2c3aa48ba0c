//! Decides when a problem's alert opens and ends, and what each target has yet to hear. It does no I/O.
//!
//! The alerts are kept in memory and copied to the store, so that a leader whose disk is full can still report that.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use skep_cluster_api::{Alert, AlertTarget, Problem, StoreAction};
use skep_cluster_model::problem_kind::Kind;
use skep_cluster_store::alerts::{alert_key, is_heartbeat, wants_stack};
use skep_cluster_store::{View, remove_record};
use skep_common::duration::SECOND_NS;
use skep_common::human::ellipsis;

use super::settings::Settings;
use crate::status::problems::row_of;

/// The maximum number of ended alerts that are kept for a failing target. The oldest are dropped.
const ENDED_MAX: usize = 1000;
const NAME_CHARS_MAX: usize = 200;
const TEXT_CHARS_MAX: usize = 600;
/// The maximum time by which one check for swarm problems advances the alert timers, even if more time has passed since the previous check.
const GAP_MAX_NS: i64 = 30 * SECOND_NS;
/// How long a newly elected leader must observe a problem itself before alerting, if the problem's alert delay had already started before
/// the election.
const TAKEOVER_NS: i64 = 30 * SECOND_NS;

/// The state of an alert. Variants are in the order in which a message lists them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum State {
    Opened,
    Resolved,
    Ongoing,
}

impl State {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Opened => "opened",
            Self::Resolved => "resolved",
            Self::Ongoing => "ongoing",
        }
    }
}

/// One alert in a message.
#[derive(Debug, Clone)]
pub(crate) struct Notice {
    pub(crate) state: State,
    pub(crate) problem: Problem,
    pub(crate) ended_ns: Option<i64>,
    /// For a node's alert, the objects whose problems the node causes.
    pub(crate) affected: Vec<String>,
}

#[derive(Clone, Copy)]
pub(crate) struct Time {
    /// The wall-clock time, for timestamps that are stored or displayed.
    pub(crate) wall_ns: i64,
    /// The monotonic time, used to measure delays.
    pub(crate) monotonic_ns: i64,
}

#[derive(Default)]
struct Timers {
    /// The problem as this leader first observed it.
    problem: Option<Problem>,
    /// The total time for which the problem has been observed, so that a flapping problem also raises an alert.
    present_ns: i64,
    /// How long the problem has been absent without interruption.
    absent_ns: Option<i64>,
    /// How long the problem has been observed without interruption.
    unbroken_ns: i64,
    /// Whether the problem began after the alert for the node that causes it was sent, so that the node's alert does not name it.
    is_late: bool,
}

/// Tracks problems and their alerts. All maps are keyed by the alert's key.
pub(crate) struct Tracker {
    alerts: BTreeMap<String, Alert>,
    /// The swarm problems passed to the most recent call to `observe`, by alert key.
    listed: BTreeMap<String, Problem>,
    timers: BTreeMap<String, Timers>,
    started: Time,
    observed_ns: i64,
}

impl Tracker {
    /// Loads the alerts from the store, to continue where the previous leader stopped.
    pub(crate) fn load(view: &View, now: Time) -> Self {
        let alerts = view.records::<Alert>().map(|(key, alert)| (key.to_owned(), alert.clone())).collect();
        Self { alerts, listed: BTreeMap::new(), timers: BTreeMap::new(), started: now, observed_ns: now.monotonic_ns }
    }

    /// Updates the alerts from the current problems. `lacks_evidence` returns true for a problem that may be absent only for lack of evidence.
    pub(crate) fn observe(
        &mut self,
        view: &View,
        problems: &[Problem],
        lacks_evidence: impl Fn(&Problem) -> bool,
        now: Time,
    ) {
        let elapsed_ns = (now.monotonic_ns - self.observed_ns).min(GAP_MAX_NS);
        self.observed_ns = now.monotonic_ns;
        let reported_nodes = self.reported_nodes(view);
        let current_problems = problems.iter().map(|problem| (alert_key(problem), shortened(problem))).collect();
        let previous_problems = std::mem::replace(&mut self.listed, current_problems);
        let mut waited_ns = self.take_waits(&previous_problems);
        for (key, problem) in &self.listed {
            let inherited_ns = self.inherited_ns(view, problem, now);
            let timers = self.timers.entry(key.clone()).or_insert_with(|| Timers {
                problem: Some(problem.clone()),
                present_ns: inherited_ns,
                is_late: reported_nodes.contains(&problem.caused_by_node),
                ..Timers::default()
            });
            timers.unbroken_ns = if previous_problems.contains_key(key) { timers.unbroken_ns + elapsed_ns } else { 0 };
            timers.present_ns += if previous_problems.contains_key(key) { elapsed_ns } else { 0 };
            timers.present_ns += row_of(problem).and_then(|row| waited_ns.remove(&row)).map_or(0, |it| it + elapsed_ns);
            timers.absent_ns = None;
        }
        self.open_alerts(view, now);
        self.end_alerts(view, lacks_evidence, elapsed_ns, now);
        self.forget_delivered(view);
    }

    /// Takes, by row, the time that problems had waited for their alerts before their row got another kind. A service that keeps crashing
    /// changes its kind more often than any one delay ends.
    fn take_waits<'a>(&mut self, previous_problems: &'a BTreeMap<String, Problem>) -> BTreeMap<(usize, &'a str), i64> {
        let rows = BTreeSet::from_iter(self.listed.values().filter_map(row_of));
        let mut waited_ns = BTreeMap::new();
        for (key, problem) in previous_problems.iter().filter(|(key, _)| !self.listed.contains_key(*key)) {
            if self.alerts.get(key).is_none_or(|alert| alert.ended_ns.is_some())
                && let Some(row) = row_of(problem).filter(|row| rows.contains(row))
                && let Some(timers) = self.timers.get_mut(key)
            {
                waited_ns.insert(row, std::mem::take(&mut timers.present_ns));
            }
        }
        waited_ns
    }

    /// Returns the IDs of the nodes whose node-down alert has been sent and that have been continuously down for at least the alert
    /// grouping interval. After an election or a brief recovery, that wait lets the problems already covered by the alert be detected
    /// again.
    fn reported_nodes(&self, view: &View) -> BTreeSet<String> {
        let group_interval_ns = Settings::of(view).group_interval_ns;
        let reported_problems = self.listed.iter().filter(|(key, problem)| {
            problem.kind == Kind::NodeDown.name()
                && self.alerts.get(*key).is_some_and(|alert| alert.ended_ns.is_none() && !alert.notified_ns.is_empty())
                && self.timers.get(*key).is_some_and(|alert_timers| alert_timers.unbroken_ns >= group_interval_ns)
        });
        reported_problems.map(|(_, problem)| problem.object_id.clone()).collect()
    }

    /// How much of the problem's alert delay passed under earlier leaders. It is counted so that frequent elections cannot postpone an
    /// alert for ever.
    fn inherited_ns(&self, view: &View, problem: &Problem, now: Time) -> i64 {
        if now.monotonic_ns - self.started.monotonic_ns > TAKEOVER_NS {
            return 0;
        }
        self.started.wall_ns.saturating_sub(problem.since_ns).min(delay_ns(view, problem) - TAKEOVER_NS).max(0)
    }

    fn open_alerts(&mut self, view: &View, now: Time) {
        let mut alerted_nodes = BTreeSet::new();
        for (key, problem) in self.listed.iter().sorted_by_key(|(_, problem)| !is_node_problem(problem)) {
            let Some(alert_timers) = self.timers.get_mut(key) else { continue };
            if problem.object_type != "swarm"
                && !alert_timers.is_late
                && alerted_nodes.contains(&problem.caused_by_node)
            {
                // Reset the timer, so that the object has the whole alert delay to recover once the node is back.
                alert_timers.present_ns = 0;
                continue;
            }
            if view.is_silenced(problem, now.wall_ns) {
                continue;
            }
            if self.alerts.get(key).is_none_or(|alert| alert.ended_ns.is_some()) {
                if alert_timers.present_ns < delay_ns(view, problem) {
                    continue;
                }
                // If a target was never notified that this alert had ended, the alert simply stays open for that target.
                let alert = self.alerts.entry(key.clone()).or_default();
                alert.notified_ns.retain(|_, notified_ns| *notified_ns != 0);
                (alert.problem, alert.ended_ns) = (Some(problem.clone()), None);
            }
            alerted_nodes.extend(is_node_problem(problem).then_some(&problem.object_id));
        }
    }

    fn end_alerts(&mut self, view: &View, lacks_evidence: impl Fn(&Problem) -> bool, elapsed_ns: i64, now: Time) {
        let resolve_after_ns = Settings::of(view).resolve_after_ns;
        for (key, _) in self.alerts.iter().filter(|(_, alert)| alert.ended_ns.is_none()) {
            self.timers.entry(key.clone()).or_default();
        }
        self.timers.retain(|key, timers| {
            let alert = self.alerts.get_mut(key).filter(|alert| alert.ended_ns.is_none());
            let problem = alert.as_ref().and_then(|alert| alert.problem.as_ref()).or(timers.problem.as_ref());
            if self.listed.contains_key(key) || problem.is_some_and(&lacks_evidence) {
                timers.absent_ns = None;
                return true;
            }
            let absent_ns = timers.absent_ns.map_or(0, |absent_ns| absent_ns + elapsed_ns);
            timers.absent_ns = Some(absent_ns);
            if absent_ns < resolve_after_ns {
                return true;
            }
            let is_silenced = problem.is_none_or(|problem| view.is_silenced(problem, now.wall_ns));
            let stack = problem.map(|problem| problem.stack.clone()).unwrap_or_default();
            if let Some(alert) = alert {
                alert.ended_ns = Some(now.wall_ns - absent_ns);
                // Also notify the targets that never received the opening of this alert.
                let targets =
                    view.alert_targets().filter(|it| !is_heartbeat(it) && !it.is_paused && wants_stack(it, &stack));
                for target in targets.filter(|_| !is_silenced) {
                    alert.notified_ns.entry(target.id.clone()).or_default();
                }
            }
            false
        });
    }

    fn forget_delivered(&mut self, view: &View) {
        let target_ids = BTreeSet::from_iter(view.alert_targets().map(|target| &target.id));
        self.alerts.retain(|_, alert| {
            alert.notified_ns.retain(|id, _| target_ids.contains(id));
            !target_ids.is_empty() && (alert.ended_ns.is_none() || !alert.notified_ns.is_empty())
        });
        let ended_alerts = self.alerts.iter().filter_map(|(key, alert)| Some((alert.ended_ns?, key.clone())));
        for (_, key) in ended_alerts.sorted().rev().skip(ENDED_MAX) {
            self.alerts.remove(&key);
        }
    }

    /// The notices that have yet to be sent to the target, most important first.
    pub(crate) fn notices(&self, view: &View, target_id: &str, now_ns: i64) -> Vec<Notice> {
        let repeat_ns = Settings::of(view).repeat_interval_ns.unsigned_abs();
        // Use the absolute difference, so that a notification time in the future counts as overdue too.
        let time_since_notified =
            |alert: &Alert| alert.notified_ns.get(target_id).map(|notified_ns| now_ns.abs_diff(*notified_ns));
        let target = view.record::<AlertTarget>(target_id);
        let is_of_target = |problem: &&Problem| target.is_none_or(|target| wants_stack(target, &problem.stack));
        let affected_objects =
            self.listed.values().filter(is_of_target).into_group_map_by(|it| it.caused_by_node.as_str());
        let (mut notices, mut is_reminder_due) = (Vec::new(), false);
        for (key, alert) in &self.alerts {
            let current_problem = self.listed.get(key).filter(|_| alert.ended_ns.is_none());
            let Some(problem) = current_problem.or(alert.problem.as_ref()) else { continue };
            let state = match (alert.ended_ns, time_since_notified(alert)) {
                (Some(_), Some(_)) => State::Resolved,
                (None, None) => State::Opened,
                // Include reminders that are at least half due, so that they are sent together instead of one by one.
                (None, Some(time_since_notified))
                    if repeat_ns > 0 && time_since_notified >= repeat_ns / 2 && current_problem.is_some() =>
                {
                    State::Ongoing
                }
                _ => continue,
            };
            // A node's alert stands for those of the objects that it affects, so their stack's target gets it too.
            let concerns_target = is_of_target(&problem)
                || is_node_problem(problem) && affected_objects.contains_key(problem.object_id.as_str());
            if state != State::Resolved && (!concerns_target || view.is_silenced(problem, now_ns)) {
                continue;
            }
            is_reminder_due |= state == State::Ongoing && time_since_notified(alert) >= Some(repeat_ns);
            let affected_objects = affected_objects
                .get(problem.object_id.as_str())
                .filter(|_| current_problem.is_some_and(is_node_problem));
            let affected_objects = affected_objects
                .into_iter()
                .flatten()
                .map(|affected_problem| affected_problem.object.clone())
                .sorted()
                .dedup()
                .collect();
            notices.push(Notice {
                state,
                problem: problem.clone(),
                ended_ns: alert.ended_ns,
                affected: affected_objects,
            });
        }
        notices.retain(|notice| is_reminder_due || notice.state != State::Ongoing);
        notices.sort_by_cached_key(|notice| (notice.state, notice.problem.kind.parse::<Kind>().ok()));
        notices
    }

    /// Records that the alert target has accepted these alert notifications.
    pub(crate) fn acknowledge(&mut self, target_id: &str, notices: &[Notice], now_ns: i64) {
        for notice in notices {
            let Some(alert) = self.alerts.get_mut(&alert_key(&notice.problem)) else { continue };
            match notice.state {
                State::Resolved => alert.notified_ns.remove(target_id),
                State::Opened | State::Ongoing => alert.notified_ns.insert(target_id.to_owned(), now_ns.max(1)),
            };
        }
    }

    /// The store actions that persist the unsaved changes to alerts.
    pub(crate) fn unsaved_changes<'a>(&'a self, view: &'a View) -> impl Iterator<Item = StoreAction> + 'a {
        let changed_alerts = self.alerts.iter().filter(|(key, alert)| view.record::<Alert>(key) != Some(alert));
        let removed_alerts = view.records::<Alert>().filter(|(key, _)| !self.alerts.contains_key(*key));
        let changed_alerts = changed_alerts.map(|(key, alert)| view.put_record(key, alert.clone()));
        changed_alerts.chain(removed_alerts.map(|(key, _)| remove_record::<Alert>(key)))
    }
}

fn is_node_problem(problem: &Problem) -> bool {
    problem.object_type == "node" && problem.caused_by_node.is_empty()
}

fn delay_ns(view: &View, problem: &Problem) -> i64 {
    problem.kind.parse::<Kind>().map_or(0, |kind| view.problem_delay_ns(kind))
}

/// Strips health check output, which may contain credentials that must not leave the swarm. The errors of updates and releases quote a
/// task's error, so the output can only be found by searching the text.
pub(super) fn without_health_output(cause: &str) -> &str {
    cause.split_inclusive("unhealthy container").next().unwrap_or_default()
}

fn shortened(problem: &Problem) -> Problem {
    Problem {
        object: ellipsis(&problem.object, NAME_CHARS_MAX),
        stack: problem.stack.chars().take(TEXT_CHARS_MAX).collect(),
        cause: ellipsis(without_health_output(&problem.cause), TEXT_CHARS_MAX),
        remedy: ellipsis(&problem.remedy, TEXT_CHARS_MAX),
        task_id: String::new(),
        rollback_to: None,
        ..problem.clone()
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::{AlertTarget, StoreTransaction};

    use super::*;

    fn at(seconds: i64) -> Time {
        Time { wall_ns: seconds * SECOND_NS, monotonic_ns: seconds * SECOND_NS }
    }

    /// With so many open alerts.
    fn tracker(count: usize) -> (View, Tracker) {
        let mut view = View::default();
        let actions = vec![view.put_record("ops", AlertTarget { id: "ops".into(), ..AlertTarget::default() })];
        view.apply_transaction(&StoreTransaction { actions, ..StoreTransaction::default() }, 1).unwrap();
        let problem = |id: usize| Problem { kind: "disk".into(), object_id: id.to_string(), ..Problem::default() };
        let mut tracker = Tracker::load(&view, at(0));
        tracker.observe(&view, &Vec::from_iter((0..count).map(problem)), |_| false, at(0));
        (view, tracker)
    }

    #[test]
    fn alert_stays_open_while_its_problem_cannot_be_checked() {
        let (view, mut tracker) = tracker(1);
        (1..600).for_each(|second| tracker.observe(&view, &[], |_| true, at(second)));
        assert_eq!(tracker.notices(&view, "ops", 0)[0].state, State::Opened);
        (600..=720).for_each(|second| tracker.observe(&view, &[], |_| false, at(second)));
        assert_eq!(tracker.notices(&view, "ops", 0)[0].ended_ns, Some(at(600).wall_ns));
    }

    #[test]
    fn service_whose_problem_keeps_changing_its_kind_gets_one_alert_after_the_delay() {
        let (view, mut tracker) = tracker(0);
        for second in 1..=300 {
            let kind = ["out-of-memory", "service-down", "crash-loop"][(second as usize - 1) / 50 % 3];
            let problem = Problem { kind: kind.into(), object_id: "web".into(), ..Problem::default() };
            tracker.observe(&view, &[problem], |_| true, at(second));
            assert_eq!(tracker.notices(&view, "ops", 0).len(), usize::from(second > 120), "after {second} s");
        }
    }

    #[test]
    fn backlog_of_failing_alert_target_is_bounded() {
        let (view, mut tracker) = tracker(ENDED_MAX + 5);
        (1..=5).for_each(|step| tracker.observe(&view, &[], |_| false, at(30 * step)));
        assert_eq!(tracker.unsaved_changes(&view).count(), ENDED_MAX);
    }
}
