//! What a migration keeps between its runs, in `ROOT/migration`. Only root can read it.
//!
//! ```text
//! state.json           Docker's last responses, what Docker has run, and what the migration has created
//! secrets/<id>         the content of Docker's secrets, until the switch
//! volumes/<name>/      see `copies`
//! upgrade-snapshots/   the swarm that `--back` has left
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use skep_common::files::{self, Durability, FileLock};

use super::containers::container_name;
use super::inventory::DockerInventory;
use super::layers::CopiedLayer;
use super::observed::{Daemon, Observed};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::host::containers::CreateContainer;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Saved {
    /// Docker's responses at the last preparation, as [`DockerInventory`] reads them.
    pub responses: Option<Value>,
    /// Whether a switch has since started everything.
    pub is_switched: bool,
    /// The names of the containers that any run has seen running.
    pub running_containers: BTreeSet<String>,
    /// By ID, when the containers ended that dockerd's shutdown has stopped, until a switch is complete.
    pub stopped_with_dockerd: BTreeMap<String, Timestamp>,
    /// By service name, the hosts on which any run has last seen its tasks, in the order of their slots.
    pub task_hosts: BTreeMap<String, Vec<String>>,
    /// The IDs of the copied images, by Docker's.
    pub images: BTreeMap<String, String>,
    /// The IDs of the containers that the migration has created or stopped, each with the time of its last start then.
    pub containers: BTreeMap<String, String>,
    /// The IDs of the local networks that the migration has created.
    pub networks: BTreeSet<String>,
    /// By the ID of Docker's container, what it had when a run last saw it running, and the directory of its writable layer.
    pub observed: BTreeMap<String, Observed>,
    pub layers: BTreeMap<String, PathBuf>,
    pub daemon: Daemon,
    /// The names of the differences that the user has accepted.
    pub accepted: BTreeSet<String>,
    /// By the ID of a copy, where its files have come from, and what Docker Compose had asked for.
    pub copied_layers: BTreeMap<String, CopiedLayer>,
    pub requests: BTreeMap<String, CreateContainer>,
}

impl Saved {
    pub(super) fn remember_workload(&mut self, docker: &DockerInventory) {
        let running = docker.containers.iter().filter(|container| container.state.running);
        self.running_containers.extend(running.map(|container| container_name(container).to_owned()));
        if let Some(swarm) = &docker.swarm {
            let hosts = swarm.services.iter().map(|service| (service.name().to_owned(), swarm.task_hosts(service)));
            self.task_hosts.extend(hosts.filter(|(_, hosts)| !hosts.is_empty()));
        }
    }

    /// The inventory of the last preparation.
    pub(super) fn inventory(&self) -> Result<DockerInventory> {
        let responses = self.responses.as_ref().ok_or_else(|| {
            Error::conflict("this host is not prepared: run `skep migrate docker` while dockerd is running")
        })?;
        let mut docker = DockerInventory::read(responses)?;
        self.add_observations(&mut docker);
        Ok(docker)
    }

    pub(super) fn add_observations(&self, docker: &mut DockerInventory) {
        (docker.observed, docker.layers, docker.daemon) =
            (self.observed.clone(), self.layers.clone(), self.daemon.clone());
    }
}

impl Engine {
    pub(super) fn migration_directory(&self) -> PathBuf {
        self.roots().root.join("migration")
    }

    /// The directory with a file for each of Docker's secrets, named by its ID.
    pub(super) fn secrets_directory(&self) -> PathBuf {
        self.migration_directory().join("secrets")
    }

    /// Keeps other migrations away for as long as the lock lives.
    pub(super) fn lock_migration(&self) -> Result<FileLock> {
        self.runtime()?;
        files::make_directory(&self.secrets_directory())?;
        FileLock::try_exclusive(&self.migration_directory().join("lock"))?
            .ok_or_else(|| Error::conflict("another `skep migrate docker` is running on this host: wait until it ends"))
    }

    pub(super) fn load_saved(&self) -> Result<Saved> {
        let saved = files::load(&self.migration_directory().join("state.json")).map_err(skep_runtime::Error::from)?;
        Ok(saved.unwrap_or_default())
    }

    /// What Docker Compose had asked for, if this container is the copy of one that it created.
    pub(crate) fn request_under_docker(&self, container_id: &str) -> Result<Option<CreateContainer>> {
        Ok(self.load_saved()?.requests.remove(container_id))
    }

    pub(super) fn edit_saved(&self, edit: impl FnOnce(&mut Saved)) -> Result<()> {
        let mut saved = self.load_saved()?;
        edit(&mut saved);
        files::make_directory(&self.migration_directory())?;
        Ok(files::store(&self.migration_directory().join("state.json"), &saved, Durability::Whole)?)
    }
}
