//! Detects drift between existing networks and volumes and their Compose definitions. No I/O.
//!
//! A difference is an error if the object lacks a protection of the file, or has its data elsewhere. Any other is a warning.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use skep_cluster_model::VXLAN_OPTION;
use skep_compose::model::Texts;

use crate::docker::network::{CreateRequest, Ipam, IpamConfig, Network};
use crate::docker::volume::{self, Volume};
use crate::error::{Error, Result};
use crate::host::networks::BRIDGE_OPTION;

pub(crate) const BRIDGE_OPTION_PREFIX: &str = "com.docker.network.bridge.";

/// Labels with this prefix record which tool created an object and are not part of its configuration.
const TOOL_LABEL_PREFIX: &str = "com.docker.";

/// The driver options with which a network restricts its traffic.
pub(crate) fn protective_options(network: &CreateRequest) -> Vec<(&String, &String)> {
    let is_protective = |(name, value): &(&String, &String)| match name.strip_prefix(BRIDGE_OPTION_PREFIX) {
        Some("enable_icc" | "enable_ip_masquerade") => value.starts_with(['0', 'f', 'F']),
        Some("host_binding_ipv4") => value.parse().is_ok_and(|address: IpAddr| !address.is_unspecified()),
        Some("gateway_mode_ipv4" | "gateway_mode_ipv6") => *value == "isolated",
        _ => false,
    };
    network.options.iter().flatten().filter(is_protective).collect()
}

/// A warning if an existing network differs from its definition. `remedy` says how to recreate it.
pub(crate) fn network_drift_warning(
    desired_network: &CreateRequest,
    existing_network: &Network,
    remedy: &str,
) -> Result<Option<String>> {
    let is_encrypted =
        |options: &Option<Texts>| options.as_ref().is_some_and(|it| skep_cluster_model::is_encrypted(it) == Ok(true));
    let lacks = |(name, value): (&String, &String)| {
        existing_network.options.as_ref().and_then(|it| it.get(name)) != Some(value)
    };
    let is_harmful = desired_network.internal && !existing_network.internal
        || is_encrypted(&desired_network.options) && !is_encrypted(&existing_network.options)
        || protective_options(desired_network).into_iter().any(lacks);
    // A network gets the bridge and VXLAN driver options automatically if its definition omits them. A swarm may encrypt it too.
    let is_automatic =
        |name: &str, is_requested: bool| !is_requested && [BRIDGE_OPTION, VXLAN_OPTION, "encrypted"].contains(&name);
    let drift_by_setting = [
        ("driver", desired_network.driver != existing_network.driver),
        ("driver_opts", maps_differ(desired_network.options.as_ref(), existing_network.options.as_ref(), is_automatic)),
        ("ipam", desired_network.ipam.as_ref().is_some_and(|ipam| ipam_differs(ipam, &existing_network.ipam))),
        ("enable_ipv4", desired_network.enable_ipv4.unwrap_or(true) != existing_network.enable_ipv4.unwrap_or(true)),
        ("enable_ipv6", desired_network.enable_ipv6.flatten().unwrap_or_default() != existing_network.enable_ipv6),
        ("internal", desired_network.internal != existing_network.internal),
        // `attachable` is compared only for swarm networks, because any container on the host can join a local network anyway.
        ("attachable", existing_network.scope == "swarm" && desired_network.attachable != existing_network.attachable),
        ("labels", maps_differ(desired_network.labels.as_ref(), existing_network.labels.as_ref(), is_tool_label)),
    ];
    report_drift("network", &existing_network.name, &drift_by_setting, is_harmful, remedy)
}

/// A warning if an existing volume differs from its definition.
pub(crate) fn volume_drift_warning(
    desired_volume: &volume::CreateRequest,
    existing_volume: &Volume,
    remedy: &str,
) -> Result<Option<String>> {
    let place = |options: &Option<Texts>| options.as_ref()?.get("device").cloned();
    let is_harmful = place(&desired_volume.driver_opts).is_some_and(|it| Some(it) != place(&existing_volume.options));
    let setting_differences = [
        ("driver", desired_volume.driver.as_ref().is_some_and(|driver| *driver != existing_volume.driver)),
        (
            "driver_opts",
            maps_differ(desired_volume.driver_opts.as_ref(), existing_volume.options.as_ref(), |_, _| false),
        ),
        ("labels", maps_differ(desired_volume.labels.as_ref(), existing_volume.labels.as_ref(), is_tool_label)),
    ];
    report_drift("volume", &existing_volume.name, &setting_differences, is_harmful, remedy)
}

fn report_drift(
    kind: &str,
    name: &str,
    drift_by_setting: &[(&str, bool)],
    is_harmful: bool,
    remedy: &str,
) -> Result<Option<String>> {
    let settings =
        Vec::from_iter(drift_by_setting.iter().filter(|(_, differs)| *differs).map(|(setting, _)| *setting)).join(", ");
    if is_harmful {
        return Err(Error::conflict(format!(
            "{kind} {name} exists without what its file asks for ({settings}): {remedy}"
        )));
    }
    Ok((!settings.is_empty())
        .then(|| format!("{kind} {name} stays as it is, though its file says otherwise ({settings}): {remedy}")))
}

fn is_tool_label(label: &str, _: bool) -> bool {
    label.starts_with(TOOL_LABEL_PREFIX) || [super::INSTANCE_HASH, crate::host::volumes::SOURCE_LABEL].contains(&label)
}

/// Whether two maps differ, ignoring the keys for which `is_key_ignored(key, is_requested)` holds.
fn maps_differ(
    desired_map: Option<&Texts>,
    existing_map: Option<&Texts>,
    is_key_ignored: impl Fn(&str, bool) -> bool,
) -> bool {
    let value_of = |map: Option<&Texts>, name: &str| map.and_then(|map| map.get(name)).cloned();
    let mut names = desired_map.into_iter().chain(existing_map).flat_map(BTreeMap::keys);
    names.any(|name| {
        let desired_value = value_of(desired_map, name);
        !is_key_ignored(name, desired_value.is_some()) && desired_value != value_of(existing_map, name)
    })
}

/// Whether a network's addresses differ from the requested ones. Unspecified values match anything.
fn ipam_differs(desired: &Ipam, existing: &Ipam) -> bool {
    let (desired, existing) = (pools_by_subnet(desired), pools_by_subnet(existing));
    let is_ipv6 = |subnet: &str| subnet.contains(':');
    let is_family_unspecified =
        |subnet: &str| !desired.keys().any(|other_subnet| is_ipv6(other_subnet) == is_ipv6(subnet));
    let has_matching_pool = |subnet: &str, pool: &IpamConfig| {
        existing
            .iter()
            .any(|(other_subnet, existing)| subnet_matches(subnet, other_subnet) && !pool_differs(pool, existing))
    };
    desired.iter().any(|(subnet, pool)| !has_matching_pool(subnet, pool))
        || existing.keys().any(|subnet| {
            !desired.keys().any(|other_subnet| subnet_matches(other_subnet, subnet)) && !is_family_unspecified(subnet)
        })
}

/// Whether an existing subnet satisfies the requested one. An unspecified address, as in `0.0.0.0/24`, requests any subnet of that size.
fn subnet_matches(requested_subnet: &str, existing_subnet: &str) -> bool {
    match (requested_subnet.parse::<IpNet>(), existing_subnet.parse::<IpNet>()) {
        (Ok(wildcard), Ok(existing_subnet)) if wildcard.addr().is_unspecified() => {
            wildcard.netmask() == existing_subnet.netmask()
        }
        _ => requested_subnet == existing_subnet,
    }
}

/// Address pools, keyed by subnet.
fn pools_by_subnet(ipam: &Ipam) -> BTreeMap<String, &IpamConfig> {
    let pools = ipam.config.iter().flatten();
    pools.filter_map(|pool| Some((canonical_address(pool.subnet.as_deref()?), pool))).collect()
}

fn pool_differs(desired: &IpamConfig, existing: &IpamConfig) -> bool {
    let address_differs = |desired: Option<&String>, existing: Option<&String>| {
        desired.is_some_and(|desired| {
            existing.is_none_or(|existing| canonical_address(desired) != canonical_address(existing))
        })
    };
    let existing_aux_addresses = existing.auxiliary_addresses.as_ref();
    address_differs(desired.gateway.as_ref(), existing.gateway.as_ref())
        || address_differs(desired.ip_range.as_ref(), existing.ip_range.as_ref())
        || desired.auxiliary_addresses.iter().flatten().any(|(name, address)| {
            address_differs(Some(address), existing_aux_addresses.and_then(|addresses| addresses.get(name)))
        })
}

/// The canonical form of an address or subnet.
fn canonical_address(text: &str) -> String {
    let subnet = text.parse::<IpNet>().map(|subnet| subnet.trunc().to_string());
    subnet.or_else(|_| text.parse::<IpAddr>().map(|address| address.to_string())).unwrap_or_else(|_| text.to_owned())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::host::compose::fixture::project;
    use crate::host::compose::shared;

    fn network_request(settings: &str) -> CreateRequest {
        let text =
            format!("services: {{a: {{image: a, networks: [n]}}}}\nnetworks:\n  n: {{labels: {{a: b}}, {settings}}}\n");
        let project = project(&text);
        let network = &project.networks["n"];
        shared::to_network_request(network, network.labels.clone(), "overlay")
    }

    /// The network that the swarm would create for `request`.
    fn created_network(request: &CreateRequest) -> Network {
        let automatic = [(VXLAN_OPTION, "4097")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        let by_tools = [("com.docker.stack.namespace".to_owned(), "app".to_owned())];
        Network {
            name: request.name.clone(),
            scope: "swarm".to_owned(),
            driver: request.driver.clone(),
            enable_ipv6: request.enable_ipv6.flatten().unwrap_or_default(),
            ipam: request.ipam.clone().unwrap(),
            options: Some(request.options.clone().into_iter().flatten().chain(automatic).collect()),
            labels: Some(request.labels.clone().into_iter().flatten().chain(by_tools).collect()),
            ..Network::default()
        }
    }

    #[test]
    fn network_drift_warning_names_each_differing_setting() {
        let before = "ipam: {config: [{subnet: 10.9.0.0/24, gateway: 10.9.0.1}]}, driver_opts: {encrypted: \"\"}";
        let present = created_network(&network_request(before));
        let warning_for = |settings: &str| {
            network_drift_warning(&network_request(settings), &present, "give it another name").unwrap()
        };
        assert_eq!(warning_for(before), None);
        assert_eq!(warning_for("driver_opts: {encrypted: \"\"}"), None, "its addresses may be any");
        assert_eq!(warning_for(&before.replace("10.9.0.0", "0.0.0.0")), None);
        for (settings, others) in [
            (before.replace("10.9.0.0/24", "0.0.0.0/25"), "ipam"),
            (before.replace("10.9.0.0", "10.8.0.0").replace("10.9.0.1", "10.8.0.1"), "ipam"),
            (before.replace("10.9.0.1", "10.9.0.2"), "ipam"),
            (before.replace("encrypted: \"\"", "encrypted: \"false\""), "driver_opts"),
            (format!("{before}, enable_ipv6: true"), "enable_ipv6"),
            (format!("{before}, attachable: true, driver: macvlan"), "driver, attachable"),
        ] {
            let message = warning_for(&settings).unwrap_or_default();
            assert!(message.contains(&format!("({others}): give it another name")), "{settings}: {message}");
        }
        let relabelled = CreateRequest { labels: None, ..network_request(before) };
        assert!(network_drift_warning(&relabelled, &present, "").unwrap().unwrap().contains("(labels)"));
        let plain = created_network(&network_request(""));
        for protection in [
            "internal: true",
            "driver_opts: {encrypted: \"\"}",
            "driver_opts: {com.docker.network.bridge.enable_icc: \"false\"}",
        ] {
            let error = network_drift_warning(&network_request(protection), &plain, "").unwrap_err().to_string();
            assert!(error.contains("exists without what its file asks for"), "{error}");
        }
    }

    #[test]
    fn volume_drift_warning_reports_changed_driver_options() {
        let texts = |value: &str| Some(Texts::from([("type".to_owned(), value.to_owned())]));
        let present = Volume { driver: "local".to_owned(), options: texts("nfs"), ..Volume::default() };
        let request =
            |value: &str| volume::CreateRequest { driver_opts: texts(value), ..volume::CreateRequest::default() };
        assert_eq!(volume_drift_warning(&request("nfs"), &present, "").unwrap(), None);
        assert!(volume_drift_warning(&request("tmpfs"), &present, "").unwrap().unwrap().contains("(driver_opts)"));
        let elsewhere = volume::CreateRequest {
            driver_opts: Some(Texts::from([("device".to_owned(), ":/share".to_owned())])),
            ..request("nfs")
        };
        assert!(volume_drift_warning(&elsewhere, &present, "").is_err());
    }
}
