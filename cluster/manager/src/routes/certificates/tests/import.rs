//! Imports of certificates from another ACME client.

use std::ops::Range;
use std::sync::Arc;

use rcgen::{CertificateParams, DnType, KeyPair};
use skep_cluster_api::CertificateImport::{Imported, Refused, Skipped, Unchanged};
use skep_cluster_api::route_keys_server::RouteKeys;
use skep_cluster_api::{ImportCertificateRequest, ImportCertificateResponse, RouteKeyRequest};
use skep_cluster_model::Service;
use skep_cluster_model::env::{AgentEnv, SeededRng};
use skep_cluster_store::{Store, update};
use time::{Duration, OffsetDateTime};
use tonic::{Request, Status};

use super::rotation::{issued, list};
use super::{DAY, Fixture, HOST};
use crate::routes::certificates::KeyRotation;

const WILDCARD: &str = "*.example.com";

/// A wildcard certificate with its key. `days` are counted from now.
fn certificate(swarm: &Fixture, issuer: &str, days: Range<i64>) -> String {
    let now = OffsetDateTime::UNIX_EPOCH + Duration::nanoseconds(swarm.clock.now_ns());
    let (key, mut params) = (KeyPair::generate().unwrap(), CertificateParams::new([WILDCARD.to_owned()]).unwrap());
    params.distinguished_name.push(DnType::CommonName, issuer);
    (params.not_before, params.not_after) = (now + Duration::days(days.start), now + Duration::days(days.end));
    params.self_signed(&key).unwrap().pem() + &key.serialize_pem()
}

async fn import(swarm: &Arc<Fixture>, host: &str, pem: &str) -> Result<ImportCertificateResponse, Status> {
    let env = AgentEnv::simulated(swarm.clock.clone(), Arc::new(SeededRng::new(1)));
    let service = KeyRotation::new(swarm.clone(), None, swarm.clone(), env);
    let request = ImportCertificateRequest { host: host.into(), pem: pem.into() };
    Ok(service.import_certificate(Request::new(request)).await?.into_inner())
}

#[tokio::test(start_paused = true)]
async fn certificate_imported_before_its_route_exists_is_served_and_later_renewed() {
    for name in [HOST, WILDCARD] {
        let swarm = Fixture::new(&[], "acme").await;
        let pem = certificate(&swarm, "CA", -10..80);
        assert_eq!(import(&swarm, name, &pem).await.unwrap().outcome(), Imported);
        swarm.lead_after(9 * DAY).await;
        swarm.set_routes(&[HOST], "acme").await;
        swarm.lead_after(40 * DAY).await;
        let record = swarm.record(HOST);
        assert_eq!((record.chain_pem + &record.key_pem, swarm.server().issued), (pem.clone(), 0));
        swarm.lead_after(2 * DAY).await;
        swarm.assert_issued(1);
        assert_eq!(import(&swarm, name, &pem).await.unwrap().outcome(), Unchanged);
    }
}

#[tokio::test(start_paused = true)]
async fn certificate_import_keeps_current_if_new_is_older_shorter_lived_invalid_or_staging() {
    let swarm = Fixture::new(&[HOST], "acme").await;
    for (issuer, days, expected) in [
        ("CA", -91..-1, Skipped),
        ("CA", -20..70, Imported),
        ("CA", -30..300, Unchanged),
        ("CA", -1..5, Unchanged),
        ("(STAGING) CA", -1..89, Skipped),
        ("CA", 1..91, Refused),
        ("CA", -1..89, Imported),
    ] {
        let before = swarm.record(HOST);
        let response = import(&swarm, HOST, &certificate(&swarm, issuer, days.clone())).await.unwrap();
        assert_eq!((response.outcome(), swarm.record(HOST) != before), (expected, expected == Imported), "{days:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn import_of_unservable_certificate_is_rejected() {
    let swarm = Fixture::new(&[HOST], "internal").await;
    let pem = certificate(&swarm, "CA", -1..89);
    for (host, pem, expected) in [
        (HOST, &*pem, "internal CA"),
        ("example.org", &pem, "does not cover"),
        ("*", &pem, "not a host name"),
        (WILDCARD, "text", "not PEM"),
        (WILDCARD, &pem.repeat(200), "64 KiB"),
    ] {
        let response = import(&swarm, host, pem).await.unwrap();
        assert!(response.outcome() == Refused && response.reason.contains(expected), "{response:?}");
    }
    swarm.configure(|spec| spec.acme_directory = "https://acme-staging.invalid/directory".into()).await;
    assert!(import(&swarm, WILDCARD, &pem).await.unwrap_err().message().contains("staging directory"));
}

#[tokio::test(start_paused = true)]
async fn certificate_import_replaces_internal_ca_cert_of_traefik_route_without_certresolver() {
    let swarm = Fixture::new(&[], "acme").await;
    swarm.configure(|spec| spec.traefik_labels = true).await;
    let mut service = Service::clone(swarm.store.view().services().get("web").unwrap());
    for (key, value) in [
        ("enable", "true"),
        ("http.routers.web.rule", "Host(`shop.example.com`)"),
        ("http.routers.web.tls", "true"),
        ("http.services.web.loadbalancer.server.port", "80"),
    ] {
        service.spec.annotations.labels.insert(format!("traefik.{key}"), value.to_owned());
    }
    swarm.store.propose(vec![update(service)]).await.unwrap();
    swarm.lead(10).await;
    assert_eq!(swarm.record(HOST).issuer, "internal");
    let pem = certificate(&swarm, "CA", -1..89);
    assert_eq!(import(&swarm, HOST, &pem).await.unwrap().outcome(), Imported);
    swarm.lead(10).await;
    let record = swarm.record(HOST);
    assert_eq!(record.chain_pem + &record.key_pem, pem);
}

#[tokio::test(start_paused = true)]
async fn certificate_import_skips_revoked_or_replaced_key() {
    for revoke in [false, true] {
        let (swarm, service, _) = issued("acme").await;
        let pem = certificate(&swarm, "CA", -10..80);
        assert_eq!(import(&swarm, WILDCARD, &pem).await.unwrap().outcome(), Imported);
        let key = list(&service).await.keys.into_iter().find(|key| key.host == WILDCARD).unwrap();
        let request = Request::new(RouteKeyRequest { host: key.host, fingerprint: key.fingerprint });
        if revoke {
            service.revoke_route_key(request).await.unwrap();
        } else {
            service.renew_route_key(request).await.unwrap();
            assert_eq!(import(&swarm, WILDCARD, &pem).await.unwrap().outcome(), Skipped);
        }
        assert_eq!(import(&swarm, "other.example.com", &pem).await.unwrap().outcome(), Skipped);

        // Traefik renews with the same key.
        let key = KeyPair::from_pem(&pem[pem.find("-----BEGIN PRIVATE").unwrap()..]).unwrap();
        let mut params = CertificateParams::new([WILDCARD.to_owned()]).unwrap();
        params.not_before = OffsetDateTime::UNIX_EPOCH + Duration::nanoseconds(swarm.clock.now_ns());
        params.not_after = params.not_before + Duration::days(90);
        let renewed = params.self_signed(&key).unwrap().pem() + &key.serialize_pem();
        assert_eq!(import(&swarm, WILDCARD, &renewed).await.unwrap().outcome(), Skipped);
        assert_eq!(import(&swarm, WILDCARD, &certificate(&swarm, "CA", -1..89)).await.unwrap().outcome(), Imported);
    }
}
