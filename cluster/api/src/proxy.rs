//! Methods of the HTTP proxy's settings.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use skep_routes::config::Settings;
use skep_routes::{FrontSettings, PortUse};

use crate::{DnsSolver, ProxyOptions, ProxyOptionsChange, ProxySpec, RoutePort};

const DNS_SOLVERS_MAX: usize = 100;

impl ProxySpec {
    /// The HTTP port and the HTTPS port.
    pub fn ports(&self) -> [u32; 2] {
        [(self.http_port, 80), (self.https_port, 443)]
            .map(|(port, default_port)| if port == 0 { default_port } else { port })
    }

    /// The settings that the proxies receive.
    ///
    /// # Errors
    /// A port or a network is invalid.
    pub fn settings(&self) -> Result<Settings, String> {
        let [http_port, https_port] = self
            .ports()
            .map(|port| u16::try_from(port).map_err(|_| format!("invalid proxy port {port}: ports are 1 to 65535")));
        let parse_network = |text: &String| {
            text.parse::<IpNet>()
                .or_else(|_| text.parse::<IpAddr>().map(IpNet::from))
                .map_err(|_| format!("invalid --proxy-protocol-from {text:?}: give a network such as 10.0.0.0/8"))
        };
        Ok(Settings {
            http_port: http_port?,
            https_port: https_port?,
            proxy_protocol_from: self.proxy_protocol_from.iter().map(parse_network).collect::<Result<_, _>>()?,
            access_log: !self.no_access_log,
            is_acme_on: Some(!self.acme_email.is_empty()),
            ..Settings::default()
        })
    }
}

impl ProxyOptions {
    /// The subset of these options that the proxies receive in their settings.
    ///
    /// # Errors
    /// An option is invalid. The message names the option and the remedy.
    pub fn front_settings(&self) -> Result<FrontSettings, String> {
        FrontSettings::parse(&self.trusted_from, &self.client_ip_header, &self.health_path)
    }

    /// The ACME DNS solver with the longest domain that covers `host`, which is a host name or `*.DOMAIN`.
    pub fn dns_solver_for(&self, host: &str) -> Option<&DnsSolver> {
        let covers_host = |domain: &str| {
            domain.is_empty() || host.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
        };
        self.dns_solvers.iter().filter(|solver| covers_host(&solver.domain)).max_by_key(|solver| solver.domain.len())
    }
}

impl ProxyOptionsChange {
    /// Returns the proxy options with this change applied. The secrets that they name are not looked up.
    ///
    /// # Errors
    /// An option is invalid. The message names the option and the remedy.
    pub fn apply_to(&self, current_options: &ProxyOptions) -> Result<ProxyOptions, String> {
        let (options_change, current_options) = (self.clone(), current_options.clone());
        let options = ProxyOptions {
            trusted_from: options_change.trusted_from.map_or(current_options.trusted_from, |list| list.values),
            client_ip_header: options_change.client_ip_header.unwrap_or(current_options.client_ip_header),
            health_path: options_change.health_path.unwrap_or(current_options.health_path),
            fallback_cert_secret: options_change.fallback_cert_secret.unwrap_or(current_options.fallback_cert_secret),
            dns_solvers: options_change
                .dns_solvers
                .map_or(Ok(current_options.dns_solvers), |list| parse_solvers(&list.values))?,
            eab_secret: options_change.eab_secret.unwrap_or(current_options.eab_secret),
        };
        options.front_settings()?;
        Ok(options)
    }
}

/// Parses the values of `--acme-dns`. Errors never quote a value, because it may be a token that was passed by mistake.
fn parse_solvers(values: &[String]) -> Result<Vec<DnsSolver>, String> {
    if values.len() > DNS_SOLVERS_MAX {
        return Err(format!("--acme-dns takes at most {DNS_SOLVERS_MAX} values: name common parent domains"));
    }
    let mut solvers: Vec<DnsSolver> = Vec::new();
    for text in values {
        let dns_solver =
            parse_solver(text).ok_or("invalid --acme-dns: give SECRET or DOMAIN=SECRET, such as example.com=dns")?;
        if solvers.iter().any(|existing_solver| existing_solver.domain == dns_solver.domain) {
            return Err("--acme-dns has two secrets for the same names: give each DOMAIN=SECRET once".to_owned());
        }
        solvers.push(dns_solver);
    }
    Ok(solvers)
}

fn parse_solver(text: &str) -> Option<DnsSolver> {
    let (domain, secret) = match text.split_once('=') {
        Some((domain, secret)) => {
            let domain = domain.strip_prefix("*.").unwrap_or(domain);
            let is_domain_name =
                |name: &String| !domain.contains(['/', ':', ',', '*']) && name.parse::<IpAddr>().is_err();
            (skep_routes::route_name(domain).ok().filter(is_domain_name)?, secret)
        }
        None => (String::new(), text),
    };
    (!secret.is_empty()).then(|| DnsSolver { domain, secret: secret.to_owned() })
}

/// Formats the solver as a value of `--acme-dns`.
impl fmt::Display for DnsSolver {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}{}{}", self.domain, if self.domain.is_empty() { "" } else { "=" }, self.secret)
    }
}

impl From<PortUse> for RoutePort {
    fn from(port_use: PortUse) -> Self {
        Self { port: port_use.port.into(), route: port_use.route, is_public: port_use.public }
    }
}
