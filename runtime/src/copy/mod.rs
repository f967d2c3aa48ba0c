//! `cp`, `export`, `diff` and `commit`: copies files into and out of containers as tar archives, and lists their
//! changes.
//!
//! Called by `cli` for the containers of this machine and by the swarm's executor for those of its tasks; the other side
//! of a copy is this machine's own files ([`pack_host_path`], [`unpack_to_host_path`]) or an archive on a standard stream.
//!
//! **A container's contents cannot affect paths outside it.** Its files are opened by descriptor below its root, its
//! symlinks resolve inside it, and an archive from it cannot escape the destination directory.

mod capability;
mod changes;
mod pack;
mod status;
mod stopped_mounts;
mod unpack;

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::path::Path;

use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::stat::{SFlag, fstat};

use crate::error::{Error, Result};
use crate::kernel::filesystem::unshare_mounts;
use crate::kernel::user::resolve_in_root;
use crate::kernel::walk::{Links, Missing, Root, file_type_of};
use crate::kernel::{KernelError, Rootfs, User, mount_stopped_container_files, open_rootfs_without_submounts};
use crate::records::config::ContainerRecord;
use crate::records::state::Status;
use crate::runtime::Runtime;

pub use changes::{Change, ChangeKind};
pub use status::PathStatus;
use stopped_mounts::StoppedMounts;
pub use unpack::Placement;

/// The maximum directory depth to copy. Real trees are far shallower; an endless one would exhaust the agent's
/// descriptors.
const LEVELS_MAX: usize = 256;

/// The chunk size for writing an archive; each chunk wakes the reader.
const CHUNK_BYTES: usize = 128 << 10;

/// A pipe for an archive, large enough for several chunks, so that the packer and the unpacker run concurrently.
///
/// # Errors
/// If there are no descriptors left.
pub fn archive_pipe() -> io::Result<(io::PipeReader, io::PipeWriter)> {
    /// The largest size allowed without privileges, unless `fs.pipe-max-size` was lowered (pipe(7)).
    const PIPE_BYTES: i32 = 1 << 20;
    let (reader, writer) = io::pipe()?;
    // Best effort: a smaller pipe works too.
    fcntl(&writer, FcntlArg::F_SETPIPE_SZ(PIPE_BYTES)).ok();
    Ok((reader, writer))
}

/// The owner of files copied into a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    /// The owner recorded in the archive.
    OfArchive,
    /// The container's user, if it has one.
    User,
}

impl Runtime {
    /// Stats `path` in a container, without following a final symbolic link. The container need not run.
    ///
    /// # Errors
    /// [`Error::NoSuchPath`] if `path` does not exist in the container.
    pub fn path_status(&self, name_or_id: &str, path: &str) -> Result<PathStatus> {
        let mut path_stat = None;
        self.with_container_root(name_or_id, path, FileScope::All, |root, _| {
            path_stat = Some(status::stat_path(root, path)?);
            Ok(())
        })?;
        path_stat.ok_or_else(|| Error::NoSuchPath { path: path.to_owned(), container: name_or_id.to_owned() })
    }

    /// Writes `path` in a container to `archive`, with `path` itself as the first entry. The container need not run.
    /// With `follow_link`, a symbolic link is dereferenced.
    ///
    /// # Errors
    /// [`Error::NoSuchPath`]; a file cannot be read, or the archive cannot be written.
    pub fn copy_out(
        &self,
        name_or_id: &str,
        path: &str,
        follow_link: bool,
        archive: &mut (dyn Write + Send),
    ) -> Result<()> {
        let record = self.with_container_root(name_or_id, path, FileScope::All, |root, _| {
            pack::pack_path(root, path, follow_link, archive)
        })?;
        self.journal().record_container_event(&record, "archive-path", &[]);
        Ok(())
    }

    /// Extracts an archive to `path` in a container, which need not run.
    ///
    /// # Errors
    /// [`Error::NoSuchPath`]; a file cannot be written, or the archive is invalid.
    pub fn copy_in(
        &self,
        name_or_id: &str,
        path: &str,
        placement: Placement,
        owner: Owner,
        archive: &mut (dyn Read + Send),
    ) -> Result<()> {
        let user = match owner {
            Owner::OfArchive => None,
            Owner::User => Some(self.record(name_or_id)?.0.resolved.user).filter(|user| !user.is_empty()),
        };
        let copy_into_root = |root: &Root, stopped_mounts: &StoppedMounts| {
            let user = user.map(|spec| resolve_in_root(root, &User { spec, ..User::default() })).transpose();
            let user = user.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error.message))?;
            let owner = user.map(|user| (user.uid, user.gid));
            unpack::unpack_to_container(root, path, placement, owner, stopped_mounts, archive)
        };
        let record = self.with_container_root(name_or_id, path, FileScope::All, copy_into_root)?;
        self.journal().record_container_event(&record, "extract-to-dir", &[]);
        Ok(())
    }

    /// Checks that `user` (`NAME|UID[:GROUP|GID]`) can be resolved in a container's `/etc/passwd` and `/etc/group`.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] for an unknown user or group.
    pub fn check_user(&self, name_or_id: &str, user: &str) -> Result<()> {
        let mut resolve_error = None;
        self.with_container_root(name_or_id, "/etc/passwd", FileScope::All, |root, _| {
            resolve_error = resolve_in_root(root, &User { spec: user.to_owned(), ..User::default() }).err();
            Ok(())
        })?;
        resolve_error.map_or(Ok(()), |error| Err(Error::InvalidConfig(error.message)))
    }

    /// Writes all files of a container to `archive`, excluding volumes and other mounts. The container need not be running.
    ///
    /// # Errors
    /// [`Error::NoSuchContainer`]; a file cannot be read, or the archive cannot be written.
    pub fn export(&self, name_or_id: &str, archive: &mut (dyn Write + Send)) -> Result<()> {
        let record = self.with_container_root(name_or_id, "/", FileScope::Rootfs, |root, _| {
            pack::pack_directory_contents(root, archive)
        })?;
        self.journal().record_container_event(&record, "export", &[]);
        Ok(())
    }

    /// Reports a container's changes to its image's files, each directory before its contents. The container need not
    /// run.
    ///
    /// # Errors
    /// [`Error::NoSuchContainer`]; a file cannot be read, or `on_change` fails.
    pub fn changes(
        &self,
        name_or_id: &str,
        on_change: &mut (dyn FnMut(&Change<'_>) -> io::Result<()> + Send),
    ) -> Result<()> {
        let (record, state) = self.record(name_or_id)?;
        let mut diff_layers = || {
            self.with_upper_and_image_dirs(&record, |upper_dir, image_dir| {
                changes::diff_upper_against_image(upper_dir, image_dir, on_change)
            })
        };
        if state.status.is_active() { diff_layers() } else { self.with_stopped_container(&record.id, diff_layers) }
    }

    /// Writes a container's changes to `archive`, as a layer on top of its image. The container need not run; with
    /// `should_pause`, it is paused meanwhile.
    ///
    /// # Errors
    /// [`Error::NoSuchContainer`]; a file cannot be read, or the archive cannot be written.
    pub fn pack_changes(&self, name_or_id: &str, should_pause: bool, archive: &mut (dyn Write + Send)) -> Result<()> {
        let (record, state) = self.record(name_or_id)?;
        let mut pack_layer = || {
            self.with_upper_and_image_dirs(&record, |upper_dir, image_dir| {
                pack::pack_changes(upper_dir, image_dir, archive)
            })
        };
        if !state.status.is_active() {
            return self.with_stopped_container(&record.id, pack_layer);
        }
        // An already paused container may be unpaused by another caller before this finishes.
        let can_pause = matches!(state.status, Status::Running | Status::Paused);
        let pause_guard =
            (should_pause && can_pause).then(|| self.hold(&record.id, std::time::Duration::MAX)).transpose();
        // As in Docker, a container that cannot be paused is packed while it keeps running.
        let pause_guard = pause_guard.inspect_err(|error| {
            tracing::warn!(
                container.id = %record.id, %error,
                "cannot pause the container; archiving its files while it runs"
            )
        });
        pack_layer()?;
        if pause_guard.ok().flatten().is_some_and(|pause_hold| pause_hold.has_expired()) {
            return Err(Error::Refused(format!(
                "container {} was unpaused while its files were read, because this process was suspended: try again",
                record.name
            )));
        }
        self.ensure_not_removed(&record.id)
    }

    /// Works on the files of a stopped container, while it cannot be started or removed.
    fn with_stopped_container(&self, id: &str, work: impl FnOnce() -> Result<()>) -> Result<()> {
        self.modify_repaired_container(id, || {
            // Wait for an exiting shim, or the resources that it has yet to release would be removed under it.
            if self.wait_for_stable_state(id)?.is_some_and(|state| state.status.is_active()) {
                return Err(Error::Busy(id.to_owned()));
            }
            let result = work();
            // Remove the run directory in which the files were mounted, because leftovers there would make a stopped container look as if
            // it had been killed.
            result.and(self.container_paths(id).remove_run_directory())
        })
    }

    /// Checks that the container still exists: files deleted with it during a walk would look as if they had never
    /// existed.
    fn ensure_not_removed(&self, id: &str) -> Result<()> {
        self.record(id).map(drop)
    }

    /// Runs a closure on a container's writable layer (the first path) and its image's files.
    fn with_upper_and_image_dirs(
        &self,
        record: &ContainerRecord,
        work: impl FnOnce(&Path, &Path) -> io::Result<()> + Send,
    ) -> Result<()> {
        let (paths, layers) = (self.container_paths(&record.id), self.image_layers_by_id(&record.image_id)?);
        in_private_mount_namespace(&record.id, || {
            let callback_result = layers
                .mount_read_only(&paths.image_mount_point())
                .and_then(|image| work(&paths.overlay_upper_dir(), image.path()));
            callback_result.map_err(|source| Error::Copy { path: "/".to_owned(), source })
        })
    }

    /// Runs a closure on a container's files. Returns the container that they belong to.
    fn with_container_root(
        &self,
        name_or_id: &str,
        path: &str,
        file_scope: FileScope,
        work: impl FnOnce(&Root, &StoppedMounts) -> io::Result<()> + Send,
    ) -> Result<ContainerRecord> {
        let (record, state) = self.record(name_or_id)?;
        let to_copy_error = |source: io::Error| match source.kind() {
            io::ErrorKind::NotFound => Error::NoSuchPath { path: path.to_owned(), container: name_or_id.to_owned() },
            _ => Error::Copy { path: path.to_owned(), source },
        };
        if let Some(init_process) = state.init.filter(|_| state.status.is_active()) {
            let work = |root: &Root| work(root, &StoppedMounts::default());
            // The PID may have been reused by the time a `/proc` entry is opened.
            let not_running_error = || Error::NotRunning(record.id.clone());
            let proc_path = |name: &str| Some(format!("/proc/{}/{name}", init_process.pid));
            // A container with a user namespace needs UID and GID translation only while it runs. Its files are stored on disk with
            // container IDs, and the mapping applies only to the running container's mounts.
            let id_mapping = record.resolved.own_ids;
            match file_scope {
                FileScope::All => {
                    let root = proc_path("root/.").and_then(|path| Root::open(Path::new(&path)).ok());
                    let root = root.filter(|_| init_process.is_alive()).ok_or_else(not_running_error)?;
                    let copy_result = match id_mapping {
                        Some(id_range) => {
                            id_range.run_as_container_root(|| work(&root.with_id_map(id_mapping))).unwrap_or_else(Err)
                        }
                        None => work(&root),
                    };
                    copy_result.map_err(to_copy_error)?;
                }
                FileScope::Rootfs => {
                    let mounts = proc_path("ns/mnt").and_then(|path| File::open(path).ok());
                    let mounts = mounts.filter(|_| init_process.is_alive()).ok_or_else(not_running_error)?;
                    let work = || open_rootfs_without_submounts(&mounts, id_mapping).and_then(|root| work(&root));
                    in_private_mount_namespace(&record.id, || work().map_err(to_copy_error))?;
                }
            }
            self.ensure_not_removed(&record.id)?;
            return Ok(record);
        }
        let container_id = record.id.clone();
        self.with_stopped_container(&container_id, || {
            let rootfs = Rootfs { volatile: false, ..self.build_rootfs_config(&record)? };
            let (mounts, etc_files) = match file_scope {
                FileScope::All => self.prepare_stopped_container_mounts(&record)?,
                FileScope::Rootfs => (Vec::new(), Vec::new()),
            };
            in_private_mount_namespace(&container_id, || {
                let memory_volumes = match file_scope {
                    FileScope::All => self.mount_volumes_for_thread(&record)?,
                    FileScope::Rootfs => Vec::new(),
                };
                let root = mount_stopped_container_files(&rootfs, &mounts, &etc_files)?;
                let stopped_mounts = StoppedMounts::new(&root, &mounts, &memory_volumes, record.resolved.own_ids);
                work(&root, &stopped_mounts).map_err(to_copy_error)
            })
        })?;
        Ok(record)
    }
}

/// Whether a file operation such as `cp` or `export` includes the container's mounts, or only its root file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FileScope {
    /// All files that the container sees, including mounts.
    All,
    /// Only the container's root file system (its image layers and writable layer), without volumes or other mounts.
    Rootfs,
}

/// Runs a closure on a thread with its own mount namespace and working directory, which end with it.
fn in_private_mount_namespace(id: &str, work: impl FnOnce() -> Result<()> + Send) -> Result<()> {
    let thread_main = || {
        unshare_mounts().map_err(syscall_error("unshare"))?;
        work()
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, thread_main);
        let thread = thread.map_err(|source| Error::System { call: "clone", source })?;
        thread.join().unwrap_or_else(|_| Err(Error::Busy(id.to_owned())))
    })
}

fn syscall_error(syscall_name: &'static str) -> impl FnOnce(nix::Error) -> Error {
    move |error| Error::from(KernelError::System { call: syscall_name, source: error.into() })
}

/// Writes the host path `path` to `archive`, as [`Runtime::copy_out`] does for a container.
///
/// # Errors
/// A file cannot be read, or the archive cannot be written.
pub fn pack_host_path(path: &str, follow_link: bool, archive: &mut dyn Write) -> io::Result<()> {
    pack::pack_path(&Root::open(Path::new("/"))?, &to_absolute_path(path)?, follow_link, archive)
}

/// Unpacks an archive from a container to `path` on this host. With `keep_owners`, everything is created as it was
/// there. Otherwise the caller owns the files and devices are skipped, since a mode chosen by the container could open
/// a host device to all users. Returns the number of skipped devices.
///
/// # Errors
/// A file cannot be written, or the archive is invalid.
pub fn unpack_to_host_path(path: &str, keep_owners: bool, archive: &mut dyn Read) -> io::Result<usize> {
    unpack::unpack_to_host(&Root::open(Path::new("/"))?, &to_absolute_path(path)?, keep_owners, archive)
}

/// Makes a path absolute but keeps its ending: `x/` and `x/.` differ in meaning from `x`.
fn to_absolute_path(path: &str) -> io::Result<String> {
    if path.starts_with('/') {
        return Ok(path.to_owned());
    }
    let cwd = std::env::current_dir()?.into_os_string().into_string();
    let cwd = cwd.map_err(|_| io::Error::other("the working directory's name is not UTF-8"))?;
    Ok(format!("{cwd}/{path}"))
}

/// Whether a path refers only to a directory's contents.
fn means_directory_contents(path: &str) -> bool {
    let path = path.trim_end_matches('/');
    path.ends_with("/.") || path == "."
}

/// Opens the path `split` inside the container's root file system, following symbolic links. Fails if the path ends in `/` or `/.` but is
/// not a directory.
fn open_following_links(root: &Root, split: &SplitPath) -> io::Result<OwnedFd> {
    let fd = root.resolve_path(&split.path(), Links::Follow, Missing::Fail)?;
    if split.as_directory && file_type_of(&fstat(&fd)?) != SFlag::S_IFDIR {
        return Err(not_a_directory_error());
    }
    Ok(fd)
}

fn not_a_directory_error() -> io::Error {
    io::Error::new(io::ErrorKind::NotADirectory, "not a directory")
}

/// An absolute path, split into parent and name.
#[derive(Debug, PartialEq, Eq)]
struct SplitPath {
    /// The parent directory's path.
    parent: String,
    /// `None` for the root and for a path that ends with `/.`, which both mean the directory's contents.
    name: Option<String>,
    /// Whether the path's ending requires a directory.
    as_directory: bool,
}

impl SplitPath {
    /// Parses a path, resolving `..` lexically and never above the root.
    fn parse(path: &str) -> Self {
        let copies_contents_only = means_directory_contents(path);
        let mut components: Vec<&str> = Vec::new();
        for component in path.split('/') {
            match component {
                "" | "." => {}
                ".." => drop(components.pop()),
                component => components.push(component),
            }
        }
        let name = if copies_contents_only { None } else { components.pop().map(str::to_owned) };
        Self {
            parent: format!("/{}", components.join("/")),
            name,
            as_directory: copies_contents_only || path.ends_with('/'),
        }
    }

    /// The target of a link in `directory`. Here `..` is resolved physically, not lexically.
    fn from_link_target(directory: &str, link: &str) -> Self {
        let base_directory = if link.starts_with('/') { "" } else { directory.trim_end_matches('/') };
        let (parent, name) = link.trim_end_matches('/').rsplit_once('/').unwrap_or(("", link));
        match name.trim_end_matches('/') {
            "" | "." | ".." => Self { parent: format!("{base_directory}/{link}"), name: None, as_directory: true },
            name => {
                let name = Some(name.to_owned());
                Self { parent: format!("{base_directory}/{parent}"), name, as_directory: link.ends_with('/') }
            }
        }
    }

    /// Returns the last path component as `docker cp` reports it, or `.` or `/` if there is none. `path` must be the string from which
    /// `self` was parsed.
    fn base_name(&self, path: &str) -> &str {
        match &self.name {
            Some(name) => name,
            None if means_directory_contents(path) => ".",
            None => "/",
        }
    }

    /// The full path.
    fn path(&self) -> String {
        match &self.name {
            Some(name) => format!("{}/{name}", self.parent.trim_end_matches('/')),
            None => self.parent.clone(),
        }
    }
}

fn nesting_too_deep_error() -> io::Error {
    io::Error::other(format!(
        "directories are nested more than {LEVELS_MAX} levels deep: copy a part of them at a \
                         time"
    ))
}

/// An error with the path at which it arose.
fn with_path_context(path: &str) -> impl Fn(io::Error) -> io::Error + use<> {
    let path = path.to_owned();
    move |error| io::Error::new(error.kind(), format!("{path}: {error}"))
}

#[cfg(test)]
mod tests;
