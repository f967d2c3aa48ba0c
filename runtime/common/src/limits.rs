//! Validates memory and CPU limits with Docker's rules and error messages.
//!
//! For every limit, 0 and unset both mean unlimited. Pure, except for [`online`].

use std::fs;

/// The minimum memory limit of a container, in bytes.
pub(crate) const MEMORY_BYTES_MIN: i64 = 6 << 20;
/// One CPU, in nano-CPUs.
pub const NANO_CPUS_PER_CPU: i64 = 1_000_000_000;
/// The minimum CPU limit, in nano-CPUs.
pub const NANO_CPUS_MIN: i64 = NANO_CPUS_PER_CPU / 100;
/// The largest CPU count that is parsed, in nano-CPUs: a million CPUs.
const NANO_CPUS_MAX: f64 = 1e15;
/// The highest CPU or memory node number (`CONFIG_NR_CPUS` of the largest kernels).
const SET_NUMBER_MAX: u32 = 8192;

/// An invalid resource limit.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LimitError {
    /// The memory limit is below the minimum.
    #[error("Minimum memory limit allowed is 6MB")]
    MemoryTooSmall,
    /// Too little memory is reserved.
    #[error("Minimum memory reservation allowed is 6MB")]
    ReservationTooSmall,
    /// The memory reservation exceeds the limit.
    #[error("Minimum memory limit can not be less than memory reservation limit, see usage")]
    ReservationAboveLimit,
    /// Memory and swap together are limited, but memory is not.
    #[error("You should always set the Memory limit when using Memoryswap limit, see usage")]
    SwapWithoutMemory,
    /// Memory and swap together are less than memory.
    #[error("Minimum memoryswap limit should be larger than memory limit, see usage")]
    SwapBelowMemory,
    /// The swappiness is out of range.
    #[error("invalid value: {0}, valid memory swappiness range is 0-100")]
    Swappiness(i64),
    /// The value is not a number.
    #[error("failed to parse {0} as a rational number")]
    NotANumber(String),
    /// The CPU count has more than nine decimal places.
    #[error("value is too precise")]
    TooPrecise,
    /// The CPU count is impossible on any host.
    #[error("{0} is not a possible number of CPUs")]
    Impossible(String),
    /// The CPU count is out of range for this host.
    #[error("range of CPUs is from 0.01 to {0}.00, as there are only {0} CPUs available")]
    CpusOutOfRange(usize),
    /// The value is not a list of numbers and ranges.
    #[error("Invalid value {value} for {flag}")]
    InvalidSet {
        /// The invalid value.
        value: String,
        /// The option's name in Docker's messages: `cpuset cpus`.
        flag: &'static str,
    },
    /// The host lacks the requested CPUs or memory nodes.
    #[error("Requested {what} are not available - requested {wanted}, available: {available}")]
    SetUnavailable {
        /// `CPUs` or `memory nodes`.
        what: &'static str,
        /// The requested CPUs or memory nodes.
        wanted: String,
        /// The CPUs or memory nodes that the host has.
        available: String,
    },
}

/// Rejects a memory limit (in bytes) below Docker's minimum.
///
/// # Errors
/// [`LimitError::MemoryTooSmall`] if the limit is below the minimum.
pub fn check_memory(memory: Option<i64>) -> Result<(), LimitError> {
    match memory {
        Some(limit) if limit != 0 && limit < MEMORY_BYTES_MIN => Err(LimitError::MemoryTooSmall),
        _ => Ok(()),
    }
}

/// Rejects a reservation (in bytes) below Docker's minimum or above the limit.
///
/// # Errors
/// [`LimitError::ReservationTooSmall`] if the reservation is below the minimum, [`LimitError::ReservationAboveLimit`] if it exceeds the
/// memory limit.
pub fn check_reservation(memory: Option<i64>, reservation: Option<i64>) -> Result<(), LimitError> {
    match (memory.unwrap_or(0), reservation.unwrap_or(0)) {
        (_, reservation) if reservation > 0 && reservation < MEMORY_BYTES_MIN => Err(LimitError::ReservationTooSmall),
        (memory, reservation) if memory > 0 && memory < reservation => Err(LimitError::ReservationAboveLimit),
        _ => Ok(()),
    }
}

/// Rejects a memory-plus-swap limit below the memory limit. In bytes; -1 is unlimited.
///
/// # Errors
/// [`LimitError::SwapWithoutMemory`] if memory plus swap is limited but memory is not, [`LimitError::SwapBelowMemory`] if the combined
/// limit is below the memory limit.
pub fn check_swap(memory: Option<i64>, memory_and_swap: Option<i64>) -> Result<(), LimitError> {
    match (memory.unwrap_or(0), memory_and_swap.unwrap_or(0)) {
        (0, swap) if swap > 0 => Err(LimitError::SwapWithoutMemory),
        (memory, swap) if swap > 0 && swap < memory => Err(LimitError::SwapBelowMemory),
        _ => Ok(()),
    }
}

/// Rejects a swappiness outside 0 to 100.
///
/// # Errors
/// [`LimitError::Swappiness`] if the value is out of range.
pub fn check_swappiness(percent: Option<i64>) -> Result<(), LimitError> {
    match percent.filter(|percent| !(0..=100).contains(percent)) {
        Some(percent) => Err(LimitError::Swappiness(percent)),
        None => Ok(()),
    }
}

/// Parses a CPU count such as `1.5` into nano-CPUs.
///
/// # Errors
/// [`LimitError::NotANumber`] for text that is not a number, [`LimitError::TooPrecise`] for more than nine decimal places,
/// [`LimitError::Impossible`] for a count that no host could have.
pub fn parse_cpus(text: &str) -> Result<i64, LimitError> {
    let parse_error = || LimitError::NotANumber(text.to_owned());
    let cpus: f64 = text.parse().map_err(|_| parse_error())?;
    if !cpus.is_finite() {
        return Err(parse_error());
    }
    let nano_cpus = cpus * NANO_CPUS_PER_CPU as f64;
    // A tiny value would round to 0, which means no limit.
    if (nano_cpus - nano_cpus.round()).abs() > 1e-3 || (nano_cpus != 0.0 && nano_cpus.round() == 0.0) {
        return Err(LimitError::TooPrecise);
    }
    if cpus < 0.0 || nano_cpus > NANO_CPUS_MAX {
        return Err(LimitError::Impossible(text.to_owned()));
    }
    Ok(nano_cpus.round() as i64)
}

/// Rejects a CPU limit, in nano-CPUs, above `available_cpus` or below 0.01 CPU.
///
/// # Errors
/// [`LimitError::CpusOutOfRange`] if the limit is out of range.
pub fn check_cpus(nano_cpus: Option<i64>, available_cpus: usize) -> Result<(), LimitError> {
    let nano_cpus = nano_cpus.unwrap_or(0);
    let max_nano_cpus = i64::try_from(available_cpus).unwrap_or(i64::MAX).saturating_mul(NANO_CPUS_PER_CPU);
    match nano_cpus == 0 || (NANO_CPUS_MIN..=max_nano_cpus).contains(&nano_cpus) {
        true => Ok(()),
        false => Err(LimitError::CpusOutOfRange(available_cpus)),
    }
}

/// Rejects CPUs that are not in `available`, a list as returned by [`online`]; an empty list means unknown.
///
/// # Errors
/// [`LimitError::InvalidSet`] for a malformed list, [`LimitError::SetUnavailable`] if a requested CPU is not available.
pub fn check_cpuset_cpus(requested_cpus: Option<&str>, available: &str) -> Result<(), LimitError> {
    check_cpuset_list(requested_cpus, available, "CPUs", "cpuset cpus")
}

/// Rejects memory nodes that are not in `available`, a list as returned by [`online`]; an empty list means unknown.
///
/// # Errors
/// [`LimitError::InvalidSet`] for a malformed list, [`LimitError::SetUnavailable`] if a requested memory node is not available.
pub fn check_cpuset_mems(requested_nodes: Option<&str>, available: &str) -> Result<(), LimitError> {
    check_cpuset_list(requested_nodes, available, "memory nodes", "cpuset mems")
}

fn check_cpuset_list(
    requested_list: Option<&str>,
    available_list: &str,
    cpuset_kind: &'static str,
    flag: &'static str,
) -> Result<(), LimitError> {
    let Some(requested_list) = requested_list.filter(|requested_list| !requested_list.is_empty()) else {
        return Ok(());
    };
    let invalid_error = || LimitError::InvalidSet { value: requested_list.to_owned(), flag };
    let requested_ranges = parse_set(requested_list).ok_or_else(invalid_error)?;
    let Some(available_ranges) = parse_set(available_list).filter(|available_ranges| !available_ranges.is_empty())
    else {
        return Ok(());
    };
    let is_available = |number: u32| available_ranges.iter().any(|(first, last)| (*first..=*last).contains(&number));
    match requested_ranges.iter().all(|(first, last)| (*first..=*last).all(is_available)) {
        true => Ok(()),
        false => Err(LimitError::SetUnavailable {
            what: cpuset_kind,
            wanted: requested_list.to_owned(),
            available: available_list.to_owned(),
        }),
    }
}

/// Parses a list of CPUs or memory nodes such as `0-3,7` into ranges, as the kernel does; `None` if invalid.
pub fn parse_set(text: &str) -> Option<Vec<(u32, u32)>> {
    let parse_range = |part: &str| {
        let (range_start, range_end) = part.split_once('-').unwrap_or((part, part));
        let (range_start, range_end) = (range_start.parse::<u32>().ok()?, range_end.parse::<u32>().ok()?);
        (range_start <= range_end && range_end <= SET_NUMBER_MAX).then_some((range_start, range_end))
    };
    text.split(',').map(str::trim).filter(|part| !part.is_empty()).map(parse_range).collect()
}

/// The online devices of a kind under `/sys/devices/system` (`cpu` or `node`), such as `0-3`; empty if unknown.
pub fn online(device_kind: &str) -> String {
    let path = format!("/sys/devices/system/{device_kind}/online");
    fs::read_to_string(path).map(|text| text.trim().to_owned()).unwrap_or_default()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn memory_limit_below_6mb_is_rejected() {
        assert_eq!(check_memory(Some(5 << 20)).unwrap_err().to_string(), "Minimum memory limit allowed is 6MB");
        assert!(check_memory(Some(-1)).is_err());
        for good in [Some(6 << 20), Some(0), None] {
            check_memory(good).unwrap();
        }
    }

    #[test]
    fn memory_reservation_above_the_limit_is_rejected() {
        let error = check_reservation(Some(100 << 20), Some(500 << 20)).unwrap_err();
        assert_eq!(error.to_string(), "Minimum memory limit can not be less than memory reservation limit, see usage");
        assert_eq!(check_reservation(None, Some(1 << 20)), Err(LimitError::ReservationTooSmall));
        for (memory, reservation) in [(None, Some(7 << 20)), (Some(0), Some(7 << 20)), (Some(7 << 20), None)] {
            check_reservation(memory, reservation).unwrap();
        }
    }

    #[test]
    fn memory_swap_limit_requires_and_must_cover_memory_limit() {
        assert_eq!(check_swap(None, Some(7 << 20)), Err(LimitError::SwapWithoutMemory));
        assert_eq!(check_swap(Some(8 << 20), Some(7 << 20)), Err(LimitError::SwapBelowMemory));
        for (memory, swap) in
            [(Some(7 << 20), Some(7 << 20)), (Some(7 << 20), Some(-1)), (None, Some(-1)), (None, None)]
        {
            check_swap(memory, swap).unwrap();
        }
    }

    #[test]
    fn cpuset_with_unavailable_cpus_or_memory_nodes_is_rejected() {
        let error = check_cpuset_cpus(Some("77"), "0-1").unwrap_err();
        assert_eq!(error.to_string(), "Requested CPUs are not available - requested 77, available: 0-1");
        let error = check_cpuset_mems(Some("1"), "0").unwrap_err();
        assert_eq!(error.to_string(), "Requested memory nodes are not available - requested 1, available: 0");
        assert!(check_cpuset_cpus(Some("0-2"), "0-1").is_err());
        assert_eq!(check_cpuset_cpus(Some("a"), "0-1").unwrap_err().to_string(), "Invalid value a for cpuset cpus");
        for bad in ["1-0", "0-99999999", "-1"] {
            assert!(matches!(check_cpuset_cpus(Some(bad), "0-1"), Err(LimitError::InvalidSet { .. })), "{bad}");
        }
        for good in ["", "0", "0-1", "0,1", "1,0-1"] {
            check_cpuset_cpus(Some(good), "0-1").unwrap();
        }
        check_cpuset_cpus(Some("0,5"), "0-3,5").unwrap();
        check_cpuset_cpus(Some("77"), "").unwrap();
        check_cpuset_cpus(None, "0-1").unwrap();
        assert!(parse_set(&online("cpu")).is_some());
    }

    #[test]
    fn cpus_option_is_parsed_and_range_checked() {
        assert_eq!(parse_cpus("1.5").unwrap(), 1_500_000_000);
        assert_eq!(parse_cpus("abc").unwrap_err().to_string(), "failed to parse abc as a rational number");
        assert_eq!(parse_cpus("0.0000000001"), Err(LimitError::TooPrecise));
        assert_eq!(parse_cpus("0.000000000001"), Err(LimitError::TooPrecise));
        for bad in ["-1", "2000000", "inf", "nan"] {
            assert!(parse_cpus(bad).is_err(), "{bad}");
        }
        let error = check_cpus(Some(3_000_000_000), 2).unwrap_err();
        assert_eq!(error.to_string(), "range of CPUs is from 0.01 to 2.00, as there are only 2 CPUs available");
        assert!(check_cpus(Some(1), 2).is_err() && check_cpus(Some(-1), 2).is_err());
        for good in [Some(2_000_000_000), Some(10_000_000), Some(0), None] {
            check_cpus(good, 2).unwrap();
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn cpus_and_cpuset_parsers_never_panic(text in ".{0,12}") {
            parse_cpus(&text).ok();
            check_cpuset_cpus(Some(&text), "0-1").ok();
        }
    }
}
