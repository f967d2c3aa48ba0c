//! The secrets, configs and registry credentials of this node's tasks. **In memory only:** after an agent restart the
//! managers send them again, and until then no task that needs one is started; running containers have their own
//! copies.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_cluster_model::{AssignedBlob, BlobKind, ContainerSpec, blob_references};

/// Secrets, configs and registry credentials, keyed by ID and version.
#[derive(Debug, Clone, Default)]
pub(super) struct SecretCache(BTreeMap<(String, u64), Arc<AssignedBlob>>);

/// A secret or config has not arrived yet. It was assigned with the task, so it will arrive shortly if it still exists.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{kind} {name} has not reached this node yet")]
pub(super) struct MissingBlob {
    kind: BlobKind,
    name: String,
}

impl SecretCache {
    /// Replaces the contents; returns false if nothing changed.
    pub(super) fn replace_contents<'a>(
        &mut self,
        desired_secrets: impl Iterator<Item = &'a Arc<AssignedBlob>>,
    ) -> bool {
        let desired_secrets: BTreeMap<_, _> =
            desired_secrets.map(|secret| ((secret.id.clone(), secret.version), secret.clone())).collect();
        let list_versions = |blobs: &BTreeMap<_, Arc<AssignedBlob>>| -> Vec<_> {
            blobs.values().map(|secret| (secret.id.clone(), secret.version, secret.number)).collect()
        };
        let has_changed = list_versions(&desired_secrets) != list_versions(&self.0);
        self.0 = desired_secrets;
        has_changed
    }

    /// The registry credentials for a container's image: Docker's `X-Registry-Auth`, or empty.
    ///
    /// # Errors
    /// The registry credentials have not arrived yet.
    pub(super) fn registry_credentials_for(&self, container: &ContainerSpec) -> Result<String, MissingBlob> {
        let id = &container.registry_login;
        if id.is_empty() {
            // A stored spec may hold the credentials itself.
            return Ok(container.registry_auth.clone());
        }
        let credentials = self.0.get(&(id.clone(), 0)).map(|login| String::from_utf8_lossy(&login.data).into_owned());
        credentials.ok_or_else(|| MissingBlob { kind: BlobKind::Login, name: id.clone() })
    }

    /// The secrets and configs that a container mounts, in the order of [`blob_references`].
    ///
    /// # Errors
    /// Names the first secret or config that has not arrived yet.
    pub(super) fn mounted_by_container(
        &self,
        container: &ContainerSpec,
    ) -> Result<Vec<Arc<AssignedBlob>>, MissingBlob> {
        let cached_secrets = blob_references(container).map(|(kind, reference)| {
            let cached_secret = self.0.get(&(reference.blob_id.clone(), reference.version));
            cached_secret.cloned().ok_or_else(|| MissingBlob { kind, name: reference.name.clone() })
        });
        cached_secrets.collect()
    }
}
