//! Lists what a host has that is no object of Docker's API, and does not move.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::client::Docker;
use super::containers::{container_name, is_swarm_task};
use super::disk::DockerDisk;
use super::inventory::DockerInventory;
use crate::docker::container::{Change, Container};
use crate::error::chain_of;

/// Directories whose files no program needs after a restart, and the mount point for `--init`.
const TEMPORARY: [&str; 8] =
    ["/sbin/docker-init", "/usr/sbin/docker-init", "/dev", "/run", "/tmp", "/var/cache", "/var/run", "/var/tmp"];
/// The kind of a [`Change`] that is a removal.
const DELETED: u8 = 2;
const LISTED_FILES_MAX: usize = 5;

impl Docker {
    /// A line for each container that has written files outside its mounts.
    pub(super) async fn find_unmounted_files(&self, docker: &DockerInventory, disk: &DockerDisk<'_>) -> Vec<String> {
        let mut lines = Vec::new();
        for container in docker.containers.iter().filter(|it| it.state.running || !is_swarm_task(it)) {
            let name = container_name(container);
            match self.get_json::<Option<Vec<Change>>>(&format!("/containers/{}/changes", container.id)).await {
                Ok(changes) => {
                    lines.extend(describe_files(container, &changes.unwrap_or_default(), &disk.blob_targets(container)))
                }
                Err(error) => {
                    lines.push(format!("any files of container {name} outside volumes ({})", chain_of(&error)))
                }
            }
        }
        lines
    }
}

fn describe_files(container: &Container, changes: &[Change], blob_targets: &[PathBuf]) -> Option<String> {
    let mut paths = Vec::from_iter(changes.iter().filter(|it| it.kind != DELETED).map(|it| Path::new(&it.path)));
    paths.sort();
    // A directory is listed before what has changed in it.
    let leaves =
        paths.iter().enumerate().filter(|(index, path)| !paths.get(index + 1).is_some_and(|it| it.starts_with(path)));
    let mounts = || container.mounts.iter().map(|mount| mount.destination.as_str()).chain(TEMPORARY).map(Path::new);
    let mounts = || mounts().chain(blob_targets.iter().map(PathBuf::as_path));
    let files = leaves.map(|(_, path)| path).filter(|path| !mounts().any(|mount| path.starts_with(mount)));
    let files = Vec::from_iter(files.map(|path| path.display().to_string()));
    let more = files.len().checked_sub(LISTED_FILES_MAX + 1).map(|count| format!(" and {} more", count + 1));
    (!files.is_empty()).then(|| {
        format!(
            "files of container {} outside volumes: {}{}; save those that you need with docker cp",
            container_name(container),
            files[..files.len().min(LISTED_FILES_MAX)].join(", "),
            more.unwrap_or_default()
        )
    })
}

/// The rules in `DOCKER-USER`, and what every migration loses. Blocks.
pub(super) fn find_host_losses(docker: &DockerInventory) -> Vec<String> {
    let mut lines = Vec::new();
    for program in ["iptables", "ip6tables"] {
        let paths = ["/usr/sbin", "/sbin", "/usr/bin"].map(|directory| Path::new(directory).join(program));
        let Some(path) = paths.iter().find(|path| path.is_file()) else { continue };
        // This fails if there is no such chain.
        let listing = Command::new(path).args(["-w", "5", "-S", "DOCKER-USER"]).output().map(|output| output.stdout);
        let listing = String::from_utf8_lossy(&listing.unwrap_or_default()).into_owned();
        for rule in listing.lines().filter(|line| line.starts_with("-A") && *line != "-A DOCKER-USER -j RETURN") {
            lines.push(format!(
                "the rule `{program} {rule}`: it does not protect skep's ports, so write it anew before the switch \
                 (docs/firewalls.md)"
            ));
        }
    }
    if docker.swarm.as_ref().is_some_and(|swarm| !swarm.services.is_empty()) {
        lines.push("the registry logins of services: pass --with-registry-auth to the next deploy".to_owned());
    }
    lines.extend((!docker.containers.is_empty()).then(|| "the logs of containers".to_owned()));
    lines
}

/// A warning if systemd would start dockerd at the next boot, beside skep's containers.
pub(super) fn warn_if_docker_starts_at_boot() -> Option<String> {
    let links = ["multi-user.target.wants/docker.service", "sockets.target.wants/docker.socket"];
    links.iter().any(|link| Path::new("/etc/systemd/system").join(link).exists()).then(|| {
        "the next boot starts docker's containers too, on their old data: run `systemctl disable docker.socket docker`".to_owned()
    })
}
