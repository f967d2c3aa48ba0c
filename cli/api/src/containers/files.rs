//! Handlers for container files: copy in and out (`archive`), `export`, and filesystem `changes`.

use std::mem;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use skep_engine::{Error, ErrorKind};
use skep_runtime::Owner;

use crate::Node;
use crate::failure::{Failure, Result};
use crate::query::{Flag, Query};
use crate::transfer::{read_body_blocking, run_for_request, stream_blocking_response};

/// The response header that carries the metadata of the requested path in the container.
const PATH_STAT: &str = "x-docker-container-path-stat";

/// Query parameters of the `archive` endpoints.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ArchiveParams {
    path: String,
    #[serde(rename = "copyUIDGID")]
    copy_uid_gid: Flag,
    #[serde(rename = "noOverwriteDirNonDir")]
    keeps_kinds: Flag,
}

impl ArchiveParams {
    fn into_required_path(self) -> Result<String> {
        match self.path.is_empty() {
            true => Err(Failure::bad_request("bad parameter: path cannot be empty")),
            false => Ok(self.path),
        }
    }
}

/// `HEAD /containers/ID/archive`
pub(super) async fn stat_container_path(
    State(node): State<Node>,
    Path(id): Path<String>,
    Query(params): Query<ArchiveParams>,
) -> Result<impl IntoResponse> {
    Ok([(PATH_STAT, path_stat_header(&node, &id, &params.into_required_path()?).await?)])
}

async fn path_stat_header(node: &Node, id: &str, path: &str) -> Result<HeaderValue> {
    let (engine, id, path) = (node.engine.clone(), id.to_owned(), path.to_owned());
    let stat = run_for_request(move || engine.stat_in_container(&id, &path)).await?;
    let text = serde_json::to_vec(&stat).unwrap_or_default();
    HeaderValue::try_from(STANDARD.encode(text)).map_err(|_| ErrorKind::Internal.into())
}

/// `GET /containers/ID/archive`
pub(super) async fn get_archive(
    State(node): State<Node>,
    Path(id): Path<String>,
    Query(params): Query<ArchiveParams>,
) -> Result<Response> {
    let path = params.into_required_path()?;
    let stat_header = path_stat_header(&node, &id, &path).await?;
    let archive_response = stream_blocking_response("application/x-tar", move |archive| {
        node.engine.copy_from_container(&id, &path, archive)
    });
    let mut response = archive_response.await?;
    response.headers_mut().insert(PATH_STAT, stat_header);
    Ok(response)
}

/// `PUT /containers/ID/archive`
pub(super) async fn put_archive(
    State(node): State<Node>,
    Path(id): Path<String>,
    Query(params): Query<ArchiveParams>,
    body: Body,
) -> Result<StatusCode> {
    let file_owner = if params.copy_uid_gid.0 { Owner::User } else { Owner::OfArchive };
    let allow_type_change = !params.keeps_kinds.0;
    let path = params.into_required_path()?;
    read_body_blocking(body, move |archive| {
        node.engine.copy_into_container(&id, &path, file_owner, allow_type_change, archive)
    })
    .await?;
    Ok(StatusCode::OK)
}

/// `GET /containers/ID/export`
pub(super) async fn export_container(State(node): State<Node>, Path(id): Path<String>) -> Result<Response> {
    stream_blocking_response("application/octet-stream", move |archive| node.engine.export_container(&id, archive))
        .await
}

/// `GET /containers/ID/changes`: streams changes as they are found.
pub(super) async fn list_filesystem_changes(State(node): State<Node>, Path(id): Path<String>) -> Result<Response> {
    stream_blocking_response("application/json", move |writer| {
        let mut separator = "[";
        node.engine.container_changes(&id, &mut |change| {
            writer.write_all(mem::replace(&mut separator, ",").as_bytes())?;
            Ok(serde_json::to_writer(&mut *writer, &change)?)
        })?;
        // Go encodes a nil slice as `null`.
        let json_suffix = if separator == "[" { "null" } else { "]" };
        writer.write_all(json_suffix.as_bytes()).map_err(Error::pipe)
    })
    .await
}
