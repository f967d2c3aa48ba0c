//! Timestamp conversions: the swarm's nanoseconds since 1970 (0 for never), Docker's JSON format, and the time
//! arguments of flags and filters.

use jiff::Timestamp;
pub use skep_cluster_model::time::timestamp;
use skep_common::duration;
use skep_common::error::{Error, Result};

/// Formats a time as in Docker's JSON: UTC with nanoseconds. An unset time is year 1.
pub fn rfc3339(time: Option<Timestamp>) -> String {
    match time {
        Some(time) => format!("{time:.9}"),
        None => "0001-01-01T00:00:00Z".to_owned(),
    }
}

/// Parses a date, seconds since 1970, or a duration before now.
///
/// # Errors
/// The value has none of these formats; the message is Docker's.
pub fn parse_time_arg(text: &str, now: Timestamp) -> Result<Timestamp> {
    let invalid_time_error =
        || Error::bad_argument(format!("invalid value for \"since\": {text:?} is neither a time nor a duration"));
    let range_error = |error: jiff::Error| Error::bad_argument(error.to_string());
    if let Ok(nanoseconds) = duration::parse_nanoseconds(text)
        && text.ends_with(|c: char| c.is_ascii_alphabetic())
    {
        return now.checked_sub(jiff::SignedDuration::from_nanos(nanoseconds)).map_err(range_error);
    }
    if let Some(nanoseconds) = parse_unix_time(text) {
        return Timestamp::from_nanosecond(nanoseconds).map_err(range_error);
    }
    if let Ok(time) = text.parse::<Timestamp>() {
        return Ok(time);
    }
    let local_time = text.parse::<jiff::civil::DateTime>().map_err(|_| invalid_time_error())?;
    Ok(local_time.to_zoned(jiff::tz::TimeZone::system()).map_err(range_error)?.timestamp())
}

/// Parses Unix seconds to nanoseconds. All nine fractional digits matter, because clients use them to identify a log line that they already
/// have. To request the whole log, Telegraf and Dozzle send Go's zero time, whose seconds are negative. The fraction is added even to
/// negative seconds.
fn parse_unix_time(text: &str) -> Option<i128> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if !is_number(seconds.strip_prefix('-').unwrap_or(seconds)) || !is_number(fraction) {
        return None;
    }
    let whole_seconds = Timestamp::from_second(seconds.parse().ok()?).ok()?;
    Some(whole_seconds.as_nanosecond() + format!("{fraction:0<9.9}").parse::<i128>().ok()?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn time_argument_accepts_duration_unix_time_and_date() {
        let now = Timestamp::from_second(1_000_000).unwrap();
        assert_eq!(parse_time_arg("10s", now).unwrap().as_second(), 999_990);
        assert_eq!(parse_time_arg("1700000000", now).unwrap().as_second(), 1_700_000_000);
        assert_eq!(parse_time_arg("1700000000.123456789", now).unwrap().as_nanosecond(), 1_700_000_000_123_456_789);
        assert_eq!(parse_time_arg("7.5", now).unwrap().as_millisecond(), 7_500);
        assert_eq!(parse_time_arg("2013-01-02T13:23:37Z", now).unwrap().as_second(), 1_357_133_017);
        assert!(parse_time_arg("2013-01-02", now).is_ok());
        assert!(parse_time_arg("yesterday", now).is_err());
    }

    #[test]
    fn timestamps_are_formatted_as_in_docker_json() {
        let time = Timestamp::from_second(1_700_000_000).unwrap();
        assert_eq!(rfc3339(Some(time)), "2023-11-14T22:13:20.000000000Z");
        assert_eq!(rfc3339(None), "0001-01-01T00:00:00Z");
        assert_eq!(timestamp(0), None);
        assert_eq!(timestamp(1_700_000_000_000_000_000), Some(time));
    }

    #[test]
    fn time_argument_accepts_go_zero_time_and_negative_seconds() {
        let read = |text: &str| parse_time_arg(text, Timestamp::UNIX_EPOCH);
        assert_eq!(read("-62135596800.000000000").unwrap().to_string(), "0001-01-01T00:00:00Z");
        assert_eq!(read("-2.75").unwrap().as_millisecond(), -1_250);
        assert!(["-", "--1", "-999999999999999"].into_iter().all(|text| read(text).is_err()));
    }
}
