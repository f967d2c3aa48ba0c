//! The fields of `info` and `version` that describe a Docker daemon. skep fills them in because clients use them to
//! detect features and warn if they are missing.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde_json::{Map, Value, json};
use skep_common::blocking::try_blocking;

use crate::DOCKER_VERSION;
use crate::docker::info::{Component, Info, Named, Version};
use crate::engine::Engine;
use crate::error::Result;
use crate::host::advertised::AdvertisedState;
use crate::host::properties;
use crate::time::rfc3339;

/// The default registry of `docker login`.
const DOCKER_HUB: &str = "https://index.docker.io/v1/";
/// The version reported for a component that is not present.
const NOT_AVAILABLE: &str = "N/A";

impl Engine {
    /// [`Engine::info`] with everything that clients expect of a daemon.
    ///
    /// # Errors
    /// Same errors as [`Engine::info`].
    pub async fn daemon_info(&self) -> Result<Info> {
        let (info, engine) = (self.info().await?, self.clone());
        try_blocking(move || Ok(with_daemon_fields(info, &AdvertisedState::load(&engine.roots().root)?.labels))).await
    }
}

/// [`super::version`] as reported by a daemon that serves Docker API versions `min_api_version` to `max_api_version`.
pub fn daemon_version(min_api_version: &str, max_api_version: &str) -> Version {
    let version = super::version();
    let to_owned_string = str::to_owned;
    let version_details = [
        ("ApiVersion", to_owned_string(max_api_version)),
        ("Arch", version.arch.clone()),
        ("BuildTime", String::new()),
        ("Experimental", to_owned_string("false")),
        ("GitCommit", String::new()),
        ("GoVersion", to_owned_string(NOT_AVAILABLE)),
        ("KernelVersion", version.kernel_version.clone()),
        ("MinAPIVersion", to_owned_string(min_api_version)),
        ("Os", version.os.clone()),
    ];
    let version_details = version_details.into_iter().map(|(name, value)| (to_owned_string(name), value)).collect();
    let engine = Component {
        name: to_owned_string("Engine"),
        version: to_owned_string(DOCKER_VERSION),
        details: Some(version_details),
    };
    Version {
        platform: Some(Named { name: to_owned_string("skep") }),
        components: Some([engine].into_iter().chain(version.components.clone().into_iter().flatten()).collect()),
        api_version: to_owned_string(max_api_version),
        min_api_version: Some(to_owned_string(min_api_version)),
        git_commit: Some(String::new()),
        go_version: Some(to_owned_string(NOT_AVAILABLE)),
        build_time: Some(String::new()),
        ..version
    }
}

fn with_daemon_fields(info: Info, labels: &BTreeMap<String, String>) -> Info {
    let is_cgroup_v2 = info.cgroup_version.as_deref() == Some("2");
    let unavailable_commit = || Some(into_json_object(json!({ "ID": NOT_AVAILABLE, "Expected": NOT_AVAILABLE })));
    let registry = json!({ "Name": "docker.io", "Mirrors": [], "Secure": true, "Official": true });
    Info {
        driver_status: Some(Vec::new()),
        memory_limit: Some(true),
        swap_limit: Some(properties::supports_swap_limit()),
        cpu_cfs_period: Some(true),
        cpu_cfs_quota: Some(true),
        cpu_shares: Some(true),
        cpu_set: Some(true),
        pids_limit: Some(true),
        oom_kill_disable: Some(!is_cgroup_v2),
        // skep enables IPv4 forwarding when the first network needs it.
        ipv4_forwarding: Some(true),
        // skep does not want bridge netfilter enabled, but old clients warn if these fields are false.
        bridge_nf_iptables: Some(true),
        bridge_nf_ip6tables: Some(true),
        debug: Some(false),
        n_fd: Some(properties::open_file_count()),
        n_goroutines: Some(0),
        n_events_listener: Some(0),
        system_time: Some(rfc3339(Some(Timestamp::now()))),
        os_version: Some(properties::operating_system_version()),
        index_server_address: Some(DOCKER_HUB.to_owned()),
        registry_config: Some(into_json_object(json!({
            "InsecureRegistryCIDRs": ["::1/128", "127.0.0.0/8"],
            "IndexConfigs": { "docker.io": registry },
            "Mirrors": [],
        }))),
        generic_resources: Some(None),
        docker_root_dir: info.root_dir.clone(),
        http_proxy: Some(String::new()),
        https_proxy: Some(String::new()),
        no_proxy: Some(String::new()),
        labels: Some(labels.iter().map(|(name, value)| format!("{name}={value}")).collect()),
        experimental_build: Some(false),
        runtimes: Some(into_json_object(json!({ "runc": { "path": "skep" } }))),
        default_runtime: Some("runc".to_owned()),
        // Containers outlive the API server.
        live_restore_enabled: Some(true),
        isolation: Some(String::new()),
        init_binary: Some("docker-init".to_owned()),
        containerd_commit: unavailable_commit(),
        runc_commit: unavailable_commit(),
        init_commit: unavailable_commit(),
        warnings: info
            .warnings
            .clone()
            .map(|warnings| warnings.iter().map(|warning| format!("WARNING: {warning}")).collect()),
        ..info
    }
}

fn into_json_object(value: Value) -> Map<String, Value> {
    match value {
        Value::Object(fields) => fields,
        _ => Map::new(),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// The keys of Docker 20.10's recorded response that skep's response lacks.
    fn missing(recorded: &str, response: &Value) -> Vec<String> {
        let recorded: Map<String, Value> = serde_json::from_str(recorded).unwrap();
        recorded.keys().filter(|name| response.get(name.as_str()).is_none()).cloned().collect()
    }

    #[test]
    fn info_and_version_have_the_fields_of_docker_20_10() {
        let labels = BTreeMap::from([("disk".to_owned(), "ssd".to_owned())]);
        let info = Info { plugins: Some(Map::new()), cgroup_version: Some("2".to_owned()), ..Info::default() };
        let info = Info { root_dir: Some("/var/lib/skep".to_owned()), ..info };
        let response = serde_json::to_value(with_daemon_fields(info, &labels)).unwrap();
        // Current kernels no longer support the kernel memory limit.
        let recorded = include_str!("../../../tests/fixtures/info.json");
        assert_eq!(missing(recorded, &response), ["KernelMemory", "KernelMemoryTCP"]);
        assert_eq!(response["Labels"], json!(["disk=ssd"]));
        let version = serde_json::to_value(daemon_version("1.24", "1.55")).unwrap();
        let recorded = include_str!("../../../tests/fixtures/version.json");
        assert!(missing(recorded, &version).is_empty());
        assert_eq!(version["Components"][0]["Details"]["MinAPIVersion"], "1.24");
        assert_eq!(
            (&version["ApiVersion"], &version["Components"][0]["Details"]["ApiVersion"]),
            (&json!("1.55"), &json!("1.55"))
        );
    }
}
