//! Creates a migrated service so that it uses the copied image and finds the copied data.

use skep_common::blocking::try_blocking;
use skep_image::{PullOptions, Reference};

use super::inventory::copy_name;
use super::plan::{Homes, ServiceCreation};
use crate::client::Swarm;
use crate::docker::service::ServiceSpec;
use crate::engine::Engine;
use crate::error::{Result, chain_of};
use crate::host::volumes::SOURCE_LABEL;
use crate::swarm::services::image::Pinning;

impl Engine {
    pub(super) async fn migrate_service(&self, creation: &ServiceCreation) -> Result<Vec<String>> {
        let (engine, volumes) = (self.clone(), creation.local_volumes.clone());
        try_blocking(move || engine.require_current_volumes(&volumes)).await?;
        let (swarm, mut spec) = (self.swarm().await?, creation.spec.clone());
        let Homes { volumes, hosts } = &creation.homes;
        let assign_volumes = async || {
            let name = creation.spec.name.clone().unwrap_or_default();
            if hosts.is_empty() {
                Ok(())
            } else {
                swarm.client().assign_volumes(name, volumes.clone(), hosts.clone()).await
            }
        };
        let mut warnings = Vec::new();
        if !creation.exists {
            if creation.may_use_copy {
                warnings.extend(self.pin_to_copy(&swarm, &mut spec).await?);
            }
            // With this, no task starts on another copy. It still waits if Docker's earlier tasks have left copies on other nodes.
            assign_volumes().await?;
            let as_named = Pinning { as_named: true, ..Pinning::default() };
            let service = swarm.create_service(&spec, &PullOptions::default(), as_named).await?;
            // Those about volumes predict that wait, which the second call ends.
            warnings.extend(service.warnings.filter(|_| hosts.is_empty()).unwrap_or_default());
        }
        assign_volumes().await?;
        Ok(warnings)
    }

    /// Replaces the registry's digest, which `docker save` loses, by that of the copy. Other nodes then get the image from a peer.
    /// Returns a warning if no node has a copy.
    async fn pin_to_copy(&self, swarm: &Swarm, spec: &mut ServiceSpec) -> Result<Option<String>> {
        let image = spec.task_template.container_spec.get_or_insert_default().image.get_or_insert_default();
        let Ok(original) = image.parse::<Reference>() else { return Ok(None) };
        let Some(name) = copy_name(&original) else { return Ok(None) };
        let (engine, text) = (self.clone(), name.familiar_reference());
        let pinned = match try_blocking(move || Ok(engine.runtime()?.images().resolve(&text)?)).await {
            Ok(local) => swarm.share_image(local.id, vec![original.clone()]).await?.pop(),
            Err(_) => match swarm.client().seek_image(name.canonical()).await.as_deref() {
                Ok([copy]) => copy.digest.parse().ok().map(|digest| original.with_digest(digest)),
                Ok(_) => None,
                Err(error) => return Ok(Some(format!("cannot look for a copy of image {image}: {}", chain_of(error)))),
            },
        };
        let Some(pinned) = pinned else {
            return Ok(Some(format!("no node has a copy of image {image}, so the tasks pull it from its registry")));
        };
        let original = std::mem::replace(image, pinned.familiar_reference());
        spec.labels.get_or_insert_default().insert(SOURCE_LABEL.to_owned(), original);
        Ok(None)
    }
}
