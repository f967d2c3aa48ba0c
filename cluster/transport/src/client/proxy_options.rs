//! Calls about the proxy's options, through this manager's agent.

use futures::future::BoxFuture;

use super::volumes::calls;
use super::{Client, MESSAGE_BYTES_MAX};
use crate::api::SetEncryptionRequest;
use crate::api::route_settings_client::RouteSettingsClient;
use crate::api::{GetProxyOptionsRequest, ProxyOptions, UpdateClusterResponse, UpdateProxyOptionsRequest};
use crate::error::Error;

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
