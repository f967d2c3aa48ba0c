//! The agent's end of a control connection. The proxy faces the internet, so every response is bounded in size and time.

use std::io::{self, ErrorKind};
use std::net::TcpListener;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use serde::Serialize;
use socket2::{Domain, SockAddr, Socket, Type};

use super::protocol::{Connection, Frame, Kind, Ports, Status, WAIT_SLICE};
use crate::{Metrics, Update};

const MAX_RESPONSE_BYTES: usize = 256 << 10;
const MAX_METRICS_BYTES: usize = 16 << 20;
/// When the agent sends a configuration update to the proxy, it waits one extra request timeout for every `ENTRIES_PER_TIMEOUT` entries in
/// the update.
const ENTRIES_PER_TIMEOUT: usize = 500;

/// A blocking client for one proxy process. After an error of the kind [`ErrorKind::Unsupported`] the proxy has refused the
/// request; after any other, the connection is unusable.
#[derive(Debug)]
pub struct Client {
    connection: Connection,
    timeout: Duration,
}

impl Client {
    /// Uses a connected stream. `timeout` applies to each request.
    pub fn new(stream: UnixStream, timeout: Duration) -> io::Result<Self> {
        stream.set_read_timeout(Some(WAIT_SLICE))?;
        stream.set_write_timeout(Some(WAIT_SLICE))?;
        Ok(Self { connection: Connection::new(stream), timeout })
    }

    /// Connects to a control socket. [`ErrorKind::WouldBlock`] means that its backlog is full.
    pub fn connect(path: &Path, timeout: Duration) -> io::Result<Self> {
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        socket.set_write_timeout(Some(WAIT_SLICE))?;
        socket.connect(&SockAddr::unix(path)?)?;
        Self::new(socket.into(), timeout)
    }

    /// Sends the start request, which must be the first request to a new proxy process. The second must be a complete configuration update.
    pub fn start(&mut self, ports: Ports, listeners: &[TcpListener]) -> io::Result<Status> {
        let descriptors: Vec<_> = listeners.iter().map(AsFd::as_fd).collect();
        Ok(serde_json::from_slice(&self.call(Kind::START, &ports, &descriptors, 3)?.body)?)
    }

    /// Fetches the proxy's status. Succeeds only if the threads that serve requests are running.
    pub fn status(&mut self) -> io::Result<Status> {
        Ok(serde_json::from_slice(&self.call(Kind::STATUS, &(), &[], 1)?.body)?)
    }

    /// Sends a configuration update and waits until it is in effect. Returns the first few problems with entries that the proxy could not
    /// use.
    pub fn update(&mut self, config_update: &Update) -> io::Result<Vec<String>> {
        let timeout_multiplier = u32::try_from(1 + config_update.put.len() / ENTRIES_PER_TIMEOUT).unwrap_or(u32::MAX);
        Ok(serde_json::from_slice(&self.call(Kind::UPDATE, config_update, &[], timeout_multiplier)?.body)?)
    }

    /// Returns duplicates of the proxy's listening sockets. A retired proxy has none.
    pub fn listeners(&mut self) -> io::Result<Vec<TcpListener>> {
        Ok(self.call(Kind::LISTENERS, &(), &[], 1)?.descriptors.into_iter().map(TcpListener::from).collect())
    }

    /// Makes the proxy close its listeners, and exit when its last connection has ended.
    pub fn retire(&mut self) -> io::Result<()> {
        self.call(Kind::RETIRE, &(), &[], 1).map(drop)
    }

    /// Fetches the proxy's counters.
    pub fn metrics(&mut self) -> io::Result<Metrics> {
        self.fetch(Kind::METRICS)
    }

    /// Fetches the counts of each route's and each task's requests.
    pub fn outcomes(&mut self) -> io::Result<Vec<crate::Outcomes>> {
        self.fetch(Kind::OUTCOMES)
    }

    fn fetch<T: serde::de::DeserializeOwned>(&mut self, kind: Kind) -> io::Result<T> {
        let response = self.call(kind, &(), &[], 1)?;
        serde_json::from_slice(&response.body).map_err(|error| io::Error::new(ErrorKind::Unsupported, error))
    }

    fn call(
        &mut self,
        frame_kind: Kind,
        body: &impl Serialize,
        descriptors: &[BorrowedFd<'_>],
        timeout_multiplier: u32,
    ) -> io::Result<Frame> {
        self.connection.time_left = self.timeout.saturating_mul(timeout_multiplier);
        self.connection.send(frame_kind, body, descriptors)?;
        let lists_routes = matches!(frame_kind, Kind::METRICS | Kind::OUTCOMES);
        let max_bytes = if lists_routes { MAX_METRICS_BYTES } else { MAX_RESPONSE_BYTES };
        let response = self.connection.receive(max_bytes)?;
        match response.kind {
            Kind::OK => Ok(response),
            _ => Err(io::Error::new(ErrorKind::Unsupported, serde_json::from_slice::<String>(&response.body)?)),
        }
    }
}

impl AsFd for Client {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.connection.stream.as_fd()
    }
}
