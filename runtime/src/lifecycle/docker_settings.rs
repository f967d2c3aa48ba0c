//! Docker's settings for the whole machine. Two are ours, too (the pools of addresses, and [`super::user_namespace`]); of the
//! others, whoever comes from docker is told where the same is said here.

use std::fs;

use serde_json::{Map, Value};
use skep_common::id_map::in_user_namespace;
use skep_net::Pool;

use crate::runtime::Runtime;

/// Where they are.
pub(super) const SETTINGS: &str = "/etc/docker/daemon.json";

/// The setting that says where subnets of networks are taken from.
const POOLS: &str = "default-address-pools";

/// What containers and images would miss, after where to say it. The rest is about docker's daemon.
const ELSEWHERE: [(&str, &[&str]); 8] = [
    ("write them into /etc/containers/registries.conf", &["registry-mirrors", "insecure-registries"]),
    ("give containers --log-driver and --log-opt", &["log-driver", "log-opts"]),
    (
        "give containers the flags of `run` for it",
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
    ("give `network create` its --opt", &["default-network-opts"]),
    ("set SKEP_ROOT, SKEP_RUN_ROOT and SKEP_CGROUP_PARENT", &["data-root", "exec-root", "cgroup-parent"]),
    ("set HTTPS_PROXY, HTTP_PROXY and NO_PROXY", &["proxies", "http-proxy", "https-proxy", "no-proxy"]),
    ("give `skep agent` the flags for it", &["labels", "node-generic-resources", "metrics-addr"]),
];

impl Runtime {
    /// What docker's settings for this machine say to nobody, and where to say it: a sentence for each place.
    pub fn unheeded_settings(&self) -> Vec<String> {
        unheeded(&text())
    }
}

/// Where docker's settings have subnets taken from that nobody names; nowhere, if they do not say.
pub(crate) fn address_pools() -> Vec<Pool> {
    pools(&serde_json::from_slice(&text()).unwrap_or_default()).flatten().collect()
}

fn text() -> Vec<u8> {
    // An ordinary user's docker has settings of its own.
    fs::read(SETTINGS).ok().filter(|_| !in_user_namespace()).unwrap_or_default()
}

/// `None` for each that is no range of IPv4 addresses with a size that fits.
fn pools(settings: &Map<String, Value>) -> impl Iterator<Item = Option<Pool>> {
    let listed = settings.get(POOLS).and_then(Value::as_array).into_iter().flatten();
    listed.map(|pool| Pool::new(pool["base"].as_str()?.parse().ok()?, pool["size"].as_u64()?.try_into().ok()?))
}

fn unheeded(text: &[u8]) -> Vec<String> {
    let settings: Map<String, Value> = serde_json::from_slice(text).unwrap_or_default();
    let is_set = |name: &&&str| settings.get(**name).is_some_and(|value| !is_nothing(value));
    let sentence = |(remedy, names): (&str, &[&str])| {
        let names: Vec<&str> = names.iter().filter(is_set).copied().collect();
        (!names.is_empty()).then(|| format!("{SETTINGS}: skep does not heed {} ({remedy})", names.join(", ")))
    };
    let unfit = pools(&settings).zip(1..).filter(|(pool, _)| pool.is_none()).map(|(_, number)| {
        format!("{SETTINGS}: skep does not heed entry {number} of {POOLS} (it takes an IPv4 base, and a size from its length to 30)")
    });
    ELSEWHERE.into_iter().filter_map(sentence).chain(unfit).collect()
}

fn is_nothing(value: &Value) -> bool {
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
    fn what_is_said_elsewhere_is_named_with_the_place() {
        let text = br#"{
            "userns-remap": "default", "live-restore": true, "insecure-registries": [], "init": false,
            "log-opts": {"max-size": "10m"}, "log-driver": "json-file", "registry-mirrors": ["https://mirror"]
        }"#;
        let [registries, logs] = [
            "registry-mirrors (write them into /etc/containers/registries.conf)",
            "log-driver, log-opts (give containers --log-driver and --log-opt)",
        ]
        .map(|words| format!("/etc/docker/daemon.json: skep does not heed {words}"));
        assert_eq!(unheeded(text), [registries, logs]);
        assert!(unheeded(b"").is_empty() && unheeded(b"[]").is_empty());
    }

    #[test]
    fn pools_are_taken_as_far_as_they_can_be() {
        let text = br#"{"default-address-pools": [
            {"base": "10.7.0.0/16", "size": 24}, {"base": "fd00::/48", "size": 64}, {"base": "10.8.0.0/16", "size": 8}, 5
        ]}"#;
        let taken: Vec<Option<Pool>> = pools(&serde_json::from_slice(text).unwrap_or_default()).collect();
        assert_eq!(taken, ["10.7.0.0/16".parse().ok().and_then(|base| Pool::new(base, 24)), None, None, None]);
        let said = unheeded(text);
        assert!(taken[0].is_some() && said.len() == 3 && said[0].contains("entry 2 of"), "{said:?}");
    }
}
