//! Methods of the HTTP proxy's settings.

use std::net::IpAddr;

use ipnet::IpNet;
use skep_routes::PortUse;
use skep_routes::config::Settings;

use crate::{ProxySpec, RoutePort};

impl ProxySpec {
    /// The HTTP port and the HTTPS port.
    pub fn ports(&self) -> [u32; 2] {
        [(self.http_port, 80), (self.https_port, 443)].map(|(port, default)| if port == 0 { default } else { port })
    }

    /// The settings that the proxies receive.
    ///
    /// # Errors
    /// A port or a network is invalid.
    pub fn settings(&self) -> Result<Settings, String> {
        let [http_port, https_port] = self
            .ports()
            .map(|port| u16::try_from(port).map_err(|_| format!("invalid proxy port {port}: ports are 1 to 65535")));
        let network = |text: &String| {
            text.parse::<IpNet>()
                .or_else(|_| text.parse::<IpAddr>().map(IpNet::from))
                .map_err(|_| format!("invalid --proxy-protocol-from {text:?}: give a network such as 10.0.0.0/8"))
        };
        Ok(Settings {
            http_port: http_port?,
            https_port: https_port?,
            proxy_protocol_from: self.proxy_protocol_from.iter().map(network).collect::<Result<_, _>>()?,
            access_log: !self.no_access_log,
        })
    }
}

impl From<PortUse> for RoutePort {
    fn from(usage: PortUse) -> Self {
        Self { port: usage.port.into(), route: usage.route, is_public: usage.public }
    }
}
