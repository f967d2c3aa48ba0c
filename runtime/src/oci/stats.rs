//! A container's resource usage, in the format of the `events` command.

use serde_json::{Value, json};

use super::Containers;
use super::error::{Error, Result};
use super::record::Status;
use crate::kernel::cgroup::Paths;

impl Containers {
    /// A container's current resource usage, as an event of type `stats`.
    ///
    /// # Errors
    /// [`Error::WrongState`] if the container has stopped.
    pub fn stats(&self, id: &str) -> Result<Value> {
        let (directory, record) = self.load_container_record(id)?;
        if record.status(&directory) == Status::Stopped {
            return Err(Error::WrongState(format!("container with id {id} is not running")));
        }
        let stats = Paths::find(&record.cgroup)?.stats()?;
        Ok(json!({
            "type": "stats",
            "id": id,
            "data": {
                "cpu": {
                    "usage": { "total": stats.cpu_usage_ns, "kernel": stats.cpu_system_ns, "user": stats.cpu_user_ns },
                    "throttling": {
                        "throttledPeriods": stats.cpu_throttled_periods,
                        "throttledTime": stats.cpu_throttled_ns,
                    },
                },
                "memory": {
                    "cache": stats.memory_inactive_file,
                    "usage": { "limit": stats.memory_limit, "usage": stats.memory_usage, "max": stats.memory_max_usage },
                },
                "pids": { "current": stats.pids, "limit": Some(stats.pids_limit).filter(|limit| *limit != u64::MAX) },
                "blkio": {
                    "ioServiceBytesRecursive": [
                        { "op": "Read", "value": stats.block_read_bytes() },
                        { "op": "Write", "value": stats.block_write_bytes() },
                    ],
                },
            },
        }))
    }

    /// How many of a container's processes were killed because memory ran out.
    ///
    /// # Errors
    /// [`Error::NoSuchContainer`] if no container has this ID.
    pub fn oom_kills(&self, id: &str) -> Result<u64> {
        let (_, record) = self.load_container_record(id)?;
        Ok(Paths::find(&record.cgroup)?.oom_kills())
    }
}
