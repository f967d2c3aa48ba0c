//! Container lifecycle handlers: start, stop, restart, kill, pause, unpause, resize and wait.

use std::convert::Infallible;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{FutureExt, stream};
use serde::Deserialize;
use serde_json::json;
use skep_engine::error::chain_of;
use skep_engine::host::streams::WaitCondition;
use skep_engine::{Error, ErrorKind};
use skep_runtime::StopOptions;
use skep_runtime::state::Status;

use super::parse_number_param;
use crate::Node;
use crate::failure::{Failure, Result};
use crate::query::Query;
use crate::transfer::run_for_request;
use crate::version::Version;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct StartParams {
    checkpoint: String,
}

/// `POST /containers/ID/start`
pub(super) async fn start_container(
    State(node): State<Node>,
    Path(id): Path<String>,
    Query(params): Query<StartParams>,
) -> Result<StatusCode> {
    if !params.checkpoint.is_empty() {
        return Err(Error::new(
            ErrorKind::NotSupported,
            "checkpoint is not supported: skep does not create checkpoints",
        )
        .into());
    }
    run_for_request(move || {
        if matches!(node.engine.container_status(&id)?, Status::Running | Status::Restarting) {
            return Ok(StatusCode::NOT_MODIFIED);
        }
        for warning in node.engine.start_container(&id)? {
            tracing::warn!(container = id, warning, "started");
        }
        Ok::<_, Error>(StatusCode::NO_CONTENT)
    })
    .await
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct StopParams {
    t: String,
    signal: String,
}

impl StopParams {
    fn into_stop_options(self) -> Result<StopOptions> {
        let signal = Some(self.signal).filter(|signal| !signal.is_empty());
        Ok(StopOptions { signal, timeout: parse_number_param("t", &self.t)? })
    }
}

/// `POST /containers/ID/stop`
pub(super) async fn stop_container(
    State(node): State<Node>,
    Path(id): Path<String>,
    Query(params): Query<StopParams>,
) -> Result<StatusCode> {
    let options = params.into_stop_options()?;
    run_for_request(move || {
        if !node.engine.container_status(&id)?.is_active() {
            return Ok(StatusCode::NOT_MODIFIED);
        }
        node.engine.stop_container(&id, &options)?;
        Ok::<_, Error>(StatusCode::NO_CONTENT)
    })
    .await
}

/// `POST /containers/ID/restart`
pub(super) async fn restart_container(
    State(node): State<Node>,
    Path(id): Path<String>,
    Query(params): Query<StopParams>,
) -> Result<StatusCode> {
    let options = params.into_stop_options()?;
    run_for_request(move || node.engine.restart_container(&id, &options)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /containers/ID/kill`
pub(super) async fn kill_container(
    State(node): State<Node>,
    Path(id): Path<String>,
    Query(params): Query<StopParams>,
) -> Result<StatusCode> {
    let signal = if params.signal.is_empty() { "KILL".to_owned() } else { params.signal };
    run_for_request(move || node.engine.kill_container(&id, &signal)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /containers/ID/pause`
pub(super) async fn pause_container(State(node): State<Node>, Path(id): Path<String>) -> Result<StatusCode> {
    run_for_request(move || node.engine.pause_container(&id)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /containers/ID/unpause`
pub(super) async fn unpause_container(State(node): State<Node>, Path(id): Path<String>) -> Result<StatusCode> {
    run_for_request(move || node.engine.unpause_container(&id)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// The size of a terminal.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ResizeParams {
    h: String,
    w: String,
}

impl ResizeParams {
    /// Parses the size as rows and columns. Docker accepts 32-bit values, but a terminal's dimensions have only 16 bits.
    pub(super) fn parse_terminal_size(&self) -> Result<(u16, u16)> {
        let parse_dimension = |name: &str, text: &str| {
            let invalid_size_error = |reason| Failure::bad_request(format!("invalid resize {name} {text:?}: {reason}"));
            let number: i128 = text.parse().map_err(|_| invalid_size_error("invalid syntax"))?;
            let dimension = u32::try_from(number).map_err(|_| invalid_size_error("value out of range"))?;
            Ok::<_, Failure>(u16::try_from(dimension).unwrap_or(u16::MAX))
        };
        Ok((parse_dimension("height", &self.h)?, parse_dimension("width", &self.w)?))
    }
}

/// `POST /containers/ID/resize`
pub(super) async fn resize_container_terminal(
    State(node): State<Node>,
    Path(id): Path<String>,
    Query(size): Query<ResizeParams>,
) -> Result<StatusCode> {
    let (rows, columns) = size.parse_terminal_size()?;
    run_for_request(move || node.engine.resize_container(&id, rows, columns)).await?;
    Ok(StatusCode::OK)
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct WaitParams {
    condition: String,
}

/// `POST /containers/ID/wait`: once the response headers are sent, the wait is registered and cannot miss a later
/// start.
pub(super) async fn wait_for_container(
    State(node): State<Node>,
    version: Version,
    Path(id): Path<String>,
    Query(params): Query<WaitParams>,
) -> Result<Response> {
    let wait_condition = match params.condition.as_str() {
        _ if version < Version(30) => WaitCondition::NotRunning,
        "" | "not-running" => WaitCondition::NotRunning,
        "next-exit" => WaitCondition::NextExit,
        "removed" => WaitCondition::Removed,
        other => return Err(Failure::bad_request(format!("invalid condition: {other:?}"))),
    };
    let wait_result = node.engine.wait(&id, wait_condition).await?;
    let body = wait_result.map(|wait_result| {
        let response = match wait_result {
            Ok(exit_code) => json!({ "StatusCode": exit_code }),
            Err(error) => json!({ "StatusCode": -1, "Error": { "Message": chain_of(&error) } }),
        };
        Ok::<_, Infallible>(Bytes::from(format!("{response}\n")))
    });
    Ok(([(header::CONTENT_TYPE, "application/json")], Body::from_stream(stream::once(body))).into_response())
}
