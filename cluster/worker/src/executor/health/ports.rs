//! Finds the task whose server has died or hangs, from its listening sockets.
//!
//! No connection is opened, because a server such as MySQL blocks a client that keeps leaving without a word.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use skep_cluster_model::executor::Finding;
use skep_cluster_model::problem_kind::Kind;

/// Reading a task's sockets can be slow, so a task that answers is read this rarely, without and with traffic.
const IDLE_INTERVAL: Duration = Duration::from_secs(90);
const BUSY_INTERVAL: Duration = Duration::from_secs(20);
/// A port is reported after this many bad rounds in a row.
const FAILURES_MIN: u8 = 3;

/// The listening ports, each with the connections that wait to be accepted.
type Queues = BTreeMap<u16, u32>;

#[derive(Default)]
pub(super) struct PortWatch {
    /// When the sockets were last read, and the segments that the task had received by then.
    pub(super) last_read: Option<(Instant, u64)>,
    /// The ports on which the task last listened, and the published ones on which it ever has.
    listened: BTreeSet<u16>,
    /// The resets that the task had sent when it last listened.
    resets: u64,
    silent: Option<SilentPort>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
struct SilentPort {
    number: u16,
    /// The connections that wait to be accepted; `None` if nothing listens.
    queue: Option<u32>,
    rounds: u8,
}

impl PortWatch {
    pub(super) fn is_due(&self, segments: u64, now: Instant) -> bool {
        let interval = |earlier| if segments == earlier { IDLE_INTERVAL } else { BUSY_INTERVAL };
        self.silent.is_some() || self.last_read.is_none_or(|(time, earlier)| now - time >= interval(earlier))
    }

    pub(super) fn record(&mut self, published: &[u16], queues: &Queues, resets: u64) {
        if !queues.is_empty() {
            self.listened.retain(|port| published.contains(port));
            self.listened.extend(queues.keys());
            self.resets = resets;
        }
        let expected = self.expected_ports(published, !queues.is_empty() || resets > self.resets);
        let silent = expected.into_iter().map(|port| (port, queues.get(&port).copied())).find(|it| it.1 != Some(0));
        self.silent = silent.map(|(number, queue)| {
            // A busy server's queue rises and falls, so only one that never shrinks counts.
            let continues =
                |it: &SilentPort| it.number == number && it.queue.is_some() == queue.is_some() && it.queue <= queue;
            SilentPort {
                number,
                queue,
                rounds: self.silent.filter(continues).map_or(1, |it| it.rounds.saturating_add(1)),
            }
        });
    }

    /// A published port that never had a listener, such as a debugger's, counts only if no other has. A task without published ports may
    /// stop listening, as long as it refuses no client.
    fn expected_ports(&self, published: &[u16], is_in_use: bool) -> Vec<u16> {
        let served = Vec::from_iter(published.iter().copied().filter(|port| self.listened.contains(port)));
        match published {
            [] => self.listened.iter().copied().filter(|_| is_in_use).collect(),
            _ if served.is_empty() => published.to_vec(),
            _ => served,
        }
    }

    pub(super) fn finding(&self, task: &str) -> Option<Finding> {
        let SilentPort { number, queue, .. } = self.silent.filter(|port| port.rounds >= FAILURES_MIN)?;
        let (cause, remedy) = match queue {
            Some(_) => (format!("the server accepts no connection on port {number}"), "it may hang"),
            None if self.listened.contains(&number) => (
                format!("nothing listens on port {number} any more"),
                "its server may have died; a health check would replace the task",
            ),
            None => (
                format!("nothing listens on port {number}"),
                "make the server listen on 0.0.0.0, or stop publishing the port",
            ),
        };
        let mut finding = Finding::new(Kind::Port, task, cause);
        remedy.clone_into(&mut finding.remedy);
        Some(finding)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The silent port and its rounds, after rounds with these queues and this count of resets.
    fn silent_after(published: &[u16], rounds: &[(&[(u16, u32)], u64)]) -> Option<(u16, u8)> {
        let mut watch = PortWatch::default();
        rounds.iter().for_each(|(queues, resets)| watch.record(published, &queues.iter().copied().collect(), *resets));
        watch.silent.map(|port| (port.number, port.rounds))
    }

    #[test]
    fn port_counts_as_silent_while_nothing_listens_or_its_queue_never_shrinks() {
        assert_eq!(silent_after(&[80], &[(&[], 0), (&[], 0)]), Some((80, 2)));
        assert_eq!(silent_after(&[80], &[(&[(80, 1)], 0), (&[(80, 1)], 0), (&[(80, 9)], 0)]), Some((80, 3)));
        assert_eq!(silent_after(&[80], &[(&[], 0), (&[(80, 5)], 0), (&[(80, 2)], 0)]), Some((80, 1)));
        assert_eq!(silent_after(&[80], &[(&[], 0), (&[(80, 0)], 0)]), None);
    }

    #[test]
    fn unused_published_port_is_quiet_beside_one_that_serves() {
        assert_eq!(silent_after(&[5005, 80], &[(&[(80, 0)], 0)]), None);
        assert_eq!(silent_after(&[443, 80], &[(&[(80, 0), (443, 0)], 0), (&[(80, 0)], 0)]), Some((443, 1)));
    }

    #[test]
    fn internal_server_is_silent_once_it_has_no_listener_and_refuses_clients() {
        assert_eq!(silent_after(&[], &[(&[], 0), (&[], 9)]), None);
        assert_eq!(silent_after(&[], &[(&[(5432, 0)], 3), (&[], 3)]), None);
        assert_eq!(silent_after(&[], &[(&[(5432, 0), (40000, 0)], 3), (&[(5432, 0)], 9)]), None);
        assert_eq!(silent_after(&[], &[(&[(5432, 0)], 3), (&[], 4)]), Some((5432, 1)));
    }
}
