//! The state of a host's certificate, as `route ls` shows it.

use itertools::Itertools;
use skep_common::duration;
use skep_routes::Tls;

use super::bundle::{parse_bundle, seconds_to_ns};
use super::plan::{AcmeSettings, current_backoff};
use crate::api::{CertificateBackoff, RouteAuthority};
use crate::routes::secrets::{find_secret, secret_data};
use crate::store::View;

const SHORT_DELAY_SECONDS: i64 = 10;

/// The state of a host's certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct CertificateStatus {
    /// 0 without a certificate.
    pub expires_at_ns: i64,
    /// What is wrong and what to do. Empty during a first attempt.
    pub error: String,
}

/// The state of the certificate that `host` gets from `tls`.
pub(crate) fn status(view: &View, host: &str, tls: &Tls, now_ns: i64) -> CertificateStatus {
    let record = view.route_certificates().get(host);
    let backoff = record.and_then(|record| record.backoff.as_ref());
    let problem = match tls {
        Tls::Off => return CertificateStatus::default(),
        Tls::Secret(name) => return secret_status(view, host, name, now_ns),
        Tls::Internal => describe_backoff(backoff, RouteAuthority::INTERNAL, now_ns),
        Tls::Acme => acme_problem(view, host, backoff, now_ns).or_else(|| account_problem(view, now_ns)),
    };
    let expires_at_ns = record.map_or(0, |record| record.expires_at_ns);
    let expired = (1..=now_ns).contains(&expires_at_ns).then_some("the certificate has expired");
    CertificateStatus { expires_at_ns, error: expired.into_iter().chain(problem.as_deref()).join("; ") }
}

/// Why a renewal is not to be expected soon. A failure does not count if the next attempt is only seconds away, as that with the
/// other challenge is.
pub(super) fn renewal_obstacle(view: &View, host: &str, tls: &Tls, now_ns: i64) -> Option<String> {
    let backoff = view.route_certificates().get(host).and_then(|record| record.backoff.as_ref());
    let backoff = backoff
        .filter(|backoff| backoff.next_attempt_at_ns.saturating_sub(now_ns) > seconds_to_ns(SHORT_DELAY_SECONDS));
    match tls {
        Tls::Internal => describe_backoff(backoff, RouteAuthority::INTERNAL, now_ns),
        Tls::Acme => acme_problem(view, host, backoff, now_ns),
        Tls::Off | Tls::Secret(_) => None,
    }
}

fn acme_problem(view: &View, host: &str, backoff: Option<&CertificateBackoff>, now_ns: i64) -> Option<String> {
    if host.starts_with('*') {
        return Some(
            "HTTP-01 and TLS-ALPN-01 cannot validate a wildcard: use tls=internal or tls=secret:NAME".to_owned(),
        );
    }
    let Some(settings) = AcmeSettings::from_spec(view.enabled_proxy()?) else {
        return Some("ACME is off: run \"skep swarm update --acme-email ADDRESS\", or use tls=internal".to_owned());
    };
    describe_backoff(backoff, &settings.id, now_ns)
}

fn account_problem(view: &View, now_ns: i64) -> Option<String> {
    let settings = AcmeSettings::from_spec(view.enabled_proxy()?)?;
    let account = view.route_authorities().get(&settings.server.directory)?;
    let problem = describe_backoff(account.backoff.as_ref(), &settings.id, now_ns)?;
    Some(format!("cannot update the ACME account: {problem}"))
}

fn describe_backoff(backoff: Option<&CertificateBackoff>, settings_id: &str, now_ns: i64) -> Option<String> {
    let backoff = current_backoff(backoff, settings_id).filter(|backoff| !backoff.error.is_empty())?;
    Some(match duration::positive_duration(backoff.next_attempt_at_ns.saturating_sub(now_ns)) {
        Some(wait) => {
            let wait = duration::display(seconds_to_ns(wait.as_secs().max(1).cast_signed()));
            format!("{}; next attempt in {wait}", backoff.error)
        }
        None => format!("{}; next attempt in progress", backoff.error),
    })
}

fn secret_status(view: &View, host: &str, name: &str, now_ns: i64) -> CertificateStatus {
    let parse = |pem: &[u8]| parse_bundle(pem, host).map_err(|reason| format!("secret {name}: {reason}"));
    let bundle = match find_secret(view, name).and_then(|secret| parse(secret_data(secret)?)) {
        Ok(bundle) => bundle,
        Err(error) => return CertificateStatus { expires_at_ns: 0, error },
    };
    let error = if bundle.expires_at_ns <= now_ns {
        format!("the certificate has expired: replace it with \"skep secret update {name}\"")
    } else if bundle.valid_from_ns > now_ns {
        format!("the certificate in secret {name} is not valid yet: check its start date and the leader's clock")
    } else {
        String::new()
    };
    CertificateStatus { expires_at_ns: bundle.expires_at_ns, error }
}
