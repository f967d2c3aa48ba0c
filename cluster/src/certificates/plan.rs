//! Decides which certificates are due. Pure: a function of the store's view, the routes' hosts and the time.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest::{SHA256, digest};
use skep_common::duration::nanoseconds;
use skep_routes::Tls;

use super::internal::current_issuer_id;
use crate::api::{AcmeChallenge, CertificateBackoff, ProxySpec, RouteAuthority, RouteCertificate};
use crate::executor::AcmeServer;
use crate::store::View;

const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
/// How long an order that makes no progress is kept, and the back-off of a removed route.
pub(super) const UNFINISHED_RETENTION: Duration = Duration::from_hours(24);

/// The swarm's ACME settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AcmeSettings {
    /// A digest of the settings whose change ends a back-off.
    pub id: String,
    pub server: AcmeServer,
    pub email: String,
    pub challenge: AcmeChallenge,
}

impl AcmeSettings {
    /// `None` if ACME is off.
    pub(super) fn from_spec(spec: &ProxySpec) -> Option<Self> {
        if spec.acme_email.is_empty() {
            return None;
        }
        let server = acme_server(spec);
        // A changed port or set of proxies can also repair a failing validation.
        let proxies = format!("{} {} {}", spec.http_port, spec.https_port, spec.constraints.join("\n"));
        let all = [
            server.directory.as_str(),
            &spec.acme_email,
            &spec.acme_ca_pem,
            spec.acme_challenge().as_str_name(),
            &proxies,
        ];
        Some(Self {
            id: URL_SAFE_NO_PAD.encode(digest(&SHA256, all.join("\0").as_bytes())),
            server,
            email: spec.acme_email.clone(),
            challenge: spec.acme_challenge(),
        })
    }
}

pub(super) fn acme_server(spec: &ProxySpec) -> AcmeServer {
    let directory = if spec.acme_directory.is_empty() { LETS_ENCRYPT } else { &spec.acme_directory };
    AcmeServer { directory: directory.to_owned(), ca_pem: spec.acme_ca_pem.clone() }
}

/// Work that needs the ACME server.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AcmeJob {
    UpdateEmail,
    /// Starts or resumes the order of this host.
    Order(String),
    /// Asks when to renew this host's certificate.
    CheckRenewal(String),
}

/// What is due. The most urgent comes first.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    /// Hosts that need a certificate of the internal CA.
    pub internal: Vec<String>,
    pub acme: Vec<AcmeJob>,
    /// What `acme` was decided for.
    pub settings: Option<AcmeSettings>,
    /// Hosts whose records are of no more use.
    pub remove: Vec<String>,
    /// When the next thing becomes due.
    pub wake_at_ns: Option<i64>,
}

impl Plan {
    /// Schedules a wake-up if the time has not come.
    fn is_due(&mut self, at_ns: i64, now_ns: i64) -> bool {
        if at_ns > now_ns {
            self.wake_at_ns = Some(self.wake_at_ns.map_or(at_ns, |earlier| earlier.min(at_ns)));
        }
        at_ns <= now_ns
    }
}

/// `hosts` are those that the proxies serve.
pub(super) fn decide(view: &View, hosts: &BTreeMap<String, Tls>, now_ns: i64) -> Plan {
    let settings = view.enabled_proxy().and_then(AcmeSettings::from_spec);
    let (mut plan, mut orders, mut checks) = (Plan::default(), Vec::new(), Vec::new());
    let (records, absent) = (view.route_certificates(), RouteCertificate::default());
    let internal_issuer = current_issuer_id(view);
    for (host, tls) in hosts {
        let record = records.get(host).map_or(&absent, AsRef::as_ref);
        let renew_at_ns = |issuer: &str| if record.issuer == issuer { record.renew_at_ns } else { 0 };
        match (tls, &settings) {
            (Tls::Internal, _) => {
                // A leader whose clock was ahead has issued a certificate that clients refuse.
                let at_ns = if record.valid_from_ns > now_ns { 0 } else { renew_at_ns(&internal_issuer) };
                if plan.is_due(at_ns.max(next_attempt_ns(record.backoff.as_ref(), RouteAuthority::INTERNAL)), now_ns) {
                    plan.internal.push(host.clone());
                }
            }
            (Tls::Acme, Some(settings)) if !host.starts_with('*') => {
                if plan.is_due(renew_at_ns(&settings.server.directory), now_ns) {
                    // Names that have not failed go first, and the others take turns.
                    let attempt_ns = next_attempt_ns(record.backoff.as_ref(), &settings.id);
                    if plan.is_due(attempt_ns, now_ns) {
                        orders.push((attempt_ns, record.expires_at_ns, host));
                    }
                } else if plan.is_due(record.check_renewal_at_ns, now_ns) {
                    checks.push(AcmeJob::CheckRenewal(host.clone()));
                }
            }
            _ => {}
        }
    }
    for (host, record) in records {
        if !matches!(hosts.get(host), Some(Tls::Acme | Tls::Internal)) && plan.is_due(keep_until_ns(record), now_ns) {
            plan.remove.push(host.clone());
        }
    }
    if let Some(settings) = &settings
        && let Some(account) = view.route_authorities().get(&settings.server.directory)
        && !account.account_url.is_empty()
        && account.email != settings.email
        && plan.is_due(next_attempt_ns(account.backoff.as_ref(), &settings.id), now_ns)
    {
        plan.acme.push(AcmeJob::UpdateEmail);
    }
    orders.sort_unstable();
    plan.acme.extend(orders.into_iter().map(|(.., host)| AcmeJob::Order(host.clone())).chain(checks));
    plan.internal.sort_by_cached_key(|host| records.get(host).map(|record| record.expires_at_ns));
    Plan { settings, ..plan }
}

/// The back-off, unless it is from other settings.
pub(super) fn current_backoff<'a>(
    backoff: Option<&'a CertificateBackoff>,
    settings_id: &str,
) -> Option<&'a CertificateBackoff> {
    backoff.filter(|backoff| backoff.settings_id == settings_id)
}

fn next_attempt_ns(backoff: Option<&CertificateBackoff>, settings_id: &str) -> i64 {
    current_backoff(backoff, settings_id).map_or(0, |backoff| backoff.next_attempt_at_ns)
}

/// A route that is deployed again finds its certificate, its order and its back-off.
fn keep_until_ns(record: &RouteCertificate) -> i64 {
    let attempt_ns = record.backoff.as_ref().map_or(0, |backoff| backoff.next_attempt_at_ns);
    record.expires_at_ns.max(after(attempt_ns.max(record.ordered_at_ns), UNFINISHED_RETENTION))
}

pub(super) fn after(time_ns: i64, delay: Duration) -> i64 {
    time_ns.saturating_add(nanoseconds(delay))
}
