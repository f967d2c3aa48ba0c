//! Validates a service's container settings that go beyond Docker's service options, and detects conflicts among its networks. Every node
//! would reject an invalid setting; here it is rejected once, before anything is stored.

use std::net::Ipv4Addr;

use skep_cluster_model::error::Error;
use skep_cluster_model::{
    ContainerSpec, EndpointMode, NetworkAttachmentSpec, PREDEFINED_NETWORKS, PortConfig, ServiceSpec,
};

/// Networks on which a container has no interface of its own.
const NETWORKS_WITHOUT_INTERFACE: [&str; 2] = ["host", "none"];
/// Maximum networks per service: each adds an interface to every container, and a tunnel on their nodes.
const NETWORKS_MAX: usize = 100;
/// Maximum number of hooks: each is stored with every task, and waited for.
const HOOKS_MAX: usize = 100;
const OOM_SCORES: std::ops::RangeInclusive<i64> = -1000..=1000;

fn invalid_argument_error<T>(text: impl Into<String>) -> Result<T, Error> {
    Err(Error::bad_argument(text))
}

/// Checks the modes, the devices and the sizes of a container.
///
/// # Errors
/// The validation error, in Docker's wording where there is one.
pub(super) fn validate_container_spec(container: &ContainerSpec) -> Result<(), Error> {
    for device in container.devices.iter().filter(|device| !device.is_named()) {
        if !device.source.starts_with('/') {
            return invalid_argument_error(format!(
                "{} is not an absolute path or a CDI device name, such as vendor.com/class=name",
                device.source
            ));
        }
        if !device.target.starts_with("/dev/") || device.target.split('/').any(|part| part == "..") {
            return invalid_argument_error(format!("device {:?} is not below /dev", device.target));
        }
        if device.permissions.is_empty() || !device.permissions.bytes().all(|byte| b"rwm".contains(&byte)) {
            return invalid_argument_error(format!(
                "invalid device mode: {}: use a combination of r, w and m",
                device.permissions
            ));
        }
    }
    // A service's tasks are transient and spread over nodes, so there is no container to share a namespace with.
    if !matches!(container.pid_mode.as_str(), "" | "host") {
        return invalid_argument_error(format!(
            "invalid PID mode: {}: for a service it is \"host\" or left out",
            container.pid_mode
        ));
    }
    if !matches!(container.ipc_mode.as_str(), "" | "none" | "private" | "shareable" | "host") {
        let hint = "for a service it is \"private\", \"shareable\", \"none\" or \"host\"";
        return invalid_argument_error(format!("invalid IPC mode: {}: {hint}", container.ipc_mode));
    }
    if container.shm_size_bytes < 0 {
        return invalid_argument_error("SHM size can not be less than 0");
    }
    if !OOM_SCORES.contains(&container.oom_score_adj) {
        let score = container.oom_score_adj;
        return invalid_argument_error(format!("Invalid value {score}, range for oom score adj is [-1000, 1000]"));
    }
    for (hook_name, hooks) in [("post_start", &container.post_start), ("pre_stop", &container.pre_stop)] {
        if hooks.len() > HOOKS_MAX {
            let count = hooks.len();
            return invalid_argument_error(format!(
                "{hook_name}: there can be {HOOKS_MAX} hooks at most, and not {count}: put them into one script"
            ));
        }
        if hooks.iter().any(|hook| hook.command.first().is_none_or(String::is_empty)) {
            return invalid_argument_error(format!("{hook_name}: a hook has no command"));
        }
    }
    Ok(())
}

/// Checks that the networks, as the user named them, are compatible with each other and with the routing mesh ports.
///
/// # Errors
/// The error names what is incompatible.
pub(super) fn validate_service_networks(spec: &ServiceSpec) -> Result<(), Error> {
    let networks = &spec.task.networks;
    if networks.len() > NETWORKS_MAX {
        return invalid_argument_error(format!(
            "a service can be on {NETWORKS_MAX} networks at most, and not on {}: put services that communicate on a \
             shared network",
            networks.len()
        ));
    }
    for network in networks {
        let name = &network.target;
        if !network.driver_opts.is_empty() && NETWORKS_WITHOUT_INTERFACE.contains(&name.as_str()) {
            return invalid_argument_error(format!(
                "network {name}: containers have no interface of their own on this network: leave out driver-opt"
            ));
        }
        check_virtual_address(network, spec.endpoint.mode)?;
        if !network.aliases.is_empty() && PREDEFINED_NETWORKS.contains(&name.as_str()) {
            return invalid_argument_error(format!(
                "network-scoped alias is supported only for containers in user defined networks: leave it out on {name}"
            ));
        }
    }
    let Some(exclusive_network) =
        networks.iter().find(|network| NETWORKS_WITHOUT_INTERFACE.contains(&network.target.as_str()))
    else {
        return Ok(());
    };
    if networks.len() > 1 {
        return invalid_argument_error(format!(
            "conflicting options: cannot attach both user-defined and non-user-defined network-modes: {} must be \
             the only network",
            exclusive_network.target
        ));
    }
    // Host-mode ports are not checked: Docker accepts them.
    if spec.endpoint.ports.iter().any(PortConfig::is_ingress) {
        let name = &exclusive_network.target;
        return invalid_argument_error(format!(
            "conflicting options: the routing mesh does not reach the network {name}: publish no port, or with mode=host"
        ));
    }
    Ok(())
}

fn check_virtual_address(network: &NetworkAttachmentSpec, mode: EndpointMode) -> Result<(), Error> {
    let NetworkAttachmentSpec { target, virtual_address: address, .. } = network;
    if address.is_empty() {
        return Ok(());
    }
    if address.parse::<Ipv4Addr>().is_err() {
        return invalid_argument_error(format!("network {target}: {address:?} is not an IPv4 address"));
    }
    if mode != EndpointMode::Vip || PREDEFINED_NETWORKS.contains(&target.as_str()) {
        return invalid_argument_error(format!(
            "network {target}: a fixed virtual IP requires an overlay network and the endpoint mode vip: leave out \
             {address}"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use skep_cluster_model::{Device, EndpointSpec, Hook, PublishMode};

    use super::*;

    #[test]
    fn managers_reject_container_spec_that_no_node_can_run() {
        let device = |source: &str, permissions: &str| Device {
            source: source.into(),
            target: "/dev/x".into(),
            permissions: permissions.into(),
        };
        let hook = Hook { command: vec!["true".into()], ..Hook::default() };
        let good = ContainerSpec {
            post_start: vec![hook.clone()],
            devices: vec![
                device("/dev/fuse", "rw"),
                Device { source: "x.com/a=b".into(), target: "x.com/a=b".into(), permissions: String::new() },
            ],
            pid_mode: "host".into(),
            ipc_mode: "shareable".into(),
            ..ContainerSpec::default()
        };
        assert!(validate_container_spec(&good).is_ok());
        let refused = |change: &dyn Fn(&mut ContainerSpec), expected: &str| {
            let mut container = good.clone();
            change(&mut container);
            let error = validate_container_spec(&container).unwrap_err();
            assert!(error.message().contains(expected), "{error}");
        };
        refused(&|container| container.devices.push(device("fuse", "rw")), "fuse is not an absolute path");
        refused(&|container| container.devices[0].target = "/fuse".into(), "device \"/fuse\" is not below /dev");
        refused(&|container| container.devices.push(device("/dev/fuse", "x")), "invalid device mode: x");
        refused(&|container| container.pid_mode = "container:web".into(), "invalid PID mode: container:web");
        refused(&|container| container.ipc_mode = "container:web".into(), "invalid IPC mode: container:web");
        refused(&|container| container.shm_size_bytes = -1, "SHM size");
        refused(&|container| container.oom_score_adj = 1001, "Invalid value 1001");
        refused(&|container| container.pre_stop.push(Hook::default()), "pre_stop: a hook has no command");
        refused(&|container| container.post_start = vec![hook.clone(); 101], "100 hooks at most, and not 101");
    }

    #[test]
    fn service_networks_conflicting_with_each_other_or_ports_are_rejected() {
        let check = |networks: &str, published: Option<PublishMode>| {
            let attached = |name: &str| NetworkAttachmentSpec { target: name.into(), ..Default::default() };
            let mut spec = ServiceSpec::default();
            spec.task.networks = networks.split_whitespace().map(attached).collect();
            let port = |publish_mode| PortConfig { publish_mode, ..PortConfig::default() };
            spec.endpoint = EndpointSpec { ports: published.map(port).into_iter().collect(), ..Default::default() };
            validate_service_networks(&spec).map_err(|error| error.message().to_owned())
        };
        let (mesh, node) = (Some(PublishMode::Ingress), Some(PublishMode::Host));
        for (networks, published) in [("host", None), ("host", node), ("none", None), ("app bridge", mesh), ("", mesh)]
        {
            assert_eq!(check(networks, published), Ok(()), "{networks}");
        }
        for networks in ["app host", "none host"] {
            assert!(check(networks, None).unwrap_err().contains("cannot attach both"));
        }
        assert!(check("host", mesh).unwrap_err().contains("does not reach the network host"));
        assert!(check(&"app ".repeat(10_000), None).unwrap_err().contains("100 networks at most, and not on 10000"));
        let mut spec = ServiceSpec::default();
        let options = [("a".to_owned(), "b".to_owned())].into();
        let attached = NetworkAttachmentSpec { target: "app".into(), driver_opts: options, ..Default::default() };
        spec.task.networks = vec![attached];
        assert!(validate_service_networks(&spec).is_ok());
        spec.task.networks[0].target = "host".into();
        assert!(validate_service_networks(&spec).unwrap_err().message().contains("interface of their own"));
    }
}
