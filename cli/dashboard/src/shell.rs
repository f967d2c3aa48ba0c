//! `GET /tasks/ID/shell`, a websocket: a terminal in the container of a task.
//!
//! Binary messages carry terminal data in both directions. Text messages carry the window size from the page and the
//! exit status to it.

use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::extract::{Path, Query, State};
use axum::response::Response;
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt, StreamExt};
use serde::Deserialize;
use serde_json::json;
use skep_engine::error::chain_of;
use skep_engine::host::streams::{AsyncSession, SessionInput};
use skep_engine::swarm::services::tunnels::TaskSession;
use skep_engine::{Engine, Error, Result};
use skep_runtime::{ExecOptions, Input, Output};

use crate::AppState;

/// Runs `bash` if the image has it, otherwise `sh`.
const SHELL: [&str; 3] = ["sh", "-c", "if command -v bash >/dev/null 2>&1; then exec bash; fi; exec sh"];

/// The size of the terminal in the browser.
#[derive(Clone, Copy, Deserialize)]
pub(crate) struct WindowSize {
    rows: u16,
    columns: u16,
}

pub(crate) async fn open_task_shell(
    State(state): State<AppState>,
    Path(task): Path<String>,
    Query(window_size): Query<WindowSize>,
    upgrade: WebSocketUpgrade,
) -> Response {
    upgrade.on_upgrade(move |socket| async move {
        let session = serve_shell_websocket(socket, state.engine, task, window_size);
        state.stopping.run_until_cancelled(session).await;
    })
}

/// Runs the shell and reports how it ended. Errors are sent over the websocket, because browsers hide the response to a failed handshake
/// from the page.
async fn serve_shell_websocket(socket: WebSocket, engine: Engine, task: String, window_size: WindowSize) {
    let (mut websocket_sink, incoming_messages) = socket.split();
    let final_message =
        match run_shell_session(&mut websocket_sink, incoming_messages, &engine, &task, window_size).await {
            Ok(Some(code)) => json!({ "ended": code }),
            Ok(None) => return,
            Err(error) => json!({ "failed": chain_of(&error) }),
        };
    websocket_sink.send(Message::Text(final_message.to_string().into())).await.ok();
    websocket_sink.close().await.ok();
}

/// Returns the shell's exit code, or `None` if the page disconnected, which hangs up the shell.
async fn run_shell_session(
    sink: &mut SplitSink<WebSocket, Message>,
    incoming_messages: SplitStream<WebSocket>,
    engine: &Engine,
    task: &str,
    window: WindowSize,
) -> Result<Option<i32>> {
    let options = ExecOptions {
        args: SHELL.map(str::to_owned).to_vec(),
        env: vec!["TERM=xterm-256color".to_owned()],
        tty: true,
        terminal_size: Some((window.rows, window.columns)),
        stdin: true,
        ..ExecOptions::default()
    };
    let TaskSession { session, carrying: session_relay, .. } =
        engine.swarm().await?.exec_in_task(task, options).await?;
    let mut session = AsyncSession::new(session)?;
    let input = session.input();
    let forward_output = async {
        while let Some(output) = session.next().await? {
            let chunk = match output {
                Output::Stdout(chunk) | Output::Stderr(chunk) => chunk,
                Output::Ended(code) => return Ok(Some(code)),
            };
            if sink.send(Message::Binary(chunk.into())).await.is_err() {
                break;
            }
        }
        Ok::<Option<i32>, Error>(None)
    };
    let drive_transport = async {
        session_relay.await;
        // Never complete this branch, because the remaining output must still be sent to the page.
        std::future::pending().await
    };
    // Cancel safe: once one branch ends, the others are not needed.
    tokio::select! {
        ended = forward_output => ended,
        () = forward_terminal_input(incoming_messages, &input) => Ok(None),
        () = drive_transport => Ok(None),
    }
}

/// Forwards input and resizes from the page until it disconnects.
async fn forward_terminal_input(mut incoming_messages: SplitStream<WebSocket>, input: &SessionInput) {
    while let Some(Ok(message)) = incoming_messages.next().await {
        let send_result = match message {
            Message::Binary(bytes) => input.send(Input::Stdin(&bytes)).await,
            Message::Text(text) => match serde_json::from_str(&text) {
                Ok(WindowSize { rows, columns }) => input.send(Input::Window { rows, columns }).await,
                Err(_) => return,
            },
            Message::Close(_) => return,
            Message::Ping(_) | Message::Pong(_) => Ok(()),
        };
        // Leave it to the output forwarder to report that the process has exited.
        if send_result.is_err() {
            return std::future::pending().await;
        }
    }
}
