//! Incremental updates of the shared firewall rules for one container, so that connecting or disconnecting it costs the
//! same however many others exist.
//!
//! For most containers, the update only adds or removes a few elements of the anti-spoofing nftables sets. A property test checks that the
//! result equals a full recomputation of the rules. There is one exception: another container may have requested the MAC address derived
//! from this container's IP address. After this container disconnects, that MAC address can be spoofed until the agent's next
//! reconciliation.

use std::sync::Arc;

use super::add_antispoof_rules;
use super::sandbox::outer_veth_namespace;
use crate::model::op::Op;
use crate::model::{NetnsId, Plan};
use crate::state::{SandboxRecord, State};

/// Two versions of the anti-spoofing firewall rules: with one particular container disconnected, and with it connected. Their difference is
/// the incremental update for that container.
pub(crate) struct ContainerRules {
    without: Plan,
    with: Plan,
}

impl ContainerRules {
    /// Computes the anti-spoofing rules for the container `record`. Returns `None` if connecting it would also change other shared rules.
    /// Other containers are taken from `other_sandboxes` instead of `state`, and are read only until one is found on each of this
    /// container's bridges.
    pub(crate) fn for_container(
        state: &State,
        record: &Arc<SandboxRecord>,
        other_sandboxes: impl Iterator<Item = Arc<SandboxRecord>>,
    ) -> Option<Self> {
        let has_custom_mac = record.intent.endpoints.iter().any(|endpoint| endpoint.mac.is_some());
        if !record.first || !record.intent.ports.is_empty() || has_custom_mac || serves_mesh_clients(state, record) {
            return None;
        }
        let mut minimal_state = state.without_containers();
        let mut other_sandboxes = other_sandboxes.filter(|other_sandbox| other_sandbox.intent.id != record.intent.id);
        for endpoint in record.sandbox.endpoints.iter().filter(|endpoint| !endpoint.overlay) {
            // A bridge's rules are created with its first container.
            let network = state.networks.get(&endpoint.network).filter(|network| network.is_bridged())?;
            while !minimal_state.is_network_in_use(network) {
                let other_sandbox = other_sandboxes.next()?;
                if other_sandbox
                    .sandbox
                    .endpoints
                    .iter()
                    .any(|other_endpoint| other_endpoint.network == endpoint.network)
                {
                    minimal_state.sandboxes.insert(other_sandbox.intent.id.clone(), other_sandbox);
                }
            }
        }
        let plan_without_container = antispoof_plan(&minimal_state, record);
        minimal_state.sandboxes.insert(record.intent.id.clone(), Arc::clone(record));
        Some(Self { without: plan_without_container, with: antispoof_plan(&minimal_state, record) })
    }

    /// The operations that add the container's rules.
    pub(crate) fn ops_to_add_container(&self) -> Vec<Op> {
        firewall_delta_ops(&self.without, &self.with)
    }

    /// The operations that remove the container's rules.
    pub(crate) fn ops_to_remove_container(&self) -> Vec<Op> {
        firewall_delta_ops(&self.with, &self.without)
    }
}

/// Whether the host may forward mesh clients directly to this container.
fn serves_mesh_clients(state: &State, record: &SandboxRecord) -> bool {
    state
        .node
        .as_ref()
        .is_some_and(|node| node.ingress_endpoint(record).is_some_and(|endpoint| node.is_endpoint_serving(endpoint)))
}

/// The anti-spoofing rules of the bridges that a container is on.
fn antispoof_plan(state: &State, record: &SandboxRecord) -> Plan {
    let mut plan = Plan::default();
    for endpoint in &record.sandbox.endpoints {
        plan.namespace_mut(&outer_veth_namespace(state, endpoint));
    }
    add_antispoof_rules(state, &mut plan);
    plan
}

fn firewall_delta_ops(old_plan: &Plan, new_plan: &Plan) -> Vec<Op> {
    let ruleset_of = |plan: &Plan, netns| plan.namespaces.get(netns)?.guard.as_ref()?.ruleset.clone();
    let delta_op = |netns| {
        let (old_ruleset, ruleset) = ruleset_of(old_plan, netns).zip(ruleset_of(new_plan, netns))?;
        Some(Op::AmendFirewall { netns: NetnsId::clone(netns), before: old_ruleset, ruleset, digest: None })
    };
    new_plan.namespaces.keys().filter_map(delta_op).collect()
}
