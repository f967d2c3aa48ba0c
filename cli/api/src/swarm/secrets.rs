//! Handlers for `/secrets` and `/configs`, which share one implementation.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use serde::Deserialize;
use serde_json::{Value, json};
use skep_engine::docker::blob::{Blob, BlobSpec};
use skep_engine::swarm::blobs::{BlobKind, ListBlobs};

use super::{ObjectVersionParam, conflict_as_bad_request};
use crate::Node;
use crate::failure::{Failure, Result};
use crate::query::{Body, FiltersParam, Query};
use crate::version::Version;

pub(super) fn routes() -> Router<Node> {
    routes_for_kind(BlobKind::Secret, "/secrets").merge(routes_for_kind(BlobKind::Config, "/configs"))
}

fn routes_for_kind(kind: BlobKind, base_path: &str) -> Router<Node> {
    Router::new()
        .route(base_path, get(list_secrets_or_configs))
        .route(&format!("{base_path}/create"), post(create_secret_or_config))
        .route(&format!("{base_path}/{{id}}"), get(inspect_secret_or_config).delete(remove_secret_or_config))
        .route(&format!("{base_path}/{{id}}/update"), post(update_blob))
        .route_layer(Extension(kind))
}

async fn list_secrets_or_configs(
    State(node): State<Node>,
    Extension(kind): Extension<BlobKind>,
    FiltersParam(filters): FiltersParam,
) -> Result<Json<Vec<Blob>>> {
    Ok(Json(node.engine.swarm().await?.list_blobs(kind, &ListBlobs { filters }).await?))
}

async fn create_secret_or_config(
    State(node): State<Node>,
    Extension(kind): Extension<BlobKind>,
    version: Version,
    Body(spec): Body<BlobSpec>,
) -> Result<(StatusCode, Json<Value>)> {
    if version < Version(37) && spec.templating.is_some() {
        let message = format!("{kind} templating is not supported on the specified API version: {version}");
        return Err(Failure::bad_request(message));
    }
    let id = node.engine.swarm().await?.create_blob(kind, &spec).await?;
    Ok((StatusCode::CREATED, Json(json!({ "ID": id }))))
}

async fn inspect_secret_or_config(
    State(node): State<Node>,
    Extension(kind): Extension<BlobKind>,
    Path(id): Path<String>,
) -> Result<Json<Blob>> {
    Ok(Json(node.engine.swarm().await?.get_secret_or_config(kind, &id).await?))
}

#[derive(Deserialize)]
struct UpdateParams {
    #[serde(default)]
    version: ObjectVersionParam,
}

/// Updates a secret or config. Docker updates only its labels. skep also updates the content, because a client that redeploys a stack sends
/// both.
async fn update_blob(
    State(node): State<Node>,
    Extension(kind): Extension<BlobKind>,
    Path(id): Path<String>,
    Query(params): Query<UpdateParams>,
    Body(spec): Body<BlobSpec>,
) -> Result<()> {
    let version = params.version.parse_object_version(&kind.to_string())?;
    node.engine
        .swarm()
        .await?
        .update_secret_or_config_spec(kind, &id, version, &spec)
        .await
        .map_err(conflict_as_bad_request)?;
    Ok(())
}

async fn remove_secret_or_config(
    State(node): State<Node>,
    Extension(kind): Extension<BlobKind>,
    Path(id): Path<String>,
) -> Result<StatusCode> {
    node.engine.swarm().await?.remove_blob(kind, &id).await.map_err(conflict_as_bad_request)?;
    Ok(StatusCode::NO_CONTENT)
}
