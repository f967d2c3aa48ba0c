//! A client of the dashboard's websocket.

use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;
use tungstenite::WebSocket;

use crate::Node;

/// The connection that a page has.
pub struct Feed(WebSocket<TcpStream>);

impl Feed {
    /// Connects to the dashboard on `node` that has printed `address`, which must begin with `http://`.
    ///
    /// # Errors
    /// The dashboard refuses the connection.
    pub fn open(node: &Node, address: &str) -> Result<Self> {
        let (authority, query) = address.trim_start_matches("http://").split_once('/').context("no path")?;
        let (url, authority) = (format!("ws://{authority}/feed{query}"), authority.to_owned());
        let stream = node.namespace.inside(move || Ok(TcpStream::connect(authority)?))?;
        stream.set_read_timeout(Some(crate::slow(Duration::from_secs(120))))?;
        Ok(Self(tungstenite::client(url, stream)?.0))
    }

    /// Asks for a log.
    ///
    /// # Errors
    /// The connection has ended.
    pub fn request_log(&mut self, request: &Value) -> Result<()> {
        Ok(self.0.send(request.to_string().into())?)
    }

    /// The messages up to the first that contains `text`, one in each line.
    ///
    /// # Errors
    /// The connection ends or is silent for two minutes before that.
    pub fn until(&mut self, text: &str) -> Result<String> {
        let mut messages = String::new();
        loop {
            let message = self.0.read().with_context(|| format!("no {text:?} in {messages}"))?.into_text()?;
            messages += &format!("{message}\n");
            if message.contains(text) {
                return Ok(messages);
            }
        }
    }
}
