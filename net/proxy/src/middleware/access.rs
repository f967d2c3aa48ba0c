//! Middlewares that refuse addresses and hosts.

use http::StatusCode;
use http::header::HOST;
use skep_routes::{AllowList, contains_address};

use super::{Answer, Call, source};
use crate::refusal::Refusal;

/// The response for a disallowed host, with the same status code as in Traefik.
const BAD_HOST: Refusal = Refusal(StatusCode::INTERNAL_SERVER_ERROR, "This host is not allowed.\n");

pub(super) fn check_address(allow_list: &AllowList, call: &Call<'_>) -> Answer {
    let http_exchange = call.exchange;
    // Without an IP strategy, Traefik checks the connection's peer address even if the peer is a trusted front proxy.
    let is_traefik_router = http_exchange.route.as_ref().is_some_and(|route| route.matcher.priority.is_some());
    let default_address = if is_traefik_router { http_exchange.connection.client } else { http_exchange.origin.client };
    let text = match source::address(&allow_list.strategy, default_address, call) {
        Some(address) if contains_address(&allow_list.networks, address) => return None,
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
