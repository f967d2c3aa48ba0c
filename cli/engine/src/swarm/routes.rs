//! The swarm's HTTP routes and their certificates: `route ls`, `route ca` and `route retry`.

mod keys;

use jiff::Timestamp;
use serde::Serialize;
use skep_cluster::api::RouteStatus;

pub use self::keys::{KeyOutcome, RenewKeys};
use crate::client::Swarm;
use crate::error::Result;
use crate::filters::Filters;
use crate::time::timestamp;

/// The result of [`Swarm::list_routes`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ListedRoutes {
    /// Sorted by host and path.
    pub routes: Vec<ListedRoute>,
    /// What affects all routes: the proxy is off, or does not run on a node.
    pub warnings: Vec<String>,
}

/// A route and its state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ListedRoute {
    /// The host and path.
    pub name: String,
    /// The host.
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
    /// What is wrong with the route or its certificate; empty if nothing is.
    pub error: String,
    /// It comes from Traefik's labels.
    pub from_labels: bool,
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
        }
    }
}

impl Swarm {
    /// Lists the routes that match the filters `error` (a boolean), `host`, `name` (a prefix), `service` and `tls`.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid filter, [`crate::ErrorKind::NotAManager`].
    pub async fn list_routes(&self, filters: &Filters) -> Result<ListedRoutes> {
        filters.reject_unknown_keys(&["error", "host", "name", "service", "tls"])?;
        filters.validate_values("tls", &["acme", "internal", "secret", "off"])?;
        let has_error = filters.flag("error")?;
        let matches = |route: &ListedRoute| {
            has_error.is_none_or(|has_error| has_error != route.error.is_empty())
                && filters.any_value_matches("host", |host| route.host.eq_ignore_ascii_case(host))
                && filters.any_value_matches("name", |name| route.name.starts_with(name))
                && filters
                    .any_value_matches("service", |service| route.service == service || route.service_id == service)
                && filters.any_value_matches("tls", |source| route.tls.starts_with(source))
        };
        let listed = self.client().list_routes().await?;
        let routes = listed.routes.into_iter().map(ListedRoute::from).filter(matches).collect();
        Ok(ListedRoutes { routes, warnings: listed.warnings })
    }

    /// The root certificate of the internal CA, in PEM.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotAManager`].
    pub async fn route_ca(&self) -> Result<String> {
        Ok(self.client().route_ca().await?)
    }

    /// Ends the back-off after a failed order of a host's certificate.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`], [`crate::ErrorKind::NotAManager`].
    pub async fn retry_certificate(&self, host: &str) -> Result<()> {
        self.client().retry_certificate(host).await?;
        Ok(())
    }
}
