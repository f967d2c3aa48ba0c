//! Runs skep's swarm commands on a manager over SSH.
//!
//! The client sends its command line to `skep remote` on the manager, which runs the ordinary command. That command requests
//! files, variables and images from the client, over further streams of the same connection. This crate needs neither root nor Linux.

mod command_line;
mod credentials;
pub mod destination;
pub mod images;
mod local;
pub mod message;
mod mux;
mod permissions;
mod session;
mod signals;
mod ssh;
mod terminal;

use std::io::Write;

pub use command_line::{HOST_VARIABLE, Invocation};
pub use mux::{Connection, Stream, copy, relay};
pub use session::run;

/// The version of skep.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

fn warn(message: &str) {
    writeln!(std::io::stderr(), "WARNING: {message}").ok();
}
