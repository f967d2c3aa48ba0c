//! A server whose replicas lag, that asks the leader to wait, or that requires an external account.

use std::time::Duration;

use skep_cluster_model::executor::{AcmeError, AcmeProblem};

use super::fake::problem;
use super::{Fixture, HOST, HOUR};
use crate::routes::certificates::{parse_binding, retry};

const OTHER: &str = "other.example.com";

fn wait_for(seconds: u64, kind: &str, status: u16) -> AcmeError {
    AcmeError::Problem(AcmeProblem { status, retry_after: Some(Duration::from_secs(seconds)), ..problem(kind) })
}

#[tokio::test(start_paused = true)]
async fn acme_replica_lag_discards_no_account_order_or_certificate() {
    let errors = [AcmeProblem { status: 404, ..problem("malformed") }, problem("accountDoesNotExist")];
    for (error, request, seconds) in itertools::iproduct!(errors, 2..=7, [20, 600]) {
        let swarm = Fixture::new(&[HOST], "acme").await;
        swarm.server().error_from_request = Some((request, AcmeError::Problem(error)));
        swarm.lead(seconds).await;
        assert_eq!(swarm.record(HOST).chain_pem, "");
        assert_eq!(swarm.error().is_empty(), seconds < 60, "{}", swarm.error());
        swarm.server().error = None;
        swarm.lead(seconds).await;
        swarm.assert_issued(1);
        let server = swarm.server();
        assert_eq!((server.accounts.len(), server.orders.len()), (1, 1), "request {request}");
    }
}

#[tokio::test(start_paused = true)]
async fn acme_registrations_are_bounded_when_server_rejects_every_account() {
    for kind in ["accountDoesNotExist", "unauthorized"] {
        let swarm = Fixture::new(&[HOST], "acme").await;
        swarm.server().order_errors.insert(HOST.into(), AcmeError::Problem(problem(kind)));
        swarm.lead(3 * HOUR).await;
        assert!((2..=6).contains(&swarm.server().accounts.len()), "{kind}");
    }
}

#[tokio::test(start_paused = true)]
async fn acme_polling_honors_retry_after_across_attempts() {
    for seconds in [20, 600] {
        let swarm = Fixture::new(&[HOST], "acme").await;
        swarm.server().poll_delay = Some(Duration::from_secs(seconds));
        swarm.lead(seconds - 1).await;
        assert_eq!(swarm.server().requests, 4, "account, order, one poll and the challenge");
        swarm.lead(seconds + 10).await;
        swarm.assert_issued(1);
        assert_eq!(swarm.server().orders.len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn acme_rate_limit_pauses_other_hosts_across_leaders() {
    let cases = [
        (wait_for(36, "rateLimited", 429), 36),
        (wait_for(HOUR, "rateLimited", 429), 60),
        (wait_for(600, "rateLimited", 503), 600),
    ];
    for (error, pause) in cases {
        let swarm = Fixture::new(&[OTHER], "acme").await;
        swarm.server().order_errors.insert(OTHER.into(), error);
        swarm.lead(1).await;
        swarm.set_routes(&[OTHER, HOST], "acme").await;
        swarm.lead(pause - 2).await;
        assert!(swarm.server().orders.is_empty());
        assert!(swarm.error().contains("rate limit"), "{}", swarm.error());
        swarm.lead(5).await;
        swarm.assert_issued(1);
    }
}

#[tokio::test(start_paused = true)]
async fn acme_account_rate_limit_pauses_all_certificate_orders_until_manual_retry() {
    let swarm = Fixture::new(&[OTHER], "acme").await;
    swarm.server().error = Some(wait_for(2 * HOUR, "rateLimited", 429));
    swarm.lead(1).await;
    swarm.server().error = None;
    swarm.set_routes(&[OTHER, HOST], "acme").await;
    swarm.lead(HOUR).await;
    assert_eq!(swarm.server().requests, 1);
    retry(&swarm.store, HOST).await.unwrap();
    swarm.lead(5).await;
    swarm.assert_issued(1);
}

#[tokio::test(start_paused = true)]
async fn acme_eab_uses_current_secret_version() {
    let swarm = Fixture::new(&[HOST], "acme").await;
    swarm.server().binding_key = Some(b"right".to_vec());
    swarm.lead(HOUR).await;
    assert!(swarm.error().contains("--acme-eab SECRET"), "{}", swarm.error());
    swarm.set_secret("eab", "kid=one\nhmac=d3Jvbmc").await;
    swarm.set_options(|options| options.eab_secret = "eab".into()).await;
    swarm.lead(HOUR).await;
    assert!(swarm.error().contains("check the secret of --acme-eab"), "{}", swarm.error());
    swarm.set_secret("eab", "kid=one\nhmac=cmlnaHQ").await;
    swarm.lead(5).await;
    swarm.assert_issued(1);
    assert_eq!(swarm.warnings(), "");
    swarm.set_secret("eab", "kid=two\nhmac=cmlnaHQ").await;
    assert!(swarm.warnings().contains("--new-account"));
}

#[test]
fn acme_eab_parses_both_base64_alphabets_and_errors_omit_secret() {
    for text in ["kid=k\nhmac=-_8", "\u{feff}# CA\r\n hmac = +/8= \r\n\r\nkid=k\r\n"] {
        let binding = parse_binding(text.as_bytes()).unwrap();
        assert_eq!((binding.key_id.as_str(), binding.hmac_key), ("k", vec![0xfb, 0xff]));
    }
    let cases: [(&[u8], _); 6] = [
        (b"c2VjcmV0=", "line 1"),
        (b"hmac=c2VjcmV0", "missing"),
        (b"kid=k\nhmac=c2VjcmV0!", "base64"),
        (b"kid=\"k\"\nhmac=c2VjcmV0", "quoted"),
        (b"hmac=c2VjcmV0\nhmac=c2VjcmV0", "repeats"),
        (b"kid=\xe9", "UTF-8"),
    ];
    for (text, reason) in cases {
        let error = parse_binding(text).unwrap_err();
        assert!(error.contains(reason) && !error.contains("c2Vj"), "{error}");
    }
}
