//! Decides which certificates are due. Pure: a function of the store's view, the routes' hosts and the time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_cluster_api::{CertificateBackoff, DnsChallenge, RouteAuthority, RouteCertificate};
use skep_cluster_store::View;
use skep_routes::Tls;

use super::backoff::{after, current_backoff};
use super::internal::current_issuer_id;
use super::reuse::{Source, find_source};
use super::settings::AcmeSettings;
use super::{dns, limits, spares};

/// How long a stalled order, or the back-off of a removed route, is retained.
pub(super) const UNFINISHED_RETENTION: Duration = Duration::from_hours(24);
/// A TXT record stays only for an attempt that begins within this time, because its name hides the host from a wildcard (RFC 4592).
const TXT_IDLE_MAX: Duration = Duration::from_secs(5);

/// Work that needs the ACME server.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AcmeJob {
    UpdateEmail,
    /// Starts or resumes the ACME certificate order for this host.
    Order(String),
    /// Asks when to renew this host's certificate.
    CheckRenewal(String),
}

/// The certificate work that is due, most urgent first.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Hosts that need a certificate of the internal CA.
    pub internal: Vec<String>,
    pub acme: Vec<AcmeJob>,
    /// No further ACME job starts while this many jobs are running.
    pub job_limit: usize,
    /// For each domain, an already stored certificate to serve instead of ordering a new one. If the domain only needs an expired spare
    /// certificate removed, the entry is the certificate that it already serves.
    pub reuse: BTreeMap<String, RouteCertificate>,
    /// The store keys of the DNS-01 TXT values to remove.
    pub remove_txt: Vec<String>,
    /// The ACME settings that were in effect when the certificate jobs in the `acme` field were planned.
    pub settings: Option<AcmeSettings>,
    /// Hosts whose stored certificate records are no longer needed.
    pub remove: Vec<String>,
    /// When the next planned action becomes due.
    pub wake_at_ns: Option<i64>,
}

impl Plan {
    /// Whether `at_ns` has been reached. If not, schedules a wake-up for that time.
    fn is_due(&mut self, at_ns: i64, now_ns: i64) -> bool {
        if at_ns > now_ns {
            self.wake_at_ns = Some(self.wake_at_ns.map_or(at_ns, |previous_wake_ns| previous_wake_ns.min(at_ns)));
        }
        at_ns <= now_ns
    }

    /// Returns the next ACME job that a domain with `tls=acme` needs, ignoring any retry delay from earlier failures.
    fn acme_job(
        &mut self,
        view: &View,
        record: &RouteCertificate,
        settings: &AcmeSettings,
        now_ns: i64,
    ) -> Option<AcmeJob> {
        let keeps_production_cert = settings.preserves(record, now_ns);
        if !settings.can_validate(&record.id) {
            return None;
        }
        let candidates =
            if keeps_production_cert { spares::of(view, &record.id) } else { std::slice::from_ref(record) };
        let current_certificate = candidates.iter().find(|certificate| certificate.issuer == settings.server.directory);
        if self.is_due(current_certificate.map_or(0, |certificate| certificate.renew_at_ns), now_ns) {
            return Some(AcmeJob::Order(record.id.clone()));
        }
        (!keeps_production_cert && self.is_due(record.check_renewal_at_ns, now_ns))
            .then(|| AcmeJob::CheckRenewal(record.id.clone()))
    }

    /// Plans the removal of certificate records and DNS-01 TXT records that are no longer needed. `ordering_hosts` lists the domains whose
    /// ACME order is being attempted.
    fn clean_up(
        &mut self,
        view: &View,
        hosts: &BTreeMap<String, Tls>,
        ordering_hosts: &BTreeSet<&String>,
        now_ns: i64,
    ) {
        let records = view.route_certificates();
        for (host, record) in records {
            if let Some(expiry_ns) = spares::of(view, host).iter().map(|spare| spare.expires_at_ns).min() {
                if self.is_due(expiry_ns, now_ns) {
                    self.reuse.entry(host.clone()).or_insert_with(|| RouteCertificate::clone(record));
                }
            } else if !matches!(hosts.get(host), Some(Tls::Acme | Tls::Internal))
                && self.is_due(keep_until_ns(record), now_ns)
            {
                self.remove.push(host.clone());
            }
        }
        for (key, challenge) in view.records::<DnsChallenge>() {
            let is_challenge_needed = ordering_hosts.contains(&challenge.host)
                && view.proxy_options().dns_solver_for(&challenge.host).is_some()
                && records.get(&challenge.host).is_some_and(|record| record.order_url == challenge.order_url);
            if !is_challenge_needed && self.is_due(dns::removal_time_ns(challenge, now_ns), now_ns) {
                self.remove_txt.push(key.to_owned());
            }
        }
    }
}

/// Plans the certificate work for `hosts`, the hosts that the proxies serve.
pub(super) fn decide(view: &View, hosts: &BTreeMap<String, Tls>, now_ns: i64) -> Plan {
    let settings = AcmeSettings::from_view(view);
    let (mut certificate_plan, mut order_jobs, mut renewal_checks) = (Plan::default(), Vec::new(), Vec::new());
    let (records, mut ordering_hosts) = (view.route_certificates(), BTreeSet::new());
    let internal_issuer = current_issuer_id(view);
    for (host, tls) in hosts {
        let empty_record = RouteCertificate::for_host(host);
        let certificate_record = records.get(host).map_or(&empty_record, AsRef::as_ref);
        match (tls, &settings) {
            (Tls::Internal, _) => {
                // Reissue at once if the certificate is from another issuer or is not valid yet. A leader whose clock was ahead issues
                // certificates that are not valid yet, which clients refuse.
                let at_ns = if certificate_record.valid_from_ns > now_ns || certificate_record.issuer != internal_issuer
                {
                    0
                } else {
                    certificate_record.renew_at_ns
                };
                if certificate_plan.is_due(
                    at_ns.max(next_attempt_ns(certificate_record.backoff.as_ref(), RouteAuthority::INTERNAL)),
                    now_ns,
                ) {
                    certificate_plan.internal.push(host.clone());
                }
            }
            (Tls::Acme, Some(settings)) => {
                // Plan again when the certificate expires, because that can change where the host's next certificate comes from.
                certificate_plan.is_due(certificate_record.expires_at_ns, now_ns);
                match find_source(view, hosts, certificate_record, settings, now_ns) {
                    Source::Stored(stored_certificate) => {
                        let reused_certificate = RouteCertificate {
                            id: host.clone(),
                            meta: certificate_record.meta,
                            ..spares::detached(stored_certificate)
                        };
                        certificate_plan.reuse.insert(host.clone(), reused_certificate);
                    }
                    Source::Wildcard => {}
                    Source::OwnOrder => match certificate_plan.acme_job(view, certificate_record, settings, now_ns) {
                        Some(AcmeJob::Order(_)) => {
                            // Hosts whose orders have not failed go first, and the others are retried in rotation.
                            let attempt_ns = next_attempt_ns(certificate_record.backoff.as_ref(), &settings.id);
                            if attempt_ns <= after(now_ns, TXT_IDLE_MAX) {
                                ordering_hosts.insert(host);
                            }
                            if certificate_plan.is_due(attempt_ns, now_ns) {
                                order_jobs.push((attempt_ns, certificate_record.expires_at_ns, host));
                            }
                        }
                        renewal_check => renewal_checks.extend(renewal_check),
                    },
                }
            }
            _ => {}
        }
    }
    certificate_plan.clean_up(view, hosts, &ordering_hosts, now_ns);
    if let Some(settings) = &settings {
        certificate_plan.job_limit = limits::job_limit(view, settings, |at_ns| certificate_plan.is_due(at_ns, now_ns));
    }
    if let Some(settings) = &settings
        && let Some(account) = view.route_authorities().get(&settings.server.directory)
        && !account.account_url.is_empty()
        && account.email != settings.email
        && certificate_plan.is_due(next_attempt_ns(account.backoff.as_ref(), &settings.id), now_ns)
    {
        certificate_plan.acme.push(AcmeJob::UpdateEmail);
    }
    order_jobs.sort_unstable();
    certificate_plan
        .acme
        .extend(order_jobs.into_iter().map(|(.., host)| AcmeJob::Order(host.clone())).chain(renewal_checks));
    certificate_plan
        .internal
        .sort_by_cached_key(|host| records.get(host).map(|certificate_record| certificate_record.expires_at_ns));
    Plan { settings, ..certificate_plan }
}

fn next_attempt_ns(backoff: Option<&CertificateBackoff>, settings_id: &str) -> i64 {
    current_backoff(backoff, settings_id).map_or(0, |backoff| backoff.next_attempt_at_ns)
}

/// Until when a removed route's record is retained, so that a redeployed route finds its certificate, order and back-off.
fn keep_until_ns(record: &RouteCertificate) -> i64 {
    let attempt_ns = record.backoff.as_ref().map_or(0, |backoff| backoff.next_attempt_at_ns);
    record.expires_at_ns.max(after(attempt_ns.max(record.ordered_at_ns), UNFINISHED_RETENTION))
}
