//! Merges the problems of one object that follow from each other, so that one fault is one row and one alert.

use std::collections::{BTreeMap, BTreeSet};

use skep_cluster_api::Problem;
use skep_cluster_model::problem_kind::Kind;
use skep_cluster_model::problem_kind::Kind::*;
use skep_cluster_store::alerts::alert_key;

/// Each chain lists effects before their causes. Other kinds are independent, so one never hides another.
const CHAINS: [&[Kind]; 2] = [
    &[
        ServiceDown,
        ServiceDegraded,
        JobFailed,
        Route,
        Port,
        UpdateFailed,
        UpdateWaiting,
        CrashLoop,
        OutOfMemory,
        ReleaseFailed,
    ],
    &[Tunnel, NodeNetwork],
];

/// The kinds that explain the others of their chain, the most specific first.
const EXPLANATIONS: [Kind; 4] = [OutOfMemory, CrashLoop, Port, NodeNetwork];

/// The chain of a problem's kind, and the position in it.
fn position(problem: &Problem) -> Option<(usize, usize)> {
    let mut chains = CHAINS.iter().enumerate();
    chains.find_map(|(index, chain)| Some((index, chain.iter().position(|kind| kind.name() == problem.kind)?)))
}

/// What the problems of one row have in common: the chain and the object. A route counts as a part of its service.
pub(crate) fn row_of(problem: &Problem) -> Option<(usize, &str)> {
    let owner = if problem.service_id.is_empty() { &problem.object_id } else { &problem.service_id };
    Some((position(problem)?.0, owner))
}

/// Keeps the worst effect of each object, with the cause and the remedy that explain it. A problem that becomes worse is thus a new one.
/// Silenced problems merge only with each other.
pub fn merge(problems: Vec<Problem>) -> Vec<Problem> {
    let mut groups = BTreeMap::<_, Vec<(usize, usize)>>::new();
    for (index, problem) in problems.iter().enumerate() {
        if let Some((_, rank)) = position(problem) {
            groups.entry((row_of(problem), problem.is_silenced)).or_default().push((rank, index));
        }
    }
    let groups = Vec::from_iter(groups.into_values());
    let mut slots = Vec::from_iter(problems.into_iter().map(Some));
    for mut group in groups {
        group.sort_unstable();
        let members = Vec::from_iter(group.iter().filter_map(|(_, index)| slots[*index].take()));
        slots[group[0].1] = combine(&members);
    }
    slots.into_iter().flatten().collect()
}

/// Returns the problems that may open an alert, and the keys of the alerts that must not end. Crashes and kills are still listed some time
/// after their repair, so they continue the alert that their service has instead of opening another.
pub fn merge_for_alerts<'a>(
    problems: &[Problem],
    open_alerts: impl Iterator<Item = &'a Problem>,
) -> (Vec<Problem>, BTreeSet<String>) {
    let (mut merged, mut continued) = (merge(problems.to_vec()), BTreeSet::from_iter(problems.iter().map(alert_key)));
    let lingers = |problem: &Problem| [CrashLoop, OutOfMemory].iter().any(|kind| kind.name() == problem.kind);
    for alert in open_alerts.filter(|alert| position(alert).is_some()) {
        let follows =
            |it: &mut Problem| lingers(it) && it.service_id == alert.service_id && position(it) > position(alert);
        if merged.extract_if(.., follows).count() > 0 {
            continued.insert(alert_key(alert));
        }
    }
    (merged, continued)
}

/// Gives the first problem the explanation of another, unless a node explains it.
fn combine(members: &[Problem]) -> Option<Problem> {
    let first = members.first()?;
    let explanation = EXPLANATIONS.iter().find_map(|kind| members.iter().find(|member| member.kind == kind.name()));
    let Problem { cause, remedy, rollback_to, task_id, .. } =
        explanation.filter(|_| first.caused_by_node.is_empty()).unwrap_or(first).clone();
    Some(Problem { cause, remedy, rollback_to, task_id, ..first.clone() })
}
