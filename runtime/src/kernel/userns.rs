//! Creates rootful containers with their own user namespace and ID range (`--userns auto`). As for an OCI bundle, the
//! container's first process performs its mounts itself, as root of that user namespace.
//!
//! Host paths are passed to the container's init process as detached mount clones, because that process may not be allowed to access them.
//! The root file system is an overlay mounted here, on top of idmapped layers.

use std::env;
use std::ffi::CString;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, umount2};
use nix::sched::CloneFlags;
use nix::sys::stat::SFlag;
use oci_spec::runtime::Hooks;

use super::bundle::devices::Node;
use super::bundle::hooks::{self, HookEnvironment};
use super::bundle::options::Options;
use super::bundle::start_barrier;
use super::bundle::start_barrier::StartBarrier;
use super::bundle::{self, Bundle, LaunchInputs, Launched, MountSourceKind, launch_container};
use super::cgroup::Paths;
use super::config::{DeviceNode, KernelConfig, MemoryFile, Mount, MountKind, Namespace, Propagation, Shm};
use super::container::{Stdio, stdio_descriptor};
use super::error::{KernelError, Result};
use super::layers::Layers;
use super::mounts::{self, file_error, open_bind_source};
use super::overlay_mount;
use super::pre_exec::Plan;
use super::secret_files::MemoryFiles;
use super::subids::OwnIds;
use super::sys;
use super::sys::mount_api;
use super::walk::descriptor_path;
use super::{propagation, spec};

/// Mount options for kernel pseudo file systems.
const PSEUDO_FS_OPTIONS: &str = "nosuid,nodev,noexec";

/// A container with a user namespace that has been created but not started. Its init process blocks on a FIFO until `start` releases it.
pub(super) struct PendingStart {
    bundle: Bundle,
    /// The start barrier's directory.
    gate: PathBuf,
}

/// The result of [`create_userns_container`].
pub(super) struct CreatedContainer {
    pub(super) waiting: PendingStart,
    pub(super) launched: Launched,
    pub(super) memory_files: Option<MemoryFiles>,
}

impl PendingStart {
    /// Releases the start barrier, which the process has reached or is about to reach.
    pub(super) fn release_and_run_hooks(&self, pid: i32) -> Result<()> {
        let start_failure = start_barrier::release_barrier(&self.gate)
            .map_err(|source| KernelError::System { call: "read (status of the container's first process)", source })?;
        if let Some(failure) = start_failure {
            return Err(KernelError::Process(failure));
        }
        let hook_env = HookEnvironment { directory: Some(self.bundle.directory.clone()), ..Default::default() };
        let state = self.bundle.hook_state("running", pid);
        Ok(hooks::run_hooks("poststart", self.bundle.hooks.poststart().as_ref(), &state, &hook_env)?)
    }
}

/// Creates the container up to the point where only the exec of its process remains. Its cgroups already exist.
pub(super) fn create_userns_container(
    config: &KernelConfig,
    userns_id_range: OwnIds,
    plan: Plan,
    directory: &Path,
    stdio: Stdio,
    warnings: &mut Vec<String>,
) -> Result<CreatedContainer> {
    if config.writable_cgroups {
        Paths::find(&config.cgroup)?.delegate_to(userns_id_range.user, userns_id_range.group)?;
    }
    let user_namespace = owning_user_namespace(&config.namespaces.network)?;
    let mut builder =
        MountBuilder { config, ids: userns_id_range, users: user_namespace, mounts: Vec::new(), copies: Vec::new() };
    builder.mount_root()?;
    builder.add_default_mounts()?;
    let mut user_mounts: Vec<&Mount> = config.mounts.iter().collect();
    user_mounts.sort_by_key(|mount| mounts::path_depth(&mount.target));
    user_mounts.into_iter().try_for_each(|mount| builder.add_user_mount(mount, warnings))?;
    builder.add_host_files_and_devices()?;
    let memory_files = builder.add_memory_files()?;
    // Hooks may read config.json.
    spec::write_config_json(config, directory, None)?;
    let barrier_dir = config.state_dir.join(&config.id);
    fs::create_dir_all(&barrier_dir).map_err(|source| file_error("create", &barrier_dir, source))?;
    let start_barrier = StartBarrier::create(&barrier_dir)
        .map_err(|source| file_error("create the start barrier in", &barrier_dir, source))?;
    let oci_bundle = builder.build_bundle(plan, directory)?;
    let launch_inputs =
        LaunchInputs { streams: Some(prepare_stdio(stdio, userns_id_range)?), copies: Some(builder.copies) };
    let launched_container =
        in_rootfs_parent(&config.rootfs.merged, || launch_container(&oci_bundle, start_barrier, launch_inputs))??;
    Ok(CreatedContainer {
        waiting: PendingStart { bundle: oci_bundle, gate: barrier_dir },
        launched: launched_container,
        memory_files,
    })
}

/// Runs `work` in the parent directory of the rootfs. The container's root user finds the rootfs from there: the
/// absolute path crosses directories that only the host's root can enter.
fn in_rootfs_parent<T>(merged_dir: &Path, work: impl FnOnce() -> T) -> Result<T> {
    let parent_dir = merged_dir.parent().unwrap_or(Path::new("/"));
    fs::set_permissions(parent_dir, Permissions::from_mode(0o711))
        .map_err(|source| file_error("open", parent_dir, source))?;
    env::set_current_dir(parent_dir).map_err(|source| file_error("enter", parent_dir, source))?;
    let result = work();
    env::set_current_dir("/").map_err(|source| file_error("enter", Path::new("/"), source))?;
    Ok(result)
}

/// The user namespace that owns the container's network namespace.
fn owning_user_namespace(network: &Namespace) -> Result<OwnedFd> {
    let Namespace::Path(path) = network else {
        return Err(KernelError::Config(
            "a container with its own user namespace needs its own network namespace".to_owned(),
        ));
    };
    let owner_result = File::open(path).and_then(|namespace| sys::owning_user_namespace(namespace.as_fd()));
    owner_result.map_err(|source| file_error("find the user namespace of", path, source))
}

fn prepare_stdio(stdio: Stdio, ids: OwnIds) -> Result<[OwnedFd; 3]> {
    ids.chown_stdio(&stdio);
    let (stdin, stdout, stderr) = match stdio {
        Stdio::Fds { stdin, stdout, stderr } => (stdin, stdout, stderr),
        Stdio::Terminal => (None, None, None),
    };
    Ok([stdio_descriptor(stdin)?, stdio_descriptor(stdout)?, stdio_descriptor(stderr)?])
}

/// Idmapped mounts over host directories, visible only to this process and unmounted on drop.
struct IdmappedDirs(Vec<PathBuf>);

impl Drop for IdmappedDirs {
    fn drop(&mut self) {
        for path in self.0.iter().rev() {
            if let Err(error) = umount2(path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
                tracing::warn!(%error, path = %path.display(), "cannot unmount an idmapped directory");
            }
        }
    }
}

/// Collects the container's mounts, in mount order.
struct MountBuilder<'a> {
    config: &'a KernelConfig,
    ids: OwnIds,
    users: OwnedFd,
    mounts: Vec<bundle::Mount>,
    /// For each mount, the cloned host mount, if any.
    copies: Vec<Option<OwnedFd>>,
}

impl MountBuilder<'_> {
    /// Makes a cloned mount idmapped with the container's IDs.
    fn apply_idmap(&self, path: &Path, cloned_mount: &OwnedFd) -> Result<()> {
        mount_api::set_attributes(cloned_mount.as_fd(), false, (libc::MOUNT_ATTR_IDMAP, 0), Some(self.users.as_fd()))
            .map_err(|source| KernelError::NoOwnIds { path: path.to_owned(), source })
    }

    fn idmap_directories(&self, mut directories: Vec<PathBuf>) -> Result<IdmappedDirs> {
        directories.sort();
        directories.dedup();
        let mut idmapped_dirs = IdmappedDirs(Vec::with_capacity(directories.len()));
        for directory in directories {
            let idmap_error = |source: io::Error| KernelError::NoOwnIds { path: directory.clone(), source };
            let path = CString::new(directory.as_os_str().as_bytes()).map_err(|error| idmap_error(error.into()))?;
            let cloned_mount = mount_api::clone_tree(&path, false).map_err(idmap_error)?;
            self.apply_idmap(&directory, &cloned_mount)?;
            mount_api::attach_detached_mount(cloned_mount.as_fd(), &path).map_err(idmap_error)?;
            idmapped_dirs.0.push(directory);
        }
        Ok(idmapped_dirs)
    }

    fn mount_root(&self) -> Result<()> {
        let rootfs = &self.config.rootfs;
        overlay_mount::create_overlay_directories(rootfs)?;
        let mut directories = resolve_layer_paths(&rootfs.lower_base, &rootfs.lower)?;
        directories.extend(rootfs.upper.parent().map(Path::to_owned));
        let _idmapped_mounts_guard = self.idmap_directories(directories)?;
        let mount_result = self.ids.run_as_container_root(|| overlay_mount::mount_overlay(rootfs));
        mount_result.map_err(|source| KernelError::System { call: "capset", source })?.map_err(|error| match error {
            // Before Linux 5.19, overlayfs does not accept idmapped layers.
            KernelError::Overlay { path, source } => KernelError::NoOwnIds { path, source },
            other_error => other_error,
        })
    }

    /// Adds the default mounts, except where the user mounts something else.
    fn add_default_mounts(&mut self) -> Result<()> {
        let config = self.config;
        let has_no_user_mount =
            |target: &str| !config.mounts.iter().any(|mount| Path::new(target).starts_with(Path::new(&mount.target)));
        let sysfs_options = format!("{PSEUDO_FS_OPTIONS},ro");
        let shared_memory = match &config.shm {
            Shm::Private(size) => Some(format!("{PSEUDO_FS_OPTIONS},mode=1777,size={size}")),
            Shm::Path(_) | Shm::Missing => None,
        };
        // The container gets no mqueue or cgroup mount if it shares the corresponding namespace with the host.
        let mqueue_options = (config.namespaces.ipc != Namespace::Host).then_some(PSEUDO_FS_OPTIONS);
        let default_mounts = [
            ("proc", "/proc", Some(PSEUDO_FS_OPTIONS)),
            ("tmpfs", "/dev", Some("nosuid,strictatime,mode=755,size=65536k")),
            ("devpts", "/dev/pts", Some("nosuid,noexec,newinstance,ptmxmode=0666,mode=0620,gid=5")),
            ("tmpfs", "/dev/shm", shared_memory.as_deref()),
            ("mqueue", "/dev/mqueue", mqueue_options),
            ("sysfs", "/sys", Some(sysfs_options.as_str())),
        ];
        for (fs_type, target, options) in default_mounts {
            if let Some(options) = options.filter(|_| has_no_user_mount(target)) {
                self.add_new_file_system(
                    MountSourceKind::FileSystem { kind: fs_type.to_owned(), source: fs_type.to_owned() },
                    target,
                    options,
                );
            }
        }
        if config.namespaces.cgroup != Namespace::Host && has_no_user_mount("/sys/fs/cgroup") {
            self.add_new_file_system(
                MountSourceKind::Cgroups,
                "/sys/fs/cgroup",
                if config.writable_cgroups { "" } else { "ro" },
            );
        }
        match &config.shm {
            Shm::Path(path) if has_no_user_mount("/dev/shm") => {
                let (source_fd, _) = open_bind_source(path, "")?;
                self.add_cloned_mount("/dev/shm", path, clone_mount(path, &source_fd, false)?, Propagation::default());
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn add_new_file_system(&mut self, source_kind: MountSourceKind, target: &str, options: &str) {
        let options: Vec<String> = options.split(',').map(str::to_owned).collect();
        self.mounts.push(bundle::Mount { target: target.to_owned(), source_kind, options: Options::parse(&options) });
        self.copies.push(None);
    }

    fn add_cloned_mount(&mut self, target: &str, source: &Path, cloned_mount: OwnedFd, propagation: Propagation) {
        let mut options = Options::parse(&["bind".to_owned()]);
        options.propagation.push(mounts::propagation_flags(propagation));
        let source_kind = MountSourceKind::Bind { source: source.to_owned(), ids: None };
        self.mounts.push(bundle::Mount { target: target.to_owned(), source_kind, options });
        self.copies.push(Some(cloned_mount));
    }

    /// Adds a mount requested by the user.
    fn add_user_mount(&mut self, user_mount: &Mount, warnings: &mut Vec<String>) -> Result<()> {
        let target = user_mount.target.as_str();
        match &user_mount.kind {
            MountKind::Tmpfs { options } => {
                let read_only = if user_mount.read_only { ",ro" } else { "" };
                let options = format!("mode=1777,{PSEUDO_FS_OPTIONS},{options}{read_only}");
                self.add_new_file_system(
                    MountSourceKind::FileSystem { kind: "tmpfs".to_owned(), source: "tmpfs".to_owned() },
                    target,
                    &options,
                );
            }
            MountKind::Image { layers, subpath } => self.add_image_mount(target, layers, subpath)?,
            MountKind::Bind {
                source: mount_source,
                subpath,
                propagation,
                recursive,
                writable_below,
                nosuid,
                nodev,
                noexec,
                own_ids: use_idmapped_mount,
                ..
            } => {
                if matches!(propagation, Propagation::Shared | Propagation::Rshared) {
                    warnings.push(propagation::propagation_warning(target, "it has a user namespace of its own"));
                }
                let (source_fd, _) = open_bind_source(mount_source, subpath)?;
                let cloned_mount = clone_mount(mount_source, &source_fd, *recursive)?;
                if *use_idmapped_mount {
                    self.apply_idmap(mount_source, &cloned_mount)?;
                }
                let flags = [
                    (user_mount.read_only, libc::MOUNT_ATTR_RDONLY),
                    (*nosuid, libc::MOUNT_ATTR_NOSUID),
                    (*nodev, libc::MOUNT_ATTR_NODEV),
                    (*noexec, libc::MOUNT_ATTR_NOEXEC),
                ];
                let flags = flags.into_iter().filter(|(enabled, _)| *enabled).fold(0, |flags, (_, flag)| flags | flag);
                set_mount_attributes(mount_source, &cloned_mount, flags, *recursive && !writable_below)?;
                self.add_cloned_mount(target, mount_source, cloned_mount, *propagation);
            }
        }
        Ok(())
    }

    fn add_image_mount(&mut self, target: &str, layers: &Layers, subpath: &str) -> Result<()> {
        let _mount_guard = self.idmap_directories(resolve_layer_paths(&layers.base, &layers.names)?)?;
        let image_mount = mounts::mount_image(&self.config.rootfs, layers)?;
        let (source_fd, _) = open_bind_source(image_mount.path(), subpath)?;
        let cloned_mount = clone_mount(image_mount.path(), &source_fd, false)?;
        set_mount_attributes(image_mount.path(), &cloned_mount, libc::MOUNT_ATTR_RDONLY, false)?;
        self.add_cloned_mount(target, image_mount.path(), cloned_mount, Propagation::default());
        Ok(())
    }

    /// Adds the files and devices that come from the host.
    fn add_host_files_and_devices(&mut self) -> Result<()> {
        let config = self.config;
        for file in &config.files {
            let (source_fd, _) = open_bind_source(&file.source, "")?;
            let cloned_mount = clone_mount(&file.source, &source_fd, false)?;
            self.apply_idmap(&file.source, &cloned_mount)?;
            set_mount_attributes(
                &file.source,
                &cloned_mount,
                if file.read_only { libc::MOUNT_ATTR_RDONLY } else { 0 },
                false,
            )?;
            self.add_cloned_mount(&file.target, &file.source, cloned_mount, Propagation::default());
        }
        for device in &config.devices {
            let (source_fd, _) = open_bind_source(&device.source, "")?;
            let cloned_mount = clone_mount(&device.source, &source_fd, false)?;
            self.add_cloned_mount(&device.target, &device.source, cloned_mount, Propagation::default());
        }
        Ok(())
    }

    /// In-memory files are created with the container's mapped IDs: not every kernel supports idmapped tmpfs.
    fn add_memory_files(&mut self) -> Result<Option<MemoryFiles>> {
        let config = self.config;
        if config.memory_files.is_empty() {
            return Ok(None);
        }
        let with_host_ids = |file: &MemoryFile| match self.ids.host_ids_of((file.uid, file.gid)) {
            Some((uid, gid)) => Ok(MemoryFile { uid, gid, ..file.clone() }),
            None => Err(KernelError::Config(format!(
                "the owner of {} ({}:{}) is outside the container's ID range",
                file.target, file.uid, file.gid
            ))),
        };
        let files = config.memory_files.iter().map(with_host_ids).collect::<Result<Vec<_>>>()?;
        let directory = mounts::temporary_mount_point(&config.rootfs);
        let memory_mount = mounts::mount_memory_files(&directory, &files, config)?;
        for (index, file) in files.iter().enumerate() {
            let source = directory.join(index.to_string());
            let (source_fd, _) = open_bind_source(&source, "")?;
            let cloned_mount = clone_mount(&source, &source_fd, false)?;
            set_mount_attributes(&source, &cloned_mount, libc::MOUNT_ATTR_RDONLY, false)?;
            self.add_cloned_mount(&file.target, &source, cloned_mount, Propagation::default());
        }
        umount2(&directory, MntFlags::MNT_DETACH).map_err(|error| file_error("unmount", &directory, error.into()))?;
        Ok(Some(memory_mount))
    }

    fn build_bundle(&mut self, plan: Plan, directory: &Path) -> Result<Bundle> {
        let config = self.config;
        let mut oci_spec = spec::build_oci_spec(config)?;
        let hooks: Option<Hooks> = serde_json::from_value(oci_spec["hooks"].take())
            .map_err(|error| KernelError::Config(format!("hooks: {error}")))?;
        // The rootfs path is relative to the working directory in which the container is launched.
        let rootfs = config.rootfs.merged.file_name().map(PathBuf::from).unwrap_or_default();
        let has_private_uts = config.namespaces.uts == Namespace::Private;
        Ok(Bundle {
            id: config.id.clone(),
            version: "1.0.2".to_owned(),
            annotations: None,
            directory: directory.to_owned(),
            rootfs,
            read_only: config.rootfs.read_only,
            propagation: None,
            namespaces: self.bundle_namespaces(),
            shared_root: None,
            links: Default::default(),
            users: None,
            time_offsets: String::new(),
            hostname: config.hostname.clone().filter(|_| has_private_uts),
            domainname: config.domainname.clone().filter(|_| has_private_uts),
            mounts: std::mem::take(&mut self.mounts),
            mount_label: Some(config.rootfs.label.clone()).filter(|label| !label.is_empty()),
            devices: config.device_nodes.iter().map(to_bundle_node).collect(),
            sysctls: config.sysctls.clone(),
            masked_paths: config.masked_paths.clone(),
            read_only_paths: config.read_only_paths.clone(),
            plan,
            init: config.init,
            hooks: hooks.unwrap_or_default(),
            cgroup: config.cgroup.clone(),
            no_pivot: false,
            // The pre-exec setup creates a new session keyring itself.
            keeps_keyring: true,
        })
    }

    fn bundle_namespaces(&self) -> Vec<bundle::Namespace> {
        let namespace_config = &self.config.namespaces;
        let (private_namespace, user_namespace) =
            (Namespace::Private, Namespace::Path(descriptor_path(&self.users).into()));
        let namespace_modes = [
            ("network", CloneFlags::CLONE_NEWNET, &namespace_config.network),
            ("pid", CloneFlags::CLONE_NEWPID, &namespace_config.pid),
            ("ipc", CloneFlags::CLONE_NEWIPC, &namespace_config.ipc),
            ("uts", CloneFlags::CLONE_NEWUTS, &namespace_config.uts),
            ("cgroup", CloneFlags::CLONE_NEWCGROUP, &namespace_config.cgroup),
            ("mount", CloneFlags::CLONE_NEWNS, &private_namespace),
            ("user", CloneFlags::CLONE_NEWUSER, &user_namespace),
        ];
        let to_bundle_namespace = |(name, clone_flag, mode): (&str, CloneFlags, &Namespace)| {
            let path = match mode {
                Namespace::Host => return None,
                Namespace::Private => None,
                Namespace::Path(path) => Some(path.clone()),
            };
            Some(bundle::Namespace { name: name.to_owned(), kind: clone_flag, path })
        };
        namespace_modes.into_iter().filter_map(to_bundle_namespace).collect()
    }
}

/// Resolves layer names, which may be symbolic links, to paths.
fn resolve_layer_paths(base: &Path, names: &[String]) -> Result<Vec<PathBuf>> {
    let resolve_layer = |name: &String| {
        let path = base.join(name);
        fs::canonicalize(&path).map_err(|source| file_error("find", &path, source))
    };
    names.iter().map(resolve_layer).collect()
}

/// Clones the host's mount at an opened path.
fn clone_mount(path: &Path, source_fd: &OwnedFd, recursive: bool) -> Result<OwnedFd> {
    let try_clone_tree = || mount_api::clone_tree(&CString::new(descriptor_path(source_fd))?, recursive);
    try_clone_tree().map_err(|source| KernelError::MountSource { path: path.to_owned(), source })
}

/// Sets `MOUNT_ATTR_…` flags; with `recursive`, also on all submounts.
fn set_mount_attributes(path: &Path, cloned_mount: &OwnedFd, flags: u64, recursive: bool) -> Result<()> {
    if flags == 0 {
        return Ok(());
    }
    mount_api::set_attributes(cloned_mount.as_fd(), recursive, (flags, 0), None)
        .map_err(|source| KernelError::MountSource { path: path.to_owned(), source })
}

fn to_bundle_node(node: &DeviceNode) -> Node {
    Node {
        path: node.target.clone(),
        kind: if node.kind == 'b' { SFlag::S_IFBLK } else { SFlag::S_IFCHR },
        major: node.major.into(),
        minor: node.minor.into(),
        mode: node.mode,
        uid: node.uid.unwrap_or(0),
        gid: node.gid.unwrap_or(0),
    }
}
