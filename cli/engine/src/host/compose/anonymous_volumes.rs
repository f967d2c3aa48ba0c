//! The anonymous volumes of a project's containers. They belong to the service, so they outlive an update and a `down`.

use skep_common::blocking::try_blocking;

use super::{Member, PROJECT};
use crate::engine::Engine;
use crate::error::Result;

/// What a recreated container gets in place of its predecessor's anonymous volumes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum AnonymousVolumes {
    /// The same volumes.
    #[default]
    Inherit,
    /// Empty volumes. The old ones remain until they are pruned.
    Renew,
}

/// The name under which a service's container with this number owns volumes.
pub(super) fn owner_name(project: &str, service: &str, number: u64) -> String {
    format!("{project}/{service}/{number}")
}

impl Member {
    /// `None` for a container of `compose run`, whose volumes are its own.
    pub(super) fn volume_owner(&self) -> Option<String> {
        let project = self.container.labels.get(PROJECT).filter(|_| !self.is_one_off)?;
        Some(owner_name(project, &self.service, self.number))
    }
}

impl Engine {
    /// Leaves a container's anonymous volumes to its owner's next container.
    pub(super) async fn keep_anonymous_volumes(&self, id: &str, owner: Option<String>) -> Result<()> {
        let (Some(owner), runtime, id) = (owner, self.runtime()?, id.to_owned()) else { return Ok(()) };
        try_blocking(move || Ok(runtime.keep_anonymous_volumes(&id, &owner)?)).await
    }
}
