//! Docker's objects as its API reports them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};
use skep_common::PortProtocol;
use skep_image::Reference;

use super::client::Docker;
use super::containers::{compose_label, is_swarm_task, redirect_mounts, to_create_request};
use super::observed::{Daemon, Observed};
use crate::ErrorKind;
use crate::docker::blob::Blob;
use crate::docker::container::Container;
use crate::docker::info::SwarmInfo;
use crate::docker::network::Network;
use crate::docker::node::Node;
use crate::docker::parse_json_time;
use crate::docker::service::Service;
use crate::docker::task::Task;
use crate::docker::volume::Volume;
use crate::error::{Error, Result};
use crate::host::containers::CreateContainer;

/// The Docker network option that sets a custom bridge name.
pub(super) const BRIDGE_OPTION: &str = "com.docker.network.bridge.name";

pub(super) const COPY_TAG_PREFIX: &str = "migrated-";

/// An image in Docker or in skep.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "ListedImage")]
pub(super) struct Image {
    /// The digests of the image's configuration and manifests. Which one Docker uses as the ID depends on its image store.
    pub(super) ids: Vec<String>,
    /// The image's tagged references.
    pub(super) names: Vec<Reference>,
    /// Its repositories, each with the registry's digest.
    pub(super) digests: Vec<Reference>,
}

impl Image {
    /// Whether the two images have an ID in common.
    pub(super) fn is_same_image(&self, other: &Self) -> bool {
        self.ids.iter().any(|id| other.ids.contains(id))
    }

    /// The name to show to the user.
    pub(super) fn display_name(&self) -> String {
        match self.names.as_slice() {
            [] if !self.digests.is_empty() => self.digests[0].familiar_reference(),
            [] => self.ids.first().cloned().unwrap_or_default(),
            names => names.iter().map(Reference::familiar_reference).collect::<Vec<_>>().join(", "),
        }
    }
}

/// The tag that the copy of an image gets, so that a manager can find it on any node by the digest in a service's spec.
pub(super) fn copy_name(pinned: &Reference) -> Option<Reference> {
    let digest = pinned.digest()?.to_string();
    format!("{}:{COPY_TAG_PREFIX}{:.32}", pinned.familiar_name(), digest.rsplit(':').next()?).parse().ok()
}

/// The objects of the Docker daemon.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct DockerInventory {
    pub(super) taken_at: Timestamp,
    pub(super) socket: PathBuf,
    pub(super) info: DaemonInfo,
    pub(super) images: Vec<Image>,
    pub(super) volumes: Vec<Volume>,
    pub(super) networks: Vec<Network>,
    pub(super) containers: Vec<Container>,
    /// The swarm's objects, if Docker is a manager.
    pub(super) swarm: Option<DockerSwarmInventory>,
    /// By container ID, as in [`super::saved::Saved`].
    #[serde(skip)]
    pub(super) observed: BTreeMap<String, Observed>,
    #[serde(skip)]
    pub(super) layers: BTreeMap<String, PathBuf>,
    #[serde(skip)]
    pub(super) daemon: Daemon,
    /// By container ID, what Docker Compose has asked for.
    #[serde(skip)]
    pub(super) requests: BTreeMap<String, CreateContainer>,
    /// The paths in Docker's volumes that were bind-mounted, and are now mounts of those volumes.
    #[serde(skip)]
    pub(super) redirected_mounts: BTreeSet<String>,
}

impl DockerInventory {
    /// Parses the result of [`Docker::fetch_inventory`].
    pub(super) fn read(responses: &Value) -> Result<Self> {
        let mut docker = Self::deserialize(responses)
            .map_err(|error| Error::new(ErrorKind::Internal, format!("cannot parse Docker's responses: {error}")))?;
        let of_compose = docker.containers.iter().filter(|it| !compose_label(it, "project").is_empty());
        docker.requests = of_compose.map(|it| (it.id.clone(), to_create_request(it, &docker))).collect();
        redirect_mounts(&mut docker);
        Ok(docker)
    }

    /// The published ports of containers and services that other hosts can reach.
    pub(super) fn exposed_ports(&self) -> BTreeSet<(PortProtocol, u16)> {
        let bound = self.containers.iter().filter_map(|it| self.observed.get(&it.id)).flat_map(|it| &it.ports);
        let bound = bound.filter(|(_, address)| !address.ip().is_loopback());
        let bound = bound.filter_map(|(port, address)| Some((port.split_once('/')?.1.parse().ok()?, address.port())));
        let mesh = self.swarm.iter().flat_map(|it| &it.services).flat_map(|it| it.endpoint.ports.iter().flatten());
        let mesh =
            mesh.filter_map(|it| Some((it.protocol.as_ref()?.parse().ok()?, it.published_port?.try_into().ok()?)));
        bound.chain(mesh).collect()
    }

    pub(super) fn is_in_swarm(&self) -> bool {
        !matches!(self.info.swarm.local_node_state.as_str(), "" | "inactive")
    }

    pub(super) fn is_swarm_network(&self, name: &str) -> bool {
        self.networks.iter().any(|network| network.name == name && network.scope == "swarm")
    }

    pub(super) fn volume(&self, name: &str) -> Option<&Volume> {
        self.volumes.iter().find(|volume| volume.name == name)
    }
}

/// The objects of a Docker swarm, other than networks.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct DockerSwarmInventory {
    pub(super) configs: Vec<Blob>,
    pub(super) secrets: Vec<Blob>,
    pub(super) services: Vec<Service>,
    pub(super) nodes: Vec<Node>,
    pub(super) tasks: Vec<Task>,
}

impl DockerSwarmInventory {
    fn tasks_of(&self, service: &Service) -> impl Iterator<Item = &Task> {
        self.tasks.iter().filter(|task| task.service_id.as_ref() == Some(&service.id))
    }

    pub(super) fn has_running_task(&self, service: &Service) -> bool {
        self.tasks_of(service).any(|task| task.status.state.as_deref() == Some("running"))
    }

    /// Whether a service's replicas are not numbered from 1 without a gap, as after Docker has scaled it down.
    pub(super) fn has_slot_gap(&self, service: &Service) -> bool {
        let slots =
            BTreeSet::from_iter(self.tasks_of(service).filter(|task| should_run(task)).filter_map(|task| task.slot));
        slots.into_iter().zip(1..).any(|(slot, expected)| slot != expected)
    }

    /// Whether a service's tasks have ended for good, as those of a migration do under the restart condition `none` or `on-failure`.
    pub(super) fn has_ended(&self, service: &Service) -> bool {
        let has_exited = |task: &Task| matches!(task.status.state.as_deref(), Some("complete" | "failed"));
        self.tasks_of(service).any(has_exited) && !self.tasks_of(service).any(should_run)
    }

    /// The host of the last container of each of a service's slots. A global service has a slot on each node that is up and wants a task.
    pub(super) fn task_hosts(&self, service: &Service) -> Vec<String> {
        let tasks = Vec::from_iter(self.tasks_of(service));
        let slot_of = |task: &Task| (task.slot, task.node_id.clone().filter(|_| task.slot.is_none()));
        let mut slots = BTreeMap::from_iter(
            tasks.iter().copied().filter(|task| should_run(task)).map(|task| (slot_of(task), None)),
        );
        for task in
            tasks.iter().filter(|it| it.status.container_status.as_ref().is_some_and(|it| !it.container_id.is_empty()))
        {
            let node = self.nodes.iter().find(|node| task.node_id.as_ref() == Some(&node.id));
            let node = node.filter(|node| task.slot.is_some() || !is_down(node));
            let order = (
                task.status.state.as_deref() == Some("running") && should_run(task),
                parse_json_time(&task.created_at),
            );
            slots
                .entry(slot_of(task))
                .and_modify(|last| *last = (*last).max(node.map(|node| (order, node.hostname()))));
        }
        slots.into_values().flatten().map(|(_, host)| host.to_owned()).collect()
    }
}

fn should_run(task: &Task) -> bool {
    matches!(task.desired_state.as_deref(), Some("running" | "ready"))
}

pub(super) fn is_down(node: &Node) -> bool {
    node.status.state.as_deref() == Some("down")
}

/// The needed fields of an entry in Docker's image list; the others vary by version.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ListedImage {
    id: String,
    repo_tags: Option<Vec<String>>,
    repo_digests: Option<Vec<String>>,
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
        // Older Docker versions list an untagged image as `<none>:<none>`, and the containerd image store may list a digest as a tag.
        let references = listed_image.repo_tags.iter().chain(&listed_image.repo_digests).flatten();
        let (digests, names) =
            references.filter_map(|name| name.parse().ok()).partition(|it: &Reference| it.digest().is_some());
        Self { ids: std::iter::once(listed_image.id).chain(manifest_ids).collect(), names, digests }
    }
}

/// The needed fields of Docker's host and swarm information.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct DaemonInfo {
    /// The hostname, which containers on the host network share.
    pub(super) name: String,
    pub(super) docker_root_dir: PathBuf,
    pub(super) swarm: SwarmInfo,
    /// Each is `name=NAME[,KEY=VALUE]`.
    pub(super) security_options: Option<Vec<String>>,
    pub(super) cgroup_version: String,
}

impl DaemonInfo {
    pub(super) fn has_security_option(&self, name: &str) -> bool {
        self.security_options.iter().flatten().any(|option| option.strip_prefix("name=") == Some(name))
    }

    /// The file of the daemon's own profile.
    pub(super) fn seccomp_profile(&self) -> Option<&str> {
        let mut options = self.security_options.iter().flatten();
        options.find_map(|option| option.strip_prefix("name=seccomp,profile=")).filter(|path| path.starts_with('/'))
    }

    /// The host's IDs of a container's root, if the daemon remaps them.
    pub(super) fn first_ids(&self) -> Option<[u32; 2]> {
        super::owners::first_ids(&self.docker_root_dir)
    }
}

impl Docker {
    /// The daemon's responses about all of its objects, unchanged, so that they can be saved.
    pub(super) async fn fetch_inventory(&self) -> Result<Value> {
        let (taken_at, info) = (Timestamp::now(), self.get_json::<Value>("/info").await?);
        let containers =
            self.fetch_each("/containers/json?all=true", "Id", |id| format!("/containers/{id}/json")).await?;
        let mut responses = json!({
            "taken_at": taken_at,
            "socket": self.socket(),
            "containers": containers,
            "images": self.get_json::<Value>("/images/json?manifests=true").await?,
            "volumes": self.get_json::<Value>("/volumes").await?["Volumes"].as_array().cloned().unwrap_or_default(),
            "networks": self.get_json::<Value>("/networks").await?,
        });
        if info["Swarm"]["ControlAvailable"] == true {
            responses["swarm"] = json!({
                // Not every server lists the content of configs.
                "configs": self.fetch_each("/configs", "ID", |id| format!("/configs/{id}")).await?,
                "secrets": self.get_json::<Value>("/secrets").await?,
                "services": self.get_json::<Value>("/services?status=true").await?,
                "nodes": self.get_json::<Value>("/nodes").await?,
                "tasks": self.get_json::<Value>("/tasks").await?,
            });
        } else if info["Swarm"]["LocalNodeState"] == "locked" {
            return Err(Error::conflict(
                "docker's swarm is locked, so its services cannot be read: run `docker swarm unlock`",
            ));
        }
        responses["info"] = info;
        Ok(responses)
    }

    /// The daemon's settings, and the directory of each container's writable layer.
    pub(super) async fn find_layers(&self, docker: &DockerInventory) -> (Daemon, BTreeMap<String, PathBuf>) {
        let (daemon, mut layers) = (Daemon::observe(&docker.info), BTreeMap::new());
        for Container { id, graph_driver, .. } in docker.containers.iter().filter(|it| !is_swarm_task(it)) {
            let named = graph_driver.get("Data").and_then(|data| data["UpperDir"].as_str()).map(PathBuf::from);
            let mut layer = named.or_else(|| daemon.mounted_layer(id));
            if layer.is_none() {
                // The containerd image store names no directory, but dockerd mounts a stopped container for as long as it exports it.
                let _export = self.send_get_request(&format!("/containers/{id}/export")).await;
                layer = daemon.mounted_layer(id);
            }
            layers.extend(layer.map(|layer| (id.clone(), layer)));
        }
        (daemon, layers)
    }

    /// Inspects each object of a list, except those that are removed meanwhile.
    async fn fetch_each(&self, list: &str, id_field: &str, path_of: impl Fn(&str) -> String) -> Result<Vec<Value>> {
        let mut objects = Vec::new();
        for listed in self.get_json::<Vec<Value>>(list).await? {
            match self.get_json(&path_of(listed[id_field].as_str().unwrap_or_default())).await {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                result => objects.push(result?),
            }
        }
        Ok(objects)
    }
}

/// The name of a Docker network's bridge interface.
pub(super) fn bridge_name(network: &Network) -> String {
    let configured_name = network.options.as_ref().and_then(|options| options.get(BRIDGE_OPTION));
    configured_name.cloned().unwrap_or_else(|| format!("br-{}", network.id.chars().take(12).collect::<String>()))
}
