//! Checks that all authoritative servers have a record. The ACME server may query any of them, and fails an order at the first miss.

use std::io;
use std::net::SocketAddr;

use futures::future::{join_all, try_join_all};
use hickory_proto::rr::{Name, RData, RecordType};
use skep_http::dns::{Reply, exchange, query};

use crate::resolver::Resolver;
use crate::{Error, Result, display_name};

const ADDRESSES_MAX: usize = 64;

/// Queries every address of the zone's name servers at `port`.
pub(crate) async fn check_zone(resolver: &Resolver, port: u16, name: &Name, value: &str) -> Result<()> {
    let (hosts, addresses): (Vec<_>, Vec<_>) = find_servers(resolver, port, name).await?.into_iter().unzip();
    let replies = query_all(&addresses, name).await;
    let has_reply = replies.iter().any(io::Result::is_ok);
    for ((host, address), reply) in hosts.iter().zip(&addresses).zip(&replies) {
        // A resolver skips a server that does not answer at all, and so does the ACME server's.
        if (reply.is_ok() || !has_reply)
            && let Some(problem) = find_problem(reply, name, value)
        {
            return Err(Error::new(format!(
                "the name server {host} ({address}) {problem}; if the ACME server uses other name servers, \
                 set resolvers or check-servers in the secret"
            )));
        }
    }
    Ok(())
}

pub(crate) async fn check_servers(addresses: &[SocketAddr], name: &Name, expected_txt: &str) -> Result<()> {
    for (address, reply) in addresses.iter().zip(query_all(addresses, name).await) {
        if let Some(problem) = find_problem(&reply, name, expected_txt) {
            return Err(Error::new(format!("the name server {address} of check-servers {problem}")));
        }
    }
    Ok(())
}

async fn find_servers(resolver: &Resolver, port: u16, name: &Name) -> Result<Vec<(String, SocketAddr)>> {
    let zone = resolver.zone(name).await?;
    let reply = resolver.lookup(&zone, RecordType::NS).await?;
    let hosts = reply.answers(&zone).filter_map(|data| if let RData::NS(host) = data { Some(&host.0) } else { None });
    let mut hosts: Vec<&Name> = hosts.take(ADDRESSES_MAX + 1).collect();
    hosts.sort_unstable();
    let addresses = try_join_all(hosts.iter().map(|host| resolver.addresses(host))).await?;
    let mut servers = Vec::new();
    for (host, addresses) in hosts.into_iter().zip(addresses) {
        servers.extend(addresses.into_iter().map(|address| (display_name(host), SocketAddr::new(address, port))));
    }
    let problem = match servers.len() {
        0 => "no NS record".to_owned(),
        1..=ADDRESSES_MAX => return Ok(servers),
        _ => format!("over {ADDRESSES_MAX} addresses of name servers"),
    };
    Err(Error::new(format!("the zone {} has {problem}: set check-servers in the secret", display_name(&zone))))
}

async fn query_all(addresses: &[SocketAddr], name: &Name) -> Vec<io::Result<Reply>> {
    let request = query(name, RecordType::TXT);
    join_all(addresses.iter().map(|address| exchange(*address, &request))).await
}

fn find_problem(reply: &io::Result<Reply>, name: &Name, expected_txt: &str) -> Option<String> {
    let is_expected_txt =
        |data: &RData| matches!(data, RData::TXT(text) if text.txt_data.concat() == expected_txt.as_bytes());
    let name_text = display_name(name);
    Some(match reply {
        Err(error) => format!("does not answer: {error}"),
        Ok(reply) if !reply.is_conclusive() => format!("answers {} for {name_text}", reply.code()),
        // A cache that intercepts port 53 proves nothing about the server behind it.
        Ok(reply) if !reply.message.authoritative => format!("is not authoritative for {name_text}"),
        Ok(reply) if reply.answers(name).any(is_expected_txt) => return None,
        Ok(_) => format!("does not have the new TXT record of {name_text}"),
    })
}
