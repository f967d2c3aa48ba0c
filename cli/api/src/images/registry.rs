//! Handlers that contact a registry: pull, push, search and distribution inspect.

use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use serde::Deserialize;
use serde_json::{Value, json};
use skep_engine::Error;
use skep_engine::docker::image::Distribution;
use skep_engine::docker::progress::{Detail, Line};
use skep_engine::host::images::{PlatformChoice, SearchImages, words};
use skep_engine::host::streams;
use skep_image::{CredentialFiles, Credentials, Digest, PullOptions, Reference, SearchResult};

use super::{CreateParams, ImageName, parse_platform_json, parse_reference, with_tag};
use crate::Node;
use crate::failure::{Failure, Result};
use crate::query::{self, Query};
use crate::transfer::{self, run_for_request};

/// Registry options for a request: its own credentials, used only for the registry in the image's name. Credentials
/// that root has saved on this host are not used for a client.
pub(crate) async fn registry_options(node: &Node, headers: &HeaderMap) -> Result<PullOptions> {
    let environment = node.environment.clone();
    let options = run_for_request(move || PullOptions::for_environment(&environment).map_err(Error::from)).await?;
    let header = headers.get("x-registry-auth").and_then(|value| value.to_str().ok()).unwrap_or_default();
    // Some clients send an invalid `X-Registry-Auth` header; Docker treats that as no credentials.
    let registry_credentials = Credentials::from_registry_auth_header(header).unwrap_or_default();
    Ok(PullOptions { registry_credentials, credential_files: CredentialFiles::default(), ..options })
}

/// `POST /images/create?fromImage=…`
pub(super) async fn pull_image(node: Node, params: &CreateParams, headers: &HeaderMap) -> Result<Response> {
    let (reference, all_tags) = parse_image_and_tag(&params.from_image, &params.tag)?;
    let platform = PlatformChoice::read(params.platform.as_deref())?;
    let mut options = registry_options(&node, headers).await?;
    platform.apply(&mut options);
    let progress_lines = streams::progress(move |reporter| async move {
        let image_references = match all_tags {
            true => node.engine.remote_tags(&reference, &options).await?,
            false => vec![reference.clone()],
        };
        let mut up_to_date = true;
        for reference in &image_references {
            let (tag_or_digest, text) = words::pull_started_message(reference);
            reporter.announce(Line { id: Some(tag_or_digest), ..Line::status(text) });
            let pull_result = match node.engine.pull_image(reference, &options, &*reporter).await {
                Err(error) if all_tags && skep_engine::host::images::is_no_image(&error) => {
                    reporter.report(Line::status(words::SKIPPED));
                    continue;
                }
                pull_result => pull_result?,
            };
            reporter.report(Line::status(format!("Digest: {}", pull_result.digest)));
            up_to_date &= pull_result.up_to_date;
        }
        let name = if all_tags { reference.familiar_name() } else { reference.familiar_reference() };
        reporter.report(Line::status(words::pull_finished_message(&name, up_to_date)));
        Ok::<(), Failure>(())
    });
    // An error before the pull starts is returned as an HTTP status.
    Ok(transfer::stream_progress_response(transfer::propagate_first_stream_error(progress_lines).await?))
}

/// Returns the reference to pull, and whether it means all tags of the repository. The tag may be a digest.
fn parse_image_and_tag(image: &str, tag: &str) -> Result<(Reference, bool)> {
    let image = image.strip_suffix(':').unwrap_or(image);
    let reference = parse_reference(image)?;
    match (tag, tag.parse::<Digest>()) {
        ("", _) => Ok((reference, Reference::repository(image).is_some())),
        (_, Ok(digest)) => Ok((reference.with_digest_only(digest), false)),
        (tag, Err(_)) => Ok((with_tag(&reference, tag)?, false)),
    }
}

#[derive(Deserialize)]
pub(super) struct PushParams {
    #[serde(default)]
    tag: String,
    platform: Option<String>,
}

/// `POST /images/NAME/push`: without a tag, pushes all tags of the repository. As in Docker, errors are reported at the
/// end of the stream.
pub(super) async fn push_image(
    State(node): State<Node>,
    ImageName(name): ImageName,
    Query(params): Query<PushParams>,
    headers: HeaderMap,
) -> Result<Response> {
    let (reference, all_tags) = parse_image_and_tag(&name, &params.tag)?;
    if reference.digest().is_some() {
        return Err(Failure::bad_request("cannot push a digest reference"));
    }
    let platform = PlatformChoice::read(parse_platform_json(params.platform.as_deref())?.as_deref())?;
    let options = registry_options(&node, &headers).await?;
    let progress_lines = streams::progress(move |reporter| async move {
        reporter.report(Line::status(words::push_started_message(&reference)));
        let image_references = match all_tags {
            true => {
                let engine = node.engine.clone();
                run_for_request(move || engine.local_tags(&reference)).await?
            }
            false => vec![reference],
        };
        for reference in &image_references {
            let pushed_image = node.engine.push_image(reference, &platform, &options, &*reporter).await?;
            let tag = reference.tag().unwrap_or_default();
            reporter.report(Line::status(words::push_finished_message(tag, &pushed_image)));
            let aux_json = json!({ "Tag": tag, "Digest": pushed_image.digest, "Size": pushed_image.size });
            reporter.report(Line { progress_detail: Some(Detail::default()), aux: Some(aux_json), ..Line::default() });
        }
        Ok::<(), Failure>(())
    });
    Ok(transfer::stream_progress_response(progress_lines))
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct SearchParams {
    term: String,
    limit: String,
    filters: Option<String>,
}

/// `GET /images/search`
pub(super) async fn search_images(
    State(node): State<Node>,
    Query(params): Query<SearchParams>,
    headers: HeaderMap,
) -> Result<Json<Vec<Value>>> {
    let invalid_limit_error = |_| Failure::bad_request(format!("invalid limit specified: {:?}", params.limit));
    let limit = if params.limit.is_empty() { 0 } else { params.limit.parse::<i64>().map_err(invalid_limit_error)? };
    let filters = query::parse_filters(params.filters.as_deref())?;
    let request = SearchImages { term: params.term, limit, filters };
    let results = node.engine.search_images(&request, &registry_options(&node, &headers).await?).await?;
    Ok(Json(results.into_iter().map(search_result_to_json).collect()))
}

fn search_result_to_json(search_result: SearchResult) -> Value {
    json!({
        "star_count": search_result.star_count,
        "is_official": search_result.is_official,
        "name": search_result.name,
        "is_automated": search_result.is_automated,
        "description": search_result.description.unwrap_or_default(),
    })
}

/// `GET /distribution/NAME/json`
pub(super) async fn inspect_remote_image(
    State(node): State<Node>,
    ImageName(name): ImageName,
    headers: HeaderMap,
) -> Result<Json<Distribution>> {
    let reference = parse_reference(&name)?;
    let options = registry_options(&node, &headers).await?;
    Ok(Json(node.engine.image_distribution(&reference, &options).await?))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn image_param_without_tag_selects_all_tags_of_repository() {
        let digest = format!("sha256:{}", "0".repeat(64));
        let pinned = format!("app@{digest}");
        for (image, tag, expected) in [
            ("app", "1", ("app:1", false)),
            ("app", "", ("app:latest", true)),
            ("localhost:5000/app:", "", ("localhost:5000/app:latest", true)),
            ("app:1", "", ("app:1", false)),
            ("app", digest.as_str(), (pinned.as_str(), false)),
            (pinned.as_str(), "", (pinned.as_str(), false)),
        ] {
            let (reference, has_all) = parse_image_and_tag(image, tag).unwrap();
            assert_eq!((reference.familiar_reference().as_str(), has_all), expected, "{image} {tag}");
        }
        parse_image_and_tag("app", "a b").unwrap_err();
    }
}
