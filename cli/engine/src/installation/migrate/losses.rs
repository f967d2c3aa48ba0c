//! Lists what a host has that is no object of Docker's API, and does not move.

use std::path::Path;

use super::inventory::DockerInventory;

/// What every migration of such objects loses.
pub(super) fn find_host_losses(docker: &DockerInventory) -> Vec<String> {
    let mut lines = Vec::new();
    if docker.swarm.as_ref().is_some_and(|swarm| !swarm.services.is_empty()) {
        lines.push("the registry logins of services: pass --with-registry-auth to the next deploy".to_owned());
        lines.push(
            "what tasks have written outside volumes, and their limits from dockerd: they start with 1,024 open files"
                .to_owned(),
        );
    }
    let redirected = docker.redirected_mounts.iter();
    lines.extend(
        redirected.map(|path| {
            format!("the path {path}: the copies mount its volume instead, so change it in your files too")
        }),
    );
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
