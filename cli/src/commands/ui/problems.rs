//! Presents the leader's list of problems in the terminal UI.

use std::collections::{BTreeMap, BTreeSet};

use skep_engine::swarm::status::{GetStatusResponse, Problem, ServiceSummary};

use super::view::{Row, Tone};

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Problems {
    is_loaded: bool,
    list: Vec<Problem>,
    unchecked: Vec<String>,
    services: BTreeMap<String, ServiceSummary>,
    /// The index of the first problem of each service and node, by its ID.
    first: BTreeMap<String, usize>,
    stacks: BTreeSet<String>,
}

impl Problems {
    pub(super) fn new(status: Result<GetStatusResponse, String>) -> Self {
        let GetStatusResponse { problems, unchecked: skipped_checks, services, .. } =
            status.unwrap_or_else(|error| GetStatusResponse { unchecked: vec![error], ..GetStatusResponse::default() });
        let owner_id_of =
            |it: &Problem| if it.object_type == "node" { it.node_id.clone() } else { it.service_id.clone() };
        let first_index_by_owner =
            problems.iter().enumerate().rev().map(|(index, problem)| (owner_id_of(problem), index)).collect();
        let affected_stacks = problems.iter().map(|problem| problem.stack.clone()).collect();
        Self {
            is_loaded: true,
            list: problems,
            unchecked: skipped_checks,
            services,
            first: first_index_by_owner,
            stacks: affected_stacks,
        }
    }

    /// The first problem of a service or a node.
    pub(super) fn first_of(&self, object_id: &str) -> Option<&Problem> {
        self.list.get(*self.first.get(object_id)?)
    }

    pub(super) fn affects_stack(&self, name: &str) -> bool {
        self.stacks.contains(name)
    }

    /// The kind of a service's first problem, or else its state.
    pub(super) fn service_state(&self, id: &str) -> (Tone, &str) {
        match (self.first_of(id), self.services.get(id).map_or("", |summary| &summary.state)) {
            (Some(problem), _) => (Tone::Bad, &problem.kind),
            (None, state @ ("starting" | "updating")) => (Tone::Busy, state),
            (None, state) => (Tone::Usual, state),
        }
    }

    /// Returns a service's state with its reason; empty if there is no reason.
    pub(super) fn describe_service(&self, id: &str) -> String {
        let reason = self.first_of(id).map(|problem| &problem.cause).or(self.services.get(id).map(|it| &it.detail));
        reason.filter(|it| !it.is_empty()).map(|it| format!("{}: {it}", self.service_state(id).1)).unwrap_or_default()
    }

    /// The summary shown on the other tabs to point the user to the problem list.
    pub(super) fn headline(&self) -> String {
        match self.list.len() {
            0 if self.unchecked.is_empty() => String::new(),
            0 => "not everything is checked, press 7".to_owned(),
            1 => "the swarm has 1 problem, press 7".to_owned(),
            count => format!("the swarm has {count} problems, press 7"),
        }
    }

    pub(super) fn list_remark(&self) -> &'static str {
        match (self.is_loaded, self.list.is_empty()) {
            (false, _) => "waiting for the leader",
            (true, false) => "Enter shows the remedy",
            (true, true) => "",
        }
    }

    pub(super) fn rows(&self) -> Vec<Row> {
        let problem_rows = self.list.iter().map(|problem| {
            let cause = format!("{}{}", if problem.is_silenced { "(silenced) " } else { "" }, problem.cause);
            let cells = vec![problem.kind.clone(), problem.object.clone(), cause];
            Row { id: row_id(problem), name: problem.object.clone(), tone: Tone::Bad, cells }
        });
        let unchecked_rows = self.unchecked.iter().map(|message| {
            let cells = vec!["not checked".to_owned(), String::new(), message.clone()];
            Row { id: message.clone(), name: String::new(), tone: Tone::Busy, cells }
        });
        problem_rows.chain(unchecked_rows).collect()
    }

    /// The full text of a row in the problems view, including the problem's cause and remedy.
    pub(super) fn explain(&self, selected_row_id: &str) -> Option<String> {
        let problem = self.list.iter().find(|problem| row_id(problem) == selected_row_id);
        let text = problem.map(|it| format!("{}: {}. What to do: {}", it.object, it.cause, it.remedy));
        text.or_else(|| self.unchecked.iter().find(|message| *message == selected_row_id).cloned())
    }
}

fn row_id(problem: &Problem) -> String {
    format!("{}/{}", problem.kind, problem.object_id)
}
