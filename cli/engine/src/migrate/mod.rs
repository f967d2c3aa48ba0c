//! Migrates from a Docker daemon on this host: images, volumes, networks, containers and swarm objects.
//!
//! ```text
//! Docker's socket ─→ DockerInventory ─┐
//!                                     ├─ plan (pure) ─→ Plan ─→ step by step: the engine's ordinary operations
//! this node ───────→ LocalInventory ──┘
//! ```
//!
//! Invariants:
//! - **Nothing in Docker is changed or stopped**: its API and its files are only read.
//! - Each plan is computed from the current state; between runs, only a label on each copied volume is stored.

mod apply;
mod client;
mod containers;
mod data;
mod inventory;
mod networks;
mod plan;
mod swarm;
#[cfg(test)]
mod tests;

pub use self::client::Docker;
pub use self::plan::{Item, Kind, MigrationAction, MigrationOptions, Part, Plan, VolumeMode};
use crate::blocking::run_blocking;
use crate::engine::Engine;
use crate::error::{Result, chain_of};

#[allow(deprecated)]
pub use crate::compat::{Fate, VolumeWay, Wishes};

impl Engine {
    /// Plans the migration of the objects in `docker` to this node. Changes nothing.
    ///
    /// # Errors
    /// Docker or this node cannot be queried.
    pub async fn plan_migration(&self, docker: &Docker, options: &MigrationOptions) -> Result<Plan> {
        let docker_inventory = docker.collect_inventory().await?;
        let local_inventory = self.collect_inventory(&docker_inventory).await?;
        let migration_plan = plan::build_migration_plan(&docker_inventory, &local_inventory, options);
        let engine = self.clone();
        run_blocking(move || {
            Ok(migration_plan
                .reject_containers(|request| engine.check_container(request).err().map(|error| chain_of(&error))))
        })
        .await
    }
}
