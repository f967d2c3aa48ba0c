//! Queries about the proxy's settings and the certificates of routes.

use std::sync::Arc;

use skep_cluster_api::{Record, RouteAuthority, RouteCertificate, TraefikConfig};
use skep_cluster_model::{ProxySpec, ServiceSpec};

use super::records::RecordBody;
use super::{ServiceGroup, Table, View};

impl View {
    pub fn route_certificates(&self) -> &Table<String, RouteCertificate> {
        &self.route_certificates
    }

    pub fn route_authorities(&self) -> &Table<String, RouteAuthority> {
        &self.route_authorities
    }

    /// The proxy's settings, if it is on.
    pub fn enabled_proxy(&self) -> Option<&ProxySpec> {
        self.cluster()?.spec.proxy.as_ref().filter(|proxy| proxy.enabled)
    }

    /// Whether Traefik's labels declare routes. Like other routes, they do so while the proxy is off, too.
    pub fn reads_traefik_labels(&self) -> bool {
        self.cluster().and_then(|cluster| cluster.spec.proxy.as_ref()).is_some_and(|proxy| proxy.traefik_labels)
    }

    /// The record with Traefik's imported configuration. The `Arc` pointer changes whenever the configuration does.
    pub fn traefik_record(&self) -> Option<&Arc<Record>> {
        self.records.get(TraefikConfig::PREFIX)
    }

    /// Whether this spec may declare routes, judged without parsing them.
    pub fn may_declare_routes(&self, spec: &ServiceSpec) -> bool {
        !spec.routes.is_empty() || self.reads_traefik_labels() && spec.has_traefik_labels()
    }

    /// Whether any service may declare routes. Takes constant time.
    pub fn may_have_routes(&self) -> bool {
        let has_services_in = |group| self.services_in_group(&group).next().is_some();
        has_services_in(ServiceGroup::Routed)
            || self.reads_traefik_labels()
                && (has_services_in(ServiceGroup::WithTraefikLabels) || self.traefik_record().is_some())
    }

    pub fn has_ingress_network(&self) -> bool {
        self.networks().values().any(|network| network.spec.ingress && !network.pending_delete)
    }
}
