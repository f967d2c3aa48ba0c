//! Cron schedules: computes when the five fields are next due, by the wall clock of a time zone.
//!
//! Zones come from the host's /usr/share/zoneinfo. A time skipped by a daylight saving change is due right after the
//! change; a repeated time is due once. Intervals of minutes or hours follow elapsed time.

pub mod timetable;

use std::cmp::Ordering;

use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use croner::{CivilDate, CivilDateTime, CivilTime, Cron, CronDateTime, CronError, Resolution, Weekday};
use jiff::civil::DateTime;
use jiff::tz::{AmbiguousOffset, TimeZone};
use jiff::{SignedDuration, Timestamp, Zoned};

use super::Schedule;

/// Why a schedule is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CalendarError {
    #[error(
        "invalid schedule {schedule:?}: {reason}: give minute, hour, day of month, month and day of week, such as \"0 3 * * *\""
    )]
    Fields { schedule: String, reason: String },
    #[error("the schedule {0:?} is never due: check its day and month")]
    Never(String),
    #[error("unknown time zone {0:?}: give one that the managers have in /usr/share/zoneinfo, such as Europe/Berlin")]
    Zone(String),
}

impl Schedule {
    /// Why these cron fields or this time zone ("": UTC) are invalid, if they are.
    pub fn find_error(cron: &str, time_zone: &str) -> Option<String> {
        let schedule = Self { cron: cron.to_owned(), time_zone: time_zone.to_owned(), ..Self::default() };
        Calendar::new(&schedule).err().map(|error| error.to_string())
    }
}

/// A parsed schedule.
#[derive(Debug)]
pub struct Calendar {
    cron: Cron,
    zone: TimeZone,
}

impl Calendar {
    /// Parses a schedule and loads its time zone from the host.
    ///
    /// # Errors
    /// [`CalendarError`] if the cron expression is invalid or never due, or if this host does not know the time zone.
    pub fn new(schedule: &Schedule) -> Result<Self, CalendarError> {
        // With `NoWildcard`, the cron parser treats a list of hours such as `3,15` as fixed times of day. A twice-daily schedule then
        // handles daylight saving changes the same way as a daily one.
        let parser = CronParser::builder()
            .seconds(Seconds::Disallowed)
            .year(Year::Disallowed)
            .fixed_time_rule(FixedTimeRule::NoWildcard)
            .build();
        let cron = parser
            .parse(&schedule.cron)
            .map_err(|error| CalendarError::Fields { schedule: schedule.cron.clone(), reason: error.to_string() })?;
        let zone = match schedule.time_zone.as_str() {
            "" | "UTC" => TimeZone::UTC,
            name => TimeZone::get(name).map_err(|_| CalendarError::Zone(name.to_owned()))?,
        };
        let calendar = Self { cron, zone };
        match calendar.next_run_after(0) {
            Some(_) => Ok(calendar),
            None => Err(CalendarError::Never(schedule.cron.clone())),
        }
    }

    /// The next run after the given time, both in nanoseconds since the epoch; `None` if there is none.
    pub fn next_run_after(&self, time_ns: i64) -> Option<i64> {
        let start_time = Timestamp::from_nanosecond(time_ns.into()).ok()?.to_zoned(self.zone.clone());
        let next_run = self.cron.find_next_occurrence(&CronTime(start_time), false).ok()?;
        i64::try_from(next_run.0.timestamp().as_nanosecond()).ok()
    }

    /// Formats a time (nanoseconds since the epoch) in the schedule's time zone.
    pub fn format_time(&self, time_ns: i64) -> String {
        let zoned_time = Timestamp::from_nanosecond(time_ns.into()).unwrap_or_default().to_zoned(self.zone.clone());
        zoned_time.strftime("%Y-%m-%d %H:%M %Z").to_string()
    }
}

/// A zoned time, adapted to the cron library's interface.
#[derive(Debug, Clone)]
struct CronTime(Zoned);

impl CronDateTime for CronTime {
    fn to_civil(&self) -> CivilDateTime {
        let to_u32 = |part: i8| u32::from(part.unsigned_abs());
        let time = self.0.datetime();
        let date = CivilDate::from_parts_unchecked(time.year().into(), to_u32(time.month()), to_u32(time.day()));
        let clock = (to_u32(time.hour()), to_u32(time.minute()), to_u32(time.second()));
        CivilDateTime::new(date, CivilTime::from_parts_unchecked(clock.0, clock.1, clock.2))
    }

    fn civil_weekday(&self) -> Weekday {
        Weekday::from_days_from_sunday(u32::from(self.0.weekday().to_sunday_zero_offset().unsigned_abs()))
    }

    fn resolve_civil(&self, civil_time: CivilDateTime) -> Result<Resolution<Self>, CronError> {
        let invalid_date_error = |_| CronError::InvalidDate;
        let to_i8 = |number: u32| i8::try_from(number).map_err(|_| CronError::InvalidDate);
        let year = i16::try_from(civil_time.year()).map_err(|_| CronError::InvalidDate)?;
        let (hour, minute, second) =
            (to_i8(civil_time.hour())?, to_i8(civil_time.minute())?, to_i8(civil_time.second())?);
        let time = DateTime::new(year, to_i8(civil_time.month())?, to_i8(civil_time.day())?, hour, minute, second, 0);
        let ambiguous_time = self.0.time_zone().to_ambiguous_zoned(time.map_err(invalid_date_error)?);
        Ok(match ambiguous_time.offset() {
            AmbiguousOffset::Unambiguous { .. } => {
                Resolution::Single(Self(ambiguous_time.unambiguous().map_err(invalid_date_error)?))
            }
            AmbiguousOffset::Fold { .. } => {
                let earlier_time = ambiguous_time.clone().earlier().map_err(invalid_date_error)?;
                Resolution::Ambiguous(Self(earlier_time), Self(ambiguous_time.later().map_err(invalid_date_error)?))
            }
            AmbiguousOffset::Gap { .. } => Resolution::Gap,
        })
    }

    fn checked_add_seconds(&self, seconds: i64) -> Option<Self> {
        self.0.checked_add(SignedDuration::from_secs(seconds)).ok().map(Self)
    }

    fn cmp_instant(&self, other: &Self) -> Ordering {
        self.0.timestamp().cmp(&other.0.timestamp())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calendar(cron: &str, time_zone: &str) -> Result<Calendar, CalendarError> {
        Calendar::new(&Schedule { cron: cron.into(), time_zone: time_zone.into(), ..Schedule::default() })
    }

    /// The next `count` run times after `from`, formatted in the time zone.
    fn next(cron: &str, from: &str, count: usize) -> Vec<String> {
        let calendar = calendar(cron, "Europe/Berlin").unwrap();
        let mut time = i64::try_from(from.parse::<Timestamp>().unwrap().as_nanosecond()).unwrap();
        let mut step = || {
            time = calendar.next_run_after(time).unwrap();
            calendar.format_time(time)
        };
        (0..count).map(|_| step()).collect()
    }

    #[test]
    fn cron_time_skipped_by_dst_runs_at_the_transition() {
        let days = ["2026-03-28 02:30 CET", "2026-03-29 03:00 CEST", "2026-03-30 02:30 CEST"];
        assert_eq!(next("30 2 * * *", "2026-03-27T12:00:00Z", 3), days);
        let twice = ["2026-03-29 03:00 CEST", "2026-03-29 14:30 CEST", "2026-03-30 02:30 CEST"];
        assert_eq!(next("30 2,14 * * *", "2026-03-28T23:00:00Z", 3), twice);
        let hours = ["2026-03-29 01:00 CET", "2026-03-29 03:00 CEST", "2026-03-29 04:00 CEST"];
        assert_eq!(next("0 * * * *", "2026-03-28T23:00:00Z", 3), hours);
    }

    #[test]
    fn cron_in_repeated_dst_hour_runs_daily_jobs_once_and_hourly_jobs_twice() {
        let days = ["2026-10-24 02:30 CEST", "2026-10-25 02:30 CEST", "2026-10-26 02:30 CET"];
        assert_eq!(next("30 2 * * *", "2026-10-23T12:00:00Z", 3), days);
        let hours = ["2026-10-25 01:00 CEST", "2026-10-25 02:00 CEST", "2026-10-25 02:00 CET", "2026-10-25 03:00 CET"];
        assert_eq!(next("0 * * * *", "2026-10-24T22:00:00Z", 4), hours);
    }

    #[test]
    fn invalid_cron_schedule_or_time_zone_is_rejected_with_a_hint() {
        for (cron, zone, message) in [
            ("0 3 * *", "", "invalid schedule \"0 3 * *\""),
            ("0 0 3 * * *", "", "minute, hour, day of month, month and day of week"),
            ("61 3 * * *", "", "invalid schedule"),
            ("", "", "invalid schedule"),
            ("0 0 31 2 *", "", "is never due"),
            ("0 3 * * *", "Europe/Atlantis", "unknown time zone \"Europe/Atlantis\""),
            ("0 3 * * *", "../../../etc/passwd", "unknown time zone"),
        ] {
            let refused = calendar(cron, zone).unwrap_err().to_string();
            assert!(refused.contains(message), "{refused}");
        }
        for cron in ["@daily", "*/15 8-18 * * MON-FRI", "0 0 29 2 *"] {
            assert!(calendar(cron, "UTC").is_ok(), "{cron}");
        }
    }
}
