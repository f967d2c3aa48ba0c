//! Calls about Traefik's imported configuration, through this manager's agent.

use futures::future::BoxFuture;

use super::volumes::calls;
use super::{Client, MESSAGE_BYTES_MAX};
use crate::api::traefik_import_client::TraefikImportClient;
use crate::api::{GetRouteContextRequest, RouteContext, SetTraefikConfigRequest, SetTraefikConfigResponse};
use crate::error::Error;

calls! {
    TraefikImportClient:
    /// The imported Traefik configuration, and everything else that routes depend on besides the services.
    get_route_context(GetRouteContextRequest) -> RouteContext;
    /// Replaces the imported Traefik configuration, unless a route would regress.
    set_traefik_config(SetTraefikConfigRequest) -> SetTraefikConfigResponse;
}
