//! Routes for `/images`, `/distribution`, `/commit` and `/build/prune`.
//!
//! An image name may contain slashes, and the action follows it: `/images/team/app:1/json`. The router allows a
//! wildcard only at the end of a route, so one route per method matches every path and dispatches on the last segment.

mod archives;
mod registry;
mod store;

use axum::Router;
use axum::body::Body;
use axum::extract::{FromRequestParts, Path, Request, State};
use axum::handler::Handler;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use serde::Deserialize;
use skep_engine::error::chain_of;
use skep_image::{Platform, Reference};

pub(crate) use self::registry::registry_options;
pub(crate) use self::store::{adapt_summary_to_version, load_manifest_descriptors};
use crate::Node;
use crate::failure::{Failure, Result, page_not_found};
use crate::query::{Query, QueryPairs};

pub(crate) fn routes() -> Router<Node> {
    Router::new()
        .route("/images/{*address}", get(dispatch_get).post(dispatch_post).delete(store::remove_image))
        .route("/distribution/{*address}", get(dispatch_distribution))
        .route("/commit", post(store::commit_container))
        .route("/build/prune", post(store::prune_build_cache))
}

async fn dispatch_get(State(node): State<Node>, Path(address): Path<String>, request: Request) -> Response {
    match split_name_and_action(&address) {
        (None, "json") => Handler::call(store::list_images, request, node).await,
        (None, "get") => Handler::call(archives::save_named_images, request, node).await,
        (None, "search") => Handler::call(registry::search_images, request, node).await,
        (Some(_), "json") => Handler::call(store::inspect_image, request, node).await,
        (Some(_), "get") => Handler::call(archives::save_image, request, node).await,
        (Some(_), "history") => Handler::call(store::get_image_history, request, node).await,
        (Some(_), "attestations") => Handler::call(store::reject_attestations_request, request, node).await,
        _ => page_not_found().await.into_response(),
    }
}

async fn dispatch_post(State(node): State<Node>, Path(address): Path<String>, request: Request) -> Response {
    match split_name_and_action(&address) {
        (None, "create") => Handler::call(pull_or_import_image, request, node).await,
        (None, "load") => Handler::call(archives::load_images, request, node).await,
        (None, "prune") => Handler::call(store::prune_images, request, node).await,
        (Some(_), "push") => Handler::call(registry::push_image, request, node).await,
        (Some(_), "tag") => Handler::call(store::tag_image, request, node).await,
        _ => page_not_found().await.into_response(),
    }
}

async fn dispatch_distribution(State(node): State<Node>, Path(address): Path<String>, request: Request) -> Response {
    match split_name_and_action(&address) {
        (Some(_), "json") => Handler::call(registry::inspect_remote_image, request, node).await,
        _ => page_not_found().await.into_response(),
    }
}

/// Splits a URL path into the image name, if any, and the trailing action, such as `json` or `push`.
fn split_name_and_action(address: &str) -> (Option<&str>, &str) {
    address.rsplit_once('/').map_or((None, address), |(name, action)| (Some(name), action))
}

/// The image name in the request path.
struct ImageName(String);

impl<S: Send + Sync> FromRequestParts<S> for ImageName {
    type Rejection = Failure;

    async fn from_request_parts(request: &mut Parts, state: &S) -> Result<Self> {
        let url_path = Path::<String>::from_request_parts(request, state).await;
        let Path(url_path) = url_path.map_err(|rejection| Failure::bad_request(rejection.body_text()))?;
        // The path of a DELETE request is only the image name, without a trailing action such as `/json`.
        let name = split_name_and_action(&url_path).0.filter(|_| request.method != Method::DELETE).map(str::to_owned);
        Ok(Self(name.unwrap_or(url_path)))
    }
}

/// Query parameters of `POST /images/create`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct CreateParams {
    from_image: String,
    from_src: String,
    repo: String,
    tag: String,
    message: String,
    platform: Option<String>,
}

/// Pulls or imports an image, depending on the query parameters.
async fn pull_or_import_image(
    State(node): State<Node>,
    Query(params): Query<CreateParams>,
    query_pairs: QueryPairs,
    headers: HeaderMap,
    body: Body,
) -> Result<Response> {
    match (params.from_image.is_empty(), params.from_src.is_empty()) {
        (false, _) => registry::pull_image(node, &params, &headers).await,
        (true, false) => archives::import_image(node, &params, query_pairs.of("changes"), body).await,
        (true, true) => Err(Failure::bad_request("either fromImage or fromSrc must be specified")),
    }
}

/// Builds a reference from the `repo` and `tag` parameters. `None` if the repository is empty.
fn parse_repo_and_tag(repository: &str, tag: &str) -> Result<Option<Reference>> {
    if repository.is_empty() {
        return Ok(None);
    }
    let reference = parse_reference(repository)?;
    if reference.digest().is_some() {
        return Err(Failure::bad_request("cannot give an image a name with a digest"));
    }
    Ok(Some(if tag.is_empty() { reference } else { with_tag(&reference, tag)? }))
}

fn parse_reference(text: &str) -> Result<Reference> {
    text.parse::<Reference>().map_err(|error| Failure::bad_request(chain_of(&error)))
}

fn with_tag(reference: &Reference, tag: &str) -> Result<Reference> {
    reference.tagged(tag).ok_or_else(|| Failure::bad_request(format!("invalid tag format: {tag:?}")))
}

/// The `platform` query parameter.
#[derive(Deserialize)]
struct PlatformParams {
    platform: Option<String>,
}

/// Parses a platform in the JSON form used since API 1.46, and returns it in command-line form.
fn parse_platform_json(text: Option<&str>) -> Result<Option<String>> {
    let Some(text) = text.filter(|text| !text.is_empty()) else { return Ok(None) };
    let parse_error = |error| Failure::bad_request(format!("failed to parse platform: {error}"));
    let mut platform: Platform = serde_json::from_str(text).map_err(parse_error)?;
    platform.variant = platform.variant.filter(|variant| !variant.is_empty());
    Ok(Some(platform.to_string()))
}

/// Parses the platforms of a request, of which there may be at most one.
fn parse_single_platform(platforms: &[String]) -> Result<Option<String>> {
    match platforms {
        [] => Ok(None),
        [platform] => parse_platform_json(Some(platform)),
        _ => Err(Failure::bad_request("specify no more than one platform: an image is stored for a single platform")),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tower::ServiceExt;

    use super::*;

    #[test]
    fn image_route_splits_name_with_slashes_from_action() {
        assert_eq!(split_name_and_action("json"), (None, "json"));
        assert_eq!(
            split_name_and_action("localhost:5000/team/app:1/json"),
            (Some("localhost:5000/team/app:1"), "json")
        );
    }

    #[tokio::test]
    async fn image_delete_route_takes_whole_path_as_image_name() {
        async fn name(ImageName(name): ImageName) -> String {
            name
        }
        let router = Router::new().route("/images/{*address}", get(name).delete(name));
        for (method, address, expected) in [
            ("GET", "/images/team/app:1/json", "team/app:1"),
            ("GET", "/images/localhost%3A5000%2Fapp/json", "localhost:5000/app"),
            ("DELETE", "/images/team/json", "team/json"),
            ("DELETE", "/images/json", "json"),
        ] {
            let request = Request::builder().method(method).uri(address).body(Body::empty()).unwrap();
            let response = router.clone().oneshot(request).await.unwrap();
            let body = axum::body::to_bytes(response.into_body(), 1 << 10).await.unwrap();
            assert_eq!(body, expected);
        }
    }

    #[test]
    fn repo_and_tag_params_combine_into_image_reference() {
        let name = |repository: &str, tag: &str| {
            parse_repo_and_tag(repository, tag).map(|name| name.map(|name| name.familiar_reference()))
        };
        assert_eq!(name("", "1").unwrap(), None);
        assert_eq!(name("app", "").unwrap().as_deref(), Some("app:latest"));
        assert_eq!(name("localhost:5000/app:1", "2").unwrap().as_deref(), Some("localhost:5000/app:2"));
        let pinned = format!("app@sha256:{}", "0".repeat(64));
        for (repository, tag) in [("App", ""), ("app", "a/b"), (pinned.as_str(), "")] {
            name(repository, tag).unwrap_err();
        }
    }

    #[test]
    fn platform_param_is_parsed_as_single_json_object() {
        let read = |text: &str| parse_platform_json(Some(text)).unwrap();
        assert_eq!(read(r#"{"os":"linux","architecture":"arm64","variant":"v8"}"#).as_deref(), Some("linux/arm64/v8"));
        assert_eq!(read(r#"{"os":"linux","architecture":"amd64","variant":""}"#).as_deref(), Some("linux/amd64"));
        assert_eq!(read(""), None);
        parse_platform_json(Some("linux/amd64")).unwrap_err();
        let platforms = vec![r#"{"os":"linux","architecture":"arm64"}"#.to_owned(); 2];
        assert_eq!(parse_single_platform(&platforms[..1]).unwrap().as_deref(), Some("linux/arm64"));
        assert_eq!(parse_single_platform(&[]).unwrap(), None);
        assert!(parse_single_platform(&platforms).unwrap_err().message().contains("no more than one"));
    }
}
