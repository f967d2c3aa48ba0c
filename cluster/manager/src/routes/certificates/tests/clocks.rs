//! A leader whose clock was wrong, and is corrected.

use std::sync::Arc;
use std::time::Duration;

use skep_cluster_model::executor::AcmeError;
use skep_cluster_model::testing::clock::VirtualClock;
use skep_common::duration::SECOND_NS;
use x509_parser::pem::parse_x509_pem;

use super::fake::problem;
use super::{DAY, Fixture, HOST, HOUR};
use crate::routes::certificates::{root_ca, x509};

const YEAR_NS: i64 = 365 * DAY.cast_signed() * SECOND_NS;

async fn a_year_ahead(tls: &str) -> (Arc<Fixture>, VirtualClock) {
    let clock = VirtualClock::new();
    let swarm = Fixture::with_clock(Arc::new(clock.clone()), &[HOST], tls).await;
    clock.set_ahead(YEAR_NS);
    (swarm, clock)
}

#[tokio::test(start_paused = true)]
async fn future_dated_acme_backoff_lasts_only_its_delay() {
    let (swarm, clock) = a_year_ahead("acme").await;
    swarm.server().error = Some(AcmeError::Problem(problem("rateLimited")));
    swarm.lead(10).await;
    swarm.server().error = None;
    clock.set_ahead(0);
    swarm.lead(HOUR - 60).await;
    assert_eq!(swarm.server().issued, 0);
    swarm.lead(120).await;
    swarm.assert_issued(1);
}

#[tokio::test(start_paused = true)]
async fn not_yet_valid_internal_ca_certificate_is_reissued_after_clock_correction() {
    let (swarm, clock) = a_year_ahead("internal").await;
    tokio::join!(swarm.lead(120), async {
        swarm.clock.sleep(Duration::from_secs(10)).await;
        assert_ne!(swarm.record(HOST).chain_pem, "");
        clock.set_ahead(0);
    });
    swarm.assert_trusted(HOST, HOST, &root_ca(&swarm.store, &*swarm.clock).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn acme_renewal_error_caused_by_wrong_clock_clears_after_correction() {
    let (swarm, clock) = a_year_ahead("acme").await;
    clock.set_ahead(0);
    swarm.lead(10).await;
    clock.set_ahead(YEAR_NS);
    swarm.server().error = Some(AcmeError::Untrusted("expired".into()));
    swarm.lead(10).await;
    assert!(swarm.error().contains("not trusted"), "{}", swarm.error());
    swarm.server().error = None;
    clock.set_ahead(0);
    swarm.lead(HOUR).await;
    swarm.assert_issued(1);
}

#[test]
fn internal_ca_root_is_valid_despite_wrong_clock_at_creation() {
    let real_ns = 57 * YEAR_NS;
    for shown_ns in [0, real_ns, real_ns + 10 * YEAR_NS] {
        let pem = parse_x509_pem(x509::new_root(shown_ns).unwrap().cert_pem.as_bytes()).unwrap().1;
        let validity = pem.parse_x509().unwrap().validity().clone();
        assert!((validity.not_before.timestamp()..validity.not_after.timestamp()).contains(&(real_ns / SECOND_NS)));
    }
}
