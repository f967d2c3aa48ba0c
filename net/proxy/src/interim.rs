//! Interim (1xx) responses, on their way from a task to the client.
//!
//! **Invariant:** each request has its own queue, so a late interim response cannot reach the connection's next request.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Waker};

use http::header::{CONTENT_LENGTH, EXPECT};
use http::{HeaderMap, HeaderName, Request, Response, StatusCode, Version};

use crate::exchange::Exchange;
use crate::incoming::Incoming;
use crate::request_body::UploadHold;
use crate::{headers, lock};

/// Limits on the interim responses to one request. Interim responses have no flow control, so these limits also bound the memory used for a
/// client that does not read.
const MAX_RESPONSES: usize = 1000;
const MAX_HEADER_BYTES: usize = 64 << 10;
/// The bytes added to the size of each header, as in HTTP/2's accounting.
const HEADER_OVERHEAD: usize = 32;
/// Headers that show that the peer is a proxy, whether or not it is trusted.
static PROXY_HEADERS: [HeaderName; 3] = [headers::X_FORWARDED_FOR, headers::X_FORWARDED_PROTO, headers::X_REAL_IP];

#[derive(Default)]
struct Queue {
    responses: VecDeque<Response<()>>,
    total_responses: usize,
    total_bytes: usize,
    waker: Option<Waker>,
}

impl Queue {
    fn push(&mut self, status: StatusCode, headers: HeaderMap) {
        let mut response = Response::new(());
        (*response.status_mut(), *response.headers_mut()) = (status, headers);
        self.responses.push_back(response);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// The receiving end of a request's queue of interim (1xx) responses, which the client connection reads.
pub(crate) struct InterimReceiver(Arc<Mutex<Queue>>);

impl InterimReceiver {
    /// Creates the queue and attaches its sending end to the request, unless the request uses HTTP/1.0, which has no interim responses.
    pub(crate) fn attach(request: &mut Request<Incoming>) -> Self {
        let interim_queue = Arc::default();
        if request.version() != Version::HTTP_10 {
            let sender = InterimSender(Arc::downgrade(&interim_queue));
            // If there are several `Expect` headers, the last one decides, as it does in hyper.
            let expect_header = request.headers().get_all(EXPECT).iter().next_back();
            if expect_header.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"))
                && !request.body().has_no_more_data()
            {
                request.body_mut().expectation = Some(sender.clone());
            }
            // Do not relay interim responses to an HTTP/1.1 proxy: nginx before 1.29 mistakes a 102 or 103 for the final response, and the
            // final response for its body.
            let is_proxied = || PROXY_HEADERS.iter().any(|name| request.headers().contains_key(name));
            if request.version() == Version::HTTP_2 || !is_proxied() {
                request.extensions_mut().insert(sender);
            }
        }
        Self(interim_queue)
    }

    /// Takes the queued interim responses. `context` is woken when another is queued.
    pub(crate) fn take(&self, context: &Context<'_>) -> VecDeque<Response<()>> {
        let mut interim_queue = lock(&self.0);
        interim_queue.waker = Some(context.waker().clone());
        std::mem::take(&mut interim_queue.responses)
    }
}

/// Queues interim responses for a client, and is stored as an extension of its request. It does nothing after the final response.
#[derive(Clone)]
pub(crate) struct InterimSender(Weak<Mutex<Queue>>);

impl InterimSender {
    pub(crate) fn send_continue(self) {
        if let Some(queue) = self.0.upgrade() {
            lock(&queue).push(StatusCode::CONTINUE, HeaderMap::new());
        }
    }

    fn send(&self, status: StatusCode, headers: &HeaderMap) {
        let Some(queue) = self.0.upgrade() else { return };
        let mut queue = lock(&queue);
        let header_sizes = headers.iter().map(|(name, value)| name.as_str().len() + value.len() + HEADER_OVERHEAD);
        let total_bytes = queue.total_bytes + header_sizes.sum::<usize>();
        if queue.total_responses < MAX_RESPONSES && total_bytes <= MAX_HEADER_BYTES {
            queue.total_responses += 1;
            queue.total_bytes = total_bytes;
            let mut headers = headers.clone();
            headers::remove_hop_by_hop(&mut headers);
            headers.remove(CONTENT_LENGTH);
            queue.push(status, headers);
        }
    }
}

/// Receives a task's interim responses.
#[derive(Clone)]
pub(crate) struct InterimRelay {
    pub exchange: Weak<Exchange>,
    /// Forwards 1xx responses to the client. `None` if the client should not receive them, or if the proxy itself sent the request, as for
    /// forward authentication.
    pub client: Option<InterimSender>,
    pub upload_hold: Option<UploadHold>,
}

impl InterimRelay {
    pub(crate) fn receive(&self, status: StatusCode, headers: &HeaderMap) {
        if let Some(http_exchange) = self.exchange.upgrade() {
            http_exchange.record_transfer(0, 0);
        }
        match (status, &self.upload_hold, &self.client) {
            // The proxy sends the client its own `100 Continue` when it reads the request body, so the task's is not forwarded.
            (StatusCode::CONTINUE, Some(upload_hold), _) => upload_hold.start.cancel(),
            (StatusCode::CONTINUE | StatusCode::SWITCHING_PROTOCOLS, ..) | (.., None) => {}
            (.., Some(client)) => client.send(status, headers),
        }
    }
}
