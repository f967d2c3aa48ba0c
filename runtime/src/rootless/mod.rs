//! Rootless mode: an unprivileged user's containers run in that user's own user and mount namespaces, where the user is
//! root.
//!
//! ```text
//! skep COMMAND ──joins──→ user and mount namespace ←──holds── keeper
//!    │ goes on as root does                                     │ ends when nobody
//!    └─ shims stay there, each with a share of the lock ────────┘ has a share any more
//! ```
//!
//! The CLI enters the rootless user and mount namespaces at startup, while it is still single-threaded. It stays in the host's network
//! namespace for image pulls and DNS lookups; [`skep_net`] sets up container networking separately.
//!
//! Invariants:
//! - **All containers below one run root are in the same two namespaces**: otherwise commands could not enter them.
//! - **Nothing is left behind** when the last container and the last command have exited.
//! - Nothing here needs privileges, except the distribution's `newuidmap` and `newgidmap`.

pub(crate) mod ids;
mod keeper;
mod namespaces;

pub(crate) use keeper::{keeper_and_network_pids, main};

use std::path::Path;

use self::namespaces::Namespaces;
use crate::error::Result;
use crate::files::FileLock;
use crate::records::roots::Roots;

/// A shared lock that keeps the user's namespaces alive while it is held.
#[derive(Debug)]
pub struct Presence {
    _share: FileLock,
}

impl Presence {
    /// Takes the lock for a process that is already in the rootless namespaces. Returns `None` for rootful containers.
    pub(crate) fn acquire(run_root: &Path) -> Result<Option<Self>> {
        let lock = keeper::keeper_lock_path(run_root);
        if !lock.exists() {
            return Ok(None);
        }
        Ok(Some(Self { _share: FileLock::shared(&lock)? }))
    }
}

/// Makes this process root in its user's namespaces, creating them if necessary. `user_name` is the user's name, for when
/// /etc/passwd does not have it. Also returns warnings for the user.
///
/// The calling process must be single-threaded. It must keep the returned `Presence` guard until it exits, because the guard keeps the
/// rootless namespaces alive.
///
/// # Errors
/// The kernel or the administrator does not allow unprivileged user namespaces; the errors say how to allow them.
pub fn enter(roots: &Roots, user_name: Option<&str>) -> Result<(Presence, Vec<String>)> {
    roots.ensure_owned_directories()?;
    let namespace_guard = Presence { _share: FileLock::shared(&keeper::keeper_lock_path(&roots.run_root))? };
    if let Some(keeper_namespaces) = keeper::open_keeper_namespaces(roots)? {
        return keeper_namespaces.join().map(|()| (namespace_guard, Vec::new()));
    }
    let _creation_lock = FileLock::exclusive(&roots.run_root.join("keeper.making"))?;
    // Another process may have created the namespaces meanwhile.
    if let Some(keeper_namespaces) = keeper::open_keeper_namespaces(roots)? {
        return keeper_namespaces.join().map(|()| (namespace_guard, Vec::new()));
    }
    let warnings = match Namespaces::from_running_shim(roots) {
        Some(shim_namespaces) => shim_namespaces.join().map(|()| Vec::new())?,
        None => {
            namespaces::kill_orphans(roots);
            namespaces::create_rootless_namespaces(user_name)?
        }
    };
    keeper::spawn_keeper_process(roots)?;
    Ok((namespace_guard, warnings))
}
