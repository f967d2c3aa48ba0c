//! Supports a data directory outside `/var/lib/skep`. This module validates the directory before use, and makes skep's systemd units wait
//! until it is mounted.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use skep_common::files::{self, Durability};
use skep_net::Finding;
use skep_runtime::Roots;

use super::{environment, state, systemd};

/// The mount points that the data root had at the last installation, one on each line. ZFS and mount units are not in /etc/fstab.
const MOUNTS_RECORD: &str = "/etc/skep/data-mounts";
/// The directories of a data root that may have a separate disk.
const MOUNTABLE_ENTRIES: [&str; 4] = ["containers", "images", "swarm", "volumes"];

/// Rejects a data root in which crash recovery would do harm. In Docker's data root, recovery would delete Docker's containers. If the data
/// root's disk is not mounted, it would kill the containers stored on that disk.
pub(crate) fn require_usable(root: &Path) -> Result<()> {
    let name = root.display();
    if let Some(mount_point) = missing_mount(root) {
        let mount_point = mount_point.display();
        bail!(
            "the data root {name} needs {mount_point}, which is not mounted: mount it, or remove it from /etc/fstab and \
             {MOUNTS_RECORD}"
        );
    }
    let is_docker_root = root.join("volumes/metadata.db").is_file()
        && ["engine-id", "image"].iter().any(|docker_entry_name| root.join(docker_entry_name).exists());
    ensure!(
        !is_docker_root,
        "{name} is Docker's data root, and skep would delete Docker's containers in it: choose another directory \
         with --root, or with SKEP_ROOT in {}. If Docker's data is no longer needed, delete {name}/volumes/metadata.db",
        environment::FILE
    );
    Ok(())
}

/// Refuses to uninstall with the directories of another node: the binary, the units and the settings belong to the whole host.
pub(crate) fn require_host_roots(roots: &Roots) -> Result<()> {
    let host_roots = environment::configured_roots()?;
    for (actual_root, host_root) in [(&roots.root, &host_roots.root), (&roots.run_root, &host_roots.run_root)] {
        ensure!(
            real_path(actual_root) == real_path(host_root),
            "this host's installation uses {}, not {}; nothing was changed. To stop only that node, run `skep system \
             halt --release` with the same directories. To uninstall the whole host, omit --root, --run-root and \
             their variables, or set SKEP_ROOT and SKEP_RUN_ROOT in {}",
            host_root.display(),
            actual_root.display(),
            environment::FILE
        );
    }
    Ok(())
}

/// A mount point that the data root needs but that is not mounted.
fn missing_mount(data_root: &Path) -> Option<PathBuf> {
    // While a system image is built, its fstab describes another machine.
    if !systemd::is_systemd_running() {
        return None;
    }
    let resolved_root = real_path(data_root);
    fstab_mount_points()
        .into_iter()
        .chain(recorded_mount_points())
        .filter(|mount_point| {
            [data_root, &resolved_root]
                .iter()
                .any(|data_root| data_root.starts_with(mount_point) || is_mountable_entry(mount_point, data_root))
        })
        .find(|mount_point| is_unmounted(&real_path(mount_point)))
}

fn fstab_mount_points() -> Vec<PathBuf> {
    let parse_mount_point = |line: &str| {
        let mut fields = line.split_ascii_whitespace();
        let (device, mount_point, fs_type) = (fields.next()?, fields.next()?, fields.next());
        let is_mount_entry = !device.starts_with('#') && !matches!(fs_type, Some("swap" | "ignore"));
        is_mount_entry.then(|| files::unescape_mount_path(mount_point.as_bytes()))
    };
    String::from_utf8_lossy(&fs::read("/etc/fstab").unwrap_or_default()).lines().filter_map(parse_mount_point).collect()
}

fn recorded_mount_points() -> Vec<PathBuf> {
    fs::read_to_string(MOUNTS_RECORD).unwrap_or_default().lines().map(|line| line.trim().into()).collect()
}

/// The directories at which the data root's files are on another file system than their parent.
fn present_mount_points(data_root: &Path) -> Vec<PathBuf> {
    let root = real_path(data_root);
    let candidates = root.ancestors().map(Path::to_owned).chain(MOUNTABLE_ENTRIES.map(|name| root.join(name)));
    candidates.filter(|path| systemd::is_systemd_running() && starts_file_system(path)).collect()
}

fn starts_file_system(path: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev()).ok();
    path.parent().is_some_and(|parent| device(path).is_some_and(|it| Some(it) != device(parent)))
}

fn is_mountable_entry(mount_point: &Path, root: &Path) -> bool {
    MOUNTABLE_ENTRIES.iter().any(|name| mount_point == root.join(name))
}

/// Whether nothing is mounted at this path. Device numbers are compared first, because the mount table is long on a host with many
/// containers.
fn is_unmounted(mount_point: &Path) -> bool {
    mount_point.parent().is_some()
        && !starts_file_system(mount_point)
        && files::mounts_in_tree(mount_point).is_ok_and(|mount_points| mount_points.iter().all(|it| it != mount_point))
}

/// Makes the systemd units wait for the file system of `data_root`. They always wait for the file system of the default data root.
pub(crate) fn require_mounts(data_root: &Path) -> Result<()> {
    let mounts = String::from_iter(present_mount_points(data_root).iter().map(|path| format!("{}\n", path.display())));
    files::replace(Path::new(MOUNTS_RECORD), mounts.as_bytes(), 0o644, Durability::Durable)?;
    let Some(content) = drop_in(data_root) else { return remove_drop_ins() };
    for path in drop_in_paths() {
        files::make_directory_for_all(&path.with_file_name(""))?;
        files::replace(&path, content.as_bytes(), 0o644, Durability::Durable)?;
    }
    Ok(())
}

pub(crate) fn forget_mounts() -> Result<()> {
    files::remove_replaced(Path::new(MOUNTS_RECORD))?;
    remove_drop_ins()
}

fn remove_drop_ins() -> Result<()> {
    for path in drop_in_paths() {
        files::remove_replaced(&path)?;
        // The directory stays if it contains the operator's drop-ins.
        fs::remove_dir(path.with_file_name("")).ok();
    }
    Ok(())
}

/// Reports a data root that was changed after the last installation.
pub(crate) fn diagnose() -> Vec<Finding> {
    let data_root = match environment::configured_roots() {
        Ok(roots) => roots.root,
        Err(error) => return vec![Finding::new(format!("{error:#}"), format!("correct {}", environment::FILE))],
    };
    let is_outdated = environment::is_host_root()
        && state::is_installed()
        && (drop_in_paths().any(|path| fs::read_to_string(path).ok() != drop_in(&data_root))
            || present_mount_points(&data_root).iter().any(|path| !recorded_mount_points().contains(path)));
    let problem =
        format!("the systemd units are not set up to wait for the mount of the data root {}", data_root.display());
    Vec::from_iter(is_outdated.then(|| Finding::new(problem, "run `skep system install`")))
}

/// Warns about data in another data root. The root user's commands and the systemd units use `configured_root`, and will not see that data.
pub(crate) fn warn_of_other_roots(configured_root: &Path, command_root: &Path) {
    let (default_root, env_file) = (Roots::default().root, environment::FILE);
    if real_path(command_root) != real_path(configured_root) {
        let (configured_root, other_root) = (configured_root.display(), command_root.display());
        eprintln!(
            "WARNING: the units use the data root {configured_root}. For {other_root}, set SKEP_ROOT in {env_file}"
        );
    }
    let engine = skep_engine::Engine::new(Roots::default());
    if real_path(&default_root) != real_path(configured_root)
        && engine.stored_data().is_some_and(|data| data.containers > 0 || !data.volumes.is_empty() || data.has_swarm)
    {
        let (configured_root, default_root) = (configured_root.display(), default_root.display());
        eprintln!(
            "WARNING: the containers, volumes or swarm state in {default_root} are not used, because {env_file} sets SKEP_ROOT \
             to {configured_root}. Copy what you need, and delete {default_root}"
        );
    }
}

fn drop_in_paths() -> impl Iterator<Item = PathBuf> {
    systemd::SERVICES.into_iter().map(|unit| format!("/etc/systemd/system/{unit}.d/10-data-root.conf").into())
}

/// The drop-in with `RequiresMountsFor=` for `data_root`, if one is needed. It also lists the resolved path, because systemd does not follow
/// symbolic links in that setting.
fn drop_in(data_root: &Path) -> Option<String> {
    let mut paths = BTreeSet::from([data_root.to_owned(), real_path(data_root)]);
    let mut entries = fstab_mount_points();
    entries.retain(|mount_point| paths.iter().any(|data_root| is_mountable_entry(mount_point, data_root)));
    paths.extend(entries);
    paths.remove(&Roots::default().root);
    let escape_unit_path =
        |path: &PathBuf| path.to_string_lossy().replace('\\', "\\\\").replace('"', "\\\"").replace('%', "%%");
    let lines: String =
        paths.iter().map(|path| format!("RequiresMountsFor=\"{}\"\n", escape_unit_path(path))).collect();
    (!lines.is_empty()).then(|| format!("# Written by each `skep system install`.\n[Unit]\n{lines}"))
}

/// Resolves the links in the part of the path that exists, including a link to a missing directory.
fn real_path(path: &Path) -> PathBuf {
    let follow_link = |ancestor: &Path| {
        fs::canonicalize(ancestor).ok().or_else(|| Some(ancestor.parent()?.join(fs::read_link(ancestor).ok()?)))
    };
    let resolve_from_ancestor = |ancestor: &Path| Some(follow_link(ancestor)?.join(path.strip_prefix(ancestor).ok()?));
    path.ancestors().find_map(resolve_from_ancestor).as_deref().unwrap_or(path).components().collect()
}
