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
use tokio::io::DuplexStream;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response, request};
use tonic::transport::{Channel, Endpoint, Uri};

use crate::env::{Chance, Clock, SeededRng};
use crate::node::SimManager;
use crate::timing::Timing;
use crate::transport::{Caller, WireError};

const PIPE_BYTES: usize = 1 << 20;

/// Between all managers. Clones are the same.
#[derive(Clone)]
pub(super) struct Network {
    ways: Arc<Mutex<Ways>>,
    chance: Arc<SeededRng>,
    clock: Arc<dyn Clock>,
}

#[derive(Default)]
struct Ways {
    /// Who listens at an address.
    running: BTreeMap<String, Running>,
    /// From one address to another nothing gets through.
    cut: BTreeSet<(String, String)>,
    /// The one cannot call the other, but answers its calls.
    closed: BTreeSet<(String, String)>,
    /// Messages are late, lost and doubled more often than not.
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
    pub(super) fn new(chance: Arc<SeededRng>, clock: Arc<dyn Clock>) -> Self {
        Self { ways: Arc::default(), chance, clock }
    }

    fn ways(&self) -> MutexGuard<'_, Ways> {
        self.ways.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn listen(&self, addr: &str, running: Running) {
        self.ways().running.insert(addr.to_owned(), running);
    }

    /// Who answers at an address now.
    pub(super) fn running(&self, addr: &str) -> Option<Running> {
        self.ways().running.get(addr).filter(|running| !running.power.is_cancelled()).cloned()
    }

    /// A manager that leads and can exchange messages with the node at `addr`.
    pub(super) fn leader_for(&self, addr: &str) -> Option<Running> {
        let ways = self.ways();
        let is_cut = |from: &str, to: &str| ways.cut.contains(&(from.to_owned(), to.to_owned()));
        let reached = ways.running.iter().filter(|(other, _)| !is_cut(addr, other) && !is_cut(other, addr));
        let leaders = reached.map(|(_, it)| it).filter(|it| !it.power.is_cancelled() && it.manager.raft().is_leader());
        leaders.max_by_key(|it| it.manager.raft().leadership().borrow().term).cloned()
    }

    pub(super) fn cut(&self, from: &str, to: &str) {
        self.ways().cut.insert((from.to_owned(), to.to_owned()));
    }

    #[cfg(test)]
    pub(super) fn close(&self, from: &str, to: &str) {
        self.ways().closed.insert((from.to_owned(), to.to_owned()));
    }

    pub(super) fn set_rough(&self, rough: bool) {
        self.ways().rough = rough;
    }

    /// Everything gets through again.
    pub(super) fn heal(&self) {
        let mut ways = self.ways();
        ways.cut.clear();
        ways.closed.clear();
        ways.rough = false;
    }

    /// A manager's connection to another.
    pub(super) fn channel(&self, from: &Caller, power: &CancellationToken, to: &str) -> Result<Channel, WireError> {
        let way = Way { network: self.clone(), from: from.clone(), to: to.to_owned(), power: power.clone() };
        let connector = tower::service_fn(move |_: Uri| {
            let way = way.clone();
            async move { way.connect().await.map(TokioIo::new) }
        });
        Ok(Endpoint::from_static("http://manager").connect_with_connector_lazy(connector))
    }
}

/// From a manager that runs to an address.
#[derive(Clone)]
struct Way {
    network: Network,
    from: Caller,
    to: String,
    power: CancellationToken,
}

impl Way {
    fn is_cut(&self, back: bool) -> bool {
        let from = self.from.addr.map(|addr| addr.to_string()).unwrap_or_default();
        let ends = if back { (self.to.clone(), from) } else { (from, self.to.clone()) };
        let ways = self.network.ways();
        ways.cut.contains(&ends) || (!back && ways.closed.contains(&ends))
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
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        let (tasks, gone, own) = (target.tasks.clone(), target.power.clone(), self.power.clone());
        let service = service_fn(move |request| {
            let (way, target) = (self.clone(), target.clone());
            async move { way.exchange(&target, request).await }
        });
        tasks.spawn(async move {
            let serving = http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(far), service);
            // Not cancel safe, nor meant to be: who has no power breaks its connections.
            tokio::select! {
                biased;
                () = gone.cancelled() => {}
                () = own.cancelled() => {}
                _ = serving => {}
            }
        });
        Ok(near)
    }

    async fn pass(&self, time: Duration) {
        self.network.clock.sleep(time).await;
    }

    /// Takes as long as a message does; fails once the connection would be taken for dead.
    async fn travel(&self, back: bool) -> io::Result<()> {
        let (rough, chance) = (self.network.ways().rough, self.network.chance.as_ref());
        let is_lost = chance.number() % 1000 < if rough { 50 } else { 1 };
        let is_late = chance.number() % 100 < if rough { 30 } else { 2 };
        self.pass(Duration::from_micros(chance.number() % if is_late { 800_000 } else { 3000 })).await;
        if is_lost || self.is_cut(back) {
            self.pass(Timing::default().keepalive_interval() + Timing::default().keepalive_timeout()).await;
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        Ok(())
    }

    async fn exchange(self, target: &Running, request: Request<Incoming>) -> io::Result<Response<Body>> {
        let (head, body) = request.into_parts();
        let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
        if self.network.chance.number() % 100 < if self.network.ways().rough { 20 } else { 2 } {
            let (way, target, head, body) = (self.clone(), target.clone(), head.clone(), body.clone());
            target.tasks.clone().spawn(async move {
                // Sent again by somebody who does not know that it arrived: a good deal later, sometimes.
                way.pass(Duration::from_millis(way.network.chance.number() % 3000)).await;
                if way.travel(false).await.is_ok() {
                    drop(way.hand(&target, head, body).await);
                }
            });
        }
        self.travel(false).await?;
        let answer = self.hand(target, head, body).await;
        let answer = answer.map_err(|_| io::Error::from(io::ErrorKind::ConnectionReset))?;
        self.travel(true).await?;
        Ok(answer)
    }

    /// The target works on it to the end, though nobody may wait for the answer any more.
    fn hand(&self, target: &Running, head: request::Parts, body: Bytes) -> oneshot::Receiver<Response<Body>> {
        let (sender, receiver) = oneshot::channel();
        let (target, from) = (target.clone(), self.from.clone());
        target.tasks.clone().spawn(async move {
            let request = Request::from_parts(head, Body::new(Full::new(body)));
            let answering = async {
                let (head, body) = target.manager.handle_request(request, from).await.into_parts();
                let body = body.collect().await.ok()?;
                Some(Response::from_parts(head, Body::new(body)))
            };
            // Not cancel safe, nor meant to be: it has no power any more.
            let answer = tokio::select! {
                biased;
                () = target.power.cancelled() => None,
                answer = answering => answer,
            };
            if let Some(answer) = answer {
                // Nobody may wait for it.
                let _ = sender.send(answer);
            }
        });
        receiver
    }
}
