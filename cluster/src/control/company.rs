//! Who writes at the same time, and how long a round waits for them.
//!
//! Those whom a commit has answered are back with their next change a moment after the others have begun the next one. So they would
//! take turns in two halves for ever, and each would wait for two commits. Where a commit takes longer than that moment, a round
//! waits for them. Who writes alone waits for nobody.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::surroundings::Clock;

/// A commit that takes no longer is over before anybody could be waited for.
const QUICK: Duration = Duration::from_millis(1);
/// So long after another, those whom it has answered are waited for.
const PATIENCE: Duration = Duration::from_millis(2);

/// The writers of one leader. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct Company {
    present: Arc<AtomicUsize>,
    /// For how many the next round waits, and until when.
    expected: watch::Sender<Option<(usize, Instant)>>,
}

/// One of them, until this is dropped.
pub(super) struct Writer<'a>(&'a Company);

impl Company {
    /// One more.
    pub(super) fn enter(&self) -> Writer<'_> {
        self.present.fetch_add(1, Ordering::Relaxed);
        Writer(self)
    }

    /// A commit that took so long has just ended, and nobody is answered yet.
    pub(super) fn committed(&self, took: Duration, now: Instant) {
        let present = self.present.load(Ordering::Relaxed);
        self.expected.send_replace((took > QUICK).then_some((present, now + PATIENCE)));
    }

    /// For who has joined a round as the last of so many `members`: returns when it has as many as there were at the last commit, or
    /// it is no use to wait for them. What becomes of it counts from this call on.
    pub(super) fn gather<'a>(&self, members: usize, clock: &'a dyn Clock) -> impl Future<Output = ()> + use<'a> {
        self.expected.send_if_modified(|expected| expected.take_if(|(number, _)| members >= *number).is_some());
        let mut expected = self.expected.subscribe();
        let left = expected.borrow().and_then(|(_, until)| until.checked_duration_since(clock.instant()));
        async move {
            if let Some(left) = left {
                // Who is late is in the next round.
                let _ = clock.limit(left, expected.changed()).await;
            }
        }
    }
}

impl Drop for Writer<'_> {
    fn drop(&mut self) {
        self.0.present.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;

    use super::*;
    use crate::surroundings::HandClock;

    const SLOW: Duration = Duration::from_millis(5);

    fn after_a_commit(writers: usize, took: Duration) -> (Company, HandClock) {
        let (company, clock) = (Company::default(), HandClock::at(0));
        let writers: Vec<_> = (0..writers).map(|_| company.enter()).collect();
        company.committed(took, clock.instant());
        drop(writers);
        (company, clock)
    }

    #[test]
    fn who_was_answered_is_waited_for_until_he_is_back_or_late() {
        let ends: [fn(&Company, &HandClock); 3] = [
            |company, clock| assert!(company.gather(3, clock).now_or_never().is_some()),
            |_, clock| clock.advance(PATIENCE),
            |company, clock| company.committed(SLOW, clock.instant()),
        ];
        for end in ends {
            let (company, clock) = after_a_commit(3, SLOW);
            let mut gathering = pin!(company.gather(2, &clock));
            assert!(gathering.as_mut().now_or_never().is_none());
            end(&company, &clock);
            assert!(gathering.now_or_never().is_some());
        }
    }

    #[test]
    fn nobody_waits_who_is_alone_or_whose_commits_are_quick() {
        for (writers, took) in [(1, SLOW), (3, QUICK)] {
            let (company, clock) = after_a_commit(writers, took);
            assert!(company.gather(1, &clock).now_or_never().is_some());
        }
    }
}
