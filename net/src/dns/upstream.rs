//! Upstream name servers, to which unknown names are forwarded, and tracking of their timeouts.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use skep_common::resolv_conf::{ResolvConf, SERVERS_MAX};

use super::answer;
use crate::model::names;

/// After this many timeouts for a question, a server is tried last for it. A single datagram may just be lost.
const MISSES_MAX: u32 = 2;
/// The interval at which an unresponsive server is tried in its normal position again.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of DNS questions whose timeouts are tracked; beyond it, all counts are reset.
const TRACKED_MAX: usize = 256;

/// Where non-local names are forwarded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Upstream {
    /// DNS queries are not forwarded. The container is attached only to internal networks, so its queries must not leave the host.
    None,
    /// These servers, in order. They are queried from the container's namespace, as they may be on one of its networks.
    Servers(Vec<SocketAddr>),
    /// The servers listed in this resolv.conf(5) at query time.
    ResolvConf(PathBuf),
}

impl Upstream {
    /// The current upstream servers, in order.
    pub(super) fn servers(&self) -> Vec<SocketAddr> {
        match self {
            Self::None => Vec::new(),
            // Skip the embedded DNS server's own address, because it would forward to itself in a loop.
            Self::Servers(servers) => {
                servers.iter().copied().filter(|server| server.ip() != names::RESOLVER).take(SERVERS_MAX).collect()
            }
            Self::ResolvConf(path) => read_name_servers(path),
        }
    }
}

/// Timeouts by server and question: their count, and when to probe the server again. A timeout for one name says
/// nothing about another, which the next server may not know or may resolve differently.
#[derive(Debug, Default)]
pub(super) struct UpstreamHealth(BTreeMap<(SocketAddr, Vec<u8>), (u32, Instant)>);

impl UpstreamHealth {
    /// Records that `server` did not answer `request` in time.
    pub(super) fn record_timeout(&mut self, server: SocketAddr, request: &[u8], now: Instant) {
        if self.0.len() > TRACKED_MAX {
            self.0.clear();
        }
        let (timeout_count, next_probe) = self.0.entry((server, answer::question_key(request))).or_insert((0, now));
        (*timeout_count, *next_probe) = (timeout_count.saturating_add(1), now + PROBE_INTERVAL);
    }

    /// Records that a server responded.
    pub(super) fn record_response(&mut self, server: SocketAddr, request: &[u8]) {
        self.0.remove(&(server, answer::question_key(request)));
    }

    /// Orders the servers, unresponsive ones last. Otherwise a busy client would wait for a dead server each time and
    /// exhaust the limit of queries in flight.
    pub(super) fn order_servers_by_health(
        &mut self,
        servers: Vec<SocketAddr>,
        request: &[u8],
        now: Instant,
    ) -> Vec<SocketAddr> {
        let keeps_position = |server: &SocketAddr| match self.0.get_mut(&(*server, answer::question_key(request))) {
            Some((timeout_count, _)) if *timeout_count < MISSES_MAX => true,
            Some((_, next_probe)) if now < *next_probe => false,
            Some((_, next_probe)) => {
                *next_probe = now + PROBE_INTERVAL;
                true
            }
            None => true,
        };
        let (mut preferred_servers, unresponsive_servers): (Vec<_>, Vec<_>) =
            servers.into_iter().partition(keeps_position);
        preferred_servers.extend(unresponsive_servers);
        preferred_servers
    }
}

fn read_name_servers(path: &Path) -> Vec<SocketAddr> {
    std::fs::read_to_string(path).map(|text| parse_name_servers(&text)).unwrap_or_default()
}

/// The name servers of a resolv.conf(5). They may include 127.0.0.11 if this host is itself a container.
fn parse_name_servers(text: &str) -> Vec<SocketAddr> {
    let servers = ResolvConf::parse(text).servers.into_iter();
    servers.filter_map(|server| server.socket_address()).take(SERVERS_MAX).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use super::*;

    #[test]
    fn resolv_conf_yields_first_three_valid_name_servers() {
        let text = "# c\nnameserver 10.0.0.1\nnameserver\nnameserver x\nnameserver fe80::1%lo\nnameserver 127.0.0.11\n\
                    options ndots:0\nnameserver 10.0.0.3\nnameserver 10.0.0.4\n";
        let servers: Vec<String> = parse_name_servers(text).iter().map(ToString::to_string).collect();
        assert_eq!(servers, ["10.0.0.1:53", "[fe80::1%1]:53", "127.0.0.11:53"]);
    }

    #[test]
    fn dns_server_with_repeated_timeouts_for_a_name_is_deprioritized_only_for_that_name() {
        let [primary, other] = ["10.0.0.1:53", "10.0.0.2:53"].map(|server| server.parse().unwrap());
        let [lame, resolvable] = [b'a', b'b'].map(|name| [&[0; 12][..], &[1, name, 0, 0, 1, 0, 1]].concat());
        let (mut health, now) = (UpstreamHealth::default(), Instant::now());
        let first = |health: &mut UpstreamHealth, request: &[u8], at| {
            health.order_servers_by_health(vec![primary, other], request, at)[0]
        };
        for _ in 0..MISSES_MAX {
            assert_eq!(first(&mut health, &lame, now), primary);
            health.record_timeout(primary, &lame, now);
        }
        assert_eq!(first(&mut health, &resolvable, now), primary);
        let later = now + PROBE_INTERVAL;
        assert_eq!([now, later, later].map(|at| first(&mut health, &lame, at)), [other, primary, other]);
        health.record_response(primary, &lame);
        assert_eq!(first(&mut health, &lame, later), primary);
    }
}
