//! Ids of the machine that a container of root has to itself: whoever is root inside is nobody outside.
//!
//! On disks, files belong to whom the container says they do; the kernel shows them by other ids on the way there. So what an
//! image, a volume and the container's own directory hold is the same whatever ids a container has, and has at its next start.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

use caps::CapSet;
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::{SFlag, fstat};
use nix::unistd::{Gid, Uid, fchown, setfsgid, setfsuid};
use serde::{Deserialize, Serialize};

use super::bundle::users::{IdMaps, new_namespace};
use super::container::Stdio;
use super::walk::kind_of;

/// Whom a container sees where somebody is none of its own: the kernel's word for that.
const NOBODY: u32 = 65_534;

/// Users and groups in a row, as many of the ones as of the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnIds {
    /// Who is the container's root.
    pub user: u32,
    /// Which group is its root's.
    pub group: u32,
    /// How many there are.
    pub count: u32,
}

impl OwnIds {
    /// Who a user and a group of the container's are on the machine.
    pub(crate) fn outside(&self, (user, group): (u32, u32)) -> Option<(u32, u32)> {
        if user >= self.count || group >= self.count {
            return None;
        }
        Some((self.user.checked_add(user)?, self.group.checked_add(group)?))
    }

    /// Who a user and a group of the machine's are for the container.
    pub(crate) fn inside(&self, (user, group): (u32, u32)) -> (u32, u32) {
        let seen = |id: u32, first: u32| id.checked_sub(first).filter(|id| *id < self.count).unwrap_or(NOBODY);
        (seen(user, self.user), seen(group, self.group))
    }

    /// A network namespace that belongs to a user namespace with these ids: to `users`, or to a new one.
    ///
    /// # Errors
    /// The kernel has no more of them.
    pub(crate) fn new_network(&self, users: Option<BorrowedFd<'_>>) -> io::Result<OwnedFd> {
        let made = match users {
            Some(users) => new_namespace("net", None, || {
                setns(users, CloneFlags::CLONE_NEWUSER)?;
                unshare(CloneFlags::CLONE_NEWNET)
            }),
            None => {
                let maps =
                    IdMaps { users: vec![[0, self.user, self.count]], groups: vec![[0, self.group, self.count]] };
                new_namespace("net", Some(&maps), || unshare(CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNET))
            }
        };
        made.map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => io::Error::other(
                "the kernel gives it no user namespace: `sysctl user.max_user_namespaces` says how many there can be",
            ),
            _ => error,
        })
    }

    /// Has this thread make files as the container's root: there is no place for anybody else's where the kernel shows them by
    /// these ids. It keeps all of its rights.
    pub(crate) fn as_root<T>(&self, work: impl FnOnce() -> T) -> io::Result<T> {
        setfsgid(Gid::from_raw(self.group));
        setfsuid(Uid::from_raw(self.user));
        // Those over files have gone with root's id.
        let held = caps::read(None, CapSet::Permitted).and_then(|all| caps::set(None, CapSet::Effective, &all));
        let done = held.map(|()| work()).map_err(io::Error::other);
        setfsuid(Uid::from_raw(0));
        setfsgid(Gid::from_raw(0));
        done
    }

    /// Gives pipes to the container's root, as programs open their streams anew (`/dev/stdout`).
    pub(super) fn give_streams(&self, stdio: &Stdio) {
        let Stdio::Fds { stdin, stdout, stderr } = stdio else { return };
        for stream in [stdin, stdout, stderr].into_iter().flatten() {
            let is_pipe = fstat(stream).is_ok_and(|status| kind_of(&status) == SFlag::S_IFIFO);
            let (user, group) = (Uid::from_raw(self.user), Gid::from_raw(self.group));
            if is_pipe && let Err(error) = fchown(stream, Some(user), Some(group)) {
                tracing::debug!(%error, "a stream stays the host's");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_is_root_inside_is_another_outside_and_strangers_are_nobody() {
        let ids = OwnIds { user: 100_000, group: 200_000, count: 65_536 };
        assert_eq!(ids.outside((0, 5)), Some((100_000, 200_005)));
        assert_eq!([ids.outside((65_536, 0)), ids.outside((0, 65_536))], [None, None]);
        assert_eq!(ids.inside((100_007, 200_000)), (7, 0));
        assert_eq!([ids.inside((0, 200_000)), ids.inside((165_536, 0))], [(NOBODY, 0), (NOBODY, NOBODY)]);
        assert_eq!(OwnIds { user: u32::MAX, ..ids }.outside((1, 0)), None);
    }
}
