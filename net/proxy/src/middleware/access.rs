//! Middlewares that refuse addresses and hosts.

use http::StatusCode;
use http::header::HOST;
use skep_routes::{AllowList, contains_address};

use super::{Answer, Call, source};
use crate::refusal::Refusal;

/// The response for a disallowed host, with the same status code as in Traefik.
const BAD_HOST: Refusal = Refusal(StatusCode::INTERNAL_SERVER_ERROR, "This host is not allowed.\n");

pub(super) fn check_address(allow_list: &AllowList, call: &Call<'_>) -> Answer {
    let (exchange, is_listed) = (call.exchange, |address| contains_address(&allow_list.networks, address));
    // Without an IP strategy, Traefik tests the connection's peer, even a trusted front. The client must be listed too, or a list with
    // the front in it would admit everybody.
    let is_traefik_router = exchange.route.as_ref().is_some_and(|route| route.matcher.priority.is_some());
    let peer = Some(exchange.connection.client).filter(|peer| is_traefik_router && !is_listed(*peer));
    let text = match source::address(&allow_list.strategy, peer.unwrap_or(exchange.origin.client), call) {
        Some(address) if is_listed(address) => return None,
        Some(_) => "Your address is not allowed.\n",
        None => "No trusted front has named your address.\n",
    };
    Some(Refusal(StatusCode::from_u16(allow_list.status).unwrap_or(StatusCode::FORBIDDEN), text).into())
}

pub(super) fn check_host(allowed_hosts: &[String], headers: &[String], call: &Call<'_>) -> Answer {
    let request_headers = &call.head.headers;
    let host = headers
        .iter()
        .filter_map(|name| request_headers.get(name))
        .chain(request_headers.get(HOST))
        .find(|candidate| !candidate.is_empty());
    let is_allowed = host.is_some_and(|host| {
        allowed_hosts.iter().any(|candidate| candidate.as_bytes().eq_ignore_ascii_case(host.as_bytes()))
    });
    (!is_allowed).then(|| BAD_HOST.into())
}
