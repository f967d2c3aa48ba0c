//! Simulation tests of manager promotion and demotion while faults are injected.

use std::time::Duration;

use skep_cluster_api::control_client::ControlClient;
use skep_cluster_api::{GetNodeRequest, NodeRole, UpdateNodeRequest};
use skep_cluster_store::Store;

use super::Swarm;
use super::clients::Socket;
use super::machine::Machine;
use super::network::Running;

/// Demotions leave this many managers.
const MANAGERS_MIN: usize = 3;

impl Swarm {
    /// Promotes a worker, or demotes a manager. Nothing happens where there is no leader, or it refuses.
    pub(super) async fn change_membership(&self) {
        let Some((_, leader)) = self.leader() else { return };
        let view = leader.manager.raft().view();
        let is_worker = |machine: &&Machine| {
            view.nodes().get(&machine.caller.node_id).is_some_and(|node| node.spec.desired_role == NodeRole::Worker)
        };
        let (workers, managers): (Vec<&Machine>, Vec<&Machine>) = self.hosts.iter().partition(is_worker);
        let demotes = managers.len() > MANAGERS_MIN && (workers.is_empty() || self.below(2) == 0);
        let (candidates, role) = if demotes { (managers, NodeRole::Worker) } else { (workers, NodeRole::Manager) };
        let machine = candidates[self.below(candidates.len())];
        let accepted = self.set_role(machine, role).await;
        tracing::info!(node = %machine.caller.node_id, ?role, accepted, "is given another role");
    }

    /// Asks the leader for a role change, as `node promote` and `node demote` do. Returns whether it was accepted.
    async fn set_role(&self, machine: &Machine, role: NodeRole) -> bool {
        let Some((at, running)) = self.leader() else { return false };
        let mut client = ControlClient::new(Socket { running, caller: at.caller.clone() });
        let id = machine.caller.node_id.to_string();
        let update = async {
            let node = client.get_node(GetNodeRequest { r#ref: id.clone() }).await.ok()?.into_inner().node?;
            let mut spec = node.spec?;
            spec.set_desired_role(role);
            client
                .update_node(UpdateNodeRequest { r#ref: id, version: node.meta?.version, spec: Some(spec) })
                .await
                .ok()
        };
        matches!(self.clock.timeout(Duration::from_secs(2), update).await, Ok(Some(_)))
    }

    /// Repeats [`Self::set_role`] until it is accepted: messages get lost, and a demotion waits until it costs no quorum.
    async fn insist_on_role(&self, machine: &Machine, role: NodeRole) -> Result<(), String> {
        for _ in 0..180 {
            if self.set_role(machine, role).await {
                return Ok(());
            }
            self.clock.sleep(Duration::from_secs(1)).await;
        }
        Err(format!("{} cannot be made a {role:?}", machine.caller.node_id))
    }

    /// Demotes the last node, so that there is one to promote.
    pub(super) async fn begin_with_a_worker(&self) -> Result<(), String> {
        self.shared.roles_change.send_replace(true);
        let last = self.hosts.last().ok_or("there are no nodes")?;
        self.insist_on_role(last, NodeRole::Worker).await?;
        self.wait("one node is a worker", |all| all.len() < self.hosts.len() && has_all_managers(all)).await
    }

    fn leader(&self) -> Option<(&Machine, Running)> {
        let running = self.hosts.iter().filter_map(|machine| Some((machine, self.network.running(&machine.addr())?)));
        running.into_iter().find(|(_, running)| running.manager.raft().is_leader())
    }
}

/// Whether every role change is complete, and exactly the managers run and vote.
pub(super) fn has_all_managers(running: &[Running]) -> bool {
    let Some(view) = running.first().map(|first| first.manager.raft().view()) else { return false };
    let managers = view.nodes().values().filter(|node| node.role == NodeRole::Manager).count();
    view.nodes().values().all(|node| node.role == node.spec.desired_role)
        && running.len() == managers
        && super::voters(running) == managers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_manager_that_missed_a_promotion_follows_the_promoted_leader() {
        let swarm = Swarm::found_with(1, 1).await.unwrap();
        swarm.begin_with_a_worker().await.unwrap();
        let [a, b, c, d] = &swarm.hosts[..] else { panic!("this seed has not four nodes") };
        let isolate = |machine: &Machine| {
            for other in swarm.hosts.iter().filter(|other| other.addr() != machine.addr()) {
                swarm.network.cut(&machine.addr(), &other.addr());
                swarm.network.cut(&other.addr(), &machine.addr());
            }
        };
        let runs = |machine: &Machine| swarm.network.running(&machine.addr());
        let is_leader = |machine: &Machine| runs(machine).is_some_and(|running| running.manager.raft().is_leader());
        let pass = async |seconds| swarm.clock.sleep(Duration::from_secs(seconds)).await;

        isolate(c);
        swarm.insist_on_role(d, NodeRole::Manager).await.unwrap();
        let votes = |running: Running| super::super::voters(&[running]) == 4;
        swarm.wait("d votes", |_| runs(d).is_some_and(votes)).await.unwrap();
        swarm.insist_on_role(a, NodeRole::Worker).await.unwrap();
        swarm.wait("a is a worker", |_| runs(a).is_none() && (is_leader(b) || is_leader(d))).await.unwrap();
        for _ in 0..30 {
            if is_leader(b) {
                runs(b).unwrap().manager.raft().transfer_leadership().await.ok();
            }
            pass(2).await;
        }
        assert!(is_leader(d));

        swarm.network.heal();
        swarm.wait("c has caught up", |all| has_all_managers(all) && super::super::is_settled(all)).await.unwrap();
        isolate(b);
        pass(30).await;
        assert!(is_leader(c) || is_leader(d), "two managers of three are a quorum");
    }
}
