//! The directory layout of one node's persistent and runtime state.
//!
//! ```text
//! ROOT/                            survives a reboot
//!   images/                        skep_image::ImageStore
//!   networks/                      skep_net::Net
//!   volumes/<name>/_data           see crate::records::volumes
//!   containers/names/<name>        symbolic link to the id; made with O_EXCL: the reservation
//!   containers/log-archive/        the logs of removed tasks: see crate::logs
//!   containers/scaffold/           what every container has below its image's files
//!   containers/<id>/               64 hexadecimal digits
//!     lock                         flock(2): held by the command that changes the container
//!     restart.lock                 flock(2): held by `restart`, so that `--rm` does not remove the stopped container
//!     config.json                  what the user asked for and what the image added; replaced by rename and update only
//!     state.json                   life cycle; written by the shim while it lives, else under `lock`
//!     <id>-json.log[.N[.gz]]       output of driver `json-file`: see crate::logs
//!     container.log[.N[.gz]]       of the others, which `logs` reads
//!     hostname hosts resolv.conf   shown inside the container
//!     upper/ work/                 writable layer
//! RUN_ROOT/                        lost at a reboot
//!   containers/<id>/
//!     launch.json                  the KernelConfig in force: what exec, restart and clean-up work from
//!     health.json                  latest health check results; copied to state.json when the status changes
//!     shim.sock                    control socket of the shim, mode 0600
//!     rootfs/ bundle/ state/       mount point and libcontainer's own files
//!   volumes/<name>/                users of a mounted volume: see crate::lifecycle::volumes
//!   ended/<id>                     what a shim could not write to state.json at its end, until that is healed
//!   filters/                       compiled seccomp filters
//!   ahead/                         clients attached before the start: see crate::streams::early_attach
//!   events/                        see crate::events
//!   netns/ net/ dns/               skep_net::Net
//!   keeper.{json,lock,making}      rootless mode: see crate::rootless
//!   known.json                     cache for container listings
//!   data-root                      link to ROOT: see crate::records::run_root
//!   boot_id                        boot for which `recover` has been done
//!   waiting.json                   containers whose recovery waits for a swarm network
//!   recover.json                   boot and ids of what `recover` is starting
//! ```

use std::path::PathBuf;

use skep_common::files::is_own;

use crate::error::{Error, Result};
use crate::files;
use crate::kernel::filesystem::unmount;

/// The name of the directory in which a container shares its `/dev/shm`.
pub(crate) const SHARED_MEMORY: &str = "shm";

/// The directories and the cgroup that make up one node; several nodes can run on one host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Roots {
    /// The data directory, which survives a reboot (`--root`, /var/lib/skep).
    pub root: PathBuf,
    /// The runtime directory, which is lost at a reboot (`--run-root`, /run/skep).
    pub run_root: PathBuf,
    /// The absolute path of the containers' parent cgroup (`--cgroup-parent`, /skep).
    pub cgroup_parent: String,
}

impl Default for Roots {
    fn default() -> Self {
        Self {
            root: PathBuf::from("/var/lib/skep"),
            run_root: PathBuf::from("/run/skep"),
            cgroup_parent: "/skep".to_owned(),
        }
    }
}

impl Roots {
    /// The arguments that pass these roots and a container ID to a hidden command.
    pub(crate) fn helper_arguments<'a>(&'a self, container_id: &'a str) -> [&'a std::ffi::OsStr; 4] {
        [self.root.as_ref(), self.run_root.as_ref(), self.cgroup_parent.as_ref(), container_id.as_ref()]
    }

    /// Creates the data root and the run root, and checks their owner. skep trusts their contents, including what to remove or kill.
    ///
    /// # Errors
    /// One of the directories belongs to another user, or the run directory belongs to another data root.
    pub(crate) fn ensure_owned_directories(&self) -> Result<()> {
        for (directory, flag) in [(&self.root, "--root"), (&self.run_root, "--run-root")] {
            files::make_directory(directory)?;
            if !is_own(directory) {
                let directory = directory.display();
                let message = format!("{directory} belongs to another user: choose a {flag} of your own");
                return Err(Error::InvalidConfig(message));
            }
        }
        self.claim_run_root()
    }

    pub(crate) fn images(&self) -> PathBuf {
        self.root.join("images")
    }

    pub(crate) fn containers(&self) -> PathBuf {
        self.root.join("containers")
    }

    /// The CDI spec directories; later ones take precedence.
    pub fn device_directories(&self) -> [PathBuf; 3] {
        ["/etc/cdi".into(), "/var/run/cdi".into(), self.root.join("cdi")]
    }

    pub(crate) fn name_reservations_dir(&self) -> PathBuf {
        self.containers().join("names")
    }

    pub(crate) fn init_layer_dir(&self) -> PathBuf {
        self.containers().join("scaffold")
    }

    pub(crate) fn volumes(&self) -> PathBuf {
        self.root.join("volumes")
    }

    /// Volumes backed by their own mount, and the containers for which they are mounted.
    pub(crate) fn mounted_volumes_dir(&self) -> PathBuf {
        self.run_root.join("volumes")
    }

    pub(crate) fn seccomp_cache_dir(&self) -> PathBuf {
        self.run_root.join("filters")
    }

    pub(crate) fn early_attach_dir(&self) -> PathBuf {
        self.run_root.join("ahead")
    }

    /// Fallback exit states of containers whose state.json could not be written.
    pub(crate) fn fallback_exit_dir(&self) -> PathBuf {
        self.run_root.join("ended")
    }

    pub(crate) fn events(&self) -> PathBuf {
        self.run_root.join("events")
    }

    pub(crate) fn list_cache_file(&self) -> PathBuf {
        self.run_root.join("known.json")
    }

    pub(crate) fn recovered_boot_id_file(&self) -> PathBuf {
        self.run_root.join("boot_id")
    }

    pub(crate) fn recovery_plan_file(&self) -> PathBuf {
        self.run_root.join("recover.json")
    }

    /// Containers that could not be started after the reboot yet.
    pub(crate) fn pending_recovery_file(&self) -> PathBuf {
        self.run_root.join("waiting.json")
    }

    pub(crate) fn container_paths(&self, id: &str) -> ContainerPaths {
        ContainerPaths {
            directory: self.containers().join(id),
            run: self.container_run_root().join(id),
            id: id.to_owned(),
        }
    }

    pub(crate) fn container_run_root(&self) -> PathBuf {
        self.run_root.join("containers")
    }
}

/// The files of one container.
#[derive(Debug, Clone)]
pub(crate) struct ContainerPaths {
    pub(crate) directory: PathBuf,
    pub(crate) run: PathBuf,
    id: String,
}

impl ContainerPaths {
    pub(crate) fn lock_file(&self) -> PathBuf {
        self.directory.join("lock")
    }

    pub(crate) fn config_file(&self) -> PathBuf {
        self.directory.join("config.json")
    }

    /// The name of config.json once removal has started. It records whether the anonymous volumes are removed too,
    /// which a resumed removal needs to know.
    pub(crate) fn config_file_during_removal(&self, remove_volumes: bool) -> PathBuf {
        self.directory.join(if remove_volumes { "removing-volumes.json" } else { "removing.json" })
    }

    /// The file that lists the container's anonymous volumes, from before their creation until config.json records them.
    pub(crate) fn new_volumes_file(&self) -> PathBuf {
        self.directory.join("new-volumes.json")
    }

    pub(crate) fn state_file(&self) -> PathBuf {
        self.directory.join("state.json")
    }

    pub(crate) fn log(&self) -> PathBuf {
        self.directory.join(format!("{}-json.log", self.id))
    }

    /// The log file in the plain format.
    pub(crate) fn plain_log_file(&self) -> PathBuf {
        self.directory.join("container.log")
    }

    pub(crate) fn hostname(&self) -> PathBuf {
        self.directory.join("hostname")
    }

    pub(crate) fn hosts(&self) -> PathBuf {
        self.directory.join("hosts")
    }

    /// The file with the container's links on the default bridge, as of when it last left that network.
    pub(crate) fn saved_links_file(&self) -> PathBuf {
        self.directory.join("links.json")
    }

    /// The ids of containers that are linked to this one.
    pub(crate) fn reverse_links_dir(&self) -> PathBuf {
        self.directory.join("linked-from")
    }

    pub(crate) fn resolv_conf(&self) -> PathBuf {
        self.directory.join("resolv.conf")
    }

    pub(crate) fn overlay_upper_dir(&self) -> PathBuf {
        self.directory.join("upper")
    }

    pub(crate) fn overlay_work_dir(&self) -> PathBuf {
        self.directory.join("work")
    }

    pub(crate) fn launch_file(&self) -> PathBuf {
        self.run.join("launch.json")
    }

    /// Locked for the duration of a restart, which keeps the stopped container from being removed.
    pub(crate) fn restart_lock(&self) -> PathBuf {
        self.directory.join("restart.lock")
    }

    /// Whether a `restart` of this container is in progress.
    pub(crate) fn is_being_restarted(&self) -> bool {
        let path = self.restart_lock();
        if matches!(path.try_exists(), Ok(false)) {
            return false;
        }
        // A check takes the restart lock for an instant. Serialize the checks, so that one does not mistake another for a restart.
        // If that fails, the result can only err toward keeping the container.
        let _check_lock = files::FileLock::directory(&self.directory);
        files::FileLock::may_be_held(&path)
    }

    pub(crate) fn health_file(&self) -> PathBuf {
        self.run.join("health.json")
    }

    pub(crate) fn shim_socket(&self) -> PathBuf {
        self.run.join("shim.sock")
    }

    pub(crate) fn rootfs(&self) -> PathBuf {
        self.run.join("rootfs")
    }

    /// `/dev/shm` of a container that lets others share it.
    pub(crate) fn shared_memory(&self) -> PathBuf {
        self.run.join(SHARED_MEMORY)
    }

    pub(crate) fn bundle(&self) -> PathBuf {
        self.run.join("bundle")
    }

    pub(crate) fn libcontainer_state_dir(&self) -> PathBuf {
        self.run.join("state")
    }

    /// A temporary mount point for images, used in private mount namespaces.
    pub(crate) fn image_mount_point(&self) -> PathBuf {
        self.run.join("image")
    }

    /// The container's own socket of the Engine API, while it runs and mounts one.
    pub(crate) fn api_socket(&self) -> PathBuf {
        self.run.join(API_SOCKET)
    }

    /// Removes the run directory. Never descends into the mount point: anything still mounted there is the user's data.
    pub(crate) fn remove_run_directory(&self) -> Result<()> {
        files::remove_file_and_temporary(&self.launch_file())?;
        files::remove_file_and_temporary(&self.health_file())?;
        files::remove_file(&self.shim_socket())?;
        files::remove_file(&self.api_socket())?;
        files::remove_tree(&self.bundle())?;
        files::remove_tree(&self.libcontainer_state_dir())?;
        unmount(&self.shared_memory())?;
        for directory in [&self.rootfs(), &self.image_mount_point(), &self.shared_memory(), &self.run] {
            match std::fs::remove_dir(directory) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(Error::file_error("remove", directory)(error));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// The file name of [`ContainerPaths::api_socket`].
pub(crate) const API_SOCKET: &str = "api.sock";

/// Makes a cgroup path absolute. A relative path is below the root, as with Docker's `cgroupfs` driver.
///
/// # Errors
/// [`Error::InvalidConfig`] if the path escapes the hierarchy.
pub(crate) fn normalize_cgroup_parent(cgroup: &str) -> Result<String> {
    if cgroup.split('/').any(|part| part == "..") {
        let message = format!("invalid cgroup parent {cgroup}: it must not lead out of the cgroup tree");
        return Err(Error::InvalidConfig(message));
    }
    Ok(format!("/{}", cgroup.trim_matches('/')))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn cgroup_parent_becomes_an_absolute_path_and_cannot_escape_the_root() {
        for (written, path) in [("own.slice", "/own.slice"), ("a/b/", "/a/b"), ("/skep", "/skep"), ("/", "/")] {
            assert_eq!(normalize_cgroup_parent(written).unwrap(), path);
        }
        let refusal = normalize_cgroup_parent("a/../../b").unwrap_err().to_string();
        assert!(refusal.contains("a/../../b: it must not lead out"), "{refusal}");
    }

    #[test]
    fn state_directories_owned_by_another_user_are_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let path_of = |name: &str| directory.path().join(name);
        let roots = Roots { root: path_of("root"), run_root: path_of("run"), ..Roots::default() };
        roots.ensure_owned_directories().unwrap();
        roots.ensure_owned_directories().unwrap();
        for (foreign_dir, flag) in [(&roots.run_root, "--run-root"), (&roots.root, "--root")] {
            std::os::unix::fs::chown(foreign_dir, Some(1000), None).unwrap();
            let refusal = roots.ensure_owned_directories().unwrap_err().to_string();
            assert!(refusal.ends_with(&format!("another user: choose a {flag} of your own")), "{refusal}");
        }
    }

    #[test]
    fn concurrent_restart_checks_do_not_mistake_each_other_for_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let paths = ContainerPaths { directory: directory.path().to_owned(), run: PathBuf::new(), id: "c".to_owned() };
        let restart_lock = files::FileLock::shared(&paths.restart_lock()).unwrap();
        assert!(paths.is_being_restarted());
        drop(restart_lock);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| assert!((0..5000).all(|_| !paths.is_being_restarted())));
            }
        });
    }

    #[test]
    fn run_directory_is_removed_despite_leftover_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let run = directory.path().join("run");
        let paths = ContainerPaths { directory: directory.path().join("container"), run, id: "c".to_owned() };
        std::fs::create_dir(&paths.run).unwrap();
        std::fs::write(paths.launch_file(), "{}").unwrap();
        std::fs::write(paths.run.join(".launch.json.tmp"), "{").unwrap();
        paths.remove_run_directory().unwrap();
        assert!(!paths.run.exists());
    }
}
