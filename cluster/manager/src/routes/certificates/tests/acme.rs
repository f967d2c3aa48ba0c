//! Orders, renewals, accounts and back-off. Each call of `lead` is a new leader.

use std::time::Duration;

use skep_cluster_api::AcmeChallenge;
use skep_cluster_model::executor::ChallengeKind::{Http, TlsAlpn};
use skep_cluster_model::executor::{AcmeError, AcmeProblem, RenewalInfo};
use skep_cluster_store::Store;

use super::fake::problem;
use super::{DAY, DIRECTORY, Fixture, HOST, HOUR, STAGING};
use crate::routes::certificates::backoff::after;
use crate::routes::certificates::driver::CONCURRENT_JOBS;
use crate::routes::certificates::failure::Failure;
use crate::routes::certificates::{entries, retry};

#[tokio::test(start_paused = true)]
async fn acme_issues_exactly_one_certificate_when_swarm_leader_dies_during_the_order() {
    for challenge in [AcmeChallenge::Http, AcmeChallenge::TlsAlpn] {
        for commits_late in [false, true] {
            for step in 1.. {
                let swarm = Fixture::new(&[HOST], "acme").await;
                swarm.configure(|spec| spec.set_acme_challenge(challenge)).await;
                swarm.server().kill_at_step = step;
                swarm.server().time_out_at_step = if commits_late { step - 1 } else { 0 };
                swarm.lead(10).await;
                let was_killed = swarm.server().steps >= step;
                swarm.lead(10).await;
                swarm.assert_issued(1);
                assert_eq!(entries(&swarm.record(HOST)).len(), 1, "the challenge is withdrawn");
                if !was_killed {
                    assert!(step > 20, "{step}");
                    break;
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn acme_validation_waits_for_proxies_to_confirm_challenge() {
    let swarm = Fixture::new(&[HOST], "acme").await;
    swarm.server().proxies_hang = true;
    swarm.lead(60).await;
    assert!(swarm.server().validations.is_empty());
    assert!(swarm.error().contains("proxies have not confirmed"));
    swarm.server().proxies_hang = false;
    swarm.lead(10).await;
    swarm.assert_issued(1);
    assert_eq!(swarm.server().orders.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn acme_falls_back_to_tls_alpn_when_port_80_is_closed() {
    let swarm = Fixture::new(&[HOST], "acme").await;
    swarm.server().blocked = vec![Http];
    swarm.lead(2).await;
    assert!(swarm.error().contains("cannot reach port 80") && swarm.error().contains("next attempt in 3s"));
    swarm.lead(10).await;
    swarm.assert_issued(1);
}

#[tokio::test(start_paused = true)]
async fn failed_acme_validations_stay_below_five_per_hour_across_leaders() {
    let swarm = Fixture::new(&[HOST], "acme").await;
    swarm.server().blocked = vec![Http, TlsAlpn];
    for _ in 0..24 {
        swarm.lead(HOUR / 6).await;
    }
    let (kinds, times): (Vec<_>, Vec<_>) = swarm.server().validations.iter().copied().unzip();
    assert_eq!(kinds, [Http, TlsAlpn].repeat(3));
    assert!(times.windows(5).all(|five| five[4] > after(five[0], Duration::from_hours(1))));

    swarm.server().blocked.clear();
    retry(&swarm.store, HOST).await.unwrap();
    swarm.lead(10).await;
    swarm.assert_issued(1);
}

#[tokio::test(start_paused = true)]
async fn route_retry_clears_acme_error_and_triggers_exactly_one_more_validation() {
    let swarm = Fixture::new(&[HOST], "acme").await;
    swarm.server().blocked = vec![Http, TlsAlpn];
    swarm.lead(HOUR / 2).await;
    assert_eq!(swarm.server().validations.len(), 4);
    retry(&swarm.store, HOST).await.unwrap();
    assert_eq!(swarm.error(), "");
    swarm.lead(HOUR / 2).await;
    assert_eq!(swarm.server().validations.len(), 5);
}

#[tokio::test(start_paused = true)]
async fn acme_retry_after_survives_leader_change_and_route_removal() {
    let swarm = Fixture::new(&[HOST], "acme").await;
    let retry_after = Some(Duration::from_hours(3));
    swarm.server().error = Some(AcmeError::Problem(AcmeProblem { retry_after, ..problem("rateLimited") }));
    swarm.lead(1).await;
    swarm.server().error = None;
    swarm.set_routes(&[], "acme").await;
    swarm.lead(1).await;
    swarm.set_routes(&[HOST], "acme").await;
    swarm.lead(2 * HOUR).await;
    assert!(swarm.error().contains("rate limit"));
    swarm.lead(HOUR + 10).await;
    swarm.assert_issued(1);
}

#[tokio::test(start_paused = true)]
async fn changed_acme_settings_end_backoff() {
    let swarm = Fixture::new(&[HOST], "acme").await;
    swarm.server().error = Some(AcmeError::Untrusted("unknown issuer".into()));
    swarm.lead(HOUR).await;
    assert!(swarm.error().contains("--acme-ca"));
    swarm.server().error = None;
    tokio::join!(swarm.lead(5), async {
        swarm.clock.sleep(Duration::from_secs(1)).await;
        assert_eq!(swarm.server().issued, 0);
        swarm.configure(|spec| spec.acme_ca_pem = "root".into()).await;
    });
    swarm.assert_issued(1);
}

#[tokio::test(start_paused = true)]
async fn a_certificate_is_renewed_at_two_thirds_of_its_lifetime() {
    let swarm = Fixture::new(&[HOST], "acme").await;
    swarm.server().lifetime_seconds = 30;
    swarm.lead(19).await;
    swarm.assert_issued(1);
    let first = swarm.record(HOST);
    swarm.lead(3).await;
    swarm.assert_issued(2);
    assert_ne!(swarm.record(HOST).key_pem, first.key_pem);
}

#[tokio::test(start_paused = true)]
async fn acme_server_can_request_early_renewal_without_causing_loop() {
    let swarm = Fixture::new(&[HOST], "acme").await;
    swarm.server().renewal = Some(RenewalInfo { window_ns: 1..2, retry_after: Duration::ZERO });
    swarm.lead(7 * HOUR).await;
    swarm.assert_issued(2);
}

#[tokio::test(start_paused = true)]
async fn changing_issuer_keeps_serving_old_certificate_until_new_one_is_issued() {
    let swarm = Fixture::new(&[HOST], "internal").await;
    swarm.lead(1).await;
    swarm.set_routes(&[HOST], "acme").await;
    for (count, directory) in [(1, STAGING), (2, DIRECTORY)] {
        let before = entries(&swarm.record(HOST));
        swarm.configure(|spec| spec.acme_directory = directory.into()).await;
        swarm.server().error = Some(AcmeError::Unreachable("refused".into()));
        swarm.lead(2).await;
        assert_eq!(entries(&swarm.record(HOST)), before);
        swarm.server().error = None;
        swarm.lead(5).await;
        swarm.assert_issued(count);
        assert_eq!(swarm.server().accounts.len(), count);
    }
}

#[tokio::test(start_paused = true)]
async fn a_removed_route_keeps_its_certificate_until_it_expires() {
    let swarm = Fixture::new(&[HOST], "acme").await;
    swarm.lead(10).await;
    for hosts in [&[][..], &[HOST][..], &[][..]] {
        swarm.set_routes(hosts, "acme").await;
        swarm.lead_after(25 * DAY).await;
        swarm.assert_issued(1);
    }
    swarm.lead_after(16 * DAY).await;
    assert!(swarm.store.view().route_certificates().is_empty());
}

#[tokio::test(start_paused = true)]
async fn lost_acme_order_or_account_is_recreated() {
    for loses_account in [false, true] {
        let swarm = Fixture::new(&[HOST], "acme").await;
        swarm.server().proxies_hang = true;
        swarm.lead(1).await;
        swarm.server().proxies_hang = false;
        swarm.server().orders.clear();
        swarm.server().accounts.retain(|_, _| !loses_account);
        swarm.lead(HOUR).await;
        swarm.assert_issued(1);
        assert_eq!(swarm.server().accounts.len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn changed_email_updates_acme_account() {
    let swarm = Fixture::new(&[HOST], "acme").await;
    swarm.lead(10).await;
    swarm.configure(|spec| spec.acme_email = "new@example.com".into()).await;
    swarm.server().error = Some(AcmeError::Problem(problem("invalidContact")));
    swarm.lead(1).await;
    assert!(swarm.error().contains("--acme-email"));
    swarm.server().error = None;
    swarm.lead(10).await;
    swarm.assert_issued(1);
    assert!(swarm.server().accounts.values().eq(["new@example.com"]));
}

#[tokio::test(start_paused = true)]
async fn acme_orders_require_email_and_enabled_proxy() {
    let swarm = Fixture::new(&[HOST], "acme").await;
    swarm.configure(|spec| spec.enabled = false).await;
    swarm.lead(10).await;
    swarm.configure(|spec| (spec.enabled, spec.acme_email) = (true, String::new())).await;
    swarm.lead(10).await;
    assert_eq!(swarm.server().steps, 0);
    assert!(swarm.error().contains("--acme-email"));
}

#[tokio::test(start_paused = true)]
async fn slow_acme_orders_do_not_block_other_hosts() {
    let swarm = Fixture::new(&["hanging.example.com", "slow.example.com", HOST], "acme").await;
    swarm.lead(2).await;
    swarm.assert_issued(1);
    assert_eq!(swarm.server().accounts.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn concurrent_acme_orders_are_bounded_without_starving_hosts() {
    let hosts: Vec<_> = (0..CONCURRENT_JOBS + 5).map(|number| format!("slow{number}.example.com")).collect();
    let swarm = Fixture::new(&hosts.iter().map(String::as_str).collect::<Vec<_>>(), "acme").await;
    swarm.lead(10).await;
    assert_eq!(swarm.server().orders.len(), CONCURRENT_JOBS);
    swarm.lead(120).await;
    assert_eq!(swarm.server().orders.len(), hosts.len());
}

#[test]
fn acme_errors_name_remedy_and_sanitize_server_text() {
    for (kind, remedy) in [("dns", "DNS A or AAAA"), ("connection", "port 443"), ("caa", "CAA record"), ("tls", "CDN")]
    {
        let detail = format!("\x1b[2J\r\n\u{202e}{}", "é".repeat(5000));
        let message =
            Failure::invalid_order(HOST, Some(TlsAlpn), Some(AcmeProblem { detail, ..problem(kind) })).message;
        assert!(message.contains(remedy), "{message}");
        assert!(message.chars().count() < 600 && !message.contains(['\x1b', '\r', '\n', '\u{202e}']), "{message}");
    }
}
