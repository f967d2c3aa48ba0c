//! The swarm-wide inputs for resolving HTTP routes, other than the service specs: for example the Traefik configuration and the TLS
//! certificates.

use std::sync::Arc;

use skep_cluster_api::{self as api, Record, RouteAuthority, RouteCertificate};
use skep_cluster_store::{Table, View};
use skep_routes::{Context, TraefikConfig};

/// Caches the route resolution context across store views. It parses Traefik's configuration and lists the certificates only when they
/// change.
#[derive(Default)]
pub(super) struct ContextCache {
    pub(super) context: Context,
    record: Option<Arc<Record>>,
    /// The stored route certificates; `None` while no route can depend on them.
    certificates: Option<Table<String, RouteCertificate>>,
}

impl ContextCache {
    /// Refreshes the cached Traefik configuration, and returns whether service labels have to be parsed again.
    pub(super) fn update_traefik(&mut self, view: &View) -> bool {
        let (record, reads_labels) = (view.traefik_record(), view.reads_traefik_labels());
        if reads_labels == self.context.traefik.is_some()
            && record.map(Arc::as_ptr) == self.record.as_ref().map(Arc::as_ptr)
        {
            return false;
        }
        self.record = record.cloned();
        self.context.traefik = reads_labels.then(|| view.record("").map(parse_traefik).unwrap_or_default());
        true
    }

    /// Returns whether the sources of certificates have changed.
    pub(super) fn update_certificates(&mut self, view: &View) -> bool {
        let are_relevant = view.reads_traefik_labels() || !view.proxy_options().dns_solvers.is_empty();
        let certificates = are_relevant.then(|| view.route_certificates());
        let mut has_changed = replace(&mut self.context.dns_domains, dns_domains(view));
        has_changed |= replace(&mut self.context.has_fallback_certificate, has_fallback_certificate(view));
        if !certificates.zip(self.certificates.as_ref()).is_some_and(|(new, old)| new.ptr_eq(old)) {
            has_changed |=
                replace(&mut self.context.acme_hosts, certificates.into_iter().flat_map(acme_hosts).collect());
            self.certificates = certificates.cloned();
        }
        has_changed
    }
}

/// Sets `field` to `value`, and returns whether it changed.
fn replace<T: PartialEq>(field: &mut T, value: T) -> bool {
    std::mem::replace(field, value) != *field
}

/// The route resolution context with Traefik's labels ignored.
pub(crate) fn base_context(view: &View) -> Context {
    Context {
        traefik: None,
        dns_domains: dns_domains(view),
        acme_hosts: acme_hosts(view.route_certificates()).collect(),
        has_fallback_certificate: has_fallback_certificate(view),
    }
}

pub(crate) fn parse_traefik(config: &api::TraefikConfig) -> Arc<TraefikConfig> {
    Arc::new(TraefikConfig::parse(&config.static_options, &config.dynamic_options))
}

fn dns_domains(view: &View) -> Vec<String> {
    view.proxy_options().dns_solvers.iter().map(|solver| solver.domain.clone()).collect()
}

fn has_fallback_certificate(view: &View) -> bool {
    !view.proxy_options().fallback_cert_secret.is_empty()
}

fn acme_hosts(certificates: &Table<String, RouteCertificate>) -> impl Iterator<Item = String> {
    let acme_certificates =
        certificates.values().filter(|it| !it.issuer.is_empty() && !it.issuer.starts_with(RouteAuthority::INTERNAL));
    acme_certificates.map(|certificate| certificate.id.clone())
}
