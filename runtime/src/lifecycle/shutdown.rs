//! Removes all of a node's kernel state, for `system uninstall`.

use crate::error::Result;
use crate::files::Durability;
use crate::kernel::CgroupPath;
use crate::kernel::cgroup::{Paths as Cgroup, SHIMS};
use crate::records::config::RestartPolicy;
use crate::records::roots::Roots;
use crate::runtime::Runtime;

impl Runtime {
    /// Stops all containers as [`Runtime::halt`] does, and removes the node's network namespaces, links, firewall rules and
    /// cgroups. Stored data stays, and restart policies apply as after a reboot once the run directory is new. The node's agent must
    /// not be running.
    ///
    /// # Errors
    /// The state cannot be read, or a kernel operation fails. Calling it again resumes the shutdown.
    pub fn shut_down(roots: Roots) -> Result<()> {
        let runtime = Self::open_existing(roots)?;
        // Repair before halting, because the repair restarts containers whose shims were killed.
        runtime.repair_crashed_state()?;
        runtime.halt()?;
        runtime.repair_crashed_state()?;
        runtime.rearm_restart_policies()?;
        runtime.net().teardown_node()?;
        runtime.net().remove_host_links()?;
        let parent = runtime.roots().cgroup_parent.clone();
        Cgroup::find(&CgroupPath { parent: parent.clone(), name: SHIMS.to_owned() })?.kill_and_remove_cgroups()?;
        if let Some((grandparent, name)) = parent.rsplit_once('/').filter(|(_, name)| !name.is_empty()) {
            Cgroup::find(&CgroupPath {
                parent: format!("/{}", grandparent.trim_start_matches('/')),
                name: name.to_owned(),
            })?
            .remove_if_empty();
        }
        Ok(())
    }

    /// Clears the record that containers have run since the boot, because recovery would otherwise skip their restart policies.
    fn rearm_restart_policies(&self) -> Result<()> {
        for record in self.load_all_records()?.iter().filter(|record| record.config.restart != RestartPolicy::No) {
            let _lock = self.lock_container(&record.id)?;
            if let Some(mut state) = self.load_container_state(&record.id)?.filter(|state| state.shim.is_none()) {
                state.boot_id.clear();
                state.store(&self.container_paths(&record.id), Durability::Durable)?;
            }
        }
        Ok(())
    }
}
