//! Splits a large change of the node's intent into batches, so that starting a container waits for at most one batch.
//!
//! Used by `node`. Invariant: each batch is a valid intent with everything that existed and is still desired, so a
//! process that dies between two batches leaves nothing half created.

use std::collections::HashSet;

use crate::model::ids::{NetworkId, ServiceId};
use crate::model::intent::NodeIntent;

/// Number of new services created per batch.
const BATCH_SIZE: usize = 250;
/// The cost of setting up one network with its namespaces and links, measured in services.
const NETWORK_COST: usize = 25;

/// A network, or a service on it.
type BatchItem<'a> = (&'a NetworkId, Option<&'a ServiceId>);

/// The networks and services that are missing from `known`.
fn new_networks_and_services<'a>(intent: &'a NodeIntent, known: &'a NodeIntent) -> impl Iterator<Item = BatchItem<'a>> {
    let had: HashSet<&NetworkId> = known.networks.iter().map(|network| &network.id).collect();
    let networks = intent.networks.iter().map(|network| &network.id).filter(move |id| !had.contains(id));
    let services = intent.services.diff_against(&known.services).filter_map(|(old, new)| new.filter(|_| old.is_none()));
    networks.map(|id| (id, None)).chain(services.map(|service| (&service.network, Some(&service.id))))
}

/// The first batch of `wanted`, if much of it is missing from `known`. `None` if it can all be applied at once.
pub(crate) fn first_batch(wanted: &NodeIntent, known: Option<&NodeIntent>) -> Option<NodeIntent> {
    let nothing = NodeIntent { networks: Vec::new(), ..wanted.without_endpoints_and_services() };
    let known = known.unwrap_or(&nothing);
    let mut new: Vec<BatchItem<'_>> = new_networks_and_services(wanted, known).collect();
    // Each network comes before its services.
    new.sort_unstable();
    let mut cost = 0;
    let fits = |(_, service): &BatchItem<'_>| {
        cost += if service.is_some() { 1 } else { NETWORK_COST };
        cost <= BATCH_SIZE
    };
    let late: HashSet<BatchItem<'_>> = new.into_iter().skip_while(fits).collect();
    if late.is_empty() {
        return None;
    }
    let is_late = |network: &NetworkId, service: Option<&ServiceId>| late.contains(&(network, service));
    let mut part = wanted.clone();
    part.networks.retain(|network| !is_late(&network.id, None));
    part.services.retain(|service| !is_late(&service.network, Some(&service.id)));
    part.endpoints.retain(|endpoint| {
        let (network, service) = (&endpoint.network, endpoint.service.as_ref());
        known.endpoint(network, endpoint.address).is_some() || !is_late(network, None) && !is_late(network, service)
    });
    Some(part)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::model::intent::{Balance, OverlayEndpoint, OverlayIntent, ServiceIntent};

    /// So many networks with so many services on each, of which each has one task.
    fn intent(networks: u8, services: u8) -> NodeIntent {
        let mut intent = NodeIntent::new("n", [192, 0, 2, 1].into());
        for number in 0..networks {
            let id = NetworkId::new(format!("n{number}")).unwrap();
            intent.networks.push(OverlayIntent {
                id: id.clone(),
                name: id.to_string(),
                subnet: format!("10.1.{number}.0/24").parse().unwrap(),
                ipv6_subnet: None,
                gateway: [10, 1, number, 1].into(),
                more_subnets: Vec::new(),
                vni: 4096 + u32::from(number),
                ingress: false,
                keeps_source: false,
                mtu: None,
                internal: false,
                encrypted: false,
                lb_address: None,
            });
            for last in 0..services {
                let service = ServiceId::new(format!("s{last}")).unwrap();
                intent.endpoints.insert(OverlayEndpoint {
                    network: id.clone(),
                    address: [10, 1, number, 2 + last].into(),
                    node_address: [192, 0, 2, 2].into(),
                    service: Some(service.clone()),
                    serving: true,
                    draining: false,
                    names: Vec::new(),
                });
                intent.services.insert(ServiceIntent {
                    name: service.to_string(),
                    id: service,
                    aliases: Vec::new(),
                    network: id.clone(),
                    vip: None,
                    balance: Balance::default(),
                    idle_seconds: None,
                    ports: Vec::new(),
                });
            }
        }
        intent
    }

    #[test]
    fn much_that_is_new_comes_in_parts_and_what_is_there_stays() {
        let (before, wanted) = (intent(2, 100), intent(30, 200));
        let mut steps = vec![before];
        while let Some(part) = first_batch(&wanted, steps.last()) {
            steps.push(part);
        }
        steps.push(wanted);
        for (number, (then, now)) in steps.iter().zip(&steps[1..]).enumerate() {
            now.validate().unwrap();
            assert!(then.endpoints_that_stop_serving(now).next().is_none(), "step {number}");
            let new = new_networks_and_services(now, then).count();
            assert!((1..=BATCH_SIZE).contains(&new), "{new} in step {number}");
            assert_eq!(now.endpoints.len(), now.services.len(), "tasks come with their services");
        }
        assert!(steps.len() > 20, "{}", steps.len());
    }

    #[test]
    fn little_comes_at_once() {
        let wanted = intent(3, 50);
        assert_eq!(first_batch(&wanted, None), None);
        assert_eq!(first_batch(&intent(30, 1), Some(&intent(29, 1))), None);
        // Who has too much has nothing to wait for.
        assert_eq!(first_batch(&wanted, Some(&intent(30, 200))), None);
    }
}
