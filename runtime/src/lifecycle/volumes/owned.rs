//! Anonymous volumes that belong to a replica or a Compose service, and so outlive its containers.
//!
//! A container with a [`volume_owner`](crate::config::ContainerConfig::volume_owner) mounts the owner's volume wherever it would get a new
//! anonymous one. At its start, its image's files replace those of the earlier image. A replica's volume has a name that the swarm's
//! leader can derive. A Compose service's volume keeps its generated name, which Docker Compose knows, and has labels instead.

use std::collections::BTreeMap;
use std::path::Path;

use skep_common::mount_point::same_place;
use skep_common::names::image_volume_name;
use skep_image::Image;

use super::shipped::Shipped;
use crate::error::{Error, Result};
use crate::files;
use crate::records::config::{ContainerRecord, MountPoint, MountType};
use crate::records::volumes::{Volume, Volumes};
use crate::runtime::Runtime;

const OWNER_LABEL: &str = "skep.volume.owner";
const TARGET_LABEL: &str = "skep.volume.target";
/// Marks a volume that a container has mounted by its generated name. The user may have created it.
const ADOPTED_LABEL: &str = "skep.volume.adopted";

/// A volume of a container that no mount names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageVolume {
    /// The path in the container.
    pub target: String,
    /// Whether it is the owner's volume, and not the container's alone.
    pub is_owned: bool,
}

impl Volume {
    /// The Compose service that this anonymous volume belongs to.
    pub fn owner(&self) -> Option<&str> {
        self.labels.get(OWNER_LABEL).map(String::as_str).filter(|owner| self.anonymous && !owner.is_empty())
    }

    fn belongs_to(&self, owner: &str, target: &str) -> bool {
        self.name == image_volume_name(owner, target)
            || self.owner() == Some(owner) && self.labels.get(TARGET_LABEL).is_some_and(|it| it == target)
    }
}

/// The name of a writable mount's volume, unless its files are stored elsewhere.
pub(super) fn plain_volume_name(mount: &MountPoint) -> Option<&str> {
    match &mount.kind {
        MountType::Volume { name, options, .. } if options.is_empty() && !mount.read_only => Some(name),
        _ => None,
    }
}

fn mount_by_name(mount: &mut MountPoint, volume_name: &str) {
    if let MountType::Volume { name, .. } = &mut mount.kind {
        volume_name.clone_into(name);
        mount.anonymous = false;
    }
}

impl Volumes {
    /// Ends the ownership of the owners that match, and returns the names of the volumes that were created for them.
    ///
    /// # Errors
    /// The volumes cannot be read or changed.
    pub fn release_owned(&self, matches: impl Fn(&str) -> bool) -> Result<Vec<String>> {
        let owned = self.list()?.into_iter().filter(|volume| volume.owner().is_some_and(&matches));
        let (adopted, created): (Vec<_>, Vec<_>) = owned.partition(|volume| volume.labels.contains_key(ADOPTED_LABEL));
        adopted
            .iter()
            .try_for_each(|it| self.add_labels(&it.name, &[(OWNER_LABEL.to_owned(), String::new())].into()))?;
        Ok(created.into_iter().map(|volume| volume.name).collect())
    }

    /// The newest volume of an owner for a path.
    pub(super) fn find_owned(&self, owner: &str, target: &str) -> Result<Option<Volume>> {
        Ok(self.list()?.into_iter().filter(|volume| volume.belongs_to(owner, target)).max_by_key(|it| it.created))
    }
}

impl Runtime {
    /// Gives a new container its owner's volumes. A `VOLUME` below a named volume gets none: it is part of that mount, unless the image
    /// has files there, which the next image must replace.
    pub(in crate::lifecycle) fn mount_owned_volumes(
        &self,
        record: &ContainerRecord,
        image: &Image,
        mounts: &mut Vec<MountPoint>,
    ) -> Result<()> {
        let Some(owner) = &record.config.volume_owner else { return Ok(()) };
        for index in (0..mounts.len()).rev() {
            let target = mounts[index].target.clone();
            if !mounts[index].anonymous || plain_volume_name(&mounts[index]).is_none() {
                continue;
            }
            let is_requested = |target: &str| record.config.mounts.iter().any(|it| same_place(&it.target, target));
            let parents = mounts.iter().filter(|it| it.target != target && Path::new(&target).starts_with(&it.target));
            let is_in_named_volume = parents.max_by_key(|it| it.target.len()).is_some_and(|parent| {
                matches!(parent.kind, MountType::Volume { .. })
                    && !parent.anonymous
                    && !parent.read_only
                    && is_requested(&parent.target)
            });
            let work_dir = self.container_paths(&record.id).directory;
            if let Some(volume) = self.volumes().find_owned(owner, &target)?.filter(|_| !record.config.renews_volumes) {
                mount_by_name(&mut mounts[index], &volume.name);
            } else if is_in_named_volume
                && !is_requested(&target)
                && Shipped::of_image(image, &target, &work_dir)?.is_empty()
            {
                mounts.remove(index);
            }
        }
        Ok(())
    }

    /// Replaces an earlier image's files in the owner's volumes, so that an update does not run old code.
    pub(in crate::lifecycle) fn refresh_owned_volumes(&self, record: &ContainerRecord) -> Result<()> {
        let Some(owner) = &record.config.volume_owner else { return Ok(()) };
        for (mount, volume) in self.unnamed_volumes(record, owner)? {
            if let Some(shipped) = Shipped::load(&volume)?.filter(|_| volume.belongs_to(owner, &mount.target)) {
                let (image, work_dir) =
                    (self.images().resolve(&record.image_id)?, self.container_paths(&record.id).directory);
                shipped.replace(&volume, &image, &mount.target, &work_dir)?;
            }
        }
        Ok(())
    }

    /// The container's writable volumes that are anonymous or its owner's.
    fn unnamed_volumes<'a>(&self, record: &'a ContainerRecord, owner: &str) -> Result<Vec<(&'a MountPoint, Volume)>> {
        let mut found = Vec::new();
        for mount in &record.mounts {
            let Some(name) = plain_volume_name(mount) else { continue };
            let volume = match self.volumes().get(name) {
                // A killed process has renamed the volume, and has not recorded that.
                Err(Error::NoSuchVolume(_)) if mount.anonymous => {
                    self.volumes().get(&image_volume_name(owner, &mount.target))?
                }
                volume => volume?,
            };
            // Docker Compose mounts an inherited anonymous volume by its name. One from `--volumes-from` is another container's.
            let is_inherited =
                volume.anonymous && record.config.mounts.iter().any(|it| same_place(&it.target, &mount.target));
            if mount.anonymous || is_inherited || volume.belongs_to(owner, &mount.target) {
                found.push((mount, volume));
            }
        }
        Ok(found)
    }

    /// The image's files in a volume. They are listed when first needed, while the volume is still with the container that has filled it.
    fn shipped_files(&self, record: &ContainerRecord, target: &str, volume: &Volume) -> Result<Shipped> {
        if let Some(shipped) = Shipped::load(volume)? {
            return Ok(shipped);
        }
        let image = self.images().resolve(&record.image_id)?;
        let shipped = Shipped::of_image(&image, target, &self.container_paths(&record.id).directory)?;
        shipped.store(volume).map(|()| shipped)
    }

    /// Labels a container's anonymous volumes as its owner's, whose next container mounts them.
    ///
    /// # Errors
    /// [`Error::NoSuchContainer`], or a volume cannot be read or changed.
    pub fn keep_anonymous_volumes(&self, name_or_id: &str, owner: &str) -> Result<()> {
        let (record, _) = self.record(name_or_id)?;
        for (mount, volume) in self.unnamed_volumes(&record, owner)?.iter().filter(|(_, it)| it.owner().is_none()) {
            self.shipped_files(&record, &mount.target, volume)?;
            let labels = [(OWNER_LABEL, owner), (TARGET_LABEL, &mount.target)]
                .into_iter()
                .chain((!mount.anonymous).then_some((ADOPTED_LABEL, "")));
            self.volumes()
                .add_labels(&volume.name, &labels.map(|(key, value)| (key.to_owned(), value.to_owned())).collect())?;
        }
        Ok(())
    }

    /// Gives each anonymous volume to which a container has written its owner's name for it, and these labels. A container that has never
    /// started takes the owner's volume instead, if that has appeared since its creation. The container must not have a restart policy.
    ///
    /// # Errors
    /// [`Error::NoSuchContainer`], or a volume cannot be read or changed.
    pub fn name_written_volumes(
        &self,
        id: &str,
        owner: &str,
        labels: &BTreeMap<String, String>,
    ) -> Result<Vec<ImageVolume>> {
        let _lock = self.lock_container(id)?;
        let (record, state) = self.load_record_and_state(id)?.ok_or_else(|| Error::NoSuchContainer(id.to_owned()))?;
        let (volumes, mut changed, mut found) = (self.volumes(), record.clone(), Vec::new());
        for (mount, volume) in self.unnamed_volumes(&record, owner)? {
            let (name, shipped) =
                (image_volume_name(owner, &mount.target), self.shipped_files(&record, &mount.target, &volume)?);
            let is_mount_point = |path: &str| {
                let files = record.config.memory_files.iter().map(|file| &file.target);
                record
                    .mounts
                    .iter()
                    .map(|it| &it.target)
                    .chain(files)
                    .any(|it| it.strip_prefix(&mount.target) == Some(path))
            };
            let is_owned = match volumes.get(&name) {
                Ok(_) if volume.name == name => true,
                // With `start-first`, the previous container still runs on the owner's volume.
                Ok(_) => {
                    state.started_at.is_none()
                        && !state.status.is_active()
                        && volumes.read_users(&name)?.iter().all(|it| !it.is_active)
                }
                Err(Error::NoSuchVolume(_)) if shipped.has_written_files(&volume, is_mount_point) => {
                    volumes.add_labels(&volume.name, labels)?;
                    volumes.rename_anonymous(&volume.name, &name).map(|()| true)?
                }
                Err(Error::NoSuchVolume(_)) => false,
                Err(error) => return Err(error),
            };
            if is_owned && mount.anonymous {
                changed
                    .mounts
                    .iter_mut()
                    .filter(|it| it.target == mount.target)
                    .for_each(|it| mount_by_name(it, &name));
                files::store_json(&self.container_paths(id).config_file(), &changed)?;
                plain_volume_name(mount).into_iter().for_each(|unused| volumes.remove_volume_best_effort(unused));
            }
            found.push(ImageVolume { target: mount.target.clone(), is_owned });
        }
        Ok(found)
    }
}
