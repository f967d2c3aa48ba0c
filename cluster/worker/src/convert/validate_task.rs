//! Validates a service's container spec up front. A spec that no node could run is rejected at once, so that it stops
//! no running task.

use skep_cluster_api::ServiceSpec;
use skep_cluster_model::{Task, TaskSpec};
use skep_common::error::{Error, Result};
use skep_net::interface_options::parse_interface_options;
use skep_net::{EndpointIntent, NetworkId, NetworkRef, SandboxId, SandboxIntent};

use super::task_to_container;

/// Builds the container configuration for a sample task, with templates expanded, and has the runtime validate it.
///
/// # Errors
/// The error that a node would report.
pub fn validate_container_spec(spec: &ServiceSpec) -> Result<()> {
    let mut task = TaskSpec::from(spec.task.clone().unwrap_or_default());
    check_interfaces(&task)?;
    // Networks are validated elsewhere, where they can be resolved.
    task.networks.clear();
    let task = Task {
        id: "task".into(),
        slot: 1,
        node_id: "node".into(),
        service_id: "service".into(),
        service_annotations: spec.annotations.clone().unwrap_or_default(),
        spec: task,
        ..Task::default()
    };
    let config = task_to_container::container_config(&task, "node", |_| None)
        .map_err(|error| Error::bad_argument(error.to_string()))?;
    Ok(config.check()?)
}

/// Validates the names and settings of the containers' interfaces, regardless of their networks.
fn check_interfaces(task: &TaskSpec) -> Result<()> {
    let mut sandbox = SandboxIntent::new(SandboxId::new("task")?, "of the service");
    for attachment in &task.networks {
        let (interface, sysctls) = parse_interface_options(attachment.driver_opts.clone())?;
        if let Some(name) = &interface
            && sandbox.endpoints.iter().any(|other_endpoint| other_endpoint.interface == interface)
        {
            return Err(Error::bad_argument(format!("two interfaces of a container cannot be called {name}")));
        }
        let network = NetworkRef::Local(NetworkId::new(sandbox.endpoints.len().to_string())?);
        sandbox.endpoints.push(EndpointIntent { interface, sysctls, ..EndpointIntent::new(network) });
    }
    Ok(sandbox.validate()?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use skep_cluster_api::{ContainerSpec, LogDriver, Mount, MountType, NetworkAttachmentSpec, TaskSpec};

    use super::*;

    fn checked(change: impl FnOnce(&mut TaskSpec, &mut ContainerSpec)) -> Result<(), String> {
        let (mut task, mut container) = (TaskSpec::default(), ContainerSpec::default());
        change(&mut task, &mut container);
        task.container = Some(container);
        let labels = [("tier".to_owned(), "web".to_owned())].into();
        let annotations = skep_cluster_api::Annotations { name: "web".to_owned(), labels };
        let spec = ServiceSpec { task: Some(task), annotations: Some(annotations), ..ServiceSpec::default() };
        validate_container_spec(&spec).map_err(|error| error.to_string())
    }

    #[test]
    fn service_validation_rejects_invalid_templates() {
        for good in ["A={{.Node.Hostname}}-{{.Task.Slot}}", "A={{index .Service.Labels \"tier\"}}", "A=}}"] {
            assert_eq!(checked(|_, container| container.env.push(good.to_owned())), Ok(()), "{good}");
        }
        for bad in ["A={{.Node.Hostname", "A={{.Nope}}", "A={{.Task.Nope}}", "A={{nope}}"] {
            let error = checked(|_, container| container.env.push(bad.to_owned())).unwrap_err();
            assert!(error.contains("cannot expand"), "{bad}: {error}");
        }
        assert!(checked(|_, container| container.hostname = "{{.Nope}}".to_owned()).is_err());
        let mount = Mount {
            r#type: MountType::Volume.into(),
            source: "{{.Nope}}".to_owned(),
            target: "/v".to_owned(),
            ..Mount::default()
        };
        assert!(checked(|_, container| container.mounts.push(mount)).is_err());
    }

    #[test]
    fn service_validation_checks_interface_names_and_sysctls() {
        let attached = |option: &str, value: &str| {
            let driver_opts = [(format!("com.docker.network.endpoint.{option}"), value.to_owned())].into();
            NetworkAttachmentSpec { target: "app".to_owned(), driver_opts, ..NetworkAttachmentSpec::default() }
        };
        let check = |networks: &[NetworkAttachmentSpec]| checked(|task, _| task.networks = networks.to_vec());
        let lan = attached("ifname", "lan0");
        assert_eq!(check(&[attached("speed", "1")]), Ok(()), "unknown options are kept, as in Docker");
        assert_eq!(check(&[lan.clone(), attached("sysctls", "net.ipv4.conf.IFNAME.forwarding=1")]), Ok(()));
        for (networks, expected) in [
            (vec![lan.clone(), lan], "two interfaces of a container cannot be called lan0"),
            (vec![attached("ifname", "lo")], "invalid interface name \"lo\""),
            (vec![attached("sysctls", "net.ipv4.conf.eth0.forwarding=1")], "unrecognised network interface sysctl"),
        ] {
            let error = check(&networks).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn service_validation_rejects_container_spec_that_no_node_can_run() {
        let option = |name: &str, value: &str| {
            let options = [(name.to_owned(), value.to_owned())].into();
            checked(|task, _| task.log_driver = Some(LogDriver { name: "json-file".to_owned(), options }))
        };
        assert_eq!(option("max-size", "1m"), Ok(()));
        assert!(option("max-size", "many").is_err() && option("nope", "1").is_err());
        let capability = checked(|_, container| container.cap_add.push("NOPE".to_owned())).unwrap_err();
        assert_eq!(capability, "invalid CapAdd: unknown capability: \"CAP_NOPE\"");
        assert!(checked(|_, container| container.security_opt.push("apparmor=".to_owned())).is_err());
        assert!(checked(|_, container| container.dir = "relative".to_owned()).is_err());
        assert!(checked(|_, container| container.userns_mode = "keep-id".to_owned()).is_err());
        assert_eq!(checked(|_, container| container.userns_mode = "auto:size=2000".to_owned()), Ok(()));
        assert_eq!(checked(|_, container| container.security_opt.push("no-new-privileges".to_owned())), Ok(()));
    }
}
