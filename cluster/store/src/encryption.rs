//! When the swarm encrypts its overlays: if the operator has asked for it, or if a node has a public address and the operator has not
//! turned it off.
//!
//! **A swarm of several nodes switches only after each has received ESP from its peers**, because a blocked node would be cut off.

use skep_cluster_api::{ReleaseData, StoreAction};
use skep_cluster_model::version::LEVEL;
use skep_cluster_model::{ENCRYPTED, Network, Node, has_public_address, is_encrypted};

use super::schema_version::schema_level;
use super::{View, remove_record, update};

/// The keys of the empty records that hold the setting. At most one exists.
const ON: &str = "/encrypt";
const REQUESTED: &str = "/encrypt-requested";
const OFF: &str = "/encrypt-off";

fn encrypt(network: &mut Network) {
    network.spec.driver_options.insert(ENCRYPTED.to_owned(), String::new());
    network.is_encrypted_by_swarm = true;
}

fn has_no_setting(network: &Network) -> bool {
    network.is_overlay() && !network.spec.driver_options.contains_key(ENCRYPTED)
}

impl View {
    fn has_flag(&self, key: &str) -> bool {
        self.record::<ReleaseData>(key).is_some()
    }

    fn set_flag(&self, key: &str) -> Vec<StoreAction> {
        let others = [ON, REQUESTED, OFF].into_iter().filter(|other| *other != key && self.has_flag(other));
        others.map(remove_record::<ReleaseData>).chain([self.put_record(key, ReleaseData::default())]).collect()
    }

    fn members(&self) -> impl Iterator<Item = &Node> {
        self.nodes().values().map(|node| &**node).filter(|node| node.has_registered() && !node.has_left())
    }

    /// Whether an overlay should be encrypted and is not.
    pub fn awaits_encryption(&self) -> bool {
        let networks = || self.networks().values();
        let is_plain_by_choice = |network: &Network| !has_no_setting(network) && !network.is_encrypted();
        let is_off = self.has_flag(OFF) || networks().any(|it| it.spec.ingress && is_plain_by_choice(it));
        self.has_flag(REQUESTED)
            || !is_off
                && networks().any(|network| has_no_setting(network))
                && self.members().filter_map(Node::data_path).any(has_public_address)
    }

    /// Whether the nodes are to probe ESP. A manager of the previous release could not store their results.
    pub fn probes_esp(&self) -> bool {
        schema_level(self) == LEVEL && self.awaits_encryption()
    }

    /// Why a swarm that awaits encryption has not switched; `None` if nothing is in the way.
    pub fn encryption_obstacle(&self) -> Option<String> {
        if schema_level(self) < LEVEL {
            return Some("not all managers are upgraded".to_owned());
        }
        let result_of = |node: &Node| node.network_report.as_ref()?.esp_probe.clone();
        let obstacles = self.members().filter(|node| result_of(node).is_none_or(|failure| !failure.is_empty()));
        let node = obstacles.min_by_key(|node| (!node.is_down(), result_of(node).is_none()))?;
        let name = node.description.as_ref().map_or(node.id.as_str(), |description| &description.hostname);
        Some(match result_of(node) {
            _ if node.is_down() => format!("node {name} is down"),
            Some(failure) => format!("node {name}: {failure}"),
            None => format!("node {name} has not tested ESP yet, or is not upgraded"),
        })
    }

    /// Encrypts the ingress network, and every overlay that has no option of its own.
    pub fn switch_to_encryption(&self) -> Vec<StoreAction> {
        let is_plain = |network: &Network| has_no_setting(network) || network.spec.ingress && !network.is_encrypted();
        let networks = self.networks().values().filter(|network| is_plain(network)).map(|network| {
            let mut network = Network::clone(network);
            encrypt(&mut network);
            update(network)
        });
        networks.chain(self.set_flag(ON)).collect()
    }

    /// Stores the operator's choice. Turning it off leaves alone the overlays that have the option from their creator.
    pub fn choose_encryption(&self, is_on: bool) -> Vec<StoreAction> {
        if is_on {
            let is_done = self.has_flag(ON) && !self.networks().values().any(|network| has_no_setting(network));
            let needs_probe = self.members().nth(1).is_some() && !is_done;
            return if needs_probe { self.set_flag(REQUESTED) } else { self.switch_to_encryption() };
        }
        let networks = self.networks().values().filter(|network| {
            network.is_encrypted_by_swarm
                || network.spec.ingress && is_encrypted(&network.spec.driver_options) == Ok(true)
        });
        let networks = networks.map(|network| {
            let mut network = Network { is_encrypted_by_swarm: false, ..Network::clone(network) };
            network.spec.driver_options.remove(ENCRYPTED);
            update(network)
        });
        networks.chain(self.set_flag(OFF)).collect()
    }

    /// Encrypts a new overlay if the swarm has switched, unless its own option says otherwise.
    pub fn apply_encryption_default(&self, network: &mut Network) {
        if has_no_setting(network) && self.has_flag(ON) {
            encrypt(network);
        }
    }
}
