//! Tests of log spans: a task can be traced by its ID, and a request by its method and caller.

use std::io::Write;
use std::sync::{Arc, LazyLock, Mutex};

use skep_cluster_api::{ListTasksRequest, RemoveServiceRequest};
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, Level};

use super::lab::{TestNode, eventually};

/// A second dispatcher. With only one, tracing caches a callsite's interest from the first thread to reach it, which may be another test's
/// thread without a subscriber.
static SECOND_DISPATCHER: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(NoSubscriber::new()));

/// Captured log output, as formatted text.
#[derive(Clone, Default)]
pub(crate) struct Log(Arc<Mutex<Vec<u8>>>);

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Log {
    /// A dispatcher that captures the swarm's log, down to the level of its decisions.
    pub(crate) fn dispatch(&self) -> Dispatch {
        LazyLock::force(&SECOND_DISPATCHER);
        let writer = self.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_ansi(false)
            .with_env_filter(format!("skep_cluster={}", Level::DEBUG))
            .with_writer(move || writer.clone())
            .finish();
        Dispatch::new(subscriber)
    }

    /// The lines that contain all of `needles`.
    pub(crate) fn lines(&self, needles: &[&str]) -> Vec<String> {
        let text = String::from_utf8(self.0.lock().unwrap().clone()).unwrap();
        let is_match = |line: &&str| needles.iter().all(|needle| line.contains(needle));
        text.lines().filter(is_match).map(str::to_owned).collect()
    }

    pub(crate) async fn until_said(&self, needles: &[&str]) -> Vec<String> {
        eventually(&format!("a line with {needles:?}"), || async {
            Some(self.lines(needles)).filter(|lines| !lines.is_empty())
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn task_id_appears_in_log_spans_of_every_swarm_component() {
    let log = Log::default();
    let node = TestNode::start_heard("one", log.dispatch());
    node.init().await;
    let service = node.create_service("web", 2).await.unwrap();
    eventually("two running tasks", || async { (node.running_tasks().await == Some(2)).then_some(()) }).await;
    let client = node.client().await;
    let tasks = client.list_tasks(ListTasksRequest::default()).await.unwrap().tasks;
    let (followed, other) = (&tasks[0].id, &tasks[1].id);
    client.remove_service(RemoveServiceRequest { r#ref: service.id }).await.unwrap();
    let task = format!("task.id={followed}");
    for needles in [
        ["reconciler.name=\"orchestrator\"", "skep_cluster_manager::reconciler: decided"],
        ["reconciler.name=\"allocator\"", "skep_cluster_manager::reconciler: decided"],
        ["reconciler.name=\"scheduler\"", "skep_cluster_manager::reconciler: decided"],
        ["skep_cluster_manager::dispatcher::feeds: sent to its node", "remove=false"],
        ["skep_cluster_agent::task: task", "state=Preparing"],
        ["skep_cluster_manager::dispatcher: its node reports", "state=Some(Running)"],
        ["skep_cluster_agent::task: task", "state=Shutdown"],
        ["skep_cluster_manager::dispatcher::feeds: sent to its node", "remove=true"],
    ] {
        // Each component logs within this task's span, and no other task's.
        let lines = log.until_said(&[needles[0], needles[1], "task{", &task]).await;
        assert!(lines.iter().all(|line| !line.contains(other.as_str())), "{lines:#?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn request_log_span_names_method_and_caller() {
    let log = Log::default();
    let manager = TestNode::start_heard("m1", log.dispatch());
    manager.init().await;
    let (token, _) = manager.tokens().await;
    let worker = TestNode::start("w1");
    worker.join(&token, &manager).await.unwrap();
    manager.create_service("web", 1).await.unwrap();
    let manager_field = format!("node.id=\"{}\"", manager.id().await);
    // A request on the manager's local socket.
    log.until_said(&[
        "request{method=\"/skep.v1.Control/CreateService\"",
        &manager_field,
        "skep_cluster_manager::control::group_commit: committed",
    ])
    .await;
    // From another node, over TLS.
    let other = format!("node.id=\"{}\"", worker.id().await);
    let registered = ["request{method=\"/skep.v1.Dispatcher/Session\"", "peer.addr=127.", &other, "node registered"];
    log.until_said(&registered).await;
}
