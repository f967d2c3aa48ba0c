//! Applies the protections and address pools of Docker's `daemon.json`, refuses those that skep cannot give, and reports the harmless
//! settings that it ignores.
//!
//! `userns-remap` is read by `lifecycle/user_namespace.rs`, `icc` and `ip` by `skep_net`, and the registry settings by `skep_image`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::Deserialize;
use serde_json::{Map, Value};
use skep_common::daemon_json::{self, PATH as SETTINGS};
use skep_net::Pool;

use crate::error::{Error, Result};
use crate::kernel::Ulimit;
use crate::records::config::{ContainerConfig, NetworkMode};
use crate::runtime::Runtime;

/// The setting that lists the address pools from which subnets are allocated.
const POOLS_KEY: &str = "default-address-pools";

/// The keys that skep applies or refuses. Ignoring any other costs no protection.
const READ_KEYS: &str = "authorization-plugins bridge default-address-pools default-cgroupns-mode default-network-opts default-runtime \
    default-ulimits dns dns-opts dns-search icc insecure-registries ip iptables no-new-privileges registry-mirrors seccomp-profile \
    selinux-enabled userns-remap";

/// The settings that confine containers.
#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
struct Confinement {
    no_new_privileges: bool,
    seccomp_profile: String,
    default_cgroupns_mode: String,
    default_ulimits: BTreeMap<String, DefaultUlimit>,
    dns: Vec<IpAddr>,
    dns_opts: Vec<String>,
    dns_search: Vec<String>,
    default_runtime: String,
    authorization_plugins: Vec<String>,
    bridge: String,
}

#[derive(Deserialize)]
struct DefaultUlimit {
    #[serde(alias = "Soft")]
    soft: i64,
    #[serde(alias = "Hard")]
    hard: i64,
}

/// Whether an OCI runtime of this name isolates no more than skep's own.
pub fn is_plain_runtime(name: &str) -> bool {
    ["", "runc", "crun", "nvidia", "io.containerd.runc.v2"].contains(&name)
}

/// Gives a new container the daemon's defaults for what it does not set itself.
pub(crate) fn apply_to_container(config: &mut ContainerConfig) -> Result<()> {
    let settings = daemon_json::read().map_err(|error| error.to_string());
    settings
        .and_then(|settings| confine(config, settings).map_err(|reason| format!("{SETTINGS}: {reason}")))
        .map_err(Error::InvalidConfig)
}

fn confine(config: &mut ContainerConfig, mut settings: Map<String, Value>) -> Result<(), String> {
    settings.retain(|_, value| !value.is_null());
    let settings: Confinement =
        serde_json::from_value(settings.into()).map_err(|error| format!("{error}: correct the file"))?;
    let has_own_network = config.network == NetworkMode::Endpoints;
    let uses_bridge = has_own_network && config.endpoints.iter().any(|endpoint| endpoint.network == "bridge");
    let refused = [
        ("default-runtime", !is_plain_runtime(&settings.default_runtime)),
        ("authorization-plugins", !settings.authorization_plugins.is_empty()),
        ("bridge", settings.bridge == "none" && uses_bridge),
    ];
    if let Some((key, _)) = refused.iter().find(|(_, is_refused)| *is_refused) {
        return Err(format!(
            "skep cannot give the protection of `{key}`: remove that key to run containers without it"
        ));
    }
    let lacks = |name: &str| !config.security_opt.iter().any(|option| option.starts_with(name));
    let (lacks_privilege_option, lacks_profile) = (lacks("no-new-privileges"), lacks("seccomp") && !config.privileged);
    config
        .security_opt
        .extend((settings.no_new_privileges && lacks_privilege_option).then(|| "no-new-privileges".to_owned()));
    if lacks_profile && !["", "builtin", "unconfined"].contains(&settings.seccomp_profile.as_str()) {
        let path = &settings.seccomp_profile;
        let profile = std::fs::read_to_string(path)
            .map_err(|error| format!("cannot read the seccomp-profile {path}: {error}"))?;
        config.security_opt.push(format!("seccomp={profile}"));
    }
    if config.cgroupns_mode.is_empty() && settings.default_cgroupns_mode == "private" {
        config.cgroupns_mode = settings.default_cgroupns_mode;
    }
    for (name, DefaultUlimit { soft, hard }) in settings.default_ulimits {
        if config.ulimits.iter().all(|own| own.name != name) {
            config.ulimits.push(Ulimit { name, soft: soft.cast_unsigned(), hard: hard.cast_unsigned() });
        }
    }
    if has_own_network {
        config.dns.extend(config.dns.is_empty().then_some(settings.dns).into_iter().flatten());
        config.dns_options.extend(config.dns_options.is_empty().then_some(settings.dns_opts).into_iter().flatten());
        config.dns_search.extend(config.dns_search.is_empty().then_some(settings.dns_search).into_iter().flatten());
    }
    Ok(())
}

impl Runtime {
    /// Warnings about settings in Docker's `daemon.json` that skep ignores.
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
    let ignored = Vec::from_iter(
        settings.keys().map(String::as_str).filter(|key| !READ_KEYS.split(' ').any(|read| read == *key)),
    );
    let ignored_warning = (!ignored.is_empty()).then(|| format!("{SETTINGS}: skep ignores {}", ignored.join(", ")));
    let invalid_pool_warnings = parse_pools(settings).zip(1..).filter(|(pool, _)| pool.is_none()).map(|(_, number)| {
        format!("{SETTINGS}: skep ignores entry {number} of {POOLS_KEY} (it takes an IPv4 base, and a size from its length to 30)")
    });
    ignored_warning.into_iter().chain(invalid_pool_warnings).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_daemon_json_settings_are_named() {
        let text =
            br#"{"icc": false, "init": false, "log-driver": "json-file", "registry-mirrors": ["https://mirror"]}"#;
        let warning = "/etc/docker/daemon.json: skep ignores init, log-driver";
        assert_eq!(ignored_setting_warnings(&daemon_json::parse(text).unwrap_or_default()), [warning]);
    }

    /// Each option of dockerd under its key in the file, with a value for those that this module applies or refuses.
    const APPLIED: &str = r#"{"no-new-privileges": true, "seccomp-profile": "/dev/null", "default-cgroupns-mode": "private",
        "default-ulimits": {"nproc": {"Name": "nproc", "Soft": 1, "Hard": 2}}, "dns": ["192.0.2.1"], "dns-opts": ["a"], "dns-search": ["a"]}"#;
    const REFUSED: &str = r#"{"default-runtime": "runsc", "authorization-plugins": ["opa"], "bridge": "none"}"#;
    /// These concern only dockerd itself, loosen a default, or choose a feature.
    const HARMLESS: &str = "add-host add-runtime allow-nondistributable-artifacts api-cors-header bip cgroup-parent config-file containerd \
        containerd-namespace containerd-plugins-namespace cpu-rt-period cpu-rt-runtime cri-containerd data-root debug default-gateway \
        default-gateway-v6 default-ipc-mode default-shm-size exec-opts exec-root experimental fixed-cidr fixed-cidr-v6 group help hosts \
        host-gateway-ip init init-path ip-forward ip-masq ip6tables ipv6 labels live-restore log-driver log-level log-opts \
        max-concurrent-downloads max-concurrent-uploads max-download-attempts metrics-addr mtu network-control-plane-mtu \
        node-generic-resources oom-score-adjust pidfile raw-logs rootless shutdown-timeout storage-driver storage-opts \
        swarm-default-advertise-addr tls tlscacert tlscert tlskey tlsverify userland-proxy userland-proxy-path version";

    #[test]
    #[allow(clippy::unwrap_used)]
    fn every_key_of_daemon_json_is_applied_harmless_or_refused() {
        let endpoints =
            vec![crate::records::config::EndpointConfig { network: "bridge".to_owned(), ..Default::default() }];
        let plain = ContainerConfig { endpoints, ..ContainerConfig::default() };
        let changes = |key: &str, value: Value| {
            let mut config = plain.clone();
            confine(&mut config, Map::from_iter([(key.to_owned(), value)])).map(|()| config != plain)
        };
        let [applied, refused] = [APPLIED, REFUSED].map(|text| daemon_json::parse(text.as_bytes()).unwrap());
        applied.iter().for_each(|(key, value)| assert_eq!(changes(key, value.clone()), Ok(true), "{key}"));
        refused.iter().for_each(|(key, value)| assert!(changes(key, value.clone()).unwrap_err().contains(key)));
        for key in HARMLESS.split_whitespace().chain(["of-a-later-docker"]) {
            assert_eq!(changes(key, Value::Bool(true)), Ok(false), "{key}");
        }
        assert!(applied.keys().chain(refused.keys()).all(|key| READ_KEYS.split(' ').any(|read| read == key)));
        let keys = Vec::from_iter([READ_KEYS, HARMLESS].iter().flat_map(|it| it.split_whitespace()));
        let help =
            String::from_utf8(std::process::Command::new("dockerd").arg("--help").output().unwrap().stdout).unwrap();
        let flags = Vec::from_iter(help.split_whitespace().filter_map(|word| word.strip_prefix("--")));
        assert!(flags.len() > 50, "{help}");
        for flag in flags.iter().map(|flag| flag.trim_end_matches(|it: char| !it.is_alphanumeric())) {
            let forms = [flag.to_owned(), format!("{flag}s"), flag.replace("registry", "registries")];
            assert!(forms.iter().any(|form| keys.contains(&form.as_str())), "{flag} has no class");
        }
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
