//! User namespaces and their uid and gid mappings.

use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;

use nix::fcntl::{OFlag, open};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::Mode;
use nix::sys::wait::waitpid;
use nix::unistd::{Pid, write};

use super::super::status::{self, wait_for_byte};
use super::super::sys::{self, Fork};

/// An ID range: first container ID, first host ID, and count.
pub(crate) type Range = [u32; 3];

/// The ID mappings of a user namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct IdMaps {
    pub(crate) users: Vec<Range>,
    pub(crate) groups: Vec<Range>,
}

/// The source of an idmapped mount's mappings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Ids {
    /// UID and GID mappings that are listed explicitly instead of being taken from an existing user namespace.
    Maps(IdMaps),
    /// The ID mappings of the user namespace at this path.
    At(PathBuf),
}

impl IdMaps {
    /// Writes the mappings for a process's new user namespace.
    pub(super) fn write_for_process(&self, pid: i32) -> io::Result<()> {
        fs::write(format!("/proc/{pid}/uid_map"), format_id_map(&self.users))?;
        fs::write(format!("/proc/{pid}/gid_map"), format_id_map(&self.groups))
    }
}

impl Ids {
    /// Opens a user namespace with these ID mappings.
    pub(super) fn open_user_namespace(&self) -> io::Result<OwnedFd> {
        match self {
            Self::Maps(maps) => create_namespace_in_child("user", Some(maps), || unshare(CloneFlags::CLONE_NEWUSER)),
            Self::At(path) => Ok(open(path, OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty())?),
        }
    }
}

fn format_id_map(ranges: &[Range]) -> String {
    ranges.iter().map(|[container_id, host_id, count]| format!("{container_id} {host_id} {count}\n")).collect()
}

/// Creates a namespace in a child process and returns a descriptor for it; the child is then killed. `name` is the namespace's name in
/// `/proc/PID/ns`. `id_maps`, if given, are the mappings of the user namespace that the child also creates.
///
/// The forked child only makes system calls, so the caller may be multi-threaded.
pub(crate) fn create_namespace_in_child(
    name: &str,
    id_maps: Option<&IdMaps>,
    unshare_namespace: impl FnOnce() -> nix::Result<()>,
) -> io::Result<OwnedFd> {
    let (channel, child_end) = status::create_status_channel()?;
    let pid = match sys::fork()? {
        Fork::Child => {
            drop(channel);
            if unshare_namespace().is_ok() && write(&child_end, b"1").is_ok() {
                // Block until the parent closes its end of the channel; no data is ever sent. This keeps the child, and with it the new
                // namespace, alive until the parent has opened the namespace.
                wait_for_byte(child_end.as_fd()).ok();
            }
            sys::exit_now(0)
        }
        Fork::Parent(pid) => pid,
    };
    drop(child_end);
    let open_result = wait_for_byte(channel.as_fd()).and_then(|()| {
        id_maps.map_or(Ok(()), |id_maps| id_maps.write_for_process(pid))?;
        let path = format!("/proc/{pid}/ns/{name}");
        Ok(open(path.as_str(), OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty())?)
    });
    // Closing the channel is not enough: another child of the caller may hold a copy of the descriptor.
    kill(Pid::from_raw(pid), Signal::SIGKILL).ok();
    waitpid(Pid::from_raw(pid), None)?;
    open_result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_map_ranges_are_written_in_kernel_format() {
        assert_eq!(format_id_map(&[[0, 100_000, 1], [1, 200_000, 65_535]]), "0 100000 1\n1 200000 65535\n");
    }
}
