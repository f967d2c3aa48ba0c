//! A day of CPU and memory use for nodes and services, and of requests for routes. Each node records its own, and the managers store nothing.
//!
//! ```text
//! sampler → ring (files) → series ── maintenance request ──→ Engine::usage_history
//! ```

mod requests;
mod ring;
mod sampler;
mod series;
#[cfg(test)]
mod tests;

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use serde::Serialize;

pub(crate) use self::requests::record_requests_periodically;
pub(crate) use self::sampler::record_periodically;
use self::series::NodeSeries;
pub(crate) use self::series::{read_local_requests, read_local_series};
use crate::engine::Engine;
use crate::error::{Result, chain_of};
use crate::swarm::maintenance::{Request, await_unless_down};

/// The time between two recorded usage samples, and between two points of the returned history.
const STEP_MS: i64 = 60_000;
const POINT_COUNT: u16 = 24 * 60;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The node, service or route whose history is fetched, by name or ID.
#[derive(Debug, Clone, Copy)]
pub enum HistoryOf<'a> {
    /// The whole machine, including processes outside containers.
    Node(&'a str),
    /// The sum of the service's tasks on all nodes.
    Service(&'a str),
    /// The requests to all proxies for an HTTP route.
    Route(&'a str),
}

/// The CPU and memory use of a node or service over the last 24 hours.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct UsageHistory {
    /// The time of the first data point, in milliseconds since the epoch by the caller's clock. The last data point is the present.
    pub start_ms: i64,
    /// The time between two data points of the usage history, in milliseconds.
    pub step_ms: i64,
    /// The usage points, oldest first; `None` where nothing was measured.
    pub points: Vec<Option<UsagePoint>>,
    /// The nodes that did not respond. Their usage may be missing from any point.
    pub missing_nodes: Vec<MissingNode>,
}

/// CPU and memory usage at one point in time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct UsagePoint {
    /// Mean CPU use over the interval between two points, in billionths of a CPU.
    pub nano_cpus: u64,
    /// Memory that cannot be reclaimed.
    pub memory_bytes: u64,
    /// For a route, its requests per minute.
    pub requests: u64,
    /// For a route, its responses with a 5xx status per minute.
    pub errors: u64,
    /// A node that ran the service has no sample for this time, so the sum may be too low.
    pub is_partial: bool,
}

/// A node that did not respond to the usage history request.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct MissingNode {
    /// The node's ID.
    pub node_id: String,
    /// The node's host name.
    pub hostname: String,
    /// The error message, without the node's name.
    pub error: String,
}

impl Engine {
    /// Fetches a day of CPU and memory use from the nodes.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] for an unknown node or service, [`crate::ErrorKind::NotAManager`] if this node is not a manager. A
    /// node that fails to answer is named in the result instead of causing an error.
    pub async fn usage_history(&self, subject: HistoryOf<'_>) -> Result<UsageHistory> {
        let swarm = &self.swarm().await?;
        let (node, service_id) = match subject {
            HistoryOf::Node(name) => (Some(swarm.node(name).await?), None),
            HistoryOf::Service(name) => (None, Some(swarm.service(name).await?.id)),
            HistoryOf::Route(_) => (None, None),
        };
        let (end_instant, end_ms) = (Instant::now(), Timestamp::now().as_millisecond());
        let (total_usage, service_id) = (&Mutex::new(Sum::new()), &service_id);
        let fetch_node_series = move |node_id: String| async move {
            // Send an age instead of a timestamp, so that clock skew between nodes does not matter.
            let end_age_ms = u32::try_from(end_instant.elapsed().as_millis()).unwrap_or(u32::MAX);
            let request = match subject {
                HistoryOf::Route(route) => Request::RouteHistory { route: route.to_owned(), end_age_ms },
                _ => Request::UsageHistory { service_id: service_id.clone(), end_age_ms },
            };
            let series = swarm.call_node::<NodeSeries>(node_id, &request, RESPONSE_TIMEOUT).await;
            series.map(|series| total_usage.lock().unwrap_or_else(PoisonError::into_inner).add(subject, &series))
        };
        let responses = match node {
            Some(node) => {
                let response = fetch_node_series(node.id.clone());
                vec![await_unless_down(node, response).await]
            }
            // Tasks that the managers have forgotten may have run on any node.
            None => swarm.for_each_node(fetch_node_series).await?,
        };
        let missing_nodes = responses.into_iter().filter_map(|response| {
            let error = chain_of(&response.result.err()?);
            Some(MissingNode { node_id: response.node_id, hostname: response.hostname, error })
        });
        let usage_points = total_usage.lock().unwrap_or_else(PoisonError::into_inner).points();
        let start_ms = end_ms - i64::from(POINT_COUNT - 1) * STEP_MS;
        Ok(UsageHistory { start_ms, step_ms: STEP_MS, points: usage_points, missing_nodes: missing_nodes.collect() })
    }
}

/// The usage summed over all nodes at each point in time, and whether any node measured that point.
struct Sum(Vec<(UsagePoint, bool)>);

impl Sum {
    fn new() -> Self {
        Self(vec![Default::default(); POINT_COUNT.into()])
    }

    fn add(&mut self, subject: HistoryOf<'_>, series: &NodeSeries) {
        for (point_index, usage) in series {
            let Some((point, is_measured)) = self.0.get_mut(usize::from(*point_index)) else { continue };
            let (first, second) = usage.unwrap_or_default();
            if let HistoryOf::Route(_) = subject {
                point.requests = point.requests.saturating_add(first);
                point.errors = point.errors.saturating_add(second);
            } else {
                point.nano_cpus = point.nano_cpus.saturating_add(first.saturating_mul(1_000_000));
                point.memory_bytes = point.memory_bytes.saturating_add(second.saturating_mul(1024));
            }
            point.is_partial |= usage.is_none();
            *is_measured |= usage.is_some();
        }
    }

    fn points(&self) -> Vec<Option<UsagePoint>> {
        self.0.iter().map(|(usage_point, is_measured)| is_measured.then_some(*usage_point)).collect()
    }
}
