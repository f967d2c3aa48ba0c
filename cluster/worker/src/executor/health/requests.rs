//! Turns the proxy's counters into each route's recent requests. The leader adds those of all nodes, and judges them.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use skep_cluster_api::RouteRequests;
use skep_proxy::Outcomes;

/// The requests of this period are recent.
const RECENT: Duration = Duration::from_secs(60);
/// A route with few visitors has a longer period, until it covers this many requests or reaches [`RECENT_MAX`].
const REQUESTS_MIN: u64 = 10;
const RECENT_MAX: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(super) struct RequestTracker {
    /// The counters of the last round, by route; `None` before the first.
    totals: Option<BTreeMap<String, Outcomes>>,
    /// Each route's rounds that had requests, the newest first.
    rounds: BTreeMap<String, VecDeque<(Instant, Outcomes)>>,
}

impl RequestTracker {
    pub(super) fn record(&mut self, mut outcomes: Vec<Outcomes>, now: Instant) {
        let mut totals = BTreeMap::<String, Outcomes>::new();
        outcomes.sort_by_key(|outcome| outcome.last_failure_ns);
        for outcome in outcomes {
            let total = totals.entry(outcome.subject.clone()).or_default();
            *total =
                Outcomes { served: total.served + outcome.served, failed: total.failed + outcome.failed, ..outcome };
        }
        // The proxy outlives the agent, so its first counters may be old.
        let earlier_totals = self.totals.take().unwrap_or_else(|| totals.clone());
        for (route, total) in &totals {
            let (served, failed) = earlier_totals.get(route).map_or((0, 0), |earlier| (earlier.served, earlier.failed));
            let (served, failed) = (total.served.saturating_sub(served), total.failed.saturating_sub(failed));
            if served + failed > 0 {
                let round = Outcomes { served, failed, ..total.clone() };
                self.rounds.entry(route.clone()).or_default().push_front((now, round));
            }
        }
        self.rounds.retain(|_, rounds| {
            let mut newer_requests = 0;
            rounds.retain(|(time, round)| {
                let period = if newer_requests < REQUESTS_MIN { RECENT_MAX } else { RECENT };
                newer_requests += round.served + round.failed;
                now - *time < period
            });
            !rounds.is_empty()
        });
        self.totals = Some(totals);
    }

    pub(super) fn report(&self) -> Vec<RouteRequests> {
        let sum = |(route, rounds): (&String, &VecDeque<(Instant, Outcomes)>)| {
            let (_, newest) = rounds.front()?;
            Some(RouteRequests {
                route: route.clone(),
                served: rounds.iter().map(|(_, round)| round.served).sum(),
                failed: rounds.iter().map(|(_, round)| round.failed).sum(),
                last_status: newest.last_status.into(),
                last_failure_ns: newest.last_failure_ns,
            })
        };
        self.rounds.iter().filter_map(sum).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The recent served and failed requests after rounds of ten seconds, each with this many of them.
    fn recent(rounds: &[[u64; 2]]) -> [u64; 2] {
        let (mut tracker, mut now, mut total) = (RequestTracker::default(), Instant::now(), Outcomes::default());
        for [served, failed] in [[0, 99]].iter().chain(rounds) {
            now += Duration::from_secs(10);
            (total.served, total.failed) = (total.served + served, total.failed + failed);
            tracker.record(vec![total.clone()], now);
        }
        tracker.report().first().map_or([0, 0], |route| [route.served, route.failed])
    }

    #[test]
    fn requests_of_a_busy_route_are_recent_for_a_minute() {
        assert_eq!(recent(&[[[0, 50]; 5], [[50, 0]; 5]].concat()), [250, 50]);
    }

    #[test]
    fn last_ten_requests_of_a_quiet_route_are_recent_for_ten_minutes() {
        let once_a_minute = [[0, 1], [0, 0], [0, 0], [0, 0], [0, 0], [0, 0]];
        assert_eq!(recent(&once_a_minute.repeat(30)), [0, 10]);
        assert_eq!(recent(&[vec![[0, 5]], vec![[0, 0]; 60]].concat()), [0, 0]);
    }
}
