//! Go's durations, as docker reads and prints them: `300ms`, `1.5h`, `1m30s`.
//!
//! `humantime` and `jiff` are not used: their syntax differs, and parse errors must match Go's.

use std::time::Duration;

const UNITS: [(&str, f64); 8] =
    [("ns", 1.0), ("us", 1e3), ("µs", 1e3), ("μs", 1e3), ("ms", 1e6), ("s", 1e9), ("m", 60e9), ("h", 3600e9)];

/// A second, in nanoseconds.
pub const SECOND_NS: i64 = 1_000_000_000;

/// A duration in nanoseconds, saturating on overflow.
pub fn nanoseconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

/// Converts nanoseconds to a duration; `None` unless positive.
pub fn positive_duration(nanoseconds: i64) -> Option<Duration> {
    (nanoseconds > 0).then(|| Duration::from_nanos(nanoseconds.unsigned_abs()))
}

/// A duration parse error, with Go's messages.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DurationError {
    /// The duration's number is missing or too large.
    #[error("time: invalid duration {0:?}")]
    Invalid(String),
    /// A number has no unit.
    #[error("time: missing unit in duration {0:?}")]
    MissingUnit(String),
    /// The duration has an unknown unit.
    #[error("time: unknown unit {unit:?} in duration {text:?}")]
    UnknownUnit {
        /// The unknown unit.
        unit: String,
        /// The whole duration string.
        text: String,
    },
    /// The duration is negative where that is not allowed.
    #[error("duration cannot be negative")]
    Negative,
}

/// Nanoseconds from text (Go's `time.ParseDuration`).
///
/// # Errors
/// The text is not a valid duration.
pub fn parse_nanoseconds(text: &str) -> Result<i64, DurationError> {
    let invalid_error = || DurationError::Invalid(text.to_owned());
    let (sign, mut rest) = match text.strip_prefix('-') {
        Some(rest) => (-1, rest),
        None => (1, text.strip_prefix('+').unwrap_or(text)),
    };
    if rest == "0" {
        return Ok(0);
    }
    if rest.is_empty() {
        return Err(invalid_error());
    }
    let mut total_ns: i64 = 0;
    while !rest.is_empty() {
        let end_offset = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let (number, remainder) = rest.split_at(end_offset);
        let number: f64 = number.parse().map_err(|_| invalid_error())?;
        let end_offset = remainder.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(remainder.len());
        let (unit, remainder) = remainder.split_at(end_offset);
        if unit.is_empty() {
            return Err(DurationError::MissingUnit(text.to_owned()));
        }
        let entry = UNITS.iter().find(|(name, _)| *name == unit);
        let unknown_unit_error = || DurationError::UnknownUnit { unit: unit.to_owned(), text: text.to_owned() };
        let (_, nanos_per_unit) = entry.ok_or_else(unknown_unit_error)?;
        let term_nanos = (number * nanos_per_unit).round();
        if term_nanos >= i64::MAX as f64 {
            return Err(invalid_error());
        }
        total_ns = total_ns.checked_add(term_nanos as i64).ok_or_else(invalid_error)?;
        rest = remainder;
    }
    Ok(sign * total_ns)
}

/// Parses a duration into nanoseconds, rejecting negative values.
///
/// # Errors
/// The text is not a valid duration, or is negative.
pub fn parse_positive_nanoseconds(text: &str) -> Result<i64, DurationError> {
    match parse_nanoseconds(text)? {
        negative if negative < 0 => Err(DurationError::Negative),
        duration => Ok(duration),
    }
}

/// Formats a duration as Go does: `5s`, `1m30s`, `2160h0m0s`, `1.5s`, `250ms`.
pub fn display(nanoseconds: i64) -> String {
    let sign = if nanoseconds < 0 { "-" } else { "" };
    let nanos = nanoseconds.unsigned_abs();
    if nanos == 0 {
        return "0s".to_owned();
    }
    let format_subsecond = |divisor: u64, unit: &str| format!("{sign}{}{unit}", nanos as f64 / divisor as f64);
    if nanos < 1_000 {
        return format_subsecond(1, "ns");
    }
    if nanos < 1_000_000 {
        return format_subsecond(1_000, "µs");
    }
    if nanos < 1_000_000_000 {
        return format_subsecond(1_000_000, "ms");
    }
    let (minutes, remaining_ns) = (nanos / 60_000_000_000, nanos % 60_000_000_000);
    let seconds = format!("{}s", remaining_ns as f64 / 1e9);
    match (minutes / 60, minutes % 60) {
        (0, 0) => format!("{sign}{seconds}"),
        (0, minutes) => format!("{sign}{minutes}m{seconds}"),
        (hours, minutes) => format!("{sign}{hours}h{minutes}m{seconds}"),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn duration_parsing_matches_go() {
        for (text, expected) in [
            ("1m30s", 90_000_000_000),
            ("1.5s", 1_500_000_000),
            ("0", 0),
            ("250ms", 250_000_000),
            ("-2s", -2_000_000_000),
            ("+2s", 2_000_000_000),
            (".5h", 1_800_000_000_000),
        ] {
            assert_eq!(parse_nanoseconds(text).unwrap(), expected, "{text}");
        }
        for (text, message) in [
            ("5", "time: missing unit in duration \"5\""),
            ("x", "time: invalid duration \"x\""),
            ("", "time: invalid duration \"\""),
            ("5x", "time: unknown unit \"x\" in duration \"5x\""),
            ("9999999999h", "time: invalid duration \"9999999999h\""),
        ] {
            assert_eq!(parse_nanoseconds(text).unwrap_err().to_string(), message);
        }
        assert_eq!(parse_positive_nanoseconds("-1s"), Err(DurationError::Negative));
        assert_eq!(parse_positive_nanoseconds("1s"), Ok(1_000_000_000));
    }

    #[test]
    fn duration_formatting_matches_go() {
        for (value, expected) in [
            (5_000_000_000, "5s"),
            (7_776_000_000_000_000, "2160h0m0s"),
            (90_000_000_000, "1m30s"),
            (250_000_000, "250ms"),
            (1_500_000_000, "1.5s"),
            (-1_500, "-1.5µs"),
            (0, "0s"),
        ] {
            assert_eq!(display(value), expected);
        }
    }

    #[test]
    fn nanosecond_conversions_saturate_and_reject_non_positive_values() {
        assert_eq!(nanoseconds(Duration::from_millis(2)), 2_000_000);
        assert_eq!(nanoseconds(Duration::MAX), i64::MAX);
        assert_eq!(positive_duration(2_000_000), Some(Duration::from_millis(2)));
        assert_eq!([positive_duration(0), positive_duration(-1)], [None; 2]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn formatted_duration_round_trips(millis in 0_i64..1 << 40) {
            let nanos = millis * 1_000_000;
            prop_assert_eq!(parse_nanoseconds(&display(nanos)).unwrap(), nanos);
        }

        #[test]
        fn duration_parser_never_panics(text in ".{0,12}") {
            parse_nanoseconds(&text).ok();
        }
    }
}
