//! Splits a node's data plane into failure domains, so that one part that cannot be set up does not block the others.
//!
//! Used by the `node` module. Invariant: every kernel operation belongs to exactly one failure domain. A veth pair between two namespaces
//! belongs to the domain that needs it: a container's veth and its configuration belong to the container, and a load balancer's veth
//! belongs to its network.

use crate::model::names::{BALANCER_PREFIX, INGRESS_SANDBOX, OVERLAY_PREFIX};
use std::collections::{BTreeMap, BTreeSet};

use skep_common::keyed_map::Keyed;

use crate::error::Error;
use crate::model::ids::NetworkId;
use crate::model::intent::{NodeIntent, PublishedPort, ServiceIntent};
use crate::model::names;
use crate::model::op::Op;
use crate::model::results::NodeFailure;
use crate::model::{LinkKind, NetnsId, Plan};
use crate::plan;

/// A part of the data plane that can fail to be set up without blocking the other parts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FailureDomain {
    /// An overlay, with its load balancer.
    Network(NetworkId),
    /// One network interface and its configuration, typically a container's, identified as `(namespace name, interface name)`. Not used for
    /// interfaces in the namespaces of the host, the desired overlay networks or their load balancers.
    Leg(String, String),
    /// Everything in the named network namespace that does not belong to a single interface. The namespace is a container's, or that of an
    /// overlay network that is being removed.
    Other(String),
    /// The host's namespace.
    Host,
}

/// Maps namespaces and links to their failure domains.
#[derive(Debug)]
pub(crate) struct FailureDomains {
    namespaces: BTreeMap<NetnsId, NetworkId>,
    /// Maps outer veth ends to inner ones.
    ends: BTreeMap<(NetnsId, String), (NetnsId, String)>,
}

impl FailureDomains {
    /// Computes the failure domains of a node's plan.
    pub(crate) fn new(intent: Option<&NodeIntent>, plan: &Plan) -> Self {
        let networks = intent.into_iter().flat_map(|intent| &intent.networks);
        let namespaces = networks.flat_map(|network| {
            let overlay_netns = NetnsId::Named(names::overlay_netns_name(&network.id));
            [overlay_netns, plan::balancer_namespace(network)].map(|netns| (netns, network.id.clone()))
        });
        let mut veth_ends = BTreeMap::new();
        for (netns, netns_state) in &plan.namespaces {
            for (name, link) in &netns_state.links {
                if let LinkKind::Veth { peer: Some(inner_end), outer: true } = &link.kind {
                    veth_ends.insert((netns.clone(), name.clone()), inner_end.clone());
                }
            }
        }
        Self { namespaces: namespaces.collect(), ends: veth_ends }
    }

    /// The failure domain that an operation belongs to.
    pub(crate) fn failure_domain_of_op(&self, op: &Op) -> FailureDomain {
        let Some(link) = op.link() else { return self.failure_domain_of_namespace(op.namespace(), None) };
        let key = (op.namespace(), link.to_owned());
        let (netns, link) = self.ends.get(&key).cloned().unwrap_or(key);
        self.failure_domain_of_namespace(netns, Some(link))
    }

    /// Returns the network namespaces affected by those `ops` that belong to `domain`, including the namespace at the other end of each
    /// veth pair.
    pub(crate) fn namespaces_in_domain(&self, domain: &FailureDomain, ops: &[Op]) -> BTreeSet<NetnsId> {
        let domain_ops = ops.iter().filter(|op| self.failure_domain_of_op(op) == *domain);
        let peer_namespace =
            |op: &Op| self.ends.get(&(op.namespace(), op.link()?.to_owned())).map(|(netns, _)| netns.clone());
        domain_ops.flat_map(|op| std::iter::once(op.namespace()).chain(peer_namespace(op))).collect()
    }

    fn failure_domain_of_namespace(&self, netns: NetnsId, link: Option<String>) -> FailureDomain {
        match (self.namespaces.get(&netns), netns, link) {
            (Some(network), ..) => FailureDomain::Network(network.clone()),
            (None, NetnsId::Named(name), Some(link)) => FailureDomain::Leg(name, link),
            (None, NetnsId::Named(name), None) => FailureDomain::Other(name),
            (None, NetnsId::Host, _) => FailureDomain::Host,
        }
    }
}

/// Returns the desired network state without the networks that are invalid or conflict with earlier ones. Such a network keeps its previous
/// definition if that is still valid. Existing networks take precedence. Endpoints and services are taken from the desired state.
pub(crate) fn without_conflicting_networks(
    desired: &NodeIntent,
    previous_intent: Option<&NodeIntent>,
) -> (NodeIntent, Vec<NodeFailure>) {
    let mut ids: Vec<NetworkId> = desired.networks.iter().map(|network| network.id.clone()).collect();
    let is_new_network = |id: &NetworkId| {
        !previous_intent
            .is_some_and(|previous_intent| previous_intent.networks.iter().any(|existing| existing.id == *id))
    };
    ids.sort_by_key(|id| (is_new_network(id), id.clone()));
    ids.dedup();
    let mut valid_intent = NodeIntent { networks: Vec::new(), ..desired.without_endpoints_and_services() };
    let mut failures = Vec::new();
    for id in ids {
        let mut candidate_intents = std::iter::once(desired).chain(previous_intent).map(|source| {
            let mut extended_intent = valid_intent.clone();
            extended_intent.networks.extend(source.networks.iter().filter(|network| network.id == id).cloned());
            extended_intent
        });
        let Some(with_desired) = candidate_intents.next() else { continue };
        match with_desired.validate() {
            Ok(()) => valid_intent = with_desired,
            Err(error) => {
                let with_previous = candidate_intents.next().filter(|with_previous| with_previous.validate().is_ok());
                drop(candidate_intents);
                valid_intent = with_previous.unwrap_or(valid_intent);
                failures.push(NodeFailure { network: Some(id), error });
            }
        }
    }
    (NodeIntent { networks: valid_intent.networks, ..desired.clone() }.without_orphaned_members(None), failures)
}

/// Removes the endpoints and services that are invalid on their networks and returns the reasons. Such a service keeps
/// its previous definition if possible. If two services request the same port, its current holder keeps it.
pub(crate) fn remove_invalid_members(
    intent: &mut NodeIntent,
    previous_intent: Option<&NodeIntent>,
) -> Vec<(NetworkId, Error)> {
    let networks: BTreeMap<_, _> = intent.networks.iter().map(|network| (&network.id, network)).collect();
    let mut errors = Vec::new();
    intent.endpoints.retain(|endpoint| {
        let validation_result = endpoint.validate(networks.get(&endpoint.network).copied());
        validation_result.map_err(|error| errors.push((endpoint.network.clone(), error))).is_ok()
    });
    let desired_services = intent.services.clone();
    let find_previous_version = |service: &ServiceIntent| previous_intent?.service(&service.network, &service.id);
    let port_keys = |service: &ServiceIntent| -> BTreeSet<_> {
        service.ports.iter().map(PublishedPort::protocol_and_port).collect()
    };
    let mut port_owners = BTreeMap::new();
    for (desired_service, previous_service) in
        desired_services.iter().filter_map(|service| Some((service, find_previous_version(service)?)))
    {
        port_owners.extend(
            port_keys(desired_service)
                .intersection(&port_keys(previous_service))
                .map(|number| (*number, desired_service.key())),
        );
    }
    let mut validate_service = |service: &ServiceIntent| {
        let mut claimed_ports = BTreeSet::new();
        let is_port_taken =
            |number| !claimed_ports.insert(number) || port_owners.get(&number).is_some_and(|it| *it != service.key());
        let validation_result = service.validate(networks.get(&service.network).copied(), is_port_taken);
        validation_result.map(|()| port_owners.extend(claimed_ports.into_iter().map(|number| (number, service.key()))))
    };
    let rejected_services: Vec<_> =
        desired_services.iter().filter_map(|service| Some((service, validate_service(service).err()?))).collect();
    for (service, error) in rejected_services {
        match find_previous_version(service).filter(|previous_version| validate_service(previous_version).is_ok()) {
            Some(previous_version) => intent.services.insert(previous_version.clone()),
            None => intent.services.remove(&service.key()),
        };
        errors.push((service.network.clone(), error));
    }
    errors
}

/// Whether a namespace is a container's.
pub(crate) fn is_container_namespace(netns: &NetnsId) -> bool {
    matches!(netns, NetnsId::Named(name) if !is_node_namespace(name))
}

/// Whether `name` is one of the network namespaces that swarm networking creates: the ingress namespace, a load balancer's or an overlay
/// network's.
pub(crate) fn is_node_namespace(name: &str) -> bool {
    name == INGRESS_SANDBOX || name.starts_with(BALANCER_PREFIX) || name.starts_with(OVERLAY_PREFIX)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::error::Result;
    use crate::model::Link;
    use crate::model::ids::ServiceId;
    use crate::model::intent::{Balance, OverlayIntent};
    use crate::reconcile::apply::{Kernel, execute_by_failure_domain};
    use crate::reconcile::diff::diff;

    fn overlay(id: &str, vni: u32) -> OverlayIntent {
        OverlayIntent {
            id: NetworkId::new(id).unwrap(),
            name: id.to_owned(),
            subnet: "10.0.1.0/24".parse().unwrap(),
            ipv6_subnet: None,
            gateway: [10, 0, 1, 1].into(),
            more_subnets: Vec::new(),
            vni,
            ingress: false,
            keeps_source: false,
            mtu: None,
            internal: false,
            encrypted: false,
            lb_address: None,
        }
    }

    fn node(networks: Vec<OverlayIntent>) -> NodeIntent {
        NodeIntent { networks, ..NodeIntent::new("n", [192, 0, 2, 1].into()) }
    }

    fn names(intent: &NodeIntent) -> Vec<(&str, u32)> {
        intent.networks.iter().map(|network| (network.name.as_str(), network.vni)).collect()
    }

    fn failed(failures: &[NodeFailure]) -> Vec<&str> {
        failures.iter().filter_map(|failure| failure.network.as_ref()).map(NetworkId::as_str).collect()
    }

    #[test]
    fn invalid_overlay_is_dropped_and_valid_ones_remain() {
        let (valid, failures) = without_conflicting_networks(&node(vec![overlay("bad", 0), overlay("good", 6)]), None);
        assert_eq!(names(&valid), [("good", 6)]);
        assert_eq!(failed(&failures), ["bad"]);
        let desired = node(vec![overlay("good", 6)]);
        let (valid, failures) = without_conflicting_networks(&desired, None);
        assert!(valid == desired && failures.is_empty());
    }

    #[test]
    fn overlay_that_becomes_invalid_keeps_its_previous_config() {
        let before = node(vec![overlay("a", 5)]);
        let (valid, failures) =
            without_conflicting_networks(&node(vec![overlay("a", 0), overlay("b", 6)]), Some(&before));
        assert_eq!(names(&valid), [("a", 5), ("b", 6)]);
        assert_eq!(failed(&failures), ["a"]);
    }

    #[test]
    fn existing_overlay_wins_vni_conflict() {
        let before = node(vec![overlay("old", 5)]);
        let desired = node(vec![overlay("new", 5), overlay("old", 5)]);
        let (valid, failures) = without_conflicting_networks(&desired, Some(&before));
        assert_eq!(names(&valid), [("old", 5)]);
        assert_eq!(failed(&failures), ["new"]);
    }

    /// An ingress network whose services, named by their index, publish these ports.
    fn publishing(services: &[&[u16]]) -> NodeIntent {
        let mut intent = node(vec![OverlayIntent { ingress: true, ..overlay("mesh", 5) }]);
        let protocol = skep_common::PortProtocol::Tcp;
        let port = |&published| PublishedPort { host_ip: None, published, target: 80, protocol, masquerade: false };
        intent.services.extend(services.iter().enumerate().map(|(index, ports)| ServiceIntent {
            id: ServiceId::new(index.to_string()).unwrap(),
            name: index.to_string(),
            aliases: Vec::new(),
            network: NetworkId::new("mesh").unwrap(),
            vip: None,
            balance: Balance::default(),
            idle_seconds: None,
            ports: ports.iter().map(port).collect(),
        }));
        intent
    }

    #[test]
    fn service_that_claims_an_ingress_port_of_another_service_keeps_its_previous_ports() {
        let mut desired = publishing(&[&[2], &[2, 4], &[5], &[3], &[6, 6]]);
        let rejected = remove_invalid_members(&mut desired, Some(&publishing(&[&[1], &[2], &[3]])));
        assert_eq!((desired, rejected.len()), (publishing(&[&[1], &[2, 4], &[5], &[3]]), 2));
    }

    /// A kernel that fails to create the link with this name.
    struct Without(&'static str, Vec<Op>);

    impl Kernel for Without {
        fn execute(&mut self, op: &Op) -> Result<()> {
            if matches!(op, Op::AddLink { name, .. } if name == self.0) {
                return Err(Error::NoSuchLinks { kind: "vxlan", source: std::io::Error::other("not here") });
            }
            self.1.push(op.clone());
            Ok(())
        }
    }

    #[test]
    fn failed_endpoint_does_not_block_other_endpoints_of_container() {
        let (outside, container) = (NetnsId::Named("outside".into()), NetnsId::Named("container".into()));
        let mut plan = Plan::default();
        for (outer, inner, address) in [("veth0", "eth0", "10.0.1.2/24"), ("veth1", "eth1", "10.0.2.2/24")] {
            let end = |netns: &NetnsId, name: &str, outer| {
                Link::new(LinkKind::Veth { peer: Some((netns.clone(), name.to_owned())), outer })
            };
            plan.namespace_mut(&outside).links.insert(outer.to_owned(), end(&container, inner, true));
            let container_state = plan.namespace_mut(&container);
            container_state.links.insert(inner.to_owned(), end(&outside, outer, false));
            container_state.addresses.insert((inner.to_owned(), address.parse().unwrap()));
        }
        let parts = FailureDomains::new(None, &plan);
        let mut kernel = Without("veth0", Vec::new());
        let failed =
            execute_by_failure_domain(&mut kernel, &diff(&Plan::default(), &plan), |op| parts.failure_domain_of_op(op));
        assert_eq!(failed.into_keys().collect::<Vec<_>>(), [FailureDomain::Leg("container".into(), "eth0".into())]);
        let addressed =
            |expected: &str| kernel.1.iter().any(|op| matches!(op, Op::AddAddress { link, .. } if link == expected));
        assert!(addressed("eth1") && !addressed("eth0"), "{:?}", kernel.1);
    }
}
