//! The desired state of a stack: the networks, secrets, configs and services of a Compose project, in creation order.

use skep_cluster_model::PREDEFINED_NETWORKS;
use skep_compose::{Project, Warning};

use super::{NAMESPACE, addresses, backups, extensions, routes, spec};
use crate::docker::blob::BlobSpec;
use crate::docker::mount::Driver;
use crate::docker::network::CreateRequest;
use crate::docker::service::ServiceSpec;
use crate::error::Result;
use crate::host::compose::drift::{self, BRIDGE_OPTION_PREFIX};
use crate::host::compose::shared::{
    invalid_project_error, read_secret_or_config_contents, to_network_request, with_labels,
};
use crate::swarm::blobs::BlobKind;

/// The desired objects of a stack.
#[derive(Debug, Clone, Default)]
pub(super) struct DesiredStack {
    pub(super) networks: Vec<CreateRequest>,
    pub(super) secrets_and_configs: Vec<(BlobKind, BlobSpec)>,
    /// The services, dependencies first.
    pub(super) services: Vec<ServiceSpec>,
    /// The names of the file's services whose profiles are not enabled. A deploy neither changes nor prunes them.
    pub(super) inactive_services: Vec<String>,
    /// Names of external networks, which must already exist.
    pub(super) external_networks: Vec<String>,
    pub(super) external_blobs: Vec<(BlobKind, String)>,
    pub(super) warnings: Vec<String>,
}

impl DesiredStack {
    /// Whether the file has a service of this name, in any profile.
    pub(super) fn has_service(&self, name: &String) -> bool {
        self.inactive_services.contains(name) || self.services.iter().any(|spec| spec.name.as_ref() == Some(name))
    }
}

/// Builds the desired state of a stack from a Compose project. It includes only the resources that a service uses.
///
/// # Errors
/// As [`spec::to_service_spec`]; the content of a secret or config cannot be read.
pub(super) fn build_desired_stack(project: &Project) -> Result<DesiredStack> {
    let (mut desired, mut warnings) = (DesiredStack::default(), Vec::new());
    addresses::validate_static_addresses(project)?;
    add_networks(project, &mut desired)?;
    let routes = routes::routes_by_service(project)?;
    let route_secrets: Vec<String> = routes.values().flatten().flat_map(|route| route.secrets()).collect();
    add_secrets_and_configs(project, &route_secrets, &mut desired)?;
    let references = spec::References::collect(project);
    let mut service_backups = backups::backups_by_service(project)?;
    for key in project.services_in_dependency_order() {
        if let Some(service) = project.services.get(key) {
            let mut spec = spec::to_service_spec(project, &references, key, service, &mut warnings)?;
            spec.volume_backups = service_backups.remove(key);
            spec.routes = routes.get(key).map(|routes| routes.iter().map(ToString::to_string).collect());
            extensions::apply_extensions(project, key, service, &mut spec)?;
            desired.services.push(spec);
        }
    }
    desired.inactive_services = project.inactive.keys().map(|key| format!("{}_{key}", project.name)).collect();
    desired.warnings.extend(warnings.iter().map(Warning::to_string));
    Ok(desired)
}

fn add_networks(project: &Project, desired_stack: &mut DesiredStack) -> Result<()> {
    let is_network_used = |key: &String| project.services.values().any(|service| service.networks.contains_key(key));
    for (key, definition) in project.networks.iter().filter(|(key, _)| is_network_used(key)) {
        if !definition.external {
            let labels = with_labels(&definition.labels, [(NAMESPACE, project.name.as_str())]);
            // Without swarm scope, a bridge would be created on this host only.
            let scope = Some("swarm".to_owned());
            let mut request = CreateRequest { scope, ..to_network_request(definition, labels, "overlay") };
            let protections = drift::protective_options(&request);
            if let Some((option, _)) =
                protections.into_iter().find(|(option, _)| option.starts_with(BRIDGE_OPTION_PREFIX))
            {
                let message = format!("an overlay cannot keep the protection of {option}: remove it");
                return Err(invalid_project_error(project.key_error(&["networks", key, "driver_opts"], message)));
            }
            // Compose files written for a single host specify the `bridge` driver, which is the default there.
            if request.driver == "bridge" {
                "overlay".clone_into(&mut request.driver);
                let is_bridge_option = |option: &String| option.starts_with(BRIDGE_OPTION_PREFIX);
                request.options.get_or_insert_default().retain(|option, _| !is_bridge_option(option));
                let message = "not in a swarm: it is an overlay, which spans nodes, without a bridge's options";
                desired_stack.warnings.push(project.warning(&["networks", key, "driver"], message).to_string());
            }
            desired_stack.networks.push(request);
        } else if !PREDEFINED_NETWORKS.contains(&definition.name.as_str()) {
            desired_stack.external_networks.push(definition.name.clone());
        }
    }
    // Create networks with explicit subnets first, because an automatic allocation could otherwise take one of those subnets.
    desired_stack
        .networks
        .sort_by_key(|request| request.ipam.iter().flat_map(|ipam| &ipam.config).flatten().next().is_none());
    Ok(())
}

fn add_secrets_and_configs(
    project: &Project,
    route_secrets: &[String],
    desired_stack: &mut DesiredStack,
) -> Result<()> {
    for (kind, section, definitions) in
        [(BlobKind::Secret, "secrets", &project.secrets), (BlobKind::Config, "configs", &project.configs)]
    {
        let mut contents = read_secret_or_config_contents(project, section)?;
        for (key, definition) in definitions {
            let driver_fields =
                [("driver", definition.driver.is_some()), ("driver_opts", !definition.driver_opts.is_empty())];
            if let Some((field, _)) = driver_fields.iter().find(|(_, is_set)| *is_set) {
                let message = "there are no drivers for it here: name a file";
                return Err(invalid_project_error(project.key_error(&[section, key, field], message)));
            }
            let services = project.services.values();
            let mut files = services.flat_map(|it| if kind == BlobKind::Secret { &it.secrets } else { &it.configs });
            let is_used = files.any(|file| file.source == *key)
                || (kind == BlobKind::Secret && route_secrets.contains(&definition.name));
            match contents.remove(key) {
                None if !is_used => {}
                None => desired_stack.external_blobs.push((kind, definition.name.clone())),
                Some(data) => desired_stack.secrets_and_configs.push((
                    kind,
                    BlobSpec {
                        name: Some(definition.name.clone()),
                        labels: Some(with_labels(&definition.labels, [(NAMESPACE, project.name.as_str())])),
                        data: Some(data),
                        templating: definition
                            .template_driver
                            .clone()
                            .map(|name| Driver { name: Some(name), options: None }),
                        ..BlobSpec::default()
                    },
                )),
            }
        }
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::host::compose::fixture::{RecordedCall, dropped, project};

    #[test]
    fn stack_bridge_network_becomes_overlay_with_warning() {
        let text = "services:\n  web: {image: a, networks: [back]}\nnetworks:\n  back:\n    driver: bridge\n    \
                    driver_opts: {com.docker.network.bridge.name: br0, com.docker.network.driver.mtu: 1400}\n";
        let desired = build_desired_stack(&project(text)).unwrap();
        let network = &desired.networks[0];
        let options: Vec<&str> =
            network.options.iter().flat_map(|options| options.keys()).map(String::as_str).collect();
        assert_eq!((network.driver.as_str(), options), ("overlay", vec!["com.docker.network.driver.mtu"]));
        assert!(desired.warnings[0].starts_with("/p/compose.yaml:5: networks.back.driver: not in a swarm"));
    }

    #[test]
    fn stack_deploy_ignores_only_harmless_compose_keys() {
        let convert = |project: &Project| -> Result<RecordedCall> {
            let mut desired = build_desired_stack(project)?;
            let warnings = std::mem::take(&mut desired.warnings);
            Ok((format!("{desired:?}"), warnings))
        };
        // The class of each key: a stack applies it, refuses it, or it is listed here, because ignoring it costs no protection.
        let harmless = "annotations attach build cgroup cpu_count cpu_percent cpu_period cpu_rt_period cpu_rt_runtime \
            cpu_shares depends_on.db.restart develop device_cgroup_rules domainname expose gpus.capabilities \
            gpus.options links mac_address networks.front.gw_priority networks.front.priority oom_kill_disable \
            ports.app_protocol pull_policy uts volumes.volume.labels \
            deploy.resources.reservations.devices.capabilities deploy.resources.reservations.devices.options";
        assert_eq!(dropped(convert).join(" "), harmless);
    }

    #[test]
    fn unused_external_secrets_and_configs_are_not_required() {
        let text = "services:\n  web: {image: a, secrets: [word]}\nconfigs:\n  word: {external: true}\n\
                    secrets:\n  word: {external: true}\n  old: {external: true}\n";
        assert_eq!(
            build_desired_stack(&project(text)).unwrap().external_blobs,
            [(BlobKind::Secret, "word".to_owned())]
        );
    }
}
