//! The ACME client: instant-acme over the HTTP client of image pulls, with its proxies, trusted certificates and resolver.

use std::error::Error as StdError;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Limited};
use hyper::header::{DATE, HeaderMap, HeaderValue, RETRY_AFTER, USER_AGENT};
use hyper::{Request, Response, StatusCode, Uri};
use instant_acme::{
    Account, AccountBuilder, AuthorizationStatus, BodyWrapper, BytesResponse, CertificateIdentifier, ChallengeStatus,
    ChallengeType, Error, HttpClient, Identifier, NewAccount, NewOrder, OrderStatus, Problem, RevocationReason,
    RevocationRequest,
};
use rustix::fs::{MemfdFlags, memfd_create};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use skep_cluster::executor::{
    AcmeAccount, AcmeClient, AcmeError, AcmeProblem, AcmeServer, ChallengeKind, OfferedChallenge, OrderState,
    RenewalInfo,
};
use skep_image::{Environment, RegistrySettings};

/// The largest response is a certificate chain, which goes into the store.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// In each, instant-acme tries three nonces.
const NONCE_ROUNDS: usize = 10;
const BAD_NONCE: &str = "badNonce";
const AGENT: &str = concat!("skep/", env!("CARGO_PKG_VERSION"), " instant-acme");

/// A client that connects when it is first used.
pub(super) fn client(environment: &Environment) -> Arc<dyn AcmeClient> {
    Arc::new(Client { settings: RegistrySettings::for_environment(environment), session: Mutex::default() })
}

struct Client {
    settings: RegistrySettings,
    /// The last account used, with its directory and connections.
    session: Mutex<Option<(AcmeAccount, Account)>>,
}

impl Client {
    fn session(&self) -> MutexGuard<'_, Option<(AcmeAccount, Account)>> {
        self.session.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn builder(&self, server: &AcmeServer) -> Result<AccountBuilder, AcmeError> {
        Ok(Account::builder_with_http(Box::new(Transport::new(server, self.settings.clone())?)))
    }

    /// Runs `requests`, of which only the last may change anything: a rejected nonce repeats them all.
    async fn with_account<T, F>(&self, account: &AcmeAccount, requests: impl Fn(Account) -> F) -> Result<T, AcmeError>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let cached = self.session().clone().filter(|(cached, _)| cached == account);
        let session = match cached {
            Some((_, session)) => session,
            None => {
                let (key, directory) = (account.key_der.clone().into(), account.server.directory.clone());
                let builder = self.builder(&account.server)?;
                let session = builder.from_parts(account.url.clone(), key, directory).await.map_err(convert_error)?;
                *self.session() = Some((account.clone(), session.clone()));
                session
            }
        };
        let result = retry_bad_nonce(|| async { requests(session.clone()).await.map_err(convert_error) }).await;
        if result.is_err() {
            // The directory or the host's trusted certificates may have changed.
            *self.session() = None;
        }
        result
    }

    async fn create_order(
        &self,
        account: &AcmeAccount,
        host: &str,
        replaces: Option<CertificateIdentifier<'static>>,
    ) -> Result<String, AcmeError> {
        let identifiers = &[host.parse().map_or_else(|_| Identifier::Dns(host.to_owned()), Identifier::Ip)];
        let replaces = &replaces;
        self.with_account(account, |session| async move {
            let order = match replaces {
                Some(certificate) => NewOrder::new(identifiers).replaces(certificate.clone()),
                None => NewOrder::new(identifiers),
            };
            Ok(session.new_order(&order).await?.url().to_owned())
        })
        .await
    }
}

#[async_trait]
impl AcmeClient for Client {
    async fn create_account(&self, server: &AcmeServer, email: &str) -> Result<AcmeAccount, AcmeError> {
        retry_bad_nonce(|| async move {
            let contact = format!("mailto:{email}");
            let request =
                NewAccount { contact: &[&contact], terms_of_service_agreed: true, only_return_existing: false };
            let created = self.builder(server)?.create(&request, server.directory.clone(), None).await;
            let (session, credentials) = created.map_err(convert_error)?;
            let key_der = credentials.private_key().secret_pkcs8_der().to_vec();
            let account = AcmeAccount { server: server.clone(), url: session.id().to_owned(), key_der };
            *self.session() = Some((account.clone(), session));
            Ok(account)
        })
        .await
    }

    async fn update_email(&self, account: &AcmeAccount, email: &str) -> Result<(), AcmeError> {
        let contact = &format!("mailto:{email}");
        self.with_account(account, |session| async move { session.update_contacts(&[contact.as_str()]).await }).await
    }

    async fn new_order(&self, account: &AcmeAccount, host: &str, replaces: Option<&str>) -> Result<String, AcmeError> {
        if let Some(certificate) = replaces.and_then(certificate_identifier) {
            // `replaces` only exempts from rate limits. It fails without ARI, for a certificate of a lost account, and if a
            // previous leader has used it.
            match self.create_order(account, host, Some(certificate)).await {
                Err(AcmeError::Protocol(_)) => {}
                Err(AcmeError::Problem(problem)) if problem.retry_after.is_none() && problem.status != 429 => {}
                result => return result,
            }
        }
        self.create_order(account, host, None).await
    }

    async fn order_state(&self, account: &AcmeAccount, order_url: &str) -> Result<OrderState, AcmeError> {
        self.with_account(account, |session| read_order(session, order_url)).await
    }

    async fn start_validation(
        &self,
        account: &AcmeAccount,
        order_url: &str,
        kind: ChallengeKind,
    ) -> Result<(), AcmeError> {
        self.with_account(account, |session| async move {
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
                // The request succeeded and the validation failed at once, which the order's state reports.
                Err(Error::Api(problem)) if convert_problem(&problem).kind != BAD_NONCE => Ok(()),
                result => result,
            }
        })
        .await
    }

    async fn finalize(&self, account: &AcmeAccount, order_url: &str, csr_der: &[u8]) -> Result<(), AcmeError> {
        self.with_account(account, |session| async move {
            let mut order = session.order(order_url.to_owned()).await?;
            if order.state().status == OrderStatus::Ready { order.finalize_csr(csr_der).await } else { Ok(()) }
        })
        .await
    }

    async fn renewal_info(&self, account: &AcmeAccount, chain_pem: &str) -> Result<Option<RenewalInfo>, AcmeError> {
        let Some(certificate) = &certificate_identifier(chain_pem) else { return Ok(None) };
        self.with_account(account, |session| async move {
            let (info, retry_after) = match session.renewal_info(certificate).await {
                Err(Error::Unsupported(_)) => return Ok(None),
                result => result?,
            };
            let window = [info.suggested_window.start, info.suggested_window.end];
            let [start, end] = window.map(|time| time.unix_timestamp().saturating_mul(1_000_000_000));
            Ok(Some(RenewalInfo { window_ns: start..end, retry_after }))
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
                result => result?,
            }
        }
        Err(AcmeError::Protocol("the server still accepts the account after its deactivation".to_owned()))
    }
}

async fn retry_bad_nonce<T, F: Future<Output = Result<T, AcmeError>>>(attempt: impl Fn() -> F) -> Result<T, AcmeError> {
    for _ in 1..NONCE_ROUNDS {
        match attempt().await {
            Err(AcmeError::Problem(problem)) if problem.kind == BAD_NONCE => {}
            result => return result,
        }
    }
    attempt().await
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
    let offered = [ChallengeKind::Http, ChallengeKind::TlsAlpn].into_iter().filter_map(|kind| {
        let token = challenges.iter().find(|challenge| challenge.r#type == challenge_type(kind))?.token.clone();
        Some(OfferedChallenge { kind, key_authorization: format!("{token}.{}", session.key_thumbprint()), token })
    });
    Ok(OrderState::Pending(offered.collect()))
}

fn challenge_type(kind: ChallengeKind) -> ChallengeType {
    match kind {
        ChallengeKind::Http => ChallengeType::Http01,
        ChallengeKind::TlsAlpn => ChallengeType::TlsAlpn01,
    }
}

/// `None` if the leaf has no authority key identifier.
fn certificate_identifier(chain_pem: &str) -> Option<CertificateIdentifier<'static>> {
    let leaf = CertificateDer::from_pem_slice(chain_pem.as_bytes()).ok()?;
    CertificateIdentifier::try_from(&leaf).ok()
}

fn convert_problem(problem: &Problem) -> AcmeProblem {
    // An order has one name, so there is at most one subproblem.
    let inner = problem.subproblems.first();
    let kind = inner.and_then(|inner| inner.r#type.as_deref()).or(problem.r#type.as_deref()).unwrap_or_default();
    let detail = inner.and_then(|inner| inner.detail.as_deref()).or(problem.detail.as_deref()).unwrap_or(kind);
    AcmeProblem {
        kind: kind.strip_prefix("urn:ietf:params:acme:error:").unwrap_or_default().to_owned(),
        detail: detail.to_owned(),
        status: problem.status.unwrap_or_default(),
        retry_after: None,
    }
}

fn convert_error(error: Error) -> AcmeError {
    match error {
        Error::Api(problem) => AcmeError::Problem(convert_problem(&problem)),
        Error::Other(other) => {
            other.downcast::<AcmeError>().map_or_else(|other| AcmeError::Protocol(other.to_string()), |error| *error)
        }
        other => AcmeError::Protocol(other.to_string()),
    }
}

/// Sends instant-acme's requests. It reports error responses itself, because instant-acme drops their status and `Retry-After`.
#[derive(Clone)]
struct Transport {
    client: reqwest::Client,
    /// The swarm's `--acme-ca`, which `client` reads by path at its first handshake.
    _roots: Option<Arc<File>>,
}

impl Transport {
    fn new(server: &AcmeServer, mut settings: RegistrySettings) -> Result<Self, AcmeError> {
        // instant-acme panics on an invalid URL.
        let directory = server.directory.parse::<Uri>().ok();
        let authority = directory.as_ref().and_then(Uri::authority);
        let authority = authority.ok_or_else(|| AcmeError::Protocol(format!("{} is not a URL", server.directory)))?;
        let roots = (!server.ca_pem.is_empty()).then(|| memory_file(server.ca_pem.trim_start_matches('\u{feff}')));
        let roots =
            roots.transpose().map_err(|error| AcmeError::Unreachable(format!("cannot load --acme-ca: {error}")))?;
        if let Some(file) = &roots {
            settings.certificate_bundle = Some(format!("/proc/self/fd/{}", file.as_raw_fd()).into());
        }
        let client = skep_image::http_client(authority.as_str(), &settings).map_err(AcmeError::Unreachable)?;
        Ok(Self { client, _roots: roots.map(Arc::new) })
    }

    async fn send(&self, request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, AcmeError> {
        let (mut head, body) = request.into_parts();
        let Ok(body) = body.collect().await;
        head.headers.insert(USER_AGENT, HeaderValue::from_static(AGENT));
        let request = self.client.request(head.method, head.uri.to_string()).headers(head.headers);
        let response = request.body(body.to_bytes()).send().await.map_err(|error| connection_error(&error))?;
        let (parts, body) = Response::<reqwest::Body>::from(response).into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
        let body = body.map_err(|error| AcmeError::Protocol(format!("cannot read the response: {error}")))?.to_bytes();
        check_response(parts.status, &parts.headers, &body)?;
        Ok(BytesResponse { parts, body: Box::new(body) })
    }
}

impl HttpClient for Transport {
    fn request(&self, request: Request<BodyWrapper<Bytes>>) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let transport = self.clone();
        Box::pin(async move { transport.send(request).await.map_err(|error| Error::Other(Box::new(error))) })
    }
}

fn memory_file(text: &str) -> io::Result<File> {
    let mut file = File::from(memfd_create("acme-ca", MemfdFlags::CLOEXEC)?);
    file.write_all(text.as_bytes())?;
    Ok(file)
}

/// Passes the responses that instant-acme handles well: successes, and rejected nonces.
fn check_response(status: StatusCode, headers: &HeaderMap, body: &[u8]) -> Result<(), AcmeError> {
    if status.is_success() {
        // instant-acme panics on an invalid `newNonce` URL, which serde would also take from an array, and on a time that overflows.
        let json: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
        if json.is_array() || json["newNonce"].as_str().is_some_and(|url| url.parse::<Uri>().is_err()) {
            return Err(AcmeError::Protocol("the directory has no valid newNonce URL".to_owned()));
        }
        if retry_after(headers).is_some_and(|delay| delay.as_secs() > u64::from(u32::MAX)) {
            return Err(AcmeError::Protocol("Retry-After is out of range".to_owned()));
        }
        return Ok(());
    }
    let mut problem =
        serde_json::from_slice::<Problem>(body).map(|problem| convert_problem(&problem)).unwrap_or_default();
    if problem.kind == BAD_NONCE && status == StatusCode::BAD_REQUEST {
        return Ok(());
    }
    if problem.detail.is_empty() {
        problem.detail = format!("HTTP status {status}");
    }
    Err(AcmeError::Problem(AcmeProblem { status: status.as_u16(), retry_after: retry_after(headers), ..problem }))
}

/// A date counts from the response's `Date`, so the clocks need not agree.
pub(super) fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let value = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    if let Ok(seconds) = value.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let parser = jiff::fmt::rfc2822::DateTimeParser::new();
    let sent = parser.parse_timestamp(headers.get(DATE)?.as_bytes()).ok()?;
    parser.parse_timestamp(value).ok()?.duration_since(sent).try_into().ok()
}

/// Classifies an error by its innermost cause.
pub(super) fn connection_error(error: &(dyn StdError + 'static)) -> AcmeError {
    // The error inside an `io::Error` is not its `source`.
    if let Some(inner) = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
        return connection_error(inner);
    }
    match (error.downcast_ref::<rustls::Error>(), error.source()) {
        (Some(rustls::Error::InvalidCertificate(_) | rustls::Error::General(_)), _) => {
            AcmeError::Untrusted(error.to_string())
        }
        (_, Some(source)) => connection_error(source),
        (_, None) => AcmeError::Unreachable(error.to_string()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn headers(retry_after: &'static str) -> HeaderMap {
        let values = [(DATE, "Thu, 01 Jan 2026 00:00:00 GMT"), (RETRY_AFTER, retry_after)];
        values.into_iter().map(|(name, value)| (name, HeaderValue::from_static(value))).collect()
    }

    #[test]
    fn an_error_response_keeps_its_status_and_retry_after() {
        let body = br#"{"type": "urn:ietf:params:acme:error:rateLimited", "detail": "too many"}"#;
        for value in ["120", "Thu, 01 Jan 2026 00:02:00 GMT"] {
            let error = check_response(StatusCode::TOO_MANY_REQUESTS, &headers(value), body).unwrap_err();
            let retry_after = Some(Duration::from_secs(120));
            let expected =
                AcmeProblem { kind: "rateLimited".into(), detail: "too many".into(), status: 429, retry_after };
            assert_eq!(convert_error(Error::Other(Box::new(error))), AcmeError::Problem(expected));
        }
        let empty = check_response(StatusCode::NOT_FOUND, &HeaderMap::new(), b"");
        assert!(matches!(empty, Err(AcmeError::Problem(AcmeProblem { status: 404, .. }))));
    }

    #[test]
    fn input_that_would_panic_the_acme_library_is_an_error() {
        for body in [r#"{"newNonce": "not a URL"}"#, r#"["not a URL", "", "", null, null, null, null]"#] {
            assert!(check_response(StatusCode::OK, &HeaderMap::new(), body.as_bytes()).is_err());
        }
        assert!(check_response(StatusCode::OK, &headers("18446744073709551615"), b"{}").is_err());
        let server = AcmeServer { directory: "not a URL".into(), ca_pem: String::new() };
        assert!(Transport::new(&server, RegistrySettings::default()).is_err());
    }

    #[test]
    fn an_unknown_issuer_is_reported_as_untrusted() {
        let tls = rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer);
        assert!(matches!(connection_error(&io::Error::other(io::Error::other(tls))), AcmeError::Untrusted(_)));
        assert!(matches!(connection_error(&io::Error::from(io::ErrorKind::TimedOut)), AcmeError::Unreachable(_)));
    }
}
