//! Deprecated names, which keep programs written for earlier releases compiling.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use skep_common::PortProtocol;

use crate::dns::records::RecordFile;
use crate::dns::{Config, Server};
use crate::model::ids::{NetworkId, SandboxId};
use crate::{
    BoundPort, EncryptedPeer, Endpoint, Endpoints, Finding, HeldPorts, HostPort, Ipv6Listeners, Net, NetPaths,
    NetworkDefinition, NetworkDriver, NumberedEspKey, OverlayEndpoint, PortMapping, PublishedPort, Result,
    Surroundings, is_physical_link, lacks_network_admin_rights, raise_open_file_limit,
};

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `lacks_network_admin_rights`")]
pub fn is_network_closed() -> bool {
    lacks_network_admin_rights()
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `raise_open_file_limit`")]
pub fn have_descriptors() -> usize {
    raise_open_file_limit()
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `NumberedEspKey`")]
pub type NumberedSeal = NumberedEspKey;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `EncryptedPeer`")]
pub type SealedPeer = EncryptedPeer;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `Ipv6Listeners`")]
pub type Doors = Ipv6Listeners;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `is_physical_link`")]
pub fn is_device(link: &str) -> bool {
    is_physical_link(link)
}

impl BoundPort {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `is_ipv4_only`")]
    pub fn is_for_ipv4_alone(&self, requested: &[PortMapping]) -> bool {
        self.is_ipv4_only(requested)
    }
}

impl Endpoint {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `has_default_route`")]
    pub fn leads_out(&self) -> bool {
        self.has_default_route()
    }
}

impl Endpoints {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `on_network`")]
    pub fn on(&self, network: &NetworkId) -> impl Iterator<Item = &Arc<OverlayEndpoint>> + use<'_> {
        self.on_network(network)
    }
}

impl HeldPorts {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `holds_port`")]
    pub fn has(&self, port: u16, protocol: PortProtocol) -> bool {
        self.holds_port(port, protocol)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `reserve_ports`")]
    pub fn take(&mut self, desired: &[HostPort]) -> Vec<HostPort> {
        self.reserve_ports(desired)
    }
}

impl Net {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `take_legacy_firewall_warning`")]
    pub fn warning(&self) -> Option<String> {
        self.take_legacy_firewall_warning()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `is_address_leased`")]
    pub fn is_lent(&self, network: &NetworkId, address: Ipv4Addr, name: &str) -> Result<bool> {
        self.is_address_leased(network, address, name)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `check_encryption_support`")]
    pub fn try_sealing(&self, name: &str) -> Result<()> {
        self.check_encryption_support(name)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `underlay_info`")]
    pub fn surroundings(&self, data_path: Ipv4Addr) -> Result<Surroundings> {
        self.underlay_info(data_path)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `rootless_helper_pid`")]
    pub fn uplink_program(&self) -> Option<i32> {
        self.rootless_helper_pid()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `tear_down_rootless_netns`")]
    pub fn lower_uplink(&self) -> Result<()> {
        self.tear_down_rootless_netns()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `last_disconnect_started_at`")]
    pub fn last_to_leave_before(&self, id: &SandboxId) -> Option<SystemTime> {
        self.last_disconnect_started_at(id)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `list_sandboxes_missing_netns`")]
    pub fn without_namespace(&self) -> Result<Vec<SandboxId>> {
        self.list_sandboxes_missing_netns()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `disconnect_dead_sandboxes`")]
    pub fn gc(&self, live: impl Fn(&SandboxId) -> bool) -> Result<Vec<SandboxId>> {
        self.disconnect_dead_sandboxes(live)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `update_mesh_ports`")]
    pub fn publish(&self, id: &SandboxId, network: &NetworkId, ports: &[PublishedPort]) -> Result<()> {
        self.update_mesh_ports(id, network, ports)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `store_network_outcomes`")]
    pub fn note_outcomes(&self, outcomes: &BTreeMap<String, Option<String>>) {
        self.store_network_outcomes(outcomes)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `load_network_outcomes`")]
    pub fn outcomes(&self) -> Option<BTreeMap<String, Option<String>>> {
        self.load_network_outcomes()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `drain_local_tasks`")]
    pub fn pass_over_own_tasks(&self) {
        self.drain_local_tasks()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `diagnose_and_repair`")]
    pub fn examine(&self, repair: bool) -> Result<Vec<Finding>> {
        self.diagnose_and_repair(repair)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `diagnose_host_settings`")]
    pub fn examine_machine(&self) -> Result<Vec<Finding>> {
        self.diagnose_host_settings()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `probe_and_fix_checksums`")]
    pub fn try_checksums(&self) -> Result<bool> {
        self.probe_and_fix_checksums()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `repair_if_damaged`")]
    pub fn look_after(&self) -> Result<()> {
        self.repair_if_damaged()
    }
}

impl NetPaths {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `networks_directory`")]
    pub fn networks(&self) -> PathBuf {
        self.networks_directory()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `namespaces_directory`")]
    pub fn namespaces(&self) -> PathBuf {
        self.namespaces_directory()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `namespace_file`")]
    pub fn namespace(&self, name: &str) -> PathBuf {
        self.namespace_file(name)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `local_dns_records_file`")]
    pub fn dns_records_here(&self, network: &NetworkId) -> PathBuf {
        self.local_dns_records_file(network)
    }
}

impl NetworkDefinition {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `matches_name_or_id`")]
    pub fn is_called(&self, name: &str) -> bool {
        self.matches_name_or_id(name)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `resolves_container_names`")]
    pub fn has_names(&self) -> bool {
        self.resolves_container_names()
    }
}

impl NetworkDriver {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `assigns_container_addresses`")]
    pub fn is_joined(self) -> bool {
        self.assigns_container_addresses()
    }
}

impl RecordFile {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `add_address`")]
    pub fn add(&mut self, name: &str, address: impl Into<IpAddr>) {
        self.add_address(name, address)
    }
}

impl Server {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `replace_config`")]
    pub fn change(&mut self, config: Config) {
        self.replace_config(config)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `next_deadline`")]
    pub fn deadline(&self) -> Option<Instant> {
        self.next_deadline()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `process_ready_events`")]
    pub fn run(&mut self, now: Instant) {
        self.process_ready_events(now)
    }
}
