//! The HTTP proxy: terminates TLS, selects a route, and forwards the request to a task.
//!
//! ```text
//! server → proxy_protocol → tls → client_stream → http1, http2 → handler: request → router → middleware → forward → pool
//! ```
//!
//! **Invariant:** a configuration change swaps tables. It closes no listener and no client connection.

mod access_log;
mod body;
mod client_socket;
mod client_stream;
mod condition;
mod configuration;
mod connection;
mod exchange;
mod forward;
mod front;
mod guard;
mod handler;
mod headers;
mod http1;
mod http2;
mod incoming;
mod index;
mod interim;
mod limits;
pub mod metrics;
mod middleware;
mod outcomes;
mod path;
mod pool;
pub mod process;
mod proxy_protocol;
mod refusal;
mod request;
mod request_body;
mod route;
mod router;
mod scan;
mod scheme;
mod server;
mod state;
mod task_tls;
mod tls;
mod tunnel;
mod upstream;

pub use configuration::Update;
pub use connection::Scheme;
pub use limits::Limits;
pub use metrics::Metrics;
pub use outcomes::Outcomes;
pub use pool::SocketFactory;
pub use server::{Options, Proxy};

/// Locks a mutex. No invariant here spans a critical section, so poisoning is ignored.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
