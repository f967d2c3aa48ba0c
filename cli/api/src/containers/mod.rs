//! Routes for `/containers` and `/exec`.
//!
//! A Docker client calls `attach` and `wait` before it starts a container. Both respond at once and apply to the
//! container's next run, regardless of which client starts it.

mod api_versions;
mod attach;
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
        .route("/containers/json", get(inspect::list_containers))
        .route("/containers/create", post(create::create_container))
        .route("/containers/prune", post(create::prune_containers))
        .route("/containers/{id}", delete(create::remove_container))
        .route("/containers/{id}/{alias}", delete(create::remove_link))
        .route("/containers/{id}/{alias}/json", get(inspect::inspect_link))
        .route("/containers/{id}/update", post(create::update_container))
        .route("/containers/{id}/rename", post(create::rename_container))
        .route("/containers/{id}/json", get(inspect::inspect_container))
        .route("/containers/{id}/top", get(inspect::list_container_processes))
        .route("/containers/{id}/logs", get(logs::stream_container_logs))
        .route("/containers/{id}/stats", get(stats::stream_container_stats))
        .route("/containers/{id}/changes", get(files::list_filesystem_changes))
        .route("/containers/{id}/export", get(files::export_container))
        .route(
            "/containers/{id}/archive",
            get(files::get_archive).head(files::stat_container_path).put(files::put_archive),
        )
        .route("/containers/{id}/start", post(lifecycle::start_container))
        .route("/containers/{id}/stop", post(lifecycle::stop_container))
        .route("/containers/{id}/restart", post(lifecycle::restart_container))
        .route("/containers/{id}/kill", post(lifecycle::kill_container))
        .route("/containers/{id}/pause", post(lifecycle::pause_container))
        .route("/containers/{id}/unpause", post(lifecycle::unpause_container))
        .route("/containers/{id}/resize", post(lifecycle::resize_container_terminal))
        .route("/containers/{id}/wait", post(lifecycle::wait_for_container))
        .route("/containers/{id}/attach", post(attach::attach_to_container))
        .route("/containers/{id}/attach/ws", get(attach::attach_websocket))
        .route("/containers/{id}/exec", post(exec::create_exec))
        .route("/exec/{id}/start", post(exec::start_exec))
        .route("/exec/{id}/resize", post(exec::resize_exec_terminal))
        .route("/exec/{id}/json", get(exec::inspect_exec))
        .layer(Extension(Execs::default()))
}

/// Parses a numeric query parameter. An empty string is `None`.
fn parse_number_param<T: FromStr>(name: &str, text: &str) -> Result<Option<T>> {
    match text {
        "" => Ok(None),
        text => text.parse().map(Some).map_err(|_| Failure::bad_request(format!("invalid {name}: {text:?}"))),
    }
}
