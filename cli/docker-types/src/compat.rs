//! Deprecated names, which keep programs written for earlier releases compiling.

use jiff::Timestamp;

use crate::parse_json_time;
use crate::service::ConflictingPort;
use crate::stats::{CpuStats, CpuUsage};

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `parse_json_time`")]
pub fn moment(text: &str) -> Option<Timestamp> {
    parse_json_time(text)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `ConflictingPort`")]
pub type KeptPort = ConflictingPort;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `CpuStats`")]
pub type Processors = CpuStats;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `CpuUsage`")]
pub type ProcessorTime = CpuUsage;
