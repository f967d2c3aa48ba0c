//! Tests for the conversion and validation of service requests.
#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};
use skep_worker::mount::{Kind, MountSpec, from_proto_mount};

use super::*;
use crate::convert::container::mounts::to_docker;
use crate::convert::service_to_docker;

fn read(body: Value) -> Result<ServiceSpec> {
    to_proto_spec(&serde_json::from_value(body).unwrap())
}

fn body(container: Value) -> Value {
    json!({"Name": "web", "Labels": {}, "TaskTemplate": {"ContainerSpec": container, "ForceUpdate": 0}, "Mode": {}})
}

#[test]
fn service_spec_round_trips_through_proto() {
    let request = json!({
        "Name": "web", "Labels": {"a": "b"},
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": "bb:1", "Args": ["sleep", "1"], "Env": ["A=B"], "Init": true, "TTY": true,
                "Mounts": [{"Type": "bind", "Source": "/tmp", "Target": "/h", "ReadOnly": true}],
                "StopGracePeriod": 3_000_000_000_i64,
                "Healthcheck": {"Test": ["CMD-SHELL", "true"], "Interval": 5},
                "Hosts": ["1.2.3.4 x"], "DNSConfig": {"Search": ["ex.org"]}, "Isolation": "default",
                "Ulimits": [{"Name": "nofile", "Hard": 20, "Soft": 10}], "Privileged": true, "PidMode": "host",
                "Devices": [{"PathOnHost": "/dev/fuse", "PathInContainer": "/dev/x", "CgroupPermissions": "rw"}],
                "IpcMode": "private", "UsernsMode": "host", "ShmSize": 33_554_432, "Privileges": {"NoNewPrivileges": true},
            },
            "Resources": {"Limits": {"MemoryBytes": 67_108_864, "Pids": 20}, "Reservations": {}, "SwapBytes": 0},
            "RestartPolicy": {"Condition": "on-failure", "Delay": 2, "MaxAttempts": 3, "Window": 10},
            "Placement": {
                "Constraints": ["node.role==manager"],
                "Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.dc"}}], "MaxReplicas": 5,
            },
            "Networks": [{"Target": "n1", "Aliases": ["w"]}],
            "LogDriver": {"Name": "json-file", "Options": {"max-size": "1m"}},
            "ForceUpdate": 2, "Runtime": "container",
        },
        "Mode": {"Replicated": {"Replicas": 2}},
        "UpdateConfig": {
            "Parallelism": 2, "Delay": 1, "FailureAction": "rollback", "Monitor": 7, "MaxFailureRatio": 0.5,
            "Order": "start-first",
        },
        "EndpointSpec": {
            "Mode": "vip", "Balance": "source", "IdleTimeout": 90_000_000_000_i64,
            "Ports": [
                {"Name": "dns", "Protocol": "udp", "TargetPort": 82, "PublishedPort": 8082, "PublishMode": "host"},
            ],
        },
    });
    let spec = read(request.clone()).unwrap();
    assert_eq!(serde_json::to_value(service_to_docker::to_docker_spec(Some(&spec))).unwrap(), request);
}

#[test]
fn service_mount_round_trips_through_proto() {
    let spec = MountSpec {
        source: "data".to_owned(),
        target: "/data".to_owned(),
        read_only: true,
        no_copy: true,
        volume_labels: [("a".to_owned(), "b".to_owned())].into(),
        volume_driver: "local".to_owned(),
        volume_options: [("o".to_owned(), "x,y".to_owned())].into(),
        volume_subpath: "a/b".to_owned(),
        ..MountSpec::default()
    };
    let memory = MountSpec { tmpfs_size: Some(1), tmpfs_mode: Some(0o700), ..MountSpec::tmpfs("/t", "") };
    let bind = MountSpec {
        kind: Kind::Bind,
        source: "/a".to_owned(),
        propagation: "rslave".to_owned(),
        create_source: true,
        target: "/b".to_owned(),
        ..MountSpec::default()
    };
    let image = MountSpec {
        kind: Kind::Image,
        source: "tools".to_owned(),
        image_subpath: "bin".to_owned(),
        target: "/i".to_owned(),
        ..MountSpec::default()
    };
    for spec in [spec, memory, bind, image] {
        assert_eq!(from_proto_mount(&super::to_proto_mount(&to_docker(&spec)).unwrap()), spec);
    }
}

#[test]
fn service_mode_defaults_to_one_replica() {
    let spec = read(body(json!({"Image": "x"}))).unwrap();
    assert_eq!(spec.mode, Some(service_spec::Mode::Replicated(ReplicatedService { replicas: 1 })));
}

#[test]
fn invalid_service_container_fields_are_rejected_by_name() {
    for (container, name) in [
        (json!({"Secrets": [{"SecretName": "x", "File": {"UID": "me"}}]}), "invalid uid of x"),
        (json!({"Configs": [{"ConfigName": "x", "Runtime": {}}]}), "a Runtime target"),
        (json!({"Privileges": {"CredentialSpec": {"Config": "x"}}}), "only to Windows containers"),
        (json!({"Mounts": [{"Type": "npipe", "Target": "/x"}]}), "mount type unknown"),
        (json!({"Mounts": [{"Type": "volume", "Target": "/x", "ClusterOptions": {"A": 1}}]}), "ClusterOptions"),
        (json!({"Mounts": [{"Type": "volume", "Target": "/x", "ImageOptions": {"Subpath": "y"}}]}), "ImageOptions"),
        (json!({"Mounts": [{"Type": "bind", "Target": "/x"}]}), "field Source must not be empty"),
        (json!({"Mounts": [{"Type": "bind", "Target": "/x", "BindOptions": {"NonRecursive": true}}]}), "NonRecursive"),
        (
            json!({"Mounts": [{"Type": "bind", "Target": "/x", "BindOptions": {"ReadOnlyNonRecursive": true}}]}),
            "ReadOnlyNonRecursive",
        ),
        (json!({"Mounts": [{"Type": "tmpfs", "Target": "/x", "TmpfsOptions": {"Options": [["ro"]]}}]}), "Options"),
    ] {
        let error = read(body(container)).unwrap_err().to_string();
        assert!(error.contains(name), "{name}: {error}");
    }
    read(body(json!({"Secrets": [], "Privileges": {"CredentialSpec": null}}))).unwrap();
}

#[test]
fn unknown_service_field_is_rejected_unless_empty() {
    for pointer in ["", "/TaskTemplate", "/TaskTemplate/ContainerSpec"] {
        let mut body = body(json!({"Image": "x"}));
        body.pointer_mut(pointer).unwrap()["A"] = json!([""]);
        read(body.clone()).unwrap();
        body.pointer_mut(pointer).unwrap()["A"] = json!([1]);
        assert_eq!(read(body).unwrap_err().to_string(), "A is not supported: [1]", "{pointer}");
    }
}

fn refused(change: impl FnOnce(&mut docker::ServiceSpec)) -> String {
    let mut request = docker::ServiceSpec::default();
    change(&mut request);
    to_proto_spec(&request).unwrap_err().to_string()
}

#[test]
fn invalid_service_spec_values_are_rejected() {
    let text = |text: &str| Some(text.to_owned());
    let limits = |limits| Some(docker::ResourceRequirements { limits: Some(limits), ..Default::default() });
    let amounts = docker::Amounts::default;
    for (expected, message) in [
        (
            "invalid restart condition \"x\", only none, on-failure and any are supported",
            refused(|spec| {
                let policy = docker::RestartPolicy { condition: text("x"), ..docker::RestartPolicy::default() };
                spec.task_template.restart_policy = Some(policy);
            }),
        ),
        (
            "invalid order \"x\", only start-first and stop-first are supported",
            refused(|spec| {
                let config = docker::UpdateConfig { order: text("x"), ..docker::UpdateConfig::default() };
                spec.update_config = Some(config);
            }),
        ),
        (
            "invalid failure action \"rollback\"",
            refused(|spec| {
                let failure_action = text("rollback");
                spec.rollback_config = Some(docker::UpdateConfig { failure_action, ..Default::default() });
            }),
        ),
        (
            "the failure ratio 1.5 is not between 0 and 1",
            refused(|spec| {
                spec.update_config = Some(serde_json::from_value(json!({"MaxFailureRatio": 1.5})).unwrap());
            }),
        ),
        (
            "invalid endpoint mode \"x\", only vip and dnsrr are supported",
            refused(|spec| spec.endpoint_spec.get_or_insert_default().mode = text("x")),
        ),
        (
            "--limit-pids cannot be negative",
            refused(|spec| {
                spec.task_template.resources = limits(docker::Amounts { pids: Some(-1), ..amounts() });
            }),
        ),
        (
            "Minimum memory limit allowed is 6MB",
            refused(|spec| {
                let tight = docker::Amounts { memory_bytes: Some(6 << 10), ..amounts() };
                spec.task_template.resources = limits(tight);
            }),
        ),
        (
            "replicas-max-per-node can only be used with replicated or replicated-job mode",
            refused(|spec| {
                spec.mode.global = Some(crate::docker::Empty {});
                spec.task_template.placement.get_or_insert_default().max_replicas = Some(1);
            }),
        ),
    ] {
        assert_eq!(message, expected);
    }
}

#[test]
fn failure_ratio_must_be_between_zero_and_one() {
    for (ratio, good) in [(0.0, true), (1.0, true), (-0.1, false), (f32::INFINITY, false), (f32::NAN, false)] {
        assert_eq!(docker::Ratio::try_from(ratio).is_ok(), good, "{ratio}");
    }
}

#[test]
fn omitted_service_fields_get_docker_defaults() {
    let mut request = docker::ServiceSpec {
        update_config: Some(docker::UpdateConfig { delay: Some(1), ..docker::UpdateConfig::default() }),
        ..docker::ServiceSpec::default()
    };
    let options = Some([("max-size".to_owned(), "1m".to_owned())].into());
    request.task_template.log_driver = Some(Driver { name: None, options });
    let spec = to_proto_spec(&request).unwrap();
    let update = spec.update.unwrap();
    assert_eq!((update.parallelism, update.delay_ns, update.monitor_ns), (1, 1, None));
    assert_eq!(spec.task.unwrap().log_driver.unwrap().name, "json-file");
    assert_eq!(spec.rollback, None);
}

#[test]
fn service_spec_merge_preserves_omitted_fields() {
    let mut current = read(json!({
        "Name": "web", "Labels": {"a": "b"},
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": "x:1", "User": "1", "TTY": true, "StopGracePeriod": 7,
                "Healthcheck": {"Test": ["CMD", "x"], "Interval": 5_000_000, "Retries": 3},
            },
            "Resources": {"Limits": {"NanoCPUs": 5, "Pids": 9}},
            "RestartPolicy": {"Condition": "none", "Delay": 0, "MaxAttempts": 2},
            "Networks": [{"Target": "n"}], "ForceUpdate": 4,
        },
        "Mode": {"Global": {}},
        "UpdateConfig": {"Parallelism": 0, "MaxFailureRatio": 0.5, "Order": "start-first"},
        "EndpointSpec": {"Mode": "dnsrr", "Ports": [{"TargetPort": 1, "PublishMode": "host"}]},
    }))
    .unwrap();
    let before = current.clone();
    merge_spec(&mut current, &docker::ServiceSpec::default()).unwrap();
    assert_eq!(current, before, "nothing is asked");

    let request = json!({
        "TaskTemplate": {
            "ContainerSpec": {"User": "2", "Healthcheck": {"Interval": 9_000_000, "Timeout": 0}},
            "Resources": {"Limits": {"MemoryBytes": 67_108_864}}, "RestartPolicy": {"MaxAttempts": 3},
        },
        "UpdateConfig": {"Delay": 8},
    });
    merge_spec(&mut current, &serde_json::from_value(request).unwrap()).unwrap();
    let task = current.task.unwrap();
    let container = task.container.unwrap();
    assert_eq!((container.image.as_str(), container.user.as_str(), container.tty), ("x:1", "2", true));
    let check = container.health_check.unwrap();
    assert_eq!((check.test.len(), check.interval_ns, check.timeout_ns, check.retries), (2, 9_000_000, 0, 3));
    let resources = task.resources.unwrap();
    let limits = resources.limits.unwrap();
    assert_eq!((limits.nano_cpus, limits.memory_bytes, resources.limit_pids), (5, 64 << 20, 9));
    let restart = task.restart.unwrap();
    assert_eq!((restart.delay_ns, restart.max_attempts), (Some(0), 3));
    let update = current.update.unwrap();
    assert_eq!((update.parallelism, update.delay_ns, update.max_failure_ratio), (0, 8, 0.5));
    assert_eq!((current.endpoint, current.mode), (before.endpoint, before.mode));
}

#[test]
fn portainer_private_fields_in_service_spec_are_ignored() {
    let plain = body(json!({"Image": "x", "Mounts": [{"Type": "bind", "Source": "/a", "Target": "/b"}]}));
    let mut annotated = plain.clone();
    annotated["registryId"] = json!(2);
    annotated["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["$$hashKey"] = json!("object:7");
    assert_eq!(read(annotated).unwrap(), read(plain).unwrap());
}

#[test]
fn max_failure_ratio_round_trips_without_extra_digits() {
    let spec = read(json!({"UpdateConfig": {"MaxFailureRatio": 0.1}})).unwrap();
    let response = serde_json::to_value(service_to_docker::to_docker_spec(Some(&spec))).unwrap();
    assert_eq!(response["UpdateConfig"]["MaxFailureRatio"].to_string(), "0.1");
}

#[test]
fn service_capabilities_are_stored_as_spelled() {
    let request = body(json!({"Image": "bb", "CapabilityAdd": ["sys_time"], "CapabilityDrop": ["all"]}));
    let stored = read(request).unwrap().task.unwrap().container.unwrap();
    assert_eq!([stored.cap_add, stored.cap_drop].concat(), ["sys_time", "all"]);
}

#[test]
fn service_health_check_can_be_reset_to_image_default() {
    for (kind, test) in [("NONE", None), ("CMD", Some(Vec::new()))] {
        let mut check = HealthCheck { test: vec![kind.to_owned()], start_period_ns: 7, ..HealthCheck::default() };
        merge_health_check(&mut check, &HealthConfig { test, start_period: Some(0), ..HealthConfig::default() });
        assert_eq!(check, HealthCheck::default());
    }
}
