//! Volume data for the dashboard. Each browser requests the list of swarm volumes itself, while the server polls the volume operations once
//! for all browsers.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use futures::{Stream, stream};
use serde::Serialize;
use skep_engine::error::chain_of;
use skep_engine::filters::Filters;
use skep_engine::swarm::Swarm;
use skep_engine::swarm::volumes::{Operation, SwarmVolumes};
use tokio::time::sleep;

use crate::AppState;
use crate::failure::Result;

/// How often the leader is polled for volume operations.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A volume move, backup or restore, as sent in `GET /feed`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct OperationLine {
    pub(crate) id: String,
    pub(crate) kind: String,
    pub(crate) volume: String,
    pub(crate) node: String,
    pub(crate) destination: String,
    pub(crate) state: String,
    pub(crate) message: String,
    pub(crate) bytes: u64,
    /// Milliseconds since 1970.
    pub(crate) time: i64,
}

impl From<Operation> for OperationLine {
    fn from(operation: Operation) -> Self {
        let Operation { id, kind, volume, node, destination, state, message, bytes, time, .. } = operation;
        Self { id, kind, volume, node, destination, state, message, bytes, time: time.as_millisecond() }
    }
}

/// `GET /volumes`. Volumes are not part of the `/feed` event stream, because every node has to measure its volumes.
pub(crate) async fn list_volumes(State(state): State<AppState>) -> Result<Json<SwarmVolumes>> {
    Ok(Json(state.engine.swarm().await?.list_all_volumes(&Filters::default()).await?))
}

/// Polls the list of all volume operations. Errors are skipped, because the hub's watch already reports
/// a lost leader.
pub(crate) fn poll_operations(swarm: Swarm) -> impl Stream<Item = Vec<OperationLine>> {
    stream::unfold((swarm, Duration::ZERO), |(swarm, delay)| async move {
        sleep(delay).await;
        loop {
            match swarm.list_volume_operations().await {
                Ok(operations) => {
                    return Some((operations.into_iter().map(OperationLine::from).collect(), (swarm, POLL_INTERVAL)));
                }
                Err(error) => tracing::debug!(error = chain_of(&error), "cannot list the volume operations"),
            }
            sleep(POLL_INTERVAL).await;
        }
    })
}
