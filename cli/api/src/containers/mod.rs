//! Routes for `/containers` and `/exec`.
//!
//! A Docker client calls `attach` and `wait` before it starts a container. Both respond at once and apply to the
//! container's next run, regardless of which client starts it.

mod attach;
mod compat;
mod create;
mod exec;
mod execs;
mod files;
mod inspect;
mod lifecycle;
mod logs;
mod session;
mod stats;

use std::str::FromStr;

use axum::routing::{delete, get, post};
use axum::{Extension, Router};

use self::execs::Execs;
use crate::Node;
use crate::failure::{Failure, Result};

pub(crate) fn routes() -> Router<Node> {
    Router::new()
        .route("/containers/json", get(inspect::list))
        .route("/containers/create", post(create::create))
        .route("/containers/prune", post(create::prune))
        .route("/containers/{id}", delete(create::remove))
        .route("/containers/{id}/{alias}", delete(create::remove_link))
        .route("/containers/{id}/{alias}/json", get(inspect::inspect_link))
        .route("/containers/{id}/update", post(create::update))
        .route("/containers/{id}/rename", post(create::rename))
        .route("/containers/{id}/json", get(inspect::inspect))
        .route("/containers/{id}/top", get(inspect::top))
        .route("/containers/{id}/logs", get(logs::logs))
        .route("/containers/{id}/stats", get(stats::stats))
        .route("/containers/{id}/changes", get(files::changes))
        .route("/containers/{id}/export", get(files::export))
        .route("/containers/{id}/archive", get(files::get_archive).head(files::stat).put(files::put_archive))
        .route("/containers/{id}/start", post(lifecycle::start))
        .route("/containers/{id}/stop", post(lifecycle::stop))
        .route("/containers/{id}/restart", post(lifecycle::restart))
        .route("/containers/{id}/kill", post(lifecycle::kill))
        .route("/containers/{id}/pause", post(lifecycle::pause))
        .route("/containers/{id}/unpause", post(lifecycle::unpause))
        .route("/containers/{id}/resize", post(lifecycle::resize))
        .route("/containers/{id}/wait", post(lifecycle::wait))
        .route("/containers/{id}/attach", post(attach::attach))
        .route("/containers/{id}/attach/ws", get(attach::attach_websocket))
        .route("/containers/{id}/exec", post(exec::create))
        .route("/exec/{id}/start", post(exec::start))
        .route("/exec/{id}/resize", post(exec::resize))
        .route("/exec/{id}/json", get(exec::inspect))
        .layer(Extension(Execs::default()))
}

/// Parses a numeric query parameter. An empty string is `None`.
fn parse_number_param<T: FromStr>(name: &str, text: &str) -> Result<Option<T>> {
    match text {
        "" => Ok(None),
        text => text.parse().map(Some).map_err(|_| Failure::bad_request(format!("invalid {name}: {text:?}"))),
    }
}
