//! Warnings for the `x-skep` keys and Traefik's labels, which have no effect on a single host.

use skep_compose::extensions::KEY;
use skep_compose::model::Service;
use skep_compose::{Project, Warning};

use crate::convert::traefik::is_traefik_label;

const IGNORED: &str = "ignored: it applies only in a swarm, see `skep stack deploy`";

/// Returns one warning for each `x-skep` key of a service, and of its secret and config entries.
pub(super) fn ignored_key_warnings(project: &Project, service_key: &str, service: &Service) -> Vec<Warning> {
    let mut warnings = traefik_label_warnings(project, service_key, service);
    for field in service.extensions.keys() {
        warnings.push(project.warning(&["services", service_key, KEY, &field], IGNORED));
    }
    if let Some(index) = service.ports.iter().position(|port| port.extensions.source.is_some()) {
        warnings.push(project.warning(&["services", service_key, "ports", &index.to_string(), KEY, "source"], IGNORED));
    }
    for (section, entries) in [("secrets", &service.secrets), ("configs", &service.configs)] {
        for (index, entry) in entries.iter().enumerate() {
            let entry_warning = |field: &str, text: &str| {
                project.warning(&["services", service_key, section, &index.to_string(), KEY, field], text)
            };
            if entry.extensions.is_env() {
                warnings.push(entry_warning("type", "ignored: outside a swarm, the secret is mounted as a file"));
            }
            if entry.extensions.on_change.is_some() {
                warnings.push(entry_warning("on_change", IGNORED));
            }
        }
    }
    warnings
}

/// Warns that a service's Traefik labels are ignored. Container labels get no warning if the project runs Traefik itself, which reads them.
fn traefik_label_warnings(project: &Project, service_key: &str, service: &Service) -> Vec<Warning> {
    const UNREAD: &str =
        "skep's proxy ignores Traefik's labels outside a swarm: run Traefik itself, or see `skep stack deploy`";
    let is_routing_label = |(name, value): (&String, &String)| is_traefik_label(name) && value != "false";
    let runs_traefik = |service: &Service| {
        skep_traefik::Service { image: service.image.clone().unwrap_or_default(), ..Default::default() }.is_traefik()
    };
    let mut warnings = Vec::new();
    if service.labels.iter().any(is_routing_label) && !project.services.values().any(runs_traefik) {
        warnings.push(project.warning(&["services", service_key, "labels"], UNREAD));
    }
    if service.deploy.as_ref().is_some_and(|deploy| deploy.labels.iter().any(is_routing_label)) {
        warnings.push(project.warning(
            &["services", service_key, "deploy", "labels"],
            "Traefik's labels here apply only in a swarm, see `skep stack deploy`",
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::compose::fixture::project;

    const FILE: &str = "services:
  db:
    image: i
    x-skep: {single: true, routes: ['db.localhost:80']}
    ports: [{target: 80, x-skep: {source: masquerade}}]
    secrets: [{source: s, x-skep: {type: env}}]
    volumes: ['data:/data']
secrets: {s: {content: a}}
volumes: {data: {x-skep: {backup: {target: t, schedule: '@daily'}}}}
";

    #[test]
    fn compose_warns_of_traefik_labels_unless_project_runs_traefik() {
        let count = |labels: &str, other: &str| {
            let project = project(&format!("services: {{a: {{image: i, {labels}}}, b: {{image: '{other}'}}}}"));
            ignored_key_warnings(&project, "a", &project.services["a"]).len()
        };
        assert_eq!(count("labels: [traefik.enable=true]", "traefik/whoami"), 1);
        assert_eq!(count("labels: [traefik.enable=true]", "traefik:v3"), 0);
        assert_eq!(count("labels: [traefik.enable=false]", "i"), 0);
        assert_eq!(count("deploy: {labels: [traefik.enable=true]}", "traefik:v3"), 1);
    }

    #[test]
    fn compose_warns_of_each_ignored_key_with_line_number() {
        let project = project(FILE);
        let warnings = ignored_key_warnings(&project, "db", &project.services["db"]);
        let lines: Vec<usize> = warnings.into_iter().filter_map(|warning| Some(warning.place?.line)).collect();
        assert_eq!(lines, [4, 4, 5, 6]);
    }
}
