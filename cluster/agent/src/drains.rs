//! Connection draining before a task is stopped: waits until no node sends it new traffic, then for its open
//! connections to finish.

use std::sync::Arc;
use std::time::Duration;

use skep_cluster_api::dispatcher_client::DispatcherClient;
use skep_cluster_api::{DrainedRequest, SessionMessage};
use skep_cluster_model::TaskId;
use skep_cluster_model::env::Clock;
use skep_cluster_model::executor::Controller;
use skep_cluster_transport::ConnectionKind;
use tokio::sync::watch;

use super::ManagerLink;

/// Grace period for packets sent before every node stopped routing to the task: they may be queued on busy hosts, and
/// datagrams are not retransmitted.
const IN_FLIGHT_GRACE: Duration = Duration::from_millis(100);
/// How often a task's connections are counted.
const CONNECTION_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The link to the managers, and the current session.
pub(super) type Session = (Arc<dyn ManagerLink>, watch::Receiver<Option<SessionMessage>>);

/// Waits for tasks to be drained.
pub(super) struct TaskDrainer {
    /// The agent's session with the managers, used to confirm that no node still routes traffic to a stopping task. If `None`, the agent
    /// does not ask for that confirmation.
    managers: Option<Session>,
    /// The fixed delay to use if no manager can confirm that the task is drained.
    usually: Duration,
    /// How long to wait for the managers to confirm that no node routes to the task.
    longest: Duration,
    clock: Arc<dyn Clock>,
}

impl TaskDrainer {
    /// Creates a drainer that asks the managers, through `manager_session`, to confirm each drain, and gives up after `max_wait`. If the
    /// managers cannot be asked or are unsure, the drainer waits for the fixed delay `default_wait`.
    pub(super) fn new(
        manager_session: Option<Session>,
        default_wait: Duration,
        max_wait: Duration,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self { managers: manager_session, usually: default_wait, longest: max_wait, clock }
    }

    /// Waits until no node sends new traffic to the task.
    pub(super) async fn wait_until_unrouted(&self, task: &TaskId) {
        match self.clock.timeout(self.longest, self.managers_confirm_drained(task)).await {
            Ok(true) => self.clock.sleep(IN_FLIGHT_GRACE).await,
            Ok(false) => self.clock.sleep(self.usually).await,
            Err(_) => {
                tracing::warn!(task.id = %task, "stopping the task before all nodes confirmed that they no longer \
                         route to it")
            }
        }
    }

    /// Whether the managers confirm that no node sends new traffic to the task.
    async fn managers_confirm_drained(&self, task: &TaskId) -> bool {
        let Some((managers, session)) = &self.managers else { return false };
        let Some(session_id) = session.borrow().as_ref().map(|session| session.session_id.clone()) else {
            return false;
        };
        let Ok(channel) = managers.channel(ConnectionKind::Calls).await else { return false };
        let request = DrainedRequest { session_id, task_id: task.to_string() };
        let response = DispatcherClient::new(channel).drained(request).await;
        response.is_ok_and(|response| !response.into_inner().unsure)
    }

    /// Waits until the container has no inbound connections, for at most `max_wait`.
    pub(super) async fn wait_for_connections_to_close(&self, controller: &dyn Controller, max_wait: Duration) {
        let started_at = self.clock.instant();
        while self.clock.instant().saturating_duration_since(started_at) < max_wait {
            match controller.connections().await {
                Ok(0) | Err(_) => return,
                Ok(_) => self.clock.sleep(CONNECTION_POLL_INTERVAL).await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use async_trait::async_trait;
    use futures::FutureExt;
    use skep_cluster_model::env::ManualClock;
    use tonic::transport::Channel;

    use super::*;
    use crate::ConnectError;

    /// Managers that never respond.
    struct Hanging;

    #[async_trait]
    impl ManagerLink for Hanging {
        async fn channel(&self, _: ConnectionKind) -> Result<Channel, ConnectError> {
            std::future::pending().await
        }

        fn failed(&self) {}

        async fn has_better(&self, _: &str) -> bool {
            false
        }
    }

    #[test]
    fn task_drain_waits_for_unresponsive_managers_until_configured_timeout() {
        let manual_clock = ManualClock::starting_at(1);
        let (_session, session_rx) = watch::channel(Some(SessionMessage::default()));
        let managers: Session = (Arc::new(Hanging), session_rx);
        let longest = Duration::from_secs(8);
        let drains = TaskDrainer::new(Some(managers), Duration::ZERO, longest, Arc::new(manual_clock.clone()));
        let task = TaskId::from("t");
        let mut waiting = Box::pin(drains.wait_until_unrouted(&task));
        assert!((&mut waiting).now_or_never().is_none());
        manual_clock.advance(longest - Duration::from_secs(1));
        assert!((&mut waiting).now_or_never().is_none());
        manual_clock.advance(Duration::from_secs(1));
        assert!(waiting.now_or_never().is_some());
    }
}
