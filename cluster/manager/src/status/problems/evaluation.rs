//! Defines `Evaluation`, the result of checking the swarm for problems, and the methods with which each check records a problem.

use std::collections::{BTreeMap, BTreeSet};

use skep_cluster_api::Problem;
use skep_cluster_model::problem_kind::Kind;
use skep_cluster_model::{Node, Service, ServiceId, Task};
use skep_cluster_store::View;
use skep_cluster_store::releases::STACK_LABEL;

use super::remedy::Remedy;
use super::summary::{Summary, one_line};

#[derive(Debug, Clone, Default)]
pub struct Evaluation {
    /// The problems, sorted by kind and then by object name.
    pub problems: Vec<Problem>,
    /// Messages that describe which checks could not be performed.
    pub unchecked: Vec<String>,
    /// Whether some of the checks listed in `unchecked` were skipped only because their input has not arrived yet and is expected within
    /// seconds.
    pub has_pending_checks: bool,
    pub services: BTreeMap<ServiceId, Summary>,
    /// When each certificate expires, by its type and name.
    pub certificates: BTreeMap<(&'static str, String), i64>,
    /// The problems found so far, by kind and object ID. `finish` moves them to `problems`.
    collected: BTreeMap<(Kind, String), Problem>,
    unknown: BTreeSet<(Kind, String)>,
    unknown_kinds: BTreeSet<Kind>,
}

/// The swarm object, such as a node, service or volume, that a problem concerns.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Object<'a> {
    type_name: &'a str,
    pub id: &'a str,
    name: &'a str,
    stack: &'a str,
    service_id: &'a str,
    node_id: &'a str,
    task_id: &'a str,
}

impl<'a> Object<'a> {
    pub(super) fn new(type_name: &'a str, id: &'a str, name: &'a str) -> Self {
        Self { type_name, id, name, ..Self::default() }
    }

    pub(super) fn swarm() -> Self {
        Self::new("swarm", "swarm", "swarm")
    }

    pub(super) fn stack(name: &'a str) -> Self {
        Self { stack: name, ..Self::new("stack", name, name) }
    }

    pub(super) fn service(service: &'a Service) -> Self {
        Self::new("service", &service.id, service.name()).of_service(Some(service))
    }

    pub(super) fn node(node: &'a Node) -> Self {
        let name = if node.hostname().is_empty() { node.id.as_str() } else { node.hostname() };
        Self::new("node", &node.id, name).on_node(&node.id)
    }

    pub(super) fn of_service(self, service: Option<&'a Service>) -> Self {
        service.map_or(self, |service| Self { stack: stack_of(service), service_id: &service.id, ..self })
    }

    pub(super) fn on_node(self, node_id: &'a str) -> Self {
        Self { node_id, ..self }
    }

    /// Names the task whose log shows the cause. One that has never started has no log.
    pub(super) fn with_log_of(self, task: Option<&'a Task>) -> Self {
        let task = task.filter(|task| task.has_started());
        Self { task_id: task.map_or("", |task| &task.id), ..self }
    }

    pub(super) fn problem(self, kind: Kind, cause: &str, remedy: &str) -> Problem {
        Problem {
            kind: kind.name().to_owned(),
            object_id: self.id.to_owned(),
            object: one_line(self.name),
            object_type: self.type_name.to_owned(),
            cause: one_line(cause),
            remedy: one_line(remedy),
            stack: one_line(self.stack),
            node_id: self.node_id.to_owned(),
            service_id: self.service_id.to_owned(),
            task_id: self.task_id.to_owned(),
            ..Problem::default()
        }
    }
}

/// The name of the service's stack; empty if it is in none.
pub(super) fn stack_of(service: &Service) -> &str {
    service.spec.annotations.labels.get(STACK_LABEL).map_or("", String::as_str)
}

impl Evaluation {
    /// Whether this evaluation lacked the evidence to check for `problem`. If so, its absence does not mean that it has ended.
    pub fn is_unknown(&self, problem: &Problem) -> bool {
        problem.kind.parse().is_ok_and(|kind| {
            // What is unknown of a node is also unknown of its parts.
            let id = if problem.object_type == "node" { &problem.node_id } else { &problem.object_id };
            self.unknown_kinds.contains(&kind) || self.unknown.contains(&(kind, id.clone()))
        })
    }

    pub(super) fn has(&self, kind: Kind, object_id: &str) -> bool {
        self.collected.contains_key(&(kind, object_id.to_owned()))
    }

    /// The services of a stack depend on each other, and most on those that have its data. So while one waits for a node, or one with data
    /// is down, that explains the failures of the others' programs and requests.
    pub(super) fn blame_outages(&mut self, view: &View) {
        let has_data = |problem: &Problem| {
            view.services().get(problem.service_id.as_str()).is_some_and(|it| it.has_volume_affinity())
        };
        let outages = self.collected.values().filter(|it| it.kind == Kind::ServiceDown.name() && !it.stack.is_empty());
        let mut outages = Vec::from_iter(outages.filter(|it| !it.caused_by_node.is_empty() || has_data(it)).cloned());
        outages.sort_by_key(|outage| (outage.caused_by_node.is_empty(), outage.since_ns));
        let is_failure =
            |(kind, _): &(Kind, String)| ![Kind::OutOfMemory, Kind::UpdateFailed, Kind::ReleaseFailed].contains(kind);
        for (_, problem) in self.collected.iter_mut().filter(|(key, it)| is_failure(key) && !it.task_id.is_empty()) {
            let outage = outages.iter().find(|outage| outage.stack == problem.stack);
            let Some(outage) = outage.filter(|outage| outage.service_id != problem.service_id) else { continue };
            problem.cause = one_line(&format!("{}; {} is down", problem.cause, outage.object));
            (problem.remedy, problem.rollback_to) = (outage.remedy.clone(), outage.rollback_to);
            problem.caused_by_node.clone_from(&outage.caused_by_node);
        }
    }

    /// Adds a problem, unless the object has one of this kind already.
    pub(super) fn add(
        &mut self,
        problem_kind: Kind,
        object: Object<'_>,
        cause: impl AsRef<str>,
        remedy: impl Into<Remedy>,
    ) -> &mut Problem {
        let Remedy { text, rollback_to } = remedy.into();
        let entry = self.collected.entry((problem_kind, object.id.to_owned()));
        entry.or_insert_with(|| Problem { rollback_to, ..object.problem(problem_kind, cause.as_ref(), &text) })
    }

    /// Adds a problem, or puts this cause and remedy before those of the one that the object has.
    pub(super) fn extend(&mut self, kind: Kind, object: Object<'_>, cause: &str, remedy: &str) {
        let problem = self.add(kind, object, "", "");
        for (text, first) in [(&mut problem.cause, cause), (&mut problem.remedy, remedy)] {
            *text = one_line(&if text.is_empty() { first.to_owned() } else { format!("{first}; {text}") });
        }
    }

    pub(super) fn mark_kind_unknown(&mut self, kind: Kind) {
        self.unknown_kinds.insert(kind);
    }

    pub(super) fn mark_unknown(&mut self, kind: Kind, object_id: &str) {
        self.unknown.insert((kind, object_id.to_owned()));
    }

    pub(super) fn add_unchecked(&mut self, message: &str) {
        self.unchecked.push(one_line(message));
    }

    pub(super) fn add_pending(&mut self, message: &str) {
        self.add_unchecked(message);
        self.has_pending_checks = true;
    }

    pub(super) fn finish(mut self) -> Self {
        self.unknown.retain(|problem_key| !self.collected.contains_key(problem_key));
        let mut problems = Vec::from_iter(std::mem::take(&mut self.collected));
        problems.sort_by(|((a_kind, _), a), ((b_kind, _), b)| (a_kind, &a.object).cmp(&(b_kind, &b.object)));
        self.problems = problems.into_iter().map(|(_, problem)| problem).collect();
        self
    }
}
