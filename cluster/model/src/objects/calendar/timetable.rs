//! When recurring work is due. Cron jobs, backups, prunes, checks and verifications all plan their runs here.
//!
//! The time of the next run is stored, so that a new leader neither skips nor repeats it. That time may come from a wrong clock, so a
//! waiting caller checks [`Timetable::skips_runs`] at least every [`RECHECK_NS`].

use skep_common::duration::SECOND_NS;

use super::{Calendar, CalendarError};
use crate::objects::Schedule;

/// The longest interval for which a stored due time is trusted before the clock is read again.
pub const RECHECK_NS: i64 = 60 * SECOND_NS;
/// The pause after the first, second and each further failure in a row, in seconds.
pub const RETRY_DELAYS: [i64; 5] = [30, 120, 480, 1920, 7200];

/// The schedule of a recurring job.
#[derive(Debug)]
pub enum Timetable {
    Cron(Box<Calendar>),
    /// A run is due this many nanoseconds after the last one.
    Interval(i64),
}

impl Timetable {
    pub fn from_schedule(schedule: &Schedule) -> Result<Self, CalendarError> {
        Ok(Self::Cron(Box::new(Calendar::new(schedule)?)))
    }

    /// The time of the next run after `time_ns`; `i64::MAX` if there is none.
    pub fn next_run_after(&self, time_ns: i64) -> i64 {
        match self {
            Self::Cron(calendar) => calendar.next_run_after(time_ns).unwrap_or(i64::MAX),
            Self::Interval(interval_ns) => time_ns.saturating_add(*interval_ns),
        }
    }

    /// Whether `planned_ns` was chosen by a clock that was more than `tolerance_ns` ahead, so that waiting for it would skip runs.
    pub fn skips_runs(&self, planned_ns: i64, now_ns: i64, tolerance_ns: i64) -> bool {
        self.next_run_after(now_ns.saturating_add(tolerance_ns)) < planned_ns
    }

    /// The last run from `planned_ns` on that is due, and late by less than `deadline_ns`.
    pub fn last_due_run(&self, planned_ns: i64, now_ns: i64, deadline_ns: i64) -> Option<i64> {
        let too_late_ns = now_ns.saturating_sub(deadline_ns);
        let first_ns = if planned_ns > too_late_ns { planned_ns } else { self.next_run_after(too_late_ns) };
        let run_times = std::iter::successors(Some(first_ns), |time_ns| Some(self.next_run_after(*time_ns)));
        run_times.take_while(|time_ns| *time_ns <= now_ns).last()
    }

    /// Formats a time in the schedule's time zone.
    pub fn format_time(&self, time_ns: i64) -> String {
        match self {
            Self::Cron(calendar) => calendar.format_time(time_ns),
            Self::Interval(_) => jiff::Timestamp::from_nanosecond(time_ns.into()).unwrap_or_default().to_string(),
        }
    }
}

/// When to try again after this many failures in a row, the last of which was at `failed_ns`.
pub fn retry_time(failed_ns: i64, failure_count: usize) -> i64 {
    failed_ns.saturating_add(RETRY_DELAYS.iter().take(failure_count).max().unwrap_or(&0) * SECOND_NS)
}
