//! Simulation tests of firewalled managers, which can open connections but not accept them.

use std::time::Duration;

use futures::future::join_all;

use super::Swarm;
use super::clients::Socket;
use super::network::Running;
use crate::api::control_client::ControlClient;
use crate::api::dispatcher_client::DispatcherClient;
use crate::api::{ListNodesRequest, Node, SessionRequest};
use crate::store::Store;

impl Swarm {
    /// One that the first of its managers leads.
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
        self.network.running(&self.machines[number].addr()).unwrap()
    }

    fn term(&self, number: usize) -> u64 {
        self.manager(number).manager.raft().leadership().borrow().term
    }

    fn close(&self, from: usize, to: usize) {
        self.network.close(&self.machines[from].addr(), &self.machines[to].addr());
    }

    fn close_port(&self, of: usize) {
        (0..self.machines.len()).filter(|from| *from != of).for_each(|from| self.close(from, of));
    }

    async fn nodes(&self, at: usize) -> Result<Vec<Node>, String> {
        let socket = Socket { running: self.manager(at), caller: self.machines[at].caller.clone() };
        let answer = ControlClient::new(socket).list_nodes(ListNodesRequest {}).await;
        answer.map(|answer| answer.into_inner().nodes).map_err(|status| status.message().to_owned())
    }
}

#[tokio::test(start_paused = true)]
async fn who_alone_cannot_call_the_leader_says_so_in_time_and_deposes_nobody() {
    let swarm = Swarm::at_rest().await;
    let term = swarm.term(0);
    swarm.close(1, 0);
    // So that it has no connection.
    swarm.machines[1].lose_power();
    swarm.pass(20).await;
    let asked = join_all((0..8).map(|_| swarm.nodes(1)));
    let answers = swarm.clock.timeout(Duration::from_secs(15), asked).await.unwrap();
    let words: Vec<String> = answers.into_iter().map(Result::unwrap_err).collect();
    assert!(words.iter().any(|words| words.contains("cannot connect to it at 10.0.0.1:2377. Open")), "{words:?}");
    assert_eq!(swarm.term(0), term);
    let socket = Socket { running: swarm.manager(1), caller: swarm.machines[1].caller.clone() };
    let refused = DispatcherClient::new(socket).session(SessionRequest::default()).await.unwrap_err();
    assert!(refused.message().contains("cannot connect to the leader at 10.0.0.1:2377"), "{refused}");
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_cannot_be_called_is_named_and_knows_why_it_finds_no_new_leader() {
    let swarm = Swarm::at_rest().await;
    swarm.close_port(1);
    swarm.pass(10).await;
    let nodes = swarm.nodes(1).await.unwrap();
    assert_eq!(nodes[1].manager_status.as_ref().unwrap().trouble, "it runs: is 10.0.0.2:2377 closed by a firewall?");
    // It lacks an entry, and is not elected.
    swarm.manager(0).manager.raft().propose(Vec::new()).await.unwrap();
    swarm.machines[0].lose_power();
    swarm.pass(20).await;
    let words = swarm.nodes(1).await.unwrap_err();
    assert!(words.contains("it cannot connect to the manager at 10.0.0.2:2377. Open"), "{words}");
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_cannot_be_called_gives_way_once() {
    let swarm = Swarm::at_rest().await;
    swarm.close_port(0);
    swarm.wait("another leads", |all| all[1..].iter().any(|one| one.manager.raft().is_leader())).await.unwrap();
    swarm.pass(15).await;
    let next = swarm.running().into_iter().find(|one| one.manager.raft().is_leader()).unwrap();
    let former = swarm.manager(0).manager.raft().id();
    assert!(next.manager.raft().has_sent_pre_vote(former, Duration::from_secs(3)), "it is not taken for dead");
    let term = swarm.term(1);
    swarm.nodes(1).await.unwrap();
    swarm.pass(40).await;
    swarm.network.heal();
    swarm.pass(10).await;
    assert_eq!((swarm.term(0), swarm.term(1)), (term, term));
}
