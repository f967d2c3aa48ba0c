//! Before a task is stopped: nobody sends it anything new, and what it has begun is done.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::ManagerLink;
use crate::api::dispatcher_client::DispatcherClient;
use crate::api::{DrainedRequest, SessionMessage};
use crate::env::Clock;
use crate::executor::Controller;
use crate::model::TaskId;
use crate::transport::Lane;

/// What was sent before every node has passed a task over is still under way: it waits in the queues of busy machines, and a
/// datagram is not sent again.
const UNDER_WAY: Duration = Duration::from_millis(100);
/// How often a task's connections are counted.
const COUNT: Duration = Duration::from_millis(50);

/// The way to the managers, and the session in which they may be asked.
pub(super) type Session = (Arc<dyn ManagerLink>, watch::Receiver<Option<SessionMessage>>);

/// Who knows when nothing new comes any more.
pub(super) struct Drains {
    /// `None`: nobody is asked.
    managers: Option<Session>,
    /// How long it takes every node usually, where no manager can say.
    usually: Duration,
    /// How long the managers are asked at most.
    longest: Duration,
    clock: Arc<dyn Clock>,
}

impl Drains {
    /// With managers who may be asked in the present session.
    pub(super) fn new(managers: Option<Session>, usually: Duration, longest: Duration, clock: Arc<dyn Clock>) -> Self {
        Self { managers, usually, longest, clock }
    }

    /// Returns when no node sends anything new to the task.
    pub(super) async fn until_passed_over(&self, task: &TaskId) {
        match self.clock.limit(self.longest, self.ask(task)).await {
            Ok(true) => self.clock.sleep(UNDER_WAY).await,
            Ok(false) => self.clock.sleep(self.usually).await,
            Err(_) => {
                tracing::warn!(task.id = %task, "is stopped before every node has said that it sends nothing new to it")
            }
        }
    }

    /// Whether the managers say so for every node.
    async fn ask(&self, task: &TaskId) -> bool {
        let Some((managers, session)) = &self.managers else { return false };
        let Some(session_id) = session.borrow().as_ref().map(|session| session.session_id.clone()) else {
            return false;
        };
        let Ok(channel) = managers.channel(Lane::Calls).await else { return false };
        let request = DrainedRequest { session_id, task_id: task.to_string() };
        let answer = DispatcherClient::new(channel).drained(request).await;
        answer.is_ok_and(|answer| !answer.into_inner().unsure)
    }

    /// Returns when the container has no connections any more that it was asked for, or after so long.
    pub(super) async fn until_done(&self, controller: &dyn Controller, longest: Duration) {
        let begun = self.clock.instant();
        while self.clock.instant().saturating_duration_since(begun) < longest {
            match controller.connections().await {
                Ok(0) | Err(_) => return,
                Ok(_) => self.clock.sleep(COUNT).await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use async_trait::async_trait;
    use futures::FutureExt;
    use tonic::transport::Channel;

    use super::*;
    use crate::agent::ConnectError;
    use crate::env::HandClock;

    /// It never answers.
    struct Hanging;

    #[async_trait]
    impl ManagerLink for Hanging {
        async fn channel(&self, _: Lane) -> Result<Channel, ConnectError> {
            std::future::pending().await
        }

        fn failed(&self) {}

        async fn has_better(&self, _: &str) -> bool {
            false
        }
    }

    #[test]
    fn a_slow_machine_has_more_time_until_a_task_is_stopped_all_the_same() {
        let hands = HandClock::at(1);
        let (_session, told) = watch::channel(Some(SessionMessage::default()));
        let managers: Session = (Arc::new(Hanging), told);
        let longest = Duration::from_secs(8);
        let drains = Drains::new(Some(managers), Duration::ZERO, longest, Arc::new(hands.clone()));
        let task = TaskId::from("t");
        let mut asking = Box::pin(drains.until_passed_over(&task));
        assert!((&mut asking).now_or_never().is_none());
        hands.advance(longest - Duration::from_secs(1));
        assert!((&mut asking).now_or_never().is_none());
        hands.advance(Duration::from_secs(1));
        assert!(asking.now_or_never().is_some());
    }
}
