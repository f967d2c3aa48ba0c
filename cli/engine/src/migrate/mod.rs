//! Migrates from a Docker daemon on this host: images, volumes, networks, containers and swarm objects.
//!
//! ```text
//! prepare: Docker's socket ──→ DockerInventory ─┐
//! switch:  the saved responses ─↗               ├─ plan (pure) ─→ Plan ─→ step by step: the engine's ordinary operations
//!          this node ────────→ LocalInventory ──┘
//! ```
//!
//! Invariants:
//! - **Nothing of Docker's is changed or stopped**, with two exceptions. The switch removes its idle bridges and tunnels, which dockerd creates again.
//!   The way back replaces the files of a changed volume, and keeps the old ones beside them.
//! - A copy of a volume is held until it is exact, so nothing starts on old data.
//! - Each plan is computed from the current state, so a run that was killed can be repeated.

mod apply;
mod back;
mod client;
mod containers;
mod copies;
mod disk;
mod inventory;
mod local;
mod losses;
mod networks;
mod outcome;
mod plan;
mod raft_log;
mod saved;
mod services;
mod swarm;
#[cfg(test)]
mod tests;
mod volumes;

use std::collections::BTreeMap;

use skep_common::files::{self, FileLock};

pub use self::client::Docker;
use self::disk::DockerDisk;
use self::inventory::DockerInventory;
pub use self::plan::{Item, Kind, MigrationAction, MigrationOptions, Part, Plan, VolumeMode};
use crate::blocking::run_blocking;
use crate::engine::Engine;
use crate::error::{Result, chain_of};
use crate::swarm::AgentProgram;

/// One run of a migration. No other can begin on this host while it exists.
#[derive(Debug)]
pub struct Migration {
    /// What the run does with each of Docker's objects.
    pub plan: Plan,
    /// What else does not move, such as files outside volumes.
    pub losses: Vec<String>,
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
        let mut losses = docker.find_unmounted_files(&inventory, &disk).await;
        losses.extend(losses::find_host_losses(&inventory));
        Ok(Migration { plan: self.plan(inventory, options, false).await?, losses, _lock: lock })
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
        if !is_dry_run {
            run_blocking(move || disk::remove_idle_links(&saved.inventory()?)).await?;
        }
        let (new_volumes, mut losses) = (disk.new_volumes()?, losses::find_host_losses(&inventory));
        losses.extend(unchecked_changes);
        let mut plan = self.plan(inventory, &MigrationOptions { start: true, ..options.clone() }, true).await?;
        plan.items.extend(new_volumes.into_iter().map(|(name, path)| {
            let reason = format!(
                "docker has created it since the last preparation, as it does for a task that moves: if you need its files, \
                 use skep volume import, and then move {} away",
                path.display()
            );
            Item::not_migrated(Kind::Volume, &name, reason)
        }));
        Ok(Some(Migration { plan, losses, _lock: lock }))
    }

    /// Waits for what the applied steps of a switch have started, and returns warnings. If the switch is complete, it deletes the saved
    /// secrets, and a later switch does nothing.
    ///
    /// # Errors
    /// A container or service does not run, or the plan leaves something behind.
    pub async fn finish_switch(&self, migration: &Migration, options: &MigrationOptions) -> Result<Vec<String>> {
        let mut warnings = self.await_workload(&migration.plan).await?;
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
        run_blocking(move || {
            let (lock, inventory) = (engine.lock_migration()?, engine.load_saved()?.inventory()?);
            DockerDisk::read(&inventory)?.check_stopped()?;
            Ok(Migration { plan: engine.plan_way_back(&inventory, agent)?, losses: Vec::new(), _lock: lock })
        })
        .await
    }

    async fn plan(&self, mut docker: DockerInventory, options: &MigrationOptions, is_switch: bool) -> Result<Plan> {
        self.edit_saved(|saved| saved.remember_workload(&docker))?;
        let local = self.collect_inventory(&mut docker, is_switch).await?;
        let plan = plan::build_migration_plan(&docker, &local, options);
        let engine = self.clone();
        run_blocking(move || {
            Ok(plan.reject_containers(|request| engine.check_container(request).err().map(|error| chain_of(&error))))
        })
        .await
    }
}
