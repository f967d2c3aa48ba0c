//! Fuzz tests for request bodies: valid bodies with random mutations. `make fuzz` runs many more cases.
//!
//! Each request must succeed or be rejected. Failing cases are saved in `proptest-regressions` and run first from then
//! on.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::FromRequest;
use axum::http::{Method, Request, StatusCode};
use axum::response::IntoResponse;
use http_body_util::BodyExt;
use serde_json::Value;
use skep_engine::docker::service::ServiceSpec;
use skep_engine::host::images::ImportImage;
use skep_test_support::fuzz_json;
use tokio::runtime::Runtime;
use tokio::time::timeout;
use tower::ServiceExt;

use crate::failure::{Failure, Result};
use crate::query;
use crate::serve::tests::node;

/// Timeout for each response.
const TIMEOUT: Duration = Duration::from_secs(60);
/// A container create request as the docker CLI sends it, with a wide range of fields.
const CONTAINER: &str = r#"{
    "Hostname": "h", "Domainname": "d", "User": "1:2", "AttachStdout": true, "Tty": false, "Env": ["A=b"],
    "Cmd": ["sh", "-c", "true"], "Entrypoint": ["/bin/sh"], "Image": "sound", "Volumes": {"/v": {}}, "WorkingDir": "/w",
    "Labels": {"a": "b"}, "ExposedPorts": {"80/tcp": {}}, "StopSignal": "SIGTERM", "StopTimeout": 5,
    "Healthcheck": {"Test": ["CMD", "true"], "Interval": 1000000000, "Timeout": 1000000000, "Retries": 3},
    "HostConfig": {
        "Binds": ["/etc:/e:ro"], "LogConfig": {"Type": "json-file", "Config": {"max-size": "1m"}}, "NetworkMode": "none",
        "PortBindings": {"80/tcp": [{"HostIp": "127.0.0.1", "HostPort": "8080-8090"}]}, "CapAdd": ["NET_ADMIN"],
        "RestartPolicy": {"Name": "on-failure", "MaximumRetryCount": 3}, "CapDrop": ["ALL"], "Dns": ["192.0.2.1"],
        "ExtraHosts": ["a:192.0.2.1"], "GroupAdd": ["5"], "IpcMode": "private", "PidMode": "", "OomScoreAdj": 10,
        "SecurityOpt": ["no-new-privileges"], "Tmpfs": {"/t": "size=1m"}, "ShmSize": 67108864, "ReadonlyRootfs": true,
        "Sysctls": {"net.ipv4.ip_forward": "1"}, "Ulimits": [{"Name": "nofile", "Soft": 10, "Hard": 20}], "Init": true,
        "Devices": [{"PathOnHost": "/dev/null", "PathInContainer": "/dev/x", "CgroupPermissions": "rwm"}],
        "Mounts": [
            {"Type": "volume", "Source": "kept", "Target": "/m", "VolumeOptions": {"Labels": {"a": "b"}}},
            {"Type": "tmpfs", "Target": "/n", "TmpfsOptions": {"SizeBytes": 100000, "Mode": 511}},
            {"Type": "bind", "Source": "/etc", "Target": "/o", "BindOptions": {"Propagation": "rprivate"}}
        ]
    },
    "NetworkingConfig": {"EndpointsConfig": {"none": {"IPAMConfig": null, "DriverOpts": null}}}
}"#;
/// The equivalent request for a service.
const SERVICE: &str = r#"{
    "Name": "web", "Labels": {"a": "b"},
    "TaskTemplate": {
        "ContainerSpec": {
            "Image": "busybox", "Command": ["sh"], "Args": ["-c", "true"], "Env": ["A=b"], "User": "1", "Groups": ["5"],
            "Hosts": ["192.0.2.1 a"], "DNSConfig": {"Nameservers": ["192.0.2.1"]}, "CapabilityAdd": ["NET_ADMIN"],
            "StopGracePeriod": 1000000000, "Healthcheck": {"Test": ["CMD", "true"], "Interval": 1000000000},
            "Privileges": {"Seccomp": {"Mode": "unconfined"}, "SELinuxContext": {"Level": "s0"}},
            "Ulimits": [{"Name": "nofile", "Soft": 10, "Hard": 20}], "Sysctls": {"net.ipv4.ip_forward": "1"},
            "Mounts": [{"Type": "volume", "Source": "kept", "Target": "/v"}, {"Type": "tmpfs", "Target": "/n"}],
            "Secrets": [{"SecretID": "a", "SecretName": "a", "File": {"Name": "a", "UID": "0", "GID": "0", "Mode": 292}}]
        },
        "Resources": {
            "Limits": {"NanoCPUs": 1000000000, "MemoryBytes": 67108864, "Pids": 100},
            "Reservations": {"GenericResources": [{"DiscreteResourceSpec": {"Kind": "GPU", "Value": 1}}]}
        },
        "RestartPolicy": {"Condition": "any", "Delay": 5000000000, "MaxAttempts": 3},
        "Placement": {
            "Constraints": ["node.role==manager"], "MaxReplicas": 1,
            "Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.a"}}]
        },
        "Networks": [{"Target": "app", "Aliases": ["a"]}], "ForceUpdate": 0, "Runtime": "container",
        "LogDriver": {"Name": "json-file", "Options": {"max-size": "1m"}}
    },
    "Mode": {"Replicated": {"Replicas": 2}},
    "UpdateConfig": {"Parallelism": 1, "FailureAction": "pause", "MaxFailureRatio": 0.5, "Order": "stop-first"},
    "EndpointSpec": {"Mode": "vip", "Ports": [{"Protocol": "tcp", "TargetPort": 80, "PublishMode": "ingress"}]}
}"#;

/// Passes many mutated bodies to `respond`, which returns the response status for each.
#[track_caller]
fn each(valid: &Value, respond: impl AsyncFn(Value) -> StatusCode) {
    let runtime = Runtime::new().unwrap();
    fuzz_json::each(valid, |body| {
        let status =
            runtime.block_on(async { timeout(skep_test_support::slow(TIMEOUT), respond(body)).await.unwrap() });
        let is_refused = status.is_client_error() || status == StatusCode::NOT_IMPLEMENTED;
        assert!(is_refused || status == StatusCode::CREATED, "{status}");
    });
}

async fn send_request(router: &Router, method: Method, address: &str, body: &Value) -> (StatusCode, Value) {
    let request = Request::builder().method(method).uri(address).body(Body::from(body.to_string())).unwrap();
    let response = router.clone().oneshot(request).await.unwrap();
    let status = response.status();
    let response_body = response.into_body().collect().await.unwrap().to_bytes();
    (status, serde_json::from_slice(&response_body).unwrap_or_default())
}

/// Creates a container, then removes it.
async fn make(router: &Router, body: &Value) -> StatusCode {
    let (status, created) = send_request(router, Method::POST, "/containers/create", body).await;
    if let Some(id) = created["Id"].as_str() {
        let removed =
            send_request(router, Method::DELETE, &format!("/containers/{id}?force=1&v=1"), &Value::Null).await;
        assert_eq!(removed.0, StatusCode::NO_CONTENT, "{}", removed.1);
    }
    status
}

#[test]
fn hostile_container_create_body_is_accepted_or_rejected_cleanly() {
    let directory = tempfile::tempdir().unwrap();
    let node = node(directory.path());
    let valid: Value = serde_json::from_str(CONTAINER).unwrap();
    // Without root, the engine rejects every request.
    let is_root = node.engine.require_root().is_ok();
    if is_root {
        let image = ImportImage { reference: Some("sound".parse().unwrap()), ..ImportImage::default() };
        node.engine.import_image(&image, &mut &[0_u8; 1024][..]).unwrap();
    }
    let router = crate::build_api_router(node);
    let status = Runtime::new().unwrap().block_on(make(&router, &valid));
    assert_eq!(status == StatusCode::CREATED, is_root, "{status}");
    each(&valid, async |body| make(&router, &body).await);
}

/// Runs all the validation that precedes the request to the managers.
async fn check(body: Value) -> Result<()> {
    let request = Request::new(Body::from(body.to_string()));
    let query::Body(spec) = query::Body::<ServiceSpec>::from_request(request, &()).await?;
    skep_engine::swarm::services::check(&spec).map_err(Failure::from)
}

#[test]
fn hostile_service_create_body_is_accepted_or_rejected_cleanly() {
    let valid: Value = serde_json::from_str(SERVICE).unwrap();
    Runtime::new().unwrap().block_on(check(valid.clone())).unwrap();
    each(&valid, async |body| match check(body).await {
        Ok(()) => StatusCode::CREATED,
        Err(failure) => failure.into_response().status(),
    });
}
