//! HTTP routes: their syntax, Traefik's labels, conflicts, and the configuration that a proxy receives. Pure: no I/O and no clock.
//!
//! [`Declaration::parse`] reads one service, and [`resolve()`] links the declarations of all services into [`Route`]s.

#![cfg_attr(test, allow(clippy::unwrap_used, clippy::expect_used, clippy::panic))]

pub mod config;
mod conflicts;
mod declaration;
mod error;
pub mod htpasswd;
mod link;
mod matcher;
mod path;
mod protection;
mod resolve;
mod route;
mod spec;
mod traefik;
mod values;

pub use declaration::{Declaration, ServiceInput};
pub use error::Error;
pub use matcher::Precedence;
pub use path::normalize_path;
pub use protection::Protection;
pub use resolve::{Conflict, PortUse, Problem, Resolved, resolve};
pub use route::*;
pub use spec::{RouteSpec, route_name};
pub use values::compile_regex;

#[cfg(test)]
mod tests;
