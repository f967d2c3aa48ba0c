//! The flags of `run` and `create` that apply to individual block devices.

use clap::Args;
use skep_engine::docker::create::{ThrottleDevice, WeightDevice};

use crate::parse::block;

/// `--device-read-bps` and its like.
#[derive(Debug, Clone, Args)]
pub(crate) struct BlockFlags {
    /// Block IO weight (relative device weight)
    #[arg(long, value_name = "list", value_parser = block::parse_device_weight)]
    pub blkio_weight_device: Vec<WeightDevice>,
    /// Limit read rate (bytes per second) from a device
    #[arg(long, value_name = "list", value_parser = block::parse_device_byte_rate)]
    pub device_read_bps: Vec<ThrottleDevice>,
    /// Limit read rate (IO per second) from a device
    #[arg(long, value_name = "list", value_parser = block::parse_device_iops)]
    pub device_read_iops: Vec<ThrottleDevice>,
    /// Limit write rate (bytes per second) to a device
    #[arg(long, value_name = "list", value_parser = block::parse_device_byte_rate)]
    pub device_write_bps: Vec<ThrottleDevice>,
    /// Limit write rate (IO per second) to a device
    #[arg(long, value_name = "list", value_parser = block::parse_device_iops)]
    pub device_write_iops: Vec<ThrottleDevice>,
}
