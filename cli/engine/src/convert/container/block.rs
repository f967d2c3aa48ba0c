//! Converts block I/O limits between Docker's API and the runtime.

use skep_runtime::config::{BlockLimit, BlockLimitKind};

use crate::docker::Maybe;
use crate::docker::create::{Resources, ThrottleDevice, WeightDevice};
use crate::error::{Error, Result};

/// Validates a blkio weight; 0 means unset.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] if the weight is neither 0 nor between 10 and 1000.
pub(crate) fn validate_blkio_weight(weight: u16) -> Result<()> {
    match weight {
        0 | 10..=1000 => Ok(()),
        _ => Err(Error::bad_argument("range of blkio weight is from 10 to 1000")),
    }
}

/// The per-device limits of a request.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] for an invalid weight.
pub(crate) fn parse_block_device_limits(resources: &Resources) -> Result<Vec<BlockLimit>> {
    let mut block_io_limits = Vec::new();
    for WeightDevice { path, weight } in resources.blkio_weight_device.iter().flatten().flatten() {
        validate_blkio_weight(*weight)?;
        block_io_limits.push(BlockLimit { device: path.into(), kind: BlockLimitKind::Weight, value: (*weight).into() });
    }
    for (limit_kind, devices) in throttle_lists_by_kind(resources) {
        let to_limit = |device: &ThrottleDevice| BlockLimit {
            device: (&device.path).into(),
            kind: limit_kind,
            value: device.rate,
        };
        block_io_limits.extend(devices.iter().flatten().flatten().map(to_limit));
    }
    Ok(block_io_limits)
}

/// The kinds of block I/O limit that the request clears with an empty device list.
pub(crate) fn cleared_limit_kinds(resources: &Resources) -> Vec<BlockLimitKind> {
    let clears_weights = resources.blkio_weight_device.iter().flatten().any(Vec::is_empty);
    let cleared_rates = throttle_lists_by_kind(resources)
        .into_iter()
        .filter(|(_, devices)| devices.iter().flatten().any(Vec::is_empty));
    clears_weights.then_some(BlockLimitKind::Weight).into_iter().chain(cleared_rates.map(|(kind, _)| kind)).collect()
}

fn throttle_lists_by_kind(resources: &Resources) -> [(BlockLimitKind, &Maybe<Vec<ThrottleDevice>>); 4] {
    [
        (BlockLimitKind::ReadBytes, &resources.blkio_device_read_bps),
        (BlockLimitKind::WriteBytes, &resources.blkio_device_write_bps),
        (BlockLimitKind::Reads, &resources.blkio_device_read_iops),
        (BlockLimitKind::Writes, &resources.blkio_device_write_iops),
    ]
}

/// The block I/O limits as `inspect` shows them, omitting unset ones.
pub(crate) fn to_docker_resources(limits: &[BlockLimit]) -> Resources {
    let device_path = |limit: &BlockLimit| limit.device.to_string_lossy().into_owned();
    let limits_of_kind = |limit_kind| limits.iter().filter(move |limit| limit.kind == limit_kind);
    let weight_devices = limits_of_kind(BlockLimitKind::Weight)
        .map(|limit| WeightDevice { path: device_path(limit), weight: u16::try_from(limit.value).unwrap_or(u16::MAX) });
    let throttle_devices = |limit_kind| {
        omit_if_empty(
            limits_of_kind(limit_kind)
                .map(|limit| ThrottleDevice { path: device_path(limit), rate: limit.value })
                .collect(),
        )
    };
    Resources {
        blkio_weight_device: omit_if_empty(weight_devices.collect()),
        blkio_device_read_bps: throttle_devices(BlockLimitKind::ReadBytes),
        blkio_device_write_bps: throttle_devices(BlockLimitKind::WriteBytes),
        blkio_device_read_iops: throttle_devices(BlockLimitKind::Reads),
        blkio_device_write_iops: throttle_devices(BlockLimitKind::Writes),
        ..Resources::default()
    }
}

fn omit_if_empty<T>(devices: Vec<T>) -> Maybe<Vec<T>> {
    (!devices.is_empty()).then_some(Some(devices))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn block_device_limits_round_trip_and_low_weight_is_rejected() {
        let disk = |rate| ThrottleDevice { path: "/dev/sda".to_owned(), rate };
        let resources = Resources {
            blkio_weight_device: Some(Some(vec![WeightDevice { path: "/dev/sda".to_owned(), weight: 500 }])),
            blkio_device_read_bps: Some(Some(vec![disk(1 << 20)])),
            blkio_device_write_iops: Some(Some(vec![disk(7)])),
            ..Resources::default()
        };
        assert_eq!(to_docker_resources(&parse_block_device_limits(&resources).unwrap()), resources);
        let light = Some(Some(vec![WeightDevice { path: "/dev/sda".to_owned(), weight: 5 }]));
        assert!(parse_block_device_limits(&Resources { blkio_weight_device: light, ..Resources::default() }).is_err());
    }

    #[test]
    fn only_empty_list_clears_block_device_limits() {
        let resources: Resources = serde_json::from_str(
            r#"{"BlkioWeightDevice": [], "BlkioDeviceReadBps": null, "BlkioDeviceReadIOps": [{"Path": "/dev/sda", "Rate": 1}],
                "BlkioDeviceWriteIOps": []}"#,
        )
        .unwrap();
        assert_eq!(cleared_limit_kinds(&resources), [BlockLimitKind::Weight, BlockLimitKind::Writes]);
    }
}
