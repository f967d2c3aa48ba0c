//! Decides whether a request was served or has failed, and counts that for each route and each task.

use std::sync::Mutex;
use std::time::Duration;

use http::header::{LOCATION, SET_COOKIE};
use http::{HeaderValue, Response, StatusCode};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::exchange::CLIENT_CLOSED;
use crate::pages::{Pages, Visit, is_about_client};
use crate::{Scheme, lock};

/// How long a slow response shows that a task's clients may have to wait that long.
const SLOWEST_MEMORY: Duration = Duration::from_secs(120);

/// The requests that a route or a task has had from this proxy. A client's own errors are in none of the counts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Outcomes {
    /// The route's name or the task's ID. It may be listed more than once.
    pub subject: String,
    /// Complete responses with a status below 400.
    pub served: u64,
    /// Server errors, missing or incomplete responses, redirects to the same URL, and 4xx for a page that is lost.
    pub failed: u64,
    /// Requests that were cancelled, or refused for a reason that may lie with their clients. A healthy service has some of those.
    pub unserved: u64,
    /// The status of the last failed or unserved request: 499 if the client gave up, 502 for an incomplete response, 508 for a loop.
    pub last_status: u16,
    /// Whether the proxy itself has refused that request, because of an option of the route.
    pub is_last_from_proxy: bool,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Outcome {
    Served,
    Failed(u16),
    Unserved(u16),
    /// The client's own error, unless the page is lost.
    Refused(u16),
    /// The same from the proxy, which has asked no task, or its 503 for a service without tasks.
    Blocked(u16),
}

impl Outcome {
    pub(crate) fn of_status(status: u16) -> Self {
        match status {
            ..400 => Self::Served,
            CLIENT_CLOSED => Self::Unserved(status),
            400..500 => Self::Refused(status),
            _ => Self::Failed(status),
        }
    }
}

#[derive(Default)]
pub(crate) struct Counters(Mutex<Tally>);

#[derive(Default)]
struct Tally {
    outcomes: Outcomes,
    /// When the slowest recent response of a task came, and how long it took.
    slowest: Option<(Instant, Duration)>,
    pages: Pages,
}

impl Tally {
    fn count(&mut self, outcome: Outcome) {
        let outcomes = &mut self.outcomes;
        let (count, status) = match outcome {
            Outcome::Served => return outcomes.served += 1,
            Outcome::Unserved(status) => (&mut outcomes.unserved, status),
            Outcome::Refused(status) | Outcome::Blocked(status) if is_about_client(status) => {
                (&mut outcomes.unserved, status)
            }
            Outcome::Failed(status) | Outcome::Refused(status) | Outcome::Blocked(status) => {
                (&mut outcomes.failed, status)
            }
        };
        *count += 1;
        (outcomes.last_status, outcomes.is_last_from_proxy) = (status, matches!(outcome, Outcome::Blocked(..500)));
    }
}

impl Counters {
    /// Counts a request of a route. `changed_at` says when the route or its tasks last changed.
    pub(crate) fn count(&self, outcome: Outcome, visit: Visit, changed_at: impl Fn() -> Option<Instant>) {
        let mut tally = lock(&self.0);
        match outcome {
            Outcome::Served => tally.pages.record_success(visit, Instant::now()),
            Outcome::Refused(status) | Outcome::Blocked(status)
                if !tally.pages.record_refusal(visit, status, changed_at()) =>
            {
                return;
            }
            _ => {}
        }
        tally.count(outcome);
    }

    pub(crate) fn with_pages<T>(&self, action: impl FnOnce(&mut Pages) -> T) -> T {
        action(&mut lock(&self.0).pages)
    }

    /// Begins a request of a task.
    pub(crate) fn begin(&self) -> Attempt<'_> {
        Attempt { counters: self, started: Instant::now(), outcome: None }
    }

    pub(crate) fn read(&self, subject: &str) -> Outcomes {
        Outcomes { subject: subject.to_owned(), ..lock(&self.0).outcomes.clone() }
    }
}

/// A request that a task has. If it is dropped unfinished, its client has given up. That is a failure of the task, unless the task has
/// lately served a request that took longer, as with long polling.
pub(crate) struct Attempt<'a> {
    counters: &'a Counters,
    started: Instant,
    outcome: Option<Outcome>,
}

impl Attempt<'_> {
    pub(crate) fn finish(mut self, outcome: Outcome) {
        self.outcome = Some(outcome);
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        let (now, mut tally) = (Instant::now(), lock(&self.counters.0));
        let wait = now - self.started;
        let is_longest = tally.slowest.is_none_or(|(time, slowest)| wait >= slowest || now - time >= SLOWEST_MEMORY);
        if is_longest && matches!(self.outcome, Some(Outcome::Served)) {
            tally.slowest = Some((now, wait));
        }
        let cancellation = if is_longest { Outcome::Failed } else { Outcome::Unserved };
        match self.outcome.unwrap_or(cancellation(CLIENT_CLOSED)) {
            Outcome::Refused(_) => {}
            outcome => tally.count(outcome),
        }
    }
}

/// Whether a response to a `GET` of this URL sends the client back to it, with no new cookie that could change the next response.
pub(crate) fn is_redirect_loop<B>(response: &Response<B>, scheme: Scheme, host: &HeaderValue, path: &str) -> bool {
    let is_redirect = response.status().is_redirection() && response.status() != StatusCode::NOT_MODIFIED;
    let is_same_url = |location: &HeaderValue| {
        let origin = [scheme.as_str().as_bytes(), b"://", host.as_bytes()].concat();
        location.as_bytes().strip_prefix(origin.as_slice()).unwrap_or(location.as_bytes()) == path.as_bytes()
    };
    is_redirect
        && !response.headers().contains_key(SET_COOKIE)
        && response.headers().get(LOCATION).is_some_and(is_same_url)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn client_that_gives_up_is_a_failure_unless_recent_responses_took_longer() {
        let counters = Counters::default();
        let request = async |seconds, outcome: Option<Outcome>| {
            let attempt = counters.begin();
            tokio::time::advance(Duration::from_secs(seconds)).await;
            match outcome {
                Some(outcome) => attempt.finish(outcome),
                None => drop(attempt),
            }
            let Outcomes { served, failed, unserved, .. } = counters.read("a");
            (served, failed, unserved)
        };
        assert_eq!(request(60, Some(Outcome::Refused(404))).await, (0, 0, 0));
        assert_eq!(request(5, None).await, (0, 1, 0));
        request(20, Some(Outcome::Served)).await;
        request(0, Some(Outcome::Served)).await;
        assert_eq!(request(5, None).await, (2, 1, 1));
        assert_eq!(request(30, None).await, (2, 2, 1));
        tokio::time::advance(SLOWEST_MEMORY).await;
        assert_eq!(request(5, None).await, (2, 3, 1));
    }
}
