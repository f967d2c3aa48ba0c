//! Handlers that list, inspect, create, update and remove swarm services.

use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::Deserialize;
use serde_json::{Value, json};
use skep_engine::docker::service::{Amounts, CreateResponse, Service, ServiceSpec};
use skep_engine::host::networks::is_builtin;
use skep_engine::swarm::services::image::Pinning;
use skep_engine::swarm::services::{ListServices, insert_defaults};
use skep_image::PullOptions;

use super::{ObjectVersionParam, api_versions, logs};
use crate::Node;
use crate::failure::{Failure, Result};
use crate::images::registry_options;
use crate::query::{Body, FiltersParam, Flag, OptionalBody, Query};
use crate::version::Version;

/// The length of a local network's ID. Swarm networks have shorter IDs, or are referred to by name.
const LOCAL_NETWORK_ID_LEN: usize = 64;

pub(super) fn routes() -> Router<Node> {
    Router::new()
        .route("/services", get(list_services))
        .route("/services/create", post(create_service))
        .route("/services/{id}", get(inspect_service).delete(remove_service))
        .route("/services/{id}/update", post(update_service))
        .route("/services/{id}/logs", get(logs::stream_service_logs))
}

#[derive(Deserialize)]
struct ListParams {
    #[serde(default)]
    status: Flag,
}

async fn list_services(
    State(node): State<Node>,
    version: Version,
    FiltersParam(filters): FiltersParam,
    Query(params): Query<ListParams>,
) -> Result<Json<Vec<Service>>> {
    let mut services = node.engine.swarm().await?.list_services(&ListServices { filters }).await?;
    if !params.status.0 || version < Version(41) {
        services.iter_mut().for_each(|service| service.service_status = None);
    }
    services.iter_mut().for_each(omit_first_content_version);
    Ok(Json(services))
}

/// Omits the content version from references to secrets and configs whose content never changed, because clients compare the references
/// with those they sent.
fn omit_first_content_version(service: &mut Service) {
    let specs = [Some(&mut service.spec), service.previous_spec.as_mut()].into_iter().flatten();
    for container in specs.filter_map(|spec| spec.task_template.container_spec.as_mut()) {
        for reference in container.secrets.iter_mut().chain(&mut container.configs).flatten() {
            reference.content_version.take_if(|version| *version == 1);
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct InspectParams {
    insert_defaults: Flag,
}

async fn inspect_service(
    State(node): State<Node>,
    Path(id): Path<String>,
    Query(params): Query<InspectParams>,
) -> Result<Json<Service>> {
    let mut service = node.engine.swarm().await?.service(&id).await?;
    // In Docker, even a no-op update sets `PreviousSpec`. The service updater Shepherd exits if that field is missing.
    if service.previous_spec.is_none() && service.update_status.is_none() && service.updated_at != service.created_at {
        service.previous_spec = Some(service.spec.clone());
    }
    if params.insert_defaults.0 {
        insert_defaults(&mut service.spec);
    } else if let Some(resources) = &mut service.spec.task_template.resources
        && resources
            .limits
            .as_ref()
            .zip(resources.reservations.as_ref())
            .is_some_and(|(limits, reservations)| limits != reservations)
    {
        // Omit empty limits or reservations, which Terraform would plan to remove at every run. This matters for a service whose original
        // request form was not recorded.
        for resource_amounts in [&mut resources.limits, &mut resources.reservations] {
            *resource_amounts =
                resource_amounts.take().filter(|resource_amounts| *resource_amounts != Amounts::default());
        }
    }
    omit_first_content_version(&mut service);
    Ok(Json(service))
}

async fn create_service(
    State(node): State<Node>,
    version: Version,
    headers: HeaderMap,
    Body(mut spec): Body<ServiceSpec>,
) -> Result<(StatusCode, Json<CreateResponse>)> {
    let pull_options = registry_options(&node, &headers).await?;
    let swarm = node.engine.swarm().await?;
    replace_builtin_network_ids(&node, &mut spec).await;
    let created_service =
        swarm.create_service_as_written(&spec, &pull_options, digest_pinning_options(version, &pull_options)).await?;
    Ok((StatusCode::CREATED, Json(created_service)))
}

/// Replaces the local IDs of built-in networks with their names. Ansible refers to `host` by its local network ID, which the swarm does not
/// know.
async fn replace_builtin_network_ids(node: &Node, spec: &mut ServiceSpec) {
    for networks in [&mut spec.task_template.networks, &mut spec.networks] {
        for attachment in networks.as_deref_mut().unwrap_or_default() {
            let Some(id) = attachment.target.clone().filter(|id| id.len() == LOCAL_NETWORK_ID_LEN) else { continue };
            if let Some(network) = node.engine.inspect_network(&id).await.ok().filter(is_builtin) {
                attachment.target = Some(network.name);
            }
        }
    }
}

/// Since API 1.30 the client resolves the image digest, so the server uses the image reference unchanged.
fn digest_pinning_options(version: Version, pull_options: &PullOptions) -> Pinning {
    Pinning {
        as_named: version >= Version(30),
        with_auth: pull_options.registry_credentials.is_some(),
        is_strict: true,
        ..Pinning::default()
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct UpdateParams {
    version: ObjectVersionParam,
    registry_auth_from: String,
    rollback: String,
}

impl UpdateParams {
    /// Whether to pull with the previous spec's credentials when the request has none.
    fn uses_previous_registry_auth(&self) -> Result<bool> {
        match self.registry_auth_from.as_str() {
            "" | "spec" => Ok(false),
            "previous-spec" => Ok(true),
            other => Err(Failure::bad_request(format!("unsupported registryAuthFrom value {other:?}"))),
        }
    }

    /// Whether to roll back the last update, ignoring the spec in the request.
    fn is_rollback(&self) -> Result<bool> {
        match self.rollback.as_str() {
            "" | "none" => Ok(false),
            "previous" => Ok(true),
            other => Err(Failure::bad_request(format!("unrecognized rollback option {other}"))),
        }
    }
}

async fn update_service(
    State(node): State<Node>,
    api_version: Version,
    Path(id): Path<String>,
    Query(params): Query<UpdateParams>,
    headers: HeaderMap,
    OptionalBody(mut spec): OptionalBody<ServiceSpec>,
) -> Result<Json<Value>> {
    let (version, with_previous_auth) =
        (params.version.parse_object_version("service")?, params.uses_previous_registry_auth()?);
    let is_rollback = params.is_rollback()?;
    let swarm = node.engine.swarm().await?;
    let update_result = if is_rollback {
        swarm.roll_back_service(&id, version).await?
    } else {
        let pull_options = registry_options(&node, &headers).await?;
        let digest_pinning = Pinning { with_previous_auth, ..digest_pinning_options(api_version, &pull_options) };
        replace_builtin_network_ids(&node, &mut spec).await;
        if api_version < api_versions::ALL_FIELDS_SINCE
            && let Some(container) = &mut spec.task_template.container_spec
        {
            let current_container_spec = swarm.service(&id).await?.spec.task_template.container_spec;
            api_versions::preserve_newer_fields(api_version, container, current_container_spec.unwrap_or_default());
        }
        swarm.update_service(&id, version, &spec, &pull_options, digest_pinning).await?
    };
    let warnings = Some(update_result.warnings).filter(|warnings| !warnings.is_empty());
    Ok(Json(json!({ "Warnings": warnings })))
}

async fn remove_service(State(node): State<Node>, Path(id): Path<String>) -> Result<()> {
    Ok(node.engine.swarm().await?.remove_service(&id).await.map(drop)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_update_parses_registry_auth_from_and_rollback_params() {
        let change = |registry_auth_from: &str, rollback: &str| UpdateParams {
            registry_auth_from: registry_auth_from.to_owned(),
            rollback: rollback.to_owned(),
            ..UpdateParams::default()
        };
        for (change, expected) in [
            (change("", ""), (Some(false), Some(false))),
            (change("previous-spec", "none"), (Some(true), Some(false))),
            (change("spec", "previous"), (Some(false), Some(true))),
            (change("me", "next"), (None, None)),
        ] {
            assert_eq!((change.uses_previous_registry_auth().ok(), change.is_rollback().ok()), expected);
        }
    }

    #[test]
    fn server_pins_service_image_digest_only_before_api_1_30() {
        assert!(!digest_pinning_options(Version(29), &PullOptions::default()).as_named);
        assert!(digest_pinning_options(Version(30), &PullOptions::default()).as_named);
    }
}
