//! Remembers the keys that `route renew` has withdrawn, so that no import brings them back.
//!
//! The import blocklist identifies TLS keys instead of certificates. Traefik reuses the key when it renews a certificate, so a newer
//! certificate may still contain a withdrawn key.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_cluster_api::{RouteAuthority, StoreAction, WithdrawnKey};
use skep_cluster_store::{TRANSACTION_ACTIONS_MAX, View, remove_record};
use x509_parser::pem::parse_x509_pem;

use super::backoff::after;
use super::{sha256_base64url, spares};

/// How long a withdrawn key is remembered, counted from the expiry of its certificate.
const RETENTION: Duration = Duration::from_hours(365 * 24);

/// Returns store actions that record the keys of `host`'s ACME certificates as withdrawn, which blocks importing them again. The actions
/// also delete `WithdrawnKey` records that are past their retention period.
pub(super) fn add(view: &View, host: &str, now_ns: i64) -> Vec<StoreAction> {
    let served_certificate = view.route_certificates().get(host).map(AsRef::as_ref);
    let acme_certificates = spares::of(view, host)
        .iter()
        .chain(served_certificate)
        .filter(|entry| !entry.issuer.starts_with(RouteAuthority::INTERNAL));
    let expiry_by_key: BTreeMap<String, i64> =
        acme_certificates.filter_map(|entry| Some((key_digest(&entry.chain_pem)?, entry.expires_at_ns))).collect();
    // When expiring `WithdrawnKey` records, use a time no later than the served certificate's `notBefore` date. The certificate's issuer
    // set that date, so it limits early deletion if the local clock runs ahead.
    let trusted_time_ns = served_certificate.map_or(0, |entry| entry.valid_from_ns).min(now_ns);
    let outdated_records = view
        .records::<WithdrawnKey>()
        .filter(|(key, entry)| {
            after(entry.expires_at_ns, RETENTION) < trusted_time_ns && !expiry_by_key.contains_key(*key)
        })
        .map(|(key, _)| remove_record::<WithdrawnKey>(key));
    let mut actions = Vec::from_iter(outdated_records.take(TRANSACTION_ACTIONS_MAX / 2));
    for (key, expires_at_ns) in expiry_by_key {
        if view.record::<WithdrawnKey>(&key).is_none_or(|entry| entry.expires_at_ns < expires_at_ns) {
            actions.push(view.put_record(&key, WithdrawnKey { expires_at_ns }));
        }
    }
    actions
}

pub(super) fn contains(view: &View, chain_pem: &str) -> bool {
    key_digest(chain_pem).is_some_and(|key| view.record::<WithdrawnKey>(&key).is_some())
}

fn key_digest(chain_pem: &str) -> Option<String> {
    let (_, pem) = parse_x509_pem(chain_pem.as_bytes()).ok()?;
    let leaf = pem.parse_x509().ok()?;
    Some(sha256_base64url(leaf.public_key().raw))
}
