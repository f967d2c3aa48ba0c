//! Handlers that list and inspect swarm tasks.

use axum::extract::{Path, State};
use axum::routing::get;
use axum::{Json, Router};
use skep_engine::docker::task::Task;

use super::logs;
use crate::Node;
use crate::failure::Result;
use crate::query::FiltersParam;

pub(super) fn routes() -> Router<Node> {
    Router::new()
        .route("/tasks", get(list_tasks))
        .route("/tasks/{id}", get(inspect_task))
        .route("/tasks/{id}/logs", get(logs::stream_task_logs))
}

async fn list_tasks(State(node): State<Node>, FiltersParam(filters): FiltersParam) -> Result<Json<Vec<Task>>> {
    Ok(Json(node.engine.swarm().await?.tasks(filters).await?))
}

async fn inspect_task(State(node): State<Node>, Path(id): Path<String>) -> Result<Json<Task>> {
    Ok(Json(node.engine.swarm().await?.task(&id).await?))
}
