//! The web dashboard: a live view of the swarm, with optional actions that change it.
//!
//! ```text
//! managers ──one watch──→ hub → picture: what differs ──server-sent events──→ pages
//! page → guard: who, from where → changes, a shell, logs → managers
//! ```
//!
//! Invariants:
//! - **The managers are not queried while no page is open**, and all pages share one watch: a page costs only the
//!   changes sent to it.
//! - Without `--allow-changes`, the server rejects changes, whatever the page shows.
//! - The page loads nothing from other origins, and other origins get nothing from it.

#![deny(clippy::print_stdout, clippy::print_stderr, clippy::exit)]

mod assets;
mod certificate;
mod changes;
mod failure;
mod guard;
mod http_routes;
mod hub;
mod logs;
mod shell;
mod snapshot;
mod volumes;

pub use certificate::{Certificate, CertificateError};
pub use guard::Token;

use std::pin::pin;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderValue, header};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{BoxError, Router};
use futures::{Stream, StreamExt};
use serde::Serialize;
use skep_api::{Listening, ServeError, ServeOptions};
use skep_engine::Engine;
use tokio_util::sync::CancellationToken;

use self::guard::Guard;
use self::hub::Hub;

/// The dashboard's configuration.
#[derive(Debug)]
pub struct Dashboard {
    /// The engine of a manager node.
    pub engine: Engine,
    /// Pages may change the swarm, and run programs in its containers.
    pub may_change: bool,
    /// The token that clients must send; `None` if the socket itself restricts access.
    pub token: Option<Token>,
}

/// State shared by the request handlers.
#[derive(Clone)]
struct AppState {
    engine: Engine,
    hub: Arc<Hub>,
    stopping: CancellationToken,
}

/// Serves pages until `stop`.
///
/// # Errors
/// The socket cannot be opened.
pub async fn serve(
    dashboard: Dashboard,
    listening: Listening,
    terms: &ServeOptions,
    stop: impl Future<Output = ()>,
) -> Result<(), ServeError> {
    let Dashboard { engine, may_change, token } = dashboard;
    let run_root = engine.roots().run_root.clone();
    let hub = Arc::new(Hub::new(engine.clone(), may_change));
    let served = AppState { engine, hub: Arc::clone(&hub), stopping: CancellationToken::new() };
    let stopping = served.stopping.clone();
    // The pages' streams would never end by themselves.
    let stop = async {
        stop.await;
        stopping.cancel();
    };
    let router = routes(served, may_change)
        .layer(from_fn_with_state(Arc::new(Guard::new(token)), guard::enforce_access_control));
    let mut serving = pin!(skep_api::serve_pages(router, vec![listening], terms, &run_root, stop));
    // Cancel safe: the hub never returns, and is not needed once the server has stopped.
    tokio::select! {
        served = &mut serving => served,
        () = hub.watch_while_pages_open() => Ok(()),
    }
}

fn routes(served: AppState, may_change: bool) -> Router {
    Router::new()
        .route("/feed", get(stream_swarm_updates))
        .route("/logs/{id}", get(logs::stream_service_or_task_logs))
        .route("/routes", get(http_routes::list_routes))
        .route("/volumes", get(volumes::list_volumes))
        .merge(changes::routes(may_change))
        .fallback(assets::serve_asset)
        .with_state(served)
}

/// `GET /feed`: a snapshot of the swarm, then its changes.
async fn stream_swarm_updates(State(served): State<AppState>) -> Response {
    sse_response(served.hub.subscribe_to_updates(), served.stopping)
}

/// A server-sent events response.
fn sse_response<S, E>(news: S, stopping: CancellationToken) -> Response
where
    S: Stream<Item = Result<Bytes, E>> + Send + 'static,
    E: Into<BoxError> + 'static,
{
    let news = news.take_until(stopping.cancelled_owned());
    ([(header::CONTENT_TYPE, HeaderValue::from_static("text/event-stream"))], Body::from_stream(news)).into_response()
}

/// Encodes one server-sent event.
fn encode_sse_event(name: &str, said: &impl Serialize) -> Bytes {
    // JSON has no line breaks of its own.
    let said = serde_json::to_string(said).unwrap_or_default();
    format!("event: {name}\ndata: {said}\n\n").into()
}
