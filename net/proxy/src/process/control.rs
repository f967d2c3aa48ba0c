//! The proxy's end of control connections. Each has a thread, so that a large update delays no HTTP request.

use std::io;
use std::net::TcpListener;
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;
use skep_common::human::ellipsis;
use skep_routes::config::{Entry, ServiceRoutes};
use skep_routes::{Matcher, Route};
use tokio::runtime::Handle;

use super::protocol::{Connection, Kind, MAX_REQUEST_BYTES, Status};
use crate::{Proxy, Update};

/// Limits on reported problems, which keep the response to an update below the client's size limit.
const MAX_PROBLEMS: usize = 20;
const MAX_PROBLEM_CHARS: usize = 500;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
const TOO_NEW: &str = "a part of the configuration needs a newer proxy; upgrade this node";

/// What all control connections share.
pub(super) struct Control {
    proxy: Proxy,
    runtime: Handle,
    status: Status,
    /// The proxy's listening sockets, or `None` once it has stopped accepting connections. This mutex also serializes control requests, so
    /// that a killed agent's last configuration update finishes before the restarted agent's first.
    listeners: Mutex<Option<Vec<TcpListener>>>,
}

impl Control {
    pub(super) fn new(proxy: Proxy, runtime: Handle, status: Status, listeners: Vec<TcpListener>) -> Self {
        Self { proxy, runtime, status, listeners: Mutex::new(Some(listeners)) }
    }

    pub(super) fn receive_first_configuration(&self, agent_connection: &mut Connection) -> io::Result<()> {
        match parse_update(&agent_connection.receive(MAX_REQUEST_BYTES)?.body)? {
            (update, problems) if update.complete => {
                agent_connection.send(Kind::OK, &self.apply(update, problems), &[])
            }
            _ => Err(io::Error::other("the first update is not complete")),
        }
    }

    pub(super) fn accept_connections(self: &Arc<Self>, socket: &UnixListener) {
        for stream in socket.incoming() {
            if let Err(error) = stream.and_then(|stream| self.serve_in_background(Connection::new(stream))) {
                tracing::warn!(%error, "cannot accept a control connection");
                thread::sleep(ACCEPT_RETRY_DELAY);
            }
        }
    }

    pub(super) fn serve_in_background(self: &Arc<Self>, mut connection: Connection) -> io::Result<()> {
        let control_state = Arc::clone(self);
        let serve_requests = move || while control_state.answer_request(&mut connection).is_ok() {};
        thread::Builder::new().name("control".to_owned()).spawn(serve_requests).map(drop)
    }

    fn answer_request(&self, connection: &mut Connection) -> io::Result<()> {
        let request = connection.receive(MAX_REQUEST_BYTES)?;
        let mut listeners = self.listeners.lock().unwrap_or_else(PoisonError::into_inner);
        match request.kind {
            Kind::STATUS => {
                // Run an empty task to prove that the tokio runtime is not stuck.
                self.runtime.block_on(self.runtime.spawn(async {}))?;
                connection.send(Kind::OK, &Status { retired: listeners.is_none(), ..self.status.clone() }, &[])
            }
            Kind::UPDATE => match parse_update(&request.body) {
                Ok((update, problems)) => connection.send(Kind::OK, &self.apply(update, problems), &[]),
                Err(_) => connection.send(Kind::ERROR, &TOO_NEW, &[]),
            },
            Kind::LISTENERS => {
                connection.send(Kind::OK, &(), &listeners.iter().flatten().map(AsFd::as_fd).collect::<Vec<_>>())
            }
            Kind::RETIRE => {
                *listeners = None;
                self.proxy.retire();
                connection.send(Kind::OK, &(), &[])
            }
            Kind::METRICS => connection.send(Kind::OK, &self.proxy.metrics(), &[]),
            Kind::OUTCOMES => connection.send(Kind::OK, &self.proxy.outcomes(), &[]),
            Kind(unknown_kind) => connection.send(Kind::ERROR, &format!("unknown control request {unknown_kind}"), &[]),
        }
    }

    fn apply(&self, config_update: Update, mut problems: Vec<String>) -> Vec<String> {
        problems.extend(self.proxy.apply(config_update));
        problems.iter().take(MAX_PROBLEMS).map(|problem| ellipsis(problem, MAX_PROBLEM_CHARS)).collect()
    }
}

/// Parses each entry separately, so that an entry from a later release does not block the others. The problem messages never quote an
/// entry, because entries contain keys and password hashes.
pub(super) fn parse_update(body: &[u8]) -> serde_json::Result<(Update, Vec<String>)> {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct RawUpdate<'a> {
        complete: bool,
        #[serde(borrow)]
        put: Vec<&'a RawValue>,
        remove: Vec<String>,
    }
    let RawUpdate { complete: is_complete, put: put_entries, remove: removed_keys } = serde_json::from_slice(body)?;
    let mut problems = Vec::new();
    let parse_entry = |raw_entry: &RawValue| {
        serde_json::from_str(raw_entry.get()).ok().or_else(|| {
            problems = vec![TOO_NEW.to_owned()];
            refuse_unknown_routes(&serde_json::from_str(raw_entry.get()).ok()?)
        })
    };
    let put_entries = put_entries.into_iter().filter_map(parse_entry).map(Arc::new).collect();
    Ok((Update { complete: is_complete, put: put_entries, remove: removed_keys }, problems))
}

/// Parses a `Routes` entry, replacing each route that this proxy version cannot parse with one that responds with 503. Ignoring such a
/// route would be unsafe, because its previous version or a less specific route may lack its access restrictions.
fn refuse_unknown_routes(entry: &Value) -> Option<Entry> {
    let service = entry.get("Routes")?;
    let parse_route = |route: &Value| {
        Route::deserialize(route).ok().or_else(|| {
            let matcher = Matcher::deserialize(&route["matcher"]).ok()?;
            Some(Route { matcher, error: Some(TOO_NEW.to_owned()), ..Route::default() })
        })
    };
    Some(Entry::Routes(ServiceRoutes {
        service_id: service["service_id"].as_str()?.to_owned(),
        service_name: service["service_name"].as_str()?.to_owned(),
        routes: service
            .get("full_routes")
            .unwrap_or(&service["routes"])
            .as_array()?
            .iter()
            .filter_map(parse_route)
            .collect(),
    }))
}
