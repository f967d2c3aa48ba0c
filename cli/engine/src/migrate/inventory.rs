//! The inventories that a migration compares: Docker's objects as its API reports them, and the local state that
//! affects them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use jiff::Timestamp;
use serde::Deserialize;
use skep_image::Reference;

use super::client::Docker;
use super::containers::{container_name, is_copy};
use super::data::Mismatch;
use crate::ErrorKind;
use crate::blobs::{BlobKind, ListBlobs};
use crate::blocking::run_blocking;
use crate::containers::ListContainers;
use crate::docker::blob::Blob;
use crate::docker::container::{Container, Summary};
use crate::docker::info::SwarmInfo;
use crate::docker::network::Network;
use crate::docker::node::Node;
use crate::docker::service::Service;
use crate::docker::volume::{List, Volume};
use crate::engine::Engine;
use crate::error::Result;
use crate::networks::ListNetworks;
use crate::nodes::ListNodes;
use crate::services::ListServices;

/// The Docker network option that sets a custom bridge name.
pub(super) const BRIDGE_OPTION: &str = "com.docker.network.bridge.name";

/// An image in Docker or in skep.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Image {
    /// The digests of the image's configuration and manifests. Which one Docker uses as the ID depends on its image store.
    pub(super) ids: Vec<String>,
    /// The image's tagged references.
    pub(super) names: Vec<Reference>,
}

impl Image {
    /// Whether the two images have an ID in common.
    pub(super) fn is_same_image(&self, other: &Self) -> bool {
        self.ids.iter().any(|id| other.ids.contains(id))
    }

    /// The name to show to the user.
    pub(super) fn display_name(&self) -> String {
        match self.names.as_slice() {
            [] => self.ids.first().cloned().unwrap_or_default(),
            names => names.iter().map(Reference::familiar_reference).collect::<Vec<_>>().join(", "),
        }
    }
}

/// The objects of the Docker daemon.
#[derive(Debug, Default)]
pub(super) struct DockerInventory {
    /// The hostname, which containers on the host network share.
    pub(super) hostname: String,
    pub(super) images: Vec<Image>,
    pub(super) volumes: Vec<Volume>,
    pub(super) networks: Vec<Network>,
    pub(super) containers: Vec<Container>,
    /// The swarm's objects, if Docker is a manager.
    pub(super) swarm: Option<DockerSwarmInventory>,
}

/// The objects of a Docker swarm, other than networks.
#[derive(Debug, Default)]
pub(super) struct DockerSwarmInventory {
    pub(super) configs: Vec<Blob>,
    pub(super) secrets: Vec<Blob>,
    pub(super) services: Vec<Service>,
    pub(super) nodes: Vec<Node>,
}

/// The objects that already exist on this skep node, for comparison with Docker's.
#[derive(Debug, Default)]
pub(super) struct LocalInventory {
    pub(super) images: Vec<Image>,
    /// The creation time of each local volume, by name. It is `None` for a volume with driver options, whose files are stored outside the
    /// volume's directory.
    pub(super) volumes: BTreeMap<String, Option<Timestamp>>,
    /// The local volumes that have the name of a Docker volume, but not its data.
    pub(super) mismatches: BTreeMap<String, Mismatch>,
    /// The local volumes whose files are in Docker's directory.
    pub(super) references: BTreeSet<String>,
    /// The local containers that have the name of a Docker container, but are not copies of it.
    pub(super) different_containers: BTreeSet<String>,
    pub(super) networks: Vec<Network>,
    /// The state of each container, by name.
    pub(super) containers: BTreeMap<String, String>,
    /// The Docker volume directories that exist on this host.
    pub(super) directories: BTreeSet<String>,
    /// The Docker bridges that exist on this host.
    pub(super) bridges: BTreeSet<String>,
    /// The swarm's objects, if this node is a manager.
    pub(super) swarm: Option<LocalSwarmInventory>,
}

/// The objects of a skep swarm.
#[derive(Debug, Default)]
pub(super) struct LocalSwarmInventory {
    pub(super) configs: Vec<Blob>,
    pub(super) secrets: Vec<Blob>,
    pub(super) services: Vec<Service>,
    pub(super) nodes: Vec<Node>,
}

/// The needed fields of an entry in Docker's image list; the others vary by version.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ListedImage {
    id: String,
    repo_tags: Option<Vec<String>>,
    manifests: Option<Vec<ListedManifest>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ListedManifest {
    #[serde(rename = "ID")]
    id: String,
}

impl From<ListedImage> for Image {
    fn from(listed_image: ListedImage) -> Self {
        let manifest_ids = listed_image.manifests.unwrap_or_default().into_iter().map(|manifest| manifest.id);
        let names = listed_image.repo_tags.unwrap_or_default();
        Self {
            ids: std::iter::once(listed_image.id).chain(manifest_ids).collect(),
            // Older Docker versions list an untagged image as `<none>:<none>`.
            names: names.iter().filter_map(|name| name.parse().ok()).collect(),
        }
    }
}

/// The needed fields of Docker's host and swarm information.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct DaemonInfo {
    name: String,
    swarm: SwarmInfo,
}

impl Docker {
    /// Lists all of the daemon's objects.
    pub(super) async fn collect_inventory(&self) -> Result<DockerInventory> {
        let daemon_info: DaemonInfo = self.get_json("/info").await?;
        let images: Vec<ListedImage> = self.get_json("/images/json?manifests=true").await?;
        let volumes: List = self.get_json("/volumes").await?;
        let mut containers = Vec::new();
        for Summary { id, .. } in self.get_json::<Vec<Summary>>("/containers/json?all=true").await? {
            match self.get_json(&format!("/containers/{id}/json")).await {
                // The container was removed after it was listed.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                result => containers.push(result?),
            }
        }
        Ok(DockerInventory {
            hostname: daemon_info.name,
            images: images.into_iter().map(Image::from).collect(),
            volumes: volumes.volumes,
            networks: self.get_json("/networks").await?,
            containers,
            swarm: if daemon_info.swarm.control_available { Some(self.fetch_swarm_inventory().await?) } else { None },
        })
    }

    async fn fetch_swarm_inventory(&self) -> Result<DockerSwarmInventory> {
        // Not every server lists the content of configs.
        let mut configs: Vec<Blob> = self.get_json("/configs").await?;
        for config in &mut configs {
            *config = self.get_json(&format!("/configs/{}", config.id)).await?;
        }
        Ok(DockerSwarmInventory {
            configs,
            secrets: self.get_json("/secrets").await?,
            services: self.get_json("/services?status=true").await?,
            nodes: self.get_json("/nodes").await?,
        })
    }
}

/// The name of a Docker network's bridge interface.
pub(super) fn bridge_name(network: &Network) -> String {
    let configured_name = network.options.as_ref().and_then(|options| options.get(BRIDGE_OPTION));
    configured_name.cloned().unwrap_or_else(|| format!("br-{}", network.id.chars().take(12).collect::<String>()))
}

impl Engine {
    /// Lists the local objects that are relevant to Docker's inventory.
    pub(super) async fn collect_inventory(&self, docker: &DockerInventory) -> Result<LocalInventory> {
        let network_list = self.list_networks(&ListNetworks::default()).await?;
        let swarm =
            if self.swarm_info().await.control_available { Some(self.local_swarm_inventory().await?) } else { None };
        let bridge_names: Vec<String> = docker.networks.iter().map(bridge_name).collect();
        let (engine, originals) = (self.clone(), docker.volumes.clone());
        let docker_containers = docker.containers.clone();
        let local_inventory = run_blocking(move || {
            let containers = engine.list_containers(&ListContainers { all: true, ..ListContainers::default() })?;
            let name_and_state = |container: Summary| {
                let name = container.names.first().map(|name| name.trim_start_matches('/').to_owned());
                (name.unwrap_or_default(), container.state)
            };
            let volumes = engine.runtime()?.volumes().list()?;
            let find_mismatch = |original: &Volume| {
                let local = volumes.iter().find(|local| local.name == original.name)?;
                Some((original.name.clone(), Mismatch::find(original, local)?))
            };
            let is_referenced = |original: &&Volume| {
                volumes
                    .iter()
                    .any(|it| it.name == original.name && it.options.get("device") == Some(&original.mountpoint))
            };
            let is_different = |original: &&Container| {
                let local = engine.inspect_container(container_name(original), false);
                local.is_ok_and(|local| local.name == original.name && !is_copy(&local, original))
            };
            let volume_dirs = originals.iter().map(|volume| volume.mountpoint.clone());
            Ok(LocalInventory {
                images: engine.local_image_inventory()?,
                references: originals.iter().filter(is_referenced).map(|it| it.name.clone()).collect(),
                different_containers: docker_containers
                    .iter()
                    .filter(is_different)
                    .map(|it| container_name(it).to_owned())
                    .collect(),
                mismatches: originals.iter().filter_map(find_mismatch).collect(),
                volumes: volumes
                    .into_iter()
                    .map(|volume| (volume.name, volume.options.is_empty().then_some(volume.created)))
                    .collect(),
                containers: containers.into_iter().map(name_and_state).collect(),
                directories: volume_dirs.filter(|path| Path::new(path).is_dir()).collect(),
                bridges: bridge_names.into_iter().filter(|name| network_interface_exists(name)).collect(),
                ..LocalInventory::default()
            })
        });
        Ok(LocalInventory { networks: network_list.networks, swarm, ..local_inventory.await? })
    }

    /// The local images.
    pub(super) fn local_image_inventory(&self) -> Result<Vec<Image>> {
        let convert_image = |image: skep_image::Image| Image {
            ids: std::iter::once(image.id.to_string()).chain(image.manifest.map(|digest| digest.to_string())).collect(),
            names: image.references,
        };
        Ok(self.runtime()?.images().list()?.into_iter().map(convert_image).collect())
    }

    async fn local_swarm_inventory(&self) -> Result<LocalSwarmInventory> {
        let swarm = self.swarm().await?;
        let mut configs = swarm.list_blobs(BlobKind::Config, &ListBlobs::default()).await?;
        for config in &mut configs {
            *config = swarm.get_secret_or_config(BlobKind::Config, &config.id).await?;
        }
        Ok(LocalSwarmInventory {
            configs,
            secrets: swarm.list_blobs(BlobKind::Secret, &ListBlobs::default()).await?,
            services: swarm.list_services(&ListServices::default()).await?,
            nodes: swarm.list_nodes(&ListNodes::default()).await?,
        })
    }
}

/// Whether this host has a network interface with this name.
fn network_interface_exists(name: &str) -> bool {
    nix::net::if_::if_nametoindex(name).is_ok()
}
