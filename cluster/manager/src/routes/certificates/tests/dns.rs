//! DNS-01 and wildcards, with a fake provider.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use skep_cluster_api::route_keys_server::RouteKeys;
use skep_cluster_api::{DnsChallenge, DnsSolver, ListRouteKeysRequest, RouteKeyRequest};
use skep_cluster_model::executor::{ChallengeKind, DnsClient, DnsTiming};
use skep_cluster_store::Store;
use tonic::Request;

use super::rotation::{issued, list};
use super::{DAY, DIRECTORY, Fixture, HOST, HOUR, STAGING};
use crate::routes::certificates::retry;

const WILDCARD: &str = "*.example.com";
const TOKEN: &str = "right";

pub(super) fn txt_name(host: &str) -> String {
    format!("_acme-challenge.{}", host.trim_start_matches("*."))
}

#[async_trait]
impl DnsClient for Fixture {
    fn validate(&self, _secret: &[u8]) -> Result<DnsTiming, String> {
        Ok(DnsTiming::new(Duration::from_mins(5), Duration::ZERO))
    }

    async fn record_name(&self, _secret: &[u8], host: &str) -> Result<String, String> {
        Ok(txt_name(host))
    }

    async fn add(&self, secret: &[u8], name: &str, value: &str) -> Result<(), String> {
        self.authorize(secret).await?;
        let visible = self.clock.instant() + self.server().dns_lag;
        self.server().txt.entry((name.into(), value.into())).or_insert(visible);
        self.step().await;
        Ok(())
    }

    async fn check(&self, _secret: &[u8], name: &str, value: &str) -> Result<(), String> {
        let visible = self.server().txt.get(&(name.into(), value.into())).copied();
        visible.filter(|time| *time <= self.clock.instant()).map(drop).ok_or_else(|| "ns2 lacks it".into())
    }

    async fn remove(&self, secret: &[u8], name: &str, value: &str) -> Result<(), String> {
        self.authorize(secret).await?;
        self.server().txt.remove(&(name.into(), value.into()));
        self.step().await;
        Ok(())
    }
}

impl Fixture {
    async fn authorize(&self, secret: &[u8]) -> Result<(), String> {
        self.step().await;
        if secret == TOKEN.as_bytes() { Ok(()) } else { Err("the token is refused".into()) }
    }

    async fn enable_dns(&self, token: &'static str) {
        self.set_secret("dns", token).await;
        let solver = DnsSolver { domain: "example.com".into(), secret: "dns".into() };
        self.set_options(|options| options.dns_solvers = vec![solver]).await;
    }

    /// How many values are in the DNS, and how many in the store.
    fn txt_counts(&self) -> (usize, usize) {
        (self.server().txt.len(), self.store.view().records::<DnsChallenge>().count())
    }
}

async fn with_dns(hosts: &[&str]) -> Arc<Fixture> {
    let swarm = Fixture::new(hosts, "acme").await;
    swarm.enable_dns(TOKEN).await;
    swarm
}

#[tokio::test(start_paused = true)]
async fn dns01_leaves_no_txt_record_when_leader_is_killed_at_any_step() {
    for step in 1.. {
        let swarm = with_dns(&[WILDCARD, "example.com", HOST]).await;
        swarm.server().dns_lag = Duration::from_secs(1);
        swarm.server().kill_at_step = step;
        swarm.lead(10).await;
        let was_killed = swarm.server().steps >= step;
        swarm.lead(10).await;
        swarm.assert_issued(2);
        swarm.assert_trusted("example.com", "example.com", &swarm.server_ca.cert_pem);
        assert_eq!(swarm.txt_counts(), (0, 0), "step {step}");
        if !was_killed {
            assert!(step > 40, "{step}");
            break;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn dns01_record_that_has_not_appeared_is_removed_until_the_next_attempt_of_the_same_order() {
    let swarm = with_dns(&[HOST, "example.org"]).await;
    swarm.server().dns_lag = Duration::from_mins(8);
    swarm.lead(400).await;
    assert!(swarm.error().contains("ns2 lacks it"), "{}", swarm.error());
    assert_eq!(swarm.store.view().records::<DnsChallenge>().count(), 0);
    swarm.server().dns_lag = Duration::from_mins(4);
    swarm.lead(3400).await;
    swarm.assert_issued(2);
    assert!(swarm.server().validations.iter().map(|it| it.0).eq([ChallengeKind::Http, ChallengeKind::Dns]));
    assert_eq!(swarm.server().orders.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn txt_value_of_abandoned_acme_order_is_removed_or_reported() {
    for is_repaired in [true, false] {
        let swarm = with_dns(&[HOST]).await;
        swarm.server().dns_lag = Duration::from_mins(1);
        swarm.lead(5).await;
        swarm.set_routes(&[], "acme").await;
        swarm.set_secret("dns", "wrong").await;
        swarm.lead(HOUR).await;
        assert!(swarm.warnings().contains(&txt_name(HOST)), "{}", swarm.warnings());
        if is_repaired {
            swarm.set_secret("dns", TOKEN).await;
        }
        swarm.lead(DAY).await;
        assert_eq!(swarm.txt_counts(), (usize::from(!is_repaired), 0));
    }
}

#[tokio::test(start_paused = true)]
async fn subdomain_reports_wildcard_acme_failure_and_route_retry_obtains_the_certificate() {
    let swarm = with_dns(&[WILDCARD, HOST]).await;
    swarm.server().blocked = vec![ChallengeKind::Dns];
    swarm.lead(HOUR).await;
    assert!(swarm.error().starts_with(WILDCARD), "{}", swarm.error());
    assert_eq!(swarm.txt_counts(), (0, 0));
    swarm.server().blocked.clear();
    retry(&swarm.store, HOST).await.unwrap();
    swarm.lead(5).await;
    swarm.assert_issued(1);
}

#[tokio::test(start_paused = true)]
async fn subdomain_switches_to_wildcard_certificate_only_after_dns_api_token_is_corrected() {
    let (swarm, ..) = issued("acme").await;
    swarm.enable_dns("wrong").await;
    swarm.set_routes(&[WILDCARD, HOST], "acme").await;
    swarm.lead(HOUR).await;
    swarm.assert_issued(1);
    swarm.set_secret("dns", TOKEN).await;
    swarm.lead(5).await;
    swarm.assert_issued(2);
    assert_eq!(swarm.record(HOST).chain_pem, swarm.record(WILDCARD).chain_pem);
}

#[tokio::test(start_paused = true)]
async fn hosts_keep_using_a_wildcard_certificate_after_the_wildcard_route_is_removed() {
    let swarm = with_dns(&[WILDCARD]).await;
    swarm.lead(10).await;
    swarm.lead_with(STAGING).await;
    swarm.set_routes(&[WILDCARD, HOST], "acme").await;
    swarm.lead(10).await;
    assert_eq!(swarm.record(HOST).issuer, DIRECTORY);
    swarm.lead_with(DIRECTORY).await;
    swarm.lead_after(61 * DAY).await;
    swarm.set_routes(&[HOST, "later.example.com"], "acme").await;
    swarm.lead_after(40 * DAY).await;
    swarm.assert_issued(3);
    swarm.lead_after(21 * DAY).await;
    swarm.assert_issued(5);
}

#[tokio::test(start_paused = true)]
async fn route_renew_replaces_a_wildcard_certificate_key_on_every_host_that_shares_it() {
    let (swarm, service, _) = issued("acme").await;
    swarm.enable_dns(TOKEN).await;
    swarm.set_routes(&[WILDCARD, HOST, "other.example.com", "example.com"], "acme").await;
    swarm.lead(10).await;
    let old_key = swarm.record(HOST).key_pem;
    let listed = service.list_route_keys(Request::new(ListRouteKeysRequest { hosts: vec![HOST.into()] })).await;
    for key in listed.unwrap().into_inner().keys {
        let request = RouteKeyRequest { host: key.host, fingerprint: key.fingerprint };
        service.renew_route_key(Request::new(request)).await.unwrap();
    }
    swarm.lead(10).await;
    swarm.assert_issued(4);
    assert!(swarm.store.view().route_certificates().values().all(|record| record.key_pem != old_key));
}

#[tokio::test(start_paused = true)]
async fn subdomain_certificate_renews_despite_failed_wildcard_certificate_order() {
    for routes in [&[HOST][..], &[WILDCARD, HOST]] {
        let (swarm, service, request) = issued("acme").await;
        swarm.enable_dns(TOKEN).await;
        swarm.server().blocked = vec![ChallengeKind::Dns];
        swarm.set_routes(&[WILDCARD, HOST, "waiting.example.com"], "acme").await;
        swarm.lead(HOUR).await;
        assert!(list(&service).await.keys[2].error.starts_with(WILDCARD));
        swarm.server().blocked.clear();
        swarm.set_routes(routes, "acme").await;
        service.renew_route_key(request()).await.unwrap();
        assert_eq!(list(&service).await.keys[1].error, "");
        swarm.lead(10).await;
        swarm.assert_issued(2);
    }
}
