//! Decides what is wrong with the swarm. `skep status`, the dashboard, `skep ui`, the metrics and the alerts show this one list.
//!
//! `evaluate` computes the list of problems without I/O, from the swarm state, the current time and the health reports that `Monitor`
//! collects in the leader's memory. `docs/reference/problems.md` documents when each kind of problem is raised and cleared.

mod backups;
mod certificates;
mod evaluation;
mod failures;
mod jobs;
pub mod managers;
pub mod merge;
mod monitor;
mod nodes;
mod ports;
pub mod probes;
mod remedy;
mod replicas;
mod requests;
mod routes;
mod services;
mod subject;
mod summary;
mod updates;

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_cluster_model::problem_kind::Kind;
use skep_cluster_model::{Node, NodeId, ServiceId};
use skep_cluster_store::View;
use skep_common::duration::SECOND_NS;
use skep_routes::Resolved;

pub use self::evaluation::Evaluation;
use self::evaluation::Object;
pub use self::managers::no_leader;
pub(crate) use self::merge::row_of;
pub use self::merge::{merge, merge_for_alerts};
pub use self::monitor::Monitor;
use crate::status::node_reports::NodeReport;
use crate::volumes::inventory::Inventory;

/// How late a start, a stop or a run may be before it is a problem.
const OVERDUE_NS: i64 = 180 * skep_common::duration::SECOND_NS;

/// What the leader knows of nodes, managers and routes. It is only in its memory.
#[derive(Debug, Clone, Default)]
pub struct Reports {
    pub nodes: BTreeMap<NodeId, Arc<NodeReport>>,
    pub inventory: Inventory,
    /// The status of each manager that is a Raft voter.
    pub managers: BTreeMap<NodeId, managers::ManagerReport>,
    /// The leader cannot write its log, so the view may be out of date.
    pub is_store_frozen: bool,
    /// The HTTP routes resolved from the current swarm state.
    pub routes: Arc<Resolved>,
    pub probes: BTreeMap<ServiceId, Arc<probes::Probe>>,
    pub failures: failures::FailureLog,
}

/// The inputs from which the swarm's problems are evaluated.
#[derive(Clone, Copy)]
struct Context<'a> {
    view: &'a View,
    reports: &'a Reports,
    now_ns: i64,
}

impl Context<'_> {
    /// The time since `time_ns`, as an absolute value. A future time comes from a wrong clock, so it is treated like a past one.
    fn age_ns(self, time_ns: i64) -> i64 {
        self.now_ns.saturating_sub(time_ns).saturating_abs()
    }
}

/// Lists the swarm's problems. `since_ns` is 0 where the inputs do not say when a problem began.
pub fn evaluate(view: &View, reports: &Reports, now_ns: i64) -> Evaluation {
    let (context, mut evaluation) = (Context { view, reports, now_ns }, Evaluation::default());
    managers::check(context, &mut evaluation);
    nodes::check(context, &mut evaluation);
    services::check(context, &mut evaluation);
    updates::check_releases(context, &mut evaluation);
    backups::check(context, &mut evaluation);
    // The route check uses the service states computed above.
    routes::check(context, &mut evaluation);
    evaluation.blame_outages(view);
    certificates::check(context, &mut evaluation);
    check_alert_targets(context, &mut evaluation);
    check_full_reports(context, &mut evaluation);
    evaluation.finish()
}

/// What a node has left out of a full report has not ended.
fn check_full_reports(context: Context<'_>, evaluation: &mut Evaluation) {
    let is_full = |node: &&Node| context.reports.nodes.get(&node.id).is_some_and(|report| report.is_full());
    let nodes = list_names(context.members().filter(is_full).map(Node::hostname));
    if !nodes.is_empty() {
        [Kind::Port, Kind::OutOfMemory].into_iter().for_each(|kind| evaluation.mark_kind_unknown(kind));
        evaluation.add_unchecked(&format!("more tasks may fail on {nodes} than a report can list"));
    }
}

fn check_alert_targets(context: Context<'_>, evaluation: &mut Evaluation) {
    for target in context.view.alert_targets() {
        let (name, affected_object) = (&target.name, Object::new("alert-target", &target.id, &target.name));
        if target.is_paused {
            let cause = "it is paused, because this swarm was restored or recovered and may be a copy";
            let remedy = format!("make sure that the original is gone, and run `skep alert target resume {name}`");
            evaluation.add(Kind::AlertTarget, affected_object, cause, remedy);
        } else if !target.error.is_empty() {
            let remedy = format!("check the receiver and the URL in its secret, then run `skep alert test {name}`");
            evaluation.add(Kind::AlertTarget, affected_object, &target.error, remedy);
        }
    }
}

/// A rounded duration, such as "3 minutes".
fn describe_duration(duration_ns: i64) -> String {
    skep_common::human::duration(duration_ns.saturating_abs() / SECOND_NS).to_lowercase()
}

/// The first few names, and the number of the others.
fn list_names<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    const NAMES_MAX: usize = 5;
    let mut names = Vec::from_iter(names);
    names.sort_unstable();
    names.dedup();
    match names.split_at_checked(NAMES_MAX) {
        Some((shown_names, omitted_names)) if !omitted_names.is_empty() => {
            format!("{} and {} more", shown_names.join(", "), omitted_names.len())
        }
        _ => names.join(", "),
    }
}
