//! A DNS stub resolver that does not use libc.
//!
//! A static binary must not call `getaddrinfo`, which loads NSS modules at run time. This resolver reads `/etc/hosts`, then queries the
//! name servers of `/etc/resolv.conf`, over UDP and, if that fails, TCP (RFC 1035). The HTTP client never calls it for IP literals.

use std::collections::BTreeSet;
use std::error::Error as StdError;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use futures::future::{Either, select};
use hickory_proto::rr::{Name, RecordType};
use reqwest::Url;
use reqwest::dns::{Addrs, Resolve, Resolving};
use skep_common::resolv_conf::ResolvConf;
use tokio::time::timeout;

use crate::dns;

const ATTEMPTS: usize = 2;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
const AAAA_TIMEOUT: Duration = Duration::from_secs(1);

/// Resolves names with this host's `/etc/hosts` and `/etc/resolv.conf`.
#[derive(Debug, Clone)]
pub struct Resolver {
    hosts: PathBuf,
    configuration: PathBuf,
    reach: AddressScope,
}

/// Which addresses a name may resolve to, depending on where the name came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AddressScope {
    /// The host name came from the user, not from a server's response, so it is allowed to resolve to any IP address.
    Anywhere,
    /// A server on this host supplied the name, so it may resolve to any address except those of cloud metadata services.
    Machine,
    /// A remote server supplied the name, so it may resolve neither to a cloud metadata service nor to this host.
    Outside,
}

impl AddressScope {
    /// Returns the scope for host names in an HTTP response, such as a redirect, based on the address that the response came from. Other
    /// DNS records of the responding server are not considered, because its own name server can change them on each query (DNS rebinding).
    pub fn for_response_from(address: Option<SocketAddr>) -> AddressScope {
        match address.map(|address| address.ip()) {
            // A cloud metadata address is only contacted if the user chose it. Do not restrict its responses, because they may redirect to
            // the same address.
            Some(address) if is_cloud_metadata(address) => AddressScope::Anywhere,
            Some(address) if is_internal_address(address) => AddressScope::Machine,
            _ => AddressScope::Outside,
        }
    }

    fn allows_address(self, address: IpAddr) -> bool {
        match self {
            AddressScope::Anywhere => true,
            AddressScope::Machine => !is_cloud_metadata(address),
            AddressScope::Outside => !is_internal_address(address),
        }
    }
}

impl Default for Resolver {
    fn default() -> Resolver {
        Resolver::with_scope(AddressScope::Anywhere)
    }
}

impl Resolve for Resolver {
    fn resolve(&self, name: reqwest::dns::Name) -> Resolving {
        let resolver = self.clone();
        let name = name.as_str().to_owned();
        Box::pin(async move {
            let mut addresses = resolver.lookup_host(&name).await?;
            addresses.retain(|address| resolver.reach.allows_address(*address));
            if addresses.is_empty() {
                return Err(
                    format!("{name} resolves to an address of this machine or to a cloud metadata address").into()
                );
            }
            let addresses: Addrs = Box::new(addresses.into_iter().map(|address| SocketAddr::new(address, 0)));
            Ok(addresses)
        })
    }
}

/// Resolves a host name with `/etc/hosts` and the configured name servers.
///
/// # Errors
/// Returns the reason if no address is found.
pub async fn resolve_host_name(name: &str) -> Result<Vec<IpAddr>, String> {
    Resolver::default().lookup_host(name).await.map_err(|error| error.to_string())
}

/// Blocking version of [`resolve_host_name`]. It runs on a separate thread, so the caller may be inside any async runtime.
///
/// # Errors
/// The same errors as [`resolve_host_name`].
pub fn resolve_blocking(name: &str) -> Result<Vec<IpAddr>, String> {
    let run_dns_lookup = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map_err(|error| error.to_string())?.block_on(resolve_host_name(name))
    };
    let lookup_result =
        std::thread::scope(|scope| std::thread::Builder::new().spawn_scoped(scope, run_dns_lookup).ok()?.join().ok());
    lookup_result.unwrap_or_else(|| Err(format!("cannot resolve {name}")))
}

type LookupError = Box<dyn StdError + Send + Sync>;

/// The URL's host, if it is an IP literal.
pub fn host_as_ip_address(url: &Url) -> Option<IpAddr> {
    url.host_str()?.trim_start_matches('[').trim_end_matches(']').parse().ok()
}

/// Whether an address is loopback, unspecified, link-local or a cloud metadata address.
pub fn is_internal_address(address: IpAddr) -> bool {
    let address = address.to_canonical();
    address.is_loopback() || address.is_unspecified() || is_cloud_metadata(address)
}

/// Whether an address may be a cloud metadata service: link-local addresses, and the non-link-local ones of Amazon
/// (IPv6), Alibaba, Azure and Oracle.
pub fn is_cloud_metadata(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => {
            address.is_link_local()
                || matches!(address.octets(), [100, 100, 100, 200] | [168, 63, 129, 16] | [192, 0, 0, 192])
        }
        IpAddr::V6(address) => {
            address.is_unicast_link_local() || address == Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)
        }
    }
}

impl Resolver {
    /// A resolver that returns only addresses within `address_scope`.
    pub(crate) fn with_scope(address_scope: AddressScope) -> Resolver {
        Resolver { hosts: "/etc/hosts".into(), configuration: "/etc/resolv.conf".into(), reach: address_scope }
    }

    async fn lookup_host(&self, name: &str) -> Result<Vec<IpAddr>, LookupError> {
        if let Ok(address) = name.parse() {
            return Ok(vec![address]);
        }
        let normalized_name = name.trim_end_matches('.').to_ascii_lowercase();
        let hosts_file = fs::read_to_string(&self.hosts).unwrap_or_default();
        let hosts_addresses = addresses_in_hosts(&hosts_file, &normalized_name);
        if !hosts_addresses.is_empty() {
            return Ok(hosts_addresses);
        }
        if normalized_name == "localhost" || normalized_name.ends_with(".localhost") {
            return Ok(vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]);
        }
        let text = fs::read_to_string(&self.configuration).unwrap_or_default();
        let resolv_conf = ResolvConf::parse(&text);
        let servers = resolv_conf.socket_addresses();
        let mut last_error: LookupError = format!("no such host: {name}").into();
        for candidate_name in resolv_conf.candidates(name) {
            match query_a_and_aaaa(&servers, &candidate_name).await {
                Ok(addresses) if !addresses.is_empty() => return Ok(addresses),
                Ok(_) => {}
                Err(error) => last_error = format!("cannot resolve {name}: {error}").into(),
            }
        }
        Err(last_error)
    }
}

fn addresses_in_hosts(hosts_file: &str, name: &str) -> Vec<IpAddr> {
    let mut addresses = Vec::new();
    for line in hosts_file.lines() {
        let mut fields = line.split('#').next().unwrap_or_default().split_ascii_whitespace();
        let Some(Ok(address)) = fields.next().map(str::parse) else { continue };
        if fields.any(|alias| alias.eq_ignore_ascii_case(name)) && !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    addresses
}

/// Queries all addresses of a name, IPv4 first. An empty result is not an error.
async fn query_a_and_aaaa(servers: &[SocketAddr], name: &str) -> io::Result<Vec<IpAddr>> {
    let (ipv4, ipv6) = (
        pin!(query_name_servers(servers, name, RecordType::A)),
        pin!(query_name_servers(servers, name, RecordType::AAAA)),
    );
    let (ipv4, ipv6) = match select(ipv4, ipv6).await {
        Either::Left((ipv4, ipv6)) => {
            let ipv6 = await_aaaa_response(&ipv4, ipv6).await;
            (ipv4, ipv6)
        }
        Either::Right((ipv6, ipv4)) => (ipv4.await, ipv6),
    };
    match (ipv4, ipv6) {
        (Err(error), Err(_)) => Err(error),
        (ipv4, ipv6) => Ok(ipv4.unwrap_or_default().into_iter().chain(ipv6.unwrap_or_default()).collect()),
    }
}

/// Awaits the AAAA response, but only briefly if the A query has returned addresses, because some name servers drop AAAA queries.
async fn await_aaaa_response(
    a_result: &io::Result<Vec<IpAddr>>,
    aaaa_query: impl Future<Output = io::Result<Vec<IpAddr>>>,
) -> io::Result<Vec<IpAddr>> {
    match a_result {
        Ok(addresses) if !addresses.is_empty() => timeout(AAAA_TIMEOUT, aaaa_query).await.unwrap_or(Ok(Vec::new())),
        _ => aaaa_query.await,
    }
}

async fn query_name_servers(servers: &[SocketAddr], name: &str, record_type: RecordType) -> io::Result<Vec<IpAddr>> {
    let mut last_error = io::Error::other("no name server");
    for _ in 0..ATTEMPTS {
        for server in servers {
            match query_server(*server, name, record_type).await {
                Ok(addresses) => return Ok(addresses),
                Err(error) => {
                    last_error = io::Error::new(error.kind(), format!("name server {}: {error}", server.ip()))
                }
            }
        }
    }
    Err(last_error)
}

async fn query_server(server: SocketAddr, name: &str, record_type: RecordType) -> io::Result<Vec<IpAddr>> {
    let mut request = dns::query(&Name::from_ascii(name).map_err(io::Error::other)?, record_type);
    request.metadata.recursion_desired = true;
    let Ok(reply) = timeout(ANSWER_TIMEOUT, dns::exchange(server, &request)).await else {
        return Err(io::Error::new(io::ErrorKind::TimedOut, "no answer"));
    };
    let reply = reply?;
    if !reply.is_conclusive() {
        return Err(io::Error::other(format!("answered {}", reply.message.response_code)));
    }
    // A recursive server follows CNAMEs and includes the target records.
    let addresses: BTreeSet<IpAddr> = reply.message.answers.iter().filter_map(|record| record.data.ip_addr()).collect();
    Ok(addresses.into_iter().collect())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use hickory_proto::op::{Message, OpCode};
    use hickory_proto::rr::rdata::A;
    use hickory_proto::rr::{RData, Record};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, UdpSocket};

    use super::*;

    #[test]
    fn resolver_parses_etc_hosts() {
        let hosts = "127.0.0.1 localhost\n10.1.2.3\tMirror.local mirror # comment mirror2\nfd00::1 mirror\nx y\n";
        assert_eq!(
            addresses_in_hosts(hosts, "mirror"),
            ["10.1.2.3".parse::<IpAddr>().unwrap(), "fd00::1".parse().unwrap()]
        );
        assert!(addresses_in_hosts(hosts, "mirror2").is_empty());
    }

    #[tokio::test]
    async fn resolver_handles_localhost_and_ip_literals_without_config_files() {
        let missing_path = || PathBuf::from("/nonexistent");
        let resolver = Resolver { hosts: missing_path(), configuration: missing_path(), reach: AddressScope::Anywhere };
        assert_eq!(resolver.lookup_host("localhost").await.unwrap().len(), 2);
        assert_eq!(resolver.lookup_host("10.0.0.1").await.unwrap(), ["10.0.0.1".parse::<IpAddr>().unwrap()]);
    }

    #[tokio::test]
    async fn resolver_filters_addresses_outside_allowed_scope() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let hosts = "169.254.169.254 cloud\n127.0.0.1 both self\n::ffff:127.0.0.1 mapped\n10.1.2.3 both mirror\n";
        fs::write(file.path(), hosts).unwrap();
        let mut resolver =
            Resolver { hosts: file.path().into(), configuration: "/nonexistent".into(), reach: AddressScope::Outside };
        let lookup = async |resolver: &Resolver, name: &str| {
            let found = resolver.resolve(name.parse().unwrap()).await;
            found.map(|addresses| addresses.map(|address| address.ip()).collect::<Vec<_>>())
        };
        for name in ["cloud", "self", "mapped", "localhost"] {
            assert!(lookup(&resolver, name).await.unwrap_err().to_string().contains("of this machine"), "{name}");
        }
        let outside = [IpAddr::from([10, 1, 2, 3])];
        assert_eq!(lookup(&resolver, "both").await.unwrap(), outside);
        assert_eq!(lookup(&resolver, "mirror").await.unwrap(), outside);
        let loopback = [IpAddr::from([127, 0, 0, 1])];
        resolver.reach = AddressScope::Machine;
        assert_eq!(lookup(&resolver, "self").await.unwrap(), loopback);
        assert!(lookup(&resolver, "cloud").await.is_err());
        resolver.reach = AddressScope::Anywhere;
        assert_eq!(lookup(&resolver, "self").await.unwrap(), loopback);
        assert_eq!(lookup(&resolver, "cloud").await.unwrap(), [IpAddr::from([169, 254, 169, 254])]);
    }

    #[test]
    fn only_servers_on_internal_addresses_may_redirect_to_internal_addresses() {
        for (address, reach) in [
            ("192.0.2.1:443", AddressScope::Outside),
            ("10.0.0.1:5000", AddressScope::Outside),
            ("127.0.0.1:5000", AddressScope::Machine),
            ("[::1]:5000", AddressScope::Machine),
            ("169.254.1.1:5000", AddressScope::Anywhere),
        ] {
            assert_eq!(AddressScope::for_response_from(Some(address.parse().unwrap())), reach, "{address}");
        }
        assert_eq!(AddressScope::for_response_from(None), AddressScope::Outside);
    }

    /// A name server that answers A with one address, preceded by a forgery; over UDP always truncated.
    async fn serve(udp: UdpSocket, tcp: TcpListener) {
        let answer = |request: &[u8], truncated: bool| {
            let request = Message::from_vec(request).unwrap();
            let mut message = Message::response(request.metadata.id, OpCode::Query);
            message.add_queries(request.queries.clone());
            message.metadata.truncation = truncated;
            let query = &request.queries[0];
            if query.query_type() == RecordType::A && !truncated {
                let data = RData::A(A(Ipv4Addr::new(10, 9, 8, 7)));
                message.add_answer(Record::from_rdata(query.name().clone(), 60, data));
            }
            message.to_vec().unwrap()
        };
        let datagrams = async {
            let mut buffer = [0; 512];
            loop {
                let (length, peer) = udp.recv_from(&mut buffer).await.unwrap();
                let mut forged = answer(&buffer[..length], false);
                forged[0] ^= 0xff;
                udp.send_to(&forged, peer).await.unwrap();
                udp.send_to(&answer(&buffer[..length], true), peer).await.unwrap();
            }
        };
        let streams = async {
            loop {
                let (mut stream, _) = tcp.accept().await.unwrap();
                let mut request = vec![0; usize::from(stream.read_u16().await.unwrap())];
                stream.read_exact(&mut request).await.unwrap();
                let answer = answer(&request, false);
                stream.write_u16(answer.len().try_into().unwrap()).await.unwrap();
                stream.write_all(&answer).await.unwrap();
            }
        };
        tokio::join!(datagrams, streams);
    }

    #[tokio::test]
    async fn resolver_retries_truncated_answer_over_tcp_and_ignores_forgery() {
        let (udp, tcp, address) = loop {
            let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            let address = udp.local_addr().unwrap();
            if let Ok(tcp) = TcpListener::bind(address).await {
                break (udp, tcp, address);
            }
        };
        let server = tokio::spawn(serve(udp, tcp));
        assert_eq!(
            query_a_and_aaaa(&[address], "mirror.local.").await.unwrap(),
            ["10.9.8.7".parse::<IpAddr>().unwrap()]
        );
        server.abort();
    }

    #[tokio::test]
    async fn resolver_error_names_unreachable_name_server() {
        let error = query_a_and_aaaa(&["127.0.0.1:1".parse().unwrap()], "mirror.local.").await.unwrap_err().to_string();
        assert!(error.starts_with("name server 127.0.0.1: "), "{error}");
    }
}
