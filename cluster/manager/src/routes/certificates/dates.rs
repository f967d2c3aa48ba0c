//! Corrects the deadlines that a leader stored while its clock was ahead. A delay starts again in full, so a rate limit is
//! still respected.

use skep_cluster_api::{CertificateBackoff, Meta, RouteAuthority, RouteCertificate, StoreAction};
use skep_cluster_store::{View, update};
use skep_common::duration::SECOND_NS;

use super::bundle::renewal_time_ns;
use super::settings::AcmeSettings;

/// The clock difference between two leaders below which stored deadlines are not corrected, because that is not worth a write.
const TOLERANCE_NS: i64 = 60 * SECOND_NS;

/// Returns a correcting update for each object whose last write has a timestamp in the future.
pub(super) fn correct_future_dates(view: &View, now_ns: i64) -> impl Iterator<Item = StoreAction> {
    let clock_error_ns = move |meta: Option<Meta>| {
        Some(meta?.updated_at_ns.saturating_sub(now_ns)).filter(|error_ns| *error_ns > TOLERANCE_NS)
    };
    let certificate_updates = view.route_certificates().values().filter_map(move |record| {
        let error_ns = clock_error_ns(record.meta)?;
        // If a renewal was due only because of the wrong clock, drop its back-off here, because no further attempt would clear its error.
        let needs_no_renewal = record.renew_at_ns > now_ns
            && AcmeSettings::from_view(view).is_some_and(|settings| settings.server.directory == record.issuer);
        Some(update(RouteCertificate {
            backoff: shift_backoff(record.backoff.as_ref().filter(|_| !needs_no_renewal), error_ns),
            check_renewal_at_ns: shift(record.check_renewal_at_ns, error_ns),
            ordered_at_ns: record.ordered_at_ns.min(now_ns),
            renew_at_ns: record.renew_at_ns.min(renewal_time_ns(record.valid_from_ns, record.expires_at_ns, now_ns)),
            ..RouteCertificate::clone(record)
        }))
    });
    let accounts = view.route_authorities().values().filter(|account| account.backoff.is_some());
    certificate_updates.chain(accounts.filter_map(move |account| {
        let backoff = shift_backoff(account.backoff.as_ref(), clock_error_ns(account.meta)?);
        Some(update(RouteAuthority { backoff, ..RouteAuthority::clone(account) }))
    }))
}

fn shift_backoff(backoff: Option<&CertificateBackoff>, error_ns: i64) -> Option<CertificateBackoff> {
    backoff.map(|it| CertificateBackoff { next_attempt_at_ns: shift(it.next_attempt_at_ns, error_ns), ..it.clone() })
}

fn shift(time_ns: i64, error_ns: i64) -> i64 {
    time_ns.saturating_sub(error_ns).max(0)
}
