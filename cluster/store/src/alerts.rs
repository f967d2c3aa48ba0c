//! Queries about alerts, their targets and silences.

use skep_cluster_api::{Alert, AlertSilence, AlertTarget, Problem, StoreAction};
use skep_common::duration::SECOND_NS;

use super::View;

/// How far a leader's clock may be behind that of the leader that created a silence.
const CLOCK_TOLERANCE_NS: i64 = 300 * SECOND_NS;

/// The key of a problem's alert.
pub fn alert_key(problem: &Problem) -> String {
    format!("{}/{}", problem.kind, problem.object_id)
}

/// Whether the silence is in effect. One created in the future is not: its times come from a wrong clock, and it would hide alerts for
/// longer than requested.
pub fn is_silence_active(silence: &AlertSilence, now_ns: i64) -> bool {
    (silence.starts_ns.saturating_sub(CLOCK_TOLERANCE_NS)..silence.ends_ns).contains(&now_ns)
}

pub fn is_heartbeat(target: &AlertTarget) -> bool {
    target.heartbeat_ns > 0
}

pub fn wants_stack(target: &AlertTarget, stack: &str) -> bool {
    target.stack.is_empty() || target.stack == stack
}

impl View {
    pub fn alert_targets(&self) -> impl Iterator<Item = &AlertTarget> {
        self.records().map(|(_, alert_target)| alert_target)
    }

    pub fn active_silences(&self, now_ns: i64) -> impl Iterator<Item = &AlertSilence> {
        self.records().map(|(_, silence)| silence).filter(move |silence| is_silence_active(silence, now_ns))
    }

    pub fn is_silenced(&self, problem: &Problem, now_ns: i64) -> bool {
        let selector_matches = |selector: &str, value: &str| selector.is_empty() || selector == value;
        self.active_silences(now_ns).any(|silence| {
            selector_matches(&silence.kind, &problem.kind)
                && selector_matches(&silence.stack, &problem.stack)
                && selector_matches(&silence.service_id, &problem.service_id)
                && (selector_matches(&silence.node_id, &problem.node_id) || silence.node_id == problem.caused_by_node)
        })
    }

    /// When the problem began, if its alert is open.
    pub fn problem_opened_ns(&self, problem: &Problem) -> Option<i64> {
        let alert = self.record::<Alert>(&alert_key(problem)).filter(|alert| alert.ended_ns.is_none())?;
        Some(alert.problem.as_ref()?.since_ns)
    }

    /// The actions that pause the selected alert targets, so that a swarm that may be a copy of another does not send to the original's
    /// targets.
    pub fn pause_alert_targets(&self, should_pause: impl Fn(&AlertTarget) -> bool) -> Vec<StoreAction> {
        let selected_targets = self.alert_targets().filter(|target| should_pause(target));
        selected_targets
            .map(|target| self.put_record(&target.id, AlertTarget { is_paused: true, ..target.clone() }))
            .collect()
    }
}
