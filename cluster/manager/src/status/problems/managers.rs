//! Problems of the managers: the quorum, and members that take no part in it.

use skep_cluster_api::Problem;
use skep_cluster_model::problem_kind::Kind;

use super::{Context, Evaluation, Object, list_names};

/// What the leader knows about a manager that is a Raft voter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ManagerReport {
    Working,
    /// The manager has not had time to respond to this leader.
    Pending,
    Unreachable,
    /// The manager cannot write to its storage, for this reason.
    CannotWrite(String),
}

/// The problem to show when no leader answers, given the error that says so.
pub fn no_leader(error: &str) -> Problem {
    let remedy = "start the other managers, or restore the network between them; `skep info` on each shows its state";
    Object::swarm().problem(Kind::Quorum, error, remedy)
}

pub(super) fn check(context: Context<'_>, evaluation: &mut Evaluation) {
    let (view, managers) = (context.view, &context.reports.managers);
    if context.reports.is_store_frozen {
        evaluation
            .add_unchecked("the leader cannot store changes, so the states of tasks and nodes may be out of date");
    }
    let mut failed_managers = Vec::new();
    for (id, report) in managers {
        let name = view.node_name(id);
        let (cause, remedy) = match report {
            ManagerReport::Working => continue,
            ManagerReport::Pending => {
                evaluation.mark_unknown(Kind::ManagerFailed, id);
                evaluation.mark_unknown(Kind::Quorum, Object::swarm().id);
                evaluation.add_pending(&format!("manager {name} has not answered the new leader yet"));
                continue;
            }
            ManagerReport::Unreachable => (
                "the leader cannot reach this manager".to_owned(),
                format!("restore its connection to the other managers; `skep swarm check` on {name} shows what fails"),
            ),
            ManagerReport::CannotWrite(reason) => {
                (format!("it cannot store the swarm's state: {reason}"), format!("check the disk of {name}"))
            }
        };
        failed_managers.push(id);
        if let Some(node) = view.node(id).filter(|node| !node.is_down()) {
            evaluation.add(Kind::ManagerFailed, Object::node(node), cause, remedy);
        } else {
            evaluation.mark_unknown(Kind::ManagerFailed, id);
        }
    }
    let (working_count, quorum_size) = (managers.len() - failed_managers.len(), managers.len() / 2 + 1);
    if !failed_managers.is_empty() && working_count <= quorum_size {
        let consequence_text = if working_count < quorum_size || context.reports.is_store_frozen {
            "the swarm cannot be changed"
        } else {
            "one more failure loses the quorum"
        };
        let cause = format!("only {working_count} of {} managers work, so {consequence_text}", managers.len());
        let names = list_names(failed_managers.iter().map(|id| view.node_name(id)));
        let remedy = if managers.values().any(|report| *report == ManagerReport::Unreachable) {
            format!(
                "bring back {names}; `skep node rm` and `skep node promote` replace a manager that is gone for good"
            )
        } else {
            format!("check the disk of {names}")
        };
        let origin = if let [only] = failed_managers[..] { only.to_string() } else { String::new() };
        evaluation.add(Kind::Quorum, Object::swarm(), cause, remedy).caused_by_node = origin;
    }
}
