//! Takes the address pools from Docker's `daemon.json`, and reports the settings there that skep ignores.
//!
//! `userns-remap` is read by `lifecycle/user_namespace.rs`, and the registry settings by `skep_image`.

use serde_json::{Map, Value};
use skep_common::daemon_json::{self, PATH as SETTINGS};
use skep_net::Pool;

use crate::runtime::Runtime;

/// The setting that lists the address pools from which subnets are allocated.
const POOLS_KEY: &str = "default-address-pools";

/// Ignored settings that affect containers and images, as pairs of a hint on the skep equivalent and the setting names. Settings that are
/// not listed only concern dockerd.
const IGNORED_SETTINGS: [(&str, &[&str]); 7] = [
    ("give containers --log-driver and --log-opt", &["log-driver", "log-opts"]),
    (
        "use the corresponding flags of `run`",
        &[
            "default-ulimits",
            "default-shm-size",
            "default-ipc-mode",
            "default-cgroupns-mode",
            "dns",
            "dns-opts",
            "dns-search",
            "init",
            "ip",
            "no-new-privileges",
            "seccomp-profile",
        ],
    ),
    (
        "set the default bridge by `network create --subnet SUBNET bridge`, and its --ipv6 and --opt",
        &["bip", "fixed-cidr", "fixed-cidr-v6", "ipv6", "mtu", "icc"],
    ),
    ("use `network create --opt`", &["default-network-opts"]),
    ("set SKEP_ROOT, SKEP_RUN_ROOT and SKEP_CGROUP_PARENT", &["data-root", "exec-root", "cgroup-parent"]),
    ("set HTTPS_PROXY, HTTP_PROXY and NO_PROXY", &["proxies", "http-proxy", "https-proxy", "no-proxy"]),
    ("use the corresponding flags of `skep agent`", &["labels", "node-generic-resources", "metrics-addr"]),
];

impl Runtime {
    /// Warnings about settings in Docker's `daemon.json` that skep ignores. Settings with the same skep equivalent share one warning.
    pub fn ignored_docker_settings(&self) -> Vec<String> {
        daemon_json::read().map_or_else(|error| vec![error.to_string()], |settings| ignored_setting_warnings(&settings))
    }
}

/// The pools for automatically assigned subnets in Docker's settings; empty if there are none.
pub(crate) fn address_pools() -> Vec<Pool> {
    // Read errors are ignored because every command calls this function. Commands that depend on `daemon.json` report them.
    parse_pools(&daemon_json::read().unwrap_or_default()).flatten().collect()
}

/// Parses the pools, yielding `None` for each that is not an IPv4 range with a valid subnet size.
fn parse_pools(settings: &Map<String, Value>) -> impl Iterator<Item = Option<Pool>> {
    let pool_entries = settings.get(POOLS_KEY).and_then(Value::as_array).into_iter().flatten();
    pool_entries.map(|pool| Pool::new(pool["base"].as_str()?.parse().ok()?, pool["size"].as_u64()?.try_into().ok()?))
}

fn ignored_setting_warnings(settings: &Map<String, Value>) -> Vec<String> {
    let is_set = |name: &&&str| settings.get(**name).is_some_and(|value| !is_empty_value(value));
    let format_warning = |(remedy, names): (&str, &[&str])| {
        let names: Vec<&str> = names.iter().filter(is_set).copied().collect();
        (!names.is_empty()).then(|| format!("{SETTINGS}: skep ignores {} ({remedy})", names.join(", ")))
    };
    let invalid_pool_warnings = parse_pools(settings).zip(1..).filter(|(pool, _)| pool.is_none()).map(|(_, number)| {
        format!("{SETTINGS}: skep ignores entry {number} of {POOLS_KEY} (it takes an IPv4 base, and a size from its length to 30)")
    });
    IGNORED_SETTINGS.into_iter().filter_map(format_warning).chain(invalid_pool_warnings).collect()
}

fn is_empty_value(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Bool(true) | Value::Number(_) => false,
        Value::String(text) => text.is_empty(),
        Value::Array(values) => values.is_empty(),
        Value::Object(values) => values.is_empty(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_daemon_json_settings_warn_with_the_alternative() {
        let text = br#"{
            "userns-remap": "default", "live-restore": true, "insecure-registries": [], "init": false,
            "log-opts": {"max-size": "10m"}, "log-driver": "json-file", "registry-mirrors": ["https://mirror"]
        }"#;
        let logs =
            "/etc/docker/daemon.json: skep ignores log-driver, log-opts (give containers --log-driver and --log-opt)";
        assert_eq!(ignored_setting_warnings(&daemon_json::parse(text).unwrap_or_default()), [logs]);
    }

    #[test]
    fn daemon_json_address_pools_skip_unusable_entries_with_warnings() {
        let text = br#"{"default-address-pools": [
            {"base": "10.7.0.0/16", "size": 24}, {"base": "fd00::/48", "size": 64}, {"base": "10.8.0.0/16", "size": 8}, 5
        ]}"#;
        let pools: Vec<Option<Pool>> = parse_pools(&serde_json::from_slice(text).unwrap_or_default()).collect();
        assert_eq!(pools, ["10.7.0.0/16".parse().ok().and_then(|base| Pool::new(base, 24)), None, None, None]);
        let warnings = ignored_setting_warnings(&daemon_json::parse(text).unwrap_or_default());
        assert!(pools[0].is_some() && warnings.len() == 3 && warnings[0].contains("entry 2 of"), "{warnings:?}");
    }
}
