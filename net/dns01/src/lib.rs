//! Publishes the TXT records of ACME's DNS-01 challenge.
//!
//! A [`Solver`] is parsed from a secret. It holds no state, so any manager can repeat or undo another manager's DNS changes.

mod cloudflare;
mod config;
mod fields;
mod hook;
mod http;
mod propagation;
mod resolver;
mod rfc2136;
#[cfg(test)]
mod tests;

use std::time::Duration;

use hickory_proto::rr::Name;
use skep_common::human::ellipsis;

pub use self::config::Solver;
use skep_http::ClientSettings;

use self::config::{Check, Provider};
use self::resolver::Resolver;

const DNS_PORT: u16 = 53;
const STEP_TIMEOUT: Duration = Duration::from_secs(100);
const ERROR_CHARS_MAX: usize = 600;

/// Why a DNS-01 operation failed, and what to do about it. The text is printable and holds no credentials.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

impl Error {
    fn new(message: impl AsRef<str>) -> Self {
        Self(ellipsis(&message.as_ref().replace(|c: char| !c.is_ascii_graphic(), " "), ERROR_CHARS_MAX))
    }
}

type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    Add,
    Remove,
}

impl Solver {
    /// The name of the record that validates `host`, which may be a wildcard, after following CNAMEs.
    pub async fn record_name(&self, host: &str) -> Result<String> {
        let name = parse_name(&format!("_acme-challenge.{}", host.strip_prefix("*.").unwrap_or(host)))?;
        let cname_target = with_timeout(self.resolver().await?.follow_cnames(name, self.follow_cname)).await?;
        Ok(display_name(&cname_target))
    }

    /// Adds a TXT value, keeping the name's other values. Idempotent.
    pub async fn add(&self, settings: &ClientSettings, name: &str, value: &str) -> Result<()> {
        with_timeout(self.apply(settings, Change::Add, &parse_name(name)?, value)).await
    }

    /// Removes only the TXT record with this value from `name`. Succeeds if there is no such record.
    pub async fn remove(&self, settings: &ClientSettings, name: &str, value: &str) -> Result<()> {
        with_timeout(self.apply(settings, Change::Remove, &parse_name(name)?, value)).await
    }

    /// Queries all authoritative servers once, and fails unless they serve the value.
    pub async fn check(&self, name: &str, value: &str) -> Result<()> {
        let name = parse_name(name)?;
        match &self.check {
            Check::Zone => with_timeout(propagation::check_zone(&self.resolver().await?, DNS_PORT, &name, value)).await,
            Check::Servers(addresses) => propagation::check_servers(addresses, &name, value).await,
            Check::Off => Ok(()),
        }
    }

    async fn apply(&self, settings: &ClientSettings, change: Change, name: &Name, value: &str) -> Result<()> {
        match &self.provider {
            Provider::Rfc2136(server) => server.apply(&self.resolver().await?, change, name, value).await,
            Provider::Cloudflare(api) => api.apply(settings, change, name, value).await,
            Provider::Hook(hook) => hook.apply(settings, change, name, value).await,
        }
    }

    async fn resolver(&self) -> Result<Resolver> {
        match &self.resolvers {
            Some(addresses) => Ok(Resolver::new(addresses.clone())),
            None => Resolver::from_host().await,
        }
    }
}

async fn with_timeout<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(STEP_TIMEOUT, future).await.map_err(|_| {
        Error::new(format!("the DNS provider or the resolvers took over {STEP_TIMEOUT:?}: check the leader's network"))
    })?
}

/// Parses `text` as an absolute, lower-case DNS name. The error quotes `text`.
fn parse_name(text: &str) -> Result<Name> {
    let name = Name::from_ascii(text).ok().filter(|name| name.num_labels() > 0);
    let mut name = name.ok_or_else(|| Error::new(format!("{text} is too long or is not a valid DNS name")))?;
    name.set_fqdn(true);
    Ok(name.to_lowercase())
}

/// Formats a name in lower-case ASCII, without the final dot.
fn display_name(name: &Name) -> String {
    name.to_lowercase().to_ascii().trim_end_matches('.').to_owned()
}

/// Returns a DNS name and its parent domains, without the root.
fn ancestors(name: &Name) -> Vec<Name> {
    (1..=name.iter().count()).rev().map(|label_count| name.trim_to(label_count)).collect()
}
