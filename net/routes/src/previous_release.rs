//! Reads a service's routes as a leader of 0.3.0 sends them. The next release deletes this file.

use serde::Deserialize;

use crate::Route;
use crate::config::ServiceRoutes;

#[derive(Deserialize)]
pub(crate) struct ReceivedRoutes {
    service_id: String,
    service_name: String,
    routes: Vec<Route>,
    /// If this is present, `routes` lacks some options.
    full_routes: Option<Vec<Route>>,
}

impl From<ReceivedRoutes> for ServiceRoutes {
    fn from(ReceivedRoutes { service_id, service_name, routes, full_routes }: ReceivedRoutes) -> Self {
        Self { service_id, service_name, routes: full_routes.unwrap_or(routes) }
    }
}
