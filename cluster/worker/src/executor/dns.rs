//! Publishes DNS-01 records. Providers' APIs are called with skep's HTTP client.

use async_trait::async_trait;
use skep_cluster_model::executor::{DnsClient, DnsTiming};
use skep_dns01::Solver;
use skep_http::ClientSettings;

/// The client for DNS providers' APIs. It holds no credentials between calls.
pub(super) struct Client(ClientSettings);

impl Client {
    pub(super) fn new(settings: ClientSettings) -> Self {
        Self(settings)
    }
}

#[async_trait]
impl DnsClient for Client {
    fn validate(&self, secret: &[u8]) -> Result<DnsTiming, String> {
        parse(secret).map(|dns_solver| DnsTiming::new(dns_solver.timeout, dns_solver.delay))
    }

    async fn record_name(&self, secret: &[u8], host: &str) -> Result<String, String> {
        parse(secret)?.record_name(host).await.map_err(|error| error.to_string())
    }

    async fn add(&self, secret: &[u8], name: &str, value: &str) -> Result<(), String> {
        parse(secret)?.add(&self.0, name, value).await.map_err(|error| error.to_string())
    }

    async fn check(&self, secret: &[u8], name: &str, value: &str) -> Result<(), String> {
        parse(secret)?.check(name, value).await.map_err(|error| error.to_string())
    }

    async fn remove(&self, secret: &[u8], name: &str, value: &str) -> Result<(), String> {
        parse(secret)?.remove(&self.0, name, value).await.map_err(|error| error.to_string())
    }
}

fn parse(secret: &[u8]) -> Result<Solver, String> {
    Solver::parse(secret).map_err(|error| error.to_string())
}
