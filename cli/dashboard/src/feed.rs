//! `GET /feed`, a page's one websocket: the swarm's objects and their changes, and the log that the page has asked for.
//!
//! Each text message from the page replaces its log. Each one to the page is `{"kind": …, "data": …}`.

use std::pin::pin;

use axum::extract::State;
use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::response::Response;
use futures::{StreamExt, stream};

use crate::{AppState, logs};

const REQUEST_BYTES_MAX: usize = 64 << 10;

pub(crate) async fn open_feed(State(state): State<AppState>, upgrade: WebSocketUpgrade) -> Response {
    upgrade.max_message_size(REQUEST_BYTES_MAX).on_upgrade(async move |socket| {
        state.stopping.run_until_cancelled(serve_feed(socket, &state)).await;
    })
}

async fn serve_feed(mut socket: WebSocket, state: &AppState) -> Option<()> {
    let (mut updates, mut log) = (pin!(state.hub.clone().subscribe_to_updates()), stream::empty().boxed().fuse());
    loop {
        // Cancel safe: a message is either received whole or stays in its stream.
        let message = tokio::select! {
            update = updates.next() => update?,
            Some(lines) = log.next() => lines,
            request = socket.recv() => {
                if let Message::Text(text) = request?.ok()? {
                    let messages = serde_json::from_str(&text).ok().map(|request| logs::read(state.clone(), request));
                    log = stream::iter(messages).flatten().boxed().fuse();
                }
                continue;
            }
        };
        socket.send(Message::Text(message)).await.ok()?;
    }
}
