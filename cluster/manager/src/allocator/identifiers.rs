//! Allocates VXLAN identifiers (VNIs): unique in the swarm, and distinct from those that other software uses on a node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_cluster_model::{Network, parse_vxlan_id_option};
use skep_cluster_store::{NodeGroup, View};

const VNI_MIN: u32 = 4096;
const VNI_MAX: u32 = (1 << 24) - 1;
/// The allocator advances by at most `2^STEP_MAX` VXLAN IDs at a time. The step doubles with each ID that other software is known to use,
/// because such IDs are often consecutive.
const STEP_MAX: usize = 12;
/// The maximum number of VXLAN IDs that a node may report as used by other software; a longer list is ignored. Such a node is assumed to
/// share its host with another skep node, so any replacement IDs would conflict as well.
const FOREIGN_MAX: usize = 8;

/// The VNIs that other software uses on the nodes.
pub(super) fn foreign_vnis(view: &View) -> BTreeSet<u32> {
    let nodes = view.nodes_in_group(&NodeGroup::WithForeignVnis);
    let reported_vnis = nodes.filter_map(|node| node.description.as_ref()).map(|description| &description.taken_vnis);
    reported_vnis.filter(|vnis| vnis.len() <= FOREIGN_MAX).flatten().copied().collect()
}

/// Whether a network needs another VNI. A VNI that the user chose is never replaced, and the nodes report the conflict instead.
pub(super) fn has_vni_conflict(network: &Network, external_vnis: &BTreeSet<u32>) -> bool {
    external_vnis.contains(&network.vni) && !network.pending_delete && !has_user_chosen_vni(network)
}

fn has_user_chosen_vni(network: &Network) -> bool {
    parse_vxlan_id_option(&network.spec.driver_options) == Ok(Some(network.vni))
}

/// Allocates VNIs sequentially, so that a freed one is not reused at once.
pub(super) struct VniAllocator<'a> {
    used: BTreeMap<u32, &'a str>,
    foreign: BTreeSet<u32>,
    last: u32,
}

impl<'a> VniAllocator<'a> {
    /// Resumes allocation after the VNIs of these networks.
    pub(super) fn new(networks: &'a [Arc<Network>], external_vnis: BTreeSet<u32>) -> Self {
        let networks_with_vni = || networks.iter().filter(|network| network.vni != 0);
        let newest_network = networks_with_vni()
            .filter(|network| !has_user_chosen_vni(network))
            .max_by_key(|existing_network| (existing_network.meta.created_at_ns, existing_network.vni));
        Self {
            used: networks_with_vni().map(|network| (network.vni, network.name())).collect(),
            foreign: external_vnis,
            last: newest_network.map_or(0, |network| network.vni).max(VNI_MIN - 1),
        }
    }

    /// Allocates the VNI that the user chose for a network, or else the next one.
    pub(super) fn allocate_network_vni(&mut self, network: &'a Network) -> Result<u32, String> {
        let Some(requested_vni) = parse_vxlan_id_option(&network.spec.driver_options)? else {
            return self.allocate_next_free_vni(network);
        };
        match self.used.insert(requested_vni, network.name()) {
            None => Ok(requested_vni),
            Some(owning_network) => {
                self.used.insert(requested_vni, owning_network);
                Err(format!(
                    "VXLAN identifier {requested_vni} is in use by network {owning_network}: choose another, or leave it out"
                ))
            }
        }
    }

    /// The next free VNI. The step grows with the number of known foreign VNIs: they are often consecutive, and a node
    /// notices only those that conflict.
    pub(super) fn allocate_next_free_vni(&mut self, network: &'a Network) -> Result<u32, String> {
        let vni_step = 1_u32 << self.foreign.len().min(STEP_MAX);
        let first_vni = VNI_MIN + (self.last + vni_step - VNI_MIN) % (VNI_MAX - VNI_MIN + 1);
        let mut candidate_vnis = (first_vni..=VNI_MAX).chain(VNI_MIN..first_vni);
        let free_vni = candidate_vnis.find(|vni| !self.used.contains_key(vni) && !self.foreign.contains(vni));
        self.last = free_vni.ok_or("all VXLAN identifiers are in use: remove networks")?;
        self.used.insert(self.last, network.name());
        Ok(self.last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vni_allocator_skips_a_large_externally_used_range_in_few_attempts() {
        for start in [VNI_MIN, VNI_MAX - 50] {
            let (mut network, mut foreign) = (Network { vni: start, ..Network::default() }, BTreeSet::new());
            let others = |vni: u32| (start..=VNI_MAX).chain(VNI_MIN..VNI_MIN + 50).take(100).any(|other| other == vni);
            while others(network.vni) {
                foreign.insert(network.vni);
                let networks = [Arc::new(network.clone())];
                network.vni =
                    VniAllocator::new(&networks, foreign.clone()).allocate_next_free_vni(&networks[0]).unwrap();
            }
            assert!(foreign.len() <= FOREIGN_MAX, "{foreign:?}");
        }
    }
}
