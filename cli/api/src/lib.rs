//! The Docker Engine API server, for the docker CLI, Compose and any other Docker client.
//!
//! ```text
//! connection → version → route → request → Engine → answer, shaped for that version
//! ```
//!
//! There is one module per object type, in the order of Docker's API reference. Shared code is in `failure`, `query`, `version` and
//! `response`; streaming is in `transfer`, `json_stream`, `frames` and `hijack`.
//!
//! Invariants:
//! - **Handlers contain no logic that belongs in the engine**: a handler parses a request, calls the engine, and writes the response.
//! - An unsupported option is rejected by name, never ignored.
//! - A client that is slow, disconnects or never finishes a request uses bounded memory and leaks nothing.
//! - The API gives access only to files that the command line can also access.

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

use axum::Router;
use skep_engine::Engine;
use skep_engine::host::images::BuildRelay;
use skep_engine::swarm::AgentProgram;
use skep_image::Environment;

pub use serve::{Identity, Listening, ServeError, ServeOptions, TcpClients, TlsFiles, serve, serve_pages};

/// State shared by all request handlers.
#[derive(Debug, Clone)]
pub struct Node {
    /// The engine that performs the operations.
    pub engine: Engine,
    /// The agent binary to start when a request creates or joins a swarm.
    pub program: AgentProgram,
    /// Registry settings, except credentials, which come with each request.
    pub environment: Environment,
    /// The relay to BuildKit, if one is available.
    pub builds: BuildRelay,
}

/// All routes, without the version prefix.
fn build_api_router(node: Node) -> Router {
    Router::new()
        .merge(system::routes())
        .merge(containers::routes())
        .merge(images::routes())
        .merge(networks::routes())
        .merge(volumes::routes())
        .merge(swarm::routes())
        .fallback(failure::page_not_found)
        .method_not_allowed_fallback(failure::page_not_found)
        .with_state(node)
}
