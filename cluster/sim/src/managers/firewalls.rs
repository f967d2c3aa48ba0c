//! Simulation tests of firewalled managers, which can open connections but not accept them.

use std::time::Duration;

use futures::future::join_all;
use skep_cluster_api::control_client::ControlClient;
use skep_cluster_api::dispatcher_client::DispatcherClient;
use skep_cluster_api::{ListNodesRequest, Node, SessionRequest};
use skep_cluster_store::Store;

use super::Swarm;
use super::clients::Socket;
use super::network::Running;

impl Swarm {
    /// A swarm whose first manager is the leader.
    pub(super) async fn at_rest() -> Self {
        let swarm = Self::found_with(1, 0).await.unwrap();
        swarm.pass(10).await;
        assert!(swarm.manager(0).manager.raft().is_leader());
        swarm
    }

    async fn pass(&self, seconds: u64) {
        self.clock.sleep(Duration::from_secs(seconds)).await;
    }

    pub(super) fn manager(&self, number: usize) -> Running {
        self.network.running(&self.hosts[number].addr()).unwrap()
    }

    fn term(&self, number: usize) -> u64 {
        self.manager(number).manager.raft().leadership().borrow().term
    }

    fn close(&self, from: usize, to: usize) {
        self.network.close(&self.hosts[from].addr(), &self.hosts[to].addr());
    }

    fn close_port(&self, target: usize) {
        (0..self.hosts.len()).filter(|from| *from != target).for_each(|from| self.close(from, target));
    }

    async fn nodes(&self, at: usize) -> Result<Vec<Node>, String> {
        let socket = Socket { running: self.manager(at), caller: self.hosts[at].caller.clone() };
        let response = ControlClient::new(socket).list_nodes(ListNodesRequest {}).await;
        response.map(|response| response.into_inner().nodes).map_err(|status| status.message().to_owned())
    }
}

#[tokio::test(start_paused = true)]
async fn follower_blocked_from_leader_reports_error_without_forcing_election() {
    let swarm = Swarm::at_rest().await;
    let term = swarm.term(0);
    swarm.close(1, 0);
    // Restart the follower, so that it has no open connection.
    swarm.hosts[1].lose_power();
    swarm.pass(20).await;
    let requests = join_all((0..8).map(|_| swarm.nodes(1)));
    let responses = swarm.clock.timeout(Duration::from_secs(15), requests).await.unwrap();
    let errors: Vec<String> = responses.into_iter().map(Result::unwrap_err).collect();
    assert!(errors.iter().any(|errors| errors.contains("cannot connect to it at 10.0.0.1:2377. Open")), "{errors:?}");
    assert_eq!(swarm.term(0), term);
    let socket = Socket { running: swarm.manager(1), caller: swarm.hosts[1].caller.clone() };
    let refused = DispatcherClient::new(socket).session(SessionRequest::default()).await.unwrap_err();
    assert!(refused.message().contains("cannot connect to the leader at 10.0.0.1:2377"), "{refused}");
}

#[tokio::test(start_paused = true)]
async fn firewalled_follower_is_reported_and_explains_missing_leader() {
    let swarm = Swarm::at_rest().await;
    swarm.close_port(1);
    swarm.pass(10).await;
    let nodes = swarm.nodes(1).await.unwrap();
    assert_eq!(nodes[1].manager_status.as_ref().unwrap().trouble, "it runs: is 10.0.0.2:2377 closed by a firewall?");
    // The follower misses this entry, so it cannot be elected.
    swarm.manager(0).manager.raft().propose(Vec::new()).await.unwrap();
    swarm.hosts[0].lose_power();
    swarm.pass(20).await;
    let message = swarm.nodes(1).await.unwrap_err();
    assert!(message.contains("it cannot connect to the manager at 10.0.0.2:2377. Open"), "{message}");
}

#[tokio::test(start_paused = true)]
async fn firewalled_leader_steps_down_once() {
    let swarm = Swarm::at_rest().await;
    swarm.close_port(0);
    swarm.wait("another leads", |all| all[1..].iter().any(|one| one.manager.raft().is_leader())).await.unwrap();
    swarm.pass(15).await;
    let next = swarm.running().into_iter().find(|one| one.manager.raft().is_leader()).unwrap();
    let old_leader = swarm.manager(0).manager.raft().id();
    assert!(next.manager.raft().has_sent_pre_vote(old_leader, Duration::from_secs(3)), "it is not taken for dead");
    let term = swarm.term(1);
    swarm.nodes(1).await.unwrap();
    swarm.pass(40).await;
    swarm.network.heal();
    swarm.pass(10).await;
    assert_eq!((swarm.term(0), swarm.term(1)), (term, term));
}
