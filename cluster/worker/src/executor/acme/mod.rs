//! The ACME client: instant-acme over the HTTP client of image pulls, with its proxies, trusted certificates and resolver.

mod transport;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use instant_acme::{
    Account, AccountBuilder, AuthorizationStatus, CertificateIdentifier, ChallengeStatus, ChallengeType, Error,
    ExternalAccountKey, Identifier, NewAccount, NewOrder, OrderStatus, Problem, RevocationReason, RevocationRequest,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use skep_cluster_model::executor::{
    AccountBinding, AcmeAccount, AcmeClient, AcmeError, AcmeProblem, AcmeServer, ChallengeKind, OfferedChallenge,
    OrderState, RenewalInfo,
};
use skep_http::ClientSettings;

use self::transport::{Pacer, Transport};
pub(super) use self::transport::{connection_error, retry_after};

/// The maximum number of attempts when the server rejects nonces. In each attempt, instant-acme tries three nonces.
const NONCE_ROUNDS: usize = 10;
const BAD_NONCE: &str = "badNonce";

/// An ACME client that connects when it is first used.
pub(super) fn client(settings: ClientSettings) -> Arc<dyn AcmeClient> {
    Arc::new(Client { settings, session: Mutex::default(), pacer: Arc::default(), delays: Mutex::default() })
}

struct Client {
    settings: ClientSettings,
    /// The last ACME account used, with its cached ACME directory and connections.
    session: Mutex<Option<(AcmeAccount, Account)>>,
    pacer: Arc<Pacer>,
    /// The last `Retry-After` delay of each ACME order, by order URL. An entry is removed when the leader reads it.
    delays: Mutex<HashMap<String, Duration>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Client {
    fn builder(&self, server: &AcmeServer) -> Result<AccountBuilder, AcmeError> {
        Ok(Account::builder_with_http(Box::new(Transport::new(server, self.settings.clone(), self.pacer.clone())?)))
    }

    /// Calls `send_requests` with a session for the ACME account. The whole callback is retried if the ACME server rejects a nonce, so only
    /// its last request may have side effects.
    async fn with_account<T, F>(
        &self,
        account: &AcmeAccount,
        send_requests: impl Fn(Account) -> F,
    ) -> Result<T, AcmeError>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let cached_session = lock(&self.session).clone().filter(|(cached_account, _)| cached_account == account);
        let session = match cached_session {
            Some((_, session)) => session,
            None => {
                let (key, directory) = (account.key_der.clone().into(), account.server.directory.clone());
                let builder = self.builder(&account.server)?;
                let session = builder.from_parts(account.url.clone(), key, directory).await.map_err(convert_error)?;
                *lock(&self.session) = Some((account.clone(), session.clone()));
                session
            }
        };
        let result = retry_bad_nonce(|| async { send_requests(session.clone()).await.map_err(convert_error) }).await;
        if result.as_ref().is_err_and(|error| !matches!(error, AcmeError::Problem(it) if !it.kind.is_empty())) {
            // Drop the cached session, because the ACME directory or the host's trusted certificates may have changed.
            *lock(&self.session) = None;
        }
        result
    }

    /// Like [`Self::with_account`], but also keeps the last `Retry-After`.
    async fn with_order<T, F>(
        &self,
        account: &AcmeAccount,
        url: &str,
        send_requests: impl Fn(Account) -> F,
    ) -> Result<T, AcmeError>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let (result, retry_delay) = skep_http::with_retry_after(self.with_account(account, send_requests)).await;
        if let (Ok(_), Some(retry_delay)) = (&result, retry_delay) {
            lock(&self.delays).insert(url.to_owned(), retry_delay);
        }
        result
    }

    async fn register(
        &self,
        server: &AcmeServer,
        email: &str,
        external_account_key: Option<&ExternalAccountKey>,
    ) -> Result<AcmeAccount, AcmeError> {
        retry_bad_nonce(|| async move {
            let contact = format!("mailto:{email}");
            let request =
                NewAccount { contact: &[&contact], terms_of_service_agreed: true, only_return_existing: false };
            let create_result =
                self.builder(server)?.create(&request, server.directory.clone(), external_account_key).await;
            let (session, credentials) = create_result.map_err(convert_error)?;
            let key_der = credentials.private_key().secret_pkcs8_der().to_vec();
            let account = AcmeAccount { server: server.clone(), url: session.id().to_owned(), key_der };
            *lock(&self.session) = Some((account.clone(), session));
            Ok(account)
        })
        .await
    }

    async fn create_order(
        &self,
        account: &AcmeAccount,
        host: &str,
        replaced_certificate: Option<CertificateIdentifier<'static>>,
    ) -> Result<String, AcmeError> {
        let identifiers = &[host.parse().map_or_else(|_| Identifier::Dns(host.to_owned()), Identifier::Ip)];
        let replaced_certificate = &replaced_certificate;
        self.with_account(account, |session| async move {
            let order_request = match replaced_certificate {
                Some(certificate) => NewOrder::new(identifiers).replaces(certificate.clone()),
                None => NewOrder::new(identifiers),
            };
            Ok(session.new_order(&order_request).await?.url().to_owned())
        })
        .await
    }
}

#[async_trait]
impl AcmeClient for Client {
    async fn create_account(&self, server: &AcmeServer, email: &str) -> Result<AcmeAccount, AcmeError> {
        self.register(server, email, None).await
    }

    async fn create_bound_account(
        &self,
        server: &AcmeServer,
        email: &str,
        binding: &AccountBinding,
    ) -> Result<AcmeAccount, AcmeError> {
        self.register(server, email, Some(&ExternalAccountKey::new(binding.key_id.clone(), &binding.hmac_key))).await
    }

    async fn update_email(&self, account: &AcmeAccount, email: &str) -> Result<(), AcmeError> {
        let contact = &format!("mailto:{email}");
        self.with_account(account, |session| async move { session.update_contacts(&[contact.as_str()]).await }).await
    }

    async fn new_order(
        &self,
        account: &AcmeAccount,
        host: &str,
        replaced_chain_pem: Option<&str>,
    ) -> Result<String, AcmeError> {
        if let Some(certificate) = replaced_chain_pem.and_then(certificate_identifier) {
            // If the replacement order is refused, fall back to a plain order: naming the replaced certificate only exempts the order from
            // rate limits. A replacement order fails if the server lacks ACME Renewal Information (ARI), if the certificate belongs to a
            // lost account, or if a previous leader has already ordered its replacement.
            match self.create_order(account, host, Some(certificate)).await {
                Err(AcmeError::Protocol(_)) => {}
                Err(AcmeError::Problem(problem))
                    if problem.retry_after.is_none()
                        && !matches!(problem.status, 429 | 503)
                        && problem.kind != "accountDoesNotExist" => {}
                order_result => return order_result,
            }
        }
        self.create_order(account, host, None).await
    }

    async fn order_state(&self, account: &AcmeAccount, order_url: &str) -> Result<OrderState, AcmeError> {
        self.with_order(account, order_url, |session| read_order(session, order_url)).await
    }

    async fn start_validation(
        &self,
        account: &AcmeAccount,
        order_url: &str,
        kind: ChallengeKind,
    ) -> Result<(), AcmeError> {
        self.with_order(account, order_url, |session| async move {
            let mut order = session.order(order_url.to_owned()).await?;
            let mut authorizations = order.authorizations();
            let mut authorization = authorizations.next().await.ok_or("the order has no authorization")??;
            if authorization.status != AuthorizationStatus::Pending {
                return Ok(());
            }
            let mut challenge = authorization.challenge(challenge_type(kind)).ok_or("the challenge is gone")?;
            if challenge.status != ChallengeStatus::Pending {
                return Ok(());
            }
            match challenge.set_ready().await {
                // The ACME server accepted the request, but the challenge failed immediately. Return success here, because the caller sees
                // the failure in the status of the certificate order.
                Err(Error::Api(problem)) if convert_problem(&problem).kind != BAD_NONCE => Ok(()),
                challenge_result => challenge_result,
            }
        })
        .await
    }

    async fn finalize(&self, account: &AcmeAccount, order_url: &str, csr_der: &[u8]) -> Result<(), AcmeError> {
        self.with_order(account, order_url, |session| async move {
            let mut order = session.order(order_url.to_owned()).await?;
            // The leader has already seen the order as ready, so `Pending` can only come from a lagging replica of the ACME server.
            let is_ready = matches!(order.state().status, OrderStatus::Ready | OrderStatus::Pending);
            if is_ready { order.finalize_csr(csr_der).await } else { Ok(()) }
        })
        .await
    }

    fn take_retry_after(&self, order_url: &str) -> Option<Duration> {
        lock(&self.delays).remove(order_url)
    }

    async fn renewal_info(&self, account: &AcmeAccount, chain_pem: &str) -> Result<Option<RenewalInfo>, AcmeError> {
        let Some(certificate) = &certificate_identifier(chain_pem) else { return Ok(None) };
        self.with_account(account, |session| async move {
            let (info, retry_after) = match session.renewal_info(certificate).await {
                Err(Error::Unsupported(_)) => return Ok(None),
                renewal_info_result => renewal_info_result?,
            };
            let renewal_window = [info.suggested_window.start, info.suggested_window.end];
            let [window_start, window_end] =
                renewal_window.map(|time| time.unix_timestamp().saturating_mul(1_000_000_000));
            Ok(Some(RenewalInfo { window_ns: window_start..window_end, retry_after }))
        })
        .await
    }

    async fn revoke(&self, account: &AcmeAccount, chain_pem: &str) -> Result<(), AcmeError> {
        let certificate = &CertificateDer::from_pem_slice(chain_pem.as_bytes())
            .map_err(|error| AcmeError::Protocol(format!("cannot read the certificate: {error}")))?;
        let request = &RevocationRequest { certificate, reason: Some(RevocationReason::KeyCompromise) };
        self.with_account(account, |session| async move { session.revoke(request).await }).await
    }

    async fn deactivate_account(&self, account: &AcmeAccount) -> Result<(), AcmeError> {
        // instant-acme ignores the response to a deactivation, which may be a rejected nonce. So this repeats it until the server
        // refuses the account.
        for _ in 0..NONCE_ROUNDS {
            match self.with_account(account, Account::deactivate).await {
                Err(AcmeError::Problem(problem)) if problem.kind == "unauthorized" => return Ok(()),
                deactivation_result => deactivation_result?,
            }
        }
        Err(AcmeError::Protocol("the server still accepts the account after its deactivation".to_owned()))
    }
}

async fn retry_bad_nonce<T, F: Future<Output = Result<T, AcmeError>>>(
    send_request: impl Fn() -> F,
) -> Result<T, AcmeError> {
    for _ in 1..NONCE_ROUNDS {
        match send_request().await {
            Err(AcmeError::Problem(problem)) if problem.kind == BAD_NONCE => {}
            request_result => return request_result,
        }
    }
    send_request().await
}

async fn read_order(session: Account, url: &str) -> Result<OrderState, Error> {
    let mut order = session.order(url.to_owned()).await?;
    let status = order.state().status;
    match status {
        OrderStatus::Ready => return Ok(OrderState::Ready),
        OrderStatus::Processing => return Ok(OrderState::Processing),
        OrderStatus::Valid => return Ok(order.certificate().await?.map_or(OrderState::Processing, OrderState::Valid)),
        OrderStatus::Pending | OrderStatus::Invalid => {}
    }
    let order_problem = order.state().error.as_ref().map(convert_problem);
    let mut authorizations = order.authorizations();
    let authorization = authorizations.next().await.ok_or("the order has no authorization")??;
    let challenges = &authorization.challenges;
    if status == OrderStatus::Invalid {
        let problem = challenges.iter().find_map(|challenge| challenge.error.as_ref()).map(convert_problem);
        return Ok(OrderState::Invalid(problem.or(order_problem)));
    }
    if authorization.status != AuthorizationStatus::Pending
        || challenges.iter().any(|challenge| challenge.status == ChallengeStatus::Processing)
    {
        return Ok(OrderState::Processing);
    }
    let offered_challenges =
        [ChallengeKind::Http, ChallengeKind::TlsAlpn, ChallengeKind::Dns].into_iter().filter_map(|kind| {
            let token = challenges.iter().find(|challenge| challenge.r#type == challenge_type(kind))?.token.clone();
            Some(OfferedChallenge { kind, key_authorization: format!("{token}.{}", session.key_thumbprint()), token })
        });
    Ok(OrderState::Pending(offered_challenges.collect()))
}

fn challenge_type(kind: ChallengeKind) -> ChallengeType {
    match kind {
        ChallengeKind::Http => ChallengeType::Http01,
        ChallengeKind::TlsAlpn => ChallengeType::TlsAlpn01,
        ChallengeKind::Dns => ChallengeType::Dns01,
    }
}

/// The ACME identifier of the chain's leaf certificate. `None` if the leaf has no authority key identifier.
fn certificate_identifier(chain_pem: &str) -> Option<CertificateIdentifier<'static>> {
    let leaf_certificate = CertificateDer::from_pem_slice(chain_pem.as_bytes()).ok()?;
    CertificateIdentifier::try_from(&leaf_certificate).ok()
}

fn convert_problem(problem: &Problem) -> AcmeProblem {
    // Each ACME order is for one host name, so there is at most one subproblem.
    let subproblem = problem.subproblems.first();
    let problem_type = subproblem
        .and_then(|subproblem| subproblem.r#type.as_deref())
        .or(problem.r#type.as_deref())
        .unwrap_or_default();
    let detail = subproblem
        .and_then(|subproblem| subproblem.detail.as_deref())
        .or(problem.detail.as_deref())
        .unwrap_or(problem_type);
    AcmeProblem {
        kind: problem_type.strip_prefix("urn:ietf:params:acme:error:").unwrap_or_default().to_owned(),
        detail: detail.to_owned(),
        status: problem.status.unwrap_or_default(),
        retry_after: None,
    }
}

fn convert_error(error: Error) -> AcmeError {
    match error {
        Error::Api(problem) => AcmeError::Problem(convert_problem(&problem)),
        Error::Other(other_error) => other_error
            .downcast::<AcmeError>()
            .map_or_else(|other_error| AcmeError::Protocol(other_error.to_string()), |error| *error),
        other_error => AcmeError::Protocol(other_error.to_string()),
    }
}
