//! Connects the user's terminal to a process in a task's container, on any node.

use std::time::Duration;

use anyhow::{Context, Result};
use skep_common::blocking::run_blocking;
use skep_engine::swarm::Swarm;
use skep_engine::swarm::services::tunnels::TaskSession;

use crate::context::{self, Node};
use crate::terminal::{self, End, Options, Signals};

/// How long to wait for the remote end to learn that the session ended. A partitioned node never does.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Opens a session and relays the terminal until it ends.
///
/// # Errors
/// The session cannot be opened, or its connection fails.
pub(super) fn relay_task_session(
    node: &Node,
    options: Options,
    open_session: impl AsyncFnOnce(&Swarm) -> Result<TaskSession>,
) -> Result<End> {
    // Block signals before the async runtime starts its threads, which would otherwise receive them.
    let signals = Signals::block()?;
    context::block_on(async {
        let open_future = async { open_session(&node.engine().swarm().await?).await };
        // Cancel safe: a session that is still opening is abandoned.
        let task_session = tokio::select! {
            task_session = open_future => task_session?,
            signal = signals.wait_for_termination() => return Ok(End::Signalled(signal)),
        };
        for warning in &task_session.warnings {
            eprintln!("WARNING: {warning}");
        }
        let TaskSession { session, carrying: tunnel_relay, .. } = task_session;
        let (done_tx, done_rx) = tokio::sync::oneshot::channel::<()>();
        let terminal_relay = async {
            let relay_result = run_blocking(move || terminal::relay_session(session, signals, &options)).await;
            drop(done_tx);
            relay_result
        };
        let close_timeout = async {
            done_rx.await.ok();
            tokio::time::sleep(CLOSE_TIMEOUT).await;
        };
        // Cancel safe: only the tunnel is dropped.
        let tunnel_relay = async {
            tokio::select! {
                () = tunnel_relay => {}
                () = close_timeout => {}
            }
        };
        let (relay_result, ()) = tokio::join!(terminal_relay, tunnel_relay);
        relay_result.context("the terminal relay failed")?
    })
}
