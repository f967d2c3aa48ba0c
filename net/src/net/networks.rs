//! Creates and removes local networks, including their links in the kernel.
//!
//! Used by `network create` and `network rm`. Invariant: a network that is removed or reconfigured has no endpoints.

use skep_common::files::remove_replaced;

use crate::error::{Error, Result};
use crate::host::firewalld;
use crate::model::names;
use crate::model::network::NetworkDefinition;
use crate::model::{NetnsId, Plan, Scope};
use crate::net::Net;
use crate::plan;
use crate::reconcile::linux::Linux;
use crate::reconcile::{apply, diff, observe};
use crate::state::State;
use crate::state::store::NetworkSpec;

impl Net {
    /// Creates a local network. One named `bridge` with a subnet, IPv6 or options replaces the default bridge.
    ///
    /// # Errors
    /// As [`crate::NetworkStore::create`], or [`Error::NetworkInUse`] if the default bridge is to be replaced while containers use it.
    pub fn create_network(&self, spec: &NetworkSpec) -> Result<NetworkDefinition> {
        if !spec.is_for_default_bridge() {
            return self.networks.create(spec);
        }
        self.in_host_netns(|| {
            let _lock = self.paths.acquire_lock()?;
            let network_state = self.load_state()?;
            self.networks.replace_default_bridge(spec, |previous_bridge| {
                require_network_unused(&network_state, previous_bridge)?;
                self.remove_host_link(&network_state, &plan::bridge_name(previous_bridge))
            })
        })
    }

    /// Removes a local network, by name, ID or prefix, with its Linux bridge. Returns its definition.
    ///
    /// # Errors
    /// [`Error::NetworkPredefined`] for a built-in network, [`Error::NetworkInUse`] if the network is still in use, or
    /// [`Error::NetworkNotFound`] if no network matches `name`.
    pub fn remove_network(&self, name: &str) -> Result<NetworkDefinition> {
        self.remove_network_unless_needed(name, |_| None)
    }

    /// Like [`Self::remove_network`], but keeps the network if `find_container` names a disconnected container that needs it. That
    /// function runs with the network lock held, so that no container connects or disconnects meanwhile.
    ///
    /// # Errors
    /// The same errors as [`Self::remove_network`].
    pub fn remove_network_unless_needed(
        &self,
        name: &str,
        find_container: impl FnOnce(&NetworkDefinition) -> Option<String> + Send,
    ) -> Result<NetworkDefinition> {
        self.in_host_netns(|| self.remove_network_in_current_netns(name, find_container))
    }

    fn remove_network_in_current_netns(
        &self,
        name: &str,
        find_container: impl FnOnce(&NetworkDefinition) -> Option<String>,
    ) -> Result<NetworkDefinition> {
        let lock = self.paths.acquire_lock()?;
        let mut state = self.load_state()?;
        let definition = self.networks.get(name)?;
        if definition.is_predefined() {
            return Err(Error::NetworkPredefined { name: definition.name, verb: "removed" });
        }
        if let Some(dependent_network) =
            state.networks.values().find(|other| other.config_from.as_ref() == Some(&definition.name))
        {
            let dependent_description = format!("network {}", dependent_network.name);
            return Err(Error::NetworkInUse { name: definition.name, users: dependent_description });
        }
        require_network_unused(&state, &definition)?;
        if let Some(container) = find_container(&definition) {
            return Err(Error::NetworkInUse { name: definition.name, users: container });
        }
        state.networks.remove(&definition.id);
        if let Some(link) = host_link_to_remove(&state, &definition) {
            self.remove_host_link(&state, &link)?;
        }
        self.networks.delete_definition(&definition.id)?;
        remove_replaced(&self.paths.dns_records(&definition.id))?;
        drop(lock);
        // Leave a bridge with a user-chosen name in its firewalld zone. The name may be reused, and the user may have chosen the zone too.
        if let Some(bridge) =
            definition.bridge.as_ref().filter(|name| **name == names::bridge_link_name(&definition.id))
        {
            firewalld::remove_bridge_from_zone(bridge);
        }
        Ok(definition)
    }

    /// Removes the bridges and VLAN links of all local networks from the host, and takes the bridges out of firewalld's zone. The
    /// networks stay defined, and get their links back when a container joins. No container may be running.
    ///
    /// # Errors
    /// [`Error::NetworkInUse`] if a container is still connected. Also fails if the kernel rejects a removal.
    pub fn remove_host_links(&self) -> Result<()> {
        let lock = self.paths.acquire_lock()?;
        let mut state = self.load_state()?;
        state.networks.values().try_for_each(|network| require_network_unused(&state, network))?;
        let networks: Vec<NetworkDefinition> = std::mem::take(&mut state.networks).into_values().collect();
        for link in networks.iter().filter_map(|network| host_link_to_remove(&state, network)) {
            self.remove_host_link(&state, &link)?;
        }
        drop(lock);
        let bridges = networks.iter().filter(|network| network.is_bridged()).map(plan::bridge_name);
        bridges
            .chain([names::GATEWAY_BRIDGE.to_owned()])
            .for_each(|bridge| firewalld::remove_bridge_from_zone(&bridge));
        Ok(())
    }

    /// Removes a local network's link from the host.
    pub(crate) fn remove_host_link(&self, network_state: &State, link: &str) -> Result<()> {
        let (mut desired_plan, mut scope) = (Plan::default(), Scope::new());
        plan::add_link_to_scope(&mut scope, &NetnsId::Host, link);
        self.plan_shared_firewall_rules(network_state, &mut desired_plan, &mut scope);
        let mut kernel_handle = Linux::new(&self.paths);
        let observed_state = observe::observe_kernel_state(&mut kernel_handle, &scope, &desired_plan, Plan::default())?;
        apply::execute_best_effort(&mut kernel_handle, &diff::diff(&observed_state, &desired_plan))?;
        self.allow_bridge_forwarding(network_state, &mut kernel_handle);
        Ok(())
    }
}

fn require_network_unused(state: &State, network: &NetworkDefinition) -> Result<()> {
    if network.config_only || !state.is_network_in_use(network) {
        return Ok(());
    }
    let records = state.sandbox_records();
    let connected_records =
        records.filter(|record| record.sandbox.endpoints.iter().any(|endpoint| endpoint.network == network.id));
    let mut sandbox_names: Vec<&str> = connected_records.map(|record| record.intent.name.as_str()).collect();
    if sandbox_names.is_empty() {
        sandbox_names.push(names::INGRESS_SANDBOX);
    }
    Err(Error::NetworkInUse { name: network.name.clone(), users: sandbox_names.join(", ") })
}

/// The host link to remove with a network that has left the state: its bridge, or a VLAN link that no other network
/// uses.
fn host_link_to_remove(state: &State, removed_network: &NetworkDefinition) -> Option<String> {
    let Some(parent) = &removed_network.parent else {
        return removed_network.is_bridged().then(|| plan::bridge_name(removed_network));
    };
    let is_parent_shared =
        state.networks.values().filter_map(|network| network.parent.as_ref()).any(|it| it.link == parent.link);
    removed_network.vlan.as_ref().filter(|_| !is_parent_shared).map(|_| parent.link.clone())
}
