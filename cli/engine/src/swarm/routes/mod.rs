//! The swarm's HTTP routes and their certificates: `route ls`, `route ca` and `route retry`.

mod import_certificates;
mod keys;
pub mod traefik;

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;
use serde::Serialize;
use skep_cluster_api::{GetStatusRequest, RouteStatus};
use skep_cluster_model::problem_kind::Kind;

pub use self::import_certificates::{ACME_JSON_BYTES_MAX, CertificateOutcome};
pub use self::keys::{KeyOutcome, RenewKeys};
use crate::client::Swarm;
use crate::error::Result;
use crate::filters::Filters;
use crate::time::timestamp;

/// How long a route listing waits for the probes of the routes' ports.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The result of [`Swarm::list_routes`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ListedRoutes {
    /// The routes, sorted by host and path.
    pub routes: Vec<ListedRoute>,
    /// Problems that affect all routes: the proxy is disabled, or is not running on a node.
    pub warnings: Vec<String>,
}

/// A route and its state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ListedRoute {
    /// The route's name, which consists of the host name and URL path that it matches.
    pub name: String,
    /// The host name that the route matches.
    pub host: String,
    /// The service's ID.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// The service's name.
    pub service: String,
    /// The container's port; `None` for a redirect.
    pub port: Option<u32>,
    /// How many tasks take requests.
    pub tasks: u32,
    /// `acme`, `internal`, `secret:NAME` or `off`.
    #[serde(rename = "TLS")]
    pub tls: String,
    /// When the certificate expires, if there is one.
    pub expires_at: Option<Timestamp>,
    /// The error of the route or its certificate; empty if there is none.
    pub error: String,
    /// Whether the route comes from Traefik labels.
    pub from_labels: bool,
    /// Its passwords, forward authentications and allow lists, or `none`. Empty if they are unknown.
    pub protection: String,
}

impl From<RouteStatus> for ListedRoute {
    fn from(status: RouteStatus) -> Self {
        Self {
            name: status.name,
            host: status.host,
            service_id: status.service_id,
            service: status.service_name,
            port: (status.port != 0).then_some(status.port),
            tasks: status.tasks,
            tls: status.tls,
            expires_at: timestamp(status.expires_at_ns),
            error: status.error,
            from_labels: status.from_labels,
            protection: status.protection,
        }
    }
}

impl Swarm {
    /// Lists the routes that match the filters `error` (a boolean), `host`, `name` (a prefix), `service` and `tls`. With `should_probe`, it
    /// also connects to the tasks of converged services. If all tasks refuse connections on a port, that is the error of the routes to it.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid filter, [`crate::ErrorKind::NotAManager`].
    pub async fn list_routes(&self, filters: &Filters, should_probe: bool) -> Result<ListedRoutes> {
        filters.reject_unknown_keys(&["error", "host", "name", "service", "tls"])?;
        filters.validate_values("tls", &["acme", "internal", "secret", "off"])?;
        let has_error = filters.flag("error")?;
        let matches_filters = |route: &ListedRoute| {
            filters.any_value_matches("host", |host| route.host.eq_ignore_ascii_case(host))
                && filters.any_value_matches("name", |name| route.name.starts_with(name))
                && filters
                    .any_value_matches("service", |service| route.service == service || route.service_id == service)
                && filters.any_value_matches("tls", |tls_source| route.tls.starts_with(tls_source))
        };
        let route_list = self.client().list_routes().await?;
        let routes = route_list.routes.into_iter().map(ListedRoute::from);
        let mut route_list =
            ListedRoutes { routes: routes.filter(matches_filters).collect(), warnings: route_list.warnings };
        if should_probe && let Err(reason) = self.mark_refused_routes(&mut route_list.routes).await {
            route_list.warnings.push(format!("cannot check the ports of the routes: {reason}"));
        }
        if should_probe && let Err(reason) = self.mark_failing_routes(&mut route_list.routes).await {
            route_list.warnings.push(format!("cannot check the requests of the routes: {reason}"));
        }
        route_list.routes.retain(|it| has_error.is_none_or(|has_error| has_error != it.error.is_empty()));
        Ok(route_list)
    }

    /// Adds what `status` knows, such as failed requests.
    async fn mark_failing_routes(&self, routes: &mut [ListedRoute]) -> std::result::Result<(), String> {
        let status = self.client().get_status(GetStatusRequest::default()).await.map_err(|error| error.to_string())?;
        let problems = Vec::from_iter(status.problems.iter().filter(|problem| problem.kind == Kind::Route.name()));
        for route in routes.iter_mut().filter(|route| route.error.is_empty()) {
            let problem = problems.iter().find(|it| it.object == route.name && it.service_id == route.service_id);
            route.error.extend(problem.map(|it| it.cause.as_str()));
        }
        Ok(())
    }

    async fn mark_refused_routes(&self, routes: &mut [ListedRoute]) -> std::result::Result<(), String> {
        let served_routes = routes.iter().filter(|route| route.tasks > 0 && route.error.is_empty());
        let ids = Vec::from_iter(served_routes.map(|route| route.service_id.clone()).collect::<BTreeSet<_>>());
        if ids.is_empty() {
            return Ok(());
        }
        let refused_ports = match tokio::time::timeout(PROBE_TIMEOUT, self.client().refused_ports(ids)).await {
            Ok(result) => result.map_err(|error| error.to_string())?,
            Err(_) => return Err("their tasks did not answer in time".into()),
        };
        for route in routes.iter_mut().filter(|route| route.error.is_empty()) {
            route.error.extend(refused_ports.get(&(route.service_id.clone(), route.port.unwrap_or(0))).cloned());
        }
        Ok(())
    }

    /// Serves a route as the specs declare it now. Drops its kept protection or, if it has none, the meanings of its short names.
    /// Returns the leader's warnings.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if there is no such route, [`crate::ErrorKind::NotAManager`].
    pub async fn accept_route(&self, name: &str) -> Result<Vec<String>> {
        Ok(self.client().accept_route(name).await?)
    }

    /// The root certificate of the internal CA, in PEM.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotAManager`] if this node is not a manager.
    pub async fn route_ca(&self) -> Result<String> {
        Ok(self.client().route_ca().await?)
    }

    /// Ends the back-off after a failed order of a host's certificate.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if no route with `tls=acme` or `tls=internal` has this host, [`crate::ErrorKind::NotAManager`] if
    /// this node is not a manager.
    pub async fn retry_certificate(&self, host: &str) -> Result<()> {
        self.client().retry_certificate(host).await?;
        Ok(())
    }
}
