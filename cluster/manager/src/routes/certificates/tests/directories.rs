//! Changing the ACME directory, and changing back.

use skep_cluster_api::route_keys_server::RouteKeys;
use skep_cluster_store::Store;

use super::rotation::{issued, list};
use super::{DAY, DIRECTORY, Fixture, HOST, STAGING};
use crate::routes::certificates::spares;

const SECOND: &str = "https://second.invalid/directory";

fn spare_count(swarm: &Fixture) -> usize {
    spares::of(&swarm.store.view(), HOST).len()
}

#[tokio::test(start_paused = true)]
async fn acme_staging_keeps_production_certificate_in_use() {
    let (swarm, ..) = issued("acme").await;
    let production = swarm.record(HOST).chain_pem;
    for directory in [STAGING, DIRECTORY, STAGING, DIRECTORY] {
        swarm.lead_with(directory).await;
        swarm.assert_issued(2);
        assert_eq!(swarm.record(HOST).chain_pem, production);
        assert_eq!(swarm.warnings().contains("succeeded for 1 of 1"), directory == STAGING);
    }
}

#[tokio::test(start_paused = true)]
async fn certificate_renewal_blocked_by_acme_staging_is_reported() {
    let (swarm, ..) = issued("acme").await;
    swarm.lead_with(STAGING).await;
    swarm.lead_after(61 * DAY).await;
    assert!(swarm.error().contains("not renewed while"), "{}", swarm.error());
    assert_eq!(swarm.record(HOST).issuer, DIRECTORY);
    swarm.lead_after(30 * DAY).await;
    assert_eq!((swarm.record(HOST).issuer.as_str(), spare_count(&swarm)), (STAGING, 0));
}

#[tokio::test(start_paused = true)]
async fn switching_back_to_an_issuer_reuses_its_stored_certificate_until_that_expires() {
    let (swarm, ..) = issued("acme").await;
    let first = swarm.record(HOST).chain_pem;
    for (directory, tls) in [(SECOND, "acme"), (DIRECTORY, "internal")] {
        swarm.set_routes(&[HOST], tls).await;
        swarm.lead_with(directory).await;
        assert_ne!(swarm.record(HOST).chain_pem, first);
        swarm.set_routes(&[HOST], "acme").await;
        swarm.lead_with(DIRECTORY).await;
        assert_eq!(swarm.record(HOST).chain_pem, first);
        swarm.assert_issued(2);
    }
    swarm.set_routes(&[], "acme").await;
    swarm.lead_after(91 * DAY).await;
    assert_eq!((swarm.store.view().route_certificates().len(), spare_count(&swarm)), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn switching_back_to_an_acme_directory_does_not_restore_a_replaced_certificate_key() {
    for renews_first in [true, false] {
        let (swarm, service, request) = issued("acme").await;
        let old_key = swarm.record(HOST).key_pem;
        if !renews_first {
            swarm.lead_with(SECOND).await;
        }
        service.renew_route_key(request()).await.unwrap();
        swarm.lead_with(SECOND).await;
        assert_eq!(spare_count(&swarm), 0);
        swarm.lead_with(DIRECTORY).await;
        assert_ne!(swarm.record(HOST).key_pem, old_key);
    }
}

#[tokio::test(start_paused = true)]
async fn certificate_revocation_also_revokes_stored_certificates_from_other_acme_directories() {
    let (swarm, service, request) = issued("acme").await;
    swarm.lead_with(SECOND).await;
    let mut request = request();
    request.get_mut().fingerprint = list(&service).await.keys.remove(0).fingerprint;
    service.revoke_route_key(request).await.unwrap();
    assert_eq!((swarm.server().revoked.len(), spare_count(&swarm)), (2, 0));
}

#[tokio::test(start_paused = true)]
async fn failed_revocation_at_a_private_acme_server_does_not_block_other_revocations() {
    const PRIVATE: &str = "https://private.invalid/directory";
    let (swarm, service, request) = issued("acme").await;
    swarm.lead_with(PRIVATE).await;
    swarm.lead_with(SECOND).await;
    let revoke = async || {
        let mut request = request();
        request.get_mut().fingerprint = list(&service).await.keys.remove(0).fingerprint;
        service.revoke_route_key(request).await
    };
    let error = revoke().await.unwrap_err();
    assert!(error.message().contains(PRIVATE) && error.message().contains("current certificate is revoked"), "{error}");
    assert_eq!((swarm.server().revoked.len(), spare_count(&swarm)), (2, 1));
    swarm.configure(|spec| (spec.acme_directory, spec.acme_ca_pem) = (format!("{PRIVATE}/2"), "root".into())).await;
    revoke().await.unwrap();
    assert_eq!((swarm.server().revoked.len(), spare_count(&swarm)), (3, 0));
}

#[tokio::test(start_paused = true)]
async fn revoking_production_certificate_fails_while_acme_staging_is_configured() {
    let (swarm, service, request) = issued("acme").await;
    swarm.lead_with(STAGING).await;
    assert!(service.revoke_route_key(request()).await.unwrap_err().message().contains("--acme-directory"));
    assert!(swarm.server().revoked.is_empty());
}
