//! One host's ACME order, from its creation to the stored certificate, and the server's advice on renewal.
//!
//! An order is finalised only after its URL and key are stored. So whichever leader next finds it valid can use its certificate,
//! and an order that was never stored issues none.

use std::time::Duration;

use skep_cluster_api::{AcmeChallenge, RouteCertificate};
use skep_cluster_model::executor::{AcmeAccount, AcmeError, ChallengeKind, OfferedChallenge, OrderState};
use skep_common::duration::nanoseconds;

use super::backoff::{after, current_backoff};
use super::bundle::parse_bundle;
use super::driver::{Driver, Interrupted};
use super::failure::{Failure, challenge_name, is_account_lost, may_be_lag, printable};
use super::plan::UNFINISHED_RETENTION;
use super::settings::AcmeSettings;
use super::spares;
use super::x509::{self, unbracketed};

const POLL_MIN: Duration = Duration::from_millis(250);
const POLL_MAX: Duration = Duration::from_secs(4);
/// After this time an attempt ends, so that other orders can run. The next attempt resumes the order.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(90);
/// An order younger than this stays stored even if the ACME server cannot find it.
const ORDER_AGE_MIN: Duration = Duration::from_mins(30);
pub(super) const PROXY_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between ACME renewal checks, unless the server specifies another within the allowed bounds. Each check writes a Raft entry.
const CHECK_INTERVAL: Duration = Duration::from_hours(6);
const CHECK_INTERVAL_MIN: Duration = Duration::from_mins(1);
const CHECK_INTERVAL_MAX: Duration = Duration::from_hours(24);

impl Driver {
    /// Makes one attempt at a host's ACME order, and stores the certificate or the failure.
    pub(super) async fn order(&self, mut record: RouteCertificate, settings: &AcmeSettings) -> Result<(), Interrupted> {
        let result = self.attempt_order(&mut record, settings).await;
        let now_ns = self.env.clock.now_ns();
        match result {
            Ok(issued_certificate) => {
                tracing::info!(host = record.id, "obtained a certificate from the ACME server");
                record.backoff = None;
                let (spare_certificate, served_certificate) = if settings.preserves(&record, now_ns) {
                    (issued_certificate, record)
                } else {
                    (record, issued_certificate)
                };
                let actions = spares::replace(&self.store.view(), &spare_certificate, served_certificate, now_ns);
                self.commit(actions).await
            }
            Err(Interrupted::Conflict) => Err(Interrupted::Conflict),
            Err(Interrupted::Failed(failure)) => {
                tracing::warn!(host = record.id, error = failure.message, "cannot obtain a certificate");
                if after(record.ordered_at_ns, UNFINISHED_RETENTION) < now_ns {
                    record.clear_order();
                }
                // Store the swarm-wide ACME pause before this domain's retry delay. Saving the retry delay cancels the current job, so
                // later code might never run.
                self.pause_after(&failure, settings).await;
                failure.record(&mut record.backoff, &settings.id, now_ns);
                self.save(&mut record).await
            }
        }
    }

    /// Runs the ACME order, and returns the host's record with its new certificate.
    async fn attempt_order(
        &self,
        record: &mut RouteCertificate,
        settings: &AcmeSettings,
    ) -> Result<RouteCertificate, Interrupted> {
        let (client, account, clock) = (self.client()?, self.account(settings).await?, &self.env.clock);
        if record.order_account_url != account.url {
            self.create_order(record, &account, settings).await?;
        }
        let (url, mut deadline) = (record.order_url.clone(), clock.instant() + ATTEMPT_TIMEOUT);
        // A replica of the ACME server may still show the order's state from before the last request. These flags prevent repeating that
        // request.
        let (mut poll_interval, mut is_validating, mut is_finalized) = (POLL_MIN, false, false);
        loop {
            let state = self.order_request(record, || client.order_state(&account, &url)).await?;
            let mut retry_after = client.take_retry_after(&url);
            match state {
                OrderState::Pending(challenges) if !is_validating => {
                    let challenge_kind = self.publish_challenge(record, &challenges, settings).await?;
                    self.order_request(record, || client.start_validation(&account, &url, challenge_kind)).await?;
                    retry_after = client.take_retry_after(&url);
                    (is_validating, deadline) = (true, clock.instant() + ATTEMPT_TIMEOUT);
                }
                OrderState::Ready if !is_finalized => {
                    let csr = x509::signing_request(&record.id, &record.order_key_pem)?;
                    self.order_request(record, || client.finalize(&account, &url, &csr)).await?;
                    retry_after = client.take_retry_after(&url);
                    (is_finalized, poll_interval) = (true, POLL_MIN);
                }
                OrderState::Pending(_) | OrderState::Ready | OrderState::Processing => {}
                OrderState::Valid(chain_pem) => return Ok(accept_chain(record, &chain_pem, settings, clock.now_ns())?),
                OrderState::Invalid(problem) => {
                    let dns_challenge_kind = settings.dns_secret(&record.id).map(|_| ChallengeKind::Dns);
                    let failure =
                        Failure::invalid_order(&record.id, dns_challenge_kind.or(stored_challenge(record)), problem);
                    record.clear_order();
                    return Err(failure.into());
                }
            }
            let delay = poll_interval.max(retry_after.unwrap_or_default());
            if delay >= deadline.saturating_duration_since(clock.instant()) {
                let failure = Failure::transient("the ACME server has not completed the order yet");
                return Err(failure.with_retry_after(delay).into());
            }
            clock.sleep(delay).await;
            poll_interval = POLL_MAX.min(poll_interval * 2);
        }
    }

    /// Sends a request about the ACME order stored in `record`. Clears the stored order if the ACME server reports that the order or its
    /// account no longer exists.
    async fn order_request<T, F>(
        &self,
        record: &mut RouteCertificate,
        send_request: impl Fn() -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, AcmeError>>,
    {
        self.request_despite_lag(send_request).await.map_err(|error| {
            let AcmeError::Problem(problem) = &error else { return error.into() };
            if may_be_lag(problem) && self.env.clock.now_ns() < after(record.ordered_at_ns, ORDER_AGE_MIN) {
                return Failure::transient_because("the ACME server does not find its new order yet", error);
            }
            // Discard only the ACME order here. If the ACME account is also gone, creating the next order will detect that.
            if is_account_lost(&error) || matches!(problem.status, 404 | 410) {
                record.clear_order();
                return Failure::invalid_order(&record.id, None, None);
            }
            error.into()
        })
    }

    async fn create_order(
        &self,
        record: &mut RouteCertificate,
        account: &AcmeAccount,
        settings: &AcmeSettings,
    ) -> Result<(), Interrupted> {
        record.clear_order();
        let key_pem = x509::new_key()?.serialize_pem();
        let replaced_chain = (record.issuer == settings.server.directory).then_some(record.chain_pem.as_str());
        let (client, host) = (self.client()?, unbracketed(&record.id));
        record.order_url = match self.request_despite_lag(|| client.new_order(account, host, replaced_chain)).await {
            Ok(url) => url,
            Err(error) => return Err(self.account_failure(account, error, settings).await?.into()),
        };
        record.order_account_url.clone_from(&account.url);
        record.order_key_pem = key_pem;
        record.ordered_at_ns = self.env.clock.now_ns();
        self.save(record).await
    }

    /// Publishes the response to one of the offered ACME challenges, and waits until all HTTP proxies (or, for DNS-01, all DNS servers)
    /// serve it.
    async fn publish_challenge(
        &self,
        record: &mut RouteCertificate,
        offered_challenges: &[OfferedChallenge],
        settings: &AcmeSettings,
    ) -> Result<ChallengeKind, Interrupted> {
        if let Some(secret) = settings.dns_secret(&record.id) {
            let challenge =
                offered_challenges.iter().find(|challenge| challenge.kind == ChallengeKind::Dns).ok_or_else(|| {
                    Failure::refused("the ACME server does not offer DNS-01 for this name: change --acme-dns")
                })?;
            self.publish_txt(record, secret, &challenge.key_authorization).await?;
            return Ok(ChallengeKind::Dns);
        }
        let challenge = choose_challenge(record, offered_challenges, settings)?;
        (record.challenge_cert_pem, record.challenge_key_pem) = match challenge.kind {
            ChallengeKind::Http | ChallengeKind::Dns => Default::default(),
            ChallengeKind::TlsAlpn => x509::challenge_certificate(&record.id, &challenge.key_authorization)?,
        };
        record.challenge_token.clone_from(&challenge.token);
        record.challenge_key_authorization.clone_from(&challenge.key_authorization);
        self.save(record).await?;
        let proxies_applied = self.proxies.wait_applied(record.meta.unwrap_or_default().version);
        self.env.clock.timeout(PROXY_TIMEOUT, proxies_applied).await.map_err(|_| {
            Failure::transient(
                "the proxies have not confirmed the ACME challenge: check that a node meets --proxy-constraint, and see the \
                 warnings of \"skep route ls\"",
            )
        })?;
        Ok(challenge.kind)
    }

    /// Renews the certificate earlier if the ACME server's renewal information asks for that (RFC 9773).
    pub(super) async fn check_renewal(
        &self,
        mut record: RouteCertificate,
        settings: &AcmeSettings,
    ) -> Result<(), Interrupted> {
        let renewal_info = async {
            let account = self.account(settings).await?;
            Ok::<_, Interrupted>(self.request(self.client()?.renewal_info(&account, &record.chain_pem)).await?)
        };
        let check_interval = match renewal_info.await {
            Ok(Some(renewal_info)) => {
                let renewal_window = renewal_info.window_ns;
                if !renewal_window.is_empty() && renewal_window.end < record.renew_at_ns {
                    let offset = self.env.random.number() % renewal_window.end.abs_diff(renewal_window.start);
                    record.renew_at_ns = renewal_window.start.saturating_add_unsigned(offset);
                }
                renewal_info.retry_after.clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX)
            }
            Ok(None) => CHECK_INTERVAL_MAX,
            Err(Interrupted::Conflict) => return Err(Interrupted::Conflict),
            Err(Interrupted::Failed(failure)) => {
                tracing::warn!(host = record.id, error = failure.message, "cannot ask the ACME server when to renew");
                self.pause_after(&failure, settings).await;
                CHECK_INTERVAL
            }
        };
        record.check_renewal_at_ns = after(self.env.clock.now_ns(), check_interval);
        self.save(&mut record).await
    }
}

fn stored_challenge(record: &RouteCertificate) -> Option<ChallengeKind> {
    let kind = if record.challenge_cert_pem.is_empty() { ChallengeKind::Http } else { ChallengeKind::TlsAlpn };
    (!record.challenge_token.is_empty()).then_some(kind)
}

fn choose_challenge<'a>(
    record: &RouteCertificate,
    offered_challenges: &'a [OfferedChallenge],
    settings: &AcmeSettings,
) -> Result<&'a OfferedChallenge, Failure> {
    let backoff = current_backoff(record.backoff.as_ref(), &settings.id);
    let challenge_kind = match (settings.challenge, stored_challenge(record)) {
        // Keep the current challenge type, because the server may already be validating it.
        (AcmeChallenge::Auto, Some(challenge_kind)) => challenge_kind,
        (AcmeChallenge::Auto, None) if backoff.is_some_and(|backoff| backoff.prefer_tls_alpn) => ChallengeKind::TlsAlpn,
        (AcmeChallenge::Auto | AcmeChallenge::Http, _) => ChallengeKind::Http,
        (AcmeChallenge::TlsAlpn, _) => ChallengeKind::TlsAlpn,
    };
    let fallback_challenge = offered_challenges
        .iter()
        .find(|candidate| candidate.kind != ChallengeKind::Dns && settings.challenge == AcmeChallenge::Auto);
    let challenge = offered_challenges.iter().find(|challenge| challenge.kind == challenge_kind).or(fallback_challenge).ok_or_else(|| {
        Failure::refused(format!(
            "the ACME server does not offer {} for this name: change --acme-challenge or --acme-dns, or use tls=internal or tls=secret:NAME",
            challenge_name(challenge_kind)
        ))
    })?;
    // Validate the token, because proxies serve it under the host's name (RFC 8555, section 8.3).
    let is_base64url = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if challenge.token.is_empty() || !challenge.token.bytes().all(is_base64url) {
        return Err(AcmeError::Protocol("the challenge's token is not base64url".to_owned()).into());
    }
    Ok(challenge)
}

/// Ends the order, and returns the record with the new certificate if that is usable.
fn accept_chain(
    record: &mut RouteCertificate,
    chain_pem: &str,
    settings: &AcmeSettings,
    now_ns: i64,
) -> Result<RouteCertificate, Failure> {
    let cert_bundle = parse_bundle(format!("{chain_pem}\n{}", record.order_key_pem).as_bytes(), &record.id);
    record.clear_order();
    let cert_bundle = cert_bundle.map_err(|reason| {
        Failure::refused(format!("the ACME server has issued an unusable certificate ({})", printable(&reason)))
    })?;
    if cert_bundle.expires_at_ns <= now_ns {
        return Err(Failure::refused(
            "the ACME server's new certificate has already expired: check the leader's clock",
        ));
    }
    // Wait before first asking the ACME server whether to renew the new certificate. Otherwise a server that always advises renewal would
    // cause certificates to be ordered in a tight loop.
    let first_check_ns = nanoseconds(CHECK_INTERVAL).min((cert_bundle.expires_at_ns - now_ns) / 10);
    let mut issued_record = record.clone();
    cert_bundle.install(&mut issued_record, &settings.server.directory, now_ns);
    issued_record.check_renewal_at_ns = now_ns + first_check_ns;
    Ok(issued_record)
}
