//! A bounded log of recently changed objects, so that a reader with an older view need not scan all of the new one.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;
use skep_cluster_api::{ObjectKind, StoreAction, store_action};
use skep_cluster_model::{AttachmentId, BlobId, NetworkId, NodeId, ServiceId, TaskId};

use super::View;
use super::view::object_identity;

/// The recently changed keys, by version. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ChangeLog<K> {
    steps: OrdMap<u64, Arc<[K]>>,
    /// Total number of keys across all retained versions.
    key_count: usize,
    /// The change log has no entries for this store version or earlier ones, so it can only report later changes.
    forgotten: u64,
}

impl<K> ChangeLog<K> {
    /// Creates a log that records changes after `version`.
    pub fn starting_after(version: u64) -> Self {
        Self { steps: OrdMap::new(), key_count: 0, forgotten: version }
    }

    /// Records the keys changed in `version`, which must exceed all earlier ones. Drops the oldest beyond `max_keys` keys.
    pub fn record_changed_keys(&mut self, version: u64, keys: Vec<K>, max_keys: usize) {
        if keys.is_empty() {
            return;
        }
        self.key_count += keys.len();
        self.steps.insert(version, keys.into());
        while self.key_count > max_keys
            && let Some((oldest_version, count)) = self.steps.get_min().map(|(version, keys)| (*version, keys.len()))
        {
            self.steps.remove(&oldest_version);
            self.key_count -= count;
            self.forgotten = oldest_version;
        }
    }

    /// The keys changed after `version`, possibly with duplicates; `None` if they are no longer retained.
    pub fn keys_changed_since(&self, version: u64) -> Option<impl Iterator<Item = &K>> {
        let newer_versions = || self.steps.range(version.saturating_add(1)..);
        (version >= self.forgotten).then(|| newer_versions().flat_map(|(_, keys)| keys.iter()))
    }
}

impl<K> ChangeLog<K> {
    /// All retained changes, by version.
    pub fn all(&self) -> impl Iterator<Item = &K> {
        self.steps.values().flat_map(|changed_keys| changed_keys.iter())
    }
}

impl<K> Default for ChangeLog<K> {
    fn default() -> Self {
        Self::starting_after(0)
    }
}

/// Names an object of any kind.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObjectId {
    Cluster,
    Node(NodeId),
    Service(ServiceId),
    Task(TaskId),
    Network(NetworkId),
    Attachment(AttachmentId),
    Blob(BlobId),
    VolumeCopy(String),
    VolumeOperation(String),
    RouteCertificate(String),
    RouteAuthority(String),
    Record(String),
}

impl ObjectId {
    /// The ID of the object that the action changes.
    pub fn from_action(action: &StoreAction) -> Option<Self> {
        let (kind, id) = match action.action.as_ref()? {
            store_action::Action::Create(object) | store_action::Action::Update(object) => {
                let (kind, id, _) = object_identity(object)?;
                (kind, id)
            }
            store_action::Action::Remove(reference) => (reference.kind(), reference.id.as_str()),
        };
        Some(match kind {
            ObjectKind::Cluster => Self::Cluster,
            ObjectKind::Node => Self::Node(id.into()),
            ObjectKind::Service => Self::Service(id.into()),
            ObjectKind::Task => Self::Task(id.into()),
            ObjectKind::Network => Self::Network(id.into()),
            ObjectKind::Attachment => Self::Attachment(id.into()),
            ObjectKind::Blob => Self::Blob(id.into()),
            ObjectKind::VolumeCopy => Self::VolumeCopy(id.into()),
            ObjectKind::VolumeOperation => Self::VolumeOperation(id.into()),
            ObjectKind::RouteCertificate => Self::RouteCertificate(id.into()),
            ObjectKind::RouteAuthority => Self::RouteAuthority(id.into()),
            ObjectKind::Record => Self::Record(id.into()),
            ObjectKind::Unspecified => return None,
        })
    }
}

/// The objects that may differ between two views, including those that exist in only one.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ChangedObjects {
    /// Whether the cluster object changed.
    pub cluster: bool,
    pub nodes: BTreeSet<NodeId>,
    pub services: BTreeSet<ServiceId>,
    pub tasks: BTreeSet<TaskId>,
    pub networks: BTreeSet<NetworkId>,
    pub attachments: BTreeSet<AttachmentId>,
    pub blobs: BTreeSet<BlobId>,
    /// Whether any volume copy, volume operation or record changed.
    pub volumes: bool,
    /// Whether any route certificate or issuing authority changed.
    pub certificates: bool,
}

impl ChangedObjects {
    /// Marks every object in `view` as changed.
    pub fn all(view: &View) -> Self {
        Self {
            cluster: true,
            volumes: true,
            certificates: true,
            nodes: view.nodes().keys().cloned().collect(),
            services: view.services().keys().cloned().collect(),
            tasks: view.tasks().keys().cloned().collect(),
            networks: view.networks().keys().cloned().collect(),
            attachments: view.attachments().keys().cloned().collect(),
            blobs: view.blobs().keys().cloned().collect(),
        }
    }

    pub(super) fn from_object_ids<'a>(changes: impl Iterator<Item = &'a ObjectId>) -> Self {
        let mut changed_objects = Self::default();
        for object_id in changes {
            match object_id {
                ObjectId::Cluster => changed_objects.cluster = true,
                ObjectId::Node(object_id) => _ = changed_objects.nodes.insert(object_id.clone()),
                ObjectId::Service(object_id) => _ = changed_objects.services.insert(object_id.clone()),
                ObjectId::Task(object_id) => _ = changed_objects.tasks.insert(object_id.clone()),
                ObjectId::Network(object_id) => _ = changed_objects.networks.insert(object_id.clone()),
                ObjectId::Attachment(object_id) => _ = changed_objects.attachments.insert(object_id.clone()),
                ObjectId::Blob(object_id) => _ = changed_objects.blobs.insert(object_id.clone()),
                ObjectId::VolumeCopy(_) | ObjectId::VolumeOperation(_) | ObjectId::Record(_) => {
                    changed_objects.volumes = true
                }
                ObjectId::RouteCertificate(_) | ObjectId::RouteAuthority(_) => changed_objects.certificates = true,
            }
        }
        changed_objects
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_log_retains_only_the_newest_changes() {
        let mut recent = ChangeLog::starting_after(3);
        let since = |recent: &ChangeLog<&'static str>, version| {
            recent.keys_changed_since(version).map(|keys| keys.copied().collect::<Vec<_>>())
        };
        assert_eq!((since(&recent, 2), since(&recent, 3)), (None, Some(vec![])));
        recent.record_changed_keys(5, vec!["a", "b"], 3);
        recent.record_changed_keys(6, vec![], 3);
        recent.record_changed_keys(7, vec!["b"], 3);
        assert_eq!(since(&recent, 3), Some(vec!["a", "b", "b"]));
        assert_eq!(since(&recent, 5), Some(vec!["b"]));
        recent.record_changed_keys(9, vec!["c"], 3);
        assert_eq!((since(&recent, 4), since(&recent, 5)), (None, Some(vec!["b", "c"])));
        recent.record_changed_keys(10, vec!["d"; 4], 3);
        assert_eq!((since(&recent, 9), since(&recent, 10)), (None, Some(vec![])));
    }
}
