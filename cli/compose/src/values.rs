//! Sizes, durations, CPU counts and file modes: parsed as Docker does, and printed as Compose does.

use std::fmt;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use skep_common::{duration, human, limits};

/// A size in bytes, parsed from text such as `64m`. -1 means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bytes(pub i64);

/// A duration in nanoseconds, parsed from text such as `1m30s`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Nanoseconds(pub i64);

/// A duration in microseconds, parsed from text such as `50000` or `50ms`. -1 means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Microseconds(pub i64);

/// A CPU amount in billionths of a CPU, parsed from text such as `0.5`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Cpus(pub i64);

/// Permission bits, parsed from `0440` or its decimal value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FileMode(pub u32);

macro_rules! amounts {
    ($($kind:ident: $read:expr),+ $(,)?) => {$(
        impl<'de> Deserialize<'de> for $kind {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = String::deserialize(deserializer)?;
                let read: fn(&str) -> Result<_, String> = $read;
                read(text.trim()).map(Self).map_err(D::Error::custom)
            }
        }

        impl Serialize for $kind {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }
    )+};
}

amounts! {
    Bytes: |text| match text {
        "-1" => Ok(-1),
        text => human::parse_binary_size(text).map_err(|error| error.to_string()),
    },
    Nanoseconds: parse_duration_nanos,
    Microseconds: |text| text.parse::<i64>().or_else(|_| {
        duration::parse_nanoseconds(text).map(|time| time / 1_000).map_err(|error| error.to_string())
    }),
    Cpus: |text| limits::parse_cpus(text).map_err(|error| error.to_string()),
    FileMode: |text| parse_file_mode(text).ok_or_else(|| format!("{text:?} is not an octal mode")),
}

/// Parses a Go duration. In Compose, it may begin with weeks and days: `1w2d3h`.
fn parse_duration_nanos(text: &str) -> Result<i64, String> {
    let (mut total_nanos, mut remaining_text) = (0_i64, text);
    for (unit, hours) in [('w', 7 * 24), ('d', 24)] {
        if let Some((count, after_unit)) = remaining_text.split_once(unit)
            && let Ok(time) = duration::parse_nanoseconds(&format!("{count}h"))
        {
            (total_nanos, remaining_text) = (total_nanos.saturating_add(time.saturating_mul(hours)), after_unit);
        }
    }
    match remaining_text {
        "" if !text.is_empty() => Ok(total_nanos),
        remaining_text => duration::parse_nanoseconds(remaining_text)
            .map(|time| total_nanos.saturating_add(time))
            .map_err(|error| error.to_string()),
    }
}

/// Parses an octal or decimal mode: users write octal `555`, which `docker stack config` prints as decimal `365`. Without a leading zero, a
/// mode is octal if that lets the owner read and gives others no more permissions than the owner.
fn parse_file_mode(text: &str) -> Option<u32> {
    let octal_mode = u32::from_str_radix(text.trim_start_matches("0o"), 8).ok();
    if text.starts_with('0') {
        return octal_mode;
    }
    let is_typical_mode = |mode: u32| {
        let (owner_bits, non_owner_bits) = ((mode >> 6) & 0o7, ((mode >> 3) | mode) & 0o7);
        (owner_bits | non_owner_bits | 0o4) == owner_bits
    };
    // An unusual octal mode must not be misread as a decimal mode that gives others more permissions than the group.
    let is_plausible_decimal = |mode: &u32| {
        let (group_bits, world_bits) = ((mode >> 3) & 0o7, mode & 0o7);
        *mode <= 0o1777 && (group_bits | world_bits) == group_bits && !matches!(group_bits, 2 | 3)
    };
    octal_mode
        .into_iter()
        .chain(text.parse().ok().filter(is_plausible_decimal))
        .find(|mode| is_typical_mode(*mode))
        .or(octal_mode)
}

impl fmt::Display for Bytes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.0)
    }
}

impl fmt::Display for Nanoseconds {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&duration::display(self.0))
    }
}

impl fmt::Display for Microseconds {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.0)
    }
}

impl fmt::Display for Cpus {
    /// Formats the CPU count as a decimal number without trailing zeros.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (integer_part, fraction) = (self.0 / 1_000_000_000, (self.0 % 1_000_000_000).abs());
        let fraction = format!("{fraction:09}");
        match fraction.trim_end_matches('0') {
            "" => write!(formatter, "{integer_part}"),
            fraction => write!(formatter, "{integer_part}.{fraction}"),
        }
    }
}

impl fmt::Display for FileMode {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "0{:o}", self.0)
    }
}
