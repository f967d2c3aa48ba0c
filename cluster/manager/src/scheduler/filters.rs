//! Scheduler filters: which nodes are eligible for a task. [`super::reasons`] explains why none is.

use skep_cluster_model::constraints::{Constraint, normalize_architecture, parse_stored_constraints};
use skep_cluster_model::{Platform, PortProtocol, Resources, ServiceId, Task};
use skep_cluster_store::field_unknown_to_previous_agents;

use super::neighbours::{AffinityConstraint, AffinityRules};
use super::nodes::NodeInfo;
use crate::volumes::inventory::Limits;

/// The reasons to reject a node, in the order in which they are checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RejectReason {
    /// The node is down, paused or drained.
    NotReady,
    /// The reservations exceed the node's free resources.
    Resources,
    /// The node fails a placement constraint, either on its own attributes or on which other services it runs.
    Constraint,
    /// A named device is missing.
    Device,
    /// The node's architecture or operating system does not match the image.
    Platform,
    /// The node's agent release does not support a feature of the task.
    Release,
    /// A host-mode port is taken.
    HostPort,
    /// `max_replicas_per_node` is reached.
    MaxReplicas,
    /// The task would not find its files there, or could not share them or have them to itself.
    Data,
}

const REJECT_REASONS: [RejectReason; 9] = [
    RejectReason::NotReady,
    RejectReason::Resources,
    RejectReason::Constraint,
    RejectReason::Device,
    RejectReason::Platform,
    RejectReason::Release,
    RejectReason::HostPort,
    RejectReason::MaxReplicas,
    RejectReason::Data,
];

/// The node requirements shared by all tasks of one service version.
#[derive(Debug)]
pub(super) struct Filter {
    pub service: ServiceId,
    pub reserved: Resources,
    pub constraints: Vec<Constraint>,
    pub neighbours: Vec<AffinityConstraint>,
    pub devices: Vec<String>,
    pub platforms: Vec<Platform>,
    /// Indexed by a node agent's feature level: the name of a task spec field that agents of that level do not support. Agents of
    /// later levels can run the task.
    pub left_out: Option<String>,
    pub host_ports: Vec<(PortProtocol, u32)>,
    pub max_replicas: usize,
    /// Empty for a task that is tied to a node.
    pub data: Limits,
}

impl Filter {
    /// Builds the node filter from the placement requirements of `task`.
    pub(super) fn new(task: &Task, affinity_rules: &AffinityRules<'_>) -> Self {
        let placement = &task.spec.placement;
        let constraints = parse_stored_constraints(&placement.constraints);
        let devices = task.spec.container.devices.iter().filter(|device| device.is_named());
        Self {
            service: task.service_id.clone(),
            reserved: task.spec.resources.reservations.clone(),
            neighbours: affinity_rules.constraints_for(task, &constraints),
            constraints,
            devices: devices.map(|device| device.source.clone()).collect(),
            platforms: placement.platforms.clone(),
            left_out: field_unknown_to_previous_agents(&task.spec),
            host_ports: task.host_ports().collect(),
            max_replicas: usize::try_from(placement.max_replicas_per_node).unwrap_or(usize::MAX),
            data: Limits::default(),
        }
    }

    /// The first reason to reject the node `info`, if any.
    pub(super) fn reject_reason(&self, info: &NodeInfo) -> Option<RejectReason> {
        let reason_applies = |reason: &RejectReason| match reason {
            RejectReason::NotReady => !info.is_ready(),
            RejectReason::Resources => info.available.find_resource_shortages(&self.reserved).next().is_some(),
            RejectReason::Constraint => self.unmet_constraints(info).next().is_some(),
            RejectReason::Device => self.missing_devices(info).next().is_some(),
            RejectReason::Platform => !self.matches_platform(info),
            RejectReason::Release => self.unsupported_feature(info).is_some(),
            RejectReason::HostPort => self.host_ports.iter().any(|p| info.host_ports.contains(p)),
            RejectReason::Data => self.data_obstacle(info).is_some(),
            RejectReason::MaxReplicas => {
                self.max_replicas > 0 && info.tasks_including_leaving(&self.service) >= self.max_replicas
            }
        };
        REJECT_REASONS.into_iter().find(reason_applies)
    }

    /// The constraints that the node does not meet, as they were written.
    pub(super) fn unmet_constraints<'a>(&'a self, info: &'a NodeInfo) -> impl Iterator<Item = &'a str> {
        let unmet_node_constraints = self.constraints.iter().filter(|c| !c.matches(&info.node)).map(Constraint::text);
        let is_rule_violated = |affinity_rule: &&AffinityConstraint| match affinity_rule.is_affinity {
            true => !info.runs_any_service_of(&affinity_rule.services),
            false => affinity_rule.services.iter().any(|service| info.tasks_including_leaving(service) > 0),
        };
        unmet_node_constraints
            .chain(self.neighbours.iter().filter(is_rule_violated).map(|affinity_rule| affinity_rule.text.as_str()))
    }

    /// Whether services that the task must share a node with have left it, or services that it must avoid have arrived.
    pub(super) fn violates_affinity(&self, info: &NodeInfo) -> bool {
        let mut other_service_rules =
            self.neighbours.iter().filter(|affinity_rule| !affinity_rule.services.contains(&self.service));
        other_service_rules
            .any(|affinity_rule| info.runs_any_service_of(&affinity_rule.services) != affinity_rule.is_affinity)
    }

    /// Why the task's volumes rule the node out.
    pub(super) fn data_obstacle(&self, info: &NodeInfo) -> Option<&str> {
        let has_replica =
            || self.data.one_per_node.as_ref().filter(|_| info.tasks_including_leaving(&self.service) > 0);
        self.data.excluded.get(&info.node.id).or_else(has_replica).map(String::as_str)
    }

    /// The devices that the node does not have.
    pub(super) fn missing_devices<'a>(&'a self, info: &'a NodeInfo) -> impl Iterator<Item = &'a str> {
        self.devices.iter().map(String::as_str).filter(|name| !info.node.has_device(name))
    }

    /// The first feature of the task that the node's agent does not support.
    pub(super) fn unsupported_feature(&self, info: &NodeInfo) -> Option<&str> {
        let level = info.node.description.as_ref()?.level;
        self.left_out.as_deref().filter(|_| level < skep_cluster_model::version::LEVEL)
    }

    fn matches_platform(&self, info: &NodeInfo) -> bool {
        let Some(node) = info.node.platform() else { return true };
        let is_compatible = |left_name: &str, right_name: &str| {
            left_name.is_empty() || right_name.is_empty() || left_name.eq_ignore_ascii_case(right_name)
        };
        self.platforms.is_empty()
            || self.platforms.iter().any(|p| {
                is_compatible(&p.os, &node.os)
                    && is_compatible(
                        &normalize_architecture(&p.architecture),
                        &normalize_architecture(&node.architecture),
                    )
            })
    }
}
