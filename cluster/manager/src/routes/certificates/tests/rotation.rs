//! Replacing keys on request. No leader runs during a request, so each test also shows that the next leader completes it.

use std::sync::Arc;

use skep_cluster_api::route_keys_server::RouteKeys;
use skep_cluster_api::{
    DeactivateAcmeAccountRequest, ListRouteKeysRequest, ListRouteKeysResponse, RotateRouteCaRequest, RouteKeyRequest,
};
use skep_cluster_model::env::{AgentEnv, SeededRng};
use skep_cluster_model::executor::{AcmeError, ChallengeKind};
use tonic::Request;

use super::{Fixture, HOST, HOUR};
use crate::routes::certificates::{KeyRotation, root_ca};

pub(super) async fn list(service: &KeyRotation) -> ListRouteKeysResponse {
    service.list_route_keys(Request::new(Default::default())).await.unwrap().into_inner()
}

/// A swarm with one certificate, its service, and requests about that certificate.
pub(super) async fn issued(tls: &str) -> (Arc<Fixture>, KeyRotation, impl Fn() -> Request<RouteKeyRequest>) {
    let swarm = Fixture::new(&[HOST], tls).await;
    swarm.lead(10).await;
    let env = AgentEnv::simulated(swarm.clock.clone(), Arc::new(SeededRng::new(1)));
    let service = KeyRotation::new(swarm.clone(), Some(swarm.clone()), swarm.clone(), env);
    let request = RouteKeyRequest { host: HOST.into(), fingerprint: list(&service).await.keys.remove(0).fingerprint };
    (swarm, service, move || Request::new(request.clone()))
}

#[tokio::test(start_paused = true)]
async fn repeated_route_renew_request_replaces_the_certificate_key_only_once() {
    let (swarm, service, request) = issued("acme").await;
    let old_key = swarm.record(HOST).key_pem;
    for _ in 0..2 {
        service.renew_route_key(request()).await.unwrap();
        swarm.lead(10).await;
        swarm.assert_issued(2);
    }
    assert_ne!(swarm.record(HOST).key_pem, old_key);
}

#[tokio::test(start_paused = true)]
async fn acme_renewal_keeps_old_certificate_and_reports_error_once_http_and_tls_alpn_fail() {
    let (swarm, service, request) = issued("acme").await;
    swarm.server().blocked = vec![ChallengeKind::Http, ChallengeKind::TlsAlpn];
    service.renew_route_key(request()).await.unwrap();
    swarm.lead(2).await;
    assert_eq!(list(&service).await.keys[0].error, "");
    swarm.lead(10).await;
    let key = list(&service).await.keys.remove(0);
    assert!(key.error.contains("port 443") && key.fingerprint == request().get_ref().fingerprint, "{key:?}");
}

#[tokio::test(start_paused = true)]
async fn route_renew_discards_the_certificate_key_of_a_removed_route() {
    let (swarm, service, request) = issued("internal").await;
    swarm.set_routes(&[], "internal").await;
    assert_eq!(list(&service).await.keys.len(), 1);
    service.renew_route_key(request()).await.unwrap();
    assert_eq!(swarm.record(HOST).key_pem, "");
}

#[tokio::test(start_paused = true)]
async fn a_revoked_certificate_is_replaced_without_a_further_request() {
    let (swarm, service, request) = issued("acme").await;
    for _ in 0..2 {
        service.revoke_route_key(request()).await.unwrap();
    }
    assert!(swarm.server().revoked.contains(&swarm.record(HOST).chain_pem));
    swarm.lead_after(HOUR).await;
    swarm.assert_issued(2);
    service.revoke_route_key(request()).await.unwrap_err();
}

async fn replace_account(service: &KeyRotation) -> Result<(), String> {
    let request = DeactivateAcmeAccountRequest { account_url: list(service).await.acme_account_url };
    service.deactivate_acme_account(Request::new(request)).await.map(drop).map_err(|error| error.message().to_owned())
}

#[tokio::test(start_paused = true)]
async fn replaced_acme_account_is_retained_until_server_deactivates_it() {
    let (swarm, service, _) = issued("acme").await;
    let old = list(&service).await.acme_account_url;
    let deactivation = swarm.server().requests + 2;
    swarm.server().error_from_request = Some((deactivation, AcmeError::Unreachable("down".into())));
    replace_account(&service).await.unwrap_err();
    assert!(swarm.warnings().contains(&old));
    swarm.server().error = None;
    replace_account(&service).await.unwrap();
    let new = list(&service).await.acme_account_url;
    assert_eq!([old, new].map(|url| swarm.server().accounts.contains_key(&url)), [false, true]);
    assert_eq!(swarm.warnings(), "");
}

#[tokio::test(start_paused = true)]
async fn acme_account_stays_in_use_until_replacement_is_registered() {
    let (swarm, service, request) = issued("acme").await;
    let old = list(&service).await.acme_account_url;
    swarm.server().binding_key = Some(b"right".to_vec());
    assert!(replace_account(&service).await.unwrap_err().contains("--acme-eab SECRET"));
    swarm.set_secret("eab", "kid=one\nhmac=d3Jvbmc").await;
    swarm.set_options(|options| options.eab_secret = "eab".into()).await;
    assert!(replace_account(&service).await.unwrap_err().contains("valid only once"));
    service.renew_route_key(request()).await.unwrap();
    swarm.lead(10).await;
    swarm.assert_issued(2);
    swarm.set_secret("eab", "kid=two\nhmac=cmlnaHQ").await;
    replace_account(&service).await.unwrap();
    assert!(!swarm.server().accounts.contains_key(&old));
    assert_eq!(swarm.warnings(), "");
}

#[tokio::test(start_paused = true)]
async fn interrupted_acme_account_replacement_blocks_no_orders_and_is_repeatable() {
    for step in 1..=8 {
        let (swarm, service, request) = issued("acme").await;
        let old = list(&service).await.acme_account_url;
        let steps = swarm.server().steps;
        swarm.server().kill_at_step = steps + step;
        tokio::time::timeout(std::time::Duration::from_secs(1), replace_account(&service)).await.unwrap_err();
        service.renew_route_key(request()).await.unwrap();
        swarm.lead(10).await;
        swarm.assert_issued(2);
        replace_account(&service).await.unwrap();
        assert!(!swarm.server().accounts.contains_key(&old), "step {step}");
    }
}

#[tokio::test(start_paused = true)]
async fn route_ca_rotation_reissues_internal_certificates() {
    let (swarm, service, _) = issued("internal").await;
    let root = async || root_ca(&swarm.store, &*swarm.clock).await.unwrap();
    for _ in 0..2 {
        let request = RotateRouteCaRequest { current_cert_pem: root().await };
        service.rotate_route_ca(Request::new(request.clone())).await.unwrap();
        let rotated = root().await;
        assert!(rotated != request.current_cert_pem && list(&service).await.keys[0].has_former_root);
        service.rotate_route_ca(Request::new(request)).await.unwrap();
        swarm.lead(1).await;
        swarm.assert_trusted(HOST, HOST, &rotated);
    }
}

#[tokio::test(start_paused = true)]
async fn list_route_keys_omits_fallback_certificate_when_filtered_by_hostname() {
    let (swarm, service, _) = issued("acme").await;
    swarm.set_options(|options| options.fallback_cert_secret = "origin".into()).await;
    let key = list(&service).await.keys.remove(1);
    assert!(key.secret == "origin" && !key.is_served && !key.is_revocable, "{key:?}");
    service
        .renew_route_key(Request::new(RouteKeyRequest { host: key.host, fingerprint: key.fingerprint }))
        .await
        .unwrap();
    let named = service.list_route_keys(Request::new(ListRouteKeysRequest { hosts: vec![HOST.into()] })).await;
    assert_eq!(named.unwrap().into_inner().keys.len(), 1);
}
