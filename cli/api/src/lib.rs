//! Docker's Engine API, for the docker CLI, Compose, and every other program that asks a docker daemon.
//!
//! ```text
//! connection → version → route → request → Engine → answer, shaped for that version
//! ```
//!
//! A file for each kind of object, in the order of docker's reference; what they share is in `failure`, `query`,
//! `version` and `answer`, and `transfer`, `records`, `frames` and `hijack` for what takes longer than a moment.
//!
//! Invariants:
//! - **Nothing is done here that the engine could do**: a handler reads a request, asks the engine, and writes the answer.
//! - What cannot be honoured is refused by name, never left out.
//! - Nobody who is slow, hangs up, or never ends a request costs more than bounded memory, or leaves anything.
//! - The API reaches no file that the command line would not.

#![deny(clippy::print_stdout, clippy::print_stderr, clippy::exit)]

mod containers;
mod failure;
mod frames;
#[cfg(test)]
mod fuzz_tests;
mod hijack;
mod images;
mod json_stream;
mod networks;
mod query;
mod response;
mod serve;
mod swarm;
mod system;
mod transfer;
mod version;
mod volumes;

pub use serve::{Identity, Listening, ServeError, TcpClients, Terms, TlsFiles, serve, serve_pages};

use axum::Router;
use skep_engine::Engine;
use skep_engine::images::BuildRelay;
use skep_engine::swarm::AgentProgram;
use skep_image::Environment;

/// What every request works on.
#[derive(Debug, Clone)]
pub struct Node {
    /// The use cases.
    pub engine: Engine,
    /// What is started where a request founds or joins a swarm.
    pub program: AgentProgram,
    /// How registries are asked, but for credentials: these come with each request.
    pub environment: Environment,
    /// The way to a BuildKit, if there is one.
    pub builds: BuildRelay,
}

/// Every route, without the version before it.
fn routes(node: Node) -> Router {
    Router::new()
        .merge(system::routes())
        .merge(containers::routes())
        .merge(images::routes())
        .merge(networks::routes())
        .merge(volumes::routes())
        .merge(swarm::routes())
        .fallback(failure::no_such_page)
        .method_not_allowed_fallback(failure::no_such_page)
        .with_state(node)
}
