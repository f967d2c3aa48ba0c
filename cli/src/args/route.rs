//! Flags of `route …`, and the proxy's flags of `swarm init` and `swarm update`.

use clap::{Args, Subcommand};

use super::ListFlags;
use crate::parse::proxy;

/// `route …`
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    /// Drop the protection that was kept for routes, and serve them as declared
    Accept(Accept),
    /// Print or rotate the root certificate of the internal CA
    Ca(Ca),
    /// List what would differ if the proxy replaced Traefik
    Check(Box<super::route_check::Check>),
    /// Store Traefik's static and dynamic configuration in the swarm
    Import(Box<super::route_check::Import>),
    /// Import the certificates of Traefik's acme.json
    ImportCerts(ImportCerts),
    /// Fetch the access log of this node's proxy
    Logs(Logs),
    /// List routes
    #[command(visible_alias = "list")]
    Ls(List),
    /// Replace the keys and certificates of hosts
    Renew(Renew),
    /// Retry failed certificate orders now
    Retry(Retry),
}

/// `route accept`
#[derive(Debug, Args)]
#[command(override_usage = "ROUTE [ROUTE...]")]
pub(crate) struct Accept {
    /// Routes as `route ls` names them
    #[arg(value_name = "ROUTE", required = true)]
    pub routes: Vec<String>,
}

/// `route ca`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Ca {
    /// Replace the root and its certificates at once; clients need the new root
    #[arg(long)]
    pub rotate: bool,
}

/// `route import-certs`
#[derive(Debug, Args)]
#[command(override_usage = "ACME_JSON")]
pub(crate) struct ImportCerts {
    /// The file in which Traefik stores its certificates
    #[arg(value_name = "ACME_JSON")]
    pub file: String,
}

/// `route logs`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Logs {
    /// Follow log output
    #[arg(short, long)]
    pub follow: bool,
    /// Number of lines to show from the end of the logs
    #[arg(short = 'n', long, value_name = "string", default_value = "all")]
    pub tail: String,
}

/// `route ls`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
#[command(mut_arg("quiet", |arg| arg.help("Only display route names")))]
pub(crate) struct List {
    /// Filter, format, quiet.
    #[command(flatten)]
    pub list: ListFlags,
    /// Do not truncate output
    #[arg(long)]
    pub no_trunc: bool,
}

/// `route renew`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [HOST...]")]
pub(crate) struct Renew {
    /// Renew all certificates, and discard those of removed routes
    #[arg(short, long)]
    pub all: bool,
    /// Deactivate the ACME account, and order with a new one (requires --all)
    #[arg(long)]
    pub new_account: bool,
    /// First have the ACME server revoke the current certificates as compromised
    #[arg(long)]
    pub revoke: bool,
    /// The host names of the certificates
    #[arg(value_name = "HOST")]
    pub hosts: Vec<String>,
}

/// `route retry`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [HOST...]")]
pub(crate) struct Retry {
    /// Retry all failed orders
    #[arg(short, long)]
    pub all: bool,
    /// The host names of the certificates
    #[arg(value_name = "HOST")]
    pub hosts: Vec<String>,
}

/// The proxy's settings. An empty value resets one.
#[derive(Debug, Default, Args)]
pub(crate) struct ProxyFlags {
    /// Serve the services' HTTP routes ("on", "off") (default off)
    #[arg(long, value_name = "string", value_parser = proxy::parse_off_by_default)]
    pub proxy: Option<bool>,
    /// Log the proxy's requests ("on", "off") (default on)
    #[arg(long, value_name = "string", value_parser = proxy::parse_on_by_default)]
    pub proxy_access_log: Option<bool>,
    /// Header in which trusted fronts name the client's address (default X-Forwarded-For)
    #[arg(long, value_name = "string")]
    pub proxy_client_ip_header: Option<String>,
    /// Run the proxy only on nodes that meet these constraints (empty: on all nodes)
    #[arg(long, value_name = "list")]
    pub proxy_constraint: Vec<String>,
    /// Secret with the certificate and key for hosts that have none (default self-signed)
    #[arg(long, value_name = "string")]
    pub proxy_fallback_cert: Option<String>,
    /// URL path that every proxy answers with 200, for load balancers (empty: none)
    #[arg(long, value_name = "string")]
    pub proxy_health_path: Option<String>,
    /// Port of the proxy for HTTP (default 80)
    #[arg(long, value_name = "port", value_parser = proxy::parse_port)]
    pub proxy_http_port: Option<u32>,
    /// Port of the proxy for HTTPS (default 443)
    #[arg(long, value_name = "port", value_parser = proxy::parse_port)]
    pub proxy_https_port: Option<u32>,
    /// Also read routes from these service labels ("traefik", "none") (default none)
    #[arg(long, value_name = "string", value_parser = proxy::parse_labels)]
    pub proxy_labels: Option<bool>,
    /// Networks of load balancers that may send a PROXY protocol header, in CIDR format (empty: none)
    #[arg(long, value_name = "list")]
    pub proxy_protocol_from: Vec<String>,
    /// Networks of CDNs and load balancers whose X-Forwarded-* headers are trusted, in CIDR format (empty: none)
    #[arg(long, value_name = "list")]
    pub proxy_trusted_from: Vec<String>,
    /// Path to the PEM-formatted root certificate of the ACME server's API
    #[arg(long, value_name = "pem-file")]
    pub acme_ca: Option<String>,
    /// ACME challenge type ("auto", "http-01", "tls-alpn-01") (default auto)
    #[arg(long, value_name = "string")]
    pub acme_challenge: Option<String>,
    /// Directory URL of the ACME server (default Let's Encrypt)
    #[arg(long, value_name = "string")]
    pub acme_directory: Option<String>,
    /// Validate names by DNS-01 with the provider in a secret, as SECRET or DOMAIN=SECRET (empty: none)
    #[arg(long, value_name = "list")]
    pub acme_dns: Vec<String>,
    /// Secret with the key ID and HMAC key of an external account binding
    #[arg(long, value_name = "string")]
    pub acme_eab: Option<String>,
    /// Order certificates with this contact address, and accept the ACME server's terms of service
    #[arg(long, value_name = "string")]
    pub acme_email: Option<String>,
}
