//! How long news is collected before it is passed on together.

use std::time::{Duration, Instant};

use crate::store::{Urgency, View};

/// So many times after a pause, or a change of a service, news is passed on soon: a single task is not to wait at each of its steps.
const SOON: usize = 8;
const SOON_WAIT: Duration = Duration::from_millis(5);
const WAIT: Duration = Duration::from_millis(50);
/// What counts as a pause.
const PAUSE: Duration = Duration::from_millis(500);

/// Of one kind of news.
#[derive(Debug, Default)]
pub(super) struct Pacing {
    last: Option<Instant>,
    soon: usize,
    urgency: Urgency,
}

impl Pacing {
    /// For how long others are waited for, now that there is something and the store is like this.
    pub(super) fn wait(&mut self, view: &View, now: Instant) -> Duration {
        if self.urgency.arises(view, now) || self.last.is_none_or(|last| now.saturating_duration_since(last) >= PAUSE) {
            self.soon = SOON;
        }
        self.last = Some(now);
        match self.soon.checked_sub(1) {
            Some(left) => {
                self.soon = left;
                SOON_WAIT
            }
            None => WAIT,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn little_news_is_passed_on_soon_and_much_together() {
        let (begun, mut pacing) = (Instant::now(), Pacing::default());
        let mut at = |milliseconds| pacing.wait(&View::default(), begun + Duration::from_millis(milliseconds));
        assert!((0..8).all(|turn| at(turn * 10) == SOON_WAIT));
        assert_eq!((at(80), at(130), at(629)), (WAIT, WAIT, WAIT));
        assert_eq!(at(1129), SOON_WAIT);
    }
}
