//! The tables of the store and the deterministic application of a transaction to them.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use imbl::{OrdMap, OrdSet};
use skep_cluster_api::{
    Object, ObjectKind, Record, RouteAuthority, RouteCertificate, StoreAction, StoreSnapshot, StoreTransaction,
    SwarmEvent, VolumeCopy, VolumeOperation, object, store_action,
};
use skep_cluster_model::{
    Attachment, AttachmentId, Blob, BlobId, Cluster, ClusterId, Meta, Network, NetworkId, Node, NodeId, Service,
    ServiceId, Task, TaskId, TaskState,
};

use super::change_log::{ChangeLog, ChangedObjects, ObjectId};
use super::events::{self, EventSubject};
use super::groups::{NodeGroup, ServiceGroup};
use super::names::NamedTable;
use super::requests::CompletedRequests;
use super::schema_level;

#[cfg(any(test, feature = "testing"))]
thread_local! {
    static WALKS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Why a transaction cannot be applied to the current state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// A create action names an ID that already exists.
    #[error("{kind} {id} already exists")]
    Exists {
        /// The name of the object's table.
        kind: &'static str,
        /// Object id.
        id: String,
    },
    /// Update of an id that does not exist.
    #[error("{kind} {id} not found")]
    NotFound {
        /// The name of the object's table.
        kind: &'static str,
        /// Object id.
        id: String,
    },
    /// Update of an object that has changed since it was read.
    #[error("{kind} {id} was changed meanwhile (version {stored}, expected {expected})")]
    Version {
        /// The name of the object's table.
        kind: &'static str,
        /// Object id.
        id: String,
        /// The version in the store.
        stored: u64,
        /// The version that the update was based on.
        expected: u64,
    },
    /// An action or object of a kind that this release does not know.
    #[error("unknown action in transaction: this node runs an older release than the leader; upgrade it")]
    Unknown,
}

/// How many changes are retained for readers with an older view.
const RECENT_MAX: usize = 1 << 16;

/// How many events are retained for history queries and for subscribers that resume from another manager. Task events,
/// which are far more numerous, have the same limit separately.
const EVENTS_MAX: usize = 2048;

/// All objects of a kind, by id.
pub type Table<K, V> = OrdMap<K, Arc<V>>;
/// A secondary index of objects by owner ID.
type Index<Owner, K, V> = OrdMap<Owner, Table<K, V>>;

/// All objects at one version. It never changes while a reader holds it. Cloning is cheap, and a change copies only the
/// path to what it changes: two versions share the rest.
#[derive(Debug, Clone, Default)]
pub struct View {
    version: u64,
    /// The offset from log indexes to versions. It is needed because the objects of a restored swarm carry versions from the original
    /// swarm's log.
    base: u64,
    clusters: Table<ClusterId, Cluster>,
    nodes: Table<NodeId, Node>,
    services: NamedTable<ServiceId, Service>,
    /// The version of the last change to a service. Not replicated, so unknown to a manager that started from a snapshot.
    services_version: u64,
    tasks: Table<TaskId, Task>,
    networks: NamedTable<NetworkId, Network>,
    attachments: Table<AttachmentId, Attachment>,
    pub(super) volume_copies: Table<String, VolumeCopy>,
    pub(super) volume_operations: Table<String, VolumeOperation>,
    pub(super) route_certificates: Table<String, RouteCertificate>,
    pub(super) route_authorities: Table<String, RouteAuthority>,
    pub(super) records: Table<String, Record>,
    secrets_and_configs: NamedTable<BlobId, Blob>,
    requests: CompletedRequests,
    recent: ChangeLog<ObjectId>,
    events: ChangeLog<SwarmEvent>,
    task_events: ChangeLog<SwarmEvent>,
    services_by_group: Index<ServiceGroup, ServiceId, Service>,
    nodes_by_group: Index<NodeGroup, NodeId, Node>,
    nodes_by_network: Index<NetworkId, NodeId, Node>,
    tasks_by_service: Index<ServiceId, TaskId, Task>,
    tasks_by_node: Index<NodeId, TaskId, Task>,
    tasks_by_network: Index<NetworkId, TaskId, Task>,
    /// Tasks that are unassigned and have not ended.
    unassigned: OrdSet<TaskId>,
    /// A cache that all versions share. The routes keep their tables here, whose type the store does not know.
    pub reader_cache: Arc<Mutex<Option<Box<dyn Any + Send>>>>,
}

impl View {
    /// Number of the last applied transaction.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The store version that results from applying the Raft log entry at `index`.
    pub fn version_at_log_index(&self, index: u64) -> u64 {
        self.base + index
    }

    /// Ensures that all later versions are greater than `version_base`.
    pub fn raise_version_base(&mut self, version_base: u64) {
        self.base = self.base.max(version_base);
    }

    /// The one cluster object; absent only before the first transaction of a new swarm.
    pub fn cluster(&self) -> Option<&Arc<Cluster>> {
        self.clusters.values().next()
    }

    /// All nodes, by id.
    pub fn nodes(&self) -> &Table<NodeId, Node> {
        &self.nodes
    }

    /// All services, by id.
    pub fn services(&self) -> &Table<ServiceId, Service> {
        self.services.objects_by_id()
    }

    /// The version in which a service was last created, changed or removed; 0 if unknown.
    pub fn services_version(&self) -> u64 {
        self.services_version
    }

    /// The services with this name, including those being removed.
    pub fn services_named<'a, 'n>(&'a self, name: &'n str) -> impl Iterator<Item = &'a Arc<Service>> + use<'a, 'n> {
        self.services.called(name)
    }

    /// All tasks, by id.
    pub fn tasks(&self) -> &Table<TaskId, Task> {
        &self.tasks
    }

    /// All networks, by id.
    pub fn networks(&self) -> &Table<NetworkId, Network> {
        self.networks.objects_by_id()
    }

    /// The networks with this name, including those being removed.
    pub fn networks_named<'a, 'n>(&'a self, name: &'n str) -> impl Iterator<Item = &'a Arc<Network>> + use<'a, 'n> {
        self.networks.called(name)
    }

    /// All standalone container attachments, by ID.
    pub fn attachments(&self) -> &Table<AttachmentId, Attachment> {
        &self.attachments
    }

    /// All secrets and configs, by id.
    pub fn blobs(&self) -> &Table<BlobId, Blob> {
        self.secrets_and_configs.objects_by_id()
    }

    /// Returns all secrets and configs whose name is `name`.
    pub fn blobs_named<'a, 'n>(&'a self, name: &'n str) -> impl Iterator<Item = &'a Arc<Blob>> + use<'a, 'n> {
        self.secrets_and_configs.called(name)
    }

    /// The services of a group, in the order of their ids.
    pub fn services_in_group<'a>(&'a self, group: &ServiceGroup) -> impl Iterator<Item = &'a Arc<Service>> + use<'a> {
        self.services_by_group.get(group).into_iter().flat_map(|services| services.values())
    }

    /// Returns the nodes in the index category `group`, such as unavailable nodes, sorted by node ID.
    pub fn nodes_in_group<'a>(&'a self, group: &NodeGroup) -> impl Iterator<Item = &'a Arc<Node>> + use<'a> {
        self.nodes_by_group.get(group).into_iter().flat_map(|nodes| nodes.values())
    }

    /// The nodes that have an address on a network, in the order of their ids.
    pub fn nodes_of_network<'a>(&'a self, network_id: &str) -> impl Iterator<Item = &'a Arc<Node>> + use<'a> {
        self.nodes_by_network.get(network_id).into_iter().flat_map(|nodes| nodes.values())
    }

    /// The tasks of a service, in the order of their ids.
    pub fn tasks_of_service<'a>(&'a self, service_id: &str) -> impl Iterator<Item = &'a Arc<Task>> + use<'a> {
        #[cfg(any(test, feature = "testing"))]
        WALKS.set(WALKS.get() + 1);
        self.tasks_by_service.get(service_id).into_iter().flat_map(|tasks| tasks.values())
    }

    /// Counts how often `work` scans all of a service's tasks: a cost measure independent of host load.
    #[cfg(any(test, feature = "testing"))]
    pub fn count_task_scans(work: impl FnOnce()) -> usize {
        WALKS.set(0);
        work();
        WALKS.get()
    }

    /// The tasks of a node, in the order of their ids.
    pub fn tasks_of_node<'a>(&'a self, node_id: &str) -> impl Iterator<Item = &'a Arc<Task>> + use<'a> {
        self.tasks_by_node.get(node_id).into_iter().flat_map(|tasks| tasks.values())
    }

    /// The tasks that are on a network, or were, in the order of their ids.
    pub fn tasks_of_network<'a>(&'a self, network_id: &str) -> impl Iterator<Item = &'a Arc<Task>> + use<'a> {
        self.tasks_by_network.get(network_id).into_iter().flat_map(|tasks| tasks.values())
    }

    /// The tasks that have not reached the state ASSIGNED, in the order of their ids.
    pub fn unassigned_tasks(&self) -> impl Iterator<Item = &Task> {
        self.unassigned.iter().filter_map(|id| self.tasks.get(id)).map(AsRef::as_ref)
    }

    /// The IDs of the services that have tasks, including removed services.
    pub fn service_ids_with_tasks(&self) -> impl Iterator<Item = &ServiceId> {
        self.tasks_by_service.keys()
    }

    /// The cached response to a recently executed request.
    pub fn cached_response(&self, request_id: &str) -> Option<&str> {
        self.requests.cached_response(request_id)
    }

    /// The objects changed since this manager's view at `version`; `None` if that is too old, in which case anything
    /// may have changed.
    pub fn objects_changed_since(&self, version: u64) -> Option<ChangedObjects> {
        self.recent.keys_changed_since(version).map(ChangedObjects::from_object_ids)
    }

    /// Recent events for all objects except tasks.
    pub fn events(&self) -> &ChangeLog<SwarmEvent> {
        &self.events
    }

    /// Recent task events.
    pub fn task_events(&self) -> &ChangeLog<SwarmEvent> {
        &self.task_events
    }

    /// Applies `transaction` atomically as `version`. A transaction that was already applied is skipped.
    ///
    /// # Errors
    /// If the transaction conflicts with this state; nothing is applied then.
    pub fn apply_transaction(&mut self, transaction: &StoreTransaction, version: u64) -> Result<(), ApplyError> {
        if self.requests.cached_response(&transaction.request_id).is_some() {
            self.version = version;
            return Ok(());
        }
        if let Some(request) =
            transaction.also.iter().find(|request| self.requests.cached_response(&request.id).is_some())
        {
            // Another leader has already executed one of the batched requests, so the caller must decide on the others again.
            return Err(ApplyError::Exists { kind: "request", id: request.id.clone() });
        }
        for action in &transaction.actions {
            self.check_action_conflicts(action)?;
        }
        let changed_ids: Vec<ObjectId> = transaction.actions.iter().filter_map(ObjectId::from_action).collect();
        // An object that several actions change gets one event.
        let states_before: BTreeMap<&ObjectId, Option<EventSubject>> =
            changed_ids.iter().map(|id| (id, EventSubject::find_in_view(self, id))).collect();
        self.apply_actions(&transaction.actions, version, transaction.time_ns);
        let new_events = states_before.into_iter().filter_map(|(id, state_before)| {
            events::event_for_change(
                id,
                state_before.as_ref(),
                EventSubject::find_in_view(self, id).as_ref(),
                transaction.time_ns,
            )
        });
        let (task_events, object_events) = new_events.partition(events::is_task_event);
        self.events.record_changed_keys(version, object_events, EVENTS_MAX);
        self.task_events.record_changed_keys(version, task_events, EVENTS_MAX);
        if changed_ids.iter().any(|id| matches!(id, ObjectId::Service(_))) {
            self.services_version = version;
        }
        self.recent.record_changed_keys(version, changed_ids, RECENT_MAX);
        self.requests.record_transaction(transaction, version);
        self.version = version;
        Ok(())
    }

    /// Applies these actions speculatively, for deciding on further changes in the same commit. Version and events are
    /// unchanged. Actions that conflict are skipped: the store will reject them.
    pub fn apply_speculatively(&mut self, actions: &[StoreAction], time_ns: i64) {
        if actions.iter().all(|action| self.check_action_conflicts(action).is_ok()) {
            self.apply_actions(actions, self.version, time_ns);
        }
    }

    fn apply_actions(&mut self, actions: &[StoreAction], version: u64, time_ns: i64) {
        for action in actions {
            match &action.action {
                Some(store_action::Action::Create(object)) | Some(store_action::Action::Update(object)) => {
                    self.put_object(object, version, time_ns);
                }
                Some(store_action::Action::Remove(reference)) => self.delete_object(reference.kind(), &reference.id),
                None => {}
            }
        }
    }

    /// Advances the store version to `version` for a Raft log entry that modified no objects.
    pub(crate) fn advance_version(&mut self, version: u64) {
        self.version = self.version.max(version);
    }

    /// Serializes the whole state, for writing to disk or sending to a follower.
    pub fn to_snapshot(&self) -> StoreSnapshot {
        fn all<K: Ord, V: Clone + Into<Object>>(table: &Table<K, V>) -> impl Iterator<Item = Object> {
            table.values().map(|stored_object| V::clone(stored_object).into())
        }
        let store_objects = all(&self.clusters)
            .chain(all(&self.nodes))
            .chain(all(self.services.objects_by_id()))
            .chain(all(&self.tasks))
            .chain(all(self.networks.objects_by_id()))
            .chain(all(&self.attachments))
            .chain(all(&self.volume_copies))
            .chain(all(&self.volume_operations))
            .chain(all(&self.route_certificates))
            .chain(all(&self.route_authorities))
            .chain(all(&self.records))
            .chain(all(self.secrets_and_configs.objects_by_id()));
        let mut objects: Vec<Object> = store_objects.collect();
        if schema_level(self) < skep_cluster_model::version::LEVEL {
            objects.iter_mut().for_each(skep_cluster_model::previous_release::to_stored_form);
        }
        StoreSnapshot { objects, version: self.version, requests: self.requests.to_snapshot(), version_base: self.base }
    }

    /// Rebuilds the store's state from a snapshot created by [`View::to_snapshot`].
    pub fn from_snapshot(snapshot: StoreSnapshot) -> Self {
        let mut view = Self {
            version: snapshot.version,
            base: snapshot.version_base,
            requests: CompletedRequests::from_snapshot(&snapshot.requests),
            recent: ChangeLog::starting_after(snapshot.version),
            events: ChangeLog::starting_after(snapshot.version),
            task_events: ChangeLog::starting_after(snapshot.version),
            ..Self::default()
        };
        for object in snapshot.objects {
            view.insert_object(object);
        }
        view
    }

    /// The stored object's version; `None` if there is none.
    fn stored_version(&self, kind: ObjectKind, id: &str) -> Option<u64> {
        match kind {
            ObjectKind::Cluster => self.clusters.get(id).map(|object| object.meta.version),
            ObjectKind::Node => self.nodes.get(id).map(|object| object.meta.version),
            ObjectKind::Service => self.services.objects_by_id().get(id).map(|object| object.meta.version),
            ObjectKind::Task => self.tasks.get(id).map(|object| object.meta.version),
            ObjectKind::Network => self.networks.objects_by_id().get(id).map(|object| object.meta.version),
            ObjectKind::Attachment => self.attachments.get(id).map(|object| object.meta.version),
            ObjectKind::Blob => self.secrets_and_configs.objects_by_id().get(id).map(|object| object.meta.version),
            ObjectKind::VolumeOperation => {
                self.volume_operations.get(id).map(|object| object.meta.unwrap_or_default().version)
            }
            ObjectKind::VolumeCopy => self.volume_copies.get(id).map(|object| object.meta.unwrap_or_default().version),
            ObjectKind::RouteAuthority => {
                self.route_authorities.get(id).map(|object| object.meta.unwrap_or_default().version)
            }
            ObjectKind::RouteCertificate => {
                self.route_certificates.get(id).map(|object| object.meta.unwrap_or_default().version)
            }
            ObjectKind::Record => self.records.get(id).map(|object| object.meta.unwrap_or_default().version),
            ObjectKind::Unspecified => None,
        }
    }

    pub fn check_action_conflicts(&self, action: &StoreAction) -> Result<(), ApplyError> {
        match &action.action {
            Some(store_action::Action::Create(object)) => {
                let (kind, id, _) = object_identity(object).ok_or(ApplyError::Unknown)?;
                match self.stored_version(kind, id) {
                    Some(_) => Err(ApplyError::Exists { kind: kind_name(kind), id: id.to_owned() }),
                    None => Ok(()),
                }
            }
            Some(store_action::Action::Update(object)) => {
                let (kind, id, meta) = object_identity(object).ok_or(ApplyError::Unknown)?;
                let expected_version = meta.map_or(0, |meta| meta.version);
                match self.stored_version(kind, id) {
                    None => Err(ApplyError::NotFound { kind: kind_name(kind), id: id.to_owned() }),
                    Some(current_version) if current_version != expected_version => Err(ApplyError::Version {
                        kind: kind_name(kind),
                        id: id.to_owned(),
                        stored: current_version,
                        expected: expected_version,
                    }),
                    Some(_) => Ok(()),
                }
            }
            Some(store_action::Action::Remove(reference)) if reference.kind() != ObjectKind::Unspecified => Ok(()),
            _ => Err(ApplyError::Unknown),
        }
    }

    fn put_object(&mut self, object: &Object, version: u64, time_ns: i64) {
        let mut object = object.clone();
        let meta = object.object.as_mut().map(|object| match object {
            object::Object::Cluster(proto_object) => &mut proto_object.meta,
            object::Object::Node(proto_object) => &mut proto_object.meta,
            object::Object::Service(proto_object) => &mut proto_object.meta,
            object::Object::Task(proto_object) => &mut proto_object.meta,
            object::Object::Network(proto_object) => &mut proto_object.meta,
            object::Object::Attachment(proto_object) => &mut proto_object.meta,
            object::Object::Blob(proto_object) => &mut proto_object.meta,
            object::Object::VolumeCopy(proto_object) => &mut proto_object.meta,
            object::Object::VolumeOperation(proto_object) => &mut proto_object.meta,
            object::Object::RouteCertificate(proto_object) => &mut proto_object.meta,
            object::Object::RouteAuthority(proto_object) => &mut proto_object.meta,
        });
        let Some(meta) = object.record.as_mut().map(|record| &mut record.meta).or(meta) else { return };
        let created_at_ns = meta.as_ref().map_or(0, |m| m.created_at_ns);
        *meta = Some(Meta {
            version,
            created_at_ns: if created_at_ns == 0 { time_ns } else { created_at_ns },
            updated_at_ns: time_ns,
        });
        self.insert_object(object);
    }

    fn insert_object(&mut self, mut object: Object) {
        skep_cluster_model::migrate::stored_object(&mut object);
        if let Some(record) = object.record {
            return put_object(&mut self.records, *record, |record| &record.id);
        }
        let Some(object) = object.object else { return };
        match object {
            object::Object::Cluster(typed_object) => {
                put_object(&mut self.clusters, Cluster::from(typed_object), |typed_object| &typed_object.id)
            }
            object::Object::Node(typed_object) => self.insert_node(Node::from(typed_object)),
            object::Object::Service(typed_object) => self.insert_service(Service::from(*typed_object)),
            object::Object::Network(typed_object) => {
                let object = Network::from(typed_object);
                self.networks.upsert(object.id.clone(), object);
            }
            object::Object::Attachment(typed_object) => {
                put_object(&mut self.attachments, Attachment::from(typed_object), |typed_object| &typed_object.id)
            }
            object::Object::VolumeCopy(typed_object) => {
                put_object(&mut self.volume_copies, typed_object, |typed_object| &typed_object.id)
            }
            object::Object::VolumeOperation(typed_object) => {
                put_object(&mut self.volume_operations, *typed_object, |typed_object| &typed_object.id)
            }
            object::Object::RouteCertificate(typed_object) => {
                put_object(&mut self.route_certificates, *typed_object, |typed_object| &typed_object.id)
            }
            object::Object::RouteAuthority(typed_object) => {
                put_object(&mut self.route_authorities, typed_object, |typed_object| &typed_object.id)
            }
            object::Object::Blob(typed_object) => {
                let object = Blob::from(typed_object);
                self.secrets_and_configs.upsert(object.id.clone(), object);
            }
            object::Object::Task(typed_object) => self.insert_task(Task::from(*typed_object)),
        }
    }

    fn insert_service(&mut self, service: Service) {
        let id = service.id.clone();
        let previous_service = self.services.objects_by_id().get(&id).cloned();
        self.services.upsert(id.clone(), service);
        let inserted_service = self.services.objects_by_id().get(&id);
        update_index(
            &mut self.services_by_group,
            previous_service.as_ref(),
            inserted_service,
            |service| &service.id,
            ServiceGroup::groups_of,
        );
    }

    fn insert_node(&mut self, node: Node) {
        let new_node = Arc::new(node);
        let previous_node = self.nodes.insert(new_node.id.clone(), new_node.clone());
        self.reindex_node(previous_node.as_ref(), Some(&new_node));
    }

    fn insert_task(&mut self, task: Task) {
        let new_task = Arc::new(task);
        let previous_task = self.tasks.insert(new_task.id.clone(), new_task.clone());
        self.reindex_task(previous_task.as_ref(), Some(&new_task));
    }

    fn delete_object(&mut self, kind: ObjectKind, id: &str) {
        match kind {
            ObjectKind::Cluster => _ = self.clusters.remove(id),
            ObjectKind::Node => {
                let removed_object = self.nodes.remove(id);
                self.reindex_node(removed_object.as_ref(), None);
            }
            ObjectKind::Service => {
                let removed_object = self.services.objects_by_id().get(id);
                update_index(
                    &mut self.services_by_group,
                    removed_object,
                    None,
                    |service| &service.id,
                    ServiceGroup::groups_of,
                );
                self.services.remove(id);
            }
            ObjectKind::Network => _ = self.networks.remove(id),
            ObjectKind::Attachment => _ = self.attachments.remove(id),
            ObjectKind::VolumeCopy => _ = self.volume_copies.remove(id),
            ObjectKind::VolumeOperation => _ = self.volume_operations.remove(id),
            ObjectKind::RouteCertificate => _ = self.route_certificates.remove(id),
            ObjectKind::RouteAuthority => _ = self.route_authorities.remove(id),
            ObjectKind::Blob => _ = self.secrets_and_configs.remove(id),
            ObjectKind::Task => {
                let removed_object = self.tasks.remove(id);
                self.reindex_task(removed_object.as_ref(), None);
            }
            ObjectKind::Record => _ = self.records.remove(id),
            ObjectKind::Unspecified => {}
        }
    }

    /// Updates the indexes for a node that changed from `old_node` to `new_node`.
    fn reindex_node(&mut self, old_node: Option<&Arc<Node>>, new_node: Option<&Arc<Node>>) {
        update_index(&mut self.nodes_by_network, old_node, new_node, |node| &node.id, node_network_ids);
        update_index(&mut self.nodes_by_group, old_node, new_node, |node| &node.id, NodeGroup::groups_of);
    }

    /// Updates the indexes for a task that changed from `old_task` to `new_task`.
    fn reindex_task(&mut self, old_task: Option<&Arc<Task>>, new_task: Option<&Arc<Task>>) {
        let service_ids_of = |task: &Arc<Task>| vec![task.service_id.clone()];
        let node_of_task =
            |task: &Arc<Task>| Some(task.node_id.clone()).filter(|node| !node.is_empty()).into_iter().collect();
        let network_ids_of =
            |task: &Arc<Task>| task.networks.iter().map(|network| network.network_id.clone()).collect();
        update_index(&mut self.tasks_by_service, old_task, new_task, |task| &task.id, service_ids_of);
        update_index(&mut self.tasks_by_node, old_task, new_task, |task| &task.id, node_of_task);
        update_index(&mut self.tasks_by_network, old_task, new_task, |task| &task.id, network_ids_of);
        let is_unassigned = |task: &&Arc<Task>| task.state() < TaskState::Assigned;
        match (old_task.filter(is_unassigned), new_task.filter(is_unassigned)) {
            (None, Some(task)) => _ = self.unassigned.insert(task.id.clone()),
            (Some(task), None) => _ = self.unassigned.remove(&task.id),
            _ => {}
        }
    }
}

fn put_object<K: Ord + Clone, V>(table: &mut Table<K, V>, object: V, id_of: impl Fn(&V) -> &K) {
    table.insert(id_of(&object).clone(), Arc::new(object));
}

/// The networks on which a node has an address.
fn node_network_ids(node: &Arc<Node>) -> Vec<NetworkId> {
    node.attachments.iter().map(|attachment| attachment.network_id.clone()).collect()
}

/// Indexes the object under the ID of each current owner, and removes it from the entries of its former owners.
fn update_index<Owner: Ord + Clone, K: Ord + Clone, V>(
    index: &mut Index<Owner, K, V>,
    old_object: Option<&Arc<V>>,
    new_object: Option<&Arc<V>>,
    id_of: impl Fn(&V) -> &K,
    owners: impl Fn(&Arc<V>) -> Vec<Owner>,
) {
    let current_owners = new_object.map(&owners).unwrap_or_default();
    if let Some(old_object) = old_object {
        for old_owner in owners(old_object).iter().filter(|old_owner| !current_owners.contains(old_owner)) {
            let Some(objects) = index.get_mut(old_owner) else { continue };
            objects.remove(id_of(old_object));
            if objects.is_empty() {
                index.remove(old_owner);
            }
        }
    }
    let Some(new_object) = new_object else { return };
    for owner in current_owners {
        match index.get_mut(&owner) {
            Some(objects) => _ = objects.insert(id_of(new_object).clone(), new_object.clone()),
            None => _ = index.insert(owner, Table::unit(id_of(new_object).clone(), new_object.clone())),
        }
    }
}

/// The name of an object kind, for error messages.
fn kind_name(kind: ObjectKind) -> &'static str {
    match kind {
        ObjectKind::Cluster => "cluster",
        ObjectKind::Node => "node",
        ObjectKind::Service => "service",
        ObjectKind::Task => "task",
        ObjectKind::Network => "network",
        ObjectKind::Attachment => "attachment",
        ObjectKind::Blob => "blob",
        ObjectKind::VolumeCopy => "volume",
        ObjectKind::VolumeOperation => "volume operation",
        ObjectKind::RouteCertificate => "certificate",
        ObjectKind::RouteAuthority => "certificate authority",
        ObjectKind::Record => "record",
        ObjectKind::Unspecified => "object",
    }
}

/// An object's kind, ID and metadata.
pub(super) fn object_identity(object: &Object) -> Option<(ObjectKind, &str, Option<&Meta>)> {
    if let Some(record) = &object.record {
        return Some((ObjectKind::Record, &record.id, record.meta.as_ref()));
    }
    Some(match object.object.as_ref()? {
        object::Object::Cluster(o) => (ObjectKind::Cluster, &o.id, o.meta.as_ref()),
        object::Object::Node(o) => (ObjectKind::Node, &o.id, o.meta.as_ref()),
        object::Object::Service(o) => (ObjectKind::Service, &o.id, o.meta.as_ref()),
        object::Object::Task(o) => (ObjectKind::Task, &o.id, o.meta.as_ref()),
        object::Object::Network(o) => (ObjectKind::Network, &o.id, o.meta.as_ref()),
        object::Object::Attachment(o) => (ObjectKind::Attachment, &o.id, o.meta.as_ref()),
        object::Object::Blob(o) => (ObjectKind::Blob, &o.id, o.meta.as_ref()),
        object::Object::VolumeCopy(o) => (ObjectKind::VolumeCopy, &o.id, o.meta.as_ref()),
        object::Object::VolumeOperation(o) => (ObjectKind::VolumeOperation, &o.id, o.meta.as_ref()),
        object::Object::RouteCertificate(o) => (ObjectKind::RouteCertificate, &o.id, o.meta.as_ref()),
        object::Object::RouteAuthority(o) => (ObjectKind::RouteAuthority, &o.id, o.meta.as_ref()),
    })
}

#[cfg(test)]
mod tests;
