//! Scheduler filters: which nodes are eligible for a task. [`super::reasons`] explains why none is.

use super::neighbours::{Demands, Neighbours};
use super::nodes::NodeInfo;
use crate::model::constraints::{Constraint, accepted, architecture};
use crate::model::{Platform, PortProtocol, Resources, ServiceId, Task};
use crate::store::left_out;

/// The reasons to refuse a node, in the order in which they are looked at.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Refusal {
    /// Down, paused or drained.
    NotReady,
    /// Reservations exceed what is left.
    Resources,
    /// A constraint is not met, on the node or on its other tasks.
    Constraint,
    /// A device is not there by its name.
    Device,
    /// Not the image's architecture or operating system.
    Platform,
    /// Its agent is of a release that would leave out a part of the task.
    Release,
    /// A host-mode port is taken.
    HostPort,
    /// `max_replicas_per_node` is reached.
    MaxReplicas,
}

const REFUSALS: [Refusal; 8] = [
    Refusal::NotReady,
    Refusal::Resources,
    Refusal::Constraint,
    Refusal::Device,
    Refusal::Platform,
    Refusal::Release,
    Refusal::HostPort,
    Refusal::MaxReplicas,
];

/// What all tasks of one service version ask of a node.
#[derive(Debug)]
pub(super) struct Filter {
    pub service: ServiceId,
    pub reserved: Resources,
    pub constraints: Vec<Constraint>,
    pub neighbours: Vec<Neighbours>,
    pub devices: Vec<String>,
    pub platforms: Vec<Platform>,
    /// By the level of an agent, what it would leave out.
    pub left_out: Vec<Option<String>>,
    pub host_ports: Vec<(PortProtocol, u32)>,
    pub max_replicas: usize,
}

impl Filter {
    /// The requirements of `task`.
    pub(super) fn new(task: &Task, demands: &Demands<'_>) -> Self {
        let placement = &task.spec.placement;
        let constraints = accepted(&placement.constraints);
        let devices = task.spec.container.devices.iter().filter(|device| device.is_named());
        Self {
            service: task.service_id.clone(),
            reserved: task.spec.resources.reservations.clone(),
            neighbours: demands.of(task, &constraints),
            constraints,
            devices: devices.map(|device| device.source.clone()).collect(),
            platforms: placement.platforms.clone(),
            left_out: left_out(&task.spec),
            host_ports: task.host_ports().collect(),
            max_replicas: usize::try_from(placement.max_replicas_per_node).unwrap_or(usize::MAX),
        }
    }

    /// The first reason against `info`, if any.
    pub(super) fn refuse(&self, info: &NodeInfo) -> Option<Refusal> {
        let refused = |refusal: &Refusal| match refusal {
            Refusal::NotReady => !info.is_ready(),
            Refusal::Resources => info.available.short_of(&self.reserved).next().is_some(),
            Refusal::Constraint => self.unmet(info).next().is_some(),
            Refusal::Device => self.missing(info).next().is_some(),
            Refusal::Platform => !self.runs_on(info),
            Refusal::Release => self.unknown(info).is_some(),
            Refusal::HostPort => self.host_ports.iter().any(|p| info.host_ports.contains(p)),
            Refusal::MaxReplicas => self.max_replicas > 0 && info.at_most_of(&self.service) >= self.max_replicas,
        };
        REFUSALS.into_iter().find(refused)
    }

    /// The constraints that the node does not meet, as they were written.
    pub(super) fn unmet<'a>(&'a self, info: &'a NodeInfo) -> impl Iterator<Item = &'a str> {
        let of_node = self.constraints.iter().filter(|c| !c.matches(&info.node)).map(Constraint::text);
        let differs = |n: &&Neighbours| match n.wanted {
            true => !info.has_any_of(&n.services),
            false => n.services.iter().any(|service| info.at_most_of(service) > 0),
        };
        of_node.chain(self.neighbours.iter().filter(differs).map(|n| n.text.as_str()))
    }

    /// Whether services that the task must share a node with have left it, or services that it must avoid have arrived.
    pub(super) fn is_estranged(&self, info: &NodeInfo) -> bool {
        let mut of_others = self.neighbours.iter().filter(|n| !n.services.contains(&self.service));
        of_others.any(|n| info.has_any_of(&n.services) != n.wanted)
    }

    /// The devices that the node does not have.
    pub(super) fn missing<'a>(&'a self, info: &'a NodeInfo) -> impl Iterator<Item = &'a str> {
        self.devices.iter().map(String::as_str).filter(|name| !info.node.has_device(name))
    }

    /// The first part of the task that the node's agent does not know.
    pub(super) fn unknown(&self, info: &NodeInfo) -> Option<&str> {
        let level = usize::try_from(info.node.description.as_ref()?.level).ok()?;
        self.left_out.get(level)?.as_deref()
    }

    fn runs_on(&self, info: &NodeInfo) -> bool {
        let Some(node) = info.node.platform() else { return true };
        let same = |a: &str, b: &str| a.is_empty() || b.is_empty() || a.eq_ignore_ascii_case(b);
        self.platforms.is_empty()
            || self.platforms.iter().any(|p| {
                same(&p.os, &node.os) && same(&architecture(&p.architecture), &architecture(&node.architecture))
            })
    }
}
