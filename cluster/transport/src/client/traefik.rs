//! Calls about Traefik's imported configuration, through this manager's agent.

use futures::future::BoxFuture;
use skep_cluster_api::traefik_import_client::TraefikImportClient;
use skep_cluster_api::{GetRouteContextRequest, RouteContext, SetTraefikConfigRequest, SetTraefikConfigResponse};
use skep_cluster_model::error::Error;

use super::volumes::calls;
use super::{Client, MESSAGE_BYTES_MAX};

calls! {
    TraefikImportClient:
    /// The imported Traefik configuration, and everything else that routes depend on besides the services.
    get_route_context(GetRouteContextRequest) -> RouteContext;
    /// Replaces the imported Traefik configuration, unless a route would regress.
    set_traefik_config(SetTraefikConfigRequest) -> SetTraefikConfigResponse;
}
