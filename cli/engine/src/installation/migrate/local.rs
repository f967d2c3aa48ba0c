//! Collects the local state that a migration's plan depends on.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use skep_common::blocking::try_blocking;

use super::containers::{container_name, is_copy, is_one_off, user_network_names};
use super::copies::Relation;
use super::disk::DockerDisk;
use super::inventory::{DockerInventory, Image, bridge_name};
use super::networks;
use super::saved::Saved;
use super::swarm::named_volumes;
use crate::ErrorKind;
use crate::docker::blob::{Blob, Data};
use crate::docker::container::Container;
use crate::docker::network::Network;
use crate::docker::node::Node;
use crate::docker::service::Service;
use crate::docker::volume::Volume;
use crate::engine::Engine;
use crate::error::Result;
use crate::filters::Filters;
use crate::host::containers::ListContainers;
use crate::host::networks::ListNetworks;
use crate::swarm::blobs::{BlobKind, ListBlobs};
use crate::swarm::nodes::ListNodes;
use crate::swarm::services::ListServices;

/// The objects that already exist on this skep node, for comparison with Docker's.
#[derive(Debug, Default)]
pub(super) struct LocalInventory {
    /// Whether dockerd has stopped.
    pub is_switch: bool,
    pub images: Vec<Image>,
    /// The IDs of the images that a migration has copied. Their names follow Docker's.
    pub copied_images: BTreeSet<String>,
    /// The local volumes that have the name of one of Docker's.
    pub volumes: BTreeMap<String, Relation>,
    /// Those of `volumes` whose files are in Docker's directory.
    pub references: BTreeSet<String>,
    /// The local containers that have the name of a Docker container, but are not copies of it.
    pub different_containers: BTreeSet<String>,
    /// Without the discarded ones.
    pub networks: Vec<Network>,
    /// The state of each container, by name; without the discarded ones.
    pub containers: BTreeMap<String, String>,
    pub discarded: Drafts,
    /// The IDs of Docker's containers that ran when the inventory was taken.
    pub ran: BTreeSet<String>,
    /// The names of Docker's containers that are stopped only for the migration.
    pub interrupted: BTreeSet<String>,
    /// By service name, the hosts on which Docker has last run its tasks.
    pub task_hosts: BTreeMap<String, Vec<String>>,
    /// The Docker volume directories that exist on this host, and whether they have files.
    pub directories: BTreeMap<String, bool>,
    /// Whether no container runs on the default bridge.
    pub is_bridge_idle: bool,
    /// Whether containers get a user namespace by default.
    pub remaps_ids: bool,
    /// The Docker bridges that exist on this host.
    pub bridges: BTreeSet<String>,
    /// The content of Docker's secrets, by ID, and the directory that has it.
    pub secrets: BTreeMap<String, Data>,
    pub secrets_directory: PathBuf,
    /// The swarm's objects, if this node is a manager.
    pub swarm: Option<LocalSwarmInventory>,
}

/// The names of the containers and networks that a migration has created or stopped, and that nobody has used since.
#[derive(Debug, Default, Clone, PartialEq)]
pub(super) struct Drafts {
    pub containers: Vec<String>,
    pub networks: Vec<String>,
}

/// The objects of a skep swarm.
#[derive(Debug, Default)]
pub(super) struct LocalSwarmInventory {
    pub configs: Vec<Blob>,
    pub secrets: Vec<Blob>,
    pub services: Vec<Service>,
    pub nodes: Vec<Node>,
    /// By host name, the volumes that Docker's services may mount. A node that has not answered is missing.
    pub volumes: BTreeMap<String, Vec<Volume>>,
}

impl Engine {
    /// Lists the local objects that are relevant to Docker's inventory. For a switch, it also marks all of that as stopped.
    pub(super) async fn collect_inventory(
        &self,
        docker: &mut DockerInventory,
        is_switch: bool,
    ) -> Result<LocalInventory> {
        let networks = self.list_networks(&ListNetworks::default()).await?.networks;
        let is_manager = self.swarm_info().await.control_available;
        let swarm = if is_manager { Some(self.local_swarm_inventory(docker).await?) } else { None };
        let (engine, mut owned) = (self.clone(), std::mem::take(docker));
        let mut local = LocalInventory { is_switch, networks, swarm, ..LocalInventory::default() };
        (*docker, local) = try_blocking(move || {
            let saved = engine.load_saved()?;
            local.find_interrupted(&owned, &saved)?;
            engine.compare_volumes(&owned, &mut local)?;
            local.compare_containers(&owned, &saved, engine.inspect_all_containers()?);
            local.remaps_ids = engine.runtime()?.remaps_ids();
            (local.images, local.secrets_directory) = (engine.local_image_inventory()?, engine.secrets_directory());
            for secret in owned.swarm.iter().flat_map(|swarm| &swarm.secrets) {
                let content = fs::read(local.secrets_directory.join(&secret.id)).ok().filter(|it| !it.is_empty());
                local.secrets.extend(content.map(|content| (secret.id.clone(), Data(content))));
            }
            for image in &mut owned.images {
                image.ids.extend(image.ids.first().and_then(|id| saved.images.get(id)).cloned());
            }
            if is_switch {
                owned.containers.iter_mut().for_each(|container| container.state.running = false);
                owned.swarm.iter_mut().flat_map(|swarm| &mut swarm.services).for_each(|it| it.service_status = None);
            } else {
                let exists = |name: &String| nix::net::if_::if_nametoindex(name.as_str()).is_ok();
                local.bridges = owned.networks.iter().map(bridge_name).filter(exists).collect();
            }
            (local.copied_images, local.task_hosts) = (saved.images.into_values().collect(), saved.task_hosts);
            Ok((owned, local))
        })
        .await?;
        Ok(local)
    }

    fn compare_volumes(&self, docker: &DockerInventory, local: &mut LocalInventory) -> Result<()> {
        let volumes = self.runtime()?.volumes().list()?;
        for original in &docker.volumes {
            let (name, path) = (&original.name, &original.mountpoint);
            local.directories.extend(fs::read_dir(path).map(|mut files| (path.clone(), files.next().is_some())));
            let Some(volume) = volumes.iter().find(|volume| volume.name == *name) else { continue };
            let device = volume.options.get("device");
            local.references.extend((device == Some(path)).then(|| name.clone()));
            let shares_files =
                device.is_some_and(|it| it == path || original.options.as_ref() == Some(&volume.options));
            let relation = if shares_files { Relation::Same } else { self.volume_pair(name, path)?.compare()? };
            local.volumes.insert(name.clone(), relation);
        }
        Ok(())
    }

    /// A container that a killed run has begun to start must not pass for a stopped one.
    pub(super) fn inspect_all_containers(&self) -> Result<Vec<Container>> {
        let listed = self.list_containers(&ListContainers { all: true, ..ListContainers::default() })?;
        let inspected = listed.iter().map(|container| {
            self.runtime()?.wait_for_pending_start(&container.id)?;
            self.inspect_container(&container.id, false)
        });
        inspected.filter(|result| !result.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound)).collect()
    }

    pub(super) fn local_image_inventory(&self) -> Result<Vec<Image>> {
        let convert_image = |image: skep_image::Image| Image {
            ids: std::iter::once(image.id.to_string()).chain(image.manifest.map(|digest| digest.to_string())).collect(),
            names: image.references,
            ..Image::default()
        };
        Ok(self.runtime()?.images().list()?.into_iter().map(convert_image).collect())
    }

    async fn local_swarm_inventory(&self, docker: &DockerInventory) -> Result<LocalSwarmInventory> {
        let swarm = self.swarm().await?;
        let mut configs = swarm.list_blobs(BlobKind::Config, &ListBlobs::default()).await?;
        for config in &mut configs {
            *config = swarm.get_secret_or_config(BlobKind::Config, &config.id).await?;
        }
        let (mut filters, mut volumes) = (Filters::default(), BTreeMap::new());
        for mount in docker.swarm.iter().flat_map(|swarm| &swarm.services).flat_map(|it| named_volumes(&it.spec)) {
            filters.add("name", format!("^{}", regex::escape(mount.source.split("{{").next().unwrap_or_default())));
        }
        if !filters.values("name").is_empty() {
            let answers = swarm.volume_usage_of_all_nodes(&filters).await?;
            volumes.extend(answers.into_iter().filter_map(|node| Some((node.hostname, node.result.ok()?))));
        }
        Ok(LocalSwarmInventory {
            configs,
            secrets: swarm.list_blobs(BlobKind::Secret, &ListBlobs::default()).await?,
            services: swarm.list_services(&ListServices::default()).await?,
            nodes: swarm.list_nodes(&ListNodes::default()).await?,
            volumes,
        })
    }
}

impl LocalInventory {
    fn find_interrupted(&mut self, docker: &DockerInventory, saved: &Saved) -> Result<()> {
        let disk = DockerDisk::read(docker)?;
        for container in &docker.containers {
            let (name, is_running) = (container_name(container), container.state.running);
            self.ran.extend(is_running.then(|| container.id.clone()));
            let has_run = is_running || !self.is_switch && saved.running_containers.contains(name);
            if !is_one_off(container) && disk.is_interrupted(container, has_run, &saved.stopped_with_dockerd) {
                self.interrupted.insert(name.to_owned());
            }
        }
        Ok(())
    }

    /// Drafts are cheap, so all are discarded for the switch, and whenever one differs from Docker's.
    fn compare_containers(&mut self, docker: &DockerInventory, saved: &Saved, containers: Vec<Container>) {
        self.is_bridge_idle =
            !containers.iter().any(|it| it.state.running && it.network_settings.networks.contains_key("bridge"));
        let (drafts, others): (Vec<_>, Vec<_>) = containers
            .into_iter()
            .partition(|it| !it.state.running && saved.containers.get(&it.id) == Some(&it.state.started_at));
        let is_unused = |network: &Network| !others.iter().flat_map(user_network_names).any(|it| it == network.name);
        let draft_networks =
            Vec::from_iter(self.networks.iter().filter(|it| saved.networks.contains(&it.id) && is_unused(it)));
        let matches_docker = |local: &Container| {
            docker
                .containers
                .iter()
                .find(|original| original.name == local.name)
                .map(|original| is_copy(local, original))
        };
        let is_current = !self.is_switch
            && drafts.iter().all(|it| it.state.status == "created" && matches_docker(it) == Some(true))
            && draft_networks
                .iter()
                .all(|local| docker.networks.iter().any(|original| networks::is_copy(local, original)));
        if !is_current {
            self.discarded.containers = drafts.iter().map(|it| container_name(it).to_owned()).collect();
            // Other networks may take their settings from a config-only one.
            let (configs, networks): (Vec<&Network>, Vec<&Network>) =
                draft_networks.into_iter().partition(|it| it.config_only);
            self.discarded.networks = networks.into_iter().chain(configs).map(|it| it.name.clone()).collect();
            self.networks.retain(|network| !self.discarded.networks.contains(&network.name));
        }
        for container in others.iter().chain(drafts.iter().filter(|_| is_current)) {
            let name = container_name(container).to_owned();
            self.different_containers.extend((matches_docker(container) == Some(false)).then(|| name.clone()));
            self.containers.insert(name, container.state.status.clone());
        }
    }
}
