//! The certificates of routes: from an ACME server, from the internal CA, or from a secret.
//!
//! The `plan` module decides which certificates need work, and the `driver` module does that work on the swarm leader. ACME orders and
//! retry delays are saved in the Raft store with version-checked writes, so a new leader resumes where the previous one stopped.

mod account;
mod backoff;
mod binding;
mod bundle;
mod dates;
mod dns;
mod driver;
mod failure;
mod fallback;
mod import;
mod internal;
mod limits;
mod order;
mod plan;
mod report;
mod reuse;
mod rotation;
mod settings;
mod spares;
#[cfg(test)]
mod tests;
mod withdrawn;
mod x509;

use std::sync::Arc;

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest::{SHA256, digest};
use skep_cluster_api::{CertificateBackoff, RouteAuthority, RouteCertificate, StoreAction};
use skep_cluster_model::env::{AgentEnv, Clock};
use skep_cluster_model::error::Error;
use skep_cluster_model::executor::{AcmeClient, DnsClient};
use skep_cluster_store::{ProposeError, Store, View, update};
use skep_common::ErrorKind;
use skep_routes::Redacted;
use skep_routes::config::{Certificate, Challenge, ChallengeResponse, Entry};
use tokio_util::sync::CancellationToken;

pub(crate) use self::binding::parse_binding;
pub(crate) use self::bundle::parse_bundle;
pub(crate) use self::fallback::{fallback_certificate, fallback_warning};
pub(crate) use self::report::{status, warnings};
pub use self::rotation::KeyRotation;

/// Lets the swarm leader wait until the nodes' HTTP proxies have applied a configuration change.
#[async_trait]
pub trait Proxies: Send + Sync + 'static {
    /// Returns when at least one proxy is connected, and all connected ones have applied this version of the store. The caller
    /// limits the wait.
    async fn wait_applied(&self, version: u64);
}

/// Issues and renews certificates until `stop`, the end of this term of leadership.
pub async fn run(
    store: Arc<dyn Store>,
    client: Option<Arc<dyn AcmeClient>>,
    dns: Option<Arc<dyn DnsClient>>,
    proxies: Arc<dyn Proxies>,
    env: AgentEnv,
    stop: CancellationToken,
) {
    let mut certificate_driver = driver::Driver::new(store, client, proxies, env);
    certificate_driver.dns = dns;
    stop.run_until_cancelled(certificate_driver.run()).await;
}

/// The proxy configuration entries for a host: its certificate and its pending challenge.
pub(crate) fn entries(record: &RouteCertificate) -> Vec<Entry> {
    let to_certificate = |chain_pem: &str, key_pem: &str| {
        (!chain_pem.is_empty()).then(|| Certificate {
            host: record.id.clone(),
            chain_pem: chain_pem.to_owned(),
            key_pem: Redacted(key_pem.to_owned()),
        })
    };
    let mut entries = Vec::from_iter(to_certificate(&record.chain_pem, &record.key_pem).map(Entry::Certificate));
    if !record.challenge_token.is_empty() {
        let response = match to_certificate(&record.challenge_cert_pem, &record.challenge_key_pem) {
            Some(certificate) => ChallengeResponse::TlsAlpn(certificate),
            None => ChallengeResponse::Http {
                token: record.challenge_token.clone(),
                key_authorization: record.challenge_key_authorization.clone(),
            },
        };
        entries.push(Entry::Challenge(Challenge { host: record.id.clone(), response }));
    }
    entries
}

/// The root certificate of the internal CA in PEM. The CA is created if there is none.
pub(crate) async fn root_ca(store: &dyn Store, clock: &dyn Clock) -> Result<String, Error> {
    Ok(internal::load_or_create_ca(store, clock).await?.cert_pem.clone())
}

/// Makes the next certificate attempt for a host and its wildcard due now. The failure count is kept, so the back-off continues after that
/// one attempt. The caller checks that a route has this normalised host.
pub(crate) async fn retry(store: &dyn Store, host: &str) -> Result<(), Error> {
    decide_and_commit(store, |view| {
        let hosts = [host.to_owned()].into_iter().chain(reuse::wildcard_above(host));
        let failed_certificates =
            hosts.filter_map(|host| view.route_certificates().get(&host)).filter(|record| record.backoff.is_some());
        let accounts = view.route_authorities().values().filter(|account| account.backoff.is_some());
        accounts
            .map(|account| {
                update(RouteAuthority {
                    backoff: account.backoff.clone().map(end_delay),
                    ..RouteAuthority::clone(account)
                })
            })
            .chain(failed_certificates.map(|record| {
                update(RouteCertificate {
                    backoff: record.backoff.clone().map(end_delay),
                    ..RouteCertificate::clone(record)
                })
            }))
            .collect()
    })
    .await
}

fn sha256_base64url(data: &(impl AsRef<[u8]> + ?Sized)) -> String {
    URL_SAFE_NO_PAD.encode(digest(&SHA256, data.as_ref()))
}

fn end_delay(backoff: CertificateBackoff) -> CertificateBackoff {
    CertificateBackoff { next_attempt_at_ns: 0, error: String::new(), ..backoff }
}

/// Commits the store actions that `plan_actions` returns. If the background certificate task changed one of the records concurrently, calls
/// `plan_actions` again with the new state and retries.
async fn decide_and_commit(
    store: &dyn Store,
    mut plan_actions: impl FnMut(&View) -> Vec<StoreAction>,
) -> Result<(), Error> {
    loop {
        let view = store.view();
        let actions = plan_actions(&view);
        if actions.is_empty() {
            return Ok(());
        }
        match store.propose(actions).await {
            Err(ProposeError::Conflict(_)) if store.view().version() > view.version() => {}
            commit_result => return commit_result.map(drop).map_err(store_error),
        }
    }
}

fn store_error(error: ProposeError) -> Error {
    let kind = match error {
        ProposeError::NotLeader { .. } => return store_error(ProposeError::NoQuorum).mark_safe_to_resend(),
        ProposeError::Conflict(_) => ErrorKind::OutOfSequence,
        ProposeError::NoQuorum => ErrorKind::NoQuorum,
        ProposeError::NotYet(_) => ErrorKind::Conflict,
        _ => ErrorKind::Unavailable,
    };
    Error::new(kind, error.to_string())
}
