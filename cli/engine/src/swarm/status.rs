//! The swarm's problems: `skep status`.

use std::collections::BTreeMap;
use std::future::ready;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use skep_cluster_api::GetStatusRequest;
pub use skep_cluster_api::{GetStatusResponse, Problem, ServiceSummary};
use skep_cluster_manager::status::problems::{merge, no_leader};
pub use skep_cluster_model::problem_kind::Kind;
use skep_common::human::ellipsis;
use tokio::time::timeout;

use crate::ErrorKind;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::swarm::services::logs::{FoundLog, LogTarget, SearchLogs, ServiceLog};

/// How long [`Engine::list_problems`] keeps polling while no problem matches the filter and the leader still has checks pending.
const PENDING_TIMEOUT: Duration = Duration::from_secs(12);
const PENDING_INTERVAL: Duration = Duration::from_millis(250);

/// How many problems are shown with their log, how much of it, and how long that may take.
const LOGS_MAX: usize = 20;
const LOG_LINES: u64 = 5;
const LOG_LINE_CHARS_MAX: usize = 300;
const LOG_TIMEOUT: Duration = Duration::from_secs(2);

/// Which problems to list. A problem must match one value of each list that is not empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProblemFilter {
    /// The kinds of swarm problems that this filter matches.
    pub kinds: Vec<Kind>,
    /// Names of stacks.
    pub stacks: Vec<String>,
    /// Names or IDs of nodes. A problem that a node has caused matches too.
    pub nodes: Vec<String>,
}

impl Engine {
    /// The swarm's problems; `with_details` adds the state of every service and the report of every node. If there is no leader, the
    /// missing leader is the only problem reported, and `time_ns` is 0.
    ///
    /// # Errors
    /// [`ErrorKind::NotInSwarm`] outside a swarm, [`ErrorKind::NotAManager`] on a worker, [`ErrorKind::Unavailable`] if the agent does not
    /// answer.
    pub async fn swarm_status(&self, with_details: bool) -> Result<GetStatusResponse> {
        let status = self.unmerged_status(with_details).await?;
        Ok(GetStatusResponse { problems: merge(status.problems), ..status })
    }

    async fn unmerged_status(&self, with_details: bool) -> Result<GetStatusResponse> {
        match self.swarm().await?.client().get_status(GetStatusRequest { with_details }).await {
            Err(error) if error.kind() == ErrorKind::NoQuorum => Ok(GetStatusResponse {
                problems: vec![no_leader(&error.to_string())],
                unchecked: vec!["without a leader, nothing else can be checked".to_owned()],
                ..GetStatusResponse::default()
            }),
            status => Ok(status?),
        }
    }

    /// The problems that match `filter`. If there are none, waits a few seconds for reports that are still pending for a new leader, node
    /// or route. A missing leader matches every filter.
    ///
    /// # Errors
    /// As [`Engine::swarm_status`], and [`ErrorKind::NotFound`] for an unknown stack or node.
    pub async fn list_problems(&self, filter: &ProblemFilter) -> Result<GetStatusResponse> {
        let deadline = tokio::time::Instant::now() + PENDING_TIMEOUT;
        loop {
            // A filter also finds a kind that would be merged into another.
            let mut status = self.unmerged_status(false).await?;
            if status.time_ns != 0 && *filter != ProblemFilter::default() {
                self.filter_problems(&mut status.problems, filter).await?;
            }
            if !status.problems.is_empty() || !status.has_pending_checks || tokio::time::Instant::now() >= deadline {
                return Ok(GetStatusResponse { problems: merge(status.problems), ..status });
            }
            tokio::time::sleep(PENDING_INTERVAL).await;
        }
    }

    /// The last log lines of the tasks that the first problems name, by task ID. A log that does not arrive in time is left out, because
    /// the problem is worth showing without it.
    pub async fn problem_logs(&self, problems: &[Problem]) -> BTreeMap<String, Vec<String>> {
        let search = &SearchLogs { tail: Some(LOG_LINES), ..SearchLogs::default() };
        let read_log = async |task_id: String| {
            let logs = self.swarm().await.ok()?.search_logs(LogTarget::Service(&task_id), search).await.ok()?;
            let to_text = |log: Result<FoundLog>| match log.ok()?.item {
                ServiceLog::Line(it) => {
                    Some(ellipsis(String::from_utf8_lossy(&it.line).trim_end(), LOG_LINE_CHARS_MAX))
                }
                ServiceLog::Notice(_) => None,
            };
            let mut lines: Vec<String> = logs.filter_map(|log| ready(to_text(log))).collect().await;
            lines.dedup();
            Some((task_id, lines))
        };
        let task_ids = problems.iter().map(|problem| problem.task_id.clone()).filter(|id| !id.is_empty());
        let logs = join_all(task_ids.take(LOGS_MAX).map(|id| timeout(LOG_TIMEOUT, read_log(id)))).await;
        logs.into_iter().flatten().flatten().collect()
    }

    async fn filter_problems(&self, problems: &mut Vec<Problem>, filter: &ProblemFilter) -> Result<()> {
        let swarm = self.swarm().await?;
        let mut nodes = Vec::new();
        for name in &filter.nodes {
            nodes.push(swarm.node(name).await?.id);
        }
        // Check that the stack exists, so that a misspelt name is not reported as a healthy stack.
        for name in filter.stacks.iter().filter(|name| name.is_empty() || problems.iter().all(|it| it.stack != **name))
        {
            if swarm.list_stacks().await?.iter().all(|stack| stack.name != *name) {
                return Err(Error::not_found(format!("no such stack: {name}: see `skep stack ls`")));
            }
        }
        problems.retain(|problem| {
            (filter.kinds.is_empty() || filter.kinds.iter().any(|kind| kind.name() == problem.kind))
                && (filter.stacks.is_empty() || filter.stacks.contains(&problem.stack))
                && (nodes.is_empty() || nodes.contains(&problem.node_id) || nodes.contains(&problem.caused_by_node))
        });
        Ok(())
    }
}
