//! Finds the routes and the tasks on which many requests fail, from the proxy's counters.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use skep_cluster::executor::Finding;
use skep_cluster::problems::Kind;
use skep_proxy::Outcomes;

/// A route or a task fails once this many requests have failed, in at least two bad rounds.
const FAILURES_MIN: u64 = 5;
/// The share of failures is taken over at most this many rounds with requests.
const ROUNDS_MAX: usize = 12;
const DURATION_MIN: Duration = Duration::from_secs(5);
/// A round with fewer failures ends the problem only this long after the last bad round, so that failures that come and go send an alert.
const RECOVERY: Duration = Duration::from_secs(25);
/// Without further requests, failures are reported for as long as they have lasted, so that a burst sends no alert, and at most for this long.
const MEMORY: Duration = Duration::from_secs(300);
const OPTIONS_REMEDY: &str = "correct the route's options; if `skep route ls` then says that it keeps an old protection, run `skep \
                              route accept`";

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Counts {
    served: u64,
    failed: u64,
    unserved: u64,
    last_status: u16,
    is_last_from_proxy: bool,
}

impl Counts {
    fn combine(self, other: Self, operation: fn(u64, u64) -> u64) -> Self {
        Self {
            served: operation(self.served, other.served),
            failed: operation(self.failed, other.failed),
            unserved: operation(self.unserved, other.unserved),
            ..if self.lost() > 0 { self } else { other }
        }
    }

    fn lost(self) -> u64 {
        self.failed + self.unserved
    }

    /// A third of the requests have failed, or nine in ten were not served. Health checks and cached pages keep succeeding during most
    /// outages.
    fn is_bad(self) -> bool {
        self.lost() > 0 && (self.failed * 2 >= self.served + self.unserved || self.lost() >= self.served * 9)
    }
}

/// The proxy's counters by the name of a route or the ID of a task.
pub(super) type Totals = BTreeMap<String, Counts>;

pub(super) fn totals(outcomes: Vec<Outcomes>) -> Totals {
    let mut totals = Totals::new();
    for Outcomes { subject, served, failed, unserved, last_status, is_last_from_proxy, .. } in outcomes {
        let total = totals.entry(subject).or_default();
        let counts = Counts { served, failed, unserved, last_status, is_last_from_proxy };
        *total = total.combine(counts, u64::saturating_add);
    }
    totals
}

/// The time since the first bad round after the last recovery.
struct Streak {
    /// The first and the last bad round.
    first: Instant,
    last: Instant,
    /// Bad and good rounds, the newest first.
    rounds: VecDeque<Counts>,
}

impl Streak {
    fn counts(&self) -> Counts {
        self.rounds.iter().fold(Counts::default(), |sum, round| sum.combine(*round, u64::saturating_add))
    }

    fn is_problem(&self, now: Instant) -> bool {
        let counts = self.counts();
        counts.is_bad() && counts.lost() >= FAILURES_MIN && self.last - self.first >= DURATION_MIN.max(now - self.last)
    }

    fn describe(&self) -> String {
        let counts = self.counts();
        let last = match counts.last_status {
            499 => "because its client gave up waiting".to_owned(),
            502 => "with status 502 or an incomplete response".to_owned(),
            508 => "with a redirect loop".to_owned(),
            status if counts.is_last_from_proxy => format!("with status {status} from the proxy itself"),
            status => format!("with status {status}"),
        };
        format!(
            "{} of the last {} requests have failed, the latest {last}",
            counts.lost(),
            counts.served + counts.lost()
        )
    }
}

#[derive(Default)]
pub(super) struct RequestTracker {
    /// The counters of the last round; `None` before the first.
    totals: Option<Totals>,
    streaks: BTreeMap<String, Streak>,
}

impl RequestTracker {
    pub(super) fn record(&mut self, totals: Totals, now: Instant) {
        // The proxy outlives the agent, so its first counters may be old.
        for (name, total, earlier) in
            self.totals.iter().flat_map(|earlier| totals.iter().map(move |(name, total)| (name, total, earlier)))
        {
            let round = total.combine(earlier.get(name).copied().unwrap_or_default(), u64::saturating_sub);
            if round.is_bad() {
                let new = Streak { first: now, last: now, rounds: VecDeque::new() };
                self.streaks.entry(name.clone()).or_insert(new).last = now;
            }
            let Some(streak) = self.streaks.get_mut(name).filter(|_| round.served + round.lost() > 0) else { continue };
            streak.rounds.truncate(ROUNDS_MAX - 1);
            streak.rounds.push_front(round);
            if now - streak.last >= RECOVERY {
                self.streaks.remove(name);
            }
        }
        self.streaks.retain(|name, streak| totals.contains_key(name) && now - streak.last < MEMORY);
        self.totals = Some(totals);
    }

    pub(super) fn findings(&self, now: Instant) -> impl Iterator<Item = Finding> {
        self.streaks.iter().filter(move |(_, streak)| streak.is_problem(now)).map(move |(name, streak)| {
            let mut finding = Finding::new(Kind::Route, name, streak.describe());
            finding.age = now - streak.last;
            if streak.counts().is_last_from_proxy {
                OPTIONS_REMEDY.clone_into(&mut finding.remedy);
            }
            finding
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a route is reported after rounds of ten seconds, each with this many served, failed and unserved requests.
    fn is_reported(rounds: &[[u64; 3]]) -> bool {
        let (mut tracker, mut now, mut total) = (RequestTracker::default(), Instant::now(), Counts::default());
        for &[served, failed, unserved] in [[0, 99, 0]].iter().chain(rounds) {
            total = total.combine(Counts { served, failed, unserved, ..Counts::default() }, u64::saturating_add);
            now += Duration::from_secs(10);
            tracker.record([("a".to_owned(), total)].into(), now);
        }
        tracker.findings(now).next().is_some()
    }

    #[test]
    fn route_is_reported_only_while_a_third_of_its_requests_fail() {
        let (bad, good) = ([0, 2, 0], [1, 0, 0]);
        assert!(is_reported(&[bad; 3]) && is_reported(&[[60, 40, 0]; 2]));
        assert!(!is_reported(&[[0, 1000, 0]]), "a burst");
        assert!(!is_reported(&[[70, 30, 0]; 3]));
        assert!(is_reported(&[bad, bad, good, good, bad, bad, good, good]), "failures that come and go");
        assert!(!is_reported(&[bad, bad, bad, bad, good, good, good]));
        let after_silence = |rounds| is_reported(&[vec![bad; 6], vec![[0; 3]; rounds]].concat());
        assert!(after_silence(5) && !after_silence(6));
    }

    #[test]
    fn cancelled_and_rate_limited_requests_are_reported_only_if_nearly_all_are() {
        assert!(is_reported(&[[5, 0, 95]; 2]));
        assert!(!is_reported(&[[30, 0, 70]; 6]));
    }

    #[test]
    fn good_rounds_between_bad_ones_count_towards_the_share() {
        assert!(!is_reported(&[[[6, 4, 0], [9, 1, 0]]; 6].concat()), "a quarter fails");
        assert!(!is_reported(&[[[0, 0, 3], [3, 0, 0]]; 6].concat()), "half of the long polls are cancelled");
    }
}
