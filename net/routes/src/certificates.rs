//! Chooses the source of each host's certificate. An ACME order makes the host name public, so a certificate is ordered only if the
//! configuration asks for one.

use std::collections::{BTreeMap, HashSet};

use crate::conflicts::Claims;
use crate::declaration::{CertificateNeed, DeclaredRoute};
use crate::{Context, Declaration, HostMatch, Tls, values};

pub(crate) struct Sources<'a> {
    claims: &'a Claims<'a>,
    context: &'a Context,
    /// The hosts and wildcards for which a route or a Traefik router's `tls.domains` allows ordering an ACME certificate.
    public: HashSet<&'a HostMatch>,
}

impl<'a> Sources<'a> {
    pub(crate) fn new(services: &[&'a Declaration], route_owners: &'a Claims<'a>, context: &'a Context) -> Self {
        let routes = services.iter().flat_map(|service| &service.routes);
        let hosts = routes.filter(|it| it.certificate == CertificateNeed::Public).map(|it| &it.route.matcher.host);
        let domains = services.iter().flat_map(|service| &service.domains);
        Self { claims: route_owners, context, public: hosts.chain(domains).collect() }
    }

    /// Adds the certificates that a route needs, and returns their source.
    pub(crate) fn add_route(&self, declared_route: &DeclaredRoute, certificates: &mut BTreeMap<String, Tls>) -> Tls {
        let host = &declared_route.route.matcher.host;
        let mut certificate_source = self.add(host, certificates);
        if certificate_source == Tls::Off && !matches!(host, HostMatch::Exact(_)) {
            for domain in &declared_route.domains {
                // A route with a host pattern inherits only an ACME or internal CA certificate source from its domains. A certificate
                // stored in a secret is validated against the host of each route that uses it, and a pattern would fail that validation.
                if let tls @ (Tls::Acme | Tls::Internal) = self.add(domain, certificates) {
                    certificate_source = tls;
                }
            }
        }
        certificate_source
    }

    /// Adds a host's certificate, if it can have one.
    pub(crate) fn add(&self, host: &HostMatch, certificates: &mut BTreeMap<String, Tls>) -> Tls {
        let certificate_source = self.source(host);
        if certificate_source != Tls::Off {
            certificates.insert(host.to_string(), certificate_source.clone());
        }
        if let Some(wildcard) = self.kept_wildcard(host).filter(|_| certificate_source == Tls::Acme) {
            certificates.entry(wildcard.to_string()).or_insert(Tls::Acme);
        }
        certificate_source
    }

    fn source(&self, host: &HostMatch) -> Tls {
        if let Some(explicit_source) = self.claims.named_source(host) {
            return explicit_source.clone();
        }
        let is_acme_host = || self.context.acme_hosts.contains(&host.to_string());
        let default_source = values::default_tls(host);
        match host {
            HostMatch::Exact(name) => {
                let wildcard_source =
                    name.split_once('.').map(|(_, domain)| self.source(&HostMatch::Wildcard(domain.to_owned())));
                match wildcard_source {
                    Some(certificate_source @ (Tls::Secret(_) | Tls::Acme)) => certificate_source,
                    _ if self.kept_wildcard(host).is_some() => Tls::Acme,
                    _ if default_source != Tls::Acme || self.public.contains(host) || is_acme_host() => default_source,
                    _ if self.context.has_fallback_certificate => Tls::Off,
                    _ => Tls::Internal,
                }
            }
            HostMatch::Wildcard(domain)
                if default_source == Tls::Off
                    && self.public.contains(host)
                    && (self.has_dns(domain) || is_acme_host()) =>
            {
                Tls::Acme
            }
            _ => default_source,
        }
    }

    /// The wildcard above a host that asks for no certificate of its own, if the swarm has its certificate and can renew it.
    fn kept_wildcard(&self, host: &HostMatch) -> Option<HostMatch> {
        let HostMatch::Exact(name) = host else { return None };
        let domain =
            name.split_once('.').filter(|_| !self.public.contains(host) && self.claims.named_source(host).is_none())?.1;
        let wildcard = HostMatch::Wildcard(domain.to_owned());
        (self.has_dns(domain) && self.context.acme_hosts.contains(&wildcard.to_string())).then_some(wildcard)
    }

    fn has_dns(&self, name: &str) -> bool {
        self.context.dns_domains.iter().any(|domain| {
            domain.is_empty() || name.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
        })
    }
}
