//! Calls about the proxy's options, through this manager's agent.

use futures::future::BoxFuture;
use skep_cluster_api::route_settings_client::RouteSettingsClient;
use skep_cluster_api::{
    GetProxyOptionsRequest, ProxyOptions, SetEncryptionRequest, UpdateClusterResponse, UpdateProxyOptionsRequest,
};
use skep_cluster_model::error::Error;

use super::volumes::calls;
use super::{Client, MESSAGE_BYTES_MAX};

calls! {
    RouteSettingsClient:
    /// The proxy options for front proxies, DNS-01 and external account binding.
    get_proxy_options(GetProxyOptionsRequest) -> ProxyOptions;
    /// Changes the proxy options and the swarm's other settings in one transaction.
    update_proxy_options(UpdateProxyOptionsRequest) -> UpdateClusterResponse with warnings;
}

impl Client {
    /// Turns the encryption of the ingress network, and of overlays that are created later, on or off.
    ///
    /// # Errors
    /// The leader is unreachable, or refuses.
    pub async fn set_encryption(&self, is_on: bool) -> Result<(), Error> {
        let response =
            RouteSettingsClient::new(self.channel.clone()).set_encryption(SetEncryptionRequest { is_on }).await;
        Ok(response.map(drop)?)
    }
}
