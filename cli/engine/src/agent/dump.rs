//! Builds the agent's diagnostic bundle, for `skep system dump`, on SIGUSR1, and when the agent hangs.
//!
//! **The bundle contains only numbers, and names from skep's source and from the kernel.** Logs, error messages, arguments and the
//! environment are excluded, because no filter recognises every secret in them.

use std::fs;

use serde_json::{Value, json};
use skep_cluster_api::InfoRequest;
use skep_cluster_transport::client::{Client, socket_path};
use skep_common::files::{self, Durability};
use skep_common::waiting;

use super::process::{list_lock_holders, list_threads, read_proc};
use super::report::{RESPONSE_TIMEOUT, Report, run_file};
use crate::engine::Engine;
use crate::error::{Result, chain_of};

/// The file name of the diagnostic bundle that the agent writes on SIGUSR1.
pub(super) const SIGNAL_FILE: &str = "dump.json";
/// The file name of the diagnostic dump that the watchdog writes before it lets the agent be restarted.
pub(super) const HANG_FILE: &str = "hang.json";

impl Engine {
    /// Describes the agent for a bug report, without secrets. It also works if the agent hangs or is stopped. The fields may change between
    /// releases.
    ///
    /// # Errors
    /// [`crate::ErrorKind::Forbidden`] for non-root callers.
    pub async fn dump_agent(&self) -> Result<Value> {
        self.require_root()?;
        let socket = socket_path(&self.roots().run_root);
        let peer = tokio::net::UnixStream::connect(&socket).await.ok();
        let pid = peer.and_then(|peer| peer.peer_cred().ok()?.pid()).or_else(|| self.agent_pid());
        let info = async { Client::connect(&socket).await.ok()?.info(InfoRequest::default()).await.ok() };
        let (agent_report, info) =
            tokio::join!(Report::fetch(self), tokio::time::timeout(waiting::scaled(RESPONSE_TIMEOUT), info));
        let info = info.ok().flatten();
        let mut debug_dump = build(pid, agent_report.as_ref().ok().and_then(Option::as_ref));
        debug_dump["summary"] = json!(match (&agent_report, &info) {
            _ if pid.is_none() => "no agent runs",
            (Ok(Some(agent_report)), _) if agent_report.loops.iter().any(|loop_status| loop_status.is_stalled) =>
                "a loop of the agent is stalled",
            (Err(_), _) | (_, None) => "the agent does not answer",
            (Ok(None), _) => "the agent does not report its loops",
            (Ok(Some(_)), _) => "no loop of the agent is stalled",
        });
        debug_dump["swarm"] = json!(info.map(|info| json!({
            "state": info.state().as_str_name(),
            "has_error": !info.error.is_empty(),
            "is_manager": info.control_available,
            "is_leader": info.is_leader,
            "nodes": info.node_count,
            "managers": info.manager_count,
        })));
        debug_dump["last_hang"] = json!(load_last_hang(self));
        Ok(debug_dump)
    }
}

fn build(pid: Option<i32>, report: Option<&Report>) -> Value {
    let read_proc_lines = |path: &str, names: &[&str]| -> Vec<String> {
        let text = read_proc(path);
        let proc_lines = text.lines().filter(|line| names.iter().any(|name| line.starts_with(name)));
        proc_lines.map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
    };
    json!({
        "version": crate::VERSION,
        "host": {
            "kernel": read_proc("sys/kernel/osrelease"),
            "architecture": std::env::consts::ARCH,
            "boot_time": skep_common::procfs::boot_seconds(),
            "uptime_seconds": uptime_seconds(),
            "load": read_proc("loadavg"),
            "memory": read_proc_lines("meminfo", &["MemTotal", "MemAvailable", "Dirty"]),
        },
        "agent": report.map(|report| json!({
            "version": report.version,
            "failed_features": Vec::from_iter(report.failed_features.keys()),
            "loops": report.loops,
        })),
        "process": pid.map(|pid| json!({
            "pid": pid,
            "status": read_proc_lines(&format!("{pid}/status"), &["State", "VmRSS", "VmSwap"]),
            "open_files": fs::read_dir(format!("/proc/{pid}/fd")).ok().map(Iterator::count),
            "waits_for_locks_of": list_lock_holders(pid),
            "threads": list_threads(pid),
        })),
    })
}

/// Writes this agent's diagnostic dump to its run directory, and logs the outcome. Blocks the calling thread.
pub(super) fn save(engine: &Engine, name: &str) {
    let (path, pid) = (run_file(engine, name), std::process::id().cast_signed());
    let text = format!("{:#}\n", build(Some(pid), Some(&Report::of_this_process())));
    match files::replace(&path, text.as_bytes(), 0o600, Durability::Volatile) {
        Ok(()) => tracing::warn!(path = %path.display(), "wrote a dump of the agent"),
        Err(error) => tracing::error!(error = chain_of(&error), "cannot write a dump; run `skep system dump`"),
    }
}

/// How many seconds ago the watchdog last declared the agent hung.
pub(super) fn seconds_since_last_hang(engine: &Engine) -> Option<u64> {
    uptime_seconds()?.checked_sub(load_last_hang(engine)?.pointer("/host/uptime_seconds")?.as_u64()?)
}

fn load_last_hang(engine: &Engine) -> Option<Value> {
    serde_json::from_slice(&fs::read(run_file(engine, HANG_FILE)).ok()?).ok()
}

fn uptime_seconds() -> Option<u64> {
    read_proc("uptime").split('.').next()?.parse().ok()
}
