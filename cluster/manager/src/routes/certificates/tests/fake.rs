//! A fake ACME server and fake proxies. The leader can be killed before and after each call to them or to the store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use rcgen::CertificateSigningRequestParams;
use ring::digest::{SHA256, digest};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use skep_cluster_api::StoreAction;
use skep_cluster_model::executor::{
    AccountBinding, AcmeAccount, AcmeClient, AcmeError, AcmeProblem, AcmeServer, ChallengeKind, OfferedChallenge,
    OrderState, RenewalInfo,
};
use skep_cluster_store::{ProposeError, Store, View};
use skep_routes::config::{Challenge, ChallengeResponse, Entry};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::Fixture;
use super::dns::txt_name;
use crate::routes::certificates::{Proxies, entries, sha256_base64url, x509};

#[derive(Default)]
pub(super) struct Server {
    /// E-mail addresses by URL.
    pub accounts: BTreeMap<String, String>,
    /// Host and state by URL.
    pub orders: BTreeMap<String, (String, OrderState)>,
    pub validations: Vec<(ChallengeKind, i64)>,
    pub issued: usize,
    pub revoked: BTreeSet<String>,
    pub lifetime_seconds: u64,
    /// Challenges whose port is closed.
    pub blocked: Vec<ChallengeKind>,
    /// The response to every request.
    pub error: Option<AcmeError>,
    pub requests: usize,
    /// Becomes `error` at the request with this number.
    pub error_from_request: Option<(usize, AcmeError)>,
    /// The response to a new order, by host.
    pub order_errors: BTreeMap<String, AcmeError>,
    /// The `Retry-After` of all responses about orders.
    pub poll_delay: Option<Duration>,
    /// The HMAC key that a registration needs.
    pub binding_key: Option<Vec<u8>>,
    /// By name and value: from when all DNS servers have it.
    pub txt: BTreeMap<(String, String), Instant>,
    pub dns_lag: Duration,
    pub renewal: Option<RenewalInfo>,
    pub proxies_hang: bool,
    /// The version that the proxies have. They apply nothing unless the leader waits.
    pub applied: u64,
    pub steps: usize,
    pub kill_at_step: usize,
    /// A proposal at this step times out, and commits later.
    pub time_out_at_step: usize,
    pub term: CancellationToken,
}

pub(super) fn problem(kind: &str) -> AcmeProblem {
    AcmeProblem { kind: kind.into(), detail: "details".into(), status: 400, retry_after: None }
}

impl Fixture {
    pub(super) async fn step(&self) {
        tokio::task::yield_now().await;
        let is_killed = {
            let mut server = self.server();
            server.steps += 1;
            server.steps == server.kill_at_step
        };
        if is_killed {
            self.server().term.cancel();
            std::future::pending::<()>().await;
        }
    }

    async fn respond<T>(
        &self,
        account: Option<&AcmeAccount>,
        handle: impl FnOnce(&mut Server) -> T,
    ) -> Result<T, AcmeError> {
        self.step().await;
        let response = {
            let mut server = self.server();
            server.requests += 1;
            if let Some((_, error)) = server.error_from_request.clone().filter(|(first, _)| *first == server.requests) {
                server.error = Some(error);
            }
            if let Some(error) = &server.error {
                return Err(error.clone());
            }
            if account.is_some_and(|account| !server.accounts.contains_key(&account.url)) {
                return Err(AcmeError::Problem(problem("accountDoesNotExist")));
            }
            handle(&mut server)
        };
        self.step().await;
        Ok(response)
    }

    async fn register(&self, directory: &AcmeServer, email: &str) -> Result<AcmeAccount, AcmeError> {
        self.respond(None, |server| {
            let url = format!("account-{}", server.steps);
            server.accounts.insert(url.clone(), email.to_owned());
            AcmeAccount { server: directory.clone(), key_der: url.clone().into_bytes(), url }
        })
        .await
    }

    fn assert_answered(&self, host: &str, challenge: &OfferedChallenge, applied: u64) {
        let record = self.record(host);
        assert!(record.meta.unwrap().version <= applied, "the proxies do not have the challenge");
        let Some(Entry::Challenge(Challenge { response, .. })) = entries(&record).pop() else { panic!("no challenge") };
        match response {
            ChallengeResponse::Http { token, key_authorization } => {
                assert_eq!(OfferedChallenge { kind: ChallengeKind::Http, token, key_authorization }, *challenge);
            }
            ChallengeResponse::TlsAlpn(certificate) => {
                let der = CertificateDer::from_pem_slice(certificate.chain_pem.as_bytes()).unwrap();
                let expected = digest(&SHA256, challenge.key_authorization.as_bytes());
                assert_eq!(challenge.kind, ChallengeKind::TlsAlpn);
                assert!(der.windows(32).any(|bytes| bytes == expected.as_ref()));
            }
        }
    }
}

#[async_trait]
impl Store for Fixture {
    fn view(&self) -> Arc<View> {
        self.store.view()
    }

    fn watch(&self) -> watch::Receiver<Arc<View>> {
        self.store.watch()
    }

    async fn propose(&self, actions: Vec<StoreAction>) -> Result<u64, ProposeError> {
        self.step().await;
        let step = self.server().steps;
        if step == self.server().time_out_at_step {
            self.store.time_out_next_transaction();
        }
        let result = self.store.propose(actions).await;
        self.step().await;
        result
    }
}

#[async_trait]
impl Proxies for Fixture {
    async fn wait_applied(&self, version: u64) {
        if self.server().proxies_hang {
            std::future::pending::<()>().await;
        }
        self.step().await;
        let mut server = self.server();
        server.applied = server.applied.max(version);
    }
}

#[async_trait]
impl AcmeClient for Fixture {
    async fn create_account(&self, directory: &AcmeServer, email: &str) -> Result<AcmeAccount, AcmeError> {
        if self.server().binding_key.is_some() {
            return Err(AcmeError::Problem(problem("externalAccountRequired")));
        }
        self.register(directory, email).await
    }

    async fn create_bound_account(
        &self,
        directory: &AcmeServer,
        email: &str,
        binding: &AccountBinding,
    ) -> Result<AcmeAccount, AcmeError> {
        if self.server().binding_key.as_ref() != Some(&binding.hmac_key) {
            return Err(AcmeError::Problem(problem("unauthorized")));
        }
        self.register(directory, email).await
    }

    fn take_retry_after(&self, _order_url: &str) -> Option<Duration> {
        self.server().poll_delay
    }

    async fn update_email(&self, account: &AcmeAccount, email: &str) -> Result<(), AcmeError> {
        self.respond(Some(account), |server| drop(server.accounts.insert(account.url.clone(), email.to_owned()))).await
    }

    async fn new_order(&self, account: &AcmeAccount, host: &str, _replaces: Option<&str>) -> Result<String, AcmeError> {
        if let Some(error) = self.server().order_errors.get(host) {
            return Err(error.clone());
        }
        if host.starts_with("hanging") {
            std::future::pending::<()>().await;
        }
        self.respond(Some(account), |server| {
            let url = format!("order-{}", server.steps);
            let kinds = [ChallengeKind::Dns, ChallengeKind::TlsAlpn, ChallengeKind::Http].into_iter();
            let offered = kinds.filter(|kind| *kind == ChallengeKind::Dns || !host.starts_with('*')).map(|kind| {
                OfferedChallenge {
                    kind,
                    token: format!("{url}-{kind:?}"),
                    key_authorization: format!("{url}-{kind:?}.{}", account.url),
                }
            });
            server.orders.insert(url.clone(), (host.to_owned(), OrderState::Pending(offered.collect())));
            url
        })
        .await
    }

    async fn order_state(&self, account: &AcmeAccount, url: &str) -> Result<OrderState, AcmeError> {
        let state =
            self.respond(Some(account), |server| server.orders.get(url).map(|(_, state)| state.clone())).await?;
        state.ok_or(AcmeError::Problem(AcmeProblem { status: 404, ..problem("malformed") }))
    }

    async fn start_validation(&self, account: &AcmeAccount, url: &str, kind: ChallengeKind) -> Result<(), AcmeError> {
        self.respond(Some(account), |server| {
            let (host, state) = server.orders.get_mut(url).unwrap();
            let OrderState::Pending(offered) = &*state else { panic!("the order is {state:?}") };
            let challenge = offered.iter().find(|challenge| challenge.kind == kind).unwrap();
            if kind == ChallengeKind::Dns {
                let visible = server.txt[&(txt_name(host), sha256_base64url(&challenge.key_authorization))];
                assert!(visible <= self.clock.instant(), "a DNS server does not have the value");
            } else {
                self.assert_answered(host, challenge, server.applied);
            }
            server.validations.push((kind, self.clock.now_ns()));
            *state = if host.starts_with("slow") {
                OrderState::Processing
            } else if server.blocked.contains(&kind) {
                OrderState::Invalid(Some(problem("connection")))
            } else {
                OrderState::Ready
            };
        })
        .await
    }

    async fn finalize(&self, account: &AcmeAccount, url: &str, csr_der: &[u8]) -> Result<(), AcmeError> {
        self.respond(Some(account), |server| {
            let (_, state) = server.orders.get_mut(url).unwrap();
            assert_eq!(*state, OrderState::Ready);
            let mut request = CertificateSigningRequestParams::from_der(&csr_der.into()).unwrap();
            request.params.not_before = self.clock.now().into();
            request.params.not_after = (self.clock.now() + Duration::from_secs(server.lifetime_seconds)).into();
            *state = OrderState::Valid(request.signed_by(&x509::load_issuer(&self.server_ca).unwrap()).unwrap().pem());
            server.issued += 1;
        })
        .await
    }

    async fn revoke(&self, account: &AcmeAccount, chain_pem: &str) -> Result<(), AcmeError> {
        if account.server.directory.contains("private") == account.server.ca_pem.is_empty() {
            return Err(AcmeError::Untrusted("unknown issuer".into()));
        }
        let is_new = self.respond(Some(account), |server| server.revoked.insert(chain_pem.to_owned())).await?;
        is_new.then_some(()).ok_or(AcmeError::Problem(problem("alreadyRevoked")))
    }

    async fn deactivate_account(&self, account: &AcmeAccount) -> Result<(), AcmeError> {
        self.respond(Some(account), |server| drop(server.accounts.remove(&account.url))).await
    }

    async fn renewal_info(&self, _account: &AcmeAccount, _chain_pem: &str) -> Result<Option<RenewalInfo>, AcmeError> {
        self.respond(None, |server| server.renewal.clone()).await
    }
}
