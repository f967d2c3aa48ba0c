//! Parses per-device block I/O limits and weights: `/dev/sda:VALUE`.

use skep_common::human;
use skep_engine::docker::create::{ThrottleDevice, WeightDevice};

/// Parses a device and a rate in bytes per second, with an optional unit.
pub(crate) fn parse_device_byte_rate(text: &str) -> Result<ThrottleDevice, String> {
    let (path, value) = split_device_and_value(text)?;
    let rate = human::parse_binary_size(value).ok().and_then(|bytes| u64::try_from(bytes).ok());
    let expected_format =
        "<device-path>:<number>[<unit>]. Number must be a positive integer. Unit is optional and can be kb, mb, or gb";
    let rate =
        rate.ok_or_else(|| format!("invalid rate for device: {text}. The correct format is {expected_format}"))?;
    Ok(ThrottleDevice { path: path.to_owned(), rate })
}

/// Parses a device and a rate in I/O operations per second.
pub(crate) fn parse_device_iops(text: &str) -> Result<ThrottleDevice, String> {
    let (path, value) = split_device_and_value(text)?;
    let expected_format = "<device-path>:<number>. Number must be a positive integer";
    let invalid_rate_error = |_| format!("invalid rate for device: {text}. The correct format is {expected_format}");
    Ok(ThrottleDevice { path: path.to_owned(), rate: value.parse().map_err(invalid_rate_error)? })
}

/// Parses a device and a weight from 10 to 1000.
pub(crate) fn parse_device_weight(text: &str) -> Result<WeightDevice, String> {
    let (path, value) = split_device_and_value(text)?;
    let weight = value.parse().ok().filter(|weight| matches!(weight, 0 | 10..=1000));
    Ok(WeightDevice {
        path: path.to_owned(),
        weight: weight.ok_or_else(|| format!("invalid weight for device: {text}"))?,
    })
}

fn split_device_and_value(text: &str) -> Result<(&str, &str), String> {
    match text.split_once(':') {
        None | Some(("", _)) => Err(format!("bad format: {text}")),
        Some((path, _)) if !path.starts_with("/dev/") => Err(format!("bad format for device path: {text}")),
        Some(device_and_value) => Ok(device_and_value),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn block_io_flags_parse_device_rates_and_weights() {
        assert_eq!(
            parse_device_byte_rate("/dev/sda:1mb").unwrap(),
            ThrottleDevice { path: "/dev/sda".to_owned(), rate: 1 << 20 }
        );
        assert_eq!(parse_device_iops("/dev/sda:7").unwrap().rate, 7);
        assert_eq!(parse_device_weight("/dev/sda:500").unwrap().weight, 500);
        for (text, message) in
            [("/dev/sda", "bad format: "), ("sda:1", "bad format for device path"), ("/dev/sda:x", "invalid rate")]
        {
            assert!(parse_device_byte_rate(text).unwrap_err().contains(message), "{text}");
        }
        assert!(parse_device_iops("/dev/sda:1mb").unwrap_err().contains("invalid rate"));
        assert!(parse_device_weight("/dev/sda:5").unwrap_err().contains("invalid weight"));
    }
}
