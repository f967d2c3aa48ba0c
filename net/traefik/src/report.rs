//! Lists what would differ if skep's proxy took Traefik's place.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::Serialize;
use skep_routes::{Context, Resolved, Severity, TraefikConfig};

use crate::flags;
use crate::load::{Configuration, Sources, load};
use crate::service::{Service, resolve};

/// The report from [`check`] on how routing would differ if skep's HTTP proxy replaced Traefik.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Report {
    /// The files, arguments and variables that were read.
    pub sources: Vec<String>,
    /// Whether part of Traefik's configuration could not be read, so that a route may lack a protection such as authentication.
    #[serde(rename = "Incomplete")]
    pub is_incomplete: bool,
    /// All routes.
    pub routes: Vec<CheckedRoute>,
    /// The differences, with the most severe last.
    pub differences: BTreeSet<Finding>,
    /// The services whose tasks are replaced when the proxy starts to serve them.
    pub restarts: Vec<String>,
    /// The flags to pass to `swarm update`, each as `--flag=VALUE`. A value in capitals is a placeholder for the user to replace.
    pub flags: Vec<String>,
}

/// A route, and whether skep would serve it.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct CheckedRoute {
    /// `HOST[/PATH]`, or the router's name.
    pub name: String,
    /// The service that declares the route.
    pub service: String,
    /// Whether skep would serve the route; false if it is rejected.
    pub served: bool,
}

/// One difference between how Traefik and skep's proxy would behave.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Finding {
    /// How serious the difference is.
    pub severity: Severity,
    /// The service whose labels cause the difference; empty if Traefik's own configuration does.
    pub service: String,
    /// The router, option or file that the difference concerns.
    pub subject: String,
    /// The cause and the remedy.
    pub message: String,
}

impl Report {
    /// Whether a Traefik router would not be served, or could lose a protection such as authentication.
    pub fn has_errors(&self) -> bool {
        self.differences.iter().any(|finding| finding.severity == Severity::Refused)
    }

    /// Adds a difference from Traefik that no service's labels cause.
    pub fn add(&mut self, severity: Severity, subject: &str, message: impl Into<String>) {
        self.add_for("", severity, subject, message);
    }

    fn add_for(&mut self, service: &str, severity: Severity, subject: &str, message: impl Into<String>) {
        let (service, subject) = (service.to_owned(), subject.to_owned());
        self.differences.insert(Finding { severity, service, subject, message: message.into() });
    }

    pub(crate) fn add_unread(&mut self, source: &str, message: impl Into<String>) {
        self.is_incomplete = true;
        self.add(Severity::Refused, source, message);
    }

    pub(crate) fn add_flag(&mut self, flag: &str, value: &str) {
        let flag = format!("{flag}={value}");
        if !self.flags.contains(&flag) {
            self.flags.push(flag);
        }
    }

    fn add_routes(&mut self, resolved_routes: &Resolved, unroutable_services: &BTreeSet<&String>) {
        for service in &resolved_routes.services {
            self.routes.extend(service.routes.iter().map(|route| CheckedRoute {
                name: route.matcher.to_string(),
                service: service.service_name.clone(),
                served: route.error.is_none()
                    && route.target.iter().all(|route_target| !unroutable_services.contains(&route_target.service_id)),
            }));
        }
        for problem in &resolved_routes.problems {
            self.routes.push(CheckedRoute {
                name: problem.name.clone(),
                service: problem.service_id.clone(),
                served: false,
            });
        }
        for difference in &resolved_routes.differences {
            self.add_for(&difference.service_id, difference.severity, &difference.subject, &difference.message);
        }
    }

    fn add_service(&mut self, service: &Service, resolved_routes: &Resolved) {
        let is_route_target = resolved_routes.served_targets.contains(&service.name);
        if is_route_target && service.is_unroutable {
            let message =
                "the proxy reaches neither jobs nor the networks host and none: use a service on another network";
            self.add_for(&service.name, Severity::Refused, "tasks", message);
        } else if is_route_target && !service.is_on_ingress {
            self.restarts.push(service.name.clone());
        }
        let defines_router_or_middleware =
            |key: &String| [".routers.", ".middlewares."].iter().any(|part| key.to_ascii_lowercase().contains(part));
        if service.is_traefik() && service.labels.keys().any(defines_router_or_middleware) {
            let message = "their routers and middlewares end with Traefik's service: before you remove it, move those that \
                           you need to another service or to a dynamic file";
            self.add_for(&service.name, Severity::Warning, "labels", message);
        }
        let is_label_misplaced = |key: &String| {
            let lowercase_key = key.to_ascii_lowercase();
            let is_routing_label = lowercase_key.starts_with("traefik.")
                && (lowercase_key.contains(".routers.") || lowercase_key.contains(".frontend."));
            is_routing_label && !service.labels.contains_key(key)
        };
        if service.container_labels.keys().any(is_label_misplaced) {
            let message = "the proxy does not read routers from them: move them to deploy.labels";
            self.add_for(&service.name, Severity::Refused, "container labels", message);
        }
    }
}

/// Reports how skep's proxy would serve the services' Traefik routers, assuming that the `swarm update` flags suggested in the report are
/// applied. Also returns the Traefik configuration to import. `stored_config` and `route_context` are the swarm's current settings, or the
/// defaults.
pub fn check(
    services: &[Service],
    config_sources: &Sources<'_>,
    stored_config: &Configuration,
    mut route_context: Context,
) -> (Report, Configuration) {
    let mut migration_report = Report::default();
    let mut configuration = load(services, config_sources, stored_config, &mut migration_report);
    configuration.remove_unused_values();
    let Configuration { static_options, dynamic_options } = &configuration;
    let dns_domains = flags::dns_domains(&configuration, services);
    flags::suggest(static_options, services, &dns_domains, &mut migration_report);
    if route_context.dns_domains.is_empty() {
        route_context.dns_domains = dns_domains;
    }
    route_context.traefik = Some(Arc::new(TraefikConfig::parse(static_options, dynamic_options)));
    let resolved_routes = resolve(services, &route_context);
    migration_report.add_routes(
        &resolved_routes,
        &services
            .iter()
            .filter(|service_spec| service_spec.is_unroutable)
            .map(|service_spec| &service_spec.name)
            .collect(),
    );
    services.iter().for_each(|service| migration_report.add_service(service, &resolved_routes));
    (migration_report, configuration)
}
