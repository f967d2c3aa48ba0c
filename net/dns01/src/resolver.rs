//! Finds CNAMEs, zones and addresses through recursive resolvers.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};

use hickory_proto::rr::{Name, RData, RecordType};
use skep_common::resolv_conf::ResolvConf;
use skep_http::dns::{Reply, exchange, query};

use crate::{Error, Result, ancestors, display_name};

const RESOLV_CONF: &str = "/etc/resolv.conf";
const CNAMES_MAX: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FollowCname {
    /// Follow all CNAMEs except those that a wildcard produces. `*.example.com CNAME lb.example.net` is meant for traffic, not as a
    /// delegation.
    Auto,
    Always,
    Never,
}

pub(crate) struct Resolver {
    servers: Vec<SocketAddr>,
    /// The index of the server that answered last, so that a dead one delays only the first lookup.
    preferred: AtomicUsize,
    /// The setting in the provider's secret that selects these servers, for error messages.
    setting: &'static str,
}

impl Resolver {
    pub(crate) fn new(servers: Vec<SocketAddr>) -> Self {
        Self { servers, preferred: AtomicUsize::new(0), setting: "resolvers" }
    }

    /// A resolver that queries the primary server, which receives the dynamic DNS updates.
    pub(crate) fn for_primary(servers: Vec<SocketAddr>) -> Self {
        Self { setting: "server and zone", ..Self::new(servers) }
    }

    pub(crate) async fn from_host() -> Result<Self> {
        let bytes = match tokio::fs::read(RESOLV_CONF).await {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                return Err(Error::new(format!("cannot read {RESOLV_CONF}: {error}; set resolvers in the secret")));
            }
        };
        Ok(Self::new(ResolvConf::parse(&String::from_utf8_lossy(&bytes)).socket_addresses()))
    }

    pub(crate) async fn lookup(&self, name: &Name, record_type: RecordType) -> Result<Reply> {
        let mut request = query(name, record_type);
        request.metadata.recursion_desired = true;
        let mut failures = Vec::new();
        let servers = self.servers.iter().enumerate().cycle().skip(self.preferred.load(Ordering::Relaxed));
        for (index, server) in servers.take(self.servers.len()) {
            match exchange(*server, &request).await {
                Ok(reply) if reply.is_conclusive() => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return Ok(reply);
                }
                Ok(reply) => failures.push(format!("{server} answers {}", reply.code())),
                Err(error) => failures.push(format!("{server} does not answer: {error}")),
            }
        }
        let (name, failures, setting_name) = (display_name(name), failures.join(", "), self.setting);
        Err(Error::new(format!(
            "cannot look up {record_type} of {name}: {failures}; check the secret's {setting_name}"
        )))
    }

    pub(crate) async fn follow_cnames(&self, initial_name: Name, mode: FollowCname) -> Result<Name> {
        if mode == FollowCname::Never {
            return Ok(initial_name);
        }
        let mut name = initial_name.clone();
        for _ in 0..=CNAMES_MAX {
            let Some(target) = self.cname(&name).await? else { return Ok(name) };
            if mode == FollowCname::Auto && self.wildcard_cname(&name).await?.as_ref() == Some(&target) {
                return Ok(name);
            }
            name = target;
        }
        let initial_name = display_name(&initial_name);
        Err(Error::new(format!(
            "the CNAMEs of {initial_name} form a loop or a chain of over {CNAMES_MAX}: correct them"
        )))
    }

    async fn cname(&self, name: &Name) -> Result<Option<Name>> {
        let reply = self.lookup(name, RecordType::CNAME).await?;
        Ok(reply.answers(name).find_map(|data| match data {
            RData::CNAME(target) => Some(target.0.clone()),
            _ => None,
        }))
    }

    /// Detects a wildcard CNAME by looking up a sibling name that does not exist.
    async fn wildcard_cname(&self, name: &Name) -> Result<Option<Name>> {
        match name.base_name().prepend_label(format!("skep-{:08x}", rand::random::<u32>())) {
            Ok(sibling_name) => self.cname(&sibling_name).await,
            // The sibling DNS name that is queried to detect a wildcard would be too long.
            Err(_) => Ok(None),
        }
    }

    /// The apex of the zone that contains `name`.
    pub(crate) async fn zone(&self, name: &Name) -> Result<Name> {
        for candidate_zone in ancestors(name) {
            let reply = self.lookup(&candidate_zone, RecordType::SOA).await?;
            if reply.answers(&candidate_zone).any(|data| matches!(data, RData::SOA(_))) {
                return Ok(candidate_zone);
            }
        }
        Err(Error::new(format!("no DNS zone contains {}: check the secret's {}", display_name(name), self.setting)))
    }

    /// Resolves `name` to at least one IP address, IPv4 first.
    pub(crate) async fn addresses(&self, name: &Name) -> Result<Vec<IpAddr>> {
        let (a_reply, aaaa_reply) =
            tokio::try_join!(self.lookup(name, RecordType::A), self.lookup(name, RecordType::AAAA))?;
        let records = a_reply.message.answers.iter().chain(&aaaa_reply.message.answers);
        let addresses: Vec<IpAddr> = records.filter_map(|record| record.data.ip_addr()).collect();
        if addresses.is_empty() {
            let name = display_name(name);
            return Err(Error::new(format!("the name server {name} has no address: give it an A or AAAA record")));
        }
        Ok(addresses)
    }
}
