//! Calls about HTTP routes and their certificates, through this manager's agent.

use std::collections::BTreeMap;

use futures::future::BoxFuture;
use skep_cluster_api::route_keys_client::RouteKeysClient;
use skep_cluster_api::routes_client::RoutesClient;
use skep_cluster_api::{
    AcceptRouteRequest, DeactivateAcmeAccountRequest, GetRouteCaRequest, ImportCertificateRequest,
    ImportCertificateResponse, ListRefusedPortsRequest, ListRouteKeysRequest, ListRouteKeysResponse, ListRoutesRequest,
    RetryCertificateRequest, RotateRouteCaRequest, RouteKeyRequest, RouteKeyResponse, WaitForProxiesRequest,
};
use skep_cluster_model::error::Error;

use super::volumes::calls;
use super::{Client, MESSAGE_BYTES_MAX};

calls! {
    RouteKeysClient:
    /// The hosts that have a route with TLS, or a stored certificate.
    list_route_keys(ListRouteKeysRequest) -> ListRouteKeysResponse;
    /// Makes a certificate due for renewal, or discards it if no route uses it.
    renew_route_key(RouteKeyRequest) -> RouteKeyResponse;
    /// Has the ACME server revoke a certificate.
    revoke_route_key(RouteKeyRequest) -> RouteKeyResponse;
    /// Replaces the internal CA, which makes its certificates due for renewal.
    rotate_route_ca(RotateRouteCaRequest) -> RouteKeyResponse;
    /// Deactivates the swarm's ACME account. The next order registers a new one.
    deactivate_acme_account(DeactivateAcmeAccountRequest) -> RouteKeyResponse;
    /// Stores a certificate that another ACME client has obtained, unless the swarm has a better one.
    import_certificate(ImportCertificateRequest) -> ImportCertificateResponse;
    /// Waits until the connected proxies have the stored certificates.
    wait_for_proxies(WaitForProxiesRequest) -> RouteKeyResponse;
}

impl Client {
    /// All routes, with their certificates and errors.
    ///
    /// # Errors
    /// The leader is unreachable.
    pub async fn list_routes(&self) -> Result<skep_cluster_api::ListRoutesResponse, Error> {
        let mut client = RoutesClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        Ok(client.list_routes(ListRoutesRequest {}).await?.into_inner())
    }

    /// Serves a route as the specs declare it now, without what the swarm has kept from before. Returns the warnings.
    ///
    /// # Errors
    /// As for [`Client::list_routes`], or there is no such route.
    pub async fn accept_route(&self, name: &str) -> Result<Vec<String>, Error> {
        let request = AcceptRouteRequest { name: name.to_owned() };
        let response = RoutesClient::new(self.channel.clone()).accept_route(request).await?;
        Ok(skep_cluster_model::previous_release::read_warnings(response, |it| &mut it.warnings).into_inner().warnings)
    }

    /// Connects to the route ports of converged services. Returns an error text for each service ID and port that every task refuses.
    ///
    /// # Errors
    /// The leader is unreachable.
    pub async fn refused_ports(&self, service_ids: Vec<String>) -> Result<BTreeMap<(String, u32), String>, Error> {
        let request = ListRefusedPortsRequest { service_ids };
        let response = RoutesClient::new(self.channel.clone()).list_refused_ports(request).await;
        let ports = response?.into_inner().ports;
        Ok(ports.into_iter().map(|it| ((it.service_id, it.port), it.error)).collect())
    }

    /// The root certificate of the internal CA, in PEM. The CA is created if there is none yet.
    ///
    /// # Errors
    /// As for [`Client::list_routes`].
    pub async fn route_ca(&self) -> Result<String, Error> {
        let response = RoutesClient::new(self.channel.clone()).get_route_ca(GetRouteCaRequest {}).await;
        Ok(response?.into_inner().cert_pem)
    }

    /// Ends the back-off after a failed order for this host.
    ///
    /// # Errors
    /// As for [`Client::list_routes`], or no certificate is ordered for the host.
    pub async fn retry_certificate(&self, host: &str) -> Result<(), Error> {
        let request = RetryCertificateRequest { host: host.to_owned() };
        Ok(RoutesClient::new(self.channel.clone()).retry_certificate(request).await.map(drop)?)
    }
}
