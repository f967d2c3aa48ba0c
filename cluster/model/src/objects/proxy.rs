//! The HTTP proxy's settings, and the ports at which it reaches tasks.

use std::sync::Arc;

use skep_routes::config::Entry;

use super::{NetworkEndpoint, Node, PortConfig, PortProtocol, ProxySpec, RoutePort, Service, ServiceSpec, constraints};

/// The leader's part of a proxy's configuration, by [`Entry::key`]. Unchanged entries are shared between versions.
pub type ProxyEntries = imbl::OrdMap<String, Arc<Entry>>;

impl PortConfig {
    /// Whether the proxy is on, and listens at this published port.
    pub fn is_used_by(&self, proxy: &ProxySpec) -> bool {
        proxy.enabled && self.protocol == PortProtocol::Tcp && proxy.ports().contains(&self.published_port)
    }
}

/// A predicate for the nodes that meet the proxy's constraints. Invalid constraints admit none.
pub fn proxy_node_filter(proxy: &ProxySpec) -> impl Fn(&Node) -> bool + use<> {
    let rules = constraints::parse(&proxy.constraints).ok();
    move |node| rules.as_ref().is_some_and(|rules| rules.iter().all(|rule| rule.matches(node)))
}

/// The port that proxies dial to reach a container port of a task. The task's NAT rules translate it back to the container port. It depends
/// on the task ID, so that a proxy with outdated backends does not reach another task that has reused the address. All releases must
/// compute the same port.
///
/// The result is the container port plus a per-task offset, wrapped into the range 1 to 65535, so different ports of a task never collide.
/// The offset is never zero, because a connection whose port is unchanged would not count as DNAT.
pub fn dialled_port(task_id: &str, container_port: u16) -> u16 {
    const PORTS: u32 = 65535;
    // Hash the task ID with 32-bit FNV-1a.
    let hash = task_id.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    u16::try_from((u32::from(container_port) + hash % (PORTS - 1)) % PORTS + 1).unwrap_or(u16::MAX)
}

impl NetworkEndpoint {
    /// The port that proxies dial for routes with the target `port`; `None` if this task does not serve them. If a
    /// rolling update changes the target, the tasks that it has not replaced yet keep serving at the old one.
    pub fn route_port(&self, port: u16) -> Option<u16> {
        let container_port = u16::try_from(*self.route_ports.get(&port.into())?).ok()?;
        Some(dialled_port(self.task_id.as_str(), container_port))
    }
}

impl Node {}

impl ServiceSpec {
    /// Whether a service label starts with `traefik.`, in any case.
    pub fn has_traefik_labels(&self) -> bool {
        let mut prefixes = self.annotations.labels.keys().filter_map(|key| key.split_once('.'));
        prefixes.any(|(prefix, _)| prefix.eq_ignore_ascii_case("traefik"))
    }

    /// Why proxies cannot send requests to this service's tasks, and the remedy; `None` if they can.
    pub fn unroutable_reason(&self) -> Option<&'static str> {
        if self.mode.is_job() {
            return Some("a job cannot be the target of a route: use a replicated or global service");
        }
        let has_no_interface = self.task.networks.iter().any(|it| matches!(it.target.as_str(), "host" | "none"));
        has_no_interface.then_some("the proxy does not reach tasks on the networks host and none: use another network")
    }
}

impl Service {
    /// The container ports that proxies connect to; empty until allocated.
    pub fn route_ports(&self) -> &[RoutePort] {
        self.endpoint.as_ref().map_or(&[], |endpoint| &endpoint.route_ports)
    }
}

#[cfg(test)]
mod tests {
    use itertools::Itertools;

    use super::dialled_port;

    #[test]
    fn proxy_backend_port_mapping_is_deterministic_per_task_and_collision_free() {
        assert_eq!(["one", "two"].map(|task| dialled_port(task, 8080)), [44496, 9222]);
        assert!((1..=u16::MAX).map(|port| dialled_port("one", port)).sorted().eq(1..=u16::MAX));
        assert!((1..=u16::MAX).all(|port| dialled_port("one", port) != port));
    }
}
