//! DNS-01: publishes an order's TXT value, and removes it when the attempt has ended.
//!
//! A TXT value is written to the swarm's store before it is published, and deleted from the store after its removal from DNS, so any leader
//! can clean up. `DOMAIN` and `*.DOMAIN` have two values under one name, which are added and removed separately.

use std::time::Duration;

use skep_cluster_api::{DnsChallenge, RouteCertificate};
use skep_cluster_model::executor::DnsClient;
use skep_cluster_store::{View, remove_record};
use skep_common::duration::{self, nanoseconds};

use super::backoff::after;
use super::driver::{Driver, Interrupted};
use super::failure::Failure;
use super::sha256_base64url;
use crate::routes::secrets::{find_any_secret, secret_data};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// After a record has not appeared, it stays removed for this many times as long as it was waited for.
const RETRY_FACTOR: u32 = 10;
const RETRY_DELAY_MIN: Duration = Duration::from_secs(10);
const REMOVAL_DELAY_MIN: Duration = Duration::from_secs(10);
const REMOVAL_DELAY_MAX: Duration = Duration::from_hours(1);
/// How many times removing a TXT value is attempted. All attempts together take about a day.
const REMOVAL_ATTEMPTS: u32 = 32;

impl Driver {
    /// Publishes a TXT value, and returns when all authoritative DNS servers have it.
    pub(super) async fn publish_txt(
        &self,
        record: &RouteCertificate,
        secret_name: &str,
        key_authorization: &str,
    ) -> Result<(), Interrupted> {
        let to_failure = |reason: String| Failure::transient(format!("DNS-01 with secret {secret_name}: {reason}"));
        let (dns_client, secret) = self.dns_provider(secret_name).map_err(to_failure)?;
        let dns_timing = dns_client.validate(&secret).map_err(to_failure)?;
        let name = dns_client.record_name(&secret, record.id.trim_start_matches("*.")).await.map_err(to_failure)?;
        let value = sha256_base64url(key_authorization);
        let challenge = DnsChallenge {
            host: record.id.clone(),
            order_url: record.order_url.clone(),
            secret: secret_name.to_owned(),
            name: name.clone(),
            value: value.clone(),
            ..DnsChallenge::default()
        };
        // Store the DNS-01 challenge under its TXT name and value, overwriting any existing record. A record can already exist if the ACME
        // order reuses an authorization, or continues with different DNS provider credentials.
        let action = self.store.view().put_record(&format!("{name}/{value}"), challenge);
        self.commit(vec![action]).await?;
        dns_client.add(&secret, &name, &value).await.map_err(to_failure)?;
        let clock = &self.env.clock;
        let deadline = clock.instant() + dns_timing.timeout;
        while let Err(reason) = dns_client.check(&secret, &name, &value).await {
            if clock.instant() >= deadline {
                let timeout = duration::display(nanoseconds(dns_timing.timeout));
                let failure = to_failure(format!(
                    "the TXT record has not appeared within {timeout}, which is the secret's `timeout`: {reason}"
                ));
                return Err(failure.with_retry_after((RETRY_FACTOR * dns_timing.timeout).max(RETRY_DELAY_MIN)).into());
            }
            clock.sleep(CHECK_INTERVAL).await;
        }
        clock.sleep(dns_timing.delay).await;
        Ok(())
    }

    /// Makes one attempt to remove from DNS the TXT value that `view` has under this key.
    pub(super) async fn remove_txt(&self, view: &View, key: &str) -> Result<(), Interrupted> {
        let Some(mut challenge) = view.record::<DnsChallenge>(key).cloned() else { return Ok(()) };
        let removal_future = async {
            let (dns_client, secret) = self.dns_provider(&challenge.secret).or_else(|reason| {
                // If the secret with the original DNS provider credentials is unusable, use the secret now configured for this domain. The
                // user may have replaced the original secret with one of a different name.
                self.dns_provider(&view.proxy_options().dns_solver_for(&challenge.host).ok_or(reason)?.secret)
            })?;
            dns_client.remove(&secret, &challenge.name, &challenge.value).await
        };
        if let Err(error) = removal_future.await {
            let delay = (REMOVAL_DELAY_MIN * (1 << challenge.failed_removals.min(16))).min(REMOVAL_DELAY_MAX);
            challenge.failed_removals += 1;
            if challenge.failed_removals < REMOVAL_ATTEMPTS {
                (challenge.error, challenge.remove_at_ns) = (error, after(self.env.clock.now_ns(), delay));
                return self.commit(vec![view.put_record(key, challenge)]).await;
            }
            let DnsChallenge { name, value, .. } = &challenge;
            tracing::warn!(name, value, error, "cannot remove the TXT record of an ACME challenge; remove it by hand");
        }
        // Update the record before removing it, because only an update checks the record's version.
        self.commit(vec![view.put_record(key, challenge), remove_record::<DnsChallenge>(key)]).await
    }

    fn dns_provider(&self, secret_name: &str) -> Result<(&dyn DnsClient, Vec<u8>), String> {
        let dns_client = self.dns.as_deref().ok_or("the leader's executor has no DNS client")?;
        Ok((dns_client, secret_data(find_any_secret(&self.store.view(), secret_name)?)?.to_vec()))
    }
}

/// Returns the time at which to try deleting the DNS-01 challenge's TXT record. Returns 0 (immediately) if the stored time is more than
/// `REMOVAL_DELAY_MAX` away, because only a clock that was ahead can have produced it.
pub(super) fn removal_time_ns(challenge: &DnsChallenge, now_ns: i64) -> i64 {
    if challenge.remove_at_ns > after(now_ns, REMOVAL_DELAY_MAX) { 0 } else { challenge.remove_at_ns }
}
