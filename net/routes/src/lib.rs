//! HTTP routes: their syntax, Traefik's labels, conflicts, and the configuration that a proxy receives. Pure: no I/O and no clock.
//!
//! [`Declaration::parse`] reads one service, and [`resolve()`] links the declarations of all services into [`Route`]s.

#![cfg_attr(test, allow(clippy::unwrap_used, clippy::expect_used, clippy::panic))]

mod certificates;
mod comparison;
mod condition;
pub mod config;
mod conflicts;
mod declaration;
mod difference;
mod error;
mod front;
pub mod htpasswd;
mod link;
mod matcher;
mod memory;
mod names;
mod options;
mod overlap;
mod path;
mod previous_release;
mod protection;
mod resolve;
mod route;
mod spec;
mod traefik;
mod values;

pub use comparison::{OwnedRoute, Weakening};
pub use condition::{Condition, RequestTest, ValueMatch};
pub use declaration::{Declaration, ServiceInput};
pub use difference::{Difference, Severity};
pub use error::Error;
pub use front::FrontSettings;
pub use matcher::Precedence;
pub use memory::{Bindings, Hold, Memory};
pub use options::{
    AllowList, BUFFERED_BODY_BYTES, Compression, ErrorPages, IpStrategy, PageServer, RequestSource, TaskTls,
};
pub use path::normalize_path;
pub use protection::Protection;
pub use resolve::{Conflict, Context, PortUse, Problem, Resolved, resolve};
pub use route::*;
pub use spec::{RouteSpec, route_name};
pub use traefik::{FILE_PROVIDER, TraefikConfig};
pub use values::compile_regex;

#[cfg(test)]
mod tests;
