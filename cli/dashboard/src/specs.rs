//! A service's spec, a stack's releases, and the differences between releases.

use axum::Json;
use axum::extract::{FromRequestParts, Path, Query, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use serde::Deserialize;
use serde_json::{Value, json};
use skep_engine::swarm::stacks::{Plan, Release, Step, describe_release_failures, release_state_name};

use crate::AppState;
use crate::failure::Result;
use crate::fields::{Visibility, list_changes, list_fields};

const READ_ONLY_MESSAGE: &str = "a read-only dashboard does not reveal hidden values: start it with --allow-changes, or use \
                                 `skep service inspect`";

#[derive(Deserialize)]
struct RevealParams {
    #[serde(default)]
    reveal: bool,
}

/// Extracts the visibility from `?reveal=true`. Revealing values requires `--allow-changes`, with which a user could read them in a shell
/// anyway.
impl FromRequestParts<AppState> for Visibility {
    type Rejection = (StatusCode, &'static str);

    async fn from_request_parts(parts: &mut Parts, state: &AppState) -> std::result::Result<Self, Self::Rejection> {
        match Query::<RevealParams>::try_from_uri(&parts.uri).map(|params| params.reveal) {
            Ok(false) => Ok(Self::Hidden),
            Ok(true) if state.may_change => Ok(Self::Revealed),
            Ok(true) => Err((StatusCode::FORBIDDEN, READ_ONLY_MESSAGE)),
            Err(_) => Err((StatusCode::BAD_REQUEST, "reveal must be true or false")),
        }
    }
}

/// `GET /services/ID/spec`
pub(crate) async fn get_service_spec(
    State(state): State<AppState>,
    Path(id): Path<String>,
    visibility: Visibility,
) -> Result<Json<Value>> {
    let spec = state.engine.swarm().await?.service(&id).await?.spec;
    let mounts = spec.task_template.container_spec.iter().flat_map(|container| &container.mounts).flatten();
    let mounts = mounts.map(|mount| {
        let is_read_only = mount.read_only == Some(true);
        json!({ "kind": mount.kind, "source": mount.source, "target": mount.target, "isReadOnly": is_read_only })
    });
    Ok(Json(json!({ "fields": list_fields(&json!(spec), visibility), "mounts": mounts.collect::<Value>() })))
}

/// `GET /stacks/NAME/releases`, oldest first.
pub(crate) async fn list_releases(State(state): State<AppState>, Path(stack): Path<String>) -> Result<Json<Value>> {
    let swarm = state.engine.swarm().await?;
    let releases = swarm.list_releases(&stack).await?;
    let modified_services = match releases.last() {
        Some(latest_release) => swarm.services_changed_since(latest_release).await?,
        None => Vec::new(),
    };
    Ok(Json(
        json!({ "releases": releases.iter().map(encode_release).collect::<Value>(), "modified": modified_services }),
    ))
}

fn encode_release(release: &Release) -> Value {
    let options = release.options.clone().unwrap_or_default();
    json!({
        "id": release.id,
        "number": release.number,
        "state": release_state_name(release.state()),
        "time": release.started_at_ns / 1_000_000,
        "account": options.account,
        "note": options.message,
        "rollbackTo": options.rollback_to,
        "error": describe_release_failures(release),
    })
}

/// `GET /stacks/NAME/diff/FROM/TO`
pub(crate) async fn diff_releases(
    State(state): State<AppState>,
    Path((stack, from_release, to_release)): Path<(String, u64, u64)>,
    visibility: Visibility,
) -> Result<Json<Value>> {
    let release_diff = state.engine.swarm().await?.diff_releases(&stack, from_release, Some(to_release)).await?;
    Ok(Json(encode_steps(&release_diff, visibility)))
}

pub(crate) fn encode_steps(plan: &Plan, visibility: Visibility) -> Value {
    let steps = plan.steps.iter().map(|step| {
        let Step { kind, name, action, tasks, refused, .. } = step;
        let changes: Value = step.changes.iter().flat_map(|change| list_changes(change, visibility)).collect();
        json!({ "kind": kind, "name": name, "action": action, "changes": changes, "tasks": tasks, "refused": refused })
    });
    steps.collect()
}
