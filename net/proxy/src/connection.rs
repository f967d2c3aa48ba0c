//! What the requests of one client connection share: its addresses and its deadline.

use std::net::IpAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::HeaderValue;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tokio::time::Instant;

use crate::lock;
use crate::state::State;

/// Added to a request's own deadline, so that its 504 is sent before the connection is closed.
const RESPONSE_GRACE: Duration = Duration::from_secs(2);

/// The protocol of a listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Scheme {
    /// Plain HTTP, without TLS.
    Http,
    /// HTTP over TLS.
    Https,
}

impl Scheme {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
        }
    }
}

pub(crate) struct Connection {
    pub state: Arc<State>,
    /// The scheme of the listener that accepted the connection. A request's own scheme and client may differ from the connection's; see
    /// [`Origin`](crate::front::Origin).
    pub scheme: Scheme,
    pub client: IpAddr,
    /// `client` as a header value.
    pub client_header: HeaderValue,
    /// A request had both `Content-Length` and `Transfer-Encoding`.
    pub has_ambiguous_request: AtomicBool,
    /// Whether the connection was upgraded and no longer carries HTTP.
    pub is_upgraded: AtomicBool,
    /// Makes an HTTP/2 connection send GOAWAY.
    pub shut_down: Notify,
    activity: Mutex<Activity>,
    _permit: OwnedSemaphorePermit,
}

struct Activity {
    requests: usize,
    deadline: Instant,
}

impl Connection {
    pub(crate) fn new(
        proxy_state: Arc<State>,
        scheme: Scheme,
        client: IpAddr,
        deadline: Instant,
        permit: OwnedSemaphorePermit,
    ) -> Option<Self> {
        Some(Self {
            state: proxy_state,
            scheme,
            client,
            client_header: client.to_string().try_into().ok()?,
            has_ambiguous_request: false.into(),
            is_upgraded: false.into(),
            shut_down: Notify::new(),
            activity: Mutex::new(Activity { requests: 0, deadline }),
            _permit: permit,
        })
    }

    /// When the connection is closed, unless something is transferred first.
    pub(crate) fn deadline(&self) -> Instant {
        lock(&self.activity).deadline
    }

    /// Keeps the connection open until a request's deadline.
    pub(crate) fn extend_deadline(&self, deadline: Instant) {
        let mut connection_activity = lock(&self.activity);
        connection_activity.deadline = connection_activity.deadline.max(deadline + RESPONSE_GRACE);
    }

    pub(crate) fn begin_request(&self, deadline: Instant) {
        lock(&self.activity).requests += 1;
        self.extend_deadline(deadline);
    }

    pub(crate) fn end_request(&self, now: Instant, is_via_front_proxy: bool) {
        let mut connection_activity = lock(&self.activity);
        connection_activity.requests -= 1;
        if connection_activity.requests == 0 {
            let limits = &self.state.limits;
            connection_activity.deadline =
                now + if is_via_front_proxy { limits.front_keep_alive } else { limits.keep_alive };
        }
    }
}
