//! The secrets and configs of this node's tasks, and what their images are pulled with. **In memory only:** after a restart of
//! the agent they come again from the managers, and until then no task that needs one is started; what runs has its own.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::model::{AssignedBlob, BlobKind, ContainerSpec, blob_references};

/// By id and version, as references have it.
#[derive(Debug, Clone, Default)]
pub(super) struct Blobs(BTreeMap<(String, u64), Arc<AssignedBlob>>);

/// It was assigned with the task, and comes in a moment, if it still exists.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{kind} {name} has not reached this node yet")]
pub(super) struct Missing {
    kind: BlobKind,
    name: String,
}

impl Blobs {
    /// Has these and no others; false if that is so already.
    pub(super) fn replace<'a>(&mut self, wanted: impl Iterator<Item = &'a Arc<AssignedBlob>>) -> bool {
        let wanted: BTreeMap<_, _> = wanted.map(|blob| ((blob.id.clone(), blob.version), blob.clone())).collect();
        let numbers = |blobs: &BTreeMap<_, Arc<AssignedBlob>>| -> Vec<_> {
            blobs.values().map(|blob| (blob.id.clone(), blob.version, blob.number)).collect()
        };
        let differs = numbers(&wanted) != numbers(&self.0);
        self.0 = wanted;
        differs
    }

    /// What the image of a container is pulled with: docker's `X-Registry-Auth`, or nothing.
    ///
    /// # Errors
    /// It is not here.
    pub(super) fn login(&self, container: &ContainerSpec) -> Result<String, Missing> {
        let id = &container.registry_login;
        if id.is_empty() {
            // As older releases have it.
            return Ok(container.registry_auth.clone());
        }
        let found = self.0.get(&(id.clone(), 0)).map(|login| String::from_utf8_lossy(&login.data).into_owned());
        found.ok_or_else(|| Missing { kind: BlobKind::Login, name: id.clone() })
    }

    /// All that a container finds as files, in the order of [`blob_references`].
    ///
    /// # Errors
    /// The first that is not here.
    pub(super) fn of(&self, container: &ContainerSpec) -> Result<Vec<Arc<AssignedBlob>>, Missing> {
        let found = blob_references(container).map(|(kind, reference)| {
            let found = self.0.get(&(reference.blob_id.clone(), reference.version));
            found.cloned().ok_or_else(|| Missing { kind, name: reference.name.clone() })
        });
        found.collect()
    }
}
