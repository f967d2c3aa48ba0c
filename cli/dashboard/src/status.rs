//! Serves the swarm leader's status report to the dashboard: problems, service states and disk reports. Browsers poll the report separately
//! from the live update stream, because that stream needs a Raft quorum.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use skep_engine::Engine;
use skep_engine::error::chain_of;
use skep_engine::swarm::services::ListServices;
use skep_engine::swarm::status::{GetStatusResponse, Problem};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::AppState;

/// How long a status response is cached and shared by all open dashboard pages.
const CACHE_TIME: Duration = Duration::from_millis(1500);
/// The timeout of a status request. It is longer than the agent waits for a leader, so that a lost quorum is not reported as a timeout.
const TIMEOUT: Duration = Duration::from_secs(45);

/// The last status response and when it arrived. The mutex is held during the request to the leader.
pub(crate) type StatusCache = Mutex<Option<(Instant, StatusCode, Bytes)>>;

/// `GET /status`
pub(crate) async fn get_status(State(state): State<AppState>) -> Response {
    let mut status_cache = state.status.lock().await;
    let entry = match status_cache.take().filter(|(received_at, ..)| received_at.elapsed() < CACHE_TIME) {
        Some(entry) => entry,
        None => fetch_status(&state.engine).await,
    };
    let (_, code, body) = status_cache.insert(entry).clone();
    (code, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}

async fn fetch_status(engine: &Engine) -> (Instant, StatusCode, Bytes) {
    let failure_response = |message: String| (StatusCode::SERVICE_UNAVAILABLE, json!({ "message": message }));
    let (code, body) = match timeout(TIMEOUT, engine.swarm_status(true)).await {
        Ok(Ok(status)) => {
            let mut body = encode_status(&status, &engine.problem_logs(&status.problems).await);
            if status.time_ns != 0 {
                body["counts"] = json!(timeout(TIMEOUT, count_tasks(engine)).await.unwrap_or_default());
                body["alertTargets"] = json!(timeout(TIMEOUT, list_alert_targets(engine)).await.unwrap_or_default());
            }
            (StatusCode::OK, body)
        }
        Ok(Err(error)) => failure_response(chain_of(&error)),
        Err(_) => failure_response(format!(
            "the agent has not responded for {TIMEOUT:?}: run `skep system check` on its node"
        )),
    };
    (Instant::now(), code, body.to_string().into())
}

/// The counts of `service ls`, by service ID; `None` if the leader does not say.
async fn count_tasks(engine: &Engine) -> Option<Value> {
    let services = engine.swarm().await.ok()?.list_services(&ListServices::default()).await.ok()?;
    let counts = services.into_iter().map(|service| {
        let (text, counts) = (service.replica_counts(), service.service_status.unwrap_or_default());
        (service.id, json!({ "running": counts.running_tasks, "desired": counts.desired_tasks, "text": text }))
    });
    Some(counts.collect())
}

/// The names of the targets that get alerts; `None` if the leader does not say.
async fn list_alert_targets(engine: &Engine) -> Option<Vec<String>> {
    let config = engine.swarm().await.ok()?.alert_config().await.ok()?;
    Some(config.targets.into_iter().filter(|target| !target.format.is_empty()).map(|target| target.name).collect())
}

fn encode_status(status: &GetStatusResponse, logs: &BTreeMap<String, Vec<String>>) -> Value {
    let services =
        status.services.iter().map(|(id, summary)| (id, json!({ "state": summary.state, "detail": summary.detail })));
    let disks = status.nodes.iter().map(|(id, health)| {
        let disks = health.disks.iter().map(|disk| {
            json!({
                "path": disk.path,
                "usedBytes": disk.used_bytes,
                "availableBytes": disk.available_bytes,
                "usedInodes": disk.used_inodes,
                "availableInodes": disk.available_inodes,
                "error": disk.error,
            })
        });
        (id, disks.collect::<Value>())
    });
    json!({
        "problems": status.problems.iter().map(|it| encode_problem(it, logs.get(&it.task_id))).collect::<Value>(),
        "hasLeader": status.time_ns != 0,
        "unchecked": status.unchecked,
        "services": services.collect::<Value>(),
        "disks": disks.collect::<Value>(),
    })
}

fn encode_problem(problem: &Problem, log: Option<&Vec<String>>) -> Value {
    json!({
        "kind": problem.kind,
        "objectId": problem.object_id,
        "object": problem.object,
        "objectType": problem.object_type,
        "cause": problem.cause,
        "remedy": problem.remedy,
        "log": log,
        "rollbackTo": problem.rollback_to,
        "since": problem.since_ns / 1_000_000,
        "stack": problem.stack,
        "nodeId": problem.node_id,
        "serviceId": problem.service_id,
        "isSilenced": problem.is_silenced,
    })
}
