//! The shared harness of the end-to-end tests, the demo and the benchmark: a lab of nodes on one host.
//!
//! Nothing here links against the product: it drives the `skep` binary as a person at a shell would, and looks at
//! the results with Debian's own tools. A [`Lab`] is a switch, a registry and any number of nodes, each node a pair
//! of network and UTS namespaces with directories and cgroups of its own.
//!
//! **Invariant:** everything that a lab created is removed when it is dropped, when the process is interrupted, or (after `kill -9`) when
//! the next lab starts.
#![allow(clippy::panic, reason = "an expectation that does not hold is a failed test, and says so where it was made")]

pub mod api;
pub mod dashboard;
pub mod database;
pub mod dns;
pub mod dockerd;
pub mod golden;
pub mod host;
pub mod http;
pub mod images;
pub mod knot;
pub mod lab;
pub mod leaks;
pub mod manual;
pub mod namespace;
pub mod pebble;
pub mod program;
pub mod pty;
pub mod random;
pub mod receiver;
pub mod registry;
pub mod releases;
pub mod rogue;
pub mod s3;
pub mod server;
pub mod signing;
pub mod skep;
pub mod ssh;
pub mod swarm;
pub mod sweep;
pub mod test_ca;
pub mod volumes;
pub mod wait;

pub use lab::{Lab, Node};
pub use program::Finished;
pub use wait::{paced, slow, wait_until};
