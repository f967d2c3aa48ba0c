//! The swarm's problems: `skep status`.

use std::time::Duration;

use skep_cluster::api::GetStatusRequest;
pub use skep_cluster::api::{GetStatusResponse, Problem, ServiceSummary};
pub use skep_cluster::problems::Kind;
use skep_cluster::problems::{merge, no_leader};

use crate::ErrorKind;
use crate::engine::Engine;
use crate::error::{Error, Result};

/// How long [`Engine::list_problems`] keeps polling while no problem matches the filter and the leader still has checks pending.
const PENDING_TIMEOUT: Duration = Duration::from_secs(12);
const PENDING_INTERVAL: Duration = Duration::from_millis(250);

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
