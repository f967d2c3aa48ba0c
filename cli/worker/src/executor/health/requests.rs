//! Finds the routes and the tasks on which many requests fail, from the proxy's counters.
//!
//! A failure that has lasted is ended only by requests that succeed. Neither silence nor a restart of the agent ends it.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant, SystemTime};

use serde::{Deserialize, Serialize};
use skep_cluster::executor::Finding;
use skep_cluster::problems::Kind;
use skep_proxy::Outcomes;

/// A route or a task fails once this many requests have failed, in at least two rounds. An unserved request counts half.
const FAILURES_MIN: u64 = 5;
/// The share of failures is taken over at most this many rounds with requests.
const ROUNDS_MAX: usize = 12;
const DURATION_MIN: Duration = Duration::from_secs(5);
/// Good rounds end the problem only this long after the last troubled one, so that failures that come and go send an alert.
const RECOVERY: Duration = Duration::from_secs(25);
/// Failures that have lasted for less are a burst. It is reported for as long again, which is too short for an alert.
const LASTING: Duration = Duration::from_secs(55);
/// How long failures are remembered without further requests, if they are not a problem yet and if they have lasted.
const MEMORY: Duration = Duration::from_secs(300);
const LASTING_MEMORY: Duration = Duration::from_secs(7 * 86_400);
const OPTIONS_REMEDY: &str =
    "check the route's options; if `skep route ls` says that it keeps an old protection, run `skep route accept`";

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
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

    /// A sixth have failed, or three in four were not served. A problem goes on at this share, so that it does not come and go.
    fn is_troubled(self) -> bool {
        self.lost() > 0 && (self.failed * 5 >= self.served + self.unserved || self.lost() >= self.served * 3)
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

/// The lasting failures, each with the time of the last one, for the next agent.
pub(super) type SavedFailures = BTreeMap<String, (SystemTime, Counts)>;

/// The time since the first bad round after the last recovery.
struct Streak {
    /// The first bad round, and the last troubled one.
    first: Instant,
    last: Instant,
    /// Bad and good rounds, the newest first.
    rounds: VecDeque<Counts>,
    is_confirmed: bool,
    /// The requests that must yet succeed before chance does not explain that they do.
    successes_needed: u64,
}

impl Streak {
    fn new(first: Instant) -> Self {
        Self { first, last: first, rounds: VecDeque::new(), is_confirmed: false, successes_needed: 0 }
    }

    /// Adds a round with requests, and returns whether the failures have ended.
    fn record(&mut self, round: Counts, now: Instant) -> bool {
        self.rounds.truncate(ROUNDS_MAX - 1);
        self.rounds.push_front(round);
        let counts = self.counts();
        if round.is_troubled() {
            // At the current share of failures, so many successes in a row have a chance of about 1 in 30.
            (self.last, self.successes_needed) = (now, 4 * counts.served / counts.lost());
        } else {
            self.successes_needed = self.successes_needed.saturating_sub(round.served);
        }
        let is_enough = counts.failed + counts.unserved / 2 >= FAILURES_MIN && self.last - self.first >= DURATION_MIN;
        self.is_confirmed = if self.is_confirmed { counts.is_troubled() } else { counts.is_bad() && is_enough };
        self.successes_needed == 0 && now - self.last >= RECOVERY
    }

    fn counts(&self) -> Counts {
        self.rounds.iter().fold(Counts::default(), |sum, round| sum.combine(*round, u64::saturating_add))
    }

    fn is_lasting(&self) -> bool {
        self.is_confirmed && self.last - self.first >= LASTING
    }

    fn is_problem(&self, now: Instant) -> bool {
        self.is_lasting() || (self.is_confirmed && self.last - self.first >= now - self.last)
    }

    fn describe(&self, now: Instant) -> String {
        let counts = self.counts();
        let last = match counts.last_status {
            499 => "because its client gave up waiting".to_owned(),
            502 => "with status 502 or an incomplete response".to_owned(),
            508 => "with a redirect loop".to_owned(),
            status if counts.is_last_from_proxy => format!("with status {status} from the proxy itself"),
            status => format!("with status {status}"),
        };
        let silence = if now - self.last >= LASTING { "; too few have come since to show a repair" } else { "" };
        format!(
            "{} of the last {} requests have failed, the latest {last}{silence}",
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
                self.streaks.entry(name.clone()).or_insert_with(|| Streak::new(now));
            }
            if round.served + round.lost() > 0 && self.streaks.get_mut(name).is_some_and(|it| it.record(round, now)) {
                self.streaks.remove(name);
            }
        }
        let memory = |streak: &Streak| if streak.is_lasting() { LASTING_MEMORY } else { MEMORY };
        self.streaks.retain(|name, streak| totals.contains_key(name) && now - streak.last < memory(streak));
        self.totals = Some(totals);
    }

    pub(super) fn save(&self, now: Instant, wall_time: SystemTime) -> SavedFailures {
        let lasting = self.streaks.iter().filter(|(_, streak)| streak.is_lasting());
        lasting.map(|(name, streak)| (name.clone(), (wall_time - (now - streak.last), streak.counts()))).collect()
    }

    pub(super) fn restore(&mut self, saved: SavedFailures, now: Instant, wall_time: SystemTime) {
        for (name, (failed_at, counts)) in saved.into_iter().filter(|(_, (_, counts))| counts.is_troubled()) {
            let age = wall_time.duration_since(failed_at).unwrap_or_default().min(LASTING_MEMORY);
            let Some(first) = now.checked_sub(age + LASTING) else { continue };
            let mut streak = Streak { is_confirmed: true, ..Streak::new(first) };
            streak.record(counts, first + LASTING);
            self.streaks.insert(name, streak);
        }
    }

    pub(super) fn findings(&self, now: Instant) -> impl Iterator<Item = Finding> {
        self.streaks.iter().filter(move |(_, streak)| streak.is_problem(now)).map(move |(name, streak)| {
            let mut finding = Finding::new(Kind::Route, name, streak.describe(now));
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
    #![allow(clippy::unwrap_used)]

    use super::*;

    const RESTART: [u64; 3] = [u64::MAX; 3];
    const SILENCE: [u64; 3] = [0; 3];

    /// Whether a route is reported after rounds of ten seconds, each with this many served, failed and unserved requests.
    fn is_reported(rounds: &[[u64; 3]]) -> bool {
        let (mut tracker, mut now, mut total) = (RequestTracker::default(), Instant::now(), Counts::default());
        for &round @ [served, failed, unserved] in [[0, 99, 0]].iter().chain(rounds) {
            now += Duration::from_secs(10);
            if round == RESTART {
                let file = serde_json::to_vec(&std::mem::take(&mut tracker).save(now, SystemTime::now())).unwrap();
                tracker.restore(serde_json::from_slice(&file).unwrap(), now, SystemTime::now());
                total = Counts::default();
            } else {
                total = total.combine(Counts { served, failed, unserved, ..Counts::default() }, u64::saturating_add);
            }
            tracker.record([("a".to_owned(), total)].into(), now);
        }
        tracker.findings(now).next().is_some()
    }

    #[test]
    fn lasting_failure_is_ended_only_by_requests_that_succeed() {
        let after_outage = |rounds: &[[u64; 3]]| is_reported(&[&[[0, 2, 0]; 7], rounds].concat());
        assert!(after_outage(&[SILENCE; 1000]));
        assert!(after_outage(&[SILENCE, RESTART, SILENCE, RESTART, SILENCE]));
        assert!(!after_outage(&[SILENCE, RESTART, SILENCE, [1, 0, 0]]));
    }

    #[test]
    fn partial_failure_needs_more_successes_to_end_than_chance_gives() {
        let after_outage = |rounds: &[[u64; 3]]| is_reported(&[&[[2, 1, 0]; 8], rounds].concat());
        assert!(after_outage(&[[3, 1, 0]; 30]), "a share just below the threshold");
        assert!(after_outage(&[[1, 0, 0]; 5]));
        assert!(!after_outage(&[[3, 0, 0]; 3]));
        assert!(!after_outage(&[[9, 1, 0]; 3]), "the errors that the service always has");
    }

    #[test]
    fn route_is_reported_only_while_a_third_of_its_requests_fail() {
        let (bad, good) = ([0, 2, 0], [1, 0, 0]);
        assert!(is_reported(&[bad; 3]) && is_reported(&[[60, 40, 0]; 2]));
        assert!(!is_reported(&[[0, 1000, 0]]), "a burst");
        assert!(!is_reported(&[[70, 30, 0]; 3]));
        assert!(is_reported(&[bad, bad, good, good, bad, bad, good, good]), "failures that come and go");
        assert!(!is_reported(&[bad, bad, bad, bad, good, good, good]));
        let after_silence = |rounds| is_reported(&[vec![bad; 6], vec![SILENCE; rounds]].concat());
        assert!(after_silence(5) && !after_silence(6), "a burst of 50 seconds");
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
