//! The HTTP proxy's settings, and the ports at which it reaches tasks.

use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use skep_routes::PortUse;
use skep_routes::config::{Entry, Settings};

use super::{NetworkEndpoint, Node, PortConfig, PortProtocol, ProxySpec, RoutePort, Service, ServiceSpec, constraints};

/// The schema level that introduced routes.
pub(crate) const ROUTES_SINCE: u32 = 2;

/// The leader's part of a proxy's configuration, by [`Entry::key`]. Unchanged entries are shared between versions.
pub type ProxyEntries = imbl::OrdMap<String, Arc<Entry>>;

impl ProxySpec {
    /// The HTTP port and the HTTPS port.
    pub fn ports(&self) -> [u32; 2] {
        [(self.http_port, 80), (self.https_port, 443)].map(|(port, default)| if port == 0 { default } else { port })
    }

    /// Whether the proxy is on, and listens at this published port.
    pub(crate) fn occupies(&self, port: &PortConfig) -> bool {
        self.enabled && port.protocol == PortProtocol::Tcp && self.ports().contains(&port.published_port)
    }

    /// A predicate for the nodes that meet the constraints. Invalid constraints admit none.
    pub(crate) fn node_filter(&self) -> impl Fn(&Node) -> bool + use<> {
        let rules = constraints::parse(&self.constraints).ok();
        move |node| rules.as_ref().is_some_and(|rules| rules.iter().all(|rule| rule.matches(node)))
    }

    /// The settings that the proxies receive.
    ///
    /// # Errors
    /// A port or a network is invalid.
    pub(crate) fn settings(&self) -> Result<Settings, String> {
        let [http_port, https_port] = self
            .ports()
            .map(|port| u16::try_from(port).map_err(|_| format!("invalid proxy port {port}: ports are 1 to 65535")));
        let network = |text: &String| {
            text.parse::<IpNet>()
                .or_else(|_| text.parse::<IpAddr>().map(IpNet::from))
                .map_err(|_| format!("invalid --proxy-protocol-from {text:?}: give a network such as 10.0.0.0/8"))
        };
        Ok(Settings {
            http_port: http_port?,
            https_port: https_port?,
            proxy_protocol_from: self.proxy_protocol_from.iter().map(network).collect::<Result<_, _>>()?,
            access_log: !self.no_access_log,
        })
    }
}

impl From<PortUse> for RoutePort {
    fn from(usage: PortUse) -> Self {
        Self { port: usage.port.into(), route: usage.route, is_public: usage.public }
    }
}

/// The port that proxies dial to reach a container port of a task, whose rules translate it back. It depends on the task, so
/// that a proxy with outdated backends does not reach the next holder of the address. All releases must agree on it.
///
/// It rotates the ports 1 to 65535, so a task's ports stay distinct. None maps to itself, which would not count as DNAT.
pub fn dialled_port(task_id: &str, container_port: u16) -> u16 {
    const PORTS: u32 = 65535;
    // FNV-1a.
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

impl Node {
    /// Whether its agent can run a proxy, and open its tasks' ports to the proxies.
    pub(crate) fn supports_routes(&self) -> bool {
        self.description.as_ref().is_some_and(|description| description.level >= ROUTES_SINCE)
    }
}

impl ServiceSpec {
    /// Whether a service label starts with `traefik.`, in any case.
    pub(crate) fn has_traefik_labels(&self) -> bool {
        let mut prefixes = self.annotations.labels.keys().filter_map(|key| key.split_once('.'));
        prefixes.any(|(prefix, _)| prefix.eq_ignore_ascii_case("traefik"))
    }

    /// Why proxies cannot send requests to its tasks, and the remedy.
    pub(crate) fn unroutable_reason(&self) -> Option<&'static str> {
        if self.mode.is_job() {
            return Some("a job cannot be the target of a route: use a replicated or global service");
        }
        let has_no_interface = self.task.networks.iter().any(|it| matches!(it.target.as_str(), "host" | "none"));
        has_no_interface.then_some("the proxy does not reach tasks on the networks host and none: use another network")
    }
}

impl Service {
    /// The container ports that proxies connect to; empty until allocated.
    pub(crate) fn route_ports(&self) -> &[RoutePort] {
        self.endpoint.as_ref().map_or(&[], |endpoint| &endpoint.route_ports)
    }
}

#[cfg(test)]
mod tests {
    use itertools::Itertools;

    use super::dialled_port;

    #[test]
    fn dialled_ports_are_stable_and_differ_by_task_and_by_port() {
        assert_eq!(["one", "two"].map(|task| dialled_port(task, 8080)), [44496, 9222]);
        assert!((1..=u16::MAX).map(|port| dialled_port("one", port)).sorted().eq(1..=u16::MAX));
        assert!((1..=u16::MAX).all(|port| dialled_port("one", port) != port));
    }
}
