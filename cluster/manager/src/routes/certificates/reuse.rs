//! Finds a stored TLS certificate that a hostname can reuse instead of ordering one from the ACME server. This is either a wildcard
//! certificate that covers the hostname, or a spare that is stored but not currently served. This module does no I/O.
//!
//! The host gets a copy of the wildcard's certificate, so it keeps the certificate when the wildcard's route is removed.

use std::collections::BTreeMap;

use skep_cluster_api::RouteCertificate;
use skep_cluster_store::View;
use skep_routes::Tls;

use super::backoff::current_backoff;
use super::settings::AcmeSettings;
use super::spares;

/// Where a host's next certificate comes from.
pub(super) enum Source<'a> {
    /// The certificate is in the store, and is to be served now.
    Stored(&'a RouteCertificate),
    /// The host's certificate will come from the next ACME order of the wildcard that covers it.
    Wildcard,
    OwnOrder,
}

/// The wildcard whose certificate would cover this host.
pub(super) fn wildcard_above(host: &str) -> Option<String> {
    host.split_once('.').filter(|(label, _)| *label != "*").map(|(_, domain)| format!("*.{domain}"))
}

pub(super) fn find_source<'a>(
    view: &'a View,
    hosts: &BTreeMap<String, Tls>,
    host_record: &RouteCertificate,
    settings: &AcmeSettings,
    now_ns: i64,
) -> Source<'a> {
    let rank_certificate = |certificate: &RouteCertificate| {
        let is_current = certificate.issuer == settings.server.directory && certificate.expires_at_ns > now_ns;
        (settings.preserves(certificate, now_ns), is_current)
    };
    let name = wildcard_above(&host_record.id).unwrap_or_default();
    let wildcard_record = view.route_certificates().get(&name).map(AsRef::as_ref);
    let reusable_certificates = spares::of(view, &host_record.id)
        .iter()
        .chain(wildcard_record)
        .filter(|candidate| spares::is_reusable(candidate, now_ns));
    if let Some(better_certificate) = reusable_certificates
        .max_by_key(|candidate| rank_certificate(candidate))
        .filter(|best_candidate| rank_certificate(best_candidate) > rank_certificate(host_record))
    {
        return Source::Stored(better_certificate);
    }
    if hosts.get(&name) != Some(&Tls::Acme) || !settings.can_validate(&name) {
        return Source::OwnOrder;
    }
    match wildcard_record.filter(|wildcard_record| wildcard_record.chain_pem != host_record.chain_pem) {
        Some(candidate) if candidate.issuer == host_record.issuer && candidate.renew_at_ns > now_ns => {
            Source::Stored(candidate)
        }
        // ACME orders for the wildcard certificate are failing, so order a separate certificate for this hostname. Its current certificate
        // could expire while it waits for the wildcard.
        Some(candidate)
            if !host_record.chain_pem.is_empty()
                && current_backoff(candidate.backoff.as_ref(), &settings.id).is_some() =>
        {
            Source::OwnOrder
        }
        _ => Source::Wildcard,
    }
}
