//! Handlers for `/networks`, covering both local and swarm networks.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::Deserialize;
use serde_json::{Value, json};
use skep_engine::docker::network::{ConnectRequest, CreateRequest, DisconnectRequest, Network};
use skep_engine::host::networks::{ListNetworks, PruneNetworks, is_builtin, status};
use skep_engine::{Error, ErrorKind};

use crate::Node;
use crate::failure::{Failure, Result};
use crate::query::{Body, FiltersParam, Flag, Query};
use crate::response::to_json_value;
use crate::version::Version;

pub(crate) fn routes() -> Router<Node> {
    Router::new()
        .route("/networks", get(list_networks))
        .route("/networks/", get(list_networks))
        .route("/networks/{id}", get(inspect_network).delete(remove_network))
        .route("/networks/create", post(create_network))
        .route("/networks/prune", post(prune_networks))
        .route("/networks/{id}/connect", post(connect_container))
        .route("/networks/{id}/disconnect", post(disconnect_container))
}

async fn list_networks(
    State(node): State<Node>,
    version: Version,
    FiltersParam(filters): FiltersParam,
) -> Result<Json<Vec<Network>>> {
    let listed_networks = node.engine.list_networks(&ListNetworks { filters }).await?;
    if let Some(error) = &listed_networks.missing {
        tracing::warn!(%error, "cannot list swarm networks; listing local networks only");
    }
    let mut networks = listed_networks.networks;
    if version < Version(28) {
        for network in &mut networks {
            // If the network has been removed since it was listed, return its list entry unchanged.
            if let Ok(inspected_network) = node.engine.inspect_network(&network.id).await {
                *network = inspected_network;
            }
        }
    }
    Ok(Json(networks))
}

#[derive(Deserialize)]
struct InspectParams {
    #[serde(default)]
    verbose: Flag,
    scope: Option<String>,
}

async fn inspect_network(
    State(node): State<Node>,
    version: Version,
    Path(id): Path<String>,
    Query(params): Query<InspectParams>,
) -> Result<Json<Value>> {
    let mut network = node.engine.inspect_network(&id).await?;
    // Docker's client looks up a service's networks in the swarm scope. The swarm refers to built-in networks by name.
    if params.scope.as_deref() == Some("swarm") && is_builtin(&network) {
        network = Network { id: network.name.clone(), scope: "swarm".to_owned(), ..network };
    }
    if params.scope.is_some_and(|scope| !scope.is_empty() && scope != network.scope) {
        return Err(Failure::new(StatusCode::NOT_FOUND, format!("network {id} not found")));
    }
    if params.verbose.0 && network.scope == "swarm" {
        node.engine.add_services(&mut network).await?;
    }
    let mut response = to_json_value(&network);
    // `Status` is omitted for swarm networks, where this node knows only its own containers.
    if version >= Version(52) && network.scope == "local" {
        response["Status"] = to_json_value(&status(&network));
    }
    Ok(Json(response))
}

async fn create_network(
    State(node): State<Node>,
    version: Version,
    Body(mut request): Body<CreateRequest>,
) -> Result<(StatusCode, Json<Value>)> {
    if version < Version(48) {
        request.enable_ipv4 = None;
    }
    let id = node.engine.create_network(&request).await?;
    Ok((StatusCode::CREATED, Json(json!({ "Id": id, "Warning": "" }))))
}

async fn connect_container(
    State(node): State<Node>,
    Path(id): Path<String>,
    Body(request): Body<ConnectRequest>,
) -> Result<()> {
    node.engine.connect_network(&id, &request).await.map_err(conflict_as_forbidden)
}

async fn disconnect_container(
    State(node): State<Node>,
    Path(id): Path<String>,
    Body(request): Body<DisconnectRequest>,
) -> Result<()> {
    node.engine.disconnect_network(&id, &request).await.map_err(conflict_as_forbidden)
}

async fn remove_network(State(node): State<Node>, Path(id): Path<String>) -> Result<StatusCode> {
    node.engine.remove_network(&id).await.map_err(conflict_as_forbidden)?;
    Ok(StatusCode::NO_CONTENT)
}

async fn prune_networks(State(node): State<Node>, FiltersParam(filters): FiltersParam) -> Result<Json<Value>> {
    let prune_report = node.engine.prune_networks(&PruneNetworks { filters }).await?;
    if let Some(error) = &prune_report.missing {
        tracing::warn!(%error, "cannot prune swarm networks");
    }
    Ok(Json(json!({ "NetworksDeleted": prune_report.networks_deleted })))
}

/// Docker returns 403, not 409, for a conflict with a network's endpoints.
fn conflict_as_forbidden(error: Error) -> Failure {
    match error.kind() {
        ErrorKind::Conflict | ErrorKind::InUse => Failure::from(error).with_status(StatusCode::FORBIDDEN),
        _ => error.into(),
    }
}
