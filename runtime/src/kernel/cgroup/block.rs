//! Sets block I/O weights and throttles in cgroup v1 and v2.

use std::path::{Path, PathBuf};

use super::devices::stat_device_node;
use super::{Device, KernelError, Paths, Result, write_cgroup_file};
use crate::kernel::config::{BlockLimit, BlockLimitKind};

/// The cgroup v2 file for both default and per-device weights.
const V2_WEIGHT_FILE: &str = "io.weight";
const NO_WEIGHTS: &str = "the kernel does not support block I/O weights: discarded";

/// Sets the default block I/O weight and the per-device limits.
pub(super) fn apply_block_io_limits(
    paths: &Paths,
    weight: Option<u16>,
    limits: &[BlockLimit],
    warnings: &mut Vec<String>,
) -> Result<()> {
    if let Some(weight) = weight {
        set_weight(&block_controller_directory(paths)?, weight.into(), None, warnings)?;
    }
    limits.iter().try_for_each(|limit| {
        apply_device_limit(paths, &device_number(&limit.device)?, (limit.kind, limit.value), warnings)
    })
}

/// Applies a limit to the device with this number (`8:0`).
pub(super) fn apply_device_limit(
    paths: &Paths,
    major_minor: &str,
    (kind, value): (BlockLimitKind, u64),
    warnings: &mut Vec<String>,
) -> Result<()> {
    let directory = block_controller_directory(paths)?;
    let Some((v1_file, v2_key)) = throttle_file_and_key(kind) else {
        return set_weight(&directory, value, Some(major_minor), warnings);
    };
    match paths.version() {
        1 => write_cgroup_file(&directory.join(v1_file), &format!("{major_minor} {value}")),
        _ if value == 0 => write_cgroup_file(&directory.join("io.max"), &format!("{major_minor} {v2_key}=max")),
        _ => write_cgroup_file(&directory.join("io.max"), &format!("{major_minor} {v2_key}={value}")),
    }
}

fn block_controller_directory(paths: &Paths) -> Result<PathBuf> {
    paths.require_controller_directory(if paths.version() == 1 { "blkio" } else { "io" }, "a limit of block devices")
}

fn set_weight(directory: &Path, weight: u64, device: Option<&str>, warnings: &mut Vec<String>) -> Result<()> {
    let Some(file) = find_weight_file(directory, device.is_some()) else {
        warnings.push(NO_WEIGHTS.to_owned());
        return Ok(());
    };
    let device = device.map(|number| format!("{number} ")).unwrap_or_default();
    let weight = match weight {
        0 if file == V2_WEIGHT_FILE => "default".to_owned(),
        weight if file == V2_WEIGHT_FILE => to_v2_weight(weight).to_string(),
        weight => weight.to_string(),
    };
    write_cgroup_file(&directory.join(file), &format!("{device}{weight}"))
}

/// The cgroup v1 file and the v2 key of a limit; none for a weight.
fn throttle_file_and_key(kind: BlockLimitKind) -> Option<(&'static str, &'static str)> {
    Some(match kind {
        BlockLimitKind::Weight => return None,
        BlockLimitKind::ReadBytes => ("blkio.throttle.read_bps_device", "rbps"),
        BlockLimitKind::WriteBytes => ("blkio.throttle.write_bps_device", "wbps"),
        BlockLimitKind::Reads => ("blkio.throttle.read_iops_device", "riops"),
        BlockLimitKind::Writes => ("blkio.throttle.write_iops_device", "wiops"),
    })
}

/// The name of the cgroup file that this kernel provides for block I/O weights.
fn find_weight_file(directory: &Path, is_per_device: bool) -> Option<&'static str> {
    let v1_files = match is_per_device {
        false => ["blkio.weight", "blkio.bfq.weight"],
        true => ["blkio.weight_device", "blkio.bfq.weight_device"],
    };
    v1_files.into_iter().chain([V2_WEIGHT_FILE]).find(|name| directory.join(name).exists())
}

/// Converts a cgroup v1 weight (10 to 1000) to v2 (1 to 10000).
pub(super) fn to_v2_weight(weight: u64) -> u64 {
    1 + weight.saturating_sub(10) * 9999 / 990
}

fn device_number(device: &Path) -> Result<String> {
    let device = Device { source: device.to_owned(), target: String::new(), permissions: String::new() };
    let node = stat_device_node(&device)?;
    match node.kind {
        'b' => Ok(format!("{}:{}", node.major, node.minor)),
        _ => Err(KernelError::Config(format!("{} is not a block device", device.source.display()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blkio_weight_maps_to_full_cgroup_v2_range() {
        assert_eq!([10, 500, 1000].map(to_v2_weight), [1, 4950, 10_000]);
    }

    #[test]
    fn blkio_limit_rejects_paths_that_are_not_block_devices() {
        let refused =
            |path: &str| device_number(Path::new(path)).err().map(|error| error.to_string()).unwrap_or_default();
        assert!(refused("/dev/null").ends_with("/dev/null is not a block device"));
        assert!(refused("/dev/no-such-device").contains("/dev/no-such-device"));
    }
}
