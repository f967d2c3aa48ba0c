//! Streams the resource usage of tasks, summed by service or by node. Nodes measure only while a client is watching.

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use serde::{Deserialize, Serialize};
use skep_cluster_api::{UsageScope, UsageSum, WatchUsageRequest, WatchUsageResponse};
use skep_cluster_transport::client::{Answers, Client};

use crate::client::Swarm;
use crate::error::Result;
use crate::reconnect::retry_request;

/// How task usage is grouped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UsageOf {
    /// Sum the task usage for each service.
    Services,
    /// Sum the task usage for each node.
    Nodes,
}

/// The combined resource usage of a service's or a node's tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct TasksUsage {
    /// The service or node ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The service's name, or the node's host name.
    pub name: String,
    /// The number of running tasks.
    pub running: u64,
    /// The number of tasks that have measurements. A node takes two seconds to report a measurement.
    pub measured: u64,
    /// CPU usage, in billionths of a CPU.
    pub nano_cpus: u64,
    /// Memory that cannot be reclaimed.
    pub memory_bytes: u64,
    /// Memory that the node has, or that the service's tasks may use.
    pub memory_limit_bytes: u64,
    /// Network bytes received since the containers started.
    pub received_bytes: u64,
    /// Network bytes sent.
    pub sent_bytes: u64,
    /// Bytes read from disk.
    pub read_bytes: u64,
    /// Bytes written to disk.
    pub written_bytes: u64,
    /// The number of tasks in the managers' task history that exited on their own.
    pub restarts: u64,
}

impl From<UsageSum> for TasksUsage {
    fn from(usage_sum: UsageSum) -> Self {
        Self {
            id: usage_sum.id,
            name: usage_sum.name,
            running: usage_sum.running,
            measured: usage_sum.measured,
            nano_cpus: usage_sum.nano_cpus,
            memory_bytes: usage_sum.memory_bytes,
            memory_limit_bytes: usage_sum.memory_limit_bytes,
            received_bytes: usage_sum.received_bytes,
            sent_bytes: usage_sum.sent_bytes,
            read_bytes: usage_sum.read_bytes,
            written_bytes: usage_sum.written_bytes,
            restarts: usage_sum.restarts,
        }
    }
}

/// One sample per second, sorted by name. Dropping the stream stops the measurements.
pub type Usages = BoxStream<'static, Result<Vec<TasksUsage>>>;

impl Swarm {
    /// Streams the task usage of these services or nodes (all, if none is named; `self` is this node).
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] for an unknown service or node, [`crate::ErrorKind::NotAManager`] if this node is not a manager.
    pub async fn watch_usage(&self, group_by: UsageOf, names: &[String]) -> Result<Usages> {
        let (scope, object_refs) = match group_by {
            UsageOf::Services => (UsageScope::Services, names.to_vec()),
            UsageOf::Nodes => (UsageScope::Nodes, self.resolve_self_node_names(names).await?),
        };
        let request = WatchUsageRequest { scope: scope.into(), refs: object_refs };
        let responses = self.client().watch_usage(request.clone()).await?;
        let usage_stream = UsageStream { client: self.client().clone(), request, responses };
        Ok(stream::try_unfold(usage_stream, UsageStream::next_usage_sample).boxed())
    }
}

struct UsageStream {
    client: Client,
    /// The watch request, which is sent again to the new leader after a leader change.
    request: WatchUsageRequest,
    responses: Answers<WatchUsageResponse>,
}

impl UsageStream {
    async fn next_usage_sample(mut self) -> Result<Option<(Vec<TasksUsage>, Self)>> {
        loop {
            match self.responses.next().await {
                Some(Ok(response)) => {
                    return Ok(Some((response.sums.into_iter().map(TasksUsage::from).collect(), self)));
                }
                Some(Err(error)) if error.is_retryable() => {
                    self.responses = retry_request(error, || self.client.watch_usage(self.request.clone())).await?;
                }
                Some(Err(error)) => return Err(error.into()),
                None => return Ok(None),
            }
        }
    }
}
