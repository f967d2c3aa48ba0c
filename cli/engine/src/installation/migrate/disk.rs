//! What Docker has on this host that its API does not show: the content of secrets, what has happened since the last preparation, and
//! what dockerd leaves in the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use nix::mount::{MntFlags, umount2};
use serde::Deserialize;
use skep_common::files::{self, Durability};
use walkdir::WalkDir;

use super::containers::{container_name, is_one_off, is_swarm_task};
use super::inventory::{DockerInventory, bridge_name};
use super::raft_log::find_changed_services;
use crate::docker::container::Container;
use crate::error::{Error, Result};

/// How long Docker's swarm may run on after the last preparation. Meanwhile, it may move tasks to other nodes and their volumes.
const SWARM_AGE_MAX_SECONDS: i64 = 3600;
/// Docker's default for the time between SIGTERM and SIGKILL.
const STOP_TIMEOUT_SECONDS: i64 = 10;
/// How long dockerd may take to signal a container, and to record its exit.
const STOP_SLACK_SECONDS: i64 = 5;

/// The needed fields of a container's `config.v2.json`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct StoredContainer {
    name: String,
    /// Whether it is a task.
    managed: bool,
    has_been_manually_stopped: bool,
    state: StoredState,
    secret_references: Option<Vec<BlobReference>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct StoredState {
    running: bool,
    pid: u32,
    finished_at: Timestamp,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct BlobReference {
    #[serde(rename = "SecretID")]
    id: String,
}

/// Docker's containers as they are on the disk now, by ID.
pub(super) struct DockerDisk<'a> {
    docker: &'a DockerInventory,
    containers: BTreeMap<String, StoredContainer>,
}

fn entry_names(directory: &Path) -> Result<Vec<String>> {
    let names = |entries: fs::ReadDir| entries.map(|it| Ok(it?.file_name().to_string_lossy().into_owned())).collect();
    match fs::read_dir(directory) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries.and_then(names).map_err(Error::file("read", directory)),
    }
}

impl<'a> DockerDisk<'a> {
    pub(super) fn read(docker: &'a DockerInventory) -> Result<Self> {
        let (directory, mut containers) = (docker.info.docker_root_dir.join("containers"), BTreeMap::new());
        for id in entry_names(&directory)?.into_iter().filter(|id| skep_common::names::is_id(id)) {
            // dockerd ignores a container whose file is missing or damaged, and so does this.
            let content = fs::read(directory.join(&id).join("config.v2.json")).unwrap_or_default();
            containers.extend(serde_json::from_slice(&content).ok().map(|stored| (id, stored)));
        }
        Ok(Self { docker, containers })
    }

    /// Copies the secrets of this host's running tasks. What a task has of a template or of a driver's secret is not the secret.
    pub(super) fn save_secrets(&self, target: &Path) -> Result<()> {
        let secrets = self.docker.swarm.iter().flat_map(|swarm| &swarm.secrets);
        let derived = secrets.filter(|secret| secret.spec.templating.is_some() || secret.spec.driver.is_some());
        let derived = BTreeSet::from_iter(derived.map(|secret| &secret.id));
        for (container_id, stored) in &self.containers {
            let directory =
                self.docker.info.docker_root_dir.join("containers").join(container_id).join("mounts/secrets");
            let ids = stored.secret_references.iter().flatten().map(|reference| &reference.id);
            for id in ids.filter(|id| !derived.contains(id) && skep_common::names::is_object_name(id)) {
                // A stopped task has no such file.
                if let Some(content) = fs::read(directory.join(id)).ok().filter(|content| !content.is_empty()) {
                    files::replace(&target.join(id), &content, 0o600, Durability::Whole)?;
                }
            }
        }
        Ok(())
    }

    /// Fails while dockerd or one of its containers runs, or a client can start it. Connecting to its socket would do just that.
    pub(super) fn check_stopped(&self) -> Result<()> {
        // dockerd holds this lock for as long as it runs.
        let database = File::open(self.docker.info.docker_root_dir.join("volumes/metadata.db"));
        let is_locked = database.is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)));
        if is_locked || has_listener(&self.docker.socket) {
            return Err(Error::conflict(format!(
                "dockerd is running, or something listens on {}: run `systemctl disable --now docker.socket docker`",
                self.docker.socket.display()
            )));
        }
        let is_alive = |(id, stored): &(&String, &StoredContainer)| {
            let cgroups = fs::read_to_string(format!("/proc/{}/cgroup", stored.state.pid));
            stored.state.running && cgroups.is_ok_and(|cgroups| cgroups.contains(id.as_str()))
        };
        self.containers.iter().find(is_alive).map_or(Ok(()), |(_, stored)| {
            let name = stored.name.trim_start_matches('/');
            Err(Error::conflict(format!(
                "docker's container {name} has outlived dockerd, as with live-restore: start dockerd, stop its containers with \
                 `docker stop`, and stop dockerd again"
            )))
        })
    }

    /// Fails if the inventory may not show what Docker had when it stopped. Returns what cannot be checked.
    pub(super) fn check_inventory(&self) -> Result<Option<String>> {
        let is_known = |id: &String| self.docker.containers.iter().any(|container| container.id == *id);
        let created = self.containers.iter().filter(|(id, stored)| !stored.managed && !is_known(id));
        let created = created.map(|(_, stored)| stored.name.trim_start_matches('/'));
        let services =
            self.docker.containers.iter().filter(|it| it.state.running && !is_swarm_task(it) && !is_one_off(it));
        let removed = services.filter(|container| !self.containers.contains_key(&container.id)).map(container_name);
        if let Some(name) = created.chain(removed).next() {
            let cause = format!("docker has created or removed container {name} since the last preparation");
            return Err(self.outdated_error(&cause));
        }
        let swarm_files = WalkDir::new(self.docker.info.docker_root_dir.join("swarm")).into_iter().flatten();
        let written_at = swarm_files.filter_map(|entry| Some(entry.metadata().ok()?.mtime())).max().unwrap_or_default();
        if self.docker.is_in_swarm() && written_at > self.docker.taken_at.as_second() + SWARM_AGE_MAX_SECONDS {
            let cause = "docker's swarm has run for over an hour since the last preparation, and may have changed";
            return Err(self.outdated_error(cause));
        }
        let Some(swarm) = &self.docker.swarm else { return Ok(None) };
        let Some(changed) = find_changed_services(&self.docker.info.docker_root_dir, &swarm.services) else {
            let taken_at = self.docker.taken_at.strftime("%F %T UTC");
            return Ok(Some(format!(
                "any change of a service since {taken_at}, because docker's Raft log cannot be read"
            )));
        };
        if changed.is_empty() {
            return Ok(None);
        }
        let cause = format!("docker's services have changed since the last preparation ({})", changed.join(", "));
        Err(self.outdated_error(&cause))
    }

    fn outdated_error(&self, cause: &str) -> Error {
        // dockerd needs the swarm's ports, and the data of the nodes that have switched.
        let first = if self.docker.is_in_swarm() { "run `skep migrate docker --back` on every node, " } else { "" };
        Error::conflict(format!("{cause}: {first}start dockerd, run `skep migrate docker`, and stop dockerd again"))
    }

    /// The directories of the named volumes with files that Docker has created since the inventory, by name.
    pub(super) fn new_volumes(&self) -> Result<Vec<(String, PathBuf)>> {
        let directory = self.docker.info.docker_root_dir.join("volumes");
        let is_new = |name: &String| !skep_common::names::is_id(name) && self.docker.volume(name).is_none();
        let volumes = entry_names(&directory)?.into_iter().filter(is_new).map(|name| (directory.join(&name), name));
        let has_files = |path: &Path| entry_names(&path.join("_data")).is_ok_and(|names| !names.is_empty());
        Ok(volumes.filter(|(path, _)| has_files(path)).map(|(path, name)| (name, path)).collect())
    }

    /// The containers that dockerd's last shutdown has stopped, by ID, each with the time of its end. No file says when the shutdown
    /// began, but no container can have ended later than its stop timeout after that.
    pub(super) fn stopped_with_dockerd(&self) -> BTreeMap<String, Timestamp> {
        let ends = self.containers.iter().filter(|(_, stored)| !stored.managed && !stored.has_been_manually_stopped);
        let ends = Vec::from_iter(ends.map(|(id, stored)| (id.clone(), stored.state.finished_at)));
        let earliest_signal = |(id, finished_at): &(String, Timestamp)| {
            let timeout = self.docker.containers.iter().find(|it| it.id == *id).and_then(|it| it.config.stop_timeout);
            let timeout = Some(timeout.unwrap_or(STOP_TIMEOUT_SECONDS)).filter(|seconds| *seconds >= 0)?;
            Some(finished_at.as_second().saturating_sub(timeout).saturating_sub(STOP_SLACK_SECONDS))
        };
        let shutdown_at = ends.iter().filter_map(earliest_signal).max().unwrap_or_default();
        ends.into_iter().filter(|(_, at)| at.as_second() >= shutdown_at && *at > self.docker.taken_at).collect()
    }

    /// Whether a container that has run was stopped from outside, rather than having ended by itself. `stopped_with_dockerd` has the
    /// results of [`Self::stopped_with_dockerd`].
    pub(super) fn is_interrupted(
        &self,
        container: &Container,
        has_run: bool,
        stopped_with_dockerd: &BTreeMap<String, Timestamp>,
    ) -> bool {
        let Some(stored) = self.containers.get(&container.id) else { return has_run };
        let restarts = matches!(container.host_config.restart_policy.name.as_str(), "always" | "unless-stopped");
        let was_stopped_earlier = container.state.finished_at.parse().ok() == Some(stored.state.finished_at);
        has_run && (stored.state.running || stored.has_been_manually_stopped || restarts)
            || (has_run || was_stopped_earlier)
                && stopped_with_dockerd.get(&container.id) == Some(&stored.state.finished_at)
    }
}

/// Frees the subnets of Docker's bridges, and the VXLAN identifiers of its overlay networks, whose namespaces outlive dockerd. dockerd
/// creates both again. Blocks.
pub(super) fn remove_idle_links(docker: &DockerInventory) -> Result<()> {
    let bridges = Vec::from_iter(docker.networks.iter().filter(|network| network.driver == "bridge").map(bridge_name));
    bridges.iter().try_for_each(|bridge| skep_net::remove_idle_bridge(bridge))?;
    super::leftovers::remove_rules(&bridges)?;
    let sandboxes = docker.containers.iter().filter_map(|it| Path::new(&it.network_settings.sandbox_key).parent());
    for directory in BTreeSet::from_iter(sandboxes.filter(|directory| directory.ends_with("netns"))) {
        // Such a namespace is called `NUMBER-ID`, with the start of the network's ID.
        let is_overlay = |name: &String| {
            let id = name.split_once('-').map(|(_, id)| id).filter(|id| !id.is_empty());
            id.is_some_and(|id| docker.networks.iter().any(|it| it.driver == "overlay" && it.id.starts_with(id)))
        };
        for name in entry_names(directory)?.into_iter().filter(is_overlay) {
            // It may be gone already. If it stays, skep's network takes another identifier.
            umount2(&directory.join(name), MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW).ok();
        }
    }
    Ok(())
}

/// Whether a Unix socket is bound to this path. A link to another socket, such as skep's own, does not count.
fn has_listener(socket: &Path) -> bool {
    let resolve = |path: &Path| Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
    let (sockets, socket) = (fs::read_to_string("/proc/net/unix").unwrap_or_default(), resolve(socket));
    let mut paths = sockets.lines().filter_map(|line| line.find(" /").map(|start| Path::new(&line[start + 1..])));
    socket.is_some() && paths.any(|path| resolve(path) == socket)
}
