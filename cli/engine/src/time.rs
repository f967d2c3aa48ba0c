//! Timestamp conversions for the swarm, for Docker's JSON, and for the time arguments of flags and filters.

pub use skep_base::time::{parse_time_arg, rfc3339, timestamp};
