//! Enters an OCI bundle's container: opens the required host resources, then joins and creates the namespaces in an
//! intermediate process.

use std::ffi::CString;
use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nix::fcntl::{OFlag, open};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::Mode;

use super::super::cgroup::{self, Paths};
use super::super::error::{KernelError, ProcessError, Result};
use super::super::inherited;
use super::super::status::{Message, Step, report_step_and_wait, send_message};
use super::super::sys;
use super::super::sys::Fork;
use super::start_barrier::StartBarrier;
use super::{Bundle, Mount, MountSourceKind, first_process};
use crate::kernel::pre_exec;
use crate::kernel::pre_exec::setup_error;
use crate::kernel::sys::mount_api;

/// The time namespace flag, which the `nix` crate lacks.
pub(crate) const CLONE_NEWTIME: CloneFlags = CloneFlags::from_bits_retain(libc::CLONE_NEWTIME);

/// Resources that must be opened with full privileges on the host.
pub(super) struct HostHandles {
    pub(super) cgroups: Paths,
    handles: Vec<OwnedFd>,
    /// The existing namespaces to join. The user namespace is last, because a process that has joined it can no longer join namespaces
    /// owned by the host.
    joined: Vec<(CloneFlags, String, OwnedFd)>,
    /// The mount namespace to join, if the container has none of its own.
    pub(super) mounts: Option<OwnedFd>,
    /// For each mount, the cloned host mount that it needs, if any.
    pub(super) copies: Vec<Option<OwnedFd>>,
}

impl HostHandles {
    pub(super) fn open(bundle: &Bundle, cloned_mounts: Option<Vec<Option<OwnedFd>>>) -> Result<Self> {
        let cgroup_paths = Paths::find(&bundle.cgroup)?;
        let namespace_file = |path: &Path| {
            let namespace_file = open(path, OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty());
            namespace_file.map_err(|error| file_error("open the namespace", path, error.into()))
        };
        let mut namespaces_to_join = Vec::new();
        // Do not join an existing mount namespace at this point. The container's root file system is first assembled in a new mount
        // namespace, so that other processes cannot see it until it is complete.
        for namespace in bundle.namespaces.iter().filter(|namespace| namespace.kind != CloneFlags::CLONE_NEWNS) {
            if let Some(path) = &namespace.path {
                namespaces_to_join.push((namespace.kind, namespace.name.clone(), namespace_file(path)?));
            }
        }
        let mounts = match bundle.find_namespace(CloneFlags::CLONE_NEWNS).map(|namespace| &namespace.path) {
            Some(None) => None,
            Some(Some(path)) => Some(namespace_file(path)?),
            None => Some(namespace_file(Path::new("/proc/self/ns/mnt"))?),
        };
        namespaces_to_join.sort_by_key(|(kind, ..)| *kind == CloneFlags::CLONE_NEWUSER);
        let clone_source =
            |mount: &Mount| clone_bind_source(bundle, &mount.source_kind, mount.options.bind, mount.options.maps_ids);
        let cloned_mounts = match cloned_mounts {
            Some(cloned_mounts) => cloned_mounts,
            None => bundle.mounts.iter().map(clone_source).collect::<Result<_>>()?,
        };
        let cgroup_handles = cgroup_paths.open_join_handles()?;
        Ok(Self {
            cgroups: cgroup_paths,
            handles: cgroup_handles,
            joined: namespaces_to_join,
            mounts,
            copies: cloned_mounts,
        })
    }
}

fn file_error(action: &'static str, path: &Path, source: io::Error) -> KernelError {
    KernelError::File { action, path: path.to_owned(), source }
}

/// Clones a bind source if the init process cannot: for an idmapped mount, or in a user namespace, whose root may not
/// enter the host root's directories.
fn clone_bind_source(
    bundle: &Bundle,
    source_kind: &MountSourceKind,
    bind_recursive: Option<bool>,
    maps_ids: Option<bool>,
) -> Result<Option<OwnedFd>> {
    let MountSourceKind::Bind { source, ids: id_mapping } = source_kind else { return Ok(None) };
    if id_mapping.is_none() && bundle.find_namespace(CloneFlags::CLONE_NEWUSER).is_none() {
        return Ok(None);
    }
    let path =
        CString::new(source.as_os_str().as_bytes()).map_err(|error| file_error("mount", source, error.into()))?;
    let cloned_tree = match mount_api::clone_tree(&path, bind_recursive == Some(true)) {
        // Before Linux 5.2: fall back to mounting the source by path, which may work.
        Err(error) if error.raw_os_error() == Some(libc::ENOSYS) && id_mapping.is_none() => return Ok(None),
        Err(error) => return Err(KernelError::MountSource { path: source.clone(), source: error }),
        Ok(cloned_tree) => cloned_tree,
    };
    if let Some(id_mapping) = id_mapping {
        let apply_idmap = || -> io::Result<()> {
            let user_namespace = id_mapping.open_user_namespace()?;
            mount_api::set_attributes(
                cloned_tree.as_fd(),
                maps_ids == Some(true),
                (libc::MOUNT_ATTR_IDMAP, 0),
                Some(user_namespace.as_fd()),
            )
        };
        apply_idmap().map_err(|error| file_error("map the ids of", source, error))?;
    }
    Ok(Some(cloned_tree))
}

/// Joins or creates all namespaces and forks the init process in them. Runs in a child of the caller of
/// [`super::launch`].
pub(super) fn enter_namespaces_and_fork_init(
    bundle: &Bundle,
    host_handles: &HostHandles,
    start_barrier: &StartBarrier,
    status_socket: &OwnedFd,
) -> Result<(), ProcessError> {
    let error_with_context = |context: String| move |error: nix::Error| setup_error(&context, error.desc());
    cgroup::join_cgroups(&host_handles.handles).map_err(|error| setup_error("cannot join the cgroups", error))?;
    // At this point the process still has the host's `/proc` and its privileges on the host.
    if let Some(oom_score_adj) = bundle.plan.oom_score_adj {
        inherited::set_oom_score(Some(oom_score_adj))?;
    }
    pre_exec::raise_hard_rlimits(&bundle.plan)?;
    // setns(2) fails for a process that shares its file system attributes with others.
    unshare(CloneFlags::CLONE_FS).map_err(error_with_context("unshare".to_owned()))?;
    if bundle.find_namespace(CLONE_NEWTIME).is_some_and(|namespace| namespace.path.is_none()) {
        unshare(CLONE_NEWTIME).map_err(error_with_context("cannot create a time namespace".to_owned()))?;
        if !bundle.time_offsets.is_empty() {
            fs::write("/proc/self/timens_offsets", &bundle.time_offsets)
                .map_err(|error| setup_error("cannot set the clocks of the time namespace", error))?;
        }
    }
    for (kind, name, fd) in &host_handles.joined {
        setns(fd, *kind).map_err(error_with_context(format!("cannot join the {name} namespace")))?;
    }
    enter_user_namespace(bundle, status_socket)?;
    let separate_flags = CloneFlags::CLONE_NEWUSER | CLONE_NEWTIME;
    let new_namespaces = bundle
        .namespaces
        .iter()
        .filter(|namespace| namespace.path.is_none() && !separate_flags.contains(namespace.kind));
    let new_namespaces = new_namespaces.fold(CloneFlags::CLONE_NEWNS, |flags, namespace| flags | namespace.kind);
    unshare(new_namespaces).map_err(error_with_context("cannot create the namespaces".to_owned()))?;
    // Engines set up all other interfaces, and leave the loopback to the runtime that creates the namespace.
    if new_namespaces.contains(CloneFlags::CLONE_NEWNET) {
        sys::set_loopback_up().map_err(|error| setup_error("cannot bring up the loopback interface", error))?;
    }
    match sys::fork_sibling().map_err(|error| setup_error("clone", error))? {
        Fork::Parent(pid) => {
            send_message(status_socket.as_fd(), &Message::Pid(pid), None);
            Ok(())
        }
        Fork::Child => {
            let error = first_process::set_up_and_exec(bundle, host_handles, start_barrier, status_socket);
            send_message(status_socket.as_fd(), &Message::Failed(error), None);
            sys::exit_now(1)
        }
    }
}

/// Creates a user namespace if a new one is requested, then becomes root in the current user namespace.
fn enter_user_namespace(bundle: &Bundle, channel: &OwnedFd) -> Result<(), ProcessError> {
    let Some(user_namespace) = bundle.find_namespace(CloneFlags::CLONE_NEWUSER) else { return Ok(()) };
    if user_namespace.path.is_none() {
        unshare(CloneFlags::CLONE_NEWUSER)
            .map_err(|error| setup_error("cannot create a user namespace", error.desc()))?;
        report_step_and_wait(channel.as_fd(), Step::Users)
            .map_err(|error| setup_error("the ID mappings of the user namespace were not written", error))?;
    }
    sys::set_user(0, 0, Some(&[])).map_err(|error| setup_error("cannot become root in the user namespace", error))
}
