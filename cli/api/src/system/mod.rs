//! System routes: ping, version, info, auth, events, disk usage, builds, and stubs for the unsupported plugin API.

mod build;
mod buildkit;
mod events;
mod usage;

use axum::extract::{Path, State};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::IntoResponse;
use axum::routing::{any, get, post};
use axum::{Json, Router};
use serde_json::{Value, json};
use skep_engine::docker::info::{Info, SwarmInfo, Version as Program};
use skep_engine::host::info::daemon_version;
use skep_engine::host::logins::{Login, check_login};
use skep_engine::{Error, ErrorKind};

use crate::Node;
use crate::failure::{Failure, Result};
use crate::query::Body;
use crate::response::to_json_value;
use crate::version::Version;

const NO_PLUGINS: &str = "skep has no plugins: use volume mount options for filesystems that the kernel supports, \
                         and the Container Device Interface for devices";

pub(crate) fn routes() -> Router<Node> {
    Router::new()
        .route("/_ping", get(handle_ping))
        .route("/version", get(get_daemon_version))
        .route("/info", get(get_daemon_info))
        .route("/events", get(events::stream_events))
        .route("/system/df", get(usage::get_disk_usage))
        .route("/auth", post(check_registry_login))
        .route("/build", post(build::handle_build_request))
        .route("/session", post(buildkit::relay_session))
        .route("/grpc", post(buildkit::relay_grpc))
        .route("/plugins", get(list_no_plugins))
        .route("/plugins/{*address}", any(reject_plugin_request))
}

async fn handle_ping(State(node): State<Node>, request_headers: HeaderMap) -> impl IntoResponse {
    let headers = [
        ("cache-control", "no-cache, no-store, must-revalidate"),
        ("pragma", "no-cache"),
        ("builder-version", buildkit::builder_version(&node.builds, &request_headers)),
        ("swarm", swarm_header_value(&node.engine.swarm_info().await)),
    ];
    (headers, "OK")
}

/// The node's swarm state, for the `Swarm` header of a ping.
fn swarm_header_value(swarm: &SwarmInfo) -> &'static str {
    match (swarm.local_node_state.as_str(), swarm.control_available) {
        ("active", true) => "active/manager",
        ("active", false) => "active/worker",
        ("pending", _) => "pending",
        ("error", _) => "error",
        ("locked", _) => "locked",
        _ => "inactive",
    }
}

async fn get_daemon_version() -> Json<Program> {
    Json(daemon_version(&Version::OLDEST.to_string(), &Version::NEWEST.to_string()))
}

async fn get_daemon_info(State(node): State<Node>, version: Version) -> Result<Json<Value>> {
    Ok(Json(info_json_for_api_version(node.engine.daemon_info().await?, version)))
}

fn info_json_for_api_version(mut info: Info, version: Version) -> Value {
    if version < Version(25) {
        let option_name = |option: &String| {
            let first_field = option.split(',').next().unwrap_or_default();
            first_field.trim_start_matches("name=").to_owned()
        };
        info.security_options = info.security_options.iter().map(option_name).collect();
    }
    if version >= Version(49) {
        for commit in [&mut info.containerd_commit, &mut info.runc_commit, &mut info.init_commit].into_iter().flatten()
        {
            commit.remove("Expected");
        }
    }
    // Docker 28 always reports the two bridge netfilter fields as false. Only older clients warn about that value.
    if version == Version(49) {
        (info.bridge_nf_iptables, info.bridge_nf_ip6tables) = (Some(false), Some(false));
    }
    if version < Version(50) {
        info.discovered_devices = None;
    } else {
        info.discovered_devices.get_or_insert_default();
        (info.bridge_nf_iptables, info.bridge_nf_ip6tables) = (None, None);
    }
    let mut body = to_json_value(&info);
    if version >= Version(49) {
        body["FirewallBackend"] = json!({ "Driver": "nftables" });
    }
    body
}

/// Validates registry credentials. The client stores them itself.
async fn check_registry_login(State(node): State<Node>, Body(login): Body<Login>) -> Result<Json<Value>> {
    check_login(&login, &node.environment).await?;
    Ok(Json(json!({ "Status": "Login Succeeded", "IdentityToken": "" })))
}

async fn list_no_plugins() -> Json<Value> {
    Json(json!([]))
}

/// Inspecting a plugin returns 404, so that clients that look up a name across all object types continue.
async fn reject_plugin_request(method: Method, Path(address): Path<String>) -> Failure {
    match address.strip_suffix("/json") {
        Some(name) if method == Method::GET => {
            Failure::new(StatusCode::NOT_FOUND, format!("plugin {name:?} not found: {NO_PLUGINS}"))
        }
        _ => Error::new(ErrorKind::NotSupported, NO_PLUGINS).into(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Map;

    use super::*;

    #[test]
    fn ping_swarm_header_reports_node_state_and_role() {
        let header_for = |state: &str, control_available| {
            swarm_header_value(&SwarmInfo {
                local_node_state: state.to_owned(),
                control_available,
                ..SwarmInfo::default()
            })
        };
        assert_eq!([header_for("active", true), header_for("active", false)], ["active/manager", "active/worker"]);
        assert_eq!([header_for("locked", false), header_for("inactive", false)], ["locked", "inactive"]);
    }

    #[test]
    fn info_json_fields_match_requested_api_version() {
        let shaped = |version| {
            let commit = Map::from_iter([("ID".to_owned(), json!("N/A")), ("Expected".to_owned(), json!("N/A"))]);
            let info = Info {
                security_options: vec!["name=seccomp,profile=builtin".to_owned()],
                bridge_nf_iptables: Some(true),
                runc_commit: Some(commit),
                ..Info::default()
            };
            info_json_for_api_version(info, Version(version))
        };
        assert_eq!(shaped(24)["SecurityOptions"], json!(["seccomp"]));
        let (old, new) = (shaped(41), shaped(50));
        assert_eq!(old["SecurityOptions"], json!(["name=seccomp,profile=builtin"]));
        assert_eq!((&old["RuncCommit"]["Expected"], &old["BridgeNfIptables"]), (&json!("N/A"), &json!(true)));
        assert_eq!((old.get("DiscoveredDevices"), &new["DiscoveredDevices"]), (None, &json!([])));
        assert_eq!((new["RuncCommit"].get("Expected"), new.get("BridgeNfIptables")), (None, None));
        assert_eq!((shaped(48).get("FirewallBackend"), &new["FirewallBackend"]["Driver"]), (None, &json!("nftables")));
    }
}
