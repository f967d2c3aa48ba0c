//! Handlers that list and inspect containers and list their processes (`top`).

use axum::extract::{Path, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use serde::Deserialize;
use serde_json::Value;
use skep_common::names::short_id;
use skep_engine::docker::container::{Container, Summary, SummaryHealth, Top};
use skep_engine::docker::image::Descriptor;
use skep_engine::host::containers::ListContainers;
use skep_engine::{Error, ErrorKind};

use super::execs::Execs;
use super::parse_number_param;
use crate::Node;
use crate::failure::Result;
use crate::images::load_manifest_descriptors;
use crate::query::{Flag, Query, parse_filters};
use crate::response::{remove_empty_fields, remove_fields, to_json_value};
use crate::transfer::run_for_request;
use crate::version::Version;

/// Top-level `NetworkSettings` fields for the default bridge, removed in API 1.52.
const LEGACY_BRIDGE_FIELDS: [&str; 14] = [
    "Bridge",
    "HairpinMode",
    "LinkLocalIPv6Address",
    "LinkLocalIPv6PrefixLen",
    "SecondaryIPAddresses",
    "SecondaryIPv6Addresses",
    "EndpointID",
    "Gateway",
    "GlobalIPv6Address",
    "GlobalIPv6PrefixLen",
    "IPAddress",
    "IPPrefixLen",
    "IPv6Gateway",
    "MacAddress",
];

/// Estimated JSON size of a list entry for a container with few labels and ports.
const SUMMARY_BYTES: usize = 1200;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ListParams {
    all: Flag,
    limit: String,
    size: Flag,
    filters: String,
}

/// `GET /containers/json`
pub(super) async fn list_containers(
    State(node): State<Node>,
    version: Version,
    Query(params): Query<ListParams>,
) -> Result<Response> {
    // Some clients always send a limit, with -1 meaning all.
    let limit = parse_number_param::<i64>("limit", &params.limit)?.and_then(|limit| usize::try_from(limit).ok());
    let request = ListContainers {
        all: params.all.0,
        limit: limit.filter(|limit| *limit > 0),
        size: params.size.0,
        brief: false,
        filters: parse_filters(Some(&params.filters))?,
    };
    let body = run_for_request(move || {
        let containers = node.engine.list_containers(&request)?;
        let iter_image_ids = || containers.iter().map(|container| container.image_id.as_str());
        let manifests = load_manifest_descriptors(&node.engine, iter_image_ids(), version)?;
        let manifests: Vec<Option<Descriptor>> = iter_image_ids().map(|image| manifests.get(image).cloned()).collect();
        let summaries = containers.into_iter().zip(manifests).map(|(container, image_manifest_descriptor)| Summary {
            health: health_for_api_version(container.health, version),
            image_manifest_descriptor,
            ..container
        });
        let summaries: Vec<Summary> = summaries.collect();
        // Serialize on this thread and into one buffer: the response is large when there are many containers.
        let mut json_bytes = Vec::with_capacity(SUMMARY_BYTES * (summaries.len() + 1));
        serde_json::to_writer(&mut json_bytes, &summaries)
            .map_err(|error| Error::new(ErrorKind::Internal, error.to_string()))?;
        Ok::<_, Error>(json_bytes)
    });
    Ok(([(header::CONTENT_TYPE, "application/json")], body.await?).into_response())
}

/// The health field of a container list entry, adapted to the client's API version.
fn health_for_api_version(health: Option<SummaryHealth>, version: Version) -> Option<SummaryHealth> {
    let default_health = || SummaryHealth { status: "none".to_owned(), failing_streak: 0 };
    (version >= Version(52)).then(|| health.unwrap_or_else(default_health))
}

fn add_manifest_descriptor(container: &mut Value, manifest: Option<&Descriptor>) {
    if let Some(manifest) = manifest {
        container["ImageManifestDescriptor"] = to_json_value(manifest);
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct InspectParams {
    size: Flag,
}

/// `GET /containers/NAME/ALIAS/json`: inspects the container that a legacy link points to.
pub(super) async fn inspect_link(
    node: State<Node>,
    execs: Extension<Execs>,
    version: Version,
    Path((name, alias)): Path<(String, String)>,
    query: Query<InspectParams>,
) -> Result<Json<Value>> {
    inspect_container(node, execs, version, Path(format!("{name}/{alias}")), query).await
}

/// `GET /containers/ID/json`
pub(super) async fn inspect_container(
    State(node): State<Node>,
    Extension(exec_registry): Extension<Execs>,
    version: Version,
    Path(id): Path<String>,
    Query(params): Query<InspectParams>,
) -> Result<Json<Value>> {
    let inspect_result = run_for_request(move || {
        let container = node.engine.inspect_container(&id, params.size.0)?;
        let manifest =
            load_manifest_descriptors(&node.engine, [container.image.as_str()], version)?.into_values().next();
        Ok::<_, Error>((container, manifest))
    });
    let (container, manifest) = inspect_result.await?;
    let container = Container { exec_ids: exec_registry.active_ids_for_container(&container.id), ..container };
    Ok(Json(inspect_json_for_api_version(container, manifest.as_ref(), version)))
}

fn inspect_json_for_api_version(mut container: Container, manifest: Option<&Descriptor>, version: Version) -> Value {
    if version < Version(45) {
        add_legacy_aliases(&mut container);
    }
    let mut response = to_json_value(&container);
    if version >= Version(52) {
        remove_fields(&mut response["NetworkSettings"], &LEGACY_BRIDGE_FIELDS);
        remove_empty_fields(&mut response["Config"], &["OnBuild"]);
    }
    add_manifest_descriptor(&mut response, manifest);
    response
}

/// Before API 1.45, a container's short ID and hostname were listed among its network aliases.
fn add_legacy_aliases(container: &mut Container) {
    let implicit_aliases = [short_id(&container.id), &container.config.hostname];
    for (name, network) in &mut container.network_settings.networks {
        if matches!(name.as_str(), "bridge" | "host" | "none") {
            continue;
        }
        let aliases = network.aliases.get_or_insert_default();
        for name in implicit_aliases {
            if !aliases.iter().any(|alias| alias == name) {
                aliases.push(name.to_owned());
            }
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct TopParams {
    ps_args: String,
}

/// `GET /containers/ID/top`
pub(super) async fn list_container_processes(
    State(node): State<Node>,
    Path(id): Path<String>,
    Query(params): Query<TopParams>,
) -> Result<Json<Top>> {
    let options: Vec<String> = params.ps_args.split_whitespace().map(str::to_owned).collect();
    run_for_request(move || node.engine.top_container(&id, &options)).await.map(Json)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_engine::docker::create::EndpointSettings;

    use super::*;

    #[test]
    fn container_list_includes_health_since_api_1_52() {
        let health = |version, status: Option<&str>| {
            let found = status.map(|status| SummaryHealth { status: status.to_owned(), failing_streak: 0 });
            health_for_api_version(found, Version(version)).map(|health| health.status)
        };
        assert_eq!(health(51, Some("healthy")), None);
        assert_eq!(health(52, Some("healthy")).as_deref(), Some("healthy"));
        assert_eq!(health(52, None).as_deref(), Some("none"));
    }

    #[test]
    fn container_inspect_omits_legacy_fields_since_api_1_52() {
        let manifest = Descriptor { digest: Some("sha256:0".to_owned()), ..Descriptor::default() };
        let shaped = |version| inspect_json_for_api_version(Container::default(), Some(&manifest), Version(version));
        let (old, new) = (shaped(51), shaped(52));
        assert_eq!(old["ImageManifestDescriptor"]["digest"], "sha256:0");
        assert_eq!((&old["NetworkSettings"]["IPAddress"], &old["Config"]["OnBuild"]), (&json!(""), &Value::Null));
        let settings = new["NetworkSettings"].as_object().map(|all| all.keys().cloned().collect::<Vec<_>>());
        assert_eq!(settings.unwrap_or_default(), ["SandboxID", "SandboxKey", "Ports", "Networks"]);
        assert!(old["Config"].get("OnBuild").is_some() && new["Config"].get("OnBuild").is_none());
    }

    #[test]
    fn container_inspect_lists_short_id_as_network_alias_until_api_1_44() {
        let aliases = |version, network: &str| {
            let mut container = Container { id: "0123456789abcdef".to_owned(), ..Container::default() };
            container.config.hostname = "0123456789ab".to_owned();
            let settings = EndpointSettings { aliases: Some(vec!["db".to_owned()]), ..EndpointSettings::default() };
            container.network_settings.networks.insert(network.to_owned(), settings);
            inspect_json_for_api_version(container, None, Version(version))["NetworkSettings"]["Networks"][network]["Aliases"]
                .take()
        };
        assert_eq!(aliases(44, "app"), json!(["db", "0123456789ab"]));
        assert_eq!([aliases(45, "app"), aliases(44, "bridge")], [json!(["db"]), json!(["db"])]);
    }
}
