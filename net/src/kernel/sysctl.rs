//! Validates, reads and writes the sysctls of a network namespace.
//!
//! Names are user input and the files are written as root, so a name is validated after conversion to a path, and
//! opened below /proc/sys/net without following symlinks. The calling thread's network namespace applies.

use crate::model::sysctl_name::sysctl_name_to_path;
use crate::model::sysctl_name::validated_path_components;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use nix::fcntl::{OFlag, open, openat};
use nix::sys::stat::Mode;
use skep_common::confined::{Links, Missing, resolve};

/// The placeholder for the link name in per-link sysctls.
const LINK: &str = "IFNAME";

/// The path of a per-link sysctl. The link name may contain characters that are invalid in sysctl names.
pub(crate) fn link_sysctl_path(name: &str, link: &str) -> Option<String> {
    Some(sysctl_name_to_path(name)?.replace(LINK, link))
}

/// Whether this kernel has IPv6.
pub(crate) fn has_ipv6() -> bool {
    Path::new("/proc/thread-self/net/if_inet6").exists()
}

/// Reads a sysctl in the calling thread's namespace.
pub(crate) fn read(path: &str) -> io::Result<String> {
    Settings::default().read(path)
}

/// Writes a sysctl in the calling thread's namespace.
pub(crate) fn write(path: &str, value: &str) -> io::Result<()> {
    Settings::default().write(path, value)
}

/// Caches the top-level sysctl directories, each of which belongs to the namespace in which it was first opened. This helps callers that
/// access many settings, because the kernel finds a namespace's `ipv4` directory by a linear search across all namespaces.
#[derive(Debug, Default)]
pub(crate) struct Settings {
    parts: RefCell<BTreeMap<String, OwnedFd>>,
}

impl Settings {
    /// Reads a sysctl.
    pub(crate) fn read(&self, path: &str) -> io::Result<String> {
        let mut sysctl_value = String::new();
        File::from(self.open_sysctl_file(path, OFlag::O_RDONLY)?).read_to_string(&mut sysctl_value)?;
        Ok(sysctl_value)
    }

    /// Writes a sysctl.
    pub(crate) fn write(&self, path: &str, value: &str) -> io::Result<()> {
        File::from(self.open_sysctl_file(path, OFlag::O_WRONLY)?).write_all(value.as_bytes())
    }

    /// Opens a sysctl file without using openat2(2) and `RESOLVE_BENEATH`, which require Linux 5.6.
    fn open_sysctl_file(&self, path: &str, access: OFlag) -> io::Result<OwnedFd> {
        let directory_flags = SAFE_OPEN_FLAGS | OFlag::O_DIRECTORY | OFlag::O_PATH;
        let components = validated_path_components(path)?;
        let [top_level, directories @ .., file] = &components[..] else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        let mut dir_fd_cache = self.parts.borrow_mut();
        let top_level_dir = match dir_fd_cache.entry((*top_level).to_owned()) {
            Entry::Occupied(cached_entry) => cached_entry.into_mut(),
            Entry::Vacant(vacant_entry) => {
                let net_dir = open("/proc/sys/net", directory_flags, Mode::empty())?;
                vacant_entry.insert(openat(&net_dir, *top_level, directory_flags, Mode::empty())?)
            }
        };
        let parent_dir =
            resolve(top_level_dir.as_fd(), directories.join("/").as_bytes(), Links::Refuse, Missing::Fail)?;
        Ok(openat(&parent_dir, *file, SAFE_OPEN_FLAGS | access, Mode::empty())?)
    }
}

const SAFE_OPEN_FLAGS: OFlag = OFlag::O_NOFOLLOW.union(OFlag::O_CLOEXEC);

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn sysctl_names_are_converted_to_paths() {
        for (name, expected) in [
            ("net.ipv4.ip_forward", "net/ipv4/ip_forward"),
            ("net.ipv4.conf.eth0/7.forwarding", "net/ipv4/conf/eth0.7/forwarding"),
            ("net.core.somaxconn", "net/core/somaxconn"),
            ("net.ipv4.conf.a/..b.forwarding", "net/ipv4/conf/a.//b/forwarding"),
        ] {
            let fits = !expected.contains("//");
            assert_eq!(sysctl_name_to_path(name).as_deref(), fits.then_some(expected), "{name}");
        }
    }

    #[test]
    fn link_sysctl_path_allows_dots_and_plus_in_link_name() {
        let path = link_sysctl_path("net.ipv4.conf.IFNAME.forwarding", "lan+1.7");
        assert_eq!(path.as_deref(), Some("net/ipv4/conf/lan+1.7/forwarding"));
    }

    #[test]
    fn sysctl_names_cannot_escape_net_subtree() {
        for name in [
            "net.//.kernel.core_pattern",
            "net./.kernel.core_pattern",
            "net...kernel.core_pattern",
            "net.ipv4.//.//.kernel.core_pattern",
            "net.//",
            "net.",
            "net",
            "",
            "kernel.core_pattern",
            "/.kernel.core_pattern",
            "net/ipv4/ip_forward",
            "network.x",
            "net.ipv4.ip forward",
            "net.ipv4.a\0",
        ] {
            assert_eq!(sysctl_name_to_path(name), None, "{name:?}");
        }
    }

    #[test]
    fn sysctl_access_outside_net_subtree_is_rejected() {
        assert!(read("net/core/somaxconn").unwrap().trim().parse::<u32>().is_ok());
        for outside in ["net/../kernel/ostype", "kernel/ostype", "net//core/somaxconn", "net/./core/somaxconn", "net"] {
            assert_eq!(read(outside).unwrap_err().kind(), io::ErrorKind::InvalidInput, "{outside}");
            assert_eq!(write(outside, "x").unwrap_err().kind(), io::ErrorKind::InvalidInput, "{outside}");
        }
        assert_eq!(read("net/no/such").unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
