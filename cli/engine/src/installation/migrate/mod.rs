//! Migrates from a Docker daemon on this host: images, volumes, networks, containers and swarm objects.
//!
//! ```text
//! prepare: Docker's socket ──→ DockerInventory ─┐
//! switch:  the saved responses ─↗               ├─ plan (pure) ─→ Plan ─→ step by step: the engine's ordinary operations
//!          this node ────────→ LocalInventory ──┘
//! ```
//!
//! Invariants:
//! - **Nothing of Docker's is changed or stopped**, with two exceptions. The switch removes its idle bridges, their rules and its tunnels,
//!   which dockerd creates again. The way back replaces the files of a changed volume or container, and keeps the old ones beside them.
//! - A copy of a volume is held until it is exact, so nothing starts on old data.
//! - Each plan is computed from the current state, so a run that was killed can be repeated.

mod apply;
mod back;
mod client;
mod containers;
mod copies;
mod differences;
mod disk;
mod inventory;
mod layers;
mod leftovers;
mod local;
mod losses;
mod networks;
mod observed;
mod outcome;
mod owners;
mod plan;
mod raft_log;
mod saved;
mod services;
mod swarm;
#[cfg(test)]
mod tests;
mod volumes;

use std::collections::BTreeMap;

use skep_common::blocking::try_blocking;
use skep_common::files::{self, FileLock};

pub use self::client::Docker;
use self::differences::Differences;
use self::disk::DockerDisk;
use self::inventory::DockerInventory;
pub use self::plan::{Item, Kind, MigrationAction, MigrationOptions, Part, Plan, VolumeMode};
use crate::engine::Engine;
use crate::error::{Result, chain_of};
use crate::swarm::AgentProgram;

/// One run of a migration. No other can begin on this host while it exists.
#[derive(Debug)]
pub struct Migration {
    /// What the run does with each of Docker's objects.
    pub plan: Plan,
    /// What else does not move, such as logs.
    pub losses: Vec<String>,
    /// What will differ after the switch.
    foreseen: Differences,
    _lock: FileLock,
}

impl Engine {
    /// Plans a preparation, while dockerd runs. Unless it is a dry run, it saves the inventory and the secrets for the switch.
    ///
    /// # Errors
    /// Docker or this node cannot be queried, or another migration is running.
    pub async fn prepare_migration(
        &self,
        docker: &Docker,
        options: &MigrationOptions,
        is_dry_run: bool,
    ) -> Result<Migration> {
        let (lock, responses) = (self.lock_migration()?, docker.fetch_inventory().await?);
        let inventory = DockerInventory::read(&responses)?;
        let disk = DockerDisk::read(&inventory)?;
        if !is_dry_run {
            disk.save_secrets(&self.secrets_directory())?;
            self.edit_saved(|saved| (saved.responses, saved.is_switched) = (Some(responses), false))?;
        }
        let losses = losses::find_host_losses(&inventory);
        let (daemon, layers) = docker.find_layers(&inventory).await;
        let engine = self.clone();
        let inventory = try_blocking(move || {
            let observed =
                inventory.containers.iter().filter_map(|it| Some((it.id.clone(), observed::Observed::of(it)?)));
            engine.edit_saved(|saved| {
                saved.observed.extend(observed);
                (saved.daemon, saved.layers) = (daemon, layers);
            })?;
            Ok(inventory)
        });
        let (plan, foreseen) = self.plan(inventory.await?, options, false).await?;
        Ok(Migration { plan, losses, foreseen, _lock: lock })
    }

    /// Checks the differences that are known before anything starts. Blocks.
    ///
    /// # Errors
    /// One has not been accepted.
    pub fn check_foreseen_differences(&self, migration: &Migration) -> Result<()> {
        self.check_accepted(migration.foreseen.clone(), "nothing is started while this would differ from docker")
    }

    /// Plans the switch, from the last preparation. Unless it is a dry run, it removes Docker's idle links. Returns `None` if the host
    /// has switched already.
    ///
    /// # Errors
    /// The host is not prepared, dockerd is running or has changed since, or another migration is running.
    pub async fn switch_migration(&self, options: &MigrationOptions, is_dry_run: bool) -> Result<Option<Migration>> {
        let (lock, saved) = (self.lock_migration()?, self.load_saved()?);
        let inventory = saved.inventory()?;
        let disk = DockerDisk::read(&inventory)?;
        disk.check_stopped()?;
        if saved.is_switched {
            return Ok(None);
        }
        // dockerd does not start these again if the user has to prepare once more.
        self.edit_saved(|saved| saved.stopped_with_dockerd.extend(disk.stopped_with_dockerd()))?;
        let unchecked_changes = disk.check_inventory()?;
        let (new_volumes, mut losses) = (disk.new_volumes()?, losses::find_host_losses(&inventory));
        losses.extend(unchecked_changes);
        let (mut plan, foreseen) =
            self.plan(inventory, &MigrationOptions { start: true, ..options.clone() }, true).await?;
        plan.items.extend(new_volumes.into_iter().map(|(name, path)| {
            let reason = format!(
                "docker has created it since the last preparation, as it does for a task that moves: if you need its files, \
                 use skep volume import, and then move {} away",
                path.display()
            );
            Item::not_migrated(Kind::Volume, &name, reason)
        }));
        let migration = Migration { plan, losses, foreseen, _lock: lock };
        if !is_dry_run {
            self.check_foreseen_differences(&migration)?;
            try_blocking(move || disk::remove_idle_links(&saved.inventory()?)).await?;
        }
        Ok(Some(migration))
    }

    /// Waits for what the applied steps of a switch have started, and returns warnings. If the switch is complete, it deletes the saved
    /// secrets, and a later switch does nothing.
    ///
    /// # Errors
    /// A container or service does not run, or a container differs from Docker's.
    pub async fn finish_switch(&self, migration: &Migration, options: &MigrationOptions) -> Result<Vec<String>> {
        let mut warnings = self.await_workload(&migration.plan).await?;
        let engine = self.clone();
        try_blocking(move || {
            let differences = engine.compare_copies(&engine.load_saved()?.inventory()?)?;
            engine.check_accepted(differences, "the containers run, but differ from docker's")
        })
        .await?;
        warnings.extend(losses::warn_if_docker_starts_at_boot());
        if options.only.is_empty() && migration.plan.check_complete().is_ok() {
            files::remove_tree(&self.secrets_directory())?;
            self.edit_saved(|saved| (saved.is_switched, saved.stopped_with_dockerd) = (true, BTreeMap::new()))?;
        }
        Ok(warnings)
    }

    /// Plans the way back to Docker. Its steps should be applied only if the plan is complete, and in order.
    ///
    /// # Errors
    /// The host is not prepared, dockerd is running, or another migration is running.
    pub async fn reverse_migration(&self, agent: AgentProgram) -> Result<Migration> {
        let engine = self.clone();
        try_blocking(move || {
            let (lock, inventory) = (engine.lock_migration()?, engine.load_saved()?.inventory()?);
            DockerDisk::read(&inventory)?.check_stopped()?;
            Ok(Migration {
                plan: engine.plan_way_back(&inventory, agent)?,
                losses: Vec::new(),
                foreseen: Vec::new(),
                _lock: lock,
            })
        })
        .await
    }

    async fn plan(
        &self,
        mut docker: DockerInventory,
        options: &MigrationOptions,
        is_switch: bool,
    ) -> Result<(Plan, Differences)> {
        self.edit_saved(|saved| {
            saved.remember_workload(&docker);
            saved.accepted.extend(options.accept.iter().cloned());
            saved.add_observations(&mut docker);
        })?;
        let local = self.collect_inventory(&mut docker, is_switch).await?;
        let plan = plan::build_migration_plan(&docker, &local, options);
        let (engine, moves_containers) =
            (self.clone(), options.only.is_empty() || options.only.contains(&Part::Containers));
        try_blocking(move || {
            let plan =
                plan.reject_containers(|request| engine.check_container(request).err().map(|error| chain_of(&error)));
            Ok((plan, if moves_containers { Self::foresee_differences(&docker, is_switch)? } else { Vec::new() }))
        })
        .await
    }
}
