//! Converts a service's spec to what a check of Traefik's labels needs.

use skep_cluster_model::BlobKind;
use skep_traefik::{Mount, Service};

use crate::docker::service::{PortConfig, ServiceSpec};

/// Converts a service's spec for the check of Traefik's labels. Configs and secrets are left out: see [`mounted_blobs`].
pub(crate) fn to_checked_service(spec: &ServiceSpec) -> Service {
    let container = spec.task_template.container_spec.clone().unwrap_or_default();
    let iter_networks = || spec.task_template.networks.iter().flatten();
    let iter_ports = || spec.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports).flatten();
    let to_port_numbers = |port: &PortConfig| {
        Some((u16::try_from(port.target_port?).ok()?, u16::try_from(port.published_port.unwrap_or(0)).ok()?))
    };
    let mounts = container.mounts.into_iter().flatten().filter_map(|mount| match mount.kind.as_str() {
        "tmpfs" => None,
        "bind" => Some((mount.target, Mount::Host(mount.source))),
        kind => Some((mount.target, Mount::Unreadable(format!("skep cannot look into the {kind} {}", mount.source)))),
    });
    let routes = spec.routes.clone().unwrap_or_default();
    Service {
        name: spec.name.clone().unwrap_or_default(),
        aliases: iter_networks().flat_map(|network| &network.aliases).flatten().cloned().collect(),
        labels: spec.labels.clone().unwrap_or_default(),
        container_labels: container.labels.unwrap_or_default(),
        ports: iter_ports()
            .filter(|port| port.protocol.as_deref().is_none_or(|it| it == "tcp"))
            .filter_map(to_port_numbers)
            .collect(),
        is_on_ingress: !routes.is_empty() || iter_ports().any(|port| port.publish_mode.as_deref() != Some("host")),
        routes,
        is_unroutable: spec.mode.is_job()
            || iter_networks().any(|it| matches!(it.target.as_deref(), Some("host" | "none"))),
        image: container.image.unwrap_or_default(),
        command: container.command.into_iter().chain(container.args).flatten().collect(),
        environment: container.env.unwrap_or_default(),
        directory: container.dir.unwrap_or_default(),
        mounts: mounts.collect(),
    }
}

/// The path in the container, the kind and the name of each config and secret that a service mounts.
pub(crate) fn mounted_blobs(spec: &ServiceSpec) -> Vec<(String, BlobKind, &str)> {
    let Some(container) = &spec.task_template.container_spec else { return Vec::new() };
    let mut mounted_files = Vec::new();
    for (kind, directory, references) in
        [(BlobKind::Config, "", &container.configs), (BlobKind::Secret, "/run/secrets", &container.secrets)]
    {
        for reference in references.iter().flatten() {
            let name = reference.config_name.as_deref().or(reference.secret_name.as_deref()).unwrap_or_default();
            let target_path = reference.file.as_ref().and_then(|file| file.name.as_deref()).unwrap_or(name);
            let path = if target_path.starts_with('/') {
                target_path.to_owned()
            } else {
                format!("{directory}/{target_path}")
            };
            mounted_files.push((path, kind, name));
        }
    }
    mounted_files
}

pub(crate) fn is_traefik_label(key: &str) -> bool {
    key.split_once('.').is_some_and(|(prefix, _)| prefix.eq_ignore_ascii_case("traefik"))
}

/// The mount of a templated config or secret. It counts as unreadable, because the template is rendered for each task.
pub(crate) fn template_mount(name: &str) -> Mount {
    Mount::Unreadable(format!("{name} is a template, which is filled in for each task"))
}
