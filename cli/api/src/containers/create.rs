//! Handlers that create, update, rename, remove and prune containers.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use skep_engine::docker::create::{CreateRequest, CreateResponse, UpdateRequest};
use skep_engine::host::containers::{CreateContainer, PruneContainers, RemoveContainer, UpdateContainer};
use skep_engine::host::images::{PlatformChoice, PullPolicy};
use skep_engine::{Error, ErrorKind};

use super::api_versions;
use crate::Node;
use crate::failure::{Failure, Result};
use crate::query::{Body, FiltersParam, Flag, Query};
use crate::transfer::run_for_request;
use crate::version::Version;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct CreateParams {
    name: String,
    platform: String,
}

/// `POST /containers/create`
pub(super) async fn create_container(
    State(node): State<Node>,
    version: Version,
    Query(params): Query<CreateParams>,
    Body(body): Body<CreateRequest>,
) -> Result<(StatusCode, Json<CreateResponse>)> {
    if body == CreateRequest::default() {
        return Err(Failure::bad_request("config cannot be empty in order to create a container"));
    }
    let none_if_empty = |text: String| (!text.is_empty()).then_some(text);
    let (name, platform) = (none_if_empty(params.name), none_if_empty(params.platform));
    let mut request = CreateContainer { name, platform, body, ..CreateContainer::default() };
    let warnings = api_versions::upgrade_create_request(&mut request, version)?;
    let engine = node.engine.clone();
    let request = run_for_request(move || {
        engine.check_container(&request)?;
        let platform = PlatformChoice::read(request.platform.as_deref())?;
        engine.has_image(&request.body.config.image, &platform, PullPolicy::Never)?;
        Ok::<_, Error>(request)
    });
    let mut created_container =
        node.engine.create_container(request.await?).await.map_err(|error| match error.kind() {
            // Docker's client treats any 404 as a missing image, and pulls it.
            ErrorKind::NotFound => Failure::from(error).with_status(StatusCode::BAD_REQUEST),
            _ => error.into(),
        })?;
    created_container.warnings.extend(warnings);
    // SELinux warnings are returned here because the response to a start request has no body. Errors are ignored: the creation has
    // succeeded even if the container is already gone.
    let (engine, id) = (node.engine.clone(), created_container.id.clone());
    created_container
        .warnings
        .extend(run_for_request(move || engine.expected_selinux_denials(&id)).await.unwrap_or_default());
    Ok((StatusCode::CREATED, Json(created_container)))
}

/// `POST /containers/ID/update`
pub(super) async fn update_container(
    State(node): State<Node>,
    version: Version,
    Path(id): Path<String>,
    Body(mut body): Body<UpdateRequest>,
) -> Result<Json<Value>> {
    api_versions::upgrade_update_request(&mut body.resources, version);
    run_for_request(move || node.engine.update_container(&id, &UpdateContainer::read(&body)?)).await?;
    Ok(Json(json!({ "Warnings": null })))
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct RenameParams {
    name: String,
}

/// `POST /containers/ID/rename`
pub(super) async fn rename_container(
    State(node): State<Node>,
    Path(id): Path<String>,
    Query(params): Query<RenameParams>,
) -> Result<StatusCode> {
    if params.name.is_empty() {
        return Err(Failure::bad_request("Neither old nor new names may be empty"));
    }
    run_for_request(move || node.engine.rename_container(&id, &params.name)).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct RemoveParams {
    v: Flag,
    force: Flag,
    link: Flag,
}

/// `DELETE /containers/ID`
pub(super) async fn remove_container(
    State(node): State<Node>,
    Path(id): Path<String>,
    Query(params): Query<RemoveParams>,
) -> Result<StatusCode> {
    if params.link.0 {
        run_for_request(move || node.engine.remove_link(&id)).await?;
        return Ok(StatusCode::NO_CONTENT);
    }
    let options = RemoveContainer { force: params.force.0, volumes: params.v.0 };
    node.engine.remove_container(&id, options).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `DELETE /containers/NAME/ALIAS?link=1`
pub(super) async fn remove_link(
    node: State<Node>,
    Path((name, alias)): Path<(String, String)>,
    query: Query<RemoveParams>,
) -> Result<StatusCode> {
    remove_container(node, Path(format!("{name}/{alias}")), query).await
}

/// `POST /containers/prune`
pub(super) async fn prune_containers(
    State(node): State<Node>,
    FiltersParam(filters): FiltersParam,
) -> Result<Json<Value>> {
    let prune_report = run_for_request(move || node.engine.prune_containers(&PruneContainers { filters })).await?;
    // Go encodes a nil slice as `null`.
    let deleted_ids = (!prune_report.containers_deleted.is_empty()).then_some(prune_report.containers_deleted);
    Ok(Json(json!({ "ContainersDeleted": deleted_ids, "SpaceReclaimed": prune_report.space_reclaimed })))
}
