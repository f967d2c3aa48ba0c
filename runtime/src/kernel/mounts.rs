//! The mount tree of a container, in two stages.
//!
//! [`prepare_mount_tree`] runs in the shim's own mount namespace, before any namespace of the container exists. It mounts the overlay,
//! `/dev` and everything that comes from the host. The container's mount namespace starts as a copy of the shim's. After `pivot_root`,
//! [`super::post_pivot`] runs inside the container and mounts the file systems that depend on its other namespaces (`/proc`, `/sys`,
//! cgroups, message queues).
//!
//! Host paths are first bound in a hidden staging directory, get their flags there, and are then moved onto their
//! target as a whole, so no path inside the container is ever resolved twice. Targets below `/sys` (and `/dev` itself)
//! stay in the staging directory until the second stage.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns};
use nix::sys::stat::{Mode, SFlag, fstat};
use nix::sys::statvfs::{FsFlags, statvfs};
use skep_common::files::{THIS_THREAD, read_mount_table};
use skep_common::id_map::{IdMap, in_user_namespace};

use super::config::{Device, FileBind, KernelConfig, MemoryFile, Mount, MountKind, Propagation, Rootfs, Shm};
use super::error::{KernelError, Result};
use super::filesystem::{parse_mount_options, unshare_mounts};
use super::layers::{Layers, MountedLayers};
use super::overlay_mount::mount_overlay;
use super::secret_files::MemoryFiles;
use super::subids::OwnIds;
use super::walk::{Links, Missing, Root, descriptor_path, file_type_of};
use crate::kernel::sys;

/// Hidden staging directory for mounts, below the container's `/dev`. Removed at the end.
pub(crate) const STAGE: &str = "/dev/.skep";

/// The group that owns terminals, `tty` in most images.
const TTY_GID: u32 = 5;

/// Docker's message for mounting a directory onto a file or vice versa.
const TYPE_MISMATCH_HINT: &str = "Are you trying to mount a directory onto a file (or vice-versa)? Check if the specified host path \
                          exists and is the expected type";

/// A mount that is held at a staging path until the container's kernel file systems are mounted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DeferredMount {
    /// The staging path inside the container.
    pub(crate) stage: String,
    /// The final path inside the container.
    pub(crate) target: String,
}

/// The result of [`prepare_mount_tree`].
#[derive(Debug)]
pub(crate) struct PreparedMounts {
    /// The mounts that are moved into place later, inside the container's namespaces after `pivot_root`.
    pub(crate) deferred: Vec<DeferredMount>,
    /// A handle for updating the in-memory files (secrets and configs) later; `None` if there are none.
    pub(crate) memory_files: Option<MemoryFiles>,
}

/// Mounts everything that does not depend on the container's namespaces.
pub(crate) fn prepare_mount_tree(config: &KernelConfig) -> Result<PreparedMounts> {
    mount_overlay(&config.rootfs)?;
    let merged_dir = &config.rootfs.merged;
    let open_root = || Root::open(merged_dir).map_err(|source| file_error("open", merged_dir, source));
    let root = open_root()?;
    for name in ["/proc", "/sys", "/dev"] {
        require_directory(&root, name)?;
    }
    mount_dev(config)?;
    if in_user_namespace() {
        // In a user namespace, the kernel mounts a new procfs or sysfs only if the host's is visible, with all its submounts.
        for name in ["/proc", "/sys"] {
            let target = merged_dir.join(name.trim_start_matches('/')).display().to_string();
            bind_mount_path(Path::new(name), &target, MsFlags::MS_BIND | MsFlags::MS_REC)?;
        }
    } else if !sys::has_close_range() {
        // Without close_range(2), libcontainer reads `/proc` before the container's own can be mounted.
        bind_mount_path(Path::new("/proc"), &merged_dir.join("proc").display().to_string(), MsFlags::MS_BIND)?;
    }

    let staging_dir = MountStagingDir::create(merged_dir, &config.rootfs.label)?;
    let mut deferred_mounts = Vec::new();
    let mut mounts: Vec<&Mount> = config.mounts.iter().collect();
    mounts.sort_by_key(|mount| path_depth(&mount.target));
    for (index, mount_spec) in mounts.into_iter().enumerate() {
        deferred_mounts.extend(match &mount_spec.kind {
            MountKind::Image { layers, subpath } => {
                let image = mount_image(&config.rootfs, layers)?;
                staging_dir.add_mount(&root, &image_bind_mount(mount_spec, &image, subpath), index)?
            }
            MountKind::Bind { .. } | MountKind::Tmpfs { .. } => staging_dir.add_mount(&root, mount_spec, index)?,
        });
    }
    for file in &config.files {
        bind_file(&root, file)?;
    }
    if in_user_namespace() {
        for Device { source, target, .. } in &config.devices {
            bind_file(&root, &FileBind { source: source.clone(), target: target.clone(), read_only: false })?;
        }
    }
    let memory_files = match config.memory_files.is_empty() {
        true => None,
        false => Some(staging_dir.bind_memory_files(&root, config)?),
    };
    if deferred_mounts.is_empty() {
        staging_dir.remove_staging_dir();
    }
    make_working_directory(&root, &config.process.cwd)?;
    Ok(PreparedMounts { deferred: deferred_mounts, memory_files })
}

/// Mounts a stopped container's rootfs and its mounts. The calling thread must have its own mount namespace and working
/// directory; the mounts end with the thread.
pub(crate) fn mount_stopped_container_files(rootfs: &Rootfs, mounts: &[Mount], files: &[FileBind]) -> Result<Root> {
    mount_overlay(rootfs)?;
    let root = Root::open(&rootfs.merged).map_err(|source| file_error("open", &rootfs.merged, source))?;
    let mut mounts: Vec<&Mount> = mounts.iter().collect();
    mounts.sort_by_key(|mount| path_depth(&mount.target));
    for mount_spec in mounts {
        match &mount_spec.kind {
            MountKind::Bind { .. } => bind_mount_into_root(&root, mount_spec)?,
            MountKind::Image { layers, subpath } => {
                let image = mount_image(rootfs, layers)?;
                bind_mount_into_root(&root, &image_bind_mount(mount_spec, &image, subpath))?;
            }
            MountKind::Tmpfs { .. } => {}
        }
    }
    // The generated files exist only after the first start, and the container may have removed their mount points.
    let has_mount_point = |file: &FileBind| {
        let target = root.resolve_path(&file.target, Links::Follow, Missing::Fail);
        target.is_ok_and(|target| fstat(&target).is_ok_and(|status| file_type_of(&status) == SFlag::S_IFREG))
    };
    for file in files.iter().filter(|file| file.source.exists() && has_mount_point(file)) {
        bind_file(&root, file)?;
    }
    if rootfs.read_only {
        remount_with_flags(&rootfs.merged.display().to_string(), MsFlags::MS_RDONLY, false)?;
    }
    Ok(root)
}

fn bind_mount_into_root(root: &Root, mount_spec: &Mount) -> Result<()> {
    let MountKind::Bind { source, subpath, recursive, writable_below, .. } = &mount_spec.kind else { return Ok(()) };
    validate_mount_target(&mount_spec.target)?;
    let (source, file_type) = open_bind_source(source, subpath)?;
    let if_missing = if file_type == SFlag::S_IFDIR { Missing::MakeDirectory } else { Missing::MakeFile };
    let target = open_mount_target(root, &mount_spec.target, if_missing)?;
    let mut flags = MsFlags::MS_BIND;
    flags.set(MsFlags::MS_REC, *recursive);
    bind_mount_path(Path::new(&descriptor_path(&source)), &descriptor_path(&target), flags)?;
    if mount_spec.read_only {
        let mounted_fd = open_mount_target(root, &mount_spec.target, Missing::Fail)?;
        remount_with_flags(&descriptor_path(&mounted_fd), MsFlags::MS_RDONLY, *recursive && !writable_below)?;
    }
    Ok(())
}

/// A temporary mount point, used while a container is created.
pub(super) fn temporary_mount_point(rootfs: &Rootfs) -> PathBuf {
    rootfs.merged.with_file_name("image")
}

/// Mounts an image's files temporarily, so that they can be bind-mounted.
pub(super) fn mount_image(rootfs: &Rootfs, layers: &Layers) -> Result<MountedLayers> {
    let mount_point = temporary_mount_point(rootfs);
    layers.mount_read_only(&mount_point).map_err(|source| KernelError::Overlay { path: mount_point.clone(), source })
}

/// Converts an image mount to a bind mount of the directory where the image is mounted.
fn image_bind_mount(image_mount: &Mount, image: &MountedLayers, subpath: &str) -> Mount {
    let mount_kind = MountKind::Bind {
        source: image.path().to_owned(),
        subpath: subpath.to_owned(),
        propagation: Propagation::Rprivate,
        recursive: false,
        writable_below: false,
        nosuid: false,
        nodev: false,
        noexec: false,
        own_ids: false,
    };
    Mount { target: image_mount.target.clone(), read_only: true, kind: mount_kind }
}

/// Opens the rootfs of a running container without its submounts. The calling thread needs its own working directory,
/// and stays in the container's mount `namespace` or a copy of it afterwards. `ids` is the mapping for file owners.
pub(crate) fn open_rootfs_without_submounts(namespace: &File, ids: Option<OwnIds>) -> io::Result<Root> {
    setns(namespace, CloneFlags::CLONE_NEWNS)?;
    if ids.is_some() {
        // A copy of the namespace would belong to another user namespace, where submounts are locked and cannot be left
        // out.
        return Ok(Root::from_fd(sys::mount_api::clone_tree(c"/", false)?).with_id_map(ids));
    }
    unshare_mounts()?;
    // Bind-mount `/` non-recursively to get a view of the container's root file system without volumes or other submounts. `/proc` serves
    // as the mount point only because it exists in every container.
    mount(Some("/"), "/proc", None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    Root::open(Path::new("/proc"))
}

/// Unmounts the tree of [`prepare_mount_tree`] in this mount namespace. Succeeds if nothing is mounted.
pub(crate) fn unmount_rootfs(rootfs: &Rootfs) -> Result<()> {
    // Unmount once per stacked mount; the bound prevents an endless loop.
    for _ in 0..64 {
        match umount2(&rootfs.merged, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
            Ok(()) => {}
            Err(nix::Error::EINVAL | nix::Error::ENOENT) => return Ok(()),
            Err(error) => return Err(file_error("unmount", &rootfs.merged, error.into())),
        }
    }
    Ok(())
}

pub(super) fn file_error(action: &'static str, path: &Path, source: io::Error) -> KernelError {
    KernelError::File { action, path: path.to_owned(), source }
}

pub(super) fn mount_error(subject: &str, target: &str) -> impl FnOnce(nix::Error) -> KernelError {
    let (subject, target) = (subject.to_owned(), target.to_owned());
    move |error| KernelError::Mount { what: subject, target, source: error.into() }
}

pub(super) fn path_depth(path: &str) -> usize {
    path.split('/').filter(|part| !part.is_empty() && *part != ".").count()
}

/// The options of a file system whose files all have the container's label.
pub(super) fn with_selinux_label(options: &str, label: &str) -> String {
    match (options, label) {
        (_, "") => options.to_owned(),
        ("", _) => format!("context=\"{label}\""),
        _ => format!("{options},context=\"{label}\""),
    }
}

/// The image's `/proc`, `/sys` and `/dev` must be plain directories: a symlink would redirect the container's mounts, and their masks,
/// elsewhere (CVE-2019-19921).
fn require_directory(root: &Root, name: &str) -> Result<()> {
    let unsafe_path_error = |problem: String| KernelError::UnsafePath { path: name.to_owned(), problem };
    match root.resolve_path(name, Links::Refuse, Missing::MakeDirectory) {
        Ok(fd) => match fstat(&fd) {
            Ok(status) if file_type_of(&status) == SFlag::S_IFDIR => Ok(()),
            _ => Err(unsafe_path_error("is not a directory".to_owned())),
        },
        Err(error) if error.raw_os_error() == Some(libc::ELOOP) => {
            Err(unsafe_path_error("is a symbolic link, which is not allowed".to_owned()))
        }
        Err(error) => Err(unsafe_path_error(format!("cannot be used: {error}"))),
    }
}

/// A fresh `/dev`: nothing in it comes from the image, so plain paths are safe below it.
fn mount_dev(config: &KernelConfig) -> Result<()> {
    let dev_dir = config.rootfs.merged.join("dev");
    let path_in_dev = |name: &str| dev_dir.join(name).display().to_string();
    let mount_fs = |fs_type: &str, path: &str, flags: MsFlags, options: &str| {
        let options = with_selinux_label(options, &config.rootfs.label);
        mount(Some(fs_type), path, Some(fs_type), flags, Some(options.as_str())).map_err(mount_error(fs_type, path))
    };
    let base_flags = MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC;
    let dev_path = dev_dir.display().to_string();
    mount_fs("tmpfs", &dev_path, MsFlags::MS_NOSUID | MsFlags::MS_STRICTATIME, "mode=755,size=65536k")?;
    let has_shm = config.shm != Shm::Missing;
    for name in ["pts", "mqueue"].into_iter().chain(has_shm.then_some("shm")) {
        let path = dev_dir.join(name);
        std::fs::create_dir(&path).map_err(|source| file_error("create", &path, source))?;
    }
    let mut devpts_options = "newinstance,ptmxmode=0666,mode=0620".to_owned();
    if IdMap::of_groups().contains(TTY_GID) {
        devpts_options.push_str(&format!(",gid={TTY_GID}"));
    }
    mount_fs("devpts", &path_in_dev("pts"), base_flags, &devpts_options)?;
    match &config.shm {
        Shm::Private(size) => {
            mount_fs("tmpfs", &path_in_dev("shm"), base_flags | MsFlags::MS_NODEV, &format!("mode=1777,size={size}"))
        }
        Shm::Path(path) => bind_mount_path(path, &path_in_dev("shm"), MsFlags::MS_BIND),
        Shm::Missing => Ok(()),
    }
}

fn bind_mount_path(source: &Path, target: &str, flags: MsFlags) -> Result<()> {
    mount(Some(source), target, None::<&str>, flags, None::<&str>)
        .map_err(mount_error(&source.display().to_string(), target))
}

/// Opens a bind source and returns whether it is a directory or a file. Symbolic links that containers wrote to a
/// volume are resolved inside the volume and cannot escape it.
pub(super) fn open_bind_source(source: &Path, subpath: &str) -> Result<(OwnedFd, SFlag)> {
    let open_result = match subpath {
        "" => open(source, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty()).map_err(io::Error::from),
        relative_path => Root::open(source)
            .and_then(|root| root.resolve_path(relative_path, Links::Beneath, Missing::Fail))
            .map_err(|error| io::Error::new(error.kind(), format!("cannot access path {relative_path}: {error}"))),
    };
    let fd_and_type = open_result.and_then(|fd| {
        let file_type = file_type_of(&fstat(&fd)?);
        Ok((fd, if file_type == SFlag::S_IFDIR { file_type } else { SFlag::S_IFREG }))
    });
    let path = || if subpath.is_empty() { source.to_owned() } else { source.join(subpath) };
    fd_and_type.map_err(|error| KernelError::MountSource { path: path(), source: error })
}

/// The staging directory, as seen from outside the container.
struct MountStagingDir {
    path: PathBuf,
    /// The SELinux label of the container's files.
    label: String,
}

impl MountStagingDir {
    fn create(merged_dir: &Path, label: &str) -> Result<Self> {
        let path = merged_dir.join(STAGE.trim_start_matches('/'));
        DirBuilder::new().mode(0o700).create(&path).map_err(|source| file_error("create", &path, source))?;
        Ok(Self { path, label: label.to_owned() })
    }

    fn remove_staging_dir(&self) {
        if let Err(error) = std::fs::remove_dir(&self.path) {
            tracing::warn!(%error, "cannot remove the mount staging directory");
        }
    }

    fn add_mount(&self, root: &Root, mount_spec: &Mount, index: usize) -> Result<Option<DeferredMount>> {
        let target = mount_spec.target.as_str();
        validate_mount_target(target)?;
        match &mount_spec.kind {
            MountKind::Tmpfs { options } => {
                let (mut flags, data) = tmpfs_options(options);
                let data = with_selinux_label(&data, &self.label);
                flags.set(MsFlags::MS_RDONLY, mount_spec.read_only || flags.contains(MsFlags::MS_RDONLY));
                if is_deferred_target(target) {
                    let staging_path = self.create_mount_point(index, SFlag::S_IFDIR)?;
                    mount(Some("tmpfs"), &staging_path, Some("tmpfs"), flags, Some(data.as_str()))
                        .map_err(mount_error("tmpfs", target))?;
                    return Ok(Some(deferred_mount(index, target)));
                }
                let fd = open_mount_target(root, target, Missing::MakeDirectory)?;
                let path = descriptor_path(&fd);
                mount(Some("tmpfs"), path.as_str(), Some("tmpfs"), flags, Some(data.as_str()))
                    .map_err(mount_error("tmpfs", target))?;
                Ok(None)
            }
            MountKind::Image { .. } => {
                Err(KernelError::Config(format!("the image for {} is not mounted yet", mount_spec.target)))
            }
            MountKind::Bind { source, .. } => {
                let (staging_path, file_type) = self.bind_into_staging_dir(mount_spec, source, index)?;
                if is_deferred_target(target) {
                    return Ok(Some(deferred_mount(index, target)));
                }
                let if_missing = match file_type {
                    SFlag::S_IFDIR => Missing::MakeDirectory,
                    _ => Missing::MakeFile,
                };
                let fd = open_mount_target(root, target, if_missing)?;
                let path = descriptor_path(&fd);
                mount(Some(&staging_path), path.as_str(), None::<&str>, MsFlags::MS_MOVE, None::<&str>)
                    .map_err(mount_error(&source.display().to_string(), target))?;
                self.remove_mount_point(&staging_path, file_type);
                Ok(None)
            }
        }
    }

    /// Creates the in-memory files on a new tmpfs and binds them at their targets. The tmpfs is freed with its last
    /// reference.
    fn bind_memory_files(&self, root: &Root, config: &KernelConfig) -> Result<MemoryFiles> {
        let directory = self.path.join("memory");
        let files = mount_memory_files(&directory, &config.memory_files, config)?;
        for (index, file) in config.memory_files.iter().enumerate() {
            let source = directory.join(index.to_string());
            bind_file(root, &FileBind { source, target: file.target.clone(), read_only: true })?;
        }
        umount2(&directory, MntFlags::MNT_DETACH).map_err(|error| file_error("unmount", &directory, error.into()))?;
        self.remove_mount_point(&directory, SFlag::S_IFDIR);
        Ok(files)
    }

    /// Binds the source in the staging directory and sets its flags.
    fn bind_into_staging_dir(&self, mount_spec: &Mount, source: &Path, index: usize) -> Result<(PathBuf, SFlag)> {
        let MountKind::Bind { subpath, propagation, recursive, writable_below, nosuid, nodev, noexec, .. } =
            &mount_spec.kind
        else {
            return Err(KernelError::Config(format!("{} is not a bind mount", mount_spec.target)));
        };
        let (fd, file_type) = open_bind_source(source, subpath)?;
        let staging_path = self.create_mount_point(index, file_type)?;
        let stage_path = staging_path.display().to_string();
        let mut flags = MsFlags::MS_BIND;
        flags.set(MsFlags::MS_REC, *recursive);
        bind_mount_path(Path::new(&descriptor_path(&fd)), &stage_path, flags)?;
        if mount_spec.read_only || *nosuid || *nodev || *noexec {
            let mut extra_flags = MsFlags::empty();
            extra_flags.set(MsFlags::MS_RDONLY, mount_spec.read_only);
            extra_flags.set(MsFlags::MS_NOSUID, *nosuid);
            extra_flags.set(MsFlags::MS_NODEV, *nodev);
            extra_flags.set(MsFlags::MS_NOEXEC, *noexec);
            remount_with_flags(&stage_path, extra_flags, *recursive && !writable_below)?;
        }
        mount(None::<&str>, &staging_path, None::<&str>, propagation_flags(*propagation), None::<&str>)
            .map_err(mount_error("propagation", &mount_spec.target))?;
        Ok((staging_path, file_type))
    }

    fn create_mount_point(&self, index: usize, file_type: SFlag) -> Result<PathBuf> {
        let path = self.path.join(index.to_string());
        let create_result = match file_type {
            SFlag::S_IFDIR => std::fs::create_dir(&path),
            _ => std::fs::File::create_new(&path).map(drop),
        };
        create_result.map_err(|source| file_error("create", &path, source))?;
        Ok(path)
    }

    fn remove_mount_point(&self, path: &Path, file_type: SFlag) {
        let remove_result = match file_type {
            SFlag::S_IFDIR => std::fs::remove_dir(path),
            _ => std::fs::remove_file(path),
        };
        if let Err(error) = remove_result {
            tracing::warn!(%error, path = %path.display(), "cannot remove a mount staging directory");
        }
    }
}

/// Creates these files on a new tmpfs, creating its mount point if missing.
pub(super) fn mount_memory_files(directory: &Path, files: &[MemoryFile], config: &KernelConfig) -> Result<MemoryFiles> {
    let to_error = |action: &'static str| move |source: io::Error| file_error(action, directory, source);
    std::fs::create_dir_all(directory).map_err(to_error("create"))?;
    // No `noexec`: each file's mode decides, because stacks ship their entrypoints as configs.
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    let options = with_selinux_label("mode=700", &config.rootfs.label);
    mount(Some("tmpfs"), directory, Some("tmpfs"), flags, Some(options.as_str()))
        .map_err(mount_error("tmpfs", &directory.display().to_string()))?;
    let memory_files = MemoryFiles::open(directory).map_err(to_error("open"))?;
    memory_files.create_files(files, &config.contents).map_err(to_error("write to"))?;
    Ok(memory_files)
}

fn deferred_mount(index: usize, target: &str) -> DeferredMount {
    DeferredMount { stage: format!("{STAGE}/{index}"), target: target.to_owned() }
}

/// Whether a target is below a file system that is only mounted inside the container, or is `/dev`, in which libcontainer has yet to create
/// device nodes.
fn is_deferred_target(target: &str) -> bool {
    let components: Vec<&str> = target.split('/').filter(|part| !part.is_empty() && *part != ".").collect();
    matches!(components.as_slice(), ["sys", ..] | ["dev"])
}

pub(super) fn validate_mount_target(target: &str) -> Result<()> {
    let reject = |problem: &str| Err(KernelError::UnsafePath { path: target.to_owned(), problem: problem.to_owned() });
    if !target.starts_with('/') {
        return reject("is not an absolute path");
    }
    if target.split('/').any(|part| part == "..") {
        return reject("contains \"..\"");
    }
    if path_depth(target) == 0 {
        return reject("cannot be a mount target");
    }
    let first_component = target.split('/').find(|part| !part.is_empty() && *part != ".");
    if first_component == Some("proc") {
        return reject("is below /proc, where nothing can be mounted");
    }
    Ok(())
}

/// Resolves a mount target. Symbolic links in the image or in a volume cannot redirect a mount onto paths that
/// container setup depends on.
pub(super) fn resolve_mount_target(
    root: &Root,
    container_path: &str,
    symlink_policy: Links,
    if_missing: Missing,
) -> io::Result<OwnedFd> {
    let target_fd = root.resolve_path(container_path, symlink_policy, if_missing)?;
    let resolved_path = root.real_path_in_root(&target_fd)?;
    if !is_safe_target(&resolved_path, container_path) {
        return Err(io::Error::other(format!(
            "it resolves to {}, where nothing can be mounted",
            resolved_path.display()
        )));
    }
    let is_directory = file_type_of(&fstat(&target_fd)?) == SFlag::S_IFDIR;
    match if_missing {
        // Explain the mismatch between a directory and a file here, because the kernel would only report `EINVAL`.
        Missing::MakeDirectory if !is_directory => Err(io::Error::other(TYPE_MISMATCH_HINT)),
        Missing::MakeFile if is_directory => Err(io::Error::other(TYPE_MISMATCH_HINT)),
        Missing::Fail | Missing::MakeDirectory | Missing::MakeFile => Ok(target_fd),
    }
}

/// Whether a mount on `resolved_path` leaves container setup intact. Setup reopens descriptors through `/proc`, and finds staged mounts by
/// a path through the root and `/dev`. `/dev` can be replaced only if the target names it directly, because that mount is then done last.
fn is_safe_target(resolved_path: &Path, target: &str) -> bool {
    let is_redirected_to_dev = resolved_path == Path::new("/dev") && resolved_path != Path::new(target);
    !is_redirected_to_dev
        && resolved_path != Path::new("/")
        && !resolved_path.starts_with("/proc")
        && !resolved_path.starts_with(STAGE)
}

fn open_mount_target(root: &Root, target: &str, if_missing: Missing) -> Result<OwnedFd> {
    resolve_mount_target(root, target, Links::Follow, if_missing).map_err(|error| KernelError::UnsafePath {
        path: target.to_owned(),
        problem: format!("cannot be a mount target: {error}"),
    })
}

fn bind_file(root: &Root, file: &FileBind) -> Result<()> {
    validate_mount_target(&file.target)?;
    let source_error = |source: io::Error| KernelError::MountSource { path: file.source.clone(), source };
    let source = open(&file.source, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())
        .map_err(|error| source_error(error.into()))?;
    let target = open_mount_target(root, &file.target, Missing::MakeFile)?;
    let path = descriptor_path(&target);
    bind_mount_path(Path::new(&descriptor_path(&source)), &path, MsFlags::MS_BIND)?;
    if file.read_only {
        // Reopen the target path to get the new bind mount and remount it read-only. A race on this second lookup is harmless: at worst the
        // remount is affected, and the mounted file is one that skep created.
        let mounted_fd = open_mount_target(root, &file.target, Missing::Fail)?;
        remount_with_flags(&descriptor_path(&mounted_fd), MsFlags::MS_RDONLY, false)?;
    }
    Ok(())
}

/// Adds flags to a bind mount, keeping those it has; with `recursive`, to all mounts below, too.
pub(super) fn remount_with_flags(path: &str, extra_flags: MsFlags, recursive: bool) -> Result<()> {
    if recursive && extra_flags == MsFlags::MS_RDONLY && make_all_read_only(path).is_ok() {
        return Ok(());
    }
    // mountinfo lists real paths, not descriptor paths.
    let real_path = std::fs::read_link(path).unwrap_or_else(|_| PathBuf::from(path));
    let mut mount_paths = if recursive { mount_points() } else { Vec::new() };
    mount_paths.retain(|point| Path::new(point).starts_with(&real_path));
    // In the mount table, a mount's parent is listed before it, and a mount that covers it after it.
    let is_overmounted = |mount_point: &str| {
        let mut later_mounts = mount_paths.iter().skip_while(|other_mount| *other_mount != mount_point);
        later_mounts.any(|other_mount| other_mount != mount_point && Path::new(mount_point).starts_with(other_mount))
    };
    let submounts = mount_paths.iter().map(String::as_str).filter(|point| Path::new(point) != real_path.as_path());
    for mount_point in std::iter::once(path).chain(submounts) {
        let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | extra_flags | current_mount_flags(mount_point);
        match mount(None::<&str>, mount_point, None::<&str>, flags, None::<&str>) {
            // Another mount hides this one. Only a process that could change its flags anyway can reach it.
            Err(Errno::ENOENT | Errno::ENOTDIR | Errno::EINVAL) if is_overmounted(mount_point) => {}
            remount_result => remount_result.map_err(mount_error("bind (changing its flags)", mount_point))?,
        }
    }
    Ok(())
}

/// Makes a mount and its submounts read-only with one mount_setattr(2) call (Linux 5.12 and later). This also reaches mounts that others
/// hide, and does not contact their file servers.
fn make_all_read_only(path: &str) -> io::Result<()> {
    let mount_fd = open(path, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
    sys::mount_api::set_attributes(mount_fd.as_fd(), true, (libc::MOUNT_ATTR_RDONLY, 0), None)
}

/// The current flags of a mount, which a remount would otherwise clear.
pub(crate) fn current_mount_flags(path: &str) -> MsFlags {
    let Ok(status) = statvfs(path) else {
        return MsFlags::empty();
    };
    [
        (FsFlags::ST_RDONLY, MsFlags::MS_RDONLY),
        (FsFlags::ST_NOSUID, MsFlags::MS_NOSUID),
        (FsFlags::ST_NODEV, MsFlags::MS_NODEV),
        (FsFlags::ST_NOEXEC, MsFlags::MS_NOEXEC),
        (FsFlags::ST_NOATIME, MsFlags::MS_NOATIME),
        (FsFlags::ST_NODIRATIME, MsFlags::MS_NODIRATIME),
        (FsFlags::ST_RELATIME, MsFlags::MS_RELATIME),
    ]
    .into_iter()
    .filter(|(statvfs_flag, _)| status.flags().contains(*statvfs_flag))
    .fold(MsFlags::empty(), |flags, (_, flag)| flags | flag)
}

/// The mount points in the calling thread's mount namespace.
pub(super) fn mount_points() -> Vec<String> {
    read_mount_table(THIS_THREAD).unwrap_or_default().iter().map(|entry| entry.point.display().to_string()).collect()
}

pub(super) fn propagation_flags(propagation: Propagation) -> MsFlags {
    match propagation {
        Propagation::Private => MsFlags::MS_PRIVATE,
        Propagation::Rprivate => MsFlags::MS_PRIVATE | MsFlags::MS_REC,
        Propagation::Slave => MsFlags::MS_SLAVE,
        Propagation::Rslave => MsFlags::MS_SLAVE | MsFlags::MS_REC,
        Propagation::Shared => MsFlags::MS_SHARED,
        Propagation::Rshared => MsFlags::MS_SHARED | MsFlags::MS_REC,
    }
}

/// Splits mount(8) options into flags and file system data. As in Docker, the defaults are `noexec`, `nosuid` and
/// `nodev`.
fn tmpfs_options(options: &str) -> (MsFlags, String) {
    parse_mount_options(MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC, options)
}

/// Creates the working directory if it is missing, as Docker does.
pub(super) fn make_working_directory(root: &Root, cwd: &str) -> Result<()> {
    if cwd == "/" || matches!(cwd.split('/').find(|part| !part.is_empty()), Some("proc" | "sys")) {
        return Ok(());
    }
    let unsafe_path_error = |problem: String| KernelError::UnsafePath { path: cwd.to_owned(), problem };
    let fd = root
        .resolve_path(cwd, Links::Follow, Missing::MakeDirectory)
        .map_err(|error| unsafe_path_error(format!("cannot be made the working directory: {error}")))?;
    match fstat(&fd) {
        Ok(status) if file_type_of(&status) == SFlag::S_IFDIR => Ok(()),
        _ => Err(unsafe_path_error("cannot be the working directory: not a directory".to_owned())),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn tmpfs_options_are_split_into_flags_and_data() {
        let (flags, data) = tmpfs_options("size=64m,exec,mode=1777,ro");
        assert_eq!(data, "size=64m,mode=1777");
        assert_eq!(flags, MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_RDONLY);
        assert_eq!(tmpfs_options("").0, MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC);
    }

    #[test]
    fn root_proc_and_relative_mount_targets_are_rejected() {
        for bad in ["/", "//.", "relative", "/a/../b", "/proc", "/proc/sys", "//./proc/1"] {
            assert!(validate_mount_target(bad).is_err(), "{bad}");
        }
        for good in ["/a", "/dev", "/sys/fs/cgroup", "/process", "/data/proc"] {
            validate_mount_target(good).unwrap();
        }
        assert!(
            is_deferred_target("/sys/fs/cgroup")
                && is_deferred_target("//dev/")
                && !is_deferred_target("/dev/shm")
                && !is_deferred_target("/system")
        );
    }

    #[test]
    fn symlinks_cannot_redirect_mounts_onto_root_proc_or_dev() {
        for bad in ["/", "/proc", "/proc/1", "/dev", "/dev/.skep", "/dev/.skep/0"] {
            assert!(!is_safe_target(Path::new(bad), "/data"), "{bad}");
        }
        assert!(!is_safe_target(Path::new(STAGE), STAGE));
        for good in ["/run", "/dev/shm", "/dev/.skeps", "/process", "/data/proc"] {
            assert!(is_safe_target(Path::new(good), "/data"), "{good}");
        }
        assert!(is_safe_target(Path::new("/dev"), "//dev/"));
    }

    /// A container that mounts the whole host read-only, as monitoring agents do, gets its covered mounts too.
    #[test]
    fn recursive_read_only_remount_succeeds_despite_overmounted_submounts() {
        let directory = tempfile::tempdir().unwrap();
        let top = directory.path().canonicalize().unwrap();
        let worker = std::thread::spawn(move || {
            unshare_mounts().unwrap();
            for mount_point in [top.clone(), top.join("a/covered"), top.join("a")] {
                std::fs::create_dir_all(&mount_point).unwrap();
                mount(Some("tmpfs"), &mount_point, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
            }
            // `nosuid` is applied mount by mount, as every flag is on older kernels.
            for (add, expected) in [(MsFlags::MS_RDONLY, FsFlags::ST_RDONLY), (MsFlags::MS_NOSUID, FsFlags::ST_NOSUID)]
            {
                remount_with_flags(&top.display().to_string(), add, true).unwrap();
                assert!(statvfs(&top.join("a")).unwrap().flags().contains(expected));
            }
        });
        worker.join().unwrap();
    }

    #[test]
    fn stopped_container_files_stay_accessible_despite_overmounted_submounts() {
        let directory = tempfile::tempdir().unwrap();
        let top = directory.path().canonicalize().unwrap();
        let worker = std::thread::spawn(move || {
            unshare_mounts().unwrap();
            for mount_point in
                ["lent/a/covered", "lent/a", "root/host/earlier"].map(|mount_point| top.join(mount_point))
            {
                std::fs::create_dir_all(&mount_point).unwrap();
                mount(Some("tmpfs"), &mount_point, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
            }
            let kind = MountKind::Bind {
                source: top.join("lent"),
                subpath: String::new(),
                propagation: Propagation::Rprivate,
                recursive: true,
                writable_below: false,
                nosuid: false,
                nodev: false,
                noexec: false,
                own_ids: false,
            };
            let root = Root::open(&top.join("root")).unwrap();
            bind_mount_into_root(&root, &Mount { target: "/host".to_owned(), read_only: true, kind }).unwrap();
            // `nosuid` is applied mount by mount.
            let mounted = open_mount_target(&root, "/host", Missing::Fail).unwrap();
            remount_with_flags(&descriptor_path(&mounted), MsFlags::MS_NOSUID, true).unwrap();
            let flags = statvfs(&top.join("root/host/a")).unwrap().flags();
            assert!(flags.contains(FsFlags::ST_RDONLY | FsFlags::ST_NOSUID));
        });
        worker.join().unwrap();
    }
}
