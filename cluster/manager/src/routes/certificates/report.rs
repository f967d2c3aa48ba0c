//! The state of a host's certificate, as `route ls` shows it.

use std::collections::BTreeMap;

use itertools::Itertools;
use skep_cluster_api::{BoundAccount, CertificateBackoff, DnsChallenge, RetiredAccount, RouteAuthority};
use skep_cluster_store::View;
use skep_common::duration;
use skep_routes::Tls;

use super::backoff::current_backoff;
use super::binding::configured_binding;
use super::bundle::{parse_bundle, seconds_to_ns};
use super::driver::record_of;
use super::limits::{PAUSE_ID, last_pause};
use super::reuse::{Source, find_source, wildcard_above};
use super::settings::AcmeSettings;
use super::spares;
use crate::routes::secrets::{find_secret, secret_data};

const SHORT_DELAY_SECONDS: i64 = 10;

/// The state of a host's certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct CertificateStatus {
    /// When the certificate expires; 0 if there is no certificate.
    pub expires_at_ns: i64,
    /// Explains why the certificate could not be obtained, and how to fix that. Empty while the first attempt to obtain it is in progress.
    pub error: String,
}

/// The state of the certificate that `host` gets from `tls`.
pub(crate) fn status(view: &View, host: &str, tls: &Tls, now_ns: i64) -> CertificateStatus {
    let record = view.route_certificates().get(host);
    let backoff = record.and_then(|record| record.backoff.as_ref());
    let certificate_error = match tls {
        Tls::Off => return CertificateStatus::default(),
        Tls::Secret(name) => return secret_status(view, host, name, now_ns),
        Tls::Internal => describe_backoff(backoff, RouteAuthority::INTERNAL, now_ns),
        Tls::Acme => {
            acme_problem(view, host, wildcard_above(host), i64::MIN, now_ns).or_else(|| account_problem(view, now_ns))
        }
    };
    let expires_at_ns = record.map_or(0, |record| record.expires_at_ns);
    let expiry_message = (1..=now_ns).contains(&expires_at_ns).then_some("the certificate has expired");
    CertificateStatus {
        expires_at_ns,
        error: expiry_message.into_iter().chain(certificate_error.as_deref()).join("; "),
    }
}

/// Why the certificate will not be renewed soon. A failure is ignored if the next attempt is only seconds away, as when retrying with the
/// other challenge type.
pub(super) fn renewal_obstacle(view: &View, hosts: &BTreeMap<String, Tls>, host: &str, now_ns: i64) -> Option<String> {
    let backoff = view.route_certificates().get(host).and_then(|record| record.backoff.as_ref());
    let soon_ns = now_ns.saturating_add(seconds_to_ns(SHORT_DELAY_SECONDS));
    let backoff = backoff.filter(|backoff| backoff.next_attempt_at_ns > soon_ns);
    match hosts.get(host)? {
        Tls::Internal => describe_backoff(backoff, RouteAuthority::INTERNAL, now_ns),
        Tls::Acme => {
            let awaits_wildcard = AcmeSettings::from_view(view).is_some_and(|settings| {
                matches!(find_source(view, hosts, &record_of(view, host), &settings, now_ns), Source::Wildcard)
            });
            acme_problem(view, host, wildcard_above(host).filter(|_| awaits_wildcard), soon_ns, now_ns)
        }
        Tls::Off | Tls::Secret(_) => None,
    }
}

/// Returns the reason, if any, why `host` cannot get an ACME certificate. A failed attempt is reported only if its retry is scheduled after
/// `beyond_ns`. A failure to obtain the covering `wildcard` certificate is reported as a failure of `host`.
fn acme_problem(view: &View, host: &str, wildcard: Option<String>, beyond_ns: i64, now_ns: i64) -> Option<String> {
    if host == "*" {
        return Some("no ACME certificate covers all hosts: use tls=internal or tls=secret:NAME".to_owned());
    }
    if host.starts_with('*') && view.proxy_options().dns_solver_for(host).is_none() {
        let remedy = "run \"skep swarm update --acme-dns SECRET\", or use tls=internal or tls=secret:NAME";
        return Some(format!("only DNS-01 can validate a wildcard: {remedy}"));
    }
    view.enabled_proxy()?;
    let Some(settings) = AcmeSettings::from_view(view) else {
        return Some("ACME is off: run \"skep swarm update --acme-email ADDRESS\", or use tls=internal".to_owned());
    };
    let failure_of = |host: &str| {
        let backoff = view.route_certificates().get(host)?.backoff.as_ref();
        describe_backoff(backoff.filter(|it| it.next_attempt_at_ns > beyond_ns), &settings.id, now_ns)
    };
    let (record, host_failure) = (view.route_certificates().get(host), failure_of(host));
    if let Some(record) = record.filter(|record| settings.preserves(record, now_ns)) {
        let staging_message =
            "the certificate is not renewed while the swarm uses a staging directory: change --acme-directory";
        return host_failure.or_else(|| (record.renew_at_ns <= now_ns).then(|| staging_message.to_owned()));
    }
    if host_failure.is_some()
        || record.is_some_and(|it| it.issuer == settings.server.directory && it.renew_at_ns > now_ns)
    {
        return host_failure;
    }
    let wildcard_failure = wildcard.and_then(|name| Some(format!("{name}: {}", failure_of(&name)?)));
    let active_pause =
        last_pause(view, &settings).filter(|active_pause| active_pause.next_attempt_at_ns > now_ns.max(beyond_ns));
    wildcard_failure.or_else(|| describe_backoff(active_pause, PAUSE_ID, now_ns))
}

/// The warnings that `route ls` prints about ACME as a whole. `hosts` are the hosts that the proxies serve.
pub(crate) fn warnings(view: &View, hosts: &BTreeMap<String, Tls>, now_ns: i64) -> Vec<String> {
    let mut leftover_challenges = view
        .records::<DnsChallenge>()
        .map(|(_, dns_challenge)| dns_challenge)
        .filter(|dns_challenge| !dns_challenge.error.is_empty());
    let mut warnings = Vec::from_iter(leftover_challenges.next().map(|DnsChallenge { name, error, .. }| {
        let more_suffix =
            Some(leftover_challenges.count()).filter(|count| *count > 0).map(|count| format!(" and {count} more"));
        format!(
            "cannot remove the TXT record {name}{}; the leader tries for a day: {error}",
            more_suffix.unwrap_or_default()
        )
    }));
    warnings.extend(view.records::<RetiredAccount>().map(|(url, _)| {
        format!("the replaced ACME account {url} is still active: run `skep route renew --all --new-account` with its directory")
    }));
    if let Some(settings) = AcmeSettings::from_view(view) {
        warnings.extend(settings.is_staging.then(|| staging_warning(view, hosts, &settings, now_ns)));
        warnings.extend(binding_warning(view, &settings.server.directory));
    }
    warnings
}

fn staging_warning(view: &View, hosts: &BTreeMap<String, Tls>, settings: &AcmeSettings, now_ns: i64) -> String {
    let warning = "--acme-directory is a staging directory, whose certificates clients do not trust";
    let records = view.route_certificates().values().filter(|record| hosts.get(&record.id) == Some(&Tls::Acme));
    let preserved_certificates = Vec::from_iter(records.filter(|record| settings.preserves(record, now_ns)));
    if preserved_certificates.is_empty() {
        return warning.to_owned();
    }
    let has_staging_certificate = |host: &str| {
        spares::of(view, host).iter().any(|spare_certificate| spare_certificate.issuer == settings.server.directory)
    };
    let tested_certificates = preserved_certificates.iter().filter(|it| {
        has_staging_certificate(&it.id) || wildcard_above(&it.id).is_some_and(|it| has_staging_certificate(&it))
    });
    format!(
        "{warning}. Earlier certificates stay in use, but are not renewed; the test order has succeeded for {} of {}",
        tested_certificates.count(),
        preserved_certificates.len()
    )
}

/// An external account binding takes effect only when an ACME account is registered.
fn binding_warning(view: &View, directory: &str) -> Option<String> {
    let key_id = configured_binding(view).ok()??.key_id;
    let account = view.route_authorities().get(directory).filter(|account| !account.account_url.is_empty())?;
    let expected_binding = BoundAccount { account_url: account.account_url.clone(), key_id };
    (view.record::<BoundAccount>(directory) != Some(&expected_binding)).then(|| {
        "the ACME account was not registered with the key of --acme-eab: replace it with `skep route renew --all --new-account`"
            .to_owned()
    })
}

fn account_problem(view: &View, now_ns: i64) -> Option<String> {
    let settings = AcmeSettings::from_view(view)?;
    let account = view.route_authorities().get(&settings.server.directory)?;
    let problem = describe_backoff(account.backoff.as_ref(), &settings.id, now_ns)?;
    Some(format!("cannot update the ACME account: {problem}"))
}

fn describe_backoff(backoff: Option<&CertificateBackoff>, settings_id: &str, now_ns: i64) -> Option<String> {
    let backoff = current_backoff(backoff, settings_id).filter(|backoff| !backoff.error.is_empty())?;
    Some(match duration::positive_duration(backoff.next_attempt_at_ns.saturating_sub(now_ns)) {
        Some(retry_delay) => {
            let retry_delay = duration::display(seconds_to_ns(retry_delay.as_secs().max(1).cast_signed()));
            format!("{}; next attempt in {retry_delay}", backoff.error)
        }
        None => format!("{}; next attempt in progress", backoff.error),
    })
}

fn secret_status(view: &View, host: &str, name: &str, now_ns: i64) -> CertificateStatus {
    let parse_pem = |pem: &[u8]| parse_bundle(pem, host).map_err(|reason| format!("secret {name}: {reason}"));
    let cert_bundle = match find_secret(view, name).and_then(|secret| parse_pem(secret_data(secret)?)) {
        Ok(cert_bundle) => cert_bundle,
        Err(error) => return CertificateStatus { expires_at_ns: 0, error },
    };
    let error = if cert_bundle.expires_at_ns <= now_ns {
        format!("the certificate has expired: replace it with \"skep secret update {name}\"")
    } else if cert_bundle.valid_from_ns > now_ns {
        format!("the certificate in secret {name} is not valid yet: check its start date and the leader's clock")
    } else {
        String::new()
    };
    CertificateStatus { expires_at_ns: cert_bundle.expires_at_ns, error }
}
