//! Checks the managers' quorum and Raft log positions, before a swarm is recovered with a single manager.

use jiff::Timestamp;
use skep_cluster_api::{LogPosition, ManagerPosition, QuorumRequest};

use super::start::{Agent, AgentProgram};
use crate::ErrorKind;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::time::timestamp;

/// The status of each manager, as queried by this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quorum {
    /// The status of the manager on this node.
    pub own: Manager,
    /// The other managers.
    pub others: Vec<Manager>,
}

/// The status of one manager in a quorum check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manager {
    /// The manager's node ID.
    pub node_id: String,
    /// The node's host name, or its id where that is not known.
    pub name: String,
    /// The manager's address, as `HOST:PORT`.
    pub address: String,
    /// Why the manager does not respond; `None` if it does.
    pub silence: Option<String>,
    /// Whether the manager is the Raft leader.
    pub leads: bool,
    /// The manager's latest Raft log entry; `None` if not reported.
    pub newest: Option<Entry>,
}

/// A position in the Raft log. The greater of two is more up to date.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    term: u64,
    leader: u64,
    /// The log index.
    pub index: u64,
    /// The time of the most recent swarm state change at or before this Raft log entry.
    pub changed_at: Option<Timestamp>,
}

impl From<LogPosition> for Entry {
    fn from(LogPosition { term, leader, index, time_ns }: LogPosition) -> Self {
        Self { term, leader, index, changed_at: timestamp(time_ns) }
    }
}

impl From<ManagerPosition> for Manager {
    fn from(position: ManagerPosition) -> Self {
        Self {
            name: if position.hostname.is_empty() { position.node_id.clone() } else { position.hostname },
            node_id: position.node_id,
            address: position.addr,
            silence: (!position.silence.is_empty()).then_some(position.silence),
            leads: position.leads,
            newest: position.newest.map(Entry::from),
        }
    }
}

impl Manager {
    /// The reason why this manager rejects the local node's requests although it is running.
    pub fn refusal(&self) -> Option<&str> {
        self.silence.as_deref()?.strip_prefix(skep_cluster_transport::REFUSED_PREFIX)
    }
}

impl Quorum {
    /// All managers, this node first.
    pub fn managers(&self) -> impl Iterator<Item = &Manager> {
        std::iter::once(&self.own).chain(&self.others)
    }

    /// The number of managers.
    pub fn count(&self) -> usize {
        self.others.len() + 1
    }

    /// The number of managers that respond.
    pub fn responding_count(&self) -> usize {
        self.managers().filter(|manager| manager.silence.is_none()).count()
    }

    /// The number of managers needed for a quorum.
    pub fn majority_size(&self) -> usize {
        self.count() / 2 + 1
    }

    /// The most up-to-date manager, if it is not this node.
    pub fn more_up_to_date_manager(&self) -> Option<&Manager> {
        let newer_managers = self.others.iter().filter(|manager| manager.newest > self.own.newest);
        newer_managers.max_by(|a, b| a.newest.cmp(&b.newest))
    }

    /// Fails unless the quorum is lost, so that working managers are not abandoned.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] if a majority responds, or if another manager is the leader, even if this node cannot reach the rest. The
    /// same applies if a manager rejects this node, because that manager may be the leader.
    pub fn require_quorum_lost(&self) -> Result<()> {
        // Ignore this node's own leadership, because a leader takes some seconds to notice that it has lost its followers.
        let leader = self.others.iter().find(|manager| manager.leads);
        let reason = match leader {
            Some(leader) => format!("{} leads it", leader.name),
            None if self.responding_count() >= self.majority_size() => {
                format!("{} of {} managers answer", self.responding_count(), self.count())
            }
            None => return self.require_no_refusal(),
        };
        Err(Error::conflict(format!(
            "the swarm has not lost its managers: {reason}. Use --force to go on with this one alone all the same."
        )))
    }

    fn require_no_refusal(&self) -> Result<()> {
        let Some((name, reason)) = self.others.iter().find_map(|manager| Some((&manager.name, manager.refusal()?)))
        else {
            return Ok(());
        };
        Err(Error::conflict(format!(
            "{name} is not lost, but the connection is not accepted: {reason}. A recovery could split the swarm in two. \
             Run \"skep node ls\" on {name}, and use --force here only if that shows that the swarm does not work there."
        )))
    }
}

impl Engine {
    /// Queries the status of all managers. Starts an agent if none is running.
    ///
    /// # Errors
    /// [`ErrorKind::NotInSwarm`], [`ErrorKind::NotAManager`] on a worker and while this manager is locked.
    pub async fn quorum(&self, agent_program: &AgentProgram) -> Result<Quorum> {
        self.require_root()?;
        if !self.is_in_swarm() {
            return Err(Error::new(ErrorKind::NotInSwarm, "This node is not part of a swarm"));
        }
        let agent = Agent::connect_or_spawn(self, agent_program).await?;
        let mut managers = agent.client.quorum(QuorumRequest {}).await?.managers.into_iter().map(Manager::from);
        let local_manager = managers.next();
        let local_manager = local_manager
            .ok_or_else(|| Error::new(ErrorKind::Internal, "the agent returned an empty list of managers"))?;
        Ok(Quorum { own: local_manager, others: managers.collect() })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn manager(name: &str, silence: &str, is_leader: bool, newest: Option<(u64, u64)>) -> Manager {
        let newest = newest.map(|(term, index)| LogPosition { term, index, ..LogPosition::default() });
        let (hostname, silence) = (name.to_owned(), silence.to_owned());
        ManagerPosition { hostname, silence, leads: is_leader, newest, ..ManagerPosition::default() }.into()
    }

    #[test]
    fn swarm_recovery_requires_lost_quorum() {
        let offline = || manager("gone", "refused", false, None);
        let local_manager = |is_leader| manager("own", "", is_leader, Some((2, 9)));
        let refused = |local, others: &[Manager]| {
            let quorum = Quorum { own: local, others: others.to_vec() };
            quorum.require_quorum_lost().err().map(|error| error.to_string())
        };
        assert_eq!(refused(local_manager(false), &[offline(), offline()]), None);
        assert_eq!(refused(local_manager(true), &[offline(), offline()]), None, "it only has not noticed yet");
        assert_eq!(refused(manager("own", "no disk", false, None), &[]), None);
        assert!(refused(local_manager(true), &[]).unwrap().contains("1 of 1 managers answer"));
        let other = manager("other", "", false, Some((2, 8)));
        assert!(refused(local_manager(false), &[other, offline()]).unwrap().contains("2 of 3 managers answer"));
        let leader = manager("other", "", true, Some((2, 8)));
        assert!(
            refused(local_manager(false), &[leader, offline(), offline(), offline()])
                .unwrap()
                .contains("other leads it")
        );
    }

    #[test]
    fn most_up_to_date_manager_is_chosen_by_term_before_log_index() {
        let local = manager("own", "", false, Some((2, 9)));
        let newer = |others: &[Manager]| {
            let quorum = Quorum { own: local.clone(), others: others.to_vec() };
            quorum.more_up_to_date_manager().map(|manager| manager.name.clone())
        };
        let (shorter, longer) = (manager("a", "", false, Some((3, 4))), manager("b", "", false, Some((2, 10))));
        let (equal, silent) = (manager("c", "", false, Some((2, 9))), manager("d", "refused", false, None));
        assert_eq!(newer(&[longer.clone(), shorter, silent.clone()]), Some("a".to_owned()));
        assert_eq!(newer(&[equal.clone(), longer]), Some("b".to_owned()));
        assert_eq!(newer(&[equal, silent]), None);
    }
}
