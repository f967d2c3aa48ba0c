//! Publishes DNS-01 records. Providers' APIs are called with the HTTP client of image pulls.

use std::path::PathBuf;

use async_trait::async_trait;
use skep_cluster::executor::{DnsClient, DnsTiming};
use skep_dns01::{HttpClients, Solver};
use skep_image::{Environment, RegistrySettings};

/// Holds no credentials between calls.
pub(super) struct Client(RegistrySettings);

impl Client {
    pub(super) fn new(certificate_bundle: Option<PathBuf>) -> Self {
        Self(RegistrySettings::for_environment(&Environment { certificate_bundle, ..Environment::default() }))
    }
}

impl HttpClients for Client {
    fn client(&self, authority: &str) -> Result<reqwest::Client, String> {
        skep_image::http_client(authority, &self.0)
    }
}

#[async_trait]
impl DnsClient for Client {
    fn validate(&self, secret: &[u8]) -> Result<DnsTiming, String> {
        parse(secret).map(|solver| DnsTiming::new(solver.timeout, solver.delay))
    }

    async fn record_name(&self, secret: &[u8], host: &str) -> Result<String, String> {
        parse(secret)?.record_name(host).await.map_err(|error| error.to_string())
    }

    async fn add(&self, secret: &[u8], name: &str, value: &str) -> Result<(), String> {
        parse(secret)?.add(self, name, value).await.map_err(|error| error.to_string())
    }

    async fn check(&self, secret: &[u8], name: &str, value: &str) -> Result<(), String> {
        parse(secret)?.check(name, value).await.map_err(|error| error.to_string())
    }

    async fn remove(&self, secret: &[u8], name: &str, value: &str) -> Result<(), String> {
        parse(secret)?.remove(self, name, value).await.map_err(|error| error.to_string())
    }
}

fn parse(secret: &[u8]) -> Result<Solver, String> {
    Solver::parse(secret).map_err(|error| error.to_string())
}
