//! CNAMEs, zones and the check of authoritative servers.

use hickory_proto::op::{Message, OpCode, ResponseCode};

use super::server::{Records, bind};
use super::{NAME, assert_fails, parse};
use crate::propagation::check_zone;
use crate::resolver::Resolver;
use crate::{Solver, parse_name};

const ZONE: &str = "example.test SOA, example.test NS ns1.test, ns1.test A 127.0.0.1";

fn solver(lines: &str) -> Solver {
    parse(&format!("provider=http url=http://unused.invalid {lines}")).unwrap()
}

#[tokio::test]
async fn dns01_follows_cname_delegations_but_not_wildcard_cnames() {
    let [sockets] = bind(["127.0.0.1"]).await;
    let server = sockets.serve_records(&Records::new(
        "_acme-challenge.a.test CNAME b.test, b.test CNAME _c.other.test, *.a.test CNAME lb.test, a.test SOA, lb.test SOA,
         _acme-challenge.loop.test CNAME _acme-challenge.loop.test",
    ));
    for (mode, host, expected) in [
        ("auto", "xn--bcher-kva.test", "_acme-challenge.xn--bcher-kva.test"),
        ("auto", "a.test", "_c.other.test"),
        ("auto", "*.a.test", "_c.other.test"),
        ("auto", "www.a.test", "_acme-challenge.www.a.test"),
        ("always", "www.a.test", "lb.test"),
        ("never", "a.test", "_acme-challenge.a.test"),
    ] {
        assert_eq!(
            solver(&format!("resolvers={server} follow-cname={mode}")).record_name(host).await.unwrap(),
            expected
        );
    }
    let solver = solver(&format!("resolvers={server}"));
    assert_fails(solver.record_name("loop.test").await, "form a loop");
    assert_fails(solver.record_name(&format!("{}test", "a.".repeat(122))).await, "too long");
    let zone = Resolver::new(vec![server]).zone(&parse_name("www.a.test").unwrap()).await;
    assert_eq!(zone, parse_name("a.test"), "the SOA of a CNAME's target does not count");
}

#[tokio::test]
async fn failed_cname_lookup_tries_next_resolver_and_never_means_no_cname() {
    let [failing, working] = bind(["127.0.0.1", "127.0.0.2"]).await;
    let failing = failing.serve(|request| {
        Message::error_msg(Message::from_vec(request).unwrap().id, OpCode::Query, ResponseCode::ServFail)
    });
    let working = working.serve_records(&Records::new("_acme-challenge.a.test CNAME b.test"));
    assert_fails(solver(&format!("resolvers={failing}")).record_name("a.test").await, "answers SERVFAIL");
    assert_eq!(solver(&format!("resolvers={failing},{working}")).record_name("a.test").await.unwrap(), "b.test");
}

#[tokio::test]
async fn dns01_propagation_requires_txt_value_at_every_name_server_that_answers() {
    let [first, second, third] = bind(["127.0.0.1", "127.0.0.2", "127.0.0.3"]).await;
    let primary = Records::new(&format!("{ZONE}, example.test NS ns2.test, ns2.test A 127.0.0.2, {NAME} TXT new"));
    let secondary = Records::new(&format!("{NAME} TXT old"));
    let server = first.serve_records(&primary);
    second.serve_records(&secondary);
    third.refuse().await;
    let (resolver, name) = (Resolver::new(vec![server]), parse_name(NAME).unwrap());
    let check = || check_zone(&resolver, server.port(), &name, "new");
    assert_fails(check().await, &format!("ns2.test (127.0.0.2:{}) does not have", server.port()));
    secondary.add(&format!("{NAME} TXT ne w"));
    check().await.unwrap();
    // No IPv6 address answers, as on a host without IPv6.
    primary.add("ns2.test AAAA ::ffff:127.0.0.3");
    check().await.unwrap();
    primary.add("ns2.test A 127.0.0.3");
    check().await.unwrap();
}

#[tokio::test]
async fn dns01_check_fails_if_no_name_server_is_found_or_responds() {
    let [first, second] = bind(["127.0.0.1", "127.0.0.2"]).await;
    let records = Records::default();
    let (resolver, port) = (Resolver::new(vec![first.serve_records(&records)]), second.refuse().await.port());
    for (record, expected) in [
        ("other.test SOA", "no DNS zone"),
        ("example.test SOA", "no NS record"),
        ("example.test NS ns.test", "has no address"),
        ("ns.test A 127.0.0.2", "does not answer"),
    ] {
        records.add(record);
        assert_fails(check_zone(&resolver, port, &parse_name(NAME).unwrap(), "new").await, expected);
    }
}

#[tokio::test]
async fn truncated_dns_response_is_retried_over_tcp() {
    let ([sockets], records) = (bind(["127.0.0.1"]).await, Records::default());
    (0..40).for_each(|number| records.add(&format!("{NAME} TXT {number:043}")));
    let solver = solver(&format!("check-servers={}", sockets.serve_records(&records)));
    assert_fails(solver.check(NAME, "new").await, "does not have");
    records.add(&format!("{NAME} TXT new"));
    solver.check(NAME, "new").await.unwrap();
}

#[tokio::test]
async fn dns01_check_rejects_non_authoritative_response() {
    let ([sockets], records) = (bind(["127.0.0.1"]).await, Records::new(&format!("{NAME} TXT new")));
    let cache = sockets.serve(move |request| {
        let mut reply = records.answer(request);
        reply.metadata.authoritative = false;
        reply
    });
    assert_fails(solver(&format!("check-servers={cache}")).check(NAME, "new").await, "is not authoritative");
}
