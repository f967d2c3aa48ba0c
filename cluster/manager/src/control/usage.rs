//! Streams the resource usage of tasks, summed by service or node, for `service top` and `node top`.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::StreamExt;
use skep_cluster_api::{UsageScope, UsageSum, WatchUsageRequest, WatchUsageResponse};
use skep_cluster_model::error::Error;
use skep_cluster_model::timing::usage_sample_intervals;
use skep_cluster_model::{Node, Task, TaskState};
use skep_cluster_store::{ProposeError, View};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{ControlService, Stream, refs};
use crate::usage::UsageByNode;

/// The number of usage responses buffered for a client. A client that reads too slowly gets stale samples.
const QUEUE: usize = 1;

impl ControlService {
    pub(super) async fn watch_usage(&self, request: WatchUsageRequest) -> Result<Stream<WatchUsageResponse>, Error> {
        let view = self.read_linearizable_view().await?;
        let filter = UsageFilter::from_request(&view, &request)?;
        let (sender, receiver) = mpsc::channel(QUEUE);
        self.streams.spawn(stream_usage(self.clone(), filter, sender));
        Ok(ReceiverStream::new(receiver).boxed())
    }
}

async fn stream_usage(
    control: ControlService,
    filter: UsageFilter,
    sender: mpsc::Sender<Result<WatchUsageResponse, Error>>,
) {
    let subscription = control.usage_hub.subscribe();
    for interval in usage_sample_intervals() {
        let usage_totals = filter.sum_usage_by_scope(&control.store.view(), &subscription.latest_reports());
        if sender.send(Ok(WatchUsageResponse { sums: usage_totals })).await.is_err() {
            return;
        }
        // Cancel safe: all arms only wait.
        tokio::select! {
            () = sender.closed() => return,
            () = control.stop.cancelled() => {
                let _ = sender.send(Err(super::propose_error_to_api(&ProposeError::NoQuorum))).await;
                return;
            }
            () = control.env.clock.sleep(interval) => {}
        }
    }
}

/// Selects the services or nodes to report on. Pure.
struct UsageFilter {
    scope: UsageScope,
    /// The IDs of services or nodes. An empty set selects all.
    ids: BTreeSet<String>,
}

impl UsageFilter {
    /// # Errors
    /// There is no such service or node.
    fn from_request(view: &View, request: &WatchUsageRequest) -> Result<Self, Error> {
        let scope = request.scope();
        let resolve_id = |reference: &String| match scope {
            UsageScope::Services => refs::resolve_service(view, reference).map(|service| service.id.to_string()),
            UsageScope::Nodes => refs::resolve_node(view, reference).map(|node| node.id.to_string()),
        };
        Ok(Self { scope, ids: request.refs.iter().map(resolve_id).collect::<Result<_, _>>()? })
    }

    fn sum_usage_by_scope(&self, view: &View, reports: &UsageByNode) -> Vec<UsageSum> {
        let mut usage_totals: Vec<UsageSum> = match self.scope {
            UsageScope::Services => {
                let services = view.services().values().filter(|listed_service| {
                    !listed_service.pending_delete && refs::matches_id_filter(&self.ids, &listed_service.id)
                });
                let compute_total =
                    |id: &str, name: &str| sum_usage(view, reports, id, name, view.tasks_of_service(id));
                services.map(|service| compute_total(&service.id, service.name())).collect()
            }
            UsageScope::Nodes => {
                let nodes = view.nodes().values().filter(|node| refs::matches_id_filter(&self.ids, &node.id));
                let compute_total = |node: &Node| UsageSum {
                    memory_limit_bytes: node_memory_bytes(node),
                    ..sum_usage(view, reports, &node.id, node.hostname(), view.tasks_of_node(&node.id))
                };
                nodes.map(|node| compute_total(node)).collect()
            }
        };
        usage_totals.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
        usage_totals
    }
}

fn node_memory_bytes(node: &Node) -> u64 {
    let resources = node.description.as_ref().and_then(|description| description.resources.as_ref());
    resources.map_or(0, |resources| resources.memory_bytes.max(0).unsigned_abs())
}

fn sum_usage<'a>(
    view: &View,
    reports: &UsageByNode,
    object_id: &str,
    name: &str,
    tasks: impl Iterator<Item = &'a Arc<Task>>,
) -> UsageSum {
    let mut usage_total = UsageSum { id: object_id.to_owned(), name: name.to_owned(), ..UsageSum::default() };
    for task in tasks {
        let has_ended = matches!(task.state(), TaskState::Complete | TaskState::Failed | TaskState::Rejected);
        usage_total.restarts += u64::from(has_ended && task.job_iteration.is_none());
        let node = view.nodes().get(&task.node_id).filter(|node| !node.is_down());
        let Some(node) = node.filter(|_| task.state() == TaskState::Running) else { continue };
        usage_total.running += 1;
        let limit = task.spec.resources.limits.memory_bytes.max(0).unsigned_abs();
        usage_total.memory_limit_bytes +=
            if limit == 0 { node_memory_bytes(node) } else { limit.min(node_memory_bytes(node)) };
        let Some(usage) = reports.get(&task.node_id).and_then(|node_usage| node_usage.get(&task.id)) else { continue };
        usage_total.measured += 1;
        usage_total.nano_cpus += usage.nano_cpus;
        usage_total.memory_bytes += usage.memory_bytes;
        usage_total.received_bytes += usage.received_bytes;
        usage_total.sent_bytes += usage.sent_bytes;
        usage_total.read_bytes += usage.read_bytes;
        usage_total.written_bytes += usage.written_bytes;
    }
    usage_total
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::TaskUsage;
    use skep_cluster_model::{NodeDescription, NodeState, NodeStatus, Resources, Service, TaskStatus};
    use skep_cluster_store::testing::MemoryStore;
    use skep_cluster_store::{Store, create};
    use skep_common::ErrorKind;

    use super::super::tests::control;
    use super::*;

    fn node(id: &str, state: NodeState) -> Node {
        let resources = Some(Resources { memory_bytes: 100, ..Resources::default() });
        let description = Some(NodeDescription { hostname: format!("host-{id}"), resources, ..Default::default() });
        Node { id: id.into(), description, status: NodeStatus { state, ..NodeStatus::default() }, ..Node::default() }
    }

    fn task(id: &str, node: &str, state: TaskState, limit: i64) -> Task {
        let status = TaskStatus { state, ..TaskStatus::default() };
        let mut task = Task { id: id.into(), node_id: node.into(), service_id: "s".into(), status, ..Task::default() };
        task.spec.resources.limits.memory_bytes = limit;
        task
    }

    #[tokio::test]
    async fn task_usage_is_summed_by_service_and_by_node() {
        let store = MemoryStore::new();
        let tasks = [
            task("a", "n1", TaskState::Running, 30),
            task("b", "n2", TaskState::Running, 0),
            task("c", "n2", TaskState::Failed, 0),
            task("lost", "n3", TaskState::Running, 0),
        ];
        let nodes = [("n1", NodeState::Ready), ("n2", NodeState::Ready), ("n3", NodeState::Down)];
        let nodes = nodes.into_iter().map(|(id, state)| create(node(id, state)));
        let service = create(Service { id: "s".into(), ..Service::default() });
        store.propose(nodes.chain([service]).chain(tasks.map(create)).collect()).await.unwrap();
        let usage = |id: &str| TaskUsage { task_id: id.into(), nano_cpus: 5, memory_bytes: 7, ..TaskUsage::default() };
        let reports = UsageByNode::from([("n1".into(), [("a".into(), usage("a"))].into())]);
        let sums = |scope, ids: &[&str]| {
            let usage_filter = UsageFilter { scope, ids: ids.iter().map(|id| (*id).to_owned()).collect() };
            let reports = usage_filter.sum_usage_by_scope(&store.view(), &reports).into_iter();
            let part = |sum: UsageSum| {
                (sum.id, [sum.running, sum.measured, sum.memory_bytes, sum.memory_limit_bytes, sum.restarts])
            };
            reports.map(part).collect::<Vec<_>>()
        };
        assert_eq!(sums(UsageScope::Services, &[]), [("s".to_owned(), [2, 1, 7, 130, 1])]);
        let nodes = [("n1", [1, 1, 7, 100, 0]), ("n2", [1, 0, 0, 100, 1]), ("n3", [0, 0, 0, 100, 0])];
        let nodes = nodes.map(|(id, numbers)| (id.to_owned(), numbers));
        assert_eq!(sums(UsageScope::Nodes, &[]), nodes);
        assert_eq!(sums(UsageScope::Nodes, &["n2"]), nodes[1..2]);
    }

    #[tokio::test]
    async fn usage_subscription_lasts_only_while_a_client_watches() {
        let (control, _) = control().await;
        let subscribers = control.usage_hub.watch_subscriber_count();
        let mut responses = control.watch_usage(WatchUsageRequest::default()).await.unwrap();
        let names = responses.next().await.unwrap().unwrap().sums.into_iter().map(|sum| sum.name).collect::<Vec<_>>();
        assert_eq!((names, *subscribers.borrow()), (vec!["old".into(), "published".into(), "web".into()], 1));
        drop(responses);
        control.streams.wait_or_abort_all().await;
        assert_eq!(*subscribers.borrow(), 0);
        let unknown = WatchUsageRequest { refs: vec!["nobody".into()], ..WatchUsageRequest::default() };
        assert_eq!(control.watch_usage(unknown).await.err().map(|error| error.kind()), Some(ErrorKind::NotFound));
    }
}
