//! Handlers that list, inspect, create, remove and prune volumes.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::Deserialize;
use skep_engine::docker::volume::{CreateRequest, List, Volume};
use skep_engine::host::volumes::{PruneVolumes, PrunedVolumes};
use skep_engine::{Error, ErrorKind};

use crate::Node;
use crate::failure::{Failure, Result};
use crate::query::{FiltersParam, Flag, OptionalBody, Query};
use crate::transfer::run_for_request;
use crate::version::Version;

pub(crate) fn routes() -> Router<Node> {
    Router::new()
        .route("/volumes", get(list_volumes))
        .route("/volumes/{name}", get(inspect_volume).put(reject_volume_update).delete(remove_volume))
        .route("/volumes/create", post(create_volume))
        .route("/volumes/prune", post(prune_volumes))
}

async fn list_volumes(State(node): State<Node>, FiltersParam(filters): FiltersParam) -> Result<Json<List>> {
    run_for_request(move || node.engine.list_volumes(&filters)).await.map(Json)
}

async fn inspect_volume(State(node): State<Node>, Path(name): Path<String>) -> Result<Json<Volume>> {
    run_for_request(move || node.engine.inspect_volume(&name)).await.map(Json)
}

async fn create_volume(
    State(node): State<Node>,
    OptionalBody(request): OptionalBody<CreateRequest>,
) -> Result<(StatusCode, Json<Volume>)> {
    let volume = run_for_request(move || node.engine.create_volume(&request)).await?;
    Ok((StatusCode::CREATED, Json(volume)))
}

/// Docker supports updates only for cluster volumes.
async fn reject_volume_update(Path(name): Path<String>) -> Failure {
    let message = format!(
        "volume {name} cannot be updated: skep does not support Container Storage Interface (CSI) \
                         volumes"
    );
    Error::new(ErrorKind::NotSupported, message).into()
}

#[derive(Deserialize)]
struct RemoveParams {
    #[serde(default)]
    force: Flag,
}

async fn remove_volume(
    State(node): State<Node>,
    Path(name): Path<String>,
    Query(params): Query<RemoveParams>,
) -> Result<StatusCode> {
    run_for_request(move || node.engine.remove_volume(&name, params.force.0)).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn prune_volumes(
    State(node): State<Node>,
    version: Version,
    FiltersParam(mut filters): FiltersParam,
) -> Result<Json<PrunedVolumes>> {
    // Before API 1.42, named volumes were pruned too.
    if version < Version(42) {
        filters.set("all", "true");
    }
    run_for_request(move || node.engine.prune_volumes(&PruneVolumes { filters })).await.map(Json)
}
