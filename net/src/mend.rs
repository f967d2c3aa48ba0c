//! What others have taken from containers that run is put back by whoever comes next: without an agent nobody else does.
//!
//! Called by `connect` where it plans the shared rules whole, which looks at the links, and by `cli/engine` for every command, which
//! only asks whether there are rules. Invariant: that it fails is no reason to fail what somebody really wants.

use std::collections::BTreeSet;

use skep_common::error::chain_of;

use crate::error::Result;
use crate::linux::Linux;
use crate::model::{Layer, Place, Plan};
use crate::net::Net;
use crate::netlink::{NetlinkSocket, Protocol};
use crate::netns::outside_of_event_loops;
use crate::nft::table;
use crate::node::Vigil;
use crate::results::NodeReport;
use crate::state::{SandboxRecord, State};
use crate::{firewalld, names, observe, plan};

impl Net {
    /// Puts back the rules of containers that run, if somebody has flushed all there were (`systemctl restart nftables`).
    /// Costs one question to the kernel, and without containers not even that.
    pub fn restore_rules(&self) {
        // An ordinary user's are in a network of his own.
        if self.uplink.is_none()
            && self.may_have_lost_rules()
            && let Err(failure) = outside_of_event_loops(|| self.restore_rules_now())
        {
            tracing::warn!(error = chain_of(&failure), "the rules of containers are gone");
        }
    }

    /// Whether there are containers and no rules, which some of them do not need.
    fn may_have_lost_rules(&self) -> bool {
        let has_containers = self.record_names().is_ok_and(|names| !names.is_empty());
        // A table that is flushed stays. This chain is short, and never empty where a bridge is in use.
        let has_rules = || table::has_rules(&NetlinkSocket::open(Protocol::Netfilter)?, Layer::default(), plan::GUARD);
        has_containers && has_rules().is_ok_and(|has_rules| !has_rules)
    }

    fn restore_rules_now(&self) -> Result<()> {
        // Whoever has the lock may be about to make them, or to take them away.
        let Some(lock) = self.paths.hold_if_free()? else { return Ok(()) };
        let state = self.state()?;
        let bridges = plan::bridges_in_use(&state);
        let are_there = |there: BTreeSet<String>| bridges.iter().all(|bridge| there.contains(bridge));
        // The command may be in another network namespace than the containers' bridges.
        if !bridges.is_empty() && observe::host_link_names().is_ok_and(are_there) {
            self.repair_for_others(&state, &mut Linux::new(&self.paths));
            drop(lock);
            firewalld::let_through(&bridges);
        }
        Ok(())
    }

    /// Puts back whatever is gone, if a look at the host's links says that something is. `before` is what was seen before
    /// `newcomer` was connected.
    pub(crate) fn mend(&self, state: &State, newcomer: &SandboxRecord, before: &Plan, linux: &mut Linux) {
        let Ok(there) = observe::host_link_names() else { return };
        let is_whole = |record: &SandboxRecord| {
            let legs = record.sandbox.endpoints.iter().filter(|leg| leg.is_bridged());
            legs.map(|leg| names::veth(record.intent.id.as_str(), leg.network.as_str()))
                .all(|name| there.contains(&*name))
        };
        if !state.records().all(is_whole) || had_lost_bridge(state, newcomer, before) {
            self.repair_for_others(state, linux);
        }
    }

    fn repair_for_others(&self, state: &State, linux: &mut Linux) {
        let mut report = NodeReport::default();
        let repaired = self.repair(state, false, &mut Vigil::default(), linux, &mut report);
        let failures = report.failures.into_iter().map(|failure| failure.error).chain(repaired.err());
        failures.for_each(|failure| tracing::warn!(%failure, "a container's network is damaged"));
    }
}

/// Whether a bridge was made for `newcomer` though others are on its network: their links are there, and ports of nothing.
fn had_lost_bridge(state: &State, newcomer: &SandboxRecord, before: &Plan) -> bool {
    let Some(host) = before.places.get(&Place::Host) else { return false };
    let legs = newcomer.sandbox.endpoints.iter().filter(|leg| leg.is_bridged());
    let networks = legs.filter_map(|leg| state.networks.get(&leg.network));
    networks.filter(|network| !host.links.contains_key(&plan::bridge_name(network))).any(|network| {
        let others = state.records().filter(|record| record.intent.id != newcomer.intent.id);
        others.flat_map(|record| &record.sandbox.endpoints).any(|leg| leg.network == network.id)
    })
}
