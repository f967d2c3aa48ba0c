//! Repairs the links and rules of running containers after external changes. Without an agent, the next command has to
//! do it.
//!
//! Repairs are triggered in two ways. `connect` checks the host's interfaces whenever it recomputes all shared firewall rules, and
//! `cli/engine` checks the [`HostFingerprint`] on every command. Invariant: a failed repair never fails the operation that the user
//! requested.

use skep_common::error::chain_of;
use skep_common::files::load;

use crate::error::Result;
use crate::host::firewalld;
use crate::kernel::netlink::{NetlinkSocket, Protocol};
use crate::kernel::netns::outside_async_runtime;
use crate::kernel::nft::table;
use crate::model::op::Op;
use crate::model::results::NodeReport;
use crate::model::{Layer, NetnsId, Plan, Scope};
use crate::net::Net;
use crate::plan;
use crate::reconcile::change_tracker::ChangeTracker;
use crate::reconcile::fingerprint;
use crate::reconcile::fingerprint::HostFingerprint;
use crate::reconcile::linux::Linux;
use crate::reconcile::{diff, observe};
use crate::state::{SandboxRecord, State};

impl Net {
    /// Restores the rules of running containers after the whole ruleset was flushed (`systemctl restart nftables`). Outside a swarm, it
    /// also restores single rules and the host's links and addresses. It reads no state record unless something has changed.
    pub fn restore_rules(&self) {
        // The networks of rootless containers are in the user's own network namespace.
        if self.uplink.is_none()
            && self.sandbox_record_file_names().is_ok_and(|names| !names.is_empty())
            && self.host_network_may_be_damaged()
            && let Err(failure) = outside_async_runtime(|| self.restore_rules_in_current_netns())
        {
            tracing::warn!(
                error = chain_of(&failure),
                "cannot restore the firewall rules; container networking may be broken"
            );
        }
    }

    /// Compares everything with the plan, and repairs external damage to the host side. For an agent that is not in a
    /// swarm.
    ///
    /// # Errors
    /// The state or the kernel cannot be read.
    pub fn repair_if_damaged(&self) -> Result<()> {
        if self.uplink.is_some() || self.sandbox_record_file_names()?.is_empty() {
            return Ok(());
        }
        let is_damaged = |state: &State| -> Result<bool> {
            let (_, ops) = self.diff_kernel_against_plan(
                state,
                self.change_tracker().subscribe_to_netlink(),
                &mut Linux::new(&self.paths),
            )?;
            Ok(is_host_damaged(&ops))
        };
        outside_async_runtime(|| {
            // Check without the network state lock first, so that no container has to wait. A concurrent change can then be mistaken for
            // damage.
            if !is_damaged(&self.load_state()?).unwrap_or(true) {
                return Ok(());
            }
            let Some(_lock) = self.paths.try_acquire_lock()? else { return Ok(()) };
            let state = self.load_state()?;
            if state.node.is_none() && is_damaged(&state)? {
                self.repair_best_effort(
                    &state,
                    self.change_tracker().subscribe_to_netlink(),
                    &mut Linux::new(&self.paths),
                );
            }
            Ok(())
        })
    }

    /// A cheap test for whether container networking may need repair. Returns true if skep's nftables rules are missing, or if the host no
    /// longer matches the saved `HostFingerprint`. Missing rules can be a false alarm, because some containers need none.
    fn host_network_may_be_damaged(&self) -> bool {
        let Ok(socket) = NetlinkSocket::open(Protocol::Netfilter) else { return false };
        let has_changed = |saved_fingerprint: HostFingerprint| {
            saved_fingerprint.generation != table::read_ruleset_generation(&socket)
                || !saved_fingerprint.links_and_addresses_exist()
        };
        // Detect flushed firewall rules by checking whether the `GUARD` chain is empty, because a flushed nftables table still exists. That
        // chain is quick to read, and always has rules while a bridge is in use.
        table::chain_has_rules(&socket, Layer::default(), plan::GUARD).is_ok_and(|has_rules| !has_rules)
            || !self.paths.node_intent_file().exists()
                && load::<HostFingerprint>(&self.paths.fingerprint_file()).ok().flatten().is_some_and(has_changed)
    }

    fn restore_rules_in_current_netns(&self) -> Result<()> {
        // Skip the repair if another process holds the network state lock, because that process may be about to create or remove the
        // firewall rules.
        let Some(lock) = self.paths.try_acquire_lock()? else { return Ok(()) };
        let network_state = self.load_state()?;
        let bridges = plan::bridges_in_use(&network_state);
        if bridges.is_empty() || !is_in_bridge_namespace(&network_state, &bridges) {
            return Ok(());
        }
        let mut kernel = Linux::new(&self.paths);
        let mut current_fingerprint = HostFingerprint::capture(&network_state, &mut kernel);
        if current_fingerprint.links_and_addresses_exist() && self.host_rules_match_plan(&network_state, &mut kernel)? {
            self.allow_bridge_forwarding(&network_state, &mut kernel);
        } else {
            self.repair_best_effort(&network_state, &mut ChangeTracker::default(), &mut kernel);
            current_fingerprint = HostFingerprint::capture(&network_state, &mut kernel).retain_existing_entries();
        }
        if network_state.node.is_none() {
            current_fingerprint.save(&self.paths);
        }
        drop(lock);
        firewalld::trust_bridges(&bridges);
        Ok(())
    }

    /// Whether skep's firewall rules on the host are still as desired. This cheap check comes first, because another program usually
    /// changes only its own rules, and then no container needs to be checked.
    fn host_rules_match_plan(&self, state: &State, linux: &mut Linux) -> Result<bool> {
        let (mut desired_plan, mut scope) = (Plan::default(), Scope::new());
        self.plan_shared_firewall_rules(state, &mut desired_plan, &mut scope);
        let observed_plan = observe::observe_kernel_state(linux, &scope, &desired_plan, Plan::default())?;
        Ok(diff::diff(&observed_plan, &desired_plan).is_empty())
    }

    /// Saves a `HostFingerprint`, with which later commands detect external changes to the host's networking. The caller must hold the
    /// network state lock, and must have just applied the host's firewall rules.
    pub(crate) fn save_fingerprint(&self, state: &State, linux: &mut Linux) {
        if self.uplink.is_none() && state.node.is_none() {
            HostFingerprint::capture(state, linux).save(&self.paths);
        }
    }

    /// After connecting the container `new_sandbox`, repairs container networking if a host-side veth interface is not up or a bridge had
    /// to be recreated. `observed_before` is the kernel state observed before the container was connected.
    pub(crate) fn repair_after_connect(
        &self,
        state: &State,
        new_sandbox: &SandboxRecord,
        observed_before: &Plan,
        linux: &mut Linux,
    ) {
        if !fingerprint::are_links_up(&fingerprint::bridge_port_names(state))
            || was_bridge_recreated(state, new_sandbox, observed_before)
        {
            self.repair_best_effort(state, &mut ChangeTracker::default(), linux);
        }
    }

    fn repair_best_effort(&self, network_state: &State, tracker: &mut ChangeTracker, linux: &mut Linux) {
        let mut report = NodeReport::default();
        let repair_result = self.repair_kernel_state(network_state, false, tracker, linux, &mut report);
        let failures = report.failures.into_iter().map(|failure| failure.error).chain(repair_result.err());
        failures.for_each(|failure| tracing::warn!(%failure, "a container's network is damaged"));
    }
}

/// Whether `ops` repair anything other than changes that containers made to their own links, as containers that run routers or virtual
/// machines do. A veth pair whose inner end was renamed would also be recreated on the host.
fn is_host_damaged(ops: &[Op]) -> bool {
    let host_ops = || ops.iter().filter(|op| op.namespace() == NetnsId::Host);
    let recreated_links: Vec<&str> =
        host_ops().filter(|op| matches!(op, Op::RemoveLink { .. })).filter_map(Op::link).collect();
    let settings: Vec<String> = recreated_links.iter().copied().map(plan::disable_ipv6_sysctl).collect();
    host_ops().any(|op| match op {
        Op::SetSysctls { values, .. } => values.keys().any(|name| !settings.contains(name)),
        _ => op.link().is_none_or(|link| !recreated_links.contains(&link)),
    })
}

/// Whether the current thread runs in the network namespace that contains the containers' `bridges`; a skep command may have been started
/// in another one. Finding a container's host-side veth interface also counts, because those remain if a bridge is deleted.
fn is_in_bridge_namespace(network_state: &State, bridges: &[String]) -> bool {
    let Ok(existing_links) = crate::kernel::host_links::host_link_names() else { return false };
    bridges.iter().all(|bridge| existing_links.contains(bridge))
        || fingerprint::bridge_port_names(network_state).iter().any(|port| existing_links.contains(port))
}

/// Whether a bridge was created for `new_sandbox` although its network has other containers: their links then exist but
/// are attached to no bridge.
fn was_bridge_recreated(state: &State, new_sandbox: &SandboxRecord, observed_before: &Plan) -> bool {
    let Some(host_state) = observed_before.namespaces.get(&NetnsId::Host) else { return false };
    let bridged_endpoints = new_sandbox.sandbox.endpoints.iter().filter(|endpoint| endpoint.is_bridged());
    let networks = bridged_endpoints.filter_map(|endpoint| state.networks.get(&endpoint.network));
    networks.filter(|network| !host_state.links.contains_key(&plan::bridge_name(network))).any(|network| {
        let other_sandboxes = state.sandbox_records().filter(|record| record.intent.id != new_sandbox.intent.id);
        other_sandboxes.flat_map(|record| &record.sandbox.endpoints).any(|endpoint| endpoint.network == network.id)
    })
}
