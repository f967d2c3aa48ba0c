//! Pauses certificate requests for all domains when the ACME server reports a rate limit or an overload.
//!
//! All domains are paused, because an ACME rate limit error does not specify whether it applies to one domain or to the whole account. The
//! pause lasts at most a minute, since Let's Encrypt's per-account order and request limits refill within that time. The pause is stored in
//! the `backoff` field of the ACME account record.

use std::time::Duration;

use skep_cluster_api::{CertificateBackoff, RouteAuthority};
use skep_cluster_store::{View, create, update};

use super::backoff::{after, current_backoff};
use super::driver::{CONCURRENT_JOBS, Driver};
use super::failure::Failure;
use super::settings::AcmeSettings;

/// The `CertificateBackoff::settings_id` that marks a pause of all ACME requests. An ordinary back-off ends when the ACME settings change;
/// this fixed ID lets the pause survive such a change.
pub(super) const PAUSE_ID: &str = "pause";
pub(super) const SHARED_PAUSE_MAX: Duration = Duration::from_mins(1);
/// For this long after a pause caused by the ACME server's rate limit or overload, only one certificate job runs at a time.
const RECOVERY: Duration = Duration::from_secs(10);

impl Driver {
    /// Stores the pause of all ACME requests that a rate limit or overload failure requires, if any.
    pub(super) async fn pause_after(&self, failure: &Failure, settings: &AcmeSettings) {
        if failure.pause.is_zero() {
            return;
        }
        let end_ns = after(self.env.clock.now_ns(), failure.pause);
        loop {
            let account_record = self.stored_account(settings);
            if current_backoff(account_record.backoff.as_ref(), PAUSE_ID)
                .is_some_and(|existing_pause| existing_pause.next_attempt_at_ns >= end_ns)
            {
                return;
            }
            let backoff = Some(CertificateBackoff {
                settings_id: PAUSE_ID.to_owned(),
                next_attempt_at_ns: end_ns,
                error: failure.message.clone(),
                ..CertificateBackoff::default()
            });
            let account = RouteAuthority { id: settings.server.directory.clone(), backoff, ..account_record };
            if self.commit(vec![if account.meta.is_some() { update(account) } else { create(account) }]).await.is_ok() {
                return;
            }
        }
    }
}

/// The most recent pause of all ACME work, which may have ended.
pub(super) fn last_pause<'a>(view: &'a View, settings: &AcmeSettings) -> Option<&'a CertificateBackoff> {
    current_backoff(view.route_authorities().get(&settings.server.directory)?.backoff.as_ref(), PAUSE_ID)
}

/// The maximum number of jobs that may run now. `has_passed` returns whether a time is in the past.
pub(super) fn job_limit(view: &View, settings: &AcmeSettings, mut has_passed: impl FnMut(i64) -> bool) -> usize {
    match last_pause(view, settings).map(|pause| pause.next_attempt_at_ns) {
        Some(end_ns) if !has_passed(end_ns) => 0,
        Some(end_ns) if !has_passed(after(end_ns, RECOVERY)) => 1,
        _ => CONCURRENT_JOBS,
    }
}
