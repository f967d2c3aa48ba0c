//! Creates a migrated service so that it uses the copied image and finds the copied data.

use std::time::Duration;

use skep_image::{PullOptions, Reference};

use super::inventory::copy_name;
use super::plan::ServiceCreation;
use crate::blocking::run_blocking;
use crate::client::Swarm;
use crate::docker::service::ServiceSpec;
use crate::engine::Engine;
use crate::error::{Result, chain_of};
use crate::services::image::Pinning;
use crate::services::tasks::ListTasks;
use crate::volumes::SOURCE_LABEL;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often to look for a new service's tasks.
const POLLS_MAX: usize = 200;

impl Engine {
    pub(super) async fn migrate_service(&self, creation: &ServiceCreation) -> Result<Vec<String>> {
        let (engine, volumes) = (self.clone(), creation.local_volumes.clone());
        run_blocking(move || engine.require_current_volumes(&volumes)).await?;
        let (swarm, mut spec) = (self.swarm().await?, creation.spec.clone());
        let mut warnings = Vec::new();
        if creation.may_use_copy {
            warnings.extend(self.pin_to_copy(&swarm, &mut spec).await?);
        }
        let as_named = Pinning { as_named: true, ..Pinning::default() };
        let service = swarm.create_service(&spec, &PullOptions::default(), as_named).await?;
        if creation.homes.is_empty() {
            return Ok(warnings.into_iter().chain(service.warnings.unwrap_or_default()).collect());
        }
        // Other nodes may have volumes of the same name from Docker's earlier tasks. The choice goes to a task that waits.
        let request = ListTasks { service_ids: vec![service.id], ..ListTasks::default() };
        for _ in 0..POLLS_MAX {
            let tasks = swarm.list_tasks(&request).await?;
            if !tasks.is_empty() && tasks.iter().all(|it| it.task.status.state.as_deref() != Some("new")) {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        for (volume, host) in &creation.homes {
            match swarm.use_existing_volume(volume, host).await {
                // The first note only repeats the choice.
                Ok(notes) => warnings.extend(notes.into_iter().skip(1).map(|note| format!("volume {volume}: {note}"))),
                Err(error) => {
                    return Err(error.because(format!("it is created, but may not use volume {volume} on {host}")));
                }
            }
        }
        Ok(warnings)
    }

    /// Replaces the registry's digest, which `docker save` loses, by that of the copy. Other nodes then get the image from a peer.
    /// Returns a warning if no node has a copy.
    async fn pin_to_copy(&self, swarm: &Swarm, spec: &mut ServiceSpec) -> Result<Option<String>> {
        let image = spec.task_template.container_spec.get_or_insert_default().image.get_or_insert_default();
        let Ok(original) = image.parse::<Reference>() else { return Ok(None) };
        let Some(name) = copy_name(&original) else { return Ok(None) };
        let (engine, text) = (self.clone(), name.familiar_reference());
        let pinned = match run_blocking(move || Ok(engine.runtime()?.images().resolve(&text)?)).await {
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
