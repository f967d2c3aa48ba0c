//! A look at this node's part in its swarm from beside its agent: whether it is ready, and its numbers.

use prometheus_client::registry::Registry;
use tokio::sync::watch;

use super::local::Standing;

/// What the node of an agent is now, as soon as that runs. Clones look at the same.
#[derive(Clone, Default)]
pub struct Vitals(pub(super) watch::Sender<Option<Standing>>);

impl Vitals {
    /// Waits until the agent answers at its socket, whatever the node is.
    pub async fn started(&self) {
        let mut standing = self.0.subscribe();
        // The sender is this one's own.
        standing.wait_for(Option::is_some).await.ok();
    }

    /// Why this node does not do its whole part in a swarm; `None` if it does.
    pub fn hindrance(&self) -> Option<String> {
        let known = self.0.borrow().clone();
        match known {
            None => Some("the agent is starting".to_owned()),
            Some(Standing::Outside) => Some("this node is in no swarm".to_owned()),
            Some(Standing::Locked) => Some(super::NodeError::Locked.to_string()),
            Some(Standing::Damaged(reason)) => Some(reason),
            Some(Standing::Member(active)) => active.hindrance(),
        }
    }

    /// Has told how it stands now: of a manager raft, and of the leader the whole swarm.
    pub fn register(&self, registry: &mut Registry) {
        let known = self.0.borrow().clone();
        if let Some(Standing::Member(active)) = known {
            active.register(registry);
        }
    }
}
