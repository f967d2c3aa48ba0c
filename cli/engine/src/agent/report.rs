//! The agent's report on itself, and the socket on which its watchdog thread serves the report, even while the rest of the agent hangs.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_cluster_model::liveness::LoopReport;
use skep_common::blocking::try_blocking;
use skep_common::{files, waiting};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

use super::liveness;
use crate::engine::Engine;
use crate::error::{Error, Result, chain_of};

const SOCKET: &str = "report.sock";
const FEATURE: &str = "system dump";
const RETRY_DELAY: Duration = Duration::from_millis(200);
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Report {
    pub version: String,
    pub loops: Vec<LoopReport>,
    pub failed_features: BTreeMap<String, String>,
}

impl Report {
    pub(super) fn of_this_process() -> Self {
        let (loop_statuses, failed_features) = (liveness().loops(), liveness().failed_features());
        Self { version: crate::VERSION.to_owned(), loops: loop_statuses, failed_features }
    }

    /// Fetches the agent's report. Returns `None` if no agent is running.
    pub(super) async fn fetch(engine: &Engine) -> io::Result<Option<Self>> {
        let mut stream = match UnixStream::connect(run_file(engine, SOCKET)).await {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
                return Ok(None);
            }
            stream => stream?,
        };
        let mut text = Vec::new();
        timeout(waiting::scaled(RESPONSE_TIMEOUT), stream.read_to_end(&mut text)).await??;
        Ok(Some(serde_json::from_slice(&text)?))
    }
}

/// A file in the agent's run directory, which only root can enter.
pub(super) fn run_file(engine: &Engine, name: &str) -> PathBuf {
    engine.roots().run_root.join("swarm").join(name)
}

/// The PID of the most recently started swarm agent on this node.
pub(super) fn last_agent_pid(engine: &Engine) -> Option<i32> {
    std::fs::read_to_string(run_file(engine, "agent.pid")).ok()?.trim().parse().ok()
}

pub(super) async fn serve(engine: &Engine) {
    let listener = loop {
        let engine = engine.clone();
        let bind_result = try_blocking(move || bind(&engine)).await;
        liveness().set_feature_error(FEATURE, bind_result.as_ref().err().map(|error| chain_of(error)));
        match bind_result {
            Ok(Some(listener)) => break listener,
            Ok(None) => sleep(RETRY_DELAY / 10).await,
            Err(_) => sleep(RESPONSE_TIMEOUT).await,
        }
    };
    loop {
        let Ok((mut stream, _)) = listener.accept().await else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        let text = serde_json::to_vec(&Report::of_this_process()).unwrap_or_default();
        // A write error can be ignored, because the client detects an incomplete report.
        timeout(RESPONSE_TIMEOUT / 2, stream.write_all(&text)).await.ok();
    }
}

/// Binds the report socket. Returns `None` until this process is the node's agent, so that a second agent cannot take the first one's
/// socket.
fn bind(engine: &Engine) -> Result<Option<UnixListener>> {
    if last_agent_pid(engine) != Some(std::process::id().cast_signed()) {
        return Ok(None);
    }
    let path = run_file(engine, SOCKET);
    files::remove_file(&path)?;
    let listener = UnixListener::bind(&path).map_err(Error::file("listen on", &path))?;
    std::fs::set_permissions(&path, Permissions::from_mode(0o600)).map_err(Error::file("protect", &path))?;
    Ok(Some(listener))
}
