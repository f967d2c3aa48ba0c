//! Populates an empty volume with the image's files at its mount point.
//!
//! Called by `create`. The image's layers are mounted read-only in the mount namespace of a temporary thread, so a kill leaves nothing
//! mounted. Image paths are resolved inside the image; [`copy_tree`] decides what is copied into the volume.

use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;

use nix::sys::stat::{SFlag, fstat};
use skep_image::Image;

use crate::error::{Error, Result};
use crate::error_chain::DisplayChain;
use crate::files;
use crate::kernel::Layers;
use crate::kernel::copy_tree;
use crate::kernel::filesystem::unshare_mounts;
use crate::kernel::quota;
use crate::kernel::selinux;
use crate::kernel::walk::{Links, Missing, Root, descriptor_path, file_type_of};
use crate::records::volume_options::VolumeMountSource;

/// Fills the empty directory `data_dir` of a volume with the image's contents at `target`, including ownership and modes. An image without
/// such a directory leaves the volume empty. The copy is normally atomic: a kill leaves `data_dir` empty. If the volume is mounted
/// somewhere (`is_mounted`), the directory cannot be replaced, so files are copied one by one, alongside whatever the volume's users write
/// meanwhile.
///
/// # Errors
/// The layers cannot be mounted, or a file cannot be copied.
pub(crate) fn populate_volume_from_image(image: &Image, target: &str, data_dir: &Path, is_mounted: bool) -> Result<()> {
    let copy_into = |data_dir: &Path| {
        copy_image_files_into_volume(image, target, data_dir.parent().unwrap_or(data_dir), data_dir, || {
            fs::File::open(data_dir).map(Some)
        })
    };
    if is_mounted {
        return copy_into(data_dir);
    }
    let fill_error = || Error::file_error("fill volume", data_dir);
    let staging_dir = data_dir.with_file_name("_data.new");
    files::remove_tree(&staging_dir)?;
    fs::create_dir(&staging_dir).and_then(|()| copy_owner_and_mode(data_dir, &staging_dir)).map_err(fill_error())?;
    quota::inherit_project(data_dir, &staging_dir).map_err(fill_error())?;
    copy_into(&staging_dir)?;
    if let Some(label) = selinux::shared_label() {
        selinux::relabel_recursively(&staging_dir, &label).map_err(fill_error())?;
    }
    match fs::rename(&staging_dir, data_dir) {
        // The user has mounted something on the data directory, or replaced it with a symlink.
        Err(error) if matches!(error.raw_os_error(), Some(libc::EBUSY | libc::ENOTDIR)) => {
            files::remove_tree(&staging_dir)?;
            copy_into(data_dir)
        }
        rename_result => rename_result.map_err(fill_error()),
    }
}

/// Preserves the volume directory's owner and mode, for an image that has nothing at the target.
fn copy_owner_and_mode(source: &Path, target: &Path) -> io::Result<()> {
    let status = fs::metadata(source)?;
    chown(target, Some(status.uid()), Some(status.gid()))?;
    fs::set_permissions(target, fs::Permissions::from_mode(status.mode() & 0o7777))
}

/// Populates the directory `subpath` of a volume, if it exists and is empty.
///
/// # Errors
/// Same errors as [`populate_volume_from_image`].
pub(crate) fn populate_volume_subpath(image: &Image, target: &str, data_dir: &Path, subpath: &str) -> Result<()> {
    copy_image_files_into_volume(image, target, data_dir.parent().unwrap_or(data_dir), data_dir, || {
        open_if_empty(data_dir, subpath)
    })
}

/// Fills a volume backed by its own mount (or `subpath` of it), if it exists and is empty. It is mounted temporarily
/// below `work_dir`, and only if the image has something to copy.
///
/// # Errors
/// As [`populate_volume_from_image`], or the volume cannot be mounted.
pub(crate) fn populate_mounted_volume(
    image: &Image,
    container_path: &str,
    source: &VolumeMountSource,
    subpath: &str,
    work_dir: &Path,
) -> Result<()> {
    let data = work_dir.join("volume");
    fs::create_dir_all(&data).map_err(Error::file_error("create directory", &data))?;
    let fill_result = copy_image_files_into_volume(image, container_path, work_dir, &data, || {
        source.mount(&data).map_err(|error| io::Error::other(DisplayChain(&error).to_string()))?;
        open_if_empty(&data, subpath)
    });
    fs::remove_dir(&data).ok();
    fill_result
}

fn open_if_empty(data_dir: &Path, subpath: &str) -> io::Result<Option<fs::File>> {
    let path_fd = match Root::open(data_dir)?.resolve_path(subpath, Links::Follow, Missing::Fail) {
        Ok(path_fd) => path_fd,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    if file_type_of(&fstat(&path_fd)?) != SFlag::S_IFDIR {
        return Ok(None);
    }
    let directory = fs::File::open(descriptor_path(&path_fd))?;
    let is_empty = fs::read_dir(descriptor_path(&directory))?.next().is_none();
    Ok(is_empty.then_some(directory))
}

/// Copies the image's files at `container_path` into the volume directory that `open_destination` opens, and does nothing if that returns
/// `None`. `volume_path` is used only in error messages. The image is temporarily mounted below `work_dir`.
fn copy_image_files_into_volume(
    image: &Image,
    container_path: &str,
    work_dir: &Path,
    volume_path: &Path,
    open_destination: impl FnOnce() -> io::Result<Option<fs::File>> + Send,
) -> Result<()> {
    with_image_directory(image, container_path, work_dir, |source| match open_destination()? {
        Some(directory) => copy_tree::copy_directory_tree(source, directory.as_fd()),
        None => Ok(()),
    })
    .map_err(Error::file_error("fill volume", volume_path))
}

/// Passes the image's directory at `container_path` to `read`, if there is one. The image is temporarily mounted below `work_dir`.
pub(super) fn with_image_directory(
    image: &Image,
    container_path: &str,
    work_dir: &Path,
    read: impl FnOnce(BorrowedFd<'_>) -> io::Result<()> + Send,
) -> io::Result<()> {
    let (layers_base, layer_names) = image.overlay_lowers();
    if layer_names.is_empty() {
        return Ok(());
    }
    let layers = Layers { base: layers_base, names: layer_names };
    let mount_point = work_dir.join(".image");
    let mount_and_read = || -> io::Result<()> {
        unshare_mounts()?;
        let image_mount = layers.mount_read_only(&mount_point)?;
        let root = Root::open(image_mount.path())?;
        read_image_directory(&root, container_path, read).map_err(|error| with_path_context(error, container_path))
    };
    let result = std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, mount_and_read)?;
        thread.join().unwrap_or_else(|_| Err(io::Error::other("the copying thread ended early")))
    });
    fs::remove_dir(&mount_point).ok();
    result
}

fn with_path_context(error: io::Error, path: &str) -> io::Error {
    io::Error::new(error.kind(), format!("{path}: {error}"))
}

fn read_image_directory(
    root: &Root,
    container_path: &str,
    read: impl FnOnce(BorrowedFd<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let path_fd = match root.resolve_path(container_path, Links::Follow, Missing::Fail) {
        Ok(path_fd) => path_fd,
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR)) => return Ok(()),
        Err(error) => return Err(error),
    };
    if file_type_of(&fstat(&path_fd)?) == SFlag::S_IFDIR { read(path_fd.as_fd()) } else { Ok(()) }
}
