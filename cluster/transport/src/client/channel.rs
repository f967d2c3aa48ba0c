//! The channel to the local agent. It reports what a slow call is waiting for, and aborts calls and streams when the agent hangs.
//!
//! Timeouts are counted in timer ticks instead of using HTTP/2 keepalive, so that a client that was itself suspended or blocked does not
//! report the agent as hung.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Fuse};
use hyper::body::Frame;
use skep_cluster_model::env::{Clock, SystemClock};
use skep_cluster_model::error::Error;
use skep_common::{ErrorKind, waiting};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response, Uri};
use tonic::transport::Channel;
use tower::{BoxError, Service, ServiceExt};

const TICK: Duration = Duration::from_secs(1);
const PROBE_TICKS: u32 = 2;
const AGENT_NOTICE_TICKS: u32 = 3;
const AGENT_LIMIT_TICKS: u32 = 30;
/// The number of ticks before a slow call is reported to the user. This is longer than a manager waits for an election, after which the
/// manager answers with the cause.
const RESPONSE_NOTICE_TICKS: u32 = 20;
const RESPONSE_LIMIT_TICKS: u32 = 300;

/// The gRPC method used to probe whether the agent responds. It does not exist, so an agent of any release refuses it at once.
const PROBE_PATH: &str = "/skep.v1.Liveness/Probe";
/// RPCs whose duration depends on the amount of data, and whose timeout the agent or the caller enforces.
const LONG_CALLS: [&str; 11] = [
    "Local/Init",
    "Local/Join",
    "Local/Leave",
    "Local/Unlock",
    "Control/OpenTunnel",
    "Control/SaveSnapshot",
    "BackupControl/",
    "NodeVolumes/",
    "RouteKeys/",
    "Upgrade/",
    "VolumeControl/",
];

#[derive(Debug, Clone)]
pub(super) struct AgentChannel {
    inner: Channel,
    pid: Option<i32>,
    /// Set while the agent is known to hang, so that retries do not each wait for the whole limit.
    is_silent: Arc<AtomicBool>,
}

impl AgentChannel {
    pub(super) fn new(inner: Channel, pid: Option<i32>) -> Self {
        Self { inner, pid, is_silent: Arc::default() }
    }

    fn agent_name(&self) -> String {
        format!("this node's agent{}", self.pid.map(|pid| format!(" (process {pid})")).unwrap_or_default())
    }

    async fn answers_probe(&self) -> bool {
        let mut request = Request::new(Body::empty());
        *request.uri_mut() = Uri::from_static(PROBE_PATH);
        // A failed probe counts as a response from the agent: the pending call itself reports a broken connection.
        let mut probe = pin!(self.inner.clone().oneshot(request));
        if self.is_silent.load(Ordering::Relaxed) {
            return ends_within(1, &mut probe).await;
        }
        if ends_within(AGENT_NOTICE_TICKS, &mut probe).await {
            return true;
        }
        waiting::announce(&self.agent_name());
        ends_within(AGENT_LIMIT_TICKS - AGENT_NOTICE_TICKS - PROBE_TICKS, &mut probe).await
    }

    async fn wait_until_silent(self) -> Status {
        loop {
            if !self.is_silent.load(Ordering::Relaxed) {
                sleep(PROBE_TICKS).await;
            }
            let is_unresponsive = !self.answers_probe().await;
            self.is_silent.store(is_unresponsive, Ordering::Relaxed);
            if is_unresponsive {
                let remedy = "Save the output of \"skep system dump\", and restart the agent; containers keep running";
                return no_answer(ErrorKind::Unavailable, &self.agent_name(), AGENT_LIMIT_TICKS, remedy);
            }
        }
    }

    async fn wait_until_overdue(&self, uri: Uri) -> Status {
        let method = uri.path().trim_start_matches("/skep.v1.");
        if LONG_CALLS.iter().any(|method_prefix| method.starts_with(method_prefix)) {
            return std::future::pending().await;
        }
        sleep(RESPONSE_NOTICE_TICKS).await;
        // Do not attribute the delay to the leader while the agent hangs or is starting.
        let mut local_client = super::LocalClient::new(self.inner.clone());
        let has_agent = ends_within(AGENT_NOTICE_TICKS, local_client.info(super::InfoRequest::default())).await;
        let is_for_leader = has_agent && !method.starts_with("Local/");
        let peer = if is_for_leader { "the swarm's leader".to_owned() } else { self.agent_name() };
        waiting::announce(&peer);
        sleep(RESPONSE_LIMIT_TICKS - RESPONSE_NOTICE_TICKS).await;
        no_answer(ErrorKind::Timeout, &peer, RESPONSE_LIMIT_TICKS, "Run \"skep system check\" there")
    }
}

fn no_answer(kind: ErrorKind, peer: &str, ticks: u32, remedy: &str) -> Status {
    let seconds = waiting::scaled(TICK * ticks).as_secs();
    let message = format!("{peer} has not answered for {seconds} s; a requested change may still be made. {remedy}");
    Error::new(kind, message).into()
}

async fn sleep(ticks: u32) {
    for _ in 0..ticks {
        SystemClock.sleep(waiting::scaled(TICK)).await;
    }
}

async fn ends_within(ticks: u32, work: impl Future) -> bool {
    tokio::select! {
        biased;
        _ = work => true,
        () = sleep(ticks) => false,
    }
}

impl Service<Request<Body>> for AgentChannel {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Response<Body>, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let (channel, uri) = (self.clone(), request.uri().clone());
        Box::pin(async move {
            let mut hang_detector = channel.clone().wait_until_silent().boxed().fuse();
            let response = tokio::select! {
                biased;
                response = channel.inner.clone().oneshot(request) => response?,
                status = &mut hang_detector => return Err(status.into()),
                status = channel.wait_until_overdue(uri) => return Err(status.into()),
            };
            Ok(response.map(|body| Body::new(WatchedBody { body, silence: hang_detector })))
        })
    }
}

/// Wraps the HTTP body of a gRPC response, so that reading it returns an error if the local agent stops responding.
struct WatchedBody {
    body: Body,
    silence: Fuse<BoxFuture<'static, Status>>,
}

impl hyper::body::Body for WatchedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match Pin::new(&mut self.body).poll_frame(context) {
            Poll::Pending => self.silence.poll_unpin(context).map(|status| Some(Err(status))),
            frame => frame,
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
