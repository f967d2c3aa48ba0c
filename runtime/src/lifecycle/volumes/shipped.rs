//! Tells the files that an image has put in a volume from those that containers have written, and replaces the former.
//!
//! A container may be running on the volume, so every walk goes from one open directory to the next, and follows no symbolic link.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use skep_image::Image;

use crate::error::{Error, Result};
use crate::files;
use crate::kernel::walk::descriptor_path;
use crate::lifecycle::copy_up;
use crate::records::volumes::Volume;

/// A tree that is deeper than this cannot be examined, so it counts as written.
const DEPTH_MAX: usize = 200;

/// The files that an image has at a volume's path, stored beside the volume's data.
#[derive(Serialize, Deserialize)]
pub(super) struct Shipped {
    image_id: String,
    /// The size and modification time of each file and symbolic link, by its path in the volume.
    files: BTreeMap<String, (u64, i64, i64)>,
}

impl Shipped {
    fn path(volume: &Volume) -> PathBuf {
        volume.mountpoint.with_file_name("shipped.json")
    }

    pub(super) fn load(volume: &Volume) -> Result<Option<Self>> {
        files::load_json(&Self::path(volume))
    }

    /// Lists the files that `image` has at `target`. The image is mounted below `work_dir` meanwhile.
    pub(super) fn of_image(image: &Image, target: &str, work_dir: &Path) -> Result<Self> {
        let mut files = BTreeMap::new();
        let mut record = |name: &str, _: &Path, status: &Metadata| {
            files.insert(name.to_owned(), stamp(status));
            Ok(false)
        };
        copy_up::with_image_directory(image, target, work_dir, |directory| {
            find_file(&File::open(descriptor_path(&directory))?, "", &mut record).map(drop)
        })
        .map_err(Error::file_error("list the image's files at", target))?;
        Ok(Self { image_id: image.id.to_string(), files })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    pub(super) fn store(&self, volume: &Volume) -> Result<()> {
        files::store_json(&Self::path(volume), self)
    }

    fn has(&self, name: &str, status: &Metadata) -> bool {
        self.files.get(name) == Some(&stamp(status))
    }

    /// Whether the volume has a file that is not the image's, apart from those that `is_mount_point` accepts. True if it cannot be read.
    pub(super) fn has_written_files(&self, volume: &Volume, is_mount_point: impl Fn(&str) -> bool) -> bool {
        let mut is_written =
            |name: &str, _: &Path, status: &Metadata| Ok(!self.has(name, status) && !is_mount_point(name));
        File::open(&volume.mountpoint).and_then(|root| find_file(&root, "", &mut is_written)).unwrap_or(true)
    }

    /// Replaces the listed files that are unchanged with those of another image. Written files stay. It can be repeated after a kill.
    pub(super) fn replace(&self, volume: &Volume, image: &Image, target: &str, work_dir: &Path) -> Result<()> {
        if self.image_id == image.id.to_string() {
            return Ok(());
        }
        let (new, staging) = (Self::of_image(image, target, work_dir)?, volume.mountpoint.with_file_name("_shipped"));
        if !self.is_empty() || !new.is_empty() {
            files::remove_tree(&staging)?;
            files::make_directory(&staging)?;
            copy_up::populate_volume_from_image(image, target, &staging, false)?;
            let mut remove_shipped = |name: &str, path: &Path, status: &Metadata| match self.has(name, status) {
                true => fs::remove_file(path).map(|()| false),
                false => Ok(false),
            };
            let mut swap = || {
                find_file(&File::open(&volume.mountpoint)?, "", &mut remove_shipped)?;
                move_missing(&File::open(&staging)?, &File::open(&volume.mountpoint)?)
            };
            swap().map_err(Error::file_error("replace the image's files in", &volume.mountpoint))?;
            files::remove_tree(&staging)?;
        }
        new.store(volume)
    }
}

fn stamp(status: &Metadata) -> (u64, i64, i64) {
    if status.is_symlink() { (status.len(), 0, 0) } else { (status.len(), status.mtime(), status.mtime_nsec()) }
}

fn open_directory(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_DIRECTORY | libc::O_NOFOLLOW).open(path)
}

/// Calls `visit` with the name below `prefix`, the path and the status of each file and symbolic link, until it returns true.
fn find_file(
    directory: &File,
    prefix: &str,
    visit: &mut impl FnMut(&str, &Path, &Metadata) -> io::Result<bool>,
) -> io::Result<bool> {
    if prefix.matches('/').count() > DEPTH_MAX {
        return Err(io::Error::from_raw_os_error(libc::ELOOP));
    }
    for entry in fs::read_dir(descriptor_path(directory))? {
        let entry = entry?;
        let (name, status) = (format!("{prefix}/{}", entry.file_name().to_string_lossy()), entry.metadata()?);
        let is_found = match status.is_dir() {
            true => find_file(&open_directory(&entry.path())?, &name, visit)?,
            false => (status.is_file() || status.is_symlink()) && visit(&name, &entry.path(), &status)?,
        };
        if is_found {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Moves the entries of `source` that `destination` lacks, at any depth.
fn move_missing(source: &File, destination: &File) -> io::Result<()> {
    for entry in fs::read_dir(descriptor_path(source))? {
        let entry = entry?;
        let path = Path::new(&descriptor_path(destination)).join(entry.file_name());
        match fs::symlink_metadata(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => fs::rename(entry.path(), path)?,
            status => {
                if status?.is_dir() && entry.file_type()?.is_dir() {
                    move_missing(&open_directory(&entry.path())?, &open_directory(&path)?)?;
                }
            }
        }
    }
    Ok(())
}
