//! The web dashboard: a live view of the swarm, with optional actions that change it.
//!
//! ```text
//! managers ──one watch──→ hub → snapshot and deltas ──feed──→ redaction → pages
//! page → guard → status, specs, usage, events, logs, changes, a shell → managers
//! ```
//!
//! Invariants:
//! - **The managers are not queried while no page is open**, and all pages share one watch and one status request.
//! - A page decides nothing: problems, states, counts and plans are the engine's. Without a current report from the leader, a page shows nothing in green.
//! - Without `--allow-changes`, the server rejects changes and redacts every response, whatever the page shows.
//! - The page loads nothing from other origins, and other origins get nothing from it.

#![deny(clippy::print_stdout, clippy::print_stderr, clippy::exit)]

mod assets;
mod certificate;
mod changes;
mod events;
mod failure;
mod feed;
mod fields;
mod guard;
mod http_routes;
mod hub;
mod logs;
mod outcome;
mod redaction;
mod shell;
mod snapshot;
mod specs;
mod status;
mod usage;
mod volumes;

pub use certificate::{Certificate, CertificateError};
pub use guard::Token;

use std::pin::pin;
use std::sync::Arc;

use axum::Router;
use axum::middleware::{from_fn_with_state, map_response};
use axum::routing::get;
use skep_api::{Listening, ServeError, ServeOptions};
use skep_engine::Engine;
use skep_image::{PullError, PullOptions};
use tokio_util::sync::CancellationToken;

use self::guard::Guard;
use self::hub::Hub;

/// Reads the registry settings and logins, with which a change checks its images.
pub type LoadPullOptions = fn() -> Result<PullOptions, PullError>;

/// The dashboard's configuration.
#[derive(Debug)]
pub struct Dashboard {
    /// The engine of a manager node.
    pub engine: Engine,
    /// Whether dashboard users may modify the swarm and run commands in its containers (`--allow-changes`).
    pub may_change: bool,
    /// The token that clients must send; `None` if the socket itself restricts access.
    pub token: Option<Token>,
    /// Called for each change.
    pub load_pull_options: LoadPullOptions,
}

/// State shared by the request handlers.
#[derive(Clone)]
struct AppState {
    engine: Engine,
    may_change: bool,
    load_pull_options: LoadPullOptions,
    hub: Arc<Hub>,
    status: Arc<status::StatusCache>,
    stopping: CancellationToken,
}

/// Serves the dashboard until `shutdown_signal` completes.
///
/// # Errors
/// The socket cannot be opened.
pub async fn serve(
    dashboard: Dashboard,
    listen_endpoint: Listening,
    options: &ServeOptions,
    shutdown_signal: impl Future<Output = ()>,
) -> Result<(), ServeError> {
    let Dashboard { engine, may_change, token, load_pull_options } = dashboard;
    let run_root = engine.roots().run_root.clone();
    let update_hub = Arc::new(Hub::new(engine.clone(), may_change));
    let state = AppState {
        engine,
        may_change,
        load_pull_options,
        hub: Arc::clone(&update_hub),
        status: Arc::default(),
        stopping: CancellationToken::new(),
    };
    let shutdown_token = state.stopping.clone();
    // The feeds to the browsers would never end by themselves, so shutdown has to cancel them.
    let shutdown_signal = async {
        shutdown_signal.await;
        shutdown_token.cancel();
    };
    let router = routes(state).layer(from_fn_with_state(Arc::new(Guard::new(token)), guard::enforce_access_control));
    let mut server = pin!(skep_api::serve_pages(router, vec![listen_endpoint], options, &run_root, shutdown_signal));
    // Cancel safe: the loop that watches the swarm never returns, and is not needed once the server has stopped.
    tokio::select! {
        result = &mut server => result,
        () = update_hub.watch_while_pages_open() => Ok(()),
    }
}

fn routes(state: AppState) -> Router {
    let router = Router::new()
        .route("/feed", get(feed::open_feed))
        .route("/events", get(events::list_events))
        .route("/status", get(status::get_status))
        .route("/nodes/{id}/usage", get(usage::get_node_usage))
        .route("/services/{id}/usage", get(usage::get_service_usage))
        .route("/services/{id}/spec", get(specs::get_service_spec))
        .route("/stacks/{name}/releases", get(specs::list_releases))
        .route("/stacks/{name}/diff/{from}/{to}", get(specs::diff_releases))
        .route("/routes/{name}/usage", get(usage::get_route_usage))
        .route("/routes", get(http_routes::list_routes))
        .route("/volumes", get(volumes::list_volumes))
        .merge(changes::routes(state.may_change))
        .fallback(assets::serve_asset);
    if state.may_change { router } else { router.layer(map_response(redaction::redact_response)) }.with_state(state)
}
