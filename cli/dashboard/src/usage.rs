//! A day of CPU usage, memory usage and requests, for the charts.

use axum::Json;
use axum::extract::{Path, State};
use skep_engine::swarm::usage_history::{HistoryOf, UsageHistory};

use crate::AppState;
use crate::failure::Result;

/// `GET /services/ID/usage`
pub(crate) async fn get_service_usage(
    State(state): State<AppState>,
    Path(id): Path<String>,
) -> Result<Json<UsageHistory>> {
    Ok(Json(state.engine.usage_history(HistoryOf::Service(&id)).await?))
}

/// `GET /nodes/ID/usage`
pub(crate) async fn get_node_usage(
    State(state): State<AppState>,
    Path(id): Path<String>,
) -> Result<Json<UsageHistory>> {
    Ok(Json(state.engine.usage_history(HistoryOf::Node(&id)).await?))
}

/// `GET /routes/NAME/usage`
pub(crate) async fn get_route_usage(
    State(state): State<AppState>,
    Path(name): Path<String>,
) -> Result<Json<UsageHistory>> {
    Ok(Json(state.engine.usage_history(HistoryOf::Route(&name)).await?))
}
