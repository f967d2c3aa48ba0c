//! Handlers that list, inspect, update and remove swarm nodes.

use axum::extract::{Path, State};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::Deserialize;
use skep_engine::docker::node::{self as docker, NodeSpec};
use skep_engine::swarm::nodes::ListNodes;

use super::{ObjectVersionParam, conflict_as_bad_request};
use crate::Node;
use crate::failure::Result;
use crate::query::{Body, FiltersParam, Flag, Query};

pub(super) fn routes() -> Router<Node> {
    Router::new()
        .route("/nodes", get(list_nodes))
        .route("/nodes/{id}", get(inspect_node).delete(remove_node))
        .route("/nodes/{id}/update", post(update_node))
}

async fn list_nodes(State(node): State<Node>, FiltersParam(filters): FiltersParam) -> Result<Json<Vec<docker::Node>>> {
    Ok(Json(node.engine.swarm().await?.list_nodes(&ListNodes { filters }).await?))
}

async fn inspect_node(State(node): State<Node>, Path(id): Path<String>) -> Result<Json<docker::Node>> {
    Ok(Json(node.engine.swarm().await?.node(&id).await?))
}

#[derive(Deserialize)]
struct UpdateParams {
    #[serde(default)]
    version: ObjectVersionParam,
}

async fn update_node(
    State(node): State<Node>,
    Path(id): Path<String>,
    Query(params): Query<UpdateParams>,
    Body(spec): Body<NodeSpec>,
) -> Result<()> {
    let version = params.version.parse_object_version("node")?;
    node.engine.swarm().await?.update_node(&id, version, &spec).await.map_err(conflict_as_bad_request)
}

#[derive(Deserialize)]
struct RemoveParams {
    #[serde(default)]
    force: Flag,
}

async fn remove_node(
    State(node): State<Node>,
    Path(id): Path<String>,
    Query(params): Query<RemoveParams>,
) -> Result<()> {
    node.engine.swarm().await?.remove_node(&id, params.force.0).await.map_err(conflict_as_bad_request)
}
