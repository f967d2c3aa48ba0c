//! Mounts the overlay that is a container's root file system.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use nix::mount::{MsFlags, mount};
use skep_common::id_map::in_user_namespace;
use skep_common::overlay;

use super::config::Rootfs;
use super::error::{KernelError, Result};
use super::mounts::{file_error, with_selinux_label};

/// Creates the missing directories of an overlay.
pub(super) fn create_overlay_directories(rootfs: &Rootfs) -> Result<()> {
    for directory in [&rootfs.upper, &rootfs.work, &rootfs.merged] {
        let mode = if directory == &rootfs.upper { 0o755 } else { 0o700 };
        DirBuilder::new()
            .recursive(true)
            .mode(mode)
            .create(directory)
            .map_err(|source| file_error("create", directory, source))?;
    }
    Ok(())
}

pub(super) fn mount_overlay(rootfs: &Rootfs) -> Result<()> {
    create_overlay_directories(rootfs)?;
    let lower_dirs: Vec<String> = rootfs.lower.iter().map(|name| escape_overlay_path(name, true)).collect();
    let mut options = format!(
        "lowerdir={},upperdir={},workdir={}",
        lower_dirs.join(":"),
        escape_overlay_path(&rootfs.upper.display().to_string(), false),
        escape_overlay_path(&rootfs.work.display().to_string(), false),
    );
    // With `index` on, the kernel rejects an upper directory while an earlier mount of it still exists. With the other features on, the
    // upper directory does not hold all of the container's changes.
    let mut overlay_features = vec!["index"];
    if in_user_namespace() {
        // The overlayfs features other than `index` are off in a user namespace, and some kernels reject mount options that even name them.
        options.push_str(&format!(",{}", overlay::USER_MARKS));
    } else {
        overlay_features.extend(["redirect_dir", "metacopy"]);
    }
    for feature in overlay_features {
        if Path::new("/sys/module/overlay/parameters").join(feature).exists() {
            options.push_str(&format!(",{feature}=off"));
        }
    }
    // Relative names let a few hundred layers fit into the single page of mount options.
    std::env::set_current_dir(&rootfs.lower_base).map_err(|source| file_error("enter", &rootfs.lower_base, source))?;
    let mount_result = mount_overlay_with_options(rootfs, &with_selinux_label(&options, &rootfs.label));
    std::env::set_current_dir("/").map_err(|source| file_error("enter", Path::new("/"), source))?;
    mount_result.map_err(|error| KernelError::Overlay { path: rootfs.merged.clone(), source: overlay_error(error) })
}

/// Explains an overlay mount failure. The errno does not reveal that the kernel is too old for rootless overlayfs.
pub(super) fn overlay_error(error: nix::Error) -> io::Error {
    match error {
        nix::Error::EPERM | nix::Error::EINVAL if in_user_namespace() => {
            io::Error::other(format!("{} (rootless overlayfs needs Linux 5.11 or later)", error.desc()))
        }
        other_errno => other_errno.into(),
    }
}

fn mount_overlay_with_options(rootfs: &Rootfs, options: &str) -> nix::Result<()> {
    let try_mount =
        |options: &str| mount(Some("overlay"), &rootfs.merged, Some("overlay"), MsFlags::empty(), Some(options));
    // An earlier volatile mount leaves this marker, which blocks the next mount because the files may be corrupt after a host crash. That
    // does not matter for a disposable container.
    let volatile_marker = rootfs.work.join("work/incompat/volatile");
    if let Err(error) = skep_common::files::remove_tree(&volatile_marker) {
        tracing::debug!(error = %error.source, "cannot remove the overlay's volatile marker");
    }
    if rootfs.volatile {
        match try_mount(&format!("{options},volatile")) {
            // Kernels before 5.10 do not support `volatile`.
            Err(nix::Error::EINVAL) => {}
            result => return result,
        }
    }
    try_mount(options)
}

/// Escapes a path for overlayfs, which splits its options at commas and the list of layers at colons.
fn escape_overlay_path(path: &str, is_layer: bool) -> String {
    let mut escaped_path = String::with_capacity(path.len());
    for character in path.chars() {
        if character == '\\' || character == ',' || (is_layer && character == ':') {
            escaped_path.push('\\');
        }
        escaped_path.push(character);
    }
    escaped_path
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlayfs_layer_names_are_escaped() {
        assert_eq!(escape_overlay_path("a:b,c\\d", true), "a\\:b\\,c\\\\d");
        assert_eq!(escape_overlay_path("a:b", false), "a:b");
    }
}
