//! Handlers for local images: list, inspect, history, tag, remove, prune and commit.

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use skep_engine::docker::create::Config;
use skep_engine::docker::image::{Deleted, Descriptor, HistoryItem, Image, Summary};
use skep_engine::host::images::{CommitContainer, ListImages, PlatformChoice, PruneImages};
use skep_engine::{Engine, Error, ErrorKind};
use skep_image::Reference;

use super::{ImageName, PlatformParams, parse_platform_json, parse_repo_and_tag, parse_single_platform};
use crate::Node;
use crate::failure::{Failure, Result, page_not_found};
use crate::query::{self, FiltersParam, Flag, OptionalBody, Query, QueryPairs};
use crate::response::{remove_empty_fields, to_json_value};
use crate::transfer::run_for_request;
use crate::version::Version;

/// Query parameters that limit how much build cache is kept.
const BUILD_LIMITS: [&str; 4] = ["keep-storage", "reserved-space", "max-used-space", "min-free-space"];

#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub(super) struct ListParams {
    filters: Option<String>,
    /// An image name, sent by clients before API 1.41.
    filter: String,
    shared_size: Flag,
    manifests: Flag,
    identity: Flag,
}

/// `GET /images/json`. There are no intermediate images, so `all` has no effect.
pub(super) async fn list_images(
    State(node): State<Node>,
    version: Version,
    Query(params): Query<ListParams>,
) -> Result<Json<Vec<Value>>> {
    let mut filters = query::parse_filters(params.filters.as_deref())?;
    if version < Version(41) && !params.filter.is_empty() {
        filters.add("reference", params.filter);
    }
    let with_identity = params.identity.0 && version >= Version(54);
    if with_identity && !params.manifests.0 {
        return Err(Failure::bad_request("conflicting options: identity requires manifests=1"));
    }
    let (shared_size, manifests, count_containers) = (params.shared_size.0, params.manifests.0, version >= Version(51));
    let request = ListImages { name: None, filters, shared_size, manifests, containers: count_containers };
    let response = run_for_request(move || {
        let mut images = node.engine.list_images(&request)?;
        images.iter_mut().for_each(|image| adapt_summary_to_version(image, version));
        let manifests = load_manifest_descriptors(&node.engine, images.iter().map(|image| image.id.as_str()), version)?;
        let to_json = |image: &Summary| summary_to_json(image, manifests.get(image.id.as_str()), with_identity);
        Ok::<_, Error>(images.iter().map(to_json).collect())
    });
    response.await.map(Json)
}

fn summary_to_json(image: &Summary, manifest: Option<&Descriptor>, with_identity: bool) -> Value {
    let mut summary = to_json_value(image);
    if let Some(manifest) = manifest {
        summary["Descriptor"] = to_json_value(manifest);
    }
    if let Some(identity) = build_image_identity_json(image.repo_digests.iter().flatten()).filter(|_| with_identity) {
        for manifest in summary["Manifests"].as_array_mut().into_iter().flatten() {
            manifest["ImageData"]["Identity"] = identity.clone();
        }
    }
    summary
}

/// Manifest descriptors by image ID; empty for API versions that lack them.
pub(crate) fn load_manifest_descriptors<'a>(
    engine: &Engine,
    image_ids: impl IntoIterator<Item = &'a str>,
    version: Version,
) -> Result<BTreeMap<&'a str, Descriptor>, Error> {
    match version < Version(48) {
        true => Ok(BTreeMap::new()),
        false => engine.image_descriptors(image_ids),
    }
}

/// Builds the image's `Identity`: the registry repositories that are known to contain it.
fn build_image_identity_json<'a>(digests: impl Iterator<Item = &'a String>) -> Option<Value> {
    let repository_names = digests.filter_map(|digest| digest.parse().ok()).map(|name: Reference| name.name());
    let repositories: BTreeSet<String> = repository_names.collect();
    let pull_sources: Vec<Value> = repositories.iter().map(|name| json!({ "Repository": name })).collect();
    (!pull_sources.is_empty()).then(|| json!({ "Pull": pull_sources }))
}

/// Adapts an image summary to the client's API version.
pub(crate) fn adapt_summary_to_version(image: &mut Summary, version: Version) {
    let is_nameless = |names: &Option<Vec<String>>| names.iter().flatten().next().is_none();
    if version < Version(43) && is_nameless(&image.repo_tags) && is_nameless(&image.repo_digests) {
        image.repo_tags = Some(vec!["<none>:<none>".to_owned()]);
        image.repo_digests = Some(vec!["<none>@<none>".to_owned()]);
    }
    if version >= Version(44) {
        image.virtual_size = None;
    }
}

#[derive(Deserialize)]
pub(super) struct InspectParams {
    platform: Option<String>,
    #[serde(default)]
    manifests: Flag,
}

/// `GET /images/NAME/json`
pub(super) async fn inspect_image(
    State(node): State<Node>,
    ImageName(name): ImageName,
    version: Version,
    Query(params): Query<InspectParams>,
) -> Result<Json<Value>> {
    let platform = parse_platform_json(params.platform.as_deref())?;
    if params.manifests.0 && platform.is_some() {
        let message = "conflicting options: manifests and platform options cannot both be set";
        return Err(Failure::bad_request(message));
    }
    let platform = PlatformChoice::read(platform.as_deref())?;
    let inspect_result = run_for_request(move || {
        let mut image = node.engine.inspect_image(&name, &platform)?;
        if params.manifests.0 {
            image.manifests = Some(node.engine.image_manifests(&name)?);
        }
        image.descriptor = load_manifest_descriptors(&node.engine, [image.id.as_str()], version)?.into_values().next();
        Ok::<_, Error>(image)
    });
    Ok(Json(inspect_json_for_api_version(inspect_result.await?, version)))
}

fn inspect_json_for_api_version(mut image: Image, version: Version) -> Value {
    let config = &mut image.config;
    config.on_build.get_or_insert_default();
    if version < Version(50) {
        for text in [&mut config.hostname, &mut config.domainname, &mut config.image] {
            text.get_or_insert_default();
        }
        let attach_flags = [&mut config.attach_stdin, &mut config.attach_stdout, &mut config.attach_stderr];
        let terminal_flags = [&mut config.tty, &mut config.open_stdin, &mut config.stdin_once];
        for flag in attach_flags.into_iter().chain(terminal_flags) {
            flag.get_or_insert_default();
        }
    }
    // Docker omits `ContainerConfig` from API 1.45 on. skep keeps it because Compose 1 uses the newest API version and reads the image's
    // volumes from this field when it recreates a container.
    image.container_config = Some(image.config.clone());
    if version < Version(45) {
        image.container = Some(String::new());
    }
    if version < Version(44) {
        image.virtual_size = Some(image.size);
    }
    let mut response = to_json_value(&image);
    if version >= Version(52) {
        remove_empty_fields(&mut response, &["Parent", "Comment", "DockerVersion", "Author"]);
        let omit_if_empty = ["Cmd", "Entrypoint", "Env", "Labels", "OnBuild", "User", "Volumes", "WorkingDir"];
        remove_empty_fields(&mut response["Config"], &omit_if_empty);
    }
    if let Some(identity) = build_image_identity_json(image.repo_digests.iter()).filter(|_| version >= Version(53)) {
        response["Identity"] = identity;
    }
    response
}

/// `GET /images/NAME/attestations`
pub(super) async fn reject_attestations_request(version: Version) -> Failure {
    if version < Version(55) {
        return page_not_found().await;
    }
    let message = "attestations are not supported: skep stores only the runnable image, not its attestations";
    Error::new(ErrorKind::NotSupported, message).into()
}

/// `GET /images/NAME/history`
pub(super) async fn get_image_history(
    State(node): State<Node>,
    ImageName(name): ImageName,
    Query(params): Query<PlatformParams>,
) -> Result<Json<Vec<HistoryItem>>> {
    let platform = PlatformChoice::read(parse_platform_json(params.platform.as_deref())?.as_deref())?;
    run_for_request(move || node.engine.image_history(&name, &platform)).await.map(Json)
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct TagParams {
    repo: String,
    tag: String,
}

/// `POST /images/NAME/tag`
pub(super) async fn tag_image(
    State(node): State<Node>,
    ImageName(name): ImageName,
    Query(params): Query<TagParams>,
) -> Result<StatusCode> {
    let target_reference = parse_repo_and_tag(&params.repo, &params.tag)?;
    let target_reference =
        target_reference.ok_or_else(|| Failure::bad_request("repo is required: it is the new name of the image"))?;
    if target_reference.familiar_name() == "sha256" {
        let message = "refusing to create an ambiguous tag using digest algorithm as name";
        return Err(Failure::bad_request(message));
    }
    run_for_request(move || node.engine.tag_image(&name, &target_reference)).await?;
    Ok(StatusCode::CREATED)
}

#[derive(Deserialize)]
pub(super) struct RemoveParams {
    #[serde(default)]
    force: Flag,
}

/// `DELETE /images/NAME`. There are no intermediate images, so `noprune` has no effect.
pub(super) async fn remove_image(
    State(node): State<Node>,
    ImageName(name): ImageName,
    Query(params): Query<RemoveParams>,
    query_pairs: QueryPairs,
) -> Result<Json<Vec<Deleted>>> {
    let platform = PlatformChoice::read(parse_single_platform(&query_pairs.of("platforms"))?.as_deref())?;
    run_for_request(move || node.engine.remove_image(&name, params.force.0, &platform)).await.map(Json)
}

/// `POST /images/prune`
pub(super) async fn prune_images(State(node): State<Node>, FiltersParam(filters): FiltersParam) -> Result<Json<Value>> {
    let (prune_report, warning) = run_for_request(move || node.engine.prune_images(&PruneImages { filters })).await?;
    if let Some(warning) = warning {
        tracing::warn!("{warning}");
    }
    let deleted_images = Some(prune_report.images_deleted).filter(|deleted_images| !deleted_images.is_empty());
    Ok(Json(json!({ "ImagesDeleted": deleted_images, "SpaceReclaimed": prune_report.space_reclaimed })))
}

/// `POST /build/prune`. Removes the whole build cache, with or without the `all` parameter.
pub(super) async fn prune_build_cache(
    State(node): State<Node>,
    FiltersParam(filters): FiltersParam,
    query_pairs: QueryPairs,
) -> Result<Json<Value>> {
    let is_limit_set = |limit: &str| query_pairs.of(limit).iter().any(|bytes| !matches!(bytes.as_str(), "" | "0"));
    if let Some(limit) = BUILD_LIMITS.into_iter().find(|limit| is_limit_set(limit)) {
        let message = format!("{limit} is not supported: prune the build cache by the filter `until`");
        return Err(Error::new(ErrorKind::NotSupported, message).into());
    }
    let (ids, reclaimed_bytes) = run_for_request(move || node.engine.prune_builds(&filters)).await?;
    let deleted_caches = Some(ids).filter(|ids| !ids.is_empty());
    Ok(Json(json!({ "CachesDeleted": deleted_caches, "SpaceReclaimed": reclaimed_bytes })))
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct CommitParams {
    container: String,
    repo: String,
    tag: String,
    author: String,
    comment: String,
    pause: Option<Flag>,
}

/// `POST /commit`
pub(super) async fn commit_container(
    State(node): State<Node>,
    Query(params): Query<CommitParams>,
    query_pairs: QueryPairs,
    OptionalBody(config): OptionalBody<Config>,
) -> Result<(StatusCode, Json<Value>)> {
    let request = CommitContainer {
        reference: parse_repo_and_tag(&params.repo, &params.tag)?,
        container: params.container,
        author: params.author,
        comment: params.comment,
        config,
        changes: query_pairs.of("changes"),
        no_pause: params.pause.is_some_and(|pause| !pause.0),
    };
    let id = run_for_request(move || node.engine.commit_container(&request)).await?;
    Ok((StatusCode::CREATED, Json(json!({ "Id": id }))))
}

#[cfg(test)]
mod tests {
    use skep_engine::docker::image::{ImageData, Manifest};

    use super::*;

    #[test]
    fn image_list_placeholder_tags_and_virtual_size_depend_on_api_version() {
        let shaped = |version| {
            let mut image = Summary { repo_tags: Some(Vec::new()), virtual_size: Some(1), ..Summary::default() };
            adapt_summary_to_version(&mut image, Version(version));
            (image.repo_tags.unwrap_or_default().join(" "), image.virtual_size)
        };
        assert_eq!(shaped(42), ("<none>:<none>".to_owned(), Some(1)));
        assert_eq!(shaped(43), (String::new(), Some(1)));
        assert_eq!(shaped(44), (String::new(), None));
    }

    #[test]
    fn image_inspect_fields_depend_on_api_version() {
        let shaped = |version| {
            let image = Image { size: 7, author: "a".to_owned(), repo_digests: vec![digest()], ..Image::default() };
            inspect_json_for_api_version(image, Version(version))
        };
        let old = shaped(43);
        assert_eq!(
            (&old["VirtualSize"], &old["Config"]["Tty"], &old["Container"]),
            (&json!(7), &json!(false), &json!(""))
        );
        let new = shaped(50);
        assert!(old["ContainerConfig"].is_object() && new["ContainerConfig"].is_object());
        for field in ["VirtualSize", "Container"] {
            assert!(new.get(field).is_none(), "{field}");
        }
        assert!(new["Config"].get("Tty").is_none());
        assert!(new["Config"].get("OnBuild").is_some_and(Value::is_null));
        let newer = shaped(53);
        assert_eq!((newer["Config"].get("OnBuild"), newer.get("Comment"), &newer["Author"]), (None, None, &json!("a")));
        assert!(newer["ContainerConfig"].is_object() && shaped(52).get("Identity").is_none());
        assert_eq!(newer["Identity"]["Pull"][0]["Repository"], "docker.io/library/app");
    }

    fn digest() -> String {
        format!("app@sha256:{}", "0".repeat(64))
    }

    #[test]
    fn image_list_includes_identity_and_descriptor_only_on_request() {
        let manifest = Manifest { image_data: Some(ImageData::default()), ..Manifest::default() };
        let repo_digests = Some(vec![digest()]);
        let image = Summary { manifests: Some(vec![manifest]), repo_digests, ..Summary::default() };
        let of_manifest =
            |with_identity| summary_to_json(&image, None, with_identity)["Manifests"][0]["ImageData"].clone();
        assert_eq!(of_manifest(true)["Identity"]["Pull"][0]["Repository"], "docker.io/library/app");
        assert_eq!(of_manifest(false).get("Identity"), None);
        let descriptor = Descriptor { digest: Some("sha256:0".to_owned()), ..Descriptor::default() };
        assert_eq!(summary_to_json(&image, Some(&descriptor), false)["Descriptor"]["digest"], "sha256:0");
        assert_eq!(summary_to_json(&image, None, false).get("Descriptor"), None);
    }
}
