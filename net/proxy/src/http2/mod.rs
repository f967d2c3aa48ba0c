//! HTTP/2 with clients and tasks. It uses h2 directly: hyper passes on no interim responses, and does not return a refused request.

pub(crate) mod client;
mod receive;
mod send;
pub(crate) mod server;
pub(crate) use receive::BodyReceiver;
