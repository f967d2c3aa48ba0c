//! Applies a migration plan step by step, through the engine's ordinary operations.

use std::sync::Arc;

use skep_common::blocking::try_blocking;
use skep_image::{Progress, Reference, pin_image_to_digest};

use super::client::Docker;
use super::inventory::{COPY_TAG_PREFIX, Image};
use super::local::Drafts;
use super::plan::{ContainerCreation, Item, MigrationWork, Start, VolumeCopy};
use crate::docker::create::{Config, CreateResponse};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::host::containers::RemoveContainer;
use crate::host::images::LoadImages;
use crate::host::volumes::SOURCE_LABEL;

fn step_error(items: &[&Item], error: Error) -> Error {
    let names: Vec<&str> = items.iter().map(|item| item.name.as_str()).collect();
    let kind_name = items.first().map_or("", |item| item.kind.word());
    error.because(format!("cannot migrate {kind_name} {}", names.join(", ")))
}

impl Engine {
    /// Applies one step of a migration plan and reports image layers to `progress`. Returns warnings for the user.
    ///
    /// # Errors
    /// The step failed. Other steps can still be applied.
    pub async fn apply_migration_step(
        &self,
        docker: &Docker,
        step_items: &[&Item],
        progress: Arc<dyn Progress>,
    ) -> Result<Vec<String>> {
        match step_items {
            [item] if !matches!(item.work, Some(MigrationWork::Image(..))) => self.apply_migration_item(item).await,
            images => self.migrate_images(docker, images, progress).await.map_err(|error| step_error(images, error)),
        }
    }

    /// Applies a step that needs no dockerd, as all of the switch and of the way back do. Returns warnings for the user.
    ///
    /// # Errors
    /// The step failed.
    pub async fn apply_migration_item(&self, item: &Item) -> Result<Vec<String>> {
        self.migrate_item(item).await.map_err(|error| step_error(&[item], error))
    }

    async fn migrate_images(
        &self,
        docker: &Docker,
        items: &[&Item],
        progress: Arc<dyn Progress>,
    ) -> Result<Vec<String>> {
        let (mut images, mut export_names) = (Vec::new(), Vec::new());
        for item in items {
            let Some(MigrationWork::Image(image, names)) = &item.work else { continue };
            export_names.extend(image.names.iter().map(Reference::familiar_reference));
            export_names.extend(image.ids.first().filter(|_| image.names.is_empty()).cloned());
            images.push((image.clone(), names.clone()));
        }
        let request = LoadImages { platform: None, names: Some(images.iter().flat_map(|it| it.1.clone()).collect()) };
        let engine = self.clone();
        let load = move |archive: &mut dyn std::io::Read| {
            let loaded = engine.load_images(&request, archive, &*progress)?;
            for (image, names) in images {
                // Docker's ID may be the digest of an index, which the copy does not have.
                let copy = loaded.iter().find(|it| image.names.first().is_none_or(|name| it.names.contains(name)));
                let missing = || Error::not_found(format!("docker's archive lacks {}", image.display_name()));
                let id = copy.ok_or_else(missing)?.id.to_string();
                engine.edit_saved(|saved| saved.images.extend(image.ids.first().map(|it| (it.clone(), id.clone()))))?;
                engine.name_image(&id, &names)?;
            }
            Ok(Vec::new())
        };
        docker.export_images(&export_names, load).await
    }

    /// A service names its image by the copy's digest, so this node must know it by that too. The tag comes last, because it tells the
    /// next run that nothing is left to do.
    fn name_image(&self, id: &str, names: &[Reference]) -> Result<()> {
        let runtime = self.runtime()?;
        for name in names {
            if name.tag().is_some_and(|tag| tag.starts_with(COPY_TAG_PREFIX)) {
                pin_image_to_digest(runtime.images(), &runtime.images().resolve(id)?.id, name)?;
            }
            self.tag_image(id, name)?;
        }
        Ok(())
    }

    async fn migrate_item(&self, item: &Item) -> Result<Vec<String>> {
        let (engine, name) = (self.clone(), item.name.clone());
        if matches!(item.work, Some(MigrationWork::Leave(_) | MigrationWork::Stop { .. } | MigrationWork::Return(_))) {
            self.edit_saved(|saved| saved.is_switched = false)?;
        }
        match &item.work {
            Some(MigrationWork::Discard(Drafts { containers, networks })) => {
                for name in containers {
                    self.remove_container(name, RemoveContainer::default()).await?;
                }
                for name in networks {
                    self.remove_network(name).await?;
                }
            }
            Some(MigrationWork::Names(image_id, names)) => {
                let (image_id, names) = (image_id.clone(), names.clone());
                try_blocking(move || engine.name_image(&image_id, &names)).await?;
            }
            Some(MigrationWork::Volume(request)) => {
                let request = request.clone();
                try_blocking(move || engine.create_volume(&request)).await?;
            }
            Some(MigrationWork::Files(VolumeCopy { from, labels, is_anonymous, writers })) => {
                let (pair, labels, is_anonymous, writers) =
                    (self.volume_pair(&name, from)?, labels.clone(), *is_anonymous, *writers);
                try_blocking(move || pair.copy_here(&labels, is_anonymous, writers)).await?;
            }
            Some(MigrationWork::Network(request)) => {
                let id = self.migrate_network(request).await?;
                if request.scope.is_none() && request.name != "bridge" {
                    self.edit_saved(|saved| _ = saved.networks.insert(id))?;
                }
            }
            Some(MigrationWork::Container(creation)) => return self.migrate_container(&name, creation).await,
            Some(MigrationWork::Start(start)) => return self.start_migrated(&name, start).await,
            Some(MigrationWork::Blob(kind, spec)) => _ = self.swarm().await?.create_blob(*kind, spec).await?,
            Some(MigrationWork::Node(change)) => self.swarm().await?.change_node(&name, change).await?,
            Some(MigrationWork::Service(creation)) => return self.migrate_service(creation).await,
            Some(MigrationWork::Leave(agent)) => return self.leave_for_docker(agent).await,
            Some(MigrationWork::Stop { is_copy }) => return self.stop_for_docker(&name, *is_copy).await,
            Some(MigrationWork::Return(original)) => {
                let pair = self.volume_pair(&name, original)?;
                let old_files = try_blocking(move || pair.copy_back()).await?;
                return Ok(Vec::from_iter(old_files.map(|it| format!("docker's old files are in {}", it.display()))));
            }
            Some(MigrationWork::Image(..)) | None => {}
        }
        Ok(Vec::new())
    }

    /// Compose v1 calls an image that it builds `PROJECT_SERVICE`. Under today's name, the first `up` does not build it again. Blocks.
    fn tag_as_compose_v2(&self, config: &Config) -> Result<()> {
        let label = |key: &str| config.labels.as_ref()?.get(&format!("com.docker.compose.{key}"));
        let names = label("project").zip(label("service"));
        let built = names.filter(|(project, service)| config.image == format!("{project}_{service}"));
        match built.and_then(|(project, service)| format!("{project}-{service}").parse::<Reference>().ok()) {
            Some(name) if self.runtime()?.images().resolve(&name.to_string()).is_err() => {
                self.tag_image(&config.image, &name)
            }
            _ => Ok(()),
        }
    }

    async fn migrate_container(&self, name: &str, creation: &ContainerCreation) -> Result<Vec<String>> {
        let ContainerCreation { request, image, volumes, compose_request, layer, start } = creation;
        let (engine, mut request, mut image, volumes) =
            (self.clone(), (**request).clone(), image.clone(), volumes.clone());
        let request = try_blocking(move || {
            // Creating the container would create an empty volume in the place of one whose step has failed.
            volumes.iter().try_for_each(|name| engine.runtime()?.volumes().get(name).map(drop).map_err(Error::from))?;
            image.ids.extend(engine.load_saved()?.images.remove(&image.ids.first().cloned().unwrap_or_default()));
            let image_name = &mut request.body.config.image;
            *image_name = engine.local_image_name(image_name, &image)?;
            engine.tag_as_compose_v2(&request.body.config)?;
            Ok(request)
        });
        let CreateResponse { id, mut warnings } = self.create_container(request.await?).await?;
        let (engine, compose_request, layer) = (self.clone(), compose_request.clone(), layer.clone());
        try_blocking(move || {
            engine.remember_container(&id)?;
            engine.edit_saved(|saved| saved.requests.extend(compose_request.map(|it| (id.clone(), *it))))?;
            layer.map_or(Ok(()), |layer| engine.copy_layer(&id, &layer))
        })
        .await?;
        if let Some(start) = start {
            warnings.extend(self.start_migrated(name, start).await?);
        }
        Ok(warnings)
    }

    /// Lets later runs replace a container, unless it is started again.
    pub(super) fn remember_container(&self, name: &str) -> Result<()> {
        let container = self.inspect_container(name, false)?;
        self.edit_saved(|saved| _ = saved.containers.insert(container.id, container.state.started_at))
    }

    async fn start_migrated(&self, name: &str, start: &Start) -> Result<Vec<String>> {
        for dependency in &start.after {
            self.await_health(dependency).await?;
        }
        let (engine, name, volumes, layer) =
            (self.clone(), name.to_owned(), start.volumes.clone(), start.layer.clone());
        try_blocking(move || {
            if engine.inspect_container(&name, false)?.state.running {
                return Ok(Vec::new());
            }
            engine.require_current_volumes(&volumes)?;
            layer.map_or(Ok(()), |layer| engine.copy_layer(&name, &layer))?;
            engine.start_container(&name)
        })
        .await
    }

    /// Fails if a volume was not migrated: its step has failed, or something else has created it since the plan was made.
    pub(super) fn require_current_volumes(&self, names: &[String]) -> Result<()> {
        for name in names {
            let volume = self.runtime()?.volumes().get(name)?;
            self.runtime()?.volumes().check_not_held(name)?;
            let is_copy = volume.labels.contains_key(SOURCE_LABEL) || self.volume_pair(name, "")?.was_released()?;
            if !is_copy && !volume.options.contains_key("device") {
                return Err(Error::conflict(format!("skep's volume {name} is no copy of docker's: run this again")));
            }
        }
        Ok(())
    }

    /// The local name of a container's image: the requested name, or the id if that name now refers to another image.
    fn local_image_name(&self, requested_name: &str, image: &Image) -> Result<String> {
        let images = self.local_image_inventory()?;
        let local_image = images.iter().find(|candidate| candidate.is_same_image(image));
        let local_image = local_image.ok_or_else(|| Error::not_found(format!("No such image: {requested_name}")))?;
        let has_requested_name =
            requested_name.parse::<Reference>().is_ok_and(|name| local_image.names.contains(&name));
        Ok(if has_requested_name {
            requested_name.to_owned()
        } else {
            local_image.ids.first().cloned().unwrap_or_default()
        })
    }
}
