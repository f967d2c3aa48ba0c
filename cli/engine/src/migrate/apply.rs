//! Applies a migration plan step by step, through the engine's ordinary operations.

use std::sync::Arc;

use skep_image::{Progress, PullOptions, Reference};

use super::client::Docker;
use super::data::Mismatch;
use super::inventory::Image;
use super::plan::{ContainerCreation, Item, MigrationWork, VolumeCopy};
use crate::blobs::BlobKind;
use crate::blocking::run_blocking;
use crate::docker::service::ServiceSpec;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::images::LoadImages;
use crate::nodes::NodeChange;
use crate::services::image::Pinning;
use crate::volumes::SOURCE_LABEL;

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
        let add_step_context = |error: Error| {
            let names: Vec<&str> = step_items.iter().map(|item| item.name.as_str()).collect();
            let kind_name = step_items.first().map_or("", |item| item.kind.word());
            error.because(format!("cannot migrate {kind_name} {}", names.join(", ")))
        };
        let migration_result = match step_items {
            [item] if !matches!(item.work, Some(MigrationWork::Image(..))) => self.migrate_item(item).await,
            images => self.migrate_images(docker, images, progress).await,
        };
        migration_result.map_err(add_step_context)
    }

    async fn migrate_images(
        &self,
        docker: &Docker,
        images: &[&Item],
        progress: Arc<dyn Progress>,
    ) -> Result<Vec<String>> {
        let (mut export_names, mut names) = (Vec::new(), Vec::new());
        for planned_image in images {
            if let Some(MigrationWork::Image(docker_references, unclaimed_names)) = &planned_image.work {
                export_names.extend(docker_references.iter().cloned());
                names.extend(unclaimed_names.iter().cloned());
            }
        }
        let engine = self.clone();
        let request = LoadImages { platform: None, names: Some(names) };
        docker
            .export_images(&export_names, move |archive| engine.load_images(&request, archive, &*progress).map(drop))
            .await?;
        Ok(Vec::new())
    }

    async fn migrate_item(&self, item: &Item) -> Result<Vec<String>> {
        let (engine, name) = (self.clone(), item.name.clone());
        match &item.work {
            Some(MigrationWork::Names(image_id, names)) => {
                let (image_id, names) = (image_id.clone(), names.clone());
                run_blocking(move || names.iter().try_for_each(|name| engine.tag_image(&image_id, name))).await?;
            }
            Some(MigrationWork::Volume(request)) => {
                let request = request.clone();
                run_blocking(move || engine.create_volume(&request)).await?;
            }
            Some(MigrationWork::Files(VolumeCopy { from: source_dir, labels, anonymous: is_anonymous })) => {
                let (source_dir, labels, is_anonymous) = (source_dir.clone(), labels.clone(), *is_anonymous);
                run_blocking(move || {
                    engine.runtime()?.volumes().create_copy(&name, &labels, is_anonymous, &source_dir)?;
                    engine.require_volumes(&[name])
                })
                .await?;
            }
            Some(MigrationWork::Network(request)) => _ = self.migrate_network(request).await?,
            Some(MigrationWork::Container(container_creation)) => {
                return self.migrate_container(container_creation).await;
            }
            Some(MigrationWork::Start) => return run_blocking(move || engine.start_container(&name)).await,
            Some(MigrationWork::Config(spec)) => _ = self.swarm().await?.create_blob(BlobKind::Config, spec).await?,
            Some(MigrationWork::Labels(labels)) => {
                let node_change = NodeChange { labels_added: labels.clone(), ..NodeChange::default() };
                self.swarm().await?.change_node(&name, &node_change).await?;
            }
            Some(MigrationWork::Service(spec, volumes)) => return self.migrate_service(spec, volumes).await,
            Some(MigrationWork::Image(..)) | None => {}
        }
        Ok(Vec::new())
    }

    async fn migrate_container(&self, creation: &ContainerCreation) -> Result<Vec<String>> {
        let ContainerCreation { request, image, volumes, starts: should_start } = creation;
        let (engine, mut request, image, volumes) = (self.clone(), (**request).clone(), image.clone(), volumes.clone());
        let request = run_blocking(move || {
            engine.require_volumes(&volumes)?;
            let image_name = &mut request.body.config.image;
            *image_name = engine.local_image_name(image_name, &image)?;
            Ok(request)
        });
        let created_container = self.create_container(request.await?).await?;
        let mut warnings = created_container.warnings;
        if *should_start {
            let engine = self.clone();
            warnings.extend(run_blocking(move || engine.start_container(&created_container.id)).await?);
        }
        Ok(warnings)
    }

    async fn migrate_service(&self, spec: &ServiceSpec, volumes: &[String]) -> Result<Vec<String>> {
        let (engine, volumes) = (self.clone(), volumes.to_vec());
        run_blocking(move || engine.require_volumes(&volumes)).await?;
        // Keep the image reference that Docker has pinned.
        let digest_pinning = Pinning { as_named: true, ..Pinning::default() };
        let created_service = self.swarm().await?.create_service(spec, &PullOptions::default(), digest_pinning).await?;
        Ok(created_service.warnings.unwrap_or_default())
    }

    /// Fails if a volume was not migrated: its step has failed, or something else has created it since the plan was made.
    fn require_volumes(&self, names: &[String]) -> Result<()> {
        for name in names {
            let volume = self.runtime()?.volumes().get(name)?;
            if !volume.labels.contains_key(SOURCE_LABEL) && !volume.options.contains_key("device") {
                return Err(Error::conflict(Mismatch::NotCopied.explain(name)));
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
