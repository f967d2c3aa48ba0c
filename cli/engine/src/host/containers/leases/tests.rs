//! Tests of the wait for the agent to set up a swarm network.

#![allow(clippy::unwrap_used)]

use skep_net::NetPaths;

use super::*;

/// Every host has this network, so a test fails if the wait takes a network's existence for success.
const NETWORK: &str = "bridge";

/// Waits for a network whose outcome the agent stores after `delay`.
async fn wait_for_slow_agent(delay: Duration, error: Option<&str>, is_recorded: bool) -> Result<()> {
    let directory = tempfile::tempdir().unwrap();
    let net = Net::open(NetPaths::new(directory.path().join("root"), directory.path().join("run"))).unwrap();
    net.ensure_network_outcomes_file();
    let agent = async {
        tokio::time::sleep(delay).await;
        net.store_network_outcomes(&[(NETWORK.to_owned(), error.map(str::to_owned))].into());
    };
    tokio::join!(wait_for_network(&net, NETWORK, SETUP_RETRY_TIMEOUT, || Ok(is_recorded)), agent).0
}

#[tokio::test(start_paused = true)]
async fn network_wait_succeeds_after_slow_setup() {
    assert!(wait_for_slow_agent(NETWORK_READY_TIMEOUT / 2, None, true).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn network_wait_returns_error_of_slow_setup() {
    let error = wait_for_slow_agent(NETWORK_READY_TIMEOUT / 2, Some("the VNI is taken"), true).await.unwrap_err();
    assert_eq!(error.to_string(), "the VNI is taken");
}

#[tokio::test(start_paused = true)]
async fn network_wait_fails_if_agent_reports_no_outcome_in_time() {
    let error = wait_for_slow_agent(NETWORK_READY_TIMEOUT * 2, None, true).await.unwrap_err();
    assert!(error.to_string().contains("within 30 seconds"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn network_wait_fails_if_lease_never_reaches_the_node() {
    let error = wait_for_slow_agent(Duration::ZERO, None, false).await.unwrap_err();
    assert!(error.to_string().contains("within 30 seconds"), "{error}");
}
