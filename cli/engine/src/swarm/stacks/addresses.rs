//! Validates and reserves the static addresses that a Compose file gives its services. Each becomes the service's
//! virtual IP. No I/O.
//!
//! When the stack creates a network, it reserves the services' static IP addresses as auxiliary addresses, each named after its service.
//! Otherwise those addresses could be assigned to tasks or nodes that join the network earlier.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use skep_compose::Project;

use crate::docker::network::CreateRequest;
use crate::docker::service::ServiceSpec;
use crate::error::Result;
use crate::host::compose::shared::invalid_project_error;

/// Rejects an address that is used by two services or lies outside its network.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] for such an address, with its line in the Compose file.
pub(super) fn validate_static_addresses(project: &Project) -> Result<()> {
    let mut address_owners = BTreeMap::new();
    for (key, service) in &project.services {
        for (name, attachment) in &service.networks {
            let address = attachment.as_ref().and_then(|settings| settings.ipv4_address.as_ref());
            let (Some(address), Some(network)) = (address, project.networks.get(name)) else { continue };
            let is_in_subnet = network.ipam.config.iter().any(|pool| subnet_contains(pool.subnet.as_deref(), address));
            let message = match address_owners.insert((name, address), key) {
                Some(other_service) => format!("service {other_service} has {address} already"),
                None if is_in_subnet || network.external => continue,
                None => format!("{address} is in no subnet of network {name}: name one below its ipam"),
            };
            return Err(invalid_project_error(
                project.key_error(&["services", key, "networks", name, "ipv4_address"], message),
            ));
        }
    }
    Ok(())
}

/// Reserves these services' static addresses in a network's create request.
pub(super) fn reserve_static_addresses(request: &mut CreateRequest, services: &[ServiceSpec]) {
    for service in services {
        let mut attachments = service.task_template.networks.iter().flatten();
        let attachment = attachments.find(|attachment| attachment.target.as_ref() == Some(&request.name));
        let address = attachment.and_then(|attachment| attachment.virtual_address.as_ref());
        let (Some(name), Some(address)) = (&service.name, address) else { continue };
        let mut ipam_pools = request.ipam.iter_mut().flat_map(|ipam| &mut ipam.config).flatten();
        if let Some(pool) = ipam_pools.find(|pool| subnet_contains(pool.subnet.as_deref(), address)) {
            pool.auxiliary_addresses.get_or_insert_default().insert(name.clone(), address.clone());
        }
    }
}

fn subnet_contains(subnet: Option<&str>, address: &str) -> bool {
    let subnet = subnet.and_then(|subnet| subnet.parse::<IpNet>().ok());
    subnet.zip(address.parse::<IpAddr>().ok()).is_some_and(|(subnet, address)| subnet.contains(&address))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::host::compose::fixture::project;

    #[test]
    fn static_service_address_must_be_unique_and_within_subnet() {
        let checked = |address: &str, network: &str| {
            let service_at = |address: &str| format!("{{image: a, networks: {{back: {{ipv4_address: {address}}}}}}}");
            let text = format!(
                "services:\n  a: {}\n  b: {}\nnetworks: {{back: {network}}}\n",
                service_at("10.5.0.2"),
                service_at(address)
            );
            validate_static_addresses(&project(&text)).map_err(|error| error.to_string())
        };
        let with_subnet = "{ipam: {config: [{subnet: 10.5.0.0/24}]}}";
        assert_eq!((checked("10.5.0.3", with_subnet), checked("10.6.0.3", "{external: true}")), (Ok(()), Ok(())));
        for (address, expected) in
            [("10.5.0.2", "service a has 10.5.0.2 already"), ("10.6.0.3", "10.6.0.3 is in no subnet")]
        {
            let message = checked(address, with_subnet).unwrap_err();
            assert!(message.contains(&format!(":3: services.b.networks.back.ipv4_address: {expected}")), "{message}");
        }
    }
}
