//! The desired state of a stack: the networks, secrets, configs and services of a Compose project, in creation order.

use skep_cluster::model::PREDEFINED_NETWORKS;
use skep_compose::{Project, Warning};

use super::{NAMESPACE, addresses, backups, extensions, routes, spec};
use crate::blobs::BlobKind;
use crate::compose::shared::{invalid_project_error, read_secret_or_config_contents, to_network_request, with_labels};
use crate::docker::blob::BlobSpec;
use crate::docker::mount::Driver;
use crate::docker::network::CreateRequest;
use crate::docker::service::ServiceSpec;
use crate::error::Result;

/// The desired objects of a stack.
#[derive(Debug, Clone, Default)]
pub(super) struct DesiredStack {
    pub(super) networks: Vec<CreateRequest>,
    pub(super) blobs: Vec<(BlobKind, BlobSpec)>,
    /// The services, dependencies first.
    pub(super) services: Vec<ServiceSpec>,
    /// Names of external networks, which must already exist.
    pub(super) external_networks: Vec<String>,
    pub(super) external_blobs: Vec<(BlobKind, String)>,
    pub(super) warnings: Vec<String>,
}

/// Only resources that a service uses are created.
///
/// # Errors
/// As [`spec::to_service_spec`]; the content of a secret or config cannot be read.
pub(super) fn build_desired_stack(project: &Project) -> Result<DesiredStack> {
    let (mut wanted, mut warnings) = (DesiredStack::default(), Vec::new());
    addresses::validate_static_addresses(project)?;
    add_networks(project, &mut wanted);
    let routes = routes::routes_by_service(project)?;
    let route_secrets: Vec<String> = routes.values().flatten().flat_map(|route| route.secrets()).collect();
    add_secrets_and_configs(project, &route_secrets, &mut wanted)?;
    let references = spec::References::collect(project);
    let mut backups = backups::backups_by_service(project)?;
    for key in project.services_in_dependency_order() {
        if let Some(service) = project.services.get(key) {
            let mut spec = spec::to_service_spec(project, &references, key, service, &mut warnings)?;
            spec.volume_backups = backups.remove(key);
            spec.routes = routes.get(key).map(|routes| routes.iter().map(ToString::to_string).collect());
            extensions::apply_extensions(project, key, service, &mut spec)?;
            wanted.services.push(spec);
        }
    }
    wanted.warnings.extend(warnings.iter().map(Warning::to_string));
    Ok(wanted)
}

fn add_networks(project: &Project, wanted: &mut DesiredStack) {
    let is_used = |key: &String| project.services.values().any(|service| service.networks.contains_key(key));
    for (key, asked) in project.networks.iter().filter(|(key, _)| is_used(key)) {
        if !asked.external {
            let labels = with_labels(&asked.labels, [(NAMESPACE, project.name.as_str())]);
            // Else a bridge would be made on this machine alone.
            let scope = Some("swarm".to_owned());
            let mut request = CreateRequest { scope, ..to_network_request(asked, labels, "overlay") };
            // Files written for a single host name `bridge`, the default there.
            if request.driver == "bridge" {
                "overlay".clone_into(&mut request.driver);
                let is_of_bridges = |option: &String| option.starts_with("com.docker.network.bridge.");
                request.options.get_or_insert_default().retain(|option, _| !is_of_bridges(option));
                let words = "not in a swarm: it is an overlay, which spans nodes, without a bridge's options";
                wanted.warnings.push(project.warning(&["networks", key, "driver"], words).to_string());
            }
            wanted.networks.push(request);
        } else if !PREDEFINED_NETWORKS.contains(&asked.name.as_str()) {
            wanted.external_networks.push(asked.name.clone());
        }
    }
    // Explicit subnets first, or an automatic allocation could take one of them.
    wanted.networks.sort_by_key(|request| request.ipam.iter().flat_map(|ipam| &ipam.config).flatten().next().is_none());
}

fn add_secrets_and_configs(project: &Project, route_secrets: &[String], wanted: &mut DesiredStack) -> Result<()> {
    for (kind, section, all) in
        [(BlobKind::Secret, "secrets", &project.secrets), (BlobKind::Config, "configs", &project.configs)]
    {
        let mut contents = read_secret_or_config_contents(project, section)?;
        for (key, blob) in all {
            let of_drivers = [("driver", blob.driver.is_some()), ("driver_opts", !blob.driver_opts.is_empty())];
            if let Some((field, _)) = of_drivers.iter().find(|(_, is_said)| *is_said) {
                let words = "there are no drivers for it here: name a file";
                return Err(invalid_project_error(project.key_error(&[section, key, field], words)));
            }
            let services = project.services.values();
            let mut files = services.flat_map(|it| if kind == BlobKind::Secret { &it.secrets } else { &it.configs });
            let is_used = files.any(|file| file.source == *key)
                || (kind == BlobKind::Secret && route_secrets.contains(&blob.name));
            match contents.remove(key) {
                None if !is_used => {}
                None => wanted.external_blobs.push((kind, blob.name.clone())),
                Some(data) => wanted.blobs.push((
                    kind,
                    BlobSpec {
                        name: Some(blob.name.clone()),
                        labels: Some(with_labels(&blob.labels, [(NAMESPACE, project.name.as_str())])),
                        data: Some(data),
                        templating: blob.template_driver.clone().map(|name| Driver { name: Some(name), options: None }),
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
    use crate::compose::fixture::{Asked, dropped, project};

    #[test]
    fn a_bridge_becomes_an_overlay() {
        let text = "services:\n  web: {image: a, networks: [back]}\nnetworks:\n  back:\n    driver: bridge\n    \
                    driver_opts: {com.docker.network.bridge.name: br0, com.docker.network.driver.mtu: 1400}\n";
        let wanted = build_desired_stack(&project(text)).unwrap();
        let network = &wanted.networks[0];
        let options: Vec<&str> =
            network.options.iter().flat_map(|options| options.keys()).map(String::as_str).collect();
        assert_eq!((network.driver.as_str(), options), ("overlay", vec!["com.docker.network.driver.mtu"]));
        assert!(wanted.warnings[0].starts_with("/p/compose.yaml:5: networks.back.driver: not in a swarm"));
    }

    #[test]
    fn a_swarm_drops_no_key_in_silence() {
        let asked = |project: &Project| -> Result<Asked> {
            let mut wanted = build_desired_stack(project)?;
            let warnings = std::mem::take(&mut wanted.warnings);
            Ok((format!("{wanted:?}"), warnings))
        };
        assert_eq!(dropped(asked), [""; 0]);
    }

    #[test]
    fn what_is_external_need_not_be_there_for_nobody() {
        let text = "services:\n  web: {image: a, secrets: [word]}\nconfigs:\n  word: {external: true}\n\
                    secrets:\n  word: {external: true}\n  old: {external: true}\n";
        assert_eq!(
            build_desired_stack(&project(text)).unwrap().external_blobs,
            [(BlobKind::Secret, "word".to_owned())]
        );
    }
}
