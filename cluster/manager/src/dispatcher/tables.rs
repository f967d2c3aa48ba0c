//! Builds the snapshot from which the leader computes every node's assignments. It holds the swarm state, the list of managers, the root CA
//! certificates, and a table of endpoints and services for each network.
//!
//! This module holds the dispatcher's core logic. It uses no clock and no gRPC stream, and its only lock guards a cache (`DeltaCache`). A
//! simulated swarm can therefore call it exactly as the real leader does:
//!
//! ```text
//! let mut directory = Directory::new(view);                    when this manager becomes leader
//! let affected = directory.advance_to_view(newer);             after commits: the nodes to notify
//! let tables = directory.tables();                             a snapshot that all nodes share
//! let update = sent.compute_next_update(&tables, node_id);     for each affected node with a session: its next message, if any
//! ```
//!
//! **Invariant:** `Directory::advance_to_view` takes time proportional to the number of changes, not to the size of the swarm state. A node
//! is notified only of changes to its tasks, their secrets and configs, and its networks. The record of what a node was sent
//! (`SentAssignments`) shares all unchanged entries with the current tables.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use imbl::{OrdMap, OrdSet};
use prost::Message;
use skep_cluster_api::{AssignmentsMessage, EncodedChanges, ManagerPeer};
use skep_cluster_model::{
    AssignedNetwork, Assignment, AssignmentKey as Key, Assignments, BlobId, Change, IpamConfig, Network, NetworkId,
    NetworkKey, Node, NodeId, RootCa, Task, TaskId, TaskState, blob_references, proxy_node_filter,
};
use skep_cluster_store::{ChangeLog, ChangedObjects, View};

use super::entries::{build_network_entries, node_name, node_reachability, strip_prefix_len};
use super::proxy::ProxyConfig;

/// The minimum capacity of a table's change log. A larger table logs as many changes as it has entries: beyond that, a full comparison is
/// as fast.
const RECENT_MIN: usize = 1 << 12;

/// A versioned map of entries that the leader sends to several nodes. It holds either the endpoints and services of one network, or the
/// HTTP proxy configuration. Cloning is cheap because clones share the entries.
#[derive(Debug, Clone)]
pub struct Table {
    /// The version of the swarm state store at which `entries` last changed.
    version: u64,
    entries: OrdMap<Key, Assignment>,
    recent: ChangeLog<Key>,
    steps: Arc<DeltaCache>,
}

/// Caches the encoded updates that bring a node's copy of a `Table` up to date, keyed by the version that the node has (`None` if it has no
/// copy). There are few keys, because all nodes on a network are updated together. Each update is encoded once, and stays cached while any
/// node's session holds it.
#[derive(Debug, Default)]
struct DeltaCache(Mutex<BTreeMap<Option<u64>, Weak<Vec<u8>>>>);

impl DeltaCache {
    fn get_or_encode_delta(
        &self,
        version: Option<u64>,
        compute_changes: impl FnOnce() -> Vec<Change>,
    ) -> EncodedChanges {
        let lock_cache = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(cached_delta) = lock_cache().get(&version).and_then(Weak::upgrade) {
            return cached_delta;
        }
        let changes = compute_changes().into_iter().map(Into::into).collect();
        let encoded_delta = Arc::new(AssignmentsMessage { changes, ..AssignmentsMessage::default() }.encode_to_vec());
        lock_cache().insert(version, Arc::downgrade(&encoded_delta));
        encoded_delta
    }
}

impl Table {
    /// Returns the version of the swarm state store at which an entry was last added, changed or removed.
    pub(super) fn version(&self) -> u64 {
        self.version
    }

    /// Creates an empty assignment table whose change log starts at store version `version`. That log cannot be used to update a table that
    /// a node received earlier.
    fn new(version: u64) -> Self {
        Self { version, entries: OrdMap::new(), recent: ChangeLog::starting_after(version), steps: Arc::default() }
    }

    /// Sets or removes an entry; returns whether it changed.
    fn set_or_remove_entry(&mut self, key: &Key, entry: Option<&Assignment>) -> bool {
        match (self.entries.get(key), entry) {
            (None, None) => false,
            (Some(existing_entry), Some(entry)) if existing_entry.has_same_content(entry) => false,
            (_, Some(entry)) => {
                self.entries.insert(key.clone(), entry.clone());
                true
            }
            (Some(_), None) => self.entries.remove(key).is_some(),
        }
    }

    /// Replaces all entries; returns whether any changed.
    fn replace_entries(&mut self, entries: &Assignments, version: u64) -> bool {
        let removed_keys: Vec<Key> = self.entries.keys().filter(|key| !entries.contains_key(key)).cloned().collect();
        let entry_updates =
            removed_keys.iter().map(|key| (key, None)).chain(entries.iter().map(|(key, entry)| (key, Some(entry))));
        let changed_keys: Vec<Key> = entry_updates
            .filter(|(key, entry)| self.set_or_remove_entry(key, *entry))
            .map(|(key, _)| key.clone())
            .collect();
        if changed_keys.is_empty() {
            return false;
        }
        (self.version, self.steps) = (version, Arc::default());
        self.recent.record_changed_keys(version, changed_keys, entries.len().max(RECENT_MIN));
        true
    }

    /// The changes to send to a node that has `previous_table`, an earlier state of this table, or no table yet; `None` if nothing differs.
    pub fn changes_since(&self, previous_table: Option<&Self>) -> Option<EncodedChanges> {
        let changes = match previous_table {
            Some(previous_table) if previous_table.version == self.version => return None,
            Some(previous_table) => {
                self.steps.get_or_encode_delta(Some(previous_table.version), || self.diff_entries(previous_table))
            }
            None => self.steps.get_or_encode_delta(None, || self.entries.values().cloned().map(Change::Put).collect()),
        };
        (!changes.is_empty()).then_some(changes)
    }

    fn diff_entries(&self, previous: &Self) -> Vec<Change> {
        let keys_to_compare: BTreeSet<&Key> = match self.recent.keys_changed_since(previous.version) {
            Some(keys_to_compare) => keys_to_compare.collect(),
            None => previous.entries.keys().chain(self.entries.keys()).collect(),
        };
        let changes = keys_to_compare.into_iter().filter_map(|entry_key| {
            match (previous.entries.get(entry_key), self.entries.get(entry_key)) {
                (Some(previous), Some(entry)) if previous.has_same_content(entry) => None,
                (_, Some(entry)) => Some(Change::Put(entry.clone())),
                (Some(_), None) => Some(Change::Remove(entry_key.clone())),
                (None, None) => None,
            }
        });
        changes.collect()
    }

    /// The changes that remove the whole table from a node.
    pub(crate) fn changes_removing_all_entries(&self) -> impl Iterator<Item = Change> {
        self.entries.keys().cloned().map(Change::Remove)
    }
}

/// The swarm settings sent to every node.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ClusterSettings {
    /// The managers' addresses.
    pub(crate) managers: Vec<ManagerPeer>,
    /// The root CA certificates to trust, in PEM.
    pub(crate) root_ca_pem: Vec<u8>,
    /// The VXLAN UDP port; 0 means the default.
    pub(crate) data_path_port: u32,
    /// The digest of the root CA certificate that currently signs node certificates.
    pub(crate) signer: String,
    /// Every node's tasks can route replies to routing mesh clients, so source addresses are preserved.
    pub(crate) keeps_source: bool,
    /// The underlay MTU between all nodes, in bytes; 0 if unknown.
    pub(crate) underlay_mtu: u32,
    /// No node is behind NAT: each has the address that the others know it by.
    pub(crate) untranslated: bool,
    /// Whether the swarm has a single node.
    pub(crate) is_alone: bool,
    /// Whether the nodes are to test ESP with their peers.
    pub(crate) probes_esp: bool,
    /// The keys of encrypted overlays, for the nodes that are on one.
    pub(crate) network_keys: Vec<NetworkKey>,
}

impl ClusterSettings {
    fn new(view: &View) -> Self {
        let managers = view.nodes().values().filter_map(|node| {
            let addr = node.manager_status.as_ref().map(|m| m.addr.clone()).filter(|addr| !addr.is_empty())?;
            Some(ManagerPeer { node_id: node.id.to_string(), addr })
        });
        let descriptions = view.nodes().values().filter_map(|node| node.description.as_ref());
        let underlay_mtu = descriptions.map(|description| description.underlay_mtu).filter(|mtu| *mtu > 0).min();
        let cluster = view.cluster();
        let root = cluster.and_then(|cluster| cluster.root_ca.as_ref());
        Self {
            managers: managers.collect(),
            root_ca_pem: root.map(RootCa::trusted_pem).unwrap_or_default(),
            data_path_port: cluster.map_or(0, |cluster| cluster.data_path_port),
            signer: root.map(|root| root.signer().cert_digest.clone()).unwrap_or_default(),
            keeps_source: view.nodes().values().all(|node| !requires_source_nat(node)),
            underlay_mtu: underlay_mtu.unwrap_or(0),
            untranslated: view.nodes().values().all(|node| !is_behind_nat(node)),
            is_alone: view.nodes().values().nth(1).is_none(),
            probes_esp: view.probes_esp(),
            network_keys: cluster.map(|cluster| cluster.network_keys.clone()).unwrap_or_default(),
        }
    }
}

/// A snapshot of all the state that the leader distributes to nodes, taken at one version of the swarm state store. Cloning is cheap
/// because clones share the data.
#[derive(Debug, Clone, Default)]
pub struct Tables {
    view: Arc<View>,
    common: Arc<ClusterSettings>,
    by_network: OrdMap<NetworkId, Table>,
    /// The proxies' configuration; `None` while the proxy is off.
    proxy: Option<Table>,
    /// The nodes that receive the proxy configuration.
    proxy_nodes: OrdSet<NodeId>,
    /// The store version at which each node's node-specific assignments last changed.
    own: OrdMap<NodeId, u64>,
    /// The store version that `node_assignments_version` returns for a node without an entry in `own`. Such a node's assignments have not
    /// changed since this version.
    base_version: u64,
}

impl Tables {
    /// The cluster state from which the assignment tables were built.
    pub(crate) fn view(&self) -> &Arc<View> {
        &self.view
    }

    /// The settings sent to every node. The same `Arc` until they change.
    pub(crate) fn cluster_settings(&self) -> &Arc<ClusterSettings> {
        &self.common
    }

    /// The endpoints and services of a network.
    pub fn network_table(&self, network: &str) -> Option<&Table> {
        self.by_network.get(network)
    }

    /// The nodes that run a proxy.
    pub(super) fn proxy_nodes(&self) -> &OrdSet<NodeId> {
        &self.proxy_nodes
    }

    /// The configuration of this node's proxy; `None` if it has none.
    pub(super) fn proxy_table(&self, node_id: &str) -> Option<&Table> {
        self.proxy.as_ref().filter(|_| self.proxy_nodes.contains(node_id))
    }

    /// Returns a store version after which the tasks, secrets, configs and networks assigned to `node_id` have not changed. It may be later
    /// than their last actual change.
    pub(crate) fn node_assignments_version(&self, node_id: &str) -> u64 {
        self.own.get(node_id).copied().unwrap_or(self.base_version)
    }

    /// The assignments specific to this node: its tasks, their secrets and configs, and the networks on which it has an
    /// address.
    pub(crate) fn node_specific_assignments(&self, node_id: &str) -> Assignments {
        let view = &self.view;
        let assigned_tasks = || view.tasks_of_node(node_id).filter(|task| task.state() >= TaskState::Assigned);
        let node_assignments = assigned_tasks()
            .map(|task| Assignment::Task(task.clone()))
            .chain(assigned_tasks().flat_map(|task| secret_assignments_for_task(view, task)));
        let mut assignments: Assignments = node_assignments.map(|assignment| (assignment.key(), assignment)).collect();
        for attachment in view.nodes().get(node_id).into_iter().flat_map(|node| &node.attachments) {
            if let Some(network) = view.networks().get(&attachment.network_id) {
                let assigned_network = to_assigned_network(network, strip_prefix_len(&attachment.address));
                assignments
                    .entry(Key::Network(network.id.clone()))
                    .or_insert(Assignment::Network(Arc::new(assigned_network)));
            }
        }
        assignments
    }

    /// Updates the tables from the changed objects; returns the networks whose tables changed.
    fn update_tables(&mut self, previous_view: &View, changed_objects: &ChangedObjects) -> BTreeSet<NetworkId> {
        let version = self.view.version();
        let (old_entries, new_entries) =
            (build_network_entries(previous_view, changed_objects), build_network_entries(&self.view, changed_objects));
        let keys: BTreeSet<&Key> = old_entries.keys().chain(new_entries.keys()).collect();
        let mut by_network: BTreeMap<&NetworkId, Vec<&Key>> = BTreeMap::new();
        for key in keys {
            if let Key::Endpoint(network, _) | Key::Service(network, _) = key {
                by_network.entry(network).or_default().push(key);
            }
        }
        let mut changed_networks = BTreeSet::new();
        for (network, keys) in by_network {
            let existing_table = self.by_network.get(network).cloned();
            let is_new = existing_table.is_none();
            let mut table = existing_table.unwrap_or_else(|| Table::new(version));
            let changed_keys: Vec<Key> =
                keys.into_iter().filter(|key| table.set_or_remove_entry(key, new_entries.get(key))).cloned().collect();
            if changed_keys.is_empty() {
                continue;
            }
            changed_networks.insert(network.clone());
            if table.entries.is_empty() {
                self.by_network.remove(network);
                continue;
            }
            (table.version, table.steps) = (version, Arc::default());
            if !is_new {
                let change_log_limit = table.entries.len().max(RECENT_MIN);
                table.recent.record_changed_keys(version, changed_keys, change_log_limit);
            }
            self.by_network.insert(network.clone(), table);
        }
        changed_networks
    }
}

/// The nodes that a change affects.
#[derive(Debug, PartialEq)]
pub enum AffectedNodes {
    /// Every node.
    All,
    /// Only the listed nodes need an update. The set may include nodes that were removed from the swarm or are not connected.
    Nodes(BTreeSet<NodeId>),
}

/// Maintains the state that the leader distributes to nodes (`Tables`), and the indexes used to find which nodes must be notified of a
/// store change.
#[derive(Debug, Default)]
pub struct Directory {
    tables: Tables,
    /// The tasks that mount each secret or config.
    users: BTreeMap<BlobId, BTreeSet<TaskId>>,
    proxy: ProxyConfig,
}

impl Directory {
    /// Builds the tables and index from `view`.
    pub fn new(view: Arc<View>) -> Self {
        let mut directory = Self::default();
        let all_objects = ChangedObjects::all(&view);
        directory.tables.base_version = view.version();
        directory.apply_changes(view, all_objects);
        directory
    }

    /// Returns a snapshot of the assignment tables to send to the nodes.
    pub fn tables(&self) -> Tables {
        self.tables.clone()
    }

    /// Advances to `view` and returns the affected nodes. A view that is not newer changes nothing.
    pub fn advance_to_view(&mut self, view: Arc<View>) -> AffectedNodes {
        let current_version = self.tables.view.version();
        if view.version() <= current_version {
            return AffectedNodes::Nodes(BTreeSet::new());
        }
        match view.objects_changed_since(current_version) {
            Some(changed_objects) => self.apply_changes(view, changed_objects),
            None => {
                *self = Self::new(view);
                AffectedNodes::All
            }
        }
    }

    fn apply_changes(&mut self, view: Arc<View>, mut changed_objects: ChangedObjects) -> AffectedNodes {
        let previous_view = std::mem::replace(&mut self.tables.view, view.clone());
        self.index_tasks_by_secret(&previous_view, &changed_objects);
        let mut nodes = changed_objects.nodes.clone();
        for id in &changed_objects.tasks {
            nodes.extend(
                tasks_to_resend(previous_view.tasks().get(id), view.tasks().get(id)).map(|task| task.node_id.clone()),
            );
        }
        for task in changed_objects.blobs.iter().filter_map(|secret| self.users.get(secret)).flatten() {
            nodes.extend(view.tasks().get(task).map(|task| task.node_id.clone()));
        }
        let manager_status_of =
            |view: &View, id: &NodeId| view.nodes().get(id).and_then(|node| node.manager_status.clone());
        let managers_changed = changed_objects
            .nodes
            .iter()
            .any(|id| manager_status_of(&previous_view, id) != manager_status_of(&view, id));
        let nodes_attached_to = |networks: &BTreeSet<NetworkId>| {
            let attached_nodes = networks.iter().flat_map(|network| view.nodes_of_network(network));
            attached_nodes.map(|node| node.id.clone()).collect::<Vec<_>>()
        };
        let data_path_settings = |view: &View, id: &NodeId| {
            let node = view.nodes().get(id)?;
            let mtu = node.description.as_ref().map(|description| description.underlay_mtu);
            Some((requires_source_nat(node), mtu, node.data_path().filter(|_| !node.has_left()).map(str::to_owned)))
        };
        let paths_changed = changed_objects
            .nodes
            .iter()
            .any(|id| data_path_settings(&previous_view, id) != data_path_settings(&view, id));
        nodes.extend(nodes_attached_to(&changed_objects.networks));
        self.tables.own.extend(nodes.iter().map(|id| (id.clone(), view.version())));
        include_objects_of_moved_nodes(&previous_view, &view, &mut changed_objects);
        include_tasks_of_rerouted_services(&previous_view, &view, &mut changed_objects);
        nodes.extend(self.update_proxy_table(&changed_objects));
        nodes.extend(nodes_attached_to(&self.tables.update_tables(&previous_view, &changed_objects)));
        let may_change_probe = changed_objects.volumes || !changed_objects.networks.is_empty();
        let probe_changed = may_change_probe && view.probes_esp() != self.tables.common.probes_esp;
        if changed_objects.cluster || managers_changed || paths_changed || probe_changed {
            let settings = ClusterSettings::new(&view);
            if *self.tables.common != settings {
                self.tables.common = Arc::new(settings);
                return AffectedNodes::All;
            }
        }
        AffectedNodes::Nodes(nodes)
    }

    /// Updates the proxies' configuration and its recipients; returns the affected nodes.
    fn update_proxy_table(&mut self, changed_objects: &ChangedObjects) -> Vec<NodeId> {
        let Tables { view, proxy, proxy_nodes, .. } = &mut self.tables;
        let Some(spec) = view.enabled_proxy() else {
            if proxy.take().is_some() {
                self.proxy = ProxyConfig::default();
            }
            return std::mem::take(proxy_nodes).into_iter().collect();
        };
        let (is_selected, mut affected_nodes) = (proxy_node_filter(spec), Vec::new());
        let all_nodes = self.proxy.has_new_settings(view, changed_objects).then(|| view.nodes().keys());
        for id in all_nodes.into_iter().flatten().chain(&changed_objects.nodes) {
            let has_changed = match view.node(id).is_some_and(|node| node.has_registered() && is_selected(node)) {
                true => proxy_nodes.insert(id.clone()).is_none(),
                false => proxy_nodes.remove(id).is_some(),
            };
            affected_nodes.extend(has_changed.then(|| id.clone()));
        }
        if let Some(entries) = self.proxy.entries_if_changed(view, spec, changed_objects)
            && proxy.get_or_insert_with(|| Table::new(view.version())).replace_entries(&entries, view.version())
        {
            affected_nodes.extend(proxy_nodes.iter().cloned());
        }
        affected_nodes
    }

    fn index_tasks_by_secret(&mut self, previous_view: &View, changed_objects: &ChangedObjects) {
        let secret_ids =
            |task: &Arc<Task>| secret_and_config_references(task).map(|(id, _)| BlobId::from(id)).collect::<Vec<_>>();
        for id in &changed_objects.tasks {
            let old_secret_ids = previous_view.tasks().get(id).map(secret_ids).unwrap_or_default();
            let new_secret_ids = self.tables.view.tasks().get(id).map(secret_ids).unwrap_or_default();
            update_reverse_index(&mut self.users, id, old_secret_ids, new_secret_ids);
        }
    }
}

/// Whether a node may have tasks whose replies would not be routed back to a client that came in through another node.
fn requires_source_nat(node: &Node) -> bool {
    !node.is_down() && node.description.as_ref().is_some_and(|description| !description.keeps_source)
}

/// Whether a node may be behind NAT: none of its interfaces has the address that it is known by.
fn is_behind_nat(node: &Node) -> bool {
    node.description.as_ref().is_some_and(|description| description.underlay_mtu == 0)
}

fn update_reverse_index<K: Ord, V: Ord + Clone>(
    index: &mut BTreeMap<K, BTreeSet<V>>,
    indexed_value: &V,
    old_keys: Vec<K>,
    new_keys: Vec<K>,
) {
    for key in old_keys.iter().filter(|key| !new_keys.contains(key)) {
        if let Some(members) = index.get_mut(key) {
            members.remove(indexed_value);
            if members.is_empty() {
                index.remove(key);
            }
        }
    }
    for key in new_keys {
        index.entry(key).or_default().insert(indexed_value.clone());
    }
}

/// When a node's address, liveness or name changes, marks its tasks and attachments as changed too.
fn include_objects_of_moved_nodes(previous_view: &View, view: &View, changed_objects: &mut ChangedObjects) {
    let has_moved = |id: &&NodeId| {
        node_reachability(previous_view, id) != node_reachability(view, id)
            || node_name(previous_view, id) != node_name(view, id)
    };
    let moved_nodes: BTreeSet<&NodeId> = changed_objects.nodes.iter().filter(has_moved).collect();
    if moved_nodes.is_empty() {
        return;
    }
    for id in &moved_nodes {
        changed_objects.tasks.extend(view.tasks_of_node(id).map(|task| task.id.clone()));
    }
    let moved_attachments = view.attachments().values().filter(|attachment| moved_nodes.contains(&attachment.node_id));
    changed_objects.attachments.extend(moved_attachments.map(|attachment| attachment.id.clone()));
}

/// Adds a service's tasks to `changed_objects` if the service has proxy routes and its spec or route target ports changed. Each task's
/// endpoint entry maps those target ports to the task's ports, so it must be rebuilt.
fn include_tasks_of_rerouted_services(previous_view: &View, view: &View, changed_objects: &mut ChangedObjects) {
    for id in &changed_objects.services {
        let [old_routing, new_routing] = [previous_view, view].map(|view| {
            let routed_service = view.services().get(id).filter(|service| !service.route_ports().is_empty());
            routed_service.map(|service| (service.spec_version, service.route_ports()))
        });
        if old_routing != new_routing {
            changed_objects.tasks.extend(view.tasks_of_service(id).map(|task| task.id.clone()));
        }
    }
}

/// The task before and after, if the change must be sent to its nodes. A node's own reports are not sent back.
fn tasks_to_resend<'a>(
    old_task: Option<&'a Arc<Task>>,
    new_task: Option<&'a Arc<Task>>,
) -> impl Iterator<Item = &'a Arc<Task>> {
    let is_unchanged = old_task.zip(new_task).is_some_and(|(old_task, new_task)| {
        let is_assigned = |task: &Task| task.state() >= TaskState::Assigned;
        is_assigned(old_task) == is_assigned(new_task)
            && needed_secret_references(old_task).eq(needed_secret_references(new_task))
            && old_task.assignment_fields() == new_task.assignment_fields()
    });
    let should_resend = move |task: &&Arc<Task>| !is_unchanged && !task.node_id.is_empty();
    old_task.into_iter().chain(new_task).filter(should_resend)
}

/// The IDs and versions of a task's secrets, configs and registry credentials.
fn secret_and_config_references(task: &Task) -> impl Iterator<Item = (&str, u64)> {
    let container = &task.spec.container;
    let login_reference = Some((container.registry_login.as_str(), 0)).filter(|(id, _)| !id.is_empty());
    blob_references(container)
        .map(|(_, reference)| (reference.blob_id.as_str(), reference.version))
        .chain(login_reference)
}

/// The references that a task may still need: secrets and configs while it may be started, and registry credentials
/// until its image is pulled.
fn needed_secret_references(task: &Task) -> impl Iterator<Item = (&str, u64)> {
    let may_start = task.is_on_its_node() && task.is_desired_to_run();
    let is_image_pulled = task.state() >= TaskState::Ready;
    let registry_login_id = task.spec.container.registry_login.as_str();
    secret_and_config_references(task)
        .filter(move |(id, _)| may_start && !(is_image_pulled && *id == registry_login_id))
}

fn secret_assignments_for_task<'a>(view: &'a View, task: &'a Task) -> impl Iterator<Item = Assignment> + 'a {
    needed_secret_references(task).filter_map(|(id, version)| {
        Some(Assignment::Blob(Arc::new(view.blobs().get(id)?.to_node_assignment(version)?)))
    })
}

fn to_assigned_network(network: &Network, lb_address: String) -> AssignedNetwork {
    let mut subnets = network.ipam.iter();
    let ipam = subnets.next().cloned().unwrap_or_default();
    let gateway_cidr = |ipam: &IpamConfig| Some(format!("{}/{}", ipam.gateway, ipam.subnet.split_once('/')?.1));
    AssignedNetwork {
        id: network.id.clone(),
        name: network.name().to_owned(),
        subnet: ipam.subnet,
        gateway: ipam.gateway,
        vni: network.vni,
        ingress: network.spec.ingress,
        internal: network.spec.internal,
        driver_options: network.spec.driver_options.clone(),
        lb_address,
        driver: if network.is_overlay() { String::new() } else { network.spec.driver.clone() },
        config_from: network.spec.config_from.clone(),
        ipv6_subnet: network.spec.ipv6_subnet.clone(),
        more_subnets: subnets.filter_map(gateway_cidr).collect(),
    }
}

#[cfg(test)]
#[path = "tables_tests.rs"]
mod tests;
