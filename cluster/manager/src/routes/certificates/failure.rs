//! Converts failures to obtain a TLS certificate into an error message for the operator and a delay before the swarm leader retries.

use std::time::Duration;

use itertools::Itertools;
use skep_cluster_api::CertificateBackoff;
use skep_cluster_model::executor::{AcmeError, AcmeProblem, ChallengeKind};

use super::backoff::after;
use super::limits::SHARED_PAUSE_MAX;

/// The retry delays after the ACME server rejects a certificate order. They allow at most four attempts per hour, which leaves one of Let's
/// Encrypt's five permitted failed validations for a manual `route retry`. The first delay is short because the second attempt uses a
/// different ACME challenge type. The last delay doubles with each further failure.
const REFUSAL_DELAYS: [Duration; 4] =
    [Duration::from_secs(5), Duration::from_mins(2), Duration::from_mins(15), Duration::from_hours(1)];
const REFUSAL_DELAY_MAX: Duration = Duration::from_hours(12);
const TRANSIENT_DELAY_MIN: Duration = Duration::from_secs(1);
const TRANSIENT_DELAY_MAX: Duration = Duration::from_mins(10);
/// The retry delay for a rate limit without `Retry-After`.
const RATE_LIMIT_DELAY: Duration = Duration::from_hours(1);
/// The cap on a `Retry-After` delay: the longest period of Let's Encrypt's rate limits.
const RETRY_AFTER_MAX: Duration = Duration::from_hours(7 * 24);
const QUOTED_CHARS_MAX: usize = 300;

/// A failed attempt to obtain a certificate.
#[derive(Debug, Clone)]
pub(super) struct Failure {
    /// What failed and what to do; safe to print.
    pub message: String,
    /// Whether the ACME server refused the order or the operator has to act. Such a failure is retried after the longer `REFUSAL_DELAYS`.
    is_refusal: bool,
    retry_after: Duration,
    /// How long ACME work for all other hosts is paused.
    pub pause: Duration,
    failed_challenge: Option<ChallengeKind>,
}

impl Failure {
    pub(super) fn transient(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            is_refusal: false,
            retry_after: Duration::ZERO,
            pause: Duration::ZERO,
            failed_challenge: None,
        }
    }

    pub(super) fn refused(message: impl Into<String>) -> Self {
        Self { is_refusal: true, ..Self::transient(message) }
    }

    pub(super) fn with_retry_after(self, delay: Duration) -> Self {
        Self { retry_after: delay.min(RETRY_AFTER_MAX), ..self }
    }

    /// A transient failure with a custom message, which keeps the error's `Retry-After`.
    pub(super) fn transient_because(message: &str, error: AcmeError) -> Self {
        Self::transient(message).quoting(&error).with_retry_after(Self::from(error).retry_after)
    }

    /// The failure of an account registration. Every host needs the account, so all hosts wait for the full duration of a rate limit.
    pub(super) fn registration(error: AcmeError, has_external_binding: bool) -> Self {
        if has_external_binding
            && matches!(&error, AcmeError::Problem(it) if matches!(it.kind.as_str(), "unauthorized" | "malformed"))
        {
            let advice = "the ACME server refuses the registration: check the secret of --acme-eab, whose key may be valid only once";
            return Self::refused(advice).quoting(&error);
        }
        let failure = Self::from(error);
        Self { pause: failure.retry_after, ..failure }
    }

    pub(super) fn lost_account(error: &AcmeError) -> Self {
        Self::transient("the ACME server does not accept the swarm's account, so a new one will be registered")
            .quoting(error)
    }

    /// An order that has ended without a certificate, after `challenge` was published.
    pub(super) fn invalid_order(host: &str, challenge: Option<ChallengeKind>, problem: Option<AcmeProblem>) -> Self {
        let Some(problem) = problem else {
            return Self::refused("the ACME server has dropped the order, or it has expired");
        };
        let challenge_kind = challenge.unwrap_or(ChallengeKind::Http);
        let (name, port) =
            (challenge_name(challenge_kind), if challenge_kind == ChallengeKind::Http { 80 } else { 443 });
        let advice = match problem.kind.as_str() {
            "dns" | "unauthorized" | "incorrectResponse" if challenge_kind == ChallengeKind::Dns => Some(format!(
                "the ACME server does not find the TXT record of {host} (DNS-01): check that the provider of --acme-dns serves \
                 the public zone, and that its DNSSEC signatures are valid"
            )),
            _ if challenge_kind == ChallengeKind::Dns => None,
            "dns" => Some(format!(
                "the ACME server cannot resolve {host}: point its DNS A or AAAA record at the nodes that run the proxy"
            )),
            "connection" => Some(format!(
                "the ACME server cannot reach port {port} of {host} ({name}): open the port in the firewall, and check the \
                 name's DNS A and AAAA records"
            )),
            "unauthorized" | "incorrectResponse" | "tls" => Some(format!(
                "the ACME server got no valid answer on port {port} of {host} ({name}): check that the name's DNS records \
                 point only at this swarm, and that no firewall, CDN or other proxy intercepts the port"
            )),
            _ => None,
        };
        let error = AcmeError::Problem(problem);
        let order_failure = match advice {
            Some(advice) => Self::refused(advice).quoting(&error),
            None => error.into(),
        };
        Self { is_refusal: true, failed_challenge: challenge, ..order_failure }
    }

    fn from_problem(problem: &AcmeProblem) -> Self {
        let failure = match (problem.kind.as_str(), problem.status) {
            ("rateLimited", _) | (_, 429) => Self {
                retry_after: RATE_LIMIT_DELAY,
                ..Self::transient(
                    "a rate limit of the ACME server is reached: wait, or use tls=internal or tls=secret:NAME",
                )
            },
            ("caa", _) => {
                Self::refused("a CAA record forbids this certificate authority: allow it in the domain's DNS")
            }
            ("rejectedIdentifier" | "unsupportedIdentifier", _) => Self::refused(
                "the ACME server issues no certificate for this name: use tls=internal or tls=secret:NAME",
            ),
            ("invalidContact" | "unsupportedContact" | "invalidEmail", _) => Self::refused(
                "the ACME server refuses the e-mail address: change it with \"skep swarm update --acme-email\"",
            ),
            ("externalAccountRequired", _) => Self::refused(
                "the ACME server requires external account binding: name its secret with \"skep swarm update --acme-eab SECRET\"",
            ),
            ("serverInternal" | "badNonce" | "orderNotReady", _) | (_, 408 | 500..) => {
                Self::transient("the ACME server has a temporary problem")
            }
            ("", _) => Self::transient("the server's response is not valid ACME: check --acme-directory"),
            _ => Self::refused("the ACME server refuses the request"),
        };
        let delay = problem.retry_after.unwrap_or(failure.retry_after);
        let global_pause = match (problem.kind.as_str(), problem.status) {
            (_, 503) => delay.min(RATE_LIMIT_DELAY),
            ("rateLimited", _) | (_, 429) => delay.min(SHARED_PAUSE_MAX),
            _ => Duration::ZERO,
        };
        Self { pause: global_pause, ..failure.with_retry_after(delay) }
    }

    fn quoting(self, error: &AcmeError) -> Self {
        Self { message: format!("{} ({})", self.message, printable(&error.to_string())), ..self }
    }

    /// Counts the failure, and sets the time of the next attempt.
    pub(super) fn record(self, stored_backoff: &mut Option<CertificateBackoff>, settings_id: &str, now_ns: i64) {
        let mut backoff =
            stored_backoff.take().filter(|backoff| backoff.settings_id == settings_id).unwrap_or_default();
        let (failure_count, delays, max_delay) = if self.is_refusal {
            (&mut backoff.refusals, &REFUSAL_DELAYS[..], REFUSAL_DELAY_MAX)
        } else {
            (&mut backoff.transient_failures, &[TRANSIENT_DELAY_MIN][..], TRANSIENT_DELAY_MAX)
        };
        let delay_index = (*failure_count as usize).min(delays.len() - 1);
        let doublings = (*failure_count as usize - delay_index).min(16);
        let delay = delays[delay_index].saturating_mul(1 << doublings).min(max_delay).max(self.retry_after);
        *failure_count = failure_count.saturating_add(1);
        *stored_backoff = Some(CertificateBackoff {
            settings_id: settings_id.to_owned(),
            next_attempt_at_ns: after(now_ns, delay),
            error: self.message,
            prefer_tls_alpn: self.failed_challenge.map_or(backoff.prefer_tls_alpn, |kind| kind == ChallengeKind::Http),
            ..backoff
        });
    }
}

impl From<AcmeError> for Failure {
    fn from(error: AcmeError) -> Self {
        let failure = match &error {
            AcmeError::Problem(problem) => Self::from_problem(problem),
            AcmeError::Unreachable(_) => Self::transient(
                "the leader cannot reach the ACME server: check --acme-directory, and the managers' DNS, firewall and HTTPS_PROXY",
            ),
            AcmeError::Untrusted(_) => Self::transient(
                "the ACME server's TLS certificate is not trusted: name its root with \"skep swarm update --acme-ca FILE\"",
            ),
            AcmeError::Protocol(_) => {
                Self::transient("the server's response is not valid ACME: check --acme-directory")
            }
        };
        failure.quoting(&error)
    }
}

impl From<rcgen::Error> for Failure {
    fn from(error: rcgen::Error) -> Self {
        Self::refused(format!("cannot create a key or a certificate: {error}"))
    }
}

/// Whether the server says that the account is unknown or deactivated (RFC 8555, section 7.3.6).
pub(super) fn is_account_lost(error: &AcmeError) -> bool {
    matches!(error, AcmeError::Problem(problem) if matches!(problem.kind.as_str(), "accountDoesNotExist" | "unauthorized"))
}

/// Whether `problem` could come from an ACME server replica that has not yet received a new object.
pub(super) fn may_be_lag(problem: &AcmeProblem) -> bool {
    problem.status == 404 || problem.kind == "accountDoesNotExist"
}

pub(super) fn challenge_name(kind: ChallengeKind) -> &'static str {
    match kind {
        ChallengeKind::Http => "HTTP-01",
        ChallengeKind::TlsAlpn => "TLS-ALPN-01",
        ChallengeKind::Dns => "DNS-01",
    }
}

/// Converts untrusted text to one short line, without control or formatting characters.
pub(super) fn printable(text: &str) -> String {
    let tokens = text.split(|c: char| !c.is_ascii_graphic() && !c.is_alphanumeric());
    let mut line = tokens.filter(|token| !token.is_empty()).join(" ");
    if let Some((end_offset, _)) = line.char_indices().nth(QUOTED_CHARS_MAX) {
        line.replace_range(end_offset.., "...");
    }
    line
}
