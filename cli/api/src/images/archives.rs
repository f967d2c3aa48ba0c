//! Handlers that save, load and import images as tar archives.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use futures::{StreamExt, stream};
use serde::Deserialize;
use skep_engine::docker::progress::Line;
use skep_engine::host::images::{ImportImage, LoadImages, PlatformChoice, SaveImages, words};
use skep_engine::host::streams;
use skep_image::{NoProgress, Progress, RegistrySettings};

use super::{CreateParams, ImageName, parse_repo_and_tag, parse_single_platform};
use crate::failure::{Failure, Result};
use crate::query::{Flag, Query, QueryPairs};
use crate::{Node, transfer};

/// `GET /images/NAME/get`
pub(super) async fn save_image(
    State(node): State<Node>,
    ImageName(name): ImageName,
    query_pairs: QueryPairs,
) -> Result<Response> {
    stream_image_archive(node, vec![name], &query_pairs).await
}

/// `GET /images/get`
pub(super) async fn save_named_images(State(node): State<Node>, query_pairs: QueryPairs) -> Result<Response> {
    stream_image_archive(node, query_pairs.of("names"), &query_pairs).await
}

async fn stream_image_archive(node: Node, names: Vec<String>, params: &QueryPairs) -> Result<Response> {
    let request = SaveImages { names, platform: parse_single_platform(&params.of("platform"))? };
    transfer::stream_blocking_response("application/x-tar", move |archive| node.engine.save_images(&request, archive))
        .await
}

#[derive(Deserialize)]
pub(super) struct LoadParams {
    quiet: Option<Flag>,
}

/// `POST /images/load`: as in Docker, errors are reported at the end of the stream.
pub(super) async fn load_images(
    State(node): State<Node>,
    Query(params): Query<LoadParams>,
    query_pairs: QueryPairs,
    body: Body,
) -> Result<Response> {
    let request = LoadImages { platform: parse_single_platform(&query_pairs.of("platform"))?, names: None };
    let is_quiet = params.quiet.is_none_or(|quiet| quiet.0);
    let progress_lines = streams::progress(move |reporter| async move {
        let load_reporter = Arc::clone(&reporter);
        let load_future = transfer::read_body_blocking(body, move |archive| {
            let progress: &dyn Progress = if is_quiet { &NoProgress } else { &*load_reporter };
            node.engine.load_images(&request, archive, progress)
        });
        for text in load_future.await?.iter().flat_map(words::loaded) {
            reporter.report(Line::stream(format!("{text}\n")));
        }
        Ok::<(), Failure>(())
    });
    // In quiet mode, Docker sends the HTTP status only after the images are loaded. Clients rely on that.
    match is_quiet {
        true => Ok(transfer::stream_progress_response(stream::iter(progress_lines.collect::<Vec<_>>().await))),
        false => Ok(transfer::stream_progress_response(progress_lines)),
    }
}

/// `POST /images/create?fromSrc=…`: imports from the request body or a URL.
pub(super) async fn import_image(
    node: Node,
    params: &CreateParams,
    config_changes: Vec<String>,
    body: Body,
) -> Result<Response> {
    let request = ImportImage {
        reference: parse_repo_and_tag(&params.repo, &params.tag)?,
        message: params.message.clone(),
        changes: config_changes,
        platform: PlatformChoice::read(params.platform.as_deref())?,
    };
    if params.from_src == "-" {
        let id = transfer::read_body_blocking(body, move |archive| node.engine.import_image(&request, archive)).await?;
        return Ok(transfer::stream_progress_response(stream::iter([Ok(Line::status(id))])));
    }
    let url = match params.from_src.contains("://") {
        true => params.from_src.clone(),
        false => format!("http://{}", params.from_src),
    };
    if url.parse::<axum::http::Uri>().ok().is_none_or(|url| url.host().is_none_or(str::is_empty)) {
        return Err(Failure::bad_request(format!("fromSrc={:?} is neither a URL nor \"-\"", params.from_src)));
    }
    let settings = RegistrySettings::for_environment(&node.environment);
    let progress_lines = streams::progress(move |reporter| async move {
        let id = node.engine.import_image_from(&url, &request, &settings, reporter.clone()).await?;
        reporter.report(Line::status(id));
        Ok::<(), Failure>(())
    });
    Ok(transfer::stream_progress_response(transfer::propagate_first_stream_error(progress_lines).await?))
}
