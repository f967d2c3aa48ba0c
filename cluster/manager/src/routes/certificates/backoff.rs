//! When an attempt may be repeated.

use std::time::Duration;

use skep_cluster_api::CertificateBackoff;
use skep_common::duration::nanoseconds;

/// The back-off, unless it was recorded under different ACME settings.
pub(super) fn current_backoff<'a>(
    backoff: Option<&'a CertificateBackoff>,
    settings_id: &str,
) -> Option<&'a CertificateBackoff> {
    backoff.filter(|backoff| backoff.settings_id == settings_id)
}

pub(super) fn after(time_ns: i64, delay: Duration) -> i64 {
    time_ns.saturating_add(nanoseconds(delay))
}
