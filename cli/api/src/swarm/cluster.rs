//! Handlers for `/swarm`: init, join, leave, inspect, update and unlock.

use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::Deserialize;
use serde_json::{Value, json};
use skep_engine::docker::swarm::{InitRequest, JoinRequest, Swarm, SwarmSpec};
use skep_engine::swarm::membership::connectivity::JOIN_CHECK_TIMEOUT;
use skep_engine::swarm::settings::Rotations;
use skep_engine::{Error, ErrorKind};

use super::ObjectVersionParam;
use crate::Node;
use crate::failure::{Failure, Result};
use crate::query::{Body, Flag, Query};
use crate::version::Version;

pub(super) fn routes() -> Router<Node> {
    Router::new()
        .route("/swarm", get(inspect_swarm))
        .route("/swarm/init", post(init_swarm))
        .route("/swarm/join", post(join_swarm))
        .route("/swarm/leave", post(leave_swarm))
        .route("/swarm/update", post(update_swarm))
        .route("/swarm/unlockkey", get(get_unlock_key))
        .route("/swarm/unlock", post(unlock_swarm))
}

async fn inspect_swarm(State(node): State<Node>) -> Result<Json<Swarm>> {
    Ok(Json(node.engine.swarm().await?.inspect().await?))
}

/// Responds with this node's ID.
async fn init_swarm(
    State(node): State<Node>,
    version: Version,
    Body(mut request): Body<InitRequest>,
) -> Result<Json<String>> {
    if version < Version(39) {
        (request.default_addr_pool, request.subnet_size) = (None, 0);
    }
    if version < Version(40) {
        request.data_path_port = 0;
    }
    let new_swarm = node.engine.swarm_init(&request, &node.program).await.map_err(conflict_as_unavailable)?;
    Ok(Json(new_swarm.node_id))
}

/// Query parameters of `POST /swarm/join`. They are a skep extension.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct JoinParams {
    no_check: Flag,
}

async fn join_swarm(
    State(node): State<Node>,
    Query(params): Query<JoinParams>,
    Body(request): Body<JoinRequest>,
) -> Result<()> {
    let timeout = (!params.no_check.0).then_some(JOIN_CHECK_TIMEOUT);
    let join_result = node.engine.swarm_join(&request, &node.program, timeout).await;
    for warning in join_result.map_err(conflict_as_unavailable)?.warnings {
        // The warning is only logged, because clients expect no response body.
        tracing::warn!(problem = warning.problem, remedy = warning.remedy, "this node has joined a swarm");
    }
    Ok(())
}

#[derive(Deserialize)]
struct LeaveParams {
    #[serde(default)]
    force: Flag,
}

async fn leave_swarm(State(node): State<Node>, Query(params): Query<LeaveParams>) -> Result<()> {
    if let Some(warning) =
        node.engine.swarm_leave(params.force.0, &node.program).await.map_err(conflict_as_unavailable)?
    {
        // The warning is only logged, because clients expect no response body.
        tracing::warn!(warning, "this node has left the swarm");
    }
    Ok(())
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct UpdateParams {
    version: ObjectVersionParam,
    rotate_worker_token: Flag,
    rotate_manager_token: Flag,
    rotate_manager_unlock_key: Flag,
}

async fn update_swarm(
    State(node): State<Node>,
    Query(params): Query<UpdateParams>,
    Body(spec): Body<SwarmSpec>,
) -> Result<()> {
    let requested_rotations = Rotations {
        worker_token: params.rotate_worker_token.0,
        manager_token: params.rotate_manager_token.0,
        unlock_key: params.rotate_manager_unlock_key.0,
    };
    let version = params.version.parse_object_version("swarm")?;
    Ok(node.engine.swarm().await?.replace_spec(version, &spec, requested_rotations).await?)
}

async fn get_unlock_key(State(node): State<Node>) -> Result<Json<Value>> {
    let key = node.engine.swarm().await?.own_unlock_key().await?;
    Ok(Json(json!({ "UnlockKey": key.unwrap_or_default() })))
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct UnlockRequest {
    #[serde(default)]
    unlock_key: String,
}

async fn unlock_swarm(State(node): State<Node>, Body(request): Body<UnlockRequest>) -> Result<()> {
    Ok(node.engine.unlock_swarm(&request.unlock_key, &node.program).await?)
}

/// Docker returns 503 for an operation that the node's swarm state does not allow.
fn conflict_as_unavailable(error: Error) -> Failure {
    match error.kind() {
        ErrorKind::Conflict => Failure::from(error).with_status(StatusCode::SERVICE_UNAVAILABLE),
        _ => error.into(),
    }
}
