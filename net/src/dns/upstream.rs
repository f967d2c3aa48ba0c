//! The machine's own name servers, to which unknown names are forwarded.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use skep_common::resolv_conf::{ResolvConf, SERVERS_MAX};

use crate::names;

/// After so many questions in a row without an answer a server is asked last. Fewer may be for one name that it cannot find out,
/// and the next server may not know all that it does.
const MISSES_MAX: u32 = 8;
/// So often such a server gets one question in its turn all the same.
const TRIALS_APART: Duration = Duration::from_secs(5);

/// Who is asked for names that are not ours.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Upstream {
    /// Nobody: the container is on internal networks only, and its questions must not leave the machine.
    None,
    /// These servers, in order, which are asked from where the container is: they may be on one of its networks.
    Servers(Vec<SocketAddr>),
    /// The servers that this resolv.conf(5) names at the time of the question.
    ResolvConf(PathBuf),
}

impl Upstream {
    /// The servers to ask now, in order.
    pub(super) fn servers(&self) -> Vec<SocketAddr> {
        match self {
            Self::None => Vec::new(),
            // Ours would ask itself for ever.
            Self::Servers(servers) => {
                servers.iter().copied().filter(|server| server.ip() != names::RESOLVER).take(SERVERS_MAX).collect()
            }
            Self::ResolvConf(path) => read(path),
        }
    }
}

/// Servers that have left questions unanswered: how many since their last answer, and when they have their turn again.
#[derive(Debug, Default)]
pub(super) struct Silence(BTreeMap<SocketAddr, (u32, Instant)>);

impl Silence {
    /// A server has not answered in time.
    pub(super) fn missed(&mut self, server: SocketAddr, now: Instant) {
        let (misses, trial) = self.0.entry(server).or_insert((0, now));
        (*misses, *trial) = (misses.saturating_add(1), now + TRIALS_APART);
    }

    /// It has answered something.
    pub(super) fn heard(&mut self, server: SocketAddr) {
        self.0.remove(&server);
    }

    /// As they are asked now. Else every question would wait for a dead one, and take the room of the next.
    pub(super) fn in_order(&mut self, servers: Vec<SocketAddr>, now: Instant) -> Vec<SocketAddr> {
        let (mut first, last): (Vec<_>, Vec<_>) =
            servers.into_iter().partition(|server| match self.0.get_mut(server) {
                Some((misses, _)) if *misses < MISSES_MAX => true,
                Some((_, trial)) if now < *trial => false,
                Some((_, trial)) => {
                    *trial = now + TRIALS_APART;
                    true
                }
                None => true,
            });
        first.extend(last);
        first
    }
}

fn read(path: &Path) -> Vec<SocketAddr> {
    std::fs::read_to_string(path).map(|text| known(&text)).unwrap_or_default()
}

/// The name servers of a resolv.conf(5). 127.0.0.11 may be among them, where this machine is a container itself.
fn known(text: &str) -> Vec<SocketAddr> {
    let servers = ResolvConf::parse(text).servers.into_iter();
    servers.filter_map(|server| server.socket_address()).take(SERVERS_MAX).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use super::*;

    #[test]
    fn resolv_conf_lines() {
        let text = "# c\nnameserver 10.0.0.1\nnameserver\nnameserver x\nnameserver fe80::1%lo\nnameserver 127.0.0.11\n\
                    options ndots:0\nnameserver 10.0.0.3\nnameserver 10.0.0.4\n";
        let servers: Vec<String> = known(text).iter().map(ToString::to_string).collect();
        assert_eq!(servers, ["10.0.0.1:53", "[fe80::1%1]:53", "127.0.0.11:53"]);
    }

    #[test]
    fn a_silent_server_is_asked_last_until_it_answers_again() {
        let [dead, alive] = ["10.0.0.1:53", "10.0.0.2:53"].map(|server| server.parse().unwrap());
        let (mut silence, now) = (Silence::default(), Instant::now());
        let first = |silence: &mut Silence, at| silence.in_order(vec![dead, alive], at)[0];
        for _ in 0..MISSES_MAX {
            assert_eq!(first(&mut silence, now), dead);
            silence.missed(dead, now);
        }
        let later = now + TRIALS_APART;
        assert_eq!([now, later, later].map(|at| first(&mut silence, at)), [alive, dead, alive]);
        silence.heard(dead);
        assert_eq!(first(&mut silence, later), dead);
    }
}
