//! Splits a large change to the node's overlay networks and services into smaller batches. A starting container then waits for the network
//! lock for at most one batch instead of the whole change.
//!
//! Used by `node`. Invariant: each batch is a valid `NodeIntent` that includes everything that already existed and is still desired, so a
//! process that dies between two batches leaves nothing half created.

use std::collections::HashSet;

use crate::model::ids::{NetworkId, ServiceId};
use crate::model::intent::NodeIntent;

/// Number of new services created per batch.
const BATCH_SIZE: usize = 250;
/// The weight of one new overlay network when a batch of network changes is sized; one new service has a weight of 1. A network costs more
/// because it needs namespaces and interfaces.
const NETWORK_COST: usize = 25;

/// One item in a batch of network changes: an overlay network if the service ID is `None`, otherwise a service on that network.
type BatchItem<'a> = (&'a NetworkId, Option<&'a ServiceId>);

/// The networks and services that are missing from `applied_intent`.
fn new_networks_and_services<'a>(
    intent: &'a NodeIntent,
    applied_intent: &'a NodeIntent,
) -> impl Iterator<Item = BatchItem<'a>> {
    let existing_networks: HashSet<&NetworkId> = applied_intent.networks.iter().map(|network| &network.id).collect();
    let networks = intent.networks.iter().map(|network| &network.id).filter(move |id| !existing_networks.contains(id));
    let services = intent
        .services
        .diff_against(&applied_intent.services)
        .filter_map(|(old, desired_service)| desired_service.filter(|_| old.is_none()));
    networks.map(|id| (id, None)).chain(services.map(|service| (&service.network, Some(&service.id))))
}

/// The first batch of networks and services to apply, if much of `desired_intent` is missing from `applied_intent`. `None` if everything
/// can be applied at once.
pub(crate) fn first_batch(desired_intent: &NodeIntent, applied_intent: Option<&NodeIntent>) -> Option<NodeIntent> {
    let empty_intent = NodeIntent { networks: Vec::new(), ..desired_intent.without_endpoints_and_services() };
    let applied_intent = applied_intent.unwrap_or(&empty_intent);
    let mut new_items: Vec<BatchItem<'_>> = new_networks_and_services(desired_intent, applied_intent).collect();
    // Sort so that an overlay network is created no later than the services on it. A network's item has no service ID, and `None` sorts
    // first.
    new_items.sort_unstable();
    let mut batch_cost = 0;
    let fits_in_batch = |(_, service): &BatchItem<'_>| {
        batch_cost += if service.is_some() { 1 } else { NETWORK_COST };
        batch_cost <= BATCH_SIZE
    };
    let deferred_items: HashSet<BatchItem<'_>> = new_items.into_iter().skip_while(fits_in_batch).collect();
    if deferred_items.is_empty() {
        return None;
    }
    let is_deferred = |network: &NetworkId, service: Option<&ServiceId>| deferred_items.contains(&(network, service));
    let mut batch_intent = desired_intent.clone();
    batch_intent.networks.retain(|network| !is_deferred(&network.id, None));
    batch_intent.services.retain(|service| !is_deferred(&service.network, Some(&service.id)));
    batch_intent.endpoints.retain(|endpoint| {
        let (network, service) = (&endpoint.network, endpoint.service.as_ref());
        applied_intent.endpoint(network, endpoint.address).is_some()
            || !is_deferred(network, None) && !is_deferred(network, service)
    });
    Some(batch_intent)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::model::intent::{Balance, OverlayEndpoint, OverlayIntent, ServiceIntent};

    /// An intent with `networks` networks, each with `services` services of one task.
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
    fn large_overlay_config_change_is_batched_without_dropping_existing_endpoints() {
        let (before, desired) = (intent(2, 100), intent(30, 200));
        let mut steps = vec![before];
        while let Some(part) = first_batch(&desired, steps.last()) {
            steps.push(part);
        }
        steps.push(desired);
        for (number, (previous, now)) in steps.iter().zip(&steps[1..]).enumerate() {
            now.validate().unwrap();
            assert!(previous.endpoints_that_stop_serving(now).next().is_none(), "step {number}");
            let new = new_networks_and_services(now, previous).count();
            assert!((1..=BATCH_SIZE).contains(&new), "{new} in step {number}");
            assert_eq!(now.endpoints.len(), now.services.len(), "tasks come with their services");
        }
        assert!(steps.len() > 20, "{}", steps.len());
    }

    #[test]
    fn small_overlay_config_change_is_applied_without_batching() {
        let desired = intent(3, 50);
        assert_eq!(first_batch(&desired, None), None);
        assert_eq!(first_batch(&intent(30, 1), Some(&intent(29, 1))), None);
        // A change that only removes things needs no batching.
        assert_eq!(first_batch(&desired, Some(&intent(30, 200))), None);
    }
}
