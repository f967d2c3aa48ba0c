//! The settings that all providers share.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use skep_common::duration::parse_nanoseconds;

use crate::cloudflare::Cloudflare;
use crate::fields::{self, Fields};
use crate::hook::Hook;
use crate::resolver::FollowCname;
use crate::rfc2136::Rfc2136;
use crate::{DNS_PORT, Error, Result};

const DEFAULT_TIMEOUT: Duration = Duration::from_mins(5);
/// The default delay before validation with Cloudflare. Its name servers are anycast, so the propagation check sees only the nearest one.
const CLOUDFLARE_DELAY: Duration = Duration::from_secs(10);
const ADDRESSES_MAX: usize = 16;

/// A DNS provider, with its credentials.
pub struct Solver {
    /// How long [`Solver::check`] may keep failing.
    pub timeout: Duration,
    /// The delay between a successful propagation check and the ACME validation.
    pub delay: Duration,
    pub(crate) provider: Provider,
    /// The recursive resolvers to use; `None` means the host's resolvers.
    pub(crate) resolvers: Option<Vec<SocketAddr>>,
    pub(crate) check: Check,
    pub(crate) follow_cname: FollowCname,
}

pub(crate) enum Provider {
    Rfc2136(Rfc2136),
    Cloudflare(Cloudflare),
    Hook(Hook),
}

/// Selects the DNS servers that must return the challenge's TXT record before the ACME server is asked to validate it.
pub(crate) enum Check {
    /// The servers in the zone's NS records.
    Zone,
    Servers(Vec<SocketAddr>),
    Off,
}

impl Solver {
    /// Parses a DNS provider's settings and credentials from a secret, without using the network.
    pub fn parse(secret: &[u8]) -> Result<Self> {
        let text = fields::decode(secret)?;
        let mut fields = Fields::parse(&text)?;
        let provider_names = "cloudflare, rfc2136 or http";
        let provider = match fields.required("provider", provider_names, Some)? {
            "cloudflare" => Provider::Cloudflare(Cloudflare::parse(&mut fields)?),
            "rfc2136" => Provider::Rfc2136(Rfc2136::parse(&mut fields)?),
            "http" => Provider::Hook(Hook::parse(&mut fields)?),
            _ => return Err(Error::new(format!("provider must be {provider_names}"))),
        };
        let addresses = format!("up to {ADDRESSES_MAX} of IP or IP:PORT, separated by commas");
        let resolvers = fields.optional("resolvers", &addresses, parse_addresses)?;
        let check_servers = fields.optional("check-servers", &format!("none, or {addresses}"), |text| match text {
            "none" => Some(Check::Off),
            _ => parse_addresses(text).map(Check::Servers),
        })?;
        let follow_cname = fields.optional("follow-cname", "auto, always or never", |text| match text {
            "auto" => Some(FollowCname::Auto),
            "always" => Some(FollowCname::Always),
            "never" => Some(FollowCname::Never),
            _ => None,
        })?;
        let timeout = fields.optional("timeout", "a duration from 1s to 1h", |text| parse_duration(text, 1, 3600))?;
        let delay = fields.optional("delay", "a duration from 0s to 10m", |text| parse_duration(text, 0, 600))?;
        fields.finish()?;
        if matches!(check_servers, Some(Check::Off)) && (delay.is_none() || timeout.is_some()) {
            return Err(Error::new("check-servers=none needs a delay, such as delay=2m, and cannot have a timeout"));
        }
        let default_delay = if matches!(provider, Provider::Cloudflare(_)) { CLOUDFLARE_DELAY } else { Duration::ZERO };
        Ok(Self {
            timeout: timeout.unwrap_or(DEFAULT_TIMEOUT),
            delay: delay.unwrap_or(default_delay),
            provider,
            resolvers,
            check: check_servers.unwrap_or(Check::Zone),
            follow_cname: follow_cname.unwrap_or(FollowCname::Auto),
        })
    }
}

pub(crate) fn parse_address(text: &str) -> Option<SocketAddr> {
    let parse_without_port = || Some((text.trim_matches(['[', ']']).parse::<IpAddr>().ok()?, DNS_PORT).into());
    text.parse::<SocketAddr>().ok().or_else(parse_without_port).filter(|address| address.port() != 0)
}

fn parse_addresses(text: &str) -> Option<Vec<SocketAddr>> {
    let addresses: Vec<_> = text.split(',').map(|part| parse_address(part.trim())).collect::<Option<_>>()?;
    (addresses.len() <= ADDRESSES_MAX).then_some(addresses)
}

fn parse_duration(text: &str, seconds_min: u64, seconds_max: u64) -> Option<Duration> {
    let duration = Duration::from_nanos(parse_nanoseconds(text).ok()?.try_into().ok()?);
    (Duration::from_secs(seconds_min)..=Duration::from_secs(seconds_max)).contains(&duration).then_some(duration)
}
