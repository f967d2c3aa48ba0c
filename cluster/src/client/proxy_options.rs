//! Calls about the proxy's options, through this manager's agent.

use futures::future::BoxFuture;

use super::volumes::{calls, unwrap_response};
use super::{Client, MESSAGE_BYTES_MAX};
use crate::api::{GetProxyOptionsRequest, ProxyOptions, UpdateClusterResponse, UpdateProxyOptionsRequest};
use crate::error::Error;
use crate::proto::SetEncryptionRequest;
use crate::proto::route_settings_client::RouteSettingsClient;

calls! {
    RouteSettingsClient:
    /// The proxy options for front proxies, DNS-01 and external account binding.
    get_proxy_options(GetProxyOptionsRequest) -> ProxyOptions;
    /// Changes the proxy options and the swarm's other settings in one transaction.
    update_proxy_options(UpdateProxyOptionsRequest) -> UpdateClusterResponse;
}

impl Client {
    /// Turns the encryption of the ingress network, and of overlays that are created later, on or off.
    ///
    /// # Errors
    /// The leader is unreachable, or refuses. The kind is `NotSupported` if its release has no such call.
    pub async fn set_encryption(&self, is_on: bool) -> Result<(), Error> {
        let response =
            RouteSettingsClient::new(self.channel.clone()).set_encryption(SetEncryptionRequest { is_on }).await;
        unwrap_response(response, "a manager").map(drop)
    }
}
