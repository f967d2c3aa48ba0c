//! Routes that modify the swarm, enabled by `skep dashboard --allow-changes`.

use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::Deserialize;
use serde_json::{Value, json};
use skep_engine::nodes::NodeChange;
use skep_engine::services::Step;
use skep_engine::services::edit::Edit;
use skep_engine::services::image::Pinning;
use skep_engine::swarm::Swarm;
use skep_engine::{Engine, Error, ErrorKind};
use skep_image::PullOptions;
use tokio::runtime::Handle;

use crate::failure::Result;
use crate::{AppState, shell};

const READ_ONLY_MESSAGE: &str = "this dashboard is read-only: start it with --allow-changes to change the swarm";

pub(crate) fn routes(may_change: bool) -> Router<AppState> {
    Router::new()
        .route("/services/{id}/scale", post(scale_service))
        .route("/services/{id}/step", post(apply_service_update_step))
        .route("/services/{id}/restart", post(restart_service))
        .route("/nodes/{id}/availability", post(set_node_availability))
        .route("/tasks/{id}/shell", get(shell::open_task_shell))
        .route_layer(from_fn_with_state(may_change, require_allow_changes))
}

async fn require_allow_changes(State(may_change): State<bool>, request: Request, next: Next) -> Response {
    match may_change {
        true => next.run(request).await,
        false => (StatusCode::FORBIDDEN, Json(json!({ "message": READ_ONLY_MESSAGE }))).into_response(),
    }
}

#[derive(Deserialize)]
struct ScaleRequest {
    replicas: u64,
}

async fn scale_service(
    State(state): State<AppState>,
    Path(id): Path<String>,
    Json(request): Json<ScaleRequest>,
) -> Result<()> {
    run_service_edit(state.engine, async move |swarm| swarm.scale_service(&id, request.replicas).await.map(drop)).await
}

async fn restart_service(State(state): State<AppState>, Path(id): Path<String>) -> Result<()> {
    let service_edit = Edit { force: true, ..Edit::default() };
    run_service_edit(state.engine, async move |swarm| {
        swarm.edit_service(&id, &service_edit, || Ok(PullOptions::default()), Pinning::default()).await.map(drop)
    })
    .await
}

/// Runs a service edit on a blocking thread, because its future is not `Send`.
async fn run_service_edit(
    engine: Engine,
    edit_service: impl AsyncFnOnce(Swarm) -> skep_engine::Result<()> + Send + 'static,
) -> Result<()> {
    let runtime = Handle::current();
    let edit_task =
        skep_engine::spawn_blocking(move || runtime.block_on(async { edit_service(engine.swarm().await?).await }));
    Ok(edit_task
        .await
        .unwrap_or_else(|_| Err(Error::new(ErrorKind::Internal, "the service update did not complete")))?)
}

#[derive(Deserialize)]
struct StepRequest {
    step: Step,
}

async fn apply_service_update_step(
    State(state): State<AppState>,
    Path(id): Path<String>,
    Json(request): Json<StepRequest>,
) -> Result<Json<Value>> {
    let step_outcome = state.engine.swarm().await?.step_service(&id, request.step).await?;
    Ok(Json(json!({ "warnings": step_outcome.warnings })))
}

#[derive(Deserialize)]
struct AvailabilityRequest {
    availability: String,
}

async fn set_node_availability(
    State(state): State<AppState>,
    Path(id): Path<String>,
    Json(request): Json<AvailabilityRequest>,
) -> Result<()> {
    let node_change = NodeChange { availability: Some(request.availability), ..NodeChange::default() };
    node_change.check()?;
    Ok(state.engine.swarm().await?.change_node(&id, &node_change).await?)
}
