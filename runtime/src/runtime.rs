//! `Runtime`, the entry point of this crate: opens a node's state and looks up containers by name or ID.
//!
//! Used by `cli` and by the swarm executor. Every method blocks and may be called from many processes at once; methods that change a
//! container hold its lock.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use skep_common::files::Cache;
use skep_common::names;
use skep_image::{ImageId, ImageStore, ImageUser};
use skep_net::{Backend, Net, NetPaths};

use crate::cdi::Devices;
use crate::error::{Error, Result};
use crate::error_chain::DisplayChain;
use crate::files::{self, FileLock};
use crate::kernel::cgroup::{self, Hierarchy};
use crate::records::config::{ContainerRecord, MountPoint, MountType};
use crate::records::docker_settings::address_pools;
use crate::records::list::CachedContainer;
use crate::records::roots::{ContainerPaths, Roots, normalize_cgroup_parent};
use crate::records::state::ContainerState;
use crate::records::volumes::Volumes;

/// How long a command waits for another one that changes the same container.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// The containers of one node.
#[derive(Debug, Clone)]
pub struct Runtime {
    roots: Roots,
    images: ImageStore,
    net: Net,
    pub(crate) cache: Arc<RuntimeCache>,
}

/// This process's cache of the containers and of host facts.
#[derive(Debug, Default)]
pub(crate) struct RuntimeCache {
    pub(crate) containers: Cache<CachedContainer>,
    ids: Cache<Vec<String>>,
    run_ids: Cache<Vec<String>>,
    hierarchies: OnceLock<Vec<Hierarchy>>,
}

impl RuntimeCache {
    /// The host's cgroup hierarchies. Cached because they come from mountinfo, which grows with the number of
    /// containers.
    pub(crate) fn cgroup_hierarchies(&self) -> Result<Vec<Hierarchy>> {
        if let Some(cached_hierarchies) = self.hierarchies.get() {
            return Ok(cached_hierarchies.clone());
        }
        let discovered_hierarchies = cgroup::discover_hierarchies()?;
        if discovered_hierarchies.is_empty() {
            // Do not cache an empty result: a rootless user may get cgroups later.
            return Ok(discovered_hierarchies);
        }
        Ok(self.hierarchies.get_or_init(|| discovered_hierarchies).clone())
    }
}

impl Runtime {
    /// Opens a node's state, creating directories as needed. After a reboot, starts the containers whose restart policy
    /// requires it.
    ///
    /// # Errors
    /// A directory cannot be created, or belongs to another user.
    pub fn open(roots: Roots) -> Result<Self> {
        let runtime = Self::open_existing(roots)?;
        for (name, error) in runtime.restart_containers_after_reboot()? {
            tracing::warn!(container.name = %name, error = %DisplayChain(&error), "cannot start the container after a reboot");
        }
        Ok(runtime)
    }

    /// Opens a node's state without starting anything.
    pub(crate) fn open_existing(roots: Roots) -> Result<Self> {
        let to_absolute = |path: &PathBuf| std::path::absolute(path).map_err(Error::file_error("find", path));
        let roots = Roots {
            root: to_absolute(&roots.root)?,
            run_root: to_absolute(&roots.run_root)?,
            cgroup_parent: normalize_cgroup_parent(&roots.cgroup_parent)?,
        };
        roots.ensure_owned_directories()?;
        for directory in
            [&roots.containers(), &roots.name_reservations_dir(), &roots.volumes(), &roots.container_run_root()]
        {
            files::make_directory(directory)?;
        }
        let images = ImageStore::open(&roots.images())?;
        let net = Net::open(NetPaths::new(&roots.root, &roots.run_root))?.with_address_pools(address_pools());
        Ok(Self { roots, images, net, cache: Arc::default() })
    }

    /// Forces this load balancer for swarm services; `None` picks the best that the kernel supports.
    #[must_use]
    pub fn with_load_balancer(mut self, backend: Option<Backend>) -> Self {
        self.net = self.net.with_load_balancer(backend);
        self
    }

    /// The node's state directories.
    pub fn roots(&self) -> &Roots {
        &self.roots
    }

    /// The node's image store.
    pub fn images(&self) -> &ImageStore {
        &self.images
    }

    /// The node's networks.
    pub fn net(&self) -> &Net {
        &self.net
    }

    /// The host's CDI devices, re-read on every call.
    pub fn devices(&self) -> Devices {
        Devices::load(&self.roots.device_directories())
    }

    /// The node's volumes.
    pub fn volumes(&self) -> Volumes {
        Volumes::new(self.clone())
    }

    /// The ID of the container with this name, ID or unique ID prefix.
    ///
    /// # Errors
    /// [`Error::NoSuchContainer`] if no container matches, [`Error::AmbiguousId`] if the ID prefix matches several.
    pub fn resolve(&self, name_or_id: &str) -> Result<String> {
        let reference = name_or_id.strip_prefix('/').unwrap_or(name_or_id);
        let not_found_error = || Error::NoSuchContainer(name_or_id.to_owned());
        if reference.is_empty() || reference.contains('/') {
            return Err(not_found_error());
        }
        if names::is_id(reference) && self.container_paths(reference).config_file().exists() {
            return Ok(reference.to_owned());
        }
        if let Some(id) = self.container_id_by_name(reference) {
            return Ok(id);
        }
        if names::is_id(reference) || !reference.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(not_found_error());
        }
        let ids = self.all_container_ids()?;
        let mut matching_ids = ids.iter().filter(|id| id.starts_with(reference));
        match (matching_ids.next(), matching_ids.next()) {
            (Some(id), None) => Ok(id.clone()),
            (Some(_), Some(_)) => Err(Error::AmbiguousId(name_or_id.to_owned())),
            (None, _) => Err(not_found_error()),
        }
    }

    /// A container's stored record, after crash recovery.
    ///
    /// # Errors
    /// [`Error::NoSuchContainer`] if no container matches, [`Error::AmbiguousId`] if the ID prefix matches several.
    pub fn record(&self, name_or_id: &str) -> Result<(ContainerRecord, ContainerState)> {
        let id = self.resolve(name_or_id)?;
        if let Err(error) = self.repair_container(&id) {
            if !matches!(&error, Error::File { source, .. } if source.kind() == std::io::ErrorKind::ReadOnlyFilesystem)
            {
                return Err(error);
            }
            // On a read-only file system, crash recovery may keep failing, but the agent still has to learn that its task has exited.
            let record_and_state = self
                .load_record_and_state(&id)?
                .map(|(record, state)| (record, self.state_after_failed_repair(&id, state)));
            return record_and_state.filter(|(_, state)| !state.status.is_active()).ok_or(error);
        }
        match self.load_record_and_state(&id)? {
            Some(record_and_state) => Ok(record_and_state),
            None => Err(Error::NoSuchContainer(name_or_id.to_owned())),
        }
    }

    /// The label value and ID of each container that was given this label. Image labels are ignored.
    ///
    /// # Errors
    /// The containers cannot be read.
    pub fn containers_with_label(&self, label: &str) -> Result<Vec<(String, String)>> {
        let label_value_and_id = |mut record: ContainerRecord| Some((record.config.labels.remove(label)?, record.id));
        Ok(self.load_all_records()?.into_iter().filter_map(label_value_and_id).collect())
    }

    /// The containers that were created from an image or mount it, as needed by [`ImageStore::remove`].
    pub fn image_users(&self, image: &ImageId) -> Vec<ImageUser> {
        let image = image.to_string();
        let mounts_image =
            |mount_point: &MountPoint| matches!(&mount_point.kind, MountType::Image { id, .. } if *id == image);
        let uses_image = |record: &ContainerRecord| record.image_id == image || record.mounts.iter().any(mounts_image);
        let records = self.load_all_records().unwrap_or_default().into_iter().filter(uses_image);
        records
            .map(|record| {
                let state = self.load_container_state(&record.id).ok().flatten().unwrap_or_default();
                ImageUser { container: record.id, running: state.status.is_active() }
            })
            .collect()
    }

    pub(crate) fn container_paths(&self, id: &str) -> ContainerPaths {
        self.roots.container_paths(id)
    }

    /// The IDs of all containers, including partially created ones.
    pub(crate) fn all_container_ids(&self) -> Result<Arc<Vec<String>>> {
        self.cache.ids.get(&self.roots.containers(), list_container_ids_in)
    }

    /// The sorted IDs of the containers that have an entry in the run root.
    pub(crate) fn run_root_container_ids(&self) -> Result<Arc<Vec<String>>> {
        self.cache.run_ids.get(&self.roots.container_run_root(), list_container_ids_in)
    }

    /// The records of all containers, skipping corrupt and partially created ones.
    pub(crate) fn load_all_records(&self) -> Result<Vec<ContainerRecord>> {
        let mut records = Vec::new();
        for id in self.all_container_ids()?.iter() {
            match files::load_json(&self.container_paths(id).config_file()) {
                Ok(container_record) => records.extend(container_record),
                Err(error) => {
                    tracing::warn!(container.id = %id, %error, "skipping a container whose record cannot be read")
                }
            }
        }
        Ok(records)
    }

    /// The record and state as stored on disk; `None` if the container is removed or only partially created.
    pub(crate) fn load_record_and_state(&self, id: &str) -> Result<Option<(ContainerRecord, ContainerState)>> {
        let Some(record) = files::load_json(&self.container_paths(id).config_file())? else { return Ok(None) };
        Ok(Some((record, self.load_container_state(id)?.unwrap_or_default())))
    }

    pub(crate) fn load_container_state(&self, id: &str) -> Result<Option<ContainerState>> {
        let state = files::load_json::<ContainerState>(&self.container_paths(id).state_file())?;
        Ok(state.map(|state| self.add_latest_health_results(id, state)))
    }

    /// Adds the latest health probe results, which are only kept in the run root: there are too many to write each to
    /// disk.
    pub(crate) fn add_latest_health_results(&self, id: &str, state: ContainerState) -> ContainerState {
        let latest_health = if state.health.is_some() {
            files::load_json(&self.container_paths(id).health_file()).unwrap_or_default()
        } else {
            None
        };
        ContainerState { health: latest_health.or(state.health), ..state }
    }

    /// Takes the lock that is needed to change the container.
    pub(crate) fn lock_container(&self, id: &str) -> Result<FileLock> {
        let path = self.container_paths(id).lock_file();
        match FileLock::existing_within(&path, LOCK_TIMEOUT) {
            Ok(Some(lock)) => Ok(lock),
            Ok(None) => Err(Error::Busy(id.to_owned())),
            Err(error) if error.is_not_found() => Err(Error::NoSuchContainer(id.to_owned())),
            Err(error) => Err(error.into()),
        }
    }

    /// The container that has this name, if it exists (or is being created).
    pub(crate) fn container_id_by_name(&self, name: &str) -> Option<String> {
        self.name_reservation_holder(name).filter(|id| self.is_current_name(id, name))
    }

    /// The container that a name is reserved for, if it exists (or is being created).
    fn name_reservation_holder(&self, name: &str) -> Option<String> {
        let target = fs::read_link(self.roots.name_reservations_dir().join(name)).ok()?;
        let id = target.to_str().filter(|id| names::is_id(id))?;
        self.container_paths(id).directory.is_dir().then(|| id.to_owned())
    }

    /// Whether this is the container's current name; true if its record cannot be read.
    fn is_current_name(&self, id: &str, name: &str) -> bool {
        match files::load_json::<ContainerRecord>(&self.container_paths(id).config_file()) {
            Ok(Some(record)) => record.name == name,
            Ok(None) | Err(_) => true,
        }
    }

    /// Reserves a name, taking it over if its container no longer exists.
    ///
    /// # Errors
    /// [`Error::NameConflict`] if another container has the name, [`Error::InvalidName`] if the name is invalid.
    pub(crate) fn reserve_name(&self, name: &str, id: &str) -> Result<()> {
        if !names::is_object_name(name) {
            return Err(Error::InvalidName(name.to_owned()));
        }
        // The process that was creating or removing the container with this name may have been killed. Recover that container before taking
        // the lock, which recovery needs to release the name.
        if let Some(holder_id) = self
            .name_reservation_holder(name)
            .filter(|holder_id| !self.container_paths(holder_id).config_file().exists())
        {
            self.repair_container(&holder_id)?;
        }
        let _lock = FileLock::exclusive(&self.roots.name_reservations_dir().join(".lock"))?;
        let path = self.roots.name_reservations_dir().join(name);
        if let Some(owner_id) = self.name_reservation_holder(name).filter(|owner_id| owner_id != id) {
            // Take over the container name if its reservation was left behind by a killed `rename`. That is the case if the reserving
            // container has a different name and is not locked, since a rename in progress holds the container's lock.
            let is_stale = !self.is_current_name(&owner_id, name)
                && FileLock::attempt_existing(&self.container_paths(&owner_id).lock_file())?.is_some();
            if !is_stale {
                return Err(Error::NameConflict { name: name.to_owned(), id: owner_id });
            }
        }
        files::remove_file(&path)?;
        symlink(id, &path).map_err(Error::file_error("reserve name", &path))
    }

    /// Releases a name, if this container holds it.
    pub(crate) fn release_name(&self, name: &str, container_id: &str) -> Result<()> {
        let _lock = FileLock::exclusive(&self.roots.name_reservations_dir().join(".lock"))?;
        let path = self.roots.name_reservations_dir().join(name);
        if fs::read_link(&path).is_ok_and(|target| target.as_os_str() == container_id) {
            files::remove_file(&path)?;
        }
        Ok(())
    }
}

/// The names of a directory's entries that are container IDs, sorted.
fn list_container_ids_in(directory: &Path) -> Result<Vec<String>> {
    let mut container_ids = Vec::new();
    for entry in fs::read_dir(directory).map_err(Error::file_error("read", directory))? {
        let name = entry.map_err(Error::file_error("read", directory))?.file_name();
        container_ids.extend(name.to_str().filter(|name| names::is_id(name)).map(str::to_owned));
    }
    container_ids.sort();
    Ok(container_ids)
}
