//! One host's ACME order, from its creation to the stored certificate, and the server's advice on renewal.
//!
//! An order is finalised only after its URL and key are stored. So whichever leader next finds it valid can use its certificate,
//! and an order that was never stored issues none.

use std::time::Duration;

use skep_common::duration::nanoseconds;

use super::bundle::parse_bundle;
use super::driver::{Driver, Interrupted};
use super::failure::{Failure, challenge_name, is_account_lost, printable};
use super::plan::{AcmeSettings, UNFINISHED_RETENTION, after, current_backoff};
use super::x509::{self, unbracketed};
use crate::api::{AcmeChallenge, RouteCertificate};
use crate::executor::{AcmeAccount, AcmeError, ChallengeKind, OfferedChallenge, OrderState};

const POLL_MIN: Duration = Duration::from_millis(250);
const POLL_MAX: Duration = Duration::from_secs(4);
/// After this an order makes room for others. The next attempt resumes it.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(90);
pub(super) const PROXY_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval of renewal checks, unless the server names another within the bounds. Each check is a Raft entry.
const CHECK_INTERVAL: Duration = Duration::from_hours(6);
const CHECK_INTERVAL_MIN: Duration = Duration::from_mins(1);
const CHECK_INTERVAL_MAX: Duration = Duration::from_hours(24);

impl Driver {
    /// Makes one attempt, and stores the certificate or the failure.
    pub(super) async fn order(&self, mut record: RouteCertificate, settings: &AcmeSettings) -> Result<(), Interrupted> {
        match self.attempt_order(&mut record, settings).await {
            Ok(()) => tracing::info!(host = record.id, "obtained a certificate from the ACME server"),
            Err(Interrupted::Conflict) => return Err(Interrupted::Conflict),
            Err(Interrupted::Failed(failure)) => {
                tracing::warn!(host = record.id, error = failure.message, "cannot obtain a certificate");
                let now_ns = self.env.clock.now_ns();
                if after(record.ordered_at_ns, UNFINISHED_RETENTION) < now_ns {
                    record.clear_order();
                }
                failure.record(&mut record.backoff, &settings.id, now_ns);
            }
        }
        self.save(&mut record).await
    }

    async fn attempt_order(&self, record: &mut RouteCertificate, settings: &AcmeSettings) -> Result<(), Interrupted> {
        let (client, account) = (self.client()?, self.account(settings).await?);
        if record.order_account_url != account.url {
            self.create_order(record, &account, settings).await?;
        }
        let deadline = self.env.clock.instant() + ATTEMPT_TIMEOUT;
        let (mut pause, mut is_validating) = (POLL_MIN, false);
        while self.env.clock.instant() < deadline {
            let state = match self.request(client.order_state(&account, &record.order_url)).await {
                // The next order shows whether the account is gone too.
                Err(error) if is_account_lost(&error) => OrderState::Invalid(None),
                Err(AcmeError::Problem(problem)) if matches!(problem.status, 404 | 410) => OrderState::Invalid(None),
                state => state?,
            };
            match state {
                OrderState::Pending(offered) if !is_validating => {
                    let kind = self.publish_challenge(record, &offered, settings).await?;
                    self.request(client.start_validation(&account, &record.order_url, kind)).await?;
                    is_validating = true;
                }
                OrderState::Pending(_) | OrderState::Processing => {}
                OrderState::Ready => {
                    let csr = x509::signing_request(&record.id, &record.order_key_pem)?;
                    self.request(client.finalize(&account, &record.order_url, &csr)).await?;
                    pause = POLL_MIN;
                }
                OrderState::Valid(chain_pem) => {
                    return Ok(accept_chain(record, &chain_pem, settings, self.env.clock.now_ns())?);
                }
                OrderState::Invalid(problem) => {
                    let failure = Failure::invalid_order(&record.id, stored_challenge(record), problem);
                    record.clear_order();
                    return Err(failure.into());
                }
            }
            self.env.clock.sleep(pause).await;
            pause = POLL_MAX.min(pause * 2);
        }
        Err(Failure::transient(format!("the ACME server has not completed the order within {ATTEMPT_TIMEOUT:?}"))
            .into())
    }

    async fn create_order(
        &self,
        record: &mut RouteCertificate,
        account: &AcmeAccount,
        settings: &AcmeSettings,
    ) -> Result<(), Interrupted> {
        record.clear_order();
        let key_pem = x509::new_key()?.serialize_pem();
        let replaces = (record.issuer == settings.server.directory).then_some(record.chain_pem.as_str());
        record.order_url =
            match self.request(self.client()?.new_order(account, unbracketed(&record.id), replaces)).await {
                Err(error) if is_account_lost(&error) => {
                    self.forget_account(account, settings).await?;
                    return Err(Failure::lost_account(&error).into());
                }
                url => url?,
            };
        record.order_account_url.clone_from(&account.url);
        record.order_key_pem = key_pem;
        record.ordered_at_ns = self.env.clock.now_ns();
        self.save(record).await
    }

    /// Returns when all proxies answer one of the challenges.
    async fn publish_challenge(
        &self,
        record: &mut RouteCertificate,
        offered: &[OfferedChallenge],
        settings: &AcmeSettings,
    ) -> Result<ChallengeKind, Interrupted> {
        let challenge = choose_challenge(record, offered, settings)?;
        (record.challenge_cert_pem, record.challenge_key_pem) = match challenge.kind {
            ChallengeKind::Http => Default::default(),
            ChallengeKind::TlsAlpn => x509::challenge_certificate(&record.id, &challenge.key_authorization)?,
        };
        record.challenge_token.clone_from(&challenge.token);
        record.challenge_key_authorization.clone_from(&challenge.key_authorization);
        self.save(record).await?;
        let applied = self.proxies.wait_applied(record.meta.unwrap_or_default().version);
        self.env.clock.timeout(PROXY_TIMEOUT, applied).await.map_err(|_| {
            Failure::transient(
                "the proxies have not confirmed the ACME challenge: check that a node meets --proxy-constraint, and see the \
                 warnings of \"skep route ls\"",
            )
        })?;
        Ok(challenge.kind)
    }

    /// Brings the renewal forward if the server asks for that (RFC 9773).
    pub(super) async fn check_renewal(
        &self,
        mut record: RouteCertificate,
        settings: &AcmeSettings,
    ) -> Result<(), Interrupted> {
        let info = async {
            let account = self.account(settings).await?;
            Ok::<_, Interrupted>(self.request(self.client()?.renewal_info(&account, &record.chain_pem)).await?)
        };
        let interval = match info.await {
            Ok(Some(info)) => {
                let window = info.window_ns;
                if !window.is_empty() && window.end < record.renew_at_ns {
                    let offset = self.env.chance.number() % window.end.abs_diff(window.start);
                    record.renew_at_ns = window.start.saturating_add_unsigned(offset);
                }
                info.retry_after.clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX)
            }
            Ok(None) => CHECK_INTERVAL_MAX,
            Err(Interrupted::Conflict) => return Err(Interrupted::Conflict),
            Err(Interrupted::Failed(failure)) => {
                tracing::warn!(host = record.id, error = failure.message, "cannot ask the ACME server when to renew");
                CHECK_INTERVAL
            }
        };
        record.check_renewal_at_ns = after(self.env.clock.now_ns(), interval);
        self.save(&mut record).await
    }
}

fn stored_challenge(record: &RouteCertificate) -> Option<ChallengeKind> {
    let kind = if record.challenge_cert_pem.is_empty() { ChallengeKind::Http } else { ChallengeKind::TlsAlpn };
    (!record.challenge_token.is_empty()).then_some(kind)
}

fn choose_challenge<'a>(
    record: &RouteCertificate,
    offered: &'a [OfferedChallenge],
    settings: &AcmeSettings,
) -> Result<&'a OfferedChallenge, Failure> {
    let backoff = current_backoff(record.backoff.as_ref(), &settings.id);
    let kind = match (settings.challenge, stored_challenge(record)) {
        // The server may be validating it already.
        (AcmeChallenge::Auto, Some(kind)) => kind,
        (AcmeChallenge::Auto, None) if backoff.is_some_and(|backoff| backoff.prefer_tls_alpn) => ChallengeKind::TlsAlpn,
        (AcmeChallenge::Auto | AcmeChallenge::Http, _) => ChallengeKind::Http,
        (AcmeChallenge::TlsAlpn, _) => ChallengeKind::TlsAlpn,
    };
    let other = offered.first().filter(|_| settings.challenge == AcmeChallenge::Auto);
    let challenge = offered.iter().find(|challenge| challenge.kind == kind).or(other).ok_or_else(|| {
        Failure::refused(format!(
            "the ACME server does not offer {} for this name: change --acme-challenge, or use tls=internal or tls=secret:NAME",
            challenge_name(kind)
        ))
    })?;
    // Proxies serve it under the host's name (RFC 8555, section 8.3).
    let is_base64url = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if challenge.token.is_empty() || !challenge.token.bytes().all(is_base64url) {
        return Err(AcmeError::Protocol("the challenge's token is not base64url".to_owned()).into());
    }
    Ok(challenge)
}

/// Ends the order, and replaces the record's certificate if the new one is usable.
fn accept_chain(
    record: &mut RouteCertificate,
    chain_pem: &str,
    settings: &AcmeSettings,
    now_ns: i64,
) -> Result<(), Failure> {
    let bundle = parse_bundle(format!("{chain_pem}\n{}", record.order_key_pem).as_bytes(), &record.id);
    record.clear_order();
    let bundle = bundle.map_err(|reason| {
        Failure::refused(format!("the ACME server has issued an unusable certificate ({})", printable(&reason)))
    })?;
    if bundle.expires_at_ns <= now_ns {
        return Err(Failure::refused(
            "the ACME server's new certificate has already expired: check the leader's clock",
        ));
    }
    // Not at once: a server that always advises to renew would cause a loop.
    let first_check_ns = nanoseconds(CHECK_INTERVAL).min((bundle.expires_at_ns - now_ns) / 10);
    bundle.install(record, &settings.server.directory, now_ns);
    record.check_renewal_at_ns = now_ns + first_check_ns;
    Ok(())
}
