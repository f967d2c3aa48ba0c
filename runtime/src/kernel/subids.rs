//! The range of subordinate UIDs and GIDs of a rootful container with its own user namespace: root inside is
//! unprivileged on the host.
//!
//! On disk, files have the IDs that the container sees; idmapped mounts translate them. So the contents of an image, a
//! volume and the container's own directory do not depend on which range the container has, now or at its next start.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

use caps::CapSet;
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::{SFlag, fstat};
use nix::unistd::{Gid, Uid, fchown, setfsgid, setfsuid};
use serde::{Deserialize, Serialize};

use super::bundle::users::{IdMaps, create_namespace_in_child};
use super::container::Stdio;
use super::walk::file_type_of;

/// The kernel's overflow ID, which a container sees for IDs outside its mapping.
const OVERFLOW_ID: u32 = 65_534;

/// A contiguous range of host UIDs and an equally long range of GIDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnIds {
    /// The host UID of the container's root.
    pub user: u32,
    /// The host GID of the container's root.
    pub group: u32,
    /// The number of IDs in each range.
    pub count: u32,
}

impl OwnIds {
    /// Maps a container UID and GID to the host's.
    pub(crate) fn host_ids_of(&self, (uid, gid): (u32, u32)) -> Option<(u32, u32)> {
        if uid >= self.count || gid >= self.count {
            return None;
        }
        Some((self.user.checked_add(uid)?, self.group.checked_add(gid)?))
    }

    /// Maps a host UID and GID to the container's.
    pub(crate) fn container_ids_of(&self, (uid, gid): (u32, u32)) -> (u32, u32) {
        let map_id = |uid_or_gid: u32, first_host_id: u32| {
            uid_or_gid.checked_sub(first_host_id).filter(|uid_or_gid| *uid_or_gid < self.count).unwrap_or(OVERFLOW_ID)
        };
        (map_id(uid, self.user), map_id(gid, self.group))
    }

    /// Creates a network namespace owned by a user namespace with these IDs: `user_namespace`, or a new one.
    ///
    /// # Errors
    /// The kernel's namespace limit is reached.
    pub(crate) fn create_network_namespace(&self, user_namespace: Option<BorrowedFd<'_>>) -> io::Result<OwnedFd> {
        let create_result = match user_namespace {
            Some(user_namespace) => create_namespace_in_child("net", None, || {
                setns(user_namespace, CloneFlags::CLONE_NEWUSER)?;
                unshare(CloneFlags::CLONE_NEWNET)
            }),
            None => {
                let id_maps =
                    IdMaps { users: vec![[0, self.user, self.count]], groups: vec![[0, self.group, self.count]] };
                create_namespace_in_child("net", Some(&id_maps), || {
                    unshare(CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNET)
                })
            }
        };
        create_result.map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => {
                io::Error::other("cannot create a user namespace: check the limit in `sysctl user.max_user_namespaces`")
            }
            _ => error,
        })
    }

    /// Runs `work` with this thread's fsuid and fsgid set to the container's root: an idmapped mount cannot store files
    /// of unmapped owners. The thread keeps all its capabilities.
    pub(crate) fn run_as_container_root<T>(&self, work: impl FnOnce() -> T) -> io::Result<T> {
        setfsgid(Gid::from_raw(self.group));
        setfsuid(Uid::from_raw(self.user));
        // Changing the fsuid from root dropped the file capabilities.
        let raise_result = caps::read(None, CapSet::Permitted)
            .and_then(|permitted_caps| caps::set(None, CapSet::Effective, &permitted_caps));
        let result = raise_result.map(|()| work()).map_err(io::Error::other);
        setfsuid(Uid::from_raw(0));
        setfsgid(Gid::from_raw(0));
        result
    }

    /// Chowns stdio pipes to the container's root, because programs reopen their streams (`/dev/stdout`).
    pub(super) fn chown_stdio(&self, stdio: &Stdio) {
        let Stdio::Fds { stdin, stdout, stderr } = stdio else { return };
        for stream in [stdin, stdout, stderr].into_iter().flatten() {
            let is_pipe = fstat(stream).is_ok_and(|status| file_type_of(&status) == SFlag::S_IFIFO);
            let (uid, gid) = (Uid::from_raw(self.user), Gid::from_raw(self.group));
            if is_pipe && let Err(error) = fchown(stream, Some(uid), Some(gid)) {
                tracing::debug!(%error, "cannot chown a stdio pipe to the container's root");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn userns_ids_map_by_offset_and_unmapped_ids_become_overflow_id() {
        let ids = OwnIds { user: 100_000, group: 200_000, count: 65_536 };
        assert_eq!(ids.host_ids_of((0, 5)), Some((100_000, 200_005)));
        assert_eq!([ids.host_ids_of((65_536, 0)), ids.host_ids_of((0, 65_536))], [None, None]);
        assert_eq!(ids.container_ids_of((100_007, 200_000)), (7, 0));
        assert_eq!(
            [ids.container_ids_of((0, 200_000)), ids.container_ids_of((165_536, 0))],
            [(OVERFLOW_ID, 0), (OVERFLOW_ID, OVERFLOW_ID)]
        );
        assert_eq!(OwnIds { user: u32::MAX, ..ids }.host_ids_of((1, 0)), None);
    }
}
