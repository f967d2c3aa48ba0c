//! Replaces the keys of routes: `route renew` and `route ca --rotate`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use skep_cluster_api::{
    DeactivateAcmeAccountRequest, ListRouteKeysRequest, RotateRouteCaRequest, RouteKey, RouteKeyRequest,
    WaitForProxiesRequest,
};

use crate::client::Swarm;
use crate::error::{Error, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long to wait without any host's renewal finishing. It covers two attempts of an ACME order.
const PROGRESS_TIMEOUT: Duration = Duration::from_mins(4);

/// The options of [`Swarm::renew_route_keys`].
#[derive(Debug, Clone, Default)]
pub struct RenewKeys {
    /// The hosts to renew. Empty means all hosts, including those of removed routes. Hosts that share a key are renewed together.
    pub hosts: Vec<String>,
    /// First revoke the current ACME certificates. A certificate that cannot be revoked is not replaced, so that the call can be repeated.
    pub revoke: bool,
    /// Deactivate the ACME account, and order the certificates with a new account.
    pub new_account: bool,
}

/// The result of a renewal step for a host's key or for the ACME account.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyOutcome {
    /// The ACME server has revoked the old certificate.
    Revoked,
    /// The old certificate is from the internal CA, which has no revocation.
    NotRevocable,
    /// The ACME server has deactivated the account.
    AccountDeactivated,
    /// The host has a new key and certificate.
    Renewed,
    /// No proxy serves the certificate, so the swarm keeps none.
    Discarded,
    /// The certificate's private key is in the named secret, which only the user can replace.
    InSecret(String),
    /// The step failed. The message has the cause and the remedy.
    Failed(String),
}

impl std::fmt::Display for KeyOutcome {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Revoked => formatter.write_str("revoked the old certificate"),
            Self::NotRevocable => formatter.write_str(
                "the internal CA cannot revoke: clients accept the old certificate until you replace their root (skep route ca --rotate)",
            ),
            Self::AccountDeactivated => formatter.write_str("deactivated the ACME account"),
            Self::Renewed => formatter.write_str("renewed with a new key"),
            Self::Discarded => formatter.write_str("not in use, so the swarm keeps no key for it"),
            Self::InSecret(name) => write!(formatter, "not renewed: its key is in a secret; replace it with `skep secret update {name} FILE`"),
            Self::Failed(reason) => formatter.write_str(reason),
        }
    }
}

type Report<'a> = &'a mut (dyn FnMut(&str, KeyOutcome) + Send);

impl Swarm {
    /// Gives route hosts new TLS keys, and waits until the connected proxies have them. `report_outcome` is called with each host name, or
    /// the ACME account's URL, and its outcomes. A failure for one host is reported as an outcome and does not stop the others.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] for an unknown host, [`crate::ErrorKind::NotAManager`] if this node is not a manager. Also fails if
    /// no proxy confirms the new keys.
    pub async fn renew_route_keys(&self, options: &RenewKeys, report_outcome: Report<'_>) -> Result<()> {
        let key_listing = self.client().list_route_keys(ListRouteKeysRequest { hosts: options.hosts.clone() }).await?;
        let count = key_listing.keys.len();
        let mut keys = if options.revoke {
            self.revoke_certificates(key_listing.keys, report_outcome).await
        } else {
            key_listing.keys
        };
        if options.new_account && !key_listing.acme_account_url.is_empty() {
            let deactivation_outcome = match keys.len() == count {
                true => self.deactivate_account(&key_listing.acme_account_url).await,
                false => {
                    KeyOutcome::Failed("the account stays active, because the remaining revocations need it".into())
                }
            };
            report_outcome(&key_listing.acme_account_url, deactivation_outcome);
        }
        for key in &keys {
            self.client().renew_route_key(request_for(key)).await?;
            if !key.secret.is_empty() {
                report_outcome(&key.host, KeyOutcome::InSecret(key.secret.clone()));
            } else if !key.is_served {
                report_outcome(&key.host, KeyOutcome::Discarded);
            }
        }
        keys.retain(|key| key.is_served);
        self.wait_for_renewals(keys, report_outcome).await
    }

    /// The served hosts whose last attempt to get a certificate has failed.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotAManager`] if this node is not a manager.
    pub async fn hosts_with_failed_orders(&self) -> Result<Vec<String>> {
        let keys = self.client().list_route_keys(ListRouteKeysRequest::default()).await?.keys;
        Ok(keys.into_iter().filter(|key| key.is_served && key.has_backoff).map(|key| key.host).collect())
    }

    /// Replaces the internal CA, waits until the connected proxies have its certificates, and returns its root in PEM.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotAManager`] if this node is not a manager. Also fails if a host keeps a certificate issued by the former root.
    pub async fn rotate_route_ca(&self) -> Result<String> {
        let current_cert_pem = self.route_ca().await?;
        self.client().rotate_route_ca(RotateRouteCaRequest { current_cert_pem }).await?;
        self.wait_for_new_root().await.map_err(|error| {
            Error::new(error.kind(), format!("the root was replaced, and `skep route ca` prints it; {error}"))
        })?;
        self.route_ca().await
    }

    async fn wait_for_new_root(&self) -> Result<()> {
        let mut keys = self.client().list_route_keys(ListRouteKeysRequest::default()).await?.keys;
        keys.retain(|key| key.is_served && key.is_internal);
        // Clear the old fingerprints, so that any certificate signed by the new root counts, even one that was already issued.
        keys.iter_mut().for_each(|key| key.fingerprint.clear());
        let mut failures = Vec::new();
        let mut collect_failure = |host: &str, outcome| {
            if let KeyOutcome::Failed(reason) = outcome {
                failures.push(format!("{host}: {reason}"));
            }
        };
        self.wait_for_renewals(keys, &mut collect_failure).await?;
        if failures.is_empty() { Ok(()) } else { Err(Error::conflict(failures.join("\n"))) }
    }

    /// Revokes the certificates of `keys`, and returns the keys that may now be replaced.
    async fn revoke_certificates(&self, keys: Vec<RouteKey>, report_outcome: Report<'_>) -> Vec<RouteKey> {
        let mut replaceable_keys = Vec::new();
        for key in keys {
            if key.is_revocable {
                if let Err(error) = self.client().revoke_route_key(request_for(&key)).await {
                    let reason =
                        format!("cannot revoke, so not renewed: {error}; try again, or renew without --revoke");
                    report_outcome(&key.host, KeyOutcome::Failed(reason));
                    continue;
                }
                report_outcome(&key.host, KeyOutcome::Revoked);
            }
            if key.is_internal {
                report_outcome(&key.host, KeyOutcome::NotRevocable);
            }
            replaceable_keys.push(key);
        }
        replaceable_keys
    }

    async fn deactivate_account(&self, url: &str) -> KeyOutcome {
        match self.client().deactivate_acme_account(DeactivateAcmeAccountRequest { account_url: url.to_owned() }).await
        {
            Ok(_) => KeyOutcome::AccountDeactivated,
            Err(error) => KeyOutcome::Failed(format!("cannot deactivate the account: {error}")),
        }
    }

    async fn wait_for_renewals(&self, mut pending_keys: Vec<RouteKey>, report_outcome: Report<'_>) -> Result<()> {
        let (mut last_progress_at, mut has_renewed) = (Instant::now(), false);
        while !pending_keys.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
            let key_listing = self.client().list_route_keys(ListRouteKeysRequest::default()).await?;
            let current_keys: BTreeMap<_, _> = key_listing.keys.iter().map(|key| (&key.host, key)).collect();
            let timed_out = last_progress_at.elapsed() > PROGRESS_TIMEOUT;
            pending_keys.retain(|old_key| {
                let Some(outcome) = renewal_outcome(old_key, current_keys.get(&old_key.host).copied(), timed_out)
                else {
                    return true;
                };
                last_progress_at = Instant::now();
                has_renewed |= outcome == KeyOutcome::Renewed;
                report_outcome(&old_key.host, outcome);
                false
            });
        }
        if has_renewed {
            self.client().wait_for_proxies(WaitForProxiesRequest {}).await?;
        }
        Ok(())
    }
}

fn request_for(key: &RouteKey) -> RouteKeyRequest {
    RouteKeyRequest { host: key.host.clone(), fingerprint: key.fingerprint.clone() }
}

/// The outcome of renewing a host's certificate key; `None` while the renewal is in progress.
fn renewal_outcome(old_key: &RouteKey, current_key: Option<&RouteKey>, timed_out: bool) -> Option<KeyOutcome> {
    let Some(current_key) = current_key else { return Some(KeyOutcome::Discarded) };
    if !current_key.fingerprint.is_empty()
        && current_key.fingerprint != old_key.fingerprint
        && !current_key.has_former_root
    {
        return Some(KeyOutcome::Renewed);
    }
    let reason = match current_key.error.as_str() {
        _ if !current_key.is_served => "its route was removed, or the proxy was turned off: run the command again",
        "" if timed_out => "the leader is still trying: see `skep route ls`",
        "" => return None,
        error => error,
    };
    Some(KeyOutcome::Failed(format!("not renewed yet: {reason}")))
}
