//! The internal CA.

use skep_cluster_store::Store;

use super::{DAY, Fixture, HOST};
use crate::routes::certificates::root_ca;

#[tokio::test(start_paused = true)]
async fn internal_certificates_verify_against_the_root() {
    let long = format!("{}.internal", "a".repeat(63));
    let hosts = [
        (HOST, HOST),
        ("*.apps.internal", "a.apps.internal"),
        ("10.0.0.1", "10.0.0.1"),
        (long.as_str(), long.as_str()),
    ];
    let swarm = Fixture::new(&hosts.map(|(host, _)| host), "internal").await;
    // Both find no CA, and create one.
    let ((), root) = tokio::join!(swarm.lead(1), root_ca(&*swarm, &*swarm.clock));
    for (host, name) in hosts {
        swarm.assert_trusted(host, name, root.as_ref().unwrap());
    }
    let printed = format!("{:?}", swarm.store.view());
    assert!(!printed.contains("PRIVATE KEY") && !printed.contains("key_der"));
}

#[tokio::test(start_paused = true)]
async fn internal_certificates_are_issued_in_batches_and_renewed() {
    let hosts: Vec<_> = (0..150).map(|number| format!("app{number}.internal")).collect();
    let swarm = Fixture::new(&hosts.iter().map(String::as_str).collect::<Vec<_>>(), "internal").await;
    let root = root_ca(&swarm.store, &*swarm.clock).await.unwrap();
    for (days, transactions) in [(0, 2), (59, 0), (2, 2), (40, 0)] {
        let before = swarm.store.view().version();
        swarm.lead_after(days * DAY).await;
        assert_eq!(swarm.store.view().version() - before, transactions);
    }
    for host in &hosts {
        swarm.assert_trusted(host, host, &root);
    }
}
