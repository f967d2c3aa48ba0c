//! Removes tags and images, and garbage-collects unreferenced blobs and layers.
//!
//! The rules and messages are those of moby's `daemon/images/image_delete.go`. One difference: an image that a
//! container still uses is never deleted, even by force; it only loses its names.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use skep_common::files::{FileLock, remove_file, reserve};

use super::error::{IoContext, StoreError, is_disk_full};
use super::index::{Index, is_single_repository};
use super::layers::{RECORD, diff_id_from_link_target};
use super::{GcRoots, Image, ImageStore, ImageUser, Removed, lease};
use crate::digest::{Digest, ImageId};
use crate::reference::Reference;

/// What a garbage collection removes.
#[derive(Default)]
struct Garbage {
    /// Directories to delete once the store's lock is released.
    trees: Vec<PathBuf>,
    /// Layers that were removed.
    layers: Vec<Digest>,
}

/// The state of one image removal, which runs under the store's lock.
struct Removal<'a> {
    index: Index,
    protected: BTreeSet<ImageId>,
    is_leased: &'a dyn Fn(&ImageId) -> bool,
    in_use: &'a dyn Fn(&ImageId) -> Vec<ImageUser>,
    force: bool,
    done: Vec<Removed>,
}

impl ImageStore {
    /// Removes an image name, and the image too if that was its last name. Given an ID, removes the image itself.
    ///
    /// `containers_using` returns the containers that use an image. It is called while the store is locked, so it must not call the store.
    ///
    /// # Errors
    /// If there is no such image, or it is in use in a way that `force` does not override.
    pub fn remove(
        &self,
        name_or_id: &str,
        force: bool,
        containers_using: &dyn Fn(&ImageId) -> Vec<ImageUser>,
    ) -> Result<Vec<Removed>, StoreError> {
        self.remove_and_collect_garbage(force, containers_using, |store, removal| {
            let (id, reference) = store.find_image_id(&removal.index, name_or_id)?;
            match reference {
                Some(reference) => removal.remove_reference(&id, &reference),
                None => removal.remove_image_by_id(&id),
            }
        })
    }

    /// Removes all images that no container uses: those without a tag, or with `include_tagged` every one.
    ///
    /// # Errors
    /// If the store cannot be read or written. Images in use are left alone, which is no error.
    pub fn prune(
        &self,
        include_tagged: bool,
        containers_using: &dyn Fn(&ImageId) -> Vec<ImageUser>,
    ) -> Result<Vec<Removed>, StoreError> {
        self.prune_matching_images(include_tagged, &|_| true, containers_using)
    }

    /// Like [`ImageStore::prune`], but only for the images that `is_selected` accepts.
    ///
    /// # Errors
    /// The same errors as [`ImageStore::prune`].
    pub fn prune_matching_images(
        &self,
        include_tagged: bool,
        is_selected: &dyn Fn(&ImageId) -> bool,
        containers_using: &dyn Fn(&ImageId) -> Vec<ImageUser>,
    ) -> Result<Vec<Removed>, StoreError> {
        self.remove_and_collect_garbage(true, containers_using, |_, removal| {
            let ids: Vec<ImageId> = removal.index.images.keys().copied().collect();
            for image_id in ids {
                let names = removal.index.references_of_image(&image_id);
                let is_tagged = names.iter().any(|name| name.digest().is_none());
                if (is_tagged && !include_tagged) || !is_selected(&image_id) {
                    continue;
                }
                match removal.deletion_conflict(&image_id) {
                    None => {
                        names.iter().for_each(|name| removal.untag(name));
                        removal.delete(&image_id);
                    }
                    Some(StoreError::Pinned { .. }) => {}
                    // As in Docker, an image that a container uses keeps the last of its tags.
                    Some(_) => {
                        let mut tags: Vec<&Reference> = names.iter().filter(|name| name.digest().is_none()).collect();
                        tags.sort_by_cached_key(|tag| tag.canonical());
                        tags.pop();
                        tags.into_iter().for_each(|tag| removal.untag(tag));
                    }
                }
            }
            Ok(())
        })
    }

    /// Removes an image with all its names, unless it is in use, its names have changed, or it was used after `last_used`.
    /// On return, the file system reports the space as free.
    ///
    /// # Errors
    /// The same errors as [`ImageStore::prune`].
    pub fn remove_if_unchanged(
        &self,
        image: &Image,
        last_used: Timestamp,
        containers_using: &dyn Fn(&ImageId) -> Vec<ImageUser>,
    ) -> Result<Vec<Removed>, StoreError> {
        let removed_items = self.remove_and_collect_garbage(false, containers_using, |store, removal| {
            let names = removal.index.references_of_image(&image.id);
            let is_unchanged = names.iter().eq(image.references.iter().chain(&image.repo_digests))
                && store.last_used_at(&image.id) == Some(last_used);
            if is_unchanged && removal.deletion_conflict(&image.id).is_none() {
                names.iter().for_each(|name| removal.untag(name));
                removal.delete(&image.id);
            }
            Ok(())
        })?;
        // Sync, because btrfs frees blocks only when it commits a transaction.
        if let Err(error) = self.sync_file_system() {
            tracing::warn!(%error, "cannot sync the image store after a removal");
        }
        Ok(removed_items)
    }

    fn remove_and_collect_garbage(
        &self,
        force: bool,
        containers_using: &dyn Fn(&ImageId) -> Vec<ImageUser>,
        select_removals: impl FnOnce(&ImageStore, &mut Removal<'_>) -> Result<(), StoreError>,
    ) -> Result<Vec<Removed>, StoreError> {
        let lock = self.lock_for_index_write()?;
        let (gc_roots, stale_work_dirs) = lease::scan_work_dirs(&self.work_directory())?;
        let index = self.read_index()?;
        let is_leased = |id: &ImageId| FileLock::may_be_held(&self.lease_path(id));
        let protected_images = gc_roots.images.clone();
        let mut removal = Removal {
            index,
            protected: protected_images,
            is_leased: &is_leased,
            in_use: containers_using,
            force,
            done: Vec::new(),
        };
        select_removals(self, &mut removal)?;
        self.write_index(&removal.index)?;
        let garbage = self.collect_garbage(&removal.index, &gc_roots, stale_work_dirs)?;
        drop(lock);
        garbage.delete();
        // Preallocate disk space for the next rewrite of `index.json`, so that images can still be removed on a full disk. Do this now,
        // because there may have been no free space before this removal.
        if let Ok(metadata) = fs::metadata(self.index_path()) {
            reserve(&self.index_path(), usize::try_from(metadata.len()).unwrap_or_default());
        }
        let deleted_layers = garbage.layers.iter().map(|layer| Removed::Deleted(layer.to_string()));
        Ok(removal.done.into_iter().chain(deleted_layers).collect())
    }

    /// Removes the work directories of dead processes. Cheap if there are none.
    pub(crate) fn remove_stale_work_dirs(&self) -> Result<(), StoreError> {
        let stale_work_dirs = {
            let _lock = self.lock_exclusive()?;
            lease::scan_work_dirs(&self.work_directory())?.1
        };
        stale_work_dirs.iter().try_for_each(|path| lease::remove_tree(path))
    }

    /// Removes everything that no image, build step or running process needs. The caller holds the store's lock.
    fn collect_garbage(
        &self,
        image_index: &Index,
        gc_roots: &GcRoots,
        stale_work_dirs: Vec<PathBuf>,
    ) -> Result<Garbage, StoreError> {
        let mut garbage = Garbage { trees: stale_work_dirs, layers: Vec::new() };
        let mut needed_layers = BTreeSet::from_iter(self.layers_of_steps()?);
        needed_layers.extend(image_index.images.values().flat_map(|record| &record.layers).chain(&gc_roots.layers));
        let needed_blobs: BTreeSet<Digest> = image_index
            .images
            .iter()
            .flat_map(|(id, record)| record.blobs.iter().chain([&id.0]))
            .chain(&gc_roots.blobs)
            .copied()
            .chain(needed_layers.iter().filter_map(|layer| self.layer_blob_digest(layer)))
            .collect();
        let stored_blobs =
            ["blobs/sha256", "blobs/sha512"].map(|directory| list_digest_named_entries(&self.root.join(directory)));
        for (path, digest) in stored_blobs.into_iter().collect::<Result<Vec<_>, _>>()?.into_iter().flatten() {
            if !needed_blobs.contains(&digest) {
                fs::remove_file(&path).during("remove", &path)?;
            }
        }
        self.collect_unused_layers(&needed_layers, &mut garbage)?;
        for (path, _) in list_digest_named_entries(&self.locks_directory())? {
            if let Ok(Some(_lock)) = FileLock::attempt_existing(&path) {
                fs::remove_file(&path).during("remove", &path)?;
            }
        }
        Ok(garbage)
    }

    fn collect_unused_layers(&self, needed_layers: &BTreeSet<Digest>, garbage: &mut Garbage) -> Result<(), StoreError> {
        let links_dir = self.links_directory();
        for entry in fs::read_dir(&links_dir).during("list", &links_dir)? {
            let path = entry.during("list", &links_dir)?.path();
            let layer = fs::read_link(&path).ok().and_then(|target| diff_id_from_link_target(&target));
            if !layer.is_some_and(|layer| needed_layers.contains(&layer)) {
                fs::remove_file(&path).during("remove", &path)?;
            }
        }
        for (path, digest) in list_digest_named_entries(&self.layers_directory())? {
            if needed_layers.contains(&digest) {
                continue;
            }
            // Move the layer to an unowned work directory first, so that killing this process leaves collectable garbage rather than half a
            // layer.
            let trash_dir = tempfile::Builder::new().prefix("removed-").tempdir_in(self.work_directory());
            match trash_dir
                .and_then(|trash_dir| fs::rename(&path, trash_dir.path().join("layer")).map(|()| trash_dir.keep()))
            {
                Ok(trash_dir) => garbage.trees.push(trash_dir),
                // The disk is too full even to create a directory. Once the layer's record is removed, its remaining files no longer count
                // as a layer.
                Err(error) if is_disk_full(&error) => {
                    remove_file(&path.join(RECORD))?;
                    lease::remove_tree(&path)?;
                }
                Err(error) => return Err(error).during("remove", &path),
            }
            garbage.layers.push(digest);
        }
        Ok(())
    }
}

impl Removal<'_> {
    fn remove_reference(&mut self, id: &ImageId, reference: &Reference) -> Result<(), StoreError> {
        let names = self.index.references_of_image(id);
        if !self.force
            && is_single_repository(&names)
            && let Some(user) = (self.in_use)(id).first()
        {
            let (reference, container) = (reference.familiar_reference(), short_container_id(&user.container));
            return Err(StoreError::ReferenceInUse { reference, container, image: id.short() });
        }
        self.untag(reference);
        let is_same_repository = |name: &&Reference| name.name() == reference.name();
        let remaining_references = self.index.references_of_image(id);
        let tag_remains = remaining_references.iter().filter(is_same_repository).any(|name| name.digest().is_none());
        if reference.digest().is_none() && !tag_remains {
            remaining_references.iter().filter(is_same_repository).for_each(|name| self.untag(name));
        }
        // As in Docker, if a conflict prevents deleting the image now, it stays in the store without tags.
        if self.index.references_of_image(id).is_empty() && self.deletion_conflict(id).is_none() {
            self.delete(id);
        }
        Ok(())
    }

    fn remove_image_by_id(&mut self, id: &ImageId) -> Result<(), StoreError> {
        let names = self.index.references_of_image(id);
        if !self.force && !is_single_repository(&names) {
            return Err(StoreError::ManyReferences { image: id.short() });
        }
        if let Some(conflict) = self.deletion_conflict(id) {
            let is_soft_conflict = matches!(conflict, StoreError::UsedByStopped { .. });
            if !(self.force && is_soft_conflict) {
                return Err(conflict);
            }
            names.iter().for_each(|name| self.untag(name));
            return Ok(());
        }
        names.iter().for_each(|name| self.untag(name));
        self.delete(id);
        Ok(())
    }

    /// The strongest conflict that prevents deleting an image.
    fn deletion_conflict(&self, id: &ImageId) -> Option<StoreError> {
        let using_containers = (self.in_use)(id);
        let image = id.short();
        if let Some(user) = using_containers.iter().find(|user| user.running) {
            return Some(StoreError::UsedByRunning { image, container: short_container_id(&user.container) });
        }
        if self.protected.contains(id) || (self.is_leased)(id) {
            return Some(StoreError::Pinned { image });
        }
        let user = using_containers.first()?;
        Some(StoreError::UsedByStopped { image, container: short_container_id(&user.container) })
    }

    fn untag(&mut self, reference: &Reference) {
        self.index.references.remove(reference);
        self.done.push(Removed::Untagged(reference.familiar_reference()));
    }

    fn delete(&mut self, id: &ImageId) {
        self.index.images.remove(id);
        self.done.push(Removed::Deleted(id.to_string()));
    }
}

impl Garbage {
    fn delete(&self) {
        for directory in &self.trees {
            if let Err(error) = lease::remove_tree(directory) {
                tracing::warn!(path = %directory.display(), %error, "cannot delete directory; the next removal will retry");
            }
        }
    }
}

fn short_container_id(container: &str) -> String {
    container.chars().take(12).collect()
}

/// The entries of a directory whose names are digests.
pub(super) fn list_digest_named_entries(directory: &Path) -> Result<Vec<(PathBuf, Digest)>, StoreError> {
    let mut digest_entries = Vec::new();
    for entry in fs::read_dir(directory).during("list", directory)? {
        let entry = entry.during("list", directory)?;
        let digest = entry.file_name().to_str().and_then(Digest::from_hex);
        digest_entries.extend(digest.map(|digest| (entry.path(), digest)));
    }
    Ok(digest_entries)
}
