//! Utilities shared by all of skep's crates.
//!
//! Used by all crates, and depends on none of them. It has no container, network or swarm logic, only files, names, the system's text
//! formats, and Docker's validation rules and messages. The modules that only a node needs are compiled for Linux alone, because the client
//! also runs on macOS.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests are programs"))]

mod architecture;
pub mod archive;
#[cfg(target_os = "linux")]
pub mod attributes;
#[cfg(target_os = "linux")]
pub mod blocking;
pub mod compression;
#[cfg(target_os = "linux")]
pub mod confined;
#[cfg(target_os = "linux")]
pub mod daemon_json;
#[cfg(target_os = "linux")]
pub mod dbus;
pub mod duration;
pub mod error;
#[cfg(target_os = "linux")]
pub mod files;
pub mod health;
pub mod human;
#[cfg(target_os = "linux")]
pub mod id_map;
pub mod input;
pub mod keyed_map;
pub mod limits;
pub mod mount_point;
pub mod names;
#[cfg(target_os = "linux")]
pub mod overlay;
pub mod parallel;
pub mod port;
#[cfg(target_os = "linux")]
pub mod procfs;
pub mod release;
#[cfg(target_os = "linux")]
pub mod resolv_conf;
pub mod shell_words;
pub mod signal;
#[cfg(target_os = "linux")]
pub mod sockets;
pub mod subprocess;
pub mod suggest;
pub mod template;
#[cfg(target_os = "linux")]
pub mod tls;
pub mod waiting;

pub use architecture::{host_architecture, to_go_architecture};
pub use error::ErrorKind;
pub use health::HealthCheck;
pub use port::PortProtocol;
