//! The proxy's HTTP behaviour, with real sockets on loopback.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
#![allow(clippy::disallowed_methods, reason = "spawned tasks end with the test's runtime")]

mod fixture;
mod forwarding;
mod limits;
mod middlewares;
mod protection;
mod requests;
mod tls;
