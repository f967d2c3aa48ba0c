//! Spare certificates: a host's stored certificates that come from a different ACME directory than the one that it serves.
//!
//! Every transaction that changes a hostname's spare certificates also writes its `RouteCertificate`. The version check on that object
//! therefore detects concurrent writes to the spare certificates too.

use std::cmp::Reverse;

use skep_cluster_api::{RouteAuthority, RouteCertificate, SpareCertificates, StoreAction};
use skep_cluster_store::{View, remove_record};

use super::driver::put;

/// The maximum number of spare certificates per host.
const SPARES_MAX: usize = 4;

pub(super) fn of<'a>(view: &'a View, host: &str) -> &'a [RouteCertificate] {
    view.record::<SpareCertificates>(host).map_or(&[], |spares| &spares.certificates)
}

/// Whether the certificate is from an ACME server, and has not expired.
pub(super) fn is_valid_acme(certificate: &RouteCertificate, now_ns: i64) -> bool {
    certificate.expires_at_ns > now_ns && !certificate.issuer.starts_with(RouteAuthority::INTERNAL)
}

/// Whether the certificate may be served. `route renew` withdraws a key by clearing its renewal time.
pub(super) fn is_reusable(certificate: &RouteCertificate, now_ns: i64) -> bool {
    is_valid_acme(certificate, now_ns) && certificate.renew_at_ns != 0
}

/// Returns a copy of the certificate record without its store metadata, its pending ACME order and its retry backoff.
pub(super) fn detached(record: &RouteCertificate) -> RouteCertificate {
    let mut certificate = RouteCertificate { meta: None, backoff: None, ..record.clone() };
    certificate.clear_order();
    certificate
}

/// Returns at most two store actions, which save `served_certificate` as the hostname's active certificate and delete its expired spare
/// certificates. `new_spare` is kept for later reuse if it came from a different ACME directory.
pub(super) fn replace(
    view: &View,
    new_spare: &RouteCertificate,
    served_certificate: RouteCertificate,
    now_ns: i64,
) -> Vec<StoreAction> {
    let stored_spares = of(view, &served_certificate.id);
    let mut certificates =
        Vec::from_iter(stored_spares.iter().filter(|spare| spare.issuer != new_spare.issuer).cloned());
    certificates.push(detached(new_spare));
    certificates.retain(|spare| spare.issuer != served_certificate.issuer && is_reusable(spare, now_ns));
    certificates.sort_by_key(|spare| Reverse(spare.expires_at_ns));
    certificates.truncate(SPARES_MAX);
    let spares_action = if certificates.is_empty() {
        discard(view, &served_certificate.id)
    } else {
        (certificates != stored_spares)
            .then(|| view.put_record(&served_certificate.id, SpareCertificates { certificates }))
    };
    [put(served_certificate)].into_iter().chain(spares_action).collect()
}

pub(super) fn discard(view: &View, host: &str) -> Option<StoreAction> {
    view.record::<SpareCertificates>(host).map(|_| remove_record::<SpareCertificates>(host))
}
