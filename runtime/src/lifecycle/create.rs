//! `create`: validates a container's configuration and writes the container to disk.
//!
//! The order ensures that the next command can clean up after a kill at any point: directory and lock → name → new-volumes.json → volumes →
//! state.json → config.json. An unlocked directory without config.json is an incomplete container.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use skep_common::mount_point;
use skep_image::{Image, ImageConfig, Lease};

use crate::cdi::DeviceRequest;
use crate::docker_paths;
use crate::error::{Error, Result};
use crate::files::{self, Durability, FileLock};
use crate::kernel::quota;
use crate::lifecycle::user_namespace::UsernsMode;
use crate::lifecycle::{copy_up, hosts, network};
use crate::logs::settings;
use crate::records::config::{self, ContainerConfig, ContainerRecord, MountPoint, MountSpec, MountType, NetworkMode};
use crate::records::name_generator::generate_name;
use crate::records::resolve;
use crate::records::roots::{ContainerPaths, Roots, normalize_cgroup_parent};
use crate::records::state::ContainerState;
use crate::records::volume_options::{VolumeMountSource, check_subpath};
use crate::runtime::Runtime;

/// Maximum number of volumes that an image can declare. Creating them blocks other volume operations, and they appear
/// in every listing.
const IMAGE_VOLUMES_MAX: usize = 256;

/// A newly created container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Created {
    /// The container's ID: 64 hexadecimal digits.
    pub id: String,
    /// The container's name.
    pub name: String,
}

impl Runtime {
    /// Creates a container from a local image, ready to be started.
    ///
    /// # Errors
    /// [`Error::Image`] if there is no such image (pull it first), [`Error::NameConflict`] if the name is taken, or another error if the
    /// configuration is invalid. A failure leaves nothing behind.
    pub fn create(&self, config: &ContainerConfig) -> Result<Created> {
        self.create_container(config, false)
    }

    /// As [`Self::create`], for a caller that starts the container next. The start syncs to disk for both: a power cut
    /// in between leaves no container, or one recorded as exited.
    ///
    /// # Errors
    /// Same errors as [`Self::create`].
    pub fn create_for_start(&self, config: &ContainerConfig) -> Result<Created> {
        self.create_container(config, true)
    }

    fn create_container(&self, config: &ContainerConfig, will_start: bool) -> Result<Created> {
        let mut config = config.clone();
        network::normalise_network_mode(&mut config);
        crate::records::docker_settings::apply_to_container(&mut config)?;
        // The cgroup parent is fixed at creation, whatever later commands are configured with.
        let parent = config.cgroup_parent.as_ref().unwrap_or(&self.roots().cgroup_parent);
        config.cgroup_parent = Some(normalize_cgroup_parent(parent)?);
        let leased = config.build_step.is_none().then(|| self.images().resolve_pinned(&config.image)).transpose()?;
        let image = leased.as_ref().map(|(image, _lease)| image);
        let mut resolved_config = config.merged_with(image.map_or(&ImageConfig::default(), |image| &image.config))?;
        validate_container_config(&config)?;
        self.resolve_namespace_owners(&mut config);
        config.endpoints.iter_mut().for_each(|endpoint| self.record_provisional_network_name(endpoint));
        resolved_config.own_ids = self.inherited_id_range(&config)?;
        let id = match config.id.take() {
            Some(id) if skep_common::names::is_id(&id) && !self.container_paths(&id).directory.exists() => id,
            Some(id) => return Err(Error::InvalidConfig(format!("container id {id} cannot be used"))),
            None => skep_common::names::random_id(),
        };
        self.resolve_links(&mut config)?;
        let paths = self.container_paths(&id);
        let lock = create_and_lock_directory(&paths)?;
        let result = self.reserve_or_generate_name(config.name.clone().as_deref(), &id).and_then(|name| {
            let record = ContainerRecord {
                version: config::VERSION,
                id: id.clone(),
                name: name.clone(),
                created: crate::kernel::process::now(),
                image_id: image.map(|image| image.id.to_string()).unwrap_or_default(),
                config,
                resolved: resolved_config,
                mounts: Vec::new(),
            };
            self.create_mounts_and_record(record, image, will_start).map(|()| name)
        });
        match result {
            Ok(name) => {
                tracing::info!(container.id = %id, container.name = %name, "created");
                Ok(Created { id, name })
            }
            Err(error) => {
                self.remove_incomplete_container(&id).ok();
                drop(lock);
                Err(error)
            }
        }
    }

    fn reserve_or_generate_name(&self, requested_name: Option<&str>, id: &str) -> Result<String> {
        if let Some(name) = requested_name.filter(|name| !name.is_empty()) {
            let name = name.strip_prefix('/').unwrap_or(name);
            return self.reserve_name(name, id).map(|()| name.to_owned());
        }
        for attempt in 0.. {
            let name = generate_name(attempt);
            match self.reserve_name(&name, id) {
                Err(Error::NameConflict { .. }) if attempt < 20 => {}
                reserve_result => return reserve_result.map(|()| name),
            }
        }
        Err(Error::InvalidName(String::new()))
    }

    fn create_mounts_and_record(&self, record: ContainerRecord, image: Option<&Image>, will_start: bool) -> Result<()> {
        let mut mount_points = self.requested_mounts(&record.config)?;
        // A build step has no volumes.
        let Some(image) = image else {
            return self.write_new_container(ContainerRecord { mounts: mount_points, ..record }, will_start);
        };
        add_image_volumes(&image.config, &mut mount_points)?;
        self.mount_owned_volumes(&record, image, &mut mount_points)?;
        // Take leases that keep the container's mounted images from being deleted. They are needed until the container's configuration is
        // stored, which then marks those images as in use.
        let _image_leases = mount_points
            .iter_mut()
            .map(|mount_point| self.lease_mounted_image(mount_point))
            .collect::<Result<Vec<_>>>()?;
        // Populate these volumes before taking the global volume lock, because a volume's remote server may be slow.
        mount_points
            .iter()
            .try_for_each(|mount_point| self.populate_volume_with_own_mount(mount_point, image, &record.id))?;
        // Hold the lock until the record is written; from then on it marks the volumes as in use.
        let _volume_lock =
            match mount_points.iter().any(|mount_point| matches!(mount_point.kind, MountType::Volume { .. })) {
                true => Some(self.volumes().lock()?),
                false => None,
            };
        let anonymous_volumes: Vec<String> = mount_points.iter_mut().filter_map(name_anonymous_volume).collect();
        let new_volumes_path = self.container_paths(&record.id).new_volumes_file();
        if !anonymous_volumes.is_empty() {
            files::store_json_without_sync(&new_volumes_path, &anonymous_volumes)?;
        }
        let create_result = mount_points
            .iter_mut()
            .try_for_each(|mount_point| self.prepare_mount_source(mount_point, image))
            .and_then(|()| self.write_new_container(ContainerRecord { mounts: mount_points, ..record }, will_start));
        if create_result.is_ok() && !anonymous_volumes.is_empty() {
            // Failing to remove the list of new volumes is harmless, because the list is ignored once the container's record exists.
            files::remove_file(&new_volumes_path).ok();
        }
        create_result
    }

    /// Writes a container to disk; it exists only after the last step.
    fn write_new_container(&self, mut record: ContainerRecord, will_start: bool) -> Result<()> {
        let paths = self.container_paths(&record.id);
        files::make_directory(&paths.overlay_upper_dir())?;
        files::make_directory(&paths.overlay_work_dir())?;
        fs::set_permissions(
            paths.overlay_upper_dir(),
            <fs::Permissions as std::os::unix::fs::PermissionsExt>::from_mode(0o755),
        )
        .map_err(Error::file_error("change mode of", paths.overlay_upper_dir()))?;
        if let Some(bytes) = resolve::storage_size_limit(&record.config.storage_opt)? {
            quota::set_size_quota(
                &record.id,
                &paths.directory,
                &[paths.overlay_upper_dir(), paths.overlay_work_dir()],
                bytes,
            )?;
        }
        // Hold the lock until the record is written; from then on it marks the ID range as in use.
        let _id_range_lock = self.allocate_id_range(&mut record)?;
        let (state_durability, record_durability) = match record.config.auto_remove || will_start {
            // After a power cut, recovery only needs to know that the container is auto-removed or was being started.
            true => (Durability::Volatile, Durability::Whole),
            // The state file needs no directory sync of its own. The config file is written afterwards in the same directory, and its
            // durable write syncs that directory.
            false => (Durability::Whole, Durability::Durable),
        };
        let state = ContainerState { version: config::VERSION, ..ContainerState::default() };
        state.store(&paths, state_durability)?;
        skep_common::files::store(&paths.config_file(), &record, record_durability)?;
        self.journal().record_container_event(&record, "create", &[]);
        Ok(())
    }

    /// The requested mounts plus those from `--volumes-from`, among which the last one wins. Mounts from `--volumes-from` replace anonymous
    /// volumes, just as they replace the volumes that an image declares.
    fn requested_mounts(&self, config: &ContainerConfig) -> Result<Vec<MountPoint>> {
        let mut mount_points = Vec::new();
        for MountSpec { kind, target, read_only } in &config.mounts {
            let target = mount_point::target(target).ok_or_else(|| {
                Error::InvalidConfig(format!("invalid mount path: {target:?} mount path must be absolute"))
            })?;
            if has_mount_at_target(&mount_points, &target) {
                return Err(Error::InvalidConfig(format!("Duplicate mount point: {target}")));
            }
            let is_anonymous = matches!(kind, MountType::Volume { name, .. } if name.is_empty());
            mount_points.push(MountPoint {
                kind: kind.clone(),
                target,
                read_only: *read_only,
                anonymous: is_anonymous,
            });
        }
        let explicit_targets: BTreeSet<String> = mount_points
            .iter()
            .filter(|mount_point| !mount_point.anonymous)
            .map(|mount_point| mount_point.target.clone())
            .collect();
        for text in &config.volumes_from {
            let (container, mode) = text.split_once(':').unwrap_or((text, ""));
            let (record, _) = self.record(container)?;
            for mut mount_point in record.mounts {
                if matches!(mount_point.kind, MountType::Tmpfs { .. }) || explicit_targets.contains(&mount_point.target)
                {
                    continue;
                }
                mount_points.retain(|other_mount| other_mount.target != mount_point.target);
                mount_point.read_only |= mode == "ro";
                mount_point.anonymous = false;
                mount_points.push(mount_point);
            }
        }
        Ok(mount_points)
    }

    /// Resolves the image of an image mount and takes a lease on it.
    fn lease_mounted_image(&self, mount_point: &mut MountPoint) -> Result<Option<Lease>> {
        let MountType::Image { source, id, .. } = &mut mount_point.kind else { return Ok(None) };
        let (image, image_lease) = self.images().resolve_pinned(if id.is_empty() { source } else { id })?;
        *id = image.id.to_string();
        mount_point.read_only = true;
        Ok(Some(image_lease))
    }

    /// Fills a volume backed by its own mount from the image. A tmpfs volume is skipped: it would lose the files at
    /// once.
    fn populate_volume_with_own_mount(&self, mount_point: &MountPoint, image: &Image, id: &str) -> Result<()> {
        let MountType::Volume { name, no_copy: false, options, subpath, .. } = &mount_point.kind else { return Ok(()) };
        let source = match self.volumes().get(name) {
            Ok(volume) => VolumeMountSource::from_options(&volume.options)?,
            Err(Error::NoSuchVolume(_)) => VolumeMountSource::from_options(options)?,
            Err(error) => return Err(error),
        };
        match source.filter(|source| !source.is_memory_backed()) {
            Some(source) => copy_up::populate_mounted_volume(
                image,
                &mount_point.target,
                &source,
                subpath,
                &self.container_paths(id).directory,
            ),
            None => Ok(()),
        }
    }

    /// Creates a mount's source: the volume or the host directory.
    fn prepare_mount_source(&self, mount_point: &mut MountPoint, image: &Image) -> Result<()> {
        match &mut mount_point.kind {
            MountType::Volume { name, no_copy, labels, options, subpath } => {
                let (volume, was_created) =
                    self.volumes().get_or_create_volume(name, labels, options, mount_point.anonymous)?;
                if *no_copy || VolumeMountSource::from_options(&volume.options)?.is_some() {
                    return Ok(());
                }
                if !subpath.is_empty() {
                    return copy_up::populate_volume_subpath(image, &mount_point.target, &volume.mountpoint, subpath);
                }
                let is_empty = fs::read_dir(&volume.mountpoint).is_ok_and(|mut entries| entries.next().is_none());
                if is_empty {
                    let is_mounted = !was_created && !self.volumes().containers_using_volume(name)?.is_empty();
                    copy_up::populate_volume_from_image(image, &mount_point.target, &volume.mountpoint, is_mounted)?;
                }
            }
            MountType::Bind { source, create_source, .. } => {
                if !source.is_absolute() {
                    let message = format!("invalid mount path: '{}' mount path must be absolute", source.display());
                    return Err(Error::InvalidConfig(message));
                }
                ensure_bind_source(self.roots(), source, mount_point.read_only, *create_source)?;
            }
            MountType::Image { .. } | MountType::Tmpfs { .. } => {}
        }
        Ok(())
    }
}

/// Generates and returns a name for an anonymous volume.
fn name_anonymous_volume(point: &mut MountPoint) -> Option<String> {
    match &mut point.kind {
        MountType::Volume { name, .. } if name.is_empty() => {
            *name = skep_common::names::random_id();
            Some(name.clone())
        }
        _ => None,
    }
}

/// Adds the volumes that an image declares, unless their targets already have a mount.
fn add_image_volumes(image: &ImageConfig, mount_points: &mut Vec<MountPoint>) -> Result<()> {
    if image.volumes.len() > IMAGE_VOLUMES_MAX {
        return Err(Error::InvalidConfig(format!(
            "the image declares {} volumes, but the limit is {IMAGE_VOLUMES_MAX}: rebuild it with fewer",
            image.volumes.len()
        )));
    }
    for target in image.volumes.iter().filter_map(|target| mount_point::target(target)) {
        if !has_mount_at_target(mount_points, &target) {
            let kind = MountType::Volume {
                name: String::new(),
                no_copy: false,
                labels: BTreeMap::new(),
                options: BTreeMap::new(),
                subpath: String::new(),
            };
            mount_points.push(MountPoint { kind, target, read_only: false, anonymous: true });
        }
    }
    Ok(())
}

/// Ensures that the bind sources exist on the host. Runs at every start, because sources on a tmpfs vanish at reboot.
pub(crate) fn ensure_bind_sources(roots: &Roots, mounts: &[MountPoint]) -> Result<()> {
    mounts.iter().try_for_each(|mount_point| match &mount_point.kind {
        MountType::Bind { source, create_source, .. } => {
            ensure_bind_source(roots, source, mount_point.read_only, *create_source)
        }
        MountType::Volume { .. } | MountType::Image { .. } | MountType::Tmpfs { .. } => Ok(()),
    })
}

fn ensure_bind_source(roots: &Roots, source: &Path, read_only: bool, create_if_missing: bool) -> Result<()> {
    if roots.resolve_bind_source(source, read_only) != docker_paths::Source::Host {
        return Ok(());
    }
    // A directory at a socket's path would keep its server from starting.
    let is_socket = source.extension().is_some_and(|extension| extension == "sock" || extension == "socket");
    match fs::metadata(source) {
        Ok(_) => Ok(()),
        Err(_) if create_if_missing && !is_socket && !source.is_symlink() => {
            files::make_world_readable_directory(source)
        }
        Err(_) => Err(Error::BindSourceMissing(source.to_owned())),
    }
}

/// Validates a mount, independently of the host.
fn check_mount(mount: &MountSpec) -> Result<()> {
    match &mount.kind {
        MountType::Volume { name, options, subpath, .. } => {
            VolumeMountSource::from_options(options)?;
            check_subpath(name, subpath)
        }
        MountType::Image { source, subpath, .. } => check_subpath(source, subpath),
        MountType::Bind { .. } | MountType::Tmpfs { .. } => Ok(()),
    }
}

/// Creates a container's directory and takes its lock.
fn create_and_lock_directory(paths: &ContainerPaths) -> Result<FileLock> {
    paths.directory.parent().into_iter().for_each(crate::kernel::filesystem::enable_ext4_directory_spreading);
    loop {
        files::make_directory(&paths.directory)?;
        match FileLock::exclusive(&paths.lock_file()) {
            Ok(lock) => return Ok(lock),
            // A concurrent cleanup removed the directory as half-created.
            Err(error) if error.is_not_found() => {}
            Err(error) => return Err(error.into()),
        }
    }
}

impl ContainerConfig {
    /// The settings that result from this configuration and an image's.
    ///
    /// # Errors
    /// Same errors as [`Runtime::create`].
    pub fn merged_with(&self, image: &ImageConfig) -> Result<config::ResolvedConfig> {
        resolve::merge_with_image_config(self, image)
    }

    /// Rejects a configuration that is invalid on every host and for every image.
    ///
    /// # Errors
    /// Same errors as [`Runtime::create`].
    pub fn check(&self) -> Result<()> {
        let mut sample_config = Self { entrypoint: Some(vec!["program".to_owned()]), ..self.clone() };
        // Do not validate the CPU limit against this host's CPU count, because the container may run on a host with more CPUs.
        sample_config.limits.nano_cpus = None;
        resolve::merge_with_image_config(&sample_config, &ImageConfig::default())?;
        validate_container_config(&sample_config)
    }
}

/// Validates the parts of a container's configuration that do not depend on the host.
fn validate_container_config(config: &ContainerConfig) -> Result<()> {
    let config_error = |message: String| Err(Error::InvalidConfig(message));
    resolve::parse_security_options(config)?;
    resolve::build_main_process(config, &config::ResolvedConfig::default(), "")?;
    settings::validate_log_config(config)?;
    resolve::resolve_resource_limits(&config.limits, &config.device_rules, skep_common::procfs::processor_count())?;
    config.device_requests.iter().try_for_each(DeviceRequest::validate)?;
    config.mounts.iter().try_for_each(check_mount)?;
    resolve::storage_size_limit(&config.storage_opt)?;
    UsernsMode::parse(&config.userns_mode)?;
    if config.auto_remove && config.restart != config::RestartPolicy::No {
        return config_error("can't create 'AutoRemove' container with restart policy".to_owned());
    }
    if let Some(hostname) = &config.hostname
        && (hostname.len() > 64 || hostname.is_empty() || hostname.contains(|c: char| c.is_whitespace() || c == '/'))
    {
        return config_error(format!("invalid hostname format: {hostname}"));
    }
    if let Some(directory) = &config.working_dir
        && !directory.is_empty()
        && !directory.starts_with('/')
    {
        return config_error(format!(
            "the working directory '{directory}' is invalid, it needs to be an absolute path"
        ));
    }
    if let Some(line) = config.extra_hosts.iter().find(|line| hosts::parse_extra_host(line).is_none()) {
        return config_error(format!("invalid IP address in add-host: {line:?}"));
    }
    if let Some(variable) = config
        .env
        .iter()
        .find(|env_entry| env_entry.starts_with('=') || env_entry.is_empty() || env_entry.contains('\0'))
    {
        return config_error(format!("invalid environment variable: {}", variable.replace('\0', "\\0")));
    }
    let without_network = !matches!(config.network, NetworkMode::Endpoints);
    if matches!(config.network, NetworkMode::Container(_)) && (!config.ports.is_empty() || config.publish_all) {
        return config_error("conflicting options: port publishing and the container type network mode".to_owned());
    }
    if without_network && !config.endpoints.is_empty() {
        return config_error(
            "conflicting options: cannot connect to networks in the host, none or container network mode".to_owned(),
        );
    }
    Ok(())
}

fn has_mount_at_target(mount_points: &[MountPoint], target: &str) -> bool {
    mount_points.iter().any(|mount_point| mount_point.target == target)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn image_volumes_are_deduplicated_and_limited_in_number() {
        let image = |volumes: Vec<String>| ImageConfig { volumes, ..ImageConfig::default() };
        let mut points = Vec::new();
        add_image_volumes(&image(["/a", "/a/", "relative", "/b"].map(str::to_owned).to_vec()), &mut points).unwrap();
        add_image_volumes(&image(vec!["/b".to_owned(), "/c".to_owned()]), &mut points).unwrap();
        assert_eq!(points.iter().map(|point| point.target.as_str()).collect::<Vec<_>>(), ["/a", "/b", "/c"]);
        let many = image((0..20_000).map(|number| format!("/{number}")).collect());
        let refused = add_image_volumes(&many, &mut points).unwrap_err().to_string();
        assert!(refused.contains("declares 20000 volumes") && points.len() == 3, "{refused}");
    }
}
