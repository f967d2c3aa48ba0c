//! The way back: stops what skep runs in Docker's place, and returns the volumes that have changed.

use std::time::Duration;

use skep_common::blocking::try_blocking;
use skep_runtime::StopOptions;
use tokio::time::{Instant, sleep};

use super::containers::{
    container_name, is_swarm_task, mounted_volume_names, sort_by_dependencies, user_network_names,
};
use super::copies::Relation;
use super::inventory::DockerInventory;
use super::plan::{Item, Kind, MigrationWork, Plan};
use crate::ErrorKind;
use crate::docker::container::Container;
use crate::docker::create::{RestartPolicy, UpdateRequest};
use crate::engine::Engine;
use crate::error::{Error, Result, chain_of};
use crate::host::containers::UpdateContainer;
use crate::host::volumes::SOURCE_LABEL;
use crate::swarm::AgentProgram;

/// Other managers may have left already, so that there is no leader to ask.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);
const LEAVE_TIMEOUT: Duration = Duration::from_secs(60);

impl Engine {
    /// Blocks.
    pub(super) fn plan_way_back(&self, docker: &DockerInventory, agent: AgentProgram) -> Result<Plan> {
        let mut items = Vec::new();
        if docker.is_in_swarm() && self.is_in_swarm() {
            items.push(
                Item::to_create(Kind::Node, &docker.info.name, MigrationWork::Leave(agent))
                    .with_note("leaves the swarm"),
            );
        }
        let replaces_docker = |local: &&Container| {
            docker.containers.iter().any(|original| original.name == local.name)
                || mounted_volume_names(local).any(|name| docker.volume(name).is_some())
                || user_network_names(local).any(|name| docker.networks.iter().any(|network| network.name == name))
        };
        let local = DockerInventory { containers: self.inspect_all_containers()?, ..DockerInventory::default() };
        for container in sort_by_dependencies(&local).into_iter().rev().filter(replaces_docker) {
            if !is_swarm_task(container) && container.state.status != "created" {
                let (name, original) =
                    (container_name(container), docker.containers.iter().find(|it| it.name == container.name));
                let stays_down = |it: &&Container| {
                    it.state.running
                        && !matches!(it.host_config.restart_policy.name.as_str(), "always" | "unless-stopped")
                };
                let note =
                    original.filter(stays_down).map(|_| format!("stops; start docker's with docker start {name}"));
                let work = MigrationWork::Stop { is_copy: original.is_some() };
                items.push(Item::to_create(Kind::Container, name, work).with_note(note.as_deref().unwrap_or("stops")));
            }
        }
        let local_volumes = self.runtime()?.volumes().list()?;
        for volume in &docker.volumes {
            let (name, pair) = (&volume.name, self.volume_pair(&volume.name, &volume.mountpoint)?);
            let is_needed =
                docker.containers.iter().any(|it| it.state.running && mounted_volume_names(it).any(|it| it == name));
            items.push(match local_volumes.iter().find(|local| local.name == *name) {
                Some(local) if local.options.contains_key("device") => continue,
                Some(_) => match pair.compare()? {
                    Relation::Conflict(reason) => Item::not_migrated(Kind::Volume, name, reason),
                    _ => Item::to_create(Kind::Volume, name, MigrationWork::Return(volume.mountpoint.clone()))
                        .with_note("goes back if it has changed"),
                },
                None if is_needed && pair.was_released()? => {
                    let reason = format!(
                        "skep has used it, and no longer has it here: bring it back, as with skep volume move {name} --to {}. To let \
                         docker use its old files, delete {}",
                        docker.info.name,
                        pair.record_file().display()
                    );
                    Item::not_migrated(Kind::Volume, name, reason)
                }
                None => continue,
            });
        }
        for local in local_volumes.iter().filter(|local| docker.volume(&local.name).is_none()) {
            let name = &local.name;
            let is_copy =
                local.labels.get(SOURCE_LABEL).is_some_and(|source| source.ends_with(&format!("/{name}/_data")));
            items.push(match is_copy && !self.volume_pair(name, "")?.record_file().exists() {
                true => Item::not_migrated(
                    Kind::Volume,
                    name,
                    format!("docker has it on another node: run skep volume move {name} --to NODE first, or remove it"),
                ),
                false => Item::not_needed(
                    Kind::Volume,
                    name,
                    "docker has no such volume: if it needs one, use skep volume export",
                ),
            });
        }
        Ok(Plan { items })
    }

    /// Frees the swarm's ports for Docker. A manager first saves the swarm, which may have changed since the switch.
    pub(super) async fn leave_for_docker(&self, agent: &AgentProgram) -> Result<Vec<String>> {
        let save = async { self.swarm().await?.save_upgrade_snapshot(&self.migration_directory()).await };
        let saved = tokio::time::timeout(SNAPSHOT_TIMEOUT, save).await;
        let note = match saved.unwrap_or_else(|_| Err(Error::new(ErrorKind::Timeout, "no leader has answered"))) {
            Ok(path) => Some(format!("the swarm's services and secrets are saved in {}", path.display())),
            Err(error) if error.kind() == ErrorKind::NotAManager => None,
            Err(error) => Some(format!("this manager has saved no snapshot of the swarm: {}", chain_of(&error))),
        };
        // The agent may still be leaving for a run that was killed, and then refuses.
        let deadline = Instant::now() + LEAVE_TIMEOUT;
        while let Err(error) = self.erase_swarm(agent).await {
            if error.kind() == ErrorKind::NotInSwarm {
                break;
            } else if Instant::now() > deadline {
                return Err(error);
            }
            sleep(Duration::from_millis(200)).await;
        }
        Ok(Vec::from_iter(note))
    }

    /// Removes skep's idle bridges, which have Docker's subnets. The next container's start creates its bridge again.
    ///
    /// # Errors
    /// The networks cannot be read, or a bridge cannot be removed.
    pub async fn finish_way_back(&self) -> Result<()> {
        let engine = self.clone();
        try_blocking(move || {
            let networks = engine.runtime()?.net().networks().list()?;
            Ok(networks
                .iter()
                .flat_map(|network| &network.bridge)
                .try_for_each(|name| skep_net::remove_idle_bridge(name))?)
        })
        .await
    }

    /// Stops a container for good: `--restart always` would start it at the next boot, beside Docker's. The next migration may replace
    /// a copy of Docker's container, but no other.
    pub(super) async fn stop_for_docker(&self, name: &str, is_copy: bool) -> Result<Vec<String>> {
        let (engine, name) = (self.clone(), name.to_owned());
        try_blocking(move || {
            let restart_policy = Some(RestartPolicy { name: "no".to_owned(), ..RestartPolicy::default() });
            engine.update_container(
                &name,
                &UpdateContainer::read(&UpdateRequest { restart_policy, ..Default::default() })?,
            )?;
            engine.stop_container(&name, &StopOptions::default())?;
            let give_back =
                || engine.return_layer(&name).and_then(|note| engine.remember_container(&name).map(|()| note));
            match if is_copy { give_back() } else { Ok(None) } {
                // It had `--rm`.
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
                note => note.map(Vec::from_iter),
            }
        })
        .await
    }
}
