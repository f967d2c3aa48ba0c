//! The simulated network between managers. Each connection is an in-memory pipe carrying real HTTP/2. Every request is
//! extracted at its far end and travels as a message that may be delayed, reordered, duplicated or dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use skep_cluster::node::SimManager;
use skep_cluster_model::env::{Clock, Random, SeededRng};
use skep_cluster_model::timing::Timing;
use skep_cluster_transport::{Caller, WireError};
use tokio::io::DuplexStream;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response, request};
use tonic::transport::{Channel, Endpoint, Uri};

const PIPE_BYTES: usize = 1 << 20;

/// The network between all managers. Clones share state.
#[derive(Clone)]
pub(super) struct Network {
    links: Arc<Mutex<NetworkState>>,
    rng: Arc<SeededRng>,
    clock: Arc<dyn Clock>,
}

#[derive(Default)]
struct NetworkState {
    /// The manager listening at each address.
    running: BTreeMap<String, Running>,
    /// The (from, to) address pairs between which all traffic is dropped.
    cut: BTreeSet<(String, String)>,
    /// The (from, to) pairs where the first cannot call the second, but can respond to its calls.
    closed: BTreeSet<(String, String)>,
    /// Whether messages are frequently delayed, lost and duplicated.
    rough: bool,
}

/// A manager that was started.
#[derive(Clone)]
pub(super) struct Running {
    pub(super) manager: SimManager,
    pub(super) power: CancellationToken,
    pub(super) tasks: TaskTracker,
}

impl Network {
    pub(super) fn new(rng: Arc<SeededRng>, clock: Arc<dyn Clock>) -> Self {
        Self { links: Arc::default(), rng, clock }
    }

    fn lock_state(&self) -> MutexGuard<'_, NetworkState> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn listen(&self, addr: &str, running: Running) {
        self.lock_state().running.insert(addr.to_owned(), running);
    }

    /// The manager currently running at an address.
    pub(super) fn running(&self, addr: &str) -> Option<Running> {
        self.lock_state().running.get(addr).filter(|running| !running.power.is_cancelled()).cloned()
    }

    /// A manager that leads and can exchange messages with the node at `addr`.
    pub(super) fn leader_for(&self, addr: &str) -> Option<Running> {
        let links = self.lock_state();
        let is_cut = |from: &str, to: &str| links.cut.contains(&(from.to_owned(), to.to_owned()));
        let reached = links.running.iter().filter(|(other, _)| !is_cut(addr, other) && !is_cut(other, addr));
        let leaders = reached.map(|(_, it)| it).filter(|it| !it.power.is_cancelled() && it.manager.raft().is_leader());
        leaders.max_by_key(|it| it.manager.raft().leadership().borrow().term).cloned()
    }

    pub(super) fn cut(&self, from: &str, to: &str) {
        self.lock_state().cut.insert((from.to_owned(), to.to_owned()));
    }

    #[cfg(test)]
    pub(super) fn close(&self, from: &str, to: &str) {
        self.lock_state().closed.insert((from.to_owned(), to.to_owned()));
    }

    pub(super) fn set_rough(&self, rough: bool) {
        self.lock_state().rough = rough;
    }

    /// Clears all network faults.
    pub(super) fn heal(&self) {
        let mut links = self.lock_state();
        links.cut.clear();
        links.closed.clear();
        links.rough = false;
    }

    /// A manager's connection to another.
    pub(super) fn channel(&self, from: &Caller, power: &CancellationToken, to: &str) -> Result<Channel, WireError> {
        let link = Way { network: self.clone(), from: from.clone(), to: to.to_owned(), power: power.clone() };
        let connector = tower::service_fn(move |_: Uri| {
            let link = link.clone();
            async move { link.connect().await.map(TokioIo::new) }
        });
        Ok(Endpoint::from_static("http://manager").connect_with_connector_lazy(connector))
    }
}

/// A link from a running manager to an address.
#[derive(Clone)]
struct Way {
    network: Network,
    from: Caller,
    to: String,
    power: CancellationToken,
}

impl Way {
    fn is_cut(&self, is_response: bool) -> bool {
        let from = self.from.addr.map(|addr| addr.to_string()).unwrap_or_default();
        let ends = if is_response { (self.to.clone(), from) } else { (from, self.to.clone()) };
        let links = self.network.lock_state();
        links.cut.contains(&ends) || (!is_response && links.closed.contains(&ends))
    }

    async fn connect(self) -> io::Result<DuplexStream> {
        if self.power.is_cancelled() {
            std::future::pending::<()>().await;
        }
        if self.is_cut(false) || self.is_cut(true) {
            self.network.clock.sleep(Timing::default().connect_timeout()).await;
            return Err(io::ErrorKind::TimedOut.into());
        }
        let Some(target) = self.network.running(&self.to) else {
            self.pass(Duration::from_millis(1)).await;
            return Err(io::ErrorKind::ConnectionRefused.into());
        };
        let (client_end, server_end) = tokio::io::duplex(PIPE_BYTES);
        let (tasks, target_power, source_power) = (target.tasks.clone(), target.power.clone(), self.power.clone());
        let service = service_fn(move |request| {
            let (link, target) = (self.clone(), target.clone());
            async move { link.exchange(&target, request).await }
        });
        tasks.spawn(async move {
            let serving = http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(server_end), service);
            // Deliberately not cancel safe: a power loss at either end breaks the connection.
            tokio::select! {
                biased;
                () = target_power.cancelled() => {}
                () = source_power.cancelled() => {}
                _ = serving => {}
            }
        });
        Ok(client_end)
    }

    async fn pass(&self, time: Duration) {
        self.network.clock.sleep(time).await;
    }

    /// Simulates a message's latency. A lost message fails once the connection would time out.
    async fn travel(&self, is_response: bool) -> io::Result<()> {
        let (rough, rng) = (self.network.lock_state().rough, self.network.rng.as_ref());
        let is_lost = rng.number() % 1000 < if rough { 50 } else { 1 };
        let is_late = rng.number() % 100 < if rough { 30 } else { 2 };
        self.pass(Duration::from_micros(rng.number() % if is_late { 800_000 } else { 3000 })).await;
        if is_lost || self.is_cut(is_response) {
            self.pass(Timing::default().keepalive_interval() + Timing::default().keepalive_timeout()).await;
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        Ok(())
    }

    async fn exchange(self, target: &Running, request: Request<Incoming>) -> io::Result<Response<Body>> {
        let (head, body) = request.into_parts();
        let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
        if self.network.rng.number() % 100 < if self.network.lock_state().rough { 20 } else { 2 } {
            let (link, target, head, body) = (self.clone(), target.clone(), head.clone(), body.clone());
            target.tasks.clone().spawn(async move {
                // Simulate a duplicate from a sender that does not know that the request arrived, sometimes much later.
                link.pass(Duration::from_millis(link.network.rng.number() % 3000)).await;
                if link.travel(false).await.is_ok() {
                    drop(link.hand(&target, head, body).await);
                }
            });
        }
        self.travel(false).await?;
        let response = self.hand(target, head, body).await;
        let response = response.map_err(|_| io::Error::from(io::ErrorKind::ConnectionReset))?;
        self.travel(true).await?;
        Ok(response)
    }

    /// The target handles the request to completion, even if the caller no longer waits for the response.
    fn hand(&self, target: &Running, head: request::Parts, body: Bytes) -> oneshot::Receiver<Response<Body>> {
        let (sender, receiver) = oneshot::channel();
        let (target, from) = (target.clone(), self.from.clone());
        target.tasks.clone().spawn(async move {
            let request = Request::from_parts(head, Body::new(Full::new(body)));
            let handling = async {
                let (head, body) = target.manager.handle_request(request, from).await.into_parts();
                let body = body.collect().await.ok()?;
                Some(Response::from_parts(head, Body::new(body)))
            };
            // Deliberately not cancel safe: the target has lost power.
            let response = tokio::select! {
                biased;
                () = target.power.cancelled() => None,
                response = handling => response,
            };
            if let Some(response) = response {
                // The caller may have stopped waiting.
                let _ = sender.send(response);
            }
        });
        receiver
    }
}
