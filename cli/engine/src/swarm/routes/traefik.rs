//! The move from Traefik: `route check`, `route import`, and the warnings of a deployment.

use std::sync::Arc;

use skep_cluster_api::{self as api, GetRouteContextRequest, ListServicesRequest, SetTraefikConfigRequest};
pub use skep_routes::Severity;
use skep_routes::{Context, Resolved, TraefikConfig};
use skep_traefik::Mount;
pub use skep_traefik::{Configuration, Entry, FILE_BYTES_MAX, Report, Service, Sources};

use crate::client::Swarm;
use crate::convert::service_to_docker::to_docker_spec;
use crate::convert::traefik::{is_traefik_label, mounted_blobs, template_mount, to_checked_service};
use crate::docker::service::ServiceSpec;
use crate::error::Result;
use crate::swarm::blobs::BlobKind;

/// The state that a swarm's routes depend on, besides its services. The default value represents a new swarm.
#[derive(Clone, Default)]
pub struct RouteContext {
    /// The configuration that `route import` has stored.
    pub imported: Configuration,
    version: u64,
    context: Context,
}

impl RouteContext {
    /// Reports where skep's proxy would differ from Traefik for these services. Also returns the Traefik configuration to import.
    pub fn check(&self, services: &[Service], sources: &Sources<'_>) -> (Report, Configuration) {
        skep_traefik::check(services, sources, &self.imported, self.context.clone())
    }
}

/// When [`Swarm::import_traefik`] stores a configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImportMode {
    /// Never store the imported Traefik configuration.
    DryRun,
    /// Store the imported Traefik configuration only if it is complete, and no route would become more widely accessible or stop being
    /// served.
    IfSafe,
    /// Store the imported Traefik configuration even if it is incomplete, or if a route would become more widely accessible or stop being
    /// served.
    Force,
}

impl Swarm {
    /// Fetches the state that the routes depend on.
    ///
    /// # Errors
    /// The leader is unreachable.
    pub async fn route_context(&self) -> Result<RouteContext> {
        let stored_context = self.client().get_route_context(GetRouteContextRequest {}).await?;
        let api::TraefikConfig { static_options, dynamic_options } = stored_context.config.unwrap_or_default();
        let context = Context {
            traefik: Some(Arc::new(TraefikConfig::parse(&static_options, &dynamic_options))),
            dns_domains: stored_context.dns_domains,
            acme_hosts: stored_context.acme_hosts.into_iter().collect(),
            has_fallback_certificate: stored_context.has_fallback_certificate,
        };
        Ok(RouteContext {
            imported: Configuration { static_options, dynamic_options },
            version: stored_context.version,
            context,
        })
    }

    /// All services, oldest first. Those that run Traefik, and the one that `traefik_service` names, come with their configs.
    ///
    /// # Errors
    /// The leader is unreachable.
    pub async fn services_to_check(&self, traefik_service: Option<&str>) -> Result<Vec<Service>> {
        let mut services = Vec::new();
        for (mut service, spec) in self.list_oldest_first().await? {
            if service.is_traefik() || traefik_service == Some(service.name.as_str()) {
                for (path, kind, name) in mounted_blobs(&spec) {
                    service.mounts.insert(path, self.read_mounted_blob(kind, name).await?);
                }
            }
            services.push(service);
        }
        Ok(services)
    }

    async fn read_mounted_blob(&self, kind: BlobKind, name: &str) -> Result<Mount> {
        if kind == BlobKind::Secret {
            return Ok(Mount::Unreadable(format!("the secret {name} can be read only from its stack file, with -c")));
        }
        let spec = self.get_secret_or_config(kind, name).await?.spec;
        Ok(if spec.templating.is_some() {
            template_mount(name)
        } else {
            Mount::Content(spec.data.unwrap_or_default().0)
        })
    }

    async fn list_oldest_first(&self) -> Result<Vec<(Service, ServiceSpec)>> {
        let mut services = self.client().list_services(ListServicesRequest::default()).await?.services;
        services.sort_by_key(|service| service.meta.map(|meta| meta.created_at_ns));
        let convert_service = |stored_service: &api::Service| {
            let spec = to_docker_spec(stored_service.spec.as_ref());
            let mut service = to_checked_service(&spec);
            service.is_on_ingress |=
                stored_service.endpoint.as_ref().is_some_and(|endpoint| !endpoint.route_ports.is_empty());
            (service, spec)
        };
        Ok(services.iter().map(convert_service).collect())
    }

    /// Replaces the Traefik configuration stored in the swarm, and returns whether the new one was stored. Adds an entry to `import_report`
    /// for each route that would become more widely accessible or stop being served.
    ///
    /// # Errors
    /// The configuration is too large, or another import has finished since `observed_context` was read.
    pub async fn import_traefik(
        &self,
        observed_context: &RouteContext,
        Configuration { static_options, dynamic_options }: Configuration,
        mode: ImportMode,
        import_report: &mut Report,
    ) -> Result<bool> {
        let request = SetTraefikConfigRequest {
            config: Some(api::TraefikConfig { static_options, dynamic_options }),
            seen_version: observed_context.version,
            force: mode == ImportMode::Force,
            dry_run: mode == ImportMode::DryRun || mode == ImportMode::IfSafe && import_report.is_incomplete,
        };
        let response = self.client().set_traefik_config(request).await?;
        for (route, effect) in response.regressions {
            import_report.add(Severity::Refused, &route, format!("compared with the swarm's current routes, {effect}"));
        }
        Ok(response.is_stored)
    }

    /// Previews the swarm's proxy routes after deploying `specs`, using service names in place of service IDs. Services in
    /// `pruned_services` are left out unless they are also in `specs`. Returns `None` if no spec has Traefik labels, or if the swarm is not
    /// configured to read them.
    pub(crate) async fn preview_labels(
        &self,
        specs: &[&ServiceSpec],
        pruned_services: &[&str],
    ) -> Result<Option<Resolved>> {
        let has_labels = specs.iter().any(|spec| spec.labels.iter().flatten().any(|(key, _)| is_traefik_label(key)));
        if !has_labels || !self.reads_traefik_labels().await? {
            return Ok(None);
        }
        let mut services = Vec::from_iter(self.list_oldest_first().await?.into_iter().map(|(service, _)| service));
        let has_spec = |name: &String| specs.iter().any(|spec| spec.name.as_ref() == Some(name));
        services.retain(|service| !pruned_services.contains(&service.name.as_str()) || has_spec(&service.name));
        for changed_service in specs.iter().map(|spec| to_checked_service(spec)) {
            match services.iter_mut().find(|service| service.name == changed_service.name) {
                Some(service) => *service = changed_service,
                None => services.push(changed_service),
            }
        }
        Ok(Some(skep_traefik::resolve(&services, &self.route_context().await?.context)))
    }
}
