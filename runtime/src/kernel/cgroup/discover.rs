//! Discovers the host's cgroup hierarchies and their mount points.

use std::fs;
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock, PoisonError};

use nix::unistd::{AccessFlags, access};
use skep_common::files::MountEntry;
use skep_common::id_map::in_user_namespace;

use super::{KernelError, Result, cgroup_error, systemd};

pub(super) const ROOT: &str = "/sys/fs/cgroup";
/// The read size for the mount table, in bytes.
const PAGE: usize = 4096;

/// The cgroup v1 controllers, in the order used to name their combinations.
const V1_CONTROLLERS: [&str; 14] = [
    "cpu",
    "cpuacct",
    "cpuset",
    "memory",
    "devices",
    "freezer",
    "net_cls",
    "net_prio",
    "blkio",
    "perf_event",
    "hugetlb",
    "pids",
    "rdma",
    "misc",
];

/// A mounted cgroup hierarchy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Hierarchy {
    /// The hierarchy's root directory, as this process reaches it.
    pub(crate) base: PathBuf,
    /// Whether this is the cgroup v2 hierarchy.
    pub(crate) unified: bool,
    /// The controllers that are configured in this hierarchy. Empty for a named hierarchy.
    pub(crate) controllers: Vec<String>,
    /// The name of a cgroup v1 hierarchy without controllers.
    pub(crate) name: Option<String>,
    /// Whether containers need not join this hierarchy, because nothing uses it to manage processes. That is the case for a v2 hierarchy
    /// alongside v1 hierarchies, if this process is in its root cgroup. Joining it is slow.
    pub(crate) optional: bool,
    /// Directory name of the mount point.
    directory: String,
}

/// A cgroup v1 hierarchy as it is mounted inside a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LegacyHierarchy {
    /// Directory below /sys/fs/cgroup.
    pub(crate) directory: String,
    /// Mount options.
    pub(crate) options: String,
}

/// The layout of `/sys/fs/cgroup` inside a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Layout {
    /// Cgroup v2.
    Unified,
    /// Cgroup v1.
    Legacy(Vec<LegacyHierarchy>),
}

impl Hierarchy {
    pub(crate) fn to_v1_mount(&self) -> Option<LegacyHierarchy> {
        if self.unified {
            return None;
        }
        let options = match &self.name {
            Some(name) => format!("none,name={name}"),
            None => self.controllers.join(","),
        };
        Some(LegacyHierarchy { directory: self.directory.clone(), options })
    }
}

/// The cached result of discovery. It is set before this process enters its own cgroup namespace, where discovery would give wrong results.
/// A shim also sets it, to avoid repeated discovery.
pub(super) static CACHED_HIERARCHIES: OnceLock<Vec<Hierarchy>> = OnceLock::new();

/// All hierarchies of this host; in rootless mode only the delegated part, which is often empty. May move this process
/// into a delegated scope.
pub(crate) fn discover_hierarchies() -> Result<Vec<Hierarchy>> {
    if let Some(cached_hierarchies) = CACHED_HIERARCHIES.get() {
        return Ok(cached_hierarchies.clone());
    }
    let mut hierarchies = read_mounted_hierarchies()?;
    let read_membership = || fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let is_rootless = in_user_namespace();
    if is_rootless {
        hierarchies = rootless_hierarchies(hierarchies, read_membership);
    }
    for hierarchy in hierarchies.iter_mut().filter(|hierarchy| hierarchy.unified) {
        let path = hierarchy.base.join("cgroup.controllers");
        let controller_list = fs::read_to_string(&path).unwrap_or_default();
        hierarchy.controllers = controller_list.split_whitespace().map(str::to_owned).collect();
    }
    if hierarchies.is_empty() && !is_rootless {
        return Err(KernelError::NoCgroup);
    }
    if hierarchies.iter().any(|hierarchy| !hierarchy.unified && !hierarchy.controllers.is_empty()) {
        let is_in_v2_root = read_membership().lines().any(|line| line == "0::/");
        for hierarchy in hierarchies.iter_mut().filter(|hierarchy| hierarchy.unified) {
            hierarchy.optional = is_in_v2_root;
        }
    }
    Ok(hierarchies)
}

/// The hierarchies visible to this process.
pub(super) fn read_mounted_hierarchies() -> Result<Vec<Hierarchy>> {
    let mountinfo_path = Path::new("/proc/self/mountinfo");
    // `/proc/self/cgroup` has one line per hierarchy.
    let expected_count =
        fs::read_to_string("/proc/self/cgroup").map_or(usize::MAX, |membership| membership.lines().count());
    let read_result = fs::File::open(mountinfo_path)
        .and_then(|file| read_hierarchies(BufReader::with_capacity(PAGE, file), expected_count));
    read_result.map_err(cgroup_error("look for", mountinfo_path))
}

/// The part of the host's hierarchies that is delegated to a rootless user. If there is none, the user's systemd may
/// provide a scope that has one.
fn rootless_hierarchies(hierarchies: Vec<Hierarchy>, read_membership: impl Fn() -> String) -> Vec<Hierarchy> {
    /// Serializes the move into a systemd scope, so that a second caller finds the process already moved by the first.
    static MOVED: Mutex<()> = Mutex::new(());
    let _cgroup_move_guard = MOVED.lock().unwrap_or_else(PoisonError::into_inner);
    let find_subtree = |hierarchies| {
        find_delegated_subtree(hierarchies, &read_membership(), |procs| access(procs, AccessFlags::W_OK).is_ok())
    };
    let delegated_hierarchies = find_subtree(hierarchies.clone());
    if !delegated_hierarchies.is_empty() || !matches!(hierarchies.as_slice(), [Hierarchy { unified: true, .. }]) {
        return delegated_hierarchies;
    }
    match systemd::enter_users_scope() {
        Ok(()) => find_subtree(hierarchies),
        Err(failure) => {
            tracing::debug!(%failure, "no cgroups are delegated to the user");
            delegated_hierarchies
        }
    }
}

/// The subtree delegated to a rootless user (systemd's `Delegate=`), if v2 is the only hierarchy. `membership` is the content of
/// `/proc/self/cgroup`. The subtree's root is the topmost cgroup that is reached from this process's cgroup through writable ones only,
/// because processes cannot be moved through cgroups of other users.
fn find_delegated_subtree(
    mut hierarchies: Vec<Hierarchy>,
    membership: &str,
    is_writable: impl Fn(&Path) -> bool,
) -> Vec<Hierarchy> {
    let membership =
        membership.lines().find_map(|line| line.strip_prefix("0::/")).filter(|membership| !membership.contains(".."));
    let ([Hierarchy { unified: true, base, .. }], Some(membership)) = (hierarchies.as_mut_slice(), membership) else {
        return Vec::new();
    };
    let current_cgroup = base.join(membership);
    let ancestors = current_cgroup.ancestors().take_while(|path| path.starts_with(&*base));
    let Some(delegated_root) = ancestors.take_while(|path| is_writable(&path.join("cgroup.procs"))).last() else {
        return Vec::new();
    };
    *base = delegated_root.to_owned();
    hierarchies
}

/// Reads hierarchies from a mount table, and stops once `expected_count` are found. Stopping early saves time, because the mounts of all
/// containers follow and the kernel generates each line on demand.
fn read_hierarchies(mountinfo: impl BufRead, expected_count: usize) -> io::Result<Vec<Hierarchy>> {
    let mut hierarchies: Vec<Hierarchy> = Vec::new();
    for line in mountinfo.split(b'\n') {
        let Some(hierarchy) = MountEntry::parse(&line?).and_then(hierarchy_of_mount) else { continue };
        let is_duplicate = |known_hierarchy: &Hierarchy| {
            known_hierarchy.unified == hierarchy.unified
                && known_hierarchy.controllers == hierarchy.controllers
                && known_hierarchy.name == hierarchy.name
        };
        if !hierarchies.iter().any(is_duplicate) {
            hierarchies.push(hierarchy);
        }
        if hierarchies.len() == expected_count {
            break;
        }
    }
    Ok(hierarchies)
}

/// The hierarchy that a mount shows, if it is a cgroup file system at the usual place.
fn hierarchy_of_mount(entry: MountEntry) -> Option<Hierarchy> {
    if !matches!(entry.fs_type.as_str(), "cgroup" | "cgroup2") || !entry.point.starts_with(ROOT) {
        return None;
    }
    let options: Vec<&str> = entry.fs_options.split(',').collect();
    let supported = V1_CONTROLLERS.iter().filter(|supported| options.contains(supported));
    Some(Hierarchy {
        unified: entry.fs_type == "cgroup2",
        optional: false,
        controllers: supported.map(|supported| (*supported).to_owned()).collect(),
        name: options.iter().find_map(|option| option.strip_prefix("name=")).map(str::to_owned),
        directory: entry.point.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default(),
        base: entry.point,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(table: &str) -> Vec<Hierarchy> {
        read_hierarchies(table.as_bytes(), usize::MAX).unwrap_or_default()
    }

    #[test]
    fn mountinfo_is_not_read_past_the_last_cgroup_hierarchy() {
        let (expected, table) = (parse(LEGACY), format!("{LEGACY}\n9 1 0:4 net:[1] /run/a rw - nsfs nsfs rw\n"));
        let mut rest = table.as_bytes();
        assert_eq!(read_hierarchies(&mut rest, expected.len()).unwrap_or_default(), expected);
        assert!(rest.ends_with(b"nsfs rw\n"));
    }

    const LEGACY: &str = "\
25 30 0:23 / /sys/fs/cgroup ro,nosuid - tmpfs tmpfs ro,mode=755
26 25 0:24 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw,nsdelegate
27 25 0:25 / /sys/fs/cgroup/systemd rw shared:11 - cgroup cgroup rw,xattr,name=systemd
29 25 0:27 / /sys/fs/cgroup/cpu,cpuacct rw shared:12 - cgroup cgroup rw,cpu,cpuacct
30 25 0:28 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory
31 99 0:28 / /somewhere/else rw - cgroup cgroup rw,pids
32 25 0:28 / /sys/fs/cgroup/again rw - cgroup cgroup rw,memory
";

    #[test]
    fn comounted_cgroup_controllers_form_one_hierarchy() {
        let found = parse(LEGACY);
        let inside: Vec<_> = found.iter().filter_map(Hierarchy::to_v1_mount).collect();
        let expected = |directory: &str, options: &str| LegacyHierarchy {
            directory: directory.to_owned(),
            options: options.to_owned(),
        };
        assert_eq!(
            inside,
            [
                expected("systemd", "none,name=systemd"),
                expected("cpu,cpuacct", "cpu,cpuacct"),
                expected("memory", "memory"),
            ]
        );
        assert_eq!(found.len(), 4);
    }

    #[test]
    fn rootless_user_gets_the_delegated_cgroup_v2_subtree() {
        let unified = "25 30 0:23 / /sys/fs/cgroup rw,nosuid - cgroup2 cgroup2 rw,nsdelegate\n";
        let top = |table: &str, membership: &str, users: &str| {
            let found = find_delegated_subtree(parse(table), membership, |procs| procs.starts_with(users));
            found.into_iter().next().map(|hierarchy| hierarchy.base)
        };
        let manager = "/sys/fs/cgroup/user.slice/user@7.service";
        let membership = "0::/user.slice/user@7.service/app.slice/terminal.scope\n";
        assert_eq!(top(unified, membership, manager), Some(PathBuf::from(manager)));
        // Logged in at a terminal or over the network, the user is outside it.
        assert_eq!(top(unified, "0::/user.slice/session-3.scope\n", manager), None);
        assert_eq!(top(unified, "0::/../other\n", ""), None);
        assert_eq!(top(LEGACY, membership, ""), None);
    }
}
