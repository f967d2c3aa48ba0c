//! Decides whether to answer a DNS message from the zones, forward it, or drop it. Does no I/O.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, PTR, SOA, SRV};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};

use super::zones::Zones;

/// The record TTL in seconds; short, since tasks come and go.
const TTL_S: u32 = 5;

/// Largest UDP response to a client that does not advertise a buffer size (RFC 1035, section 4.2.1).
pub(super) const UDP_PAYLOAD_MIN: u16 = 512;
/// Largest UDP response sent to any client. Responses travel only over loopback, so they can be this large. HAProxy accepts this size, and
/// ignores the addresses in a truncated response.
const UDP_PAYLOAD_MAX: u16 = 8192;

/// The query's transport, which limits the response size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Transport {
    Udp,
    Tcp,
}

#[derive(Debug)]
pub(super) enum Outcome {
    Reply(Vec<u8>),
    /// Forward to the host's name servers. For a local name, includes the fallback response in case they have no
    /// answer.
    Forward(Message, Option<Vec<u8>>),
    /// Drop the message: it is not a query.
    Drop,
}

/// Length of a message's header (RFC 1035, section 4.1.1).
const HEADER_LENGTH: usize = 12;

/// The raw first question of a message: name, type and class. Questions come first, so the name is not compressed.
pub(super) fn raw_question(message: &[u8]) -> Option<&[u8]> {
    let mut end_offset = HEADER_LENGTH;
    loop {
        match *message.get(end_offset)? {
            0 => break,
            length @ 1..=63 => end_offset += 1 + usize::from(length),
            _ => return None,
        }
    }
    message.get(HEADER_LENGTH..end_offset + 5)
}

/// A map key that is equal for all DNS requests with the same question section.
pub(super) fn question_key(request: &[u8]) -> Vec<u8> {
    raw_question(request).unwrap_or_default().to_ascii_lowercase()
}

/// Whether a response is SERVFAIL, NOTIMP or REFUSED, so that another server may be tried.
pub(super) fn is_server_failure(response: &[u8]) -> bool {
    const SERVFAIL: u8 = 2;
    const NOTIMP: u8 = 4;
    const REFUSED: u8 = 5;
    response.get(3).is_some_and(|flags| matches!(flags & 0xf, SERVFAIL | NOTIMP | REFUSED))
}

/// Whether a response is NXDOMAIN.
pub(super) fn is_nxdomain(response: &[u8]) -> bool {
    const NXDOMAIN: u8 = 3;
    response.get(3).is_some_and(|flags| flags & 0xf == NXDOMAIN)
}

/// Decides how to handle `request`. `rotation_offset` rotates shuffled answers: consecutive values spread clients evenly.
pub(super) fn handle_query(request: &[u8], zones: &Zones, rotation_offset: usize, transport: Transport) -> Outcome {
    let Ok(message) = Message::from_vec(request) else { return format_error_response(request) };
    if message.metadata.message_type != MessageType::Query {
        return Outcome::Drop;
    }
    // Only EDNS version 0 exists (RFC 6891, section 6.1.3).
    if message.edns.as_ref().is_some_and(|edns| edns.version() != 0) {
        return build_reply(&message, ResponseCode::BADVERS, Vec::new(), transport);
    }
    if message.metadata.op_code != OpCode::Query {
        return build_reply(&message, ResponseCode::NotImp, Vec::new(), transport);
    }
    let [query] = message.queries.as_slice() else {
        return build_reply(&message, ResponseCode::FormErr, Vec::new(), transport);
    };
    if query.query_class() != DNSClass::IN || matches!(query.query_type(), RecordType::AXFR | RecordType::IXFR) {
        return build_reply(&message, ResponseCode::Refused, Vec::new(), transport);
    }
    match local_records(query, zones, rotation_offset) {
        Some(records) if records.is_empty() && may_have_public_records(query, zones) => {
            match build_reply(&message, ResponseCode::NoError, records, transport) {
                Outcome::Reply(fallback_response) => Outcome::Forward(message, Some(fallback_response)),
                other_outcome => other_outcome,
            }
        }
        Some(records) => build_reply(&message, ResponseCode::NoError, records, transport),
        None if is_local_only_query(query, zones) => {
            build_reply(&message, ResponseCode::NXDomain, Vec::new(), transport)
        }
        None => Outcome::Forward(message, None),
    }
}

/// Whether a public domain shadowed by a local name may have records of this type, such as MX. Types that resolve to an
/// address are answered only locally, or clients could reach another host than the container.
fn may_have_public_records(query: &Query, zones: &Zones) -> bool {
    let is_address_query = matches!(
        query.query_type(),
        RecordType::A | RecordType::AAAA | RecordType::ANY | RecordType::CNAME | RecordType::HTTPS | RecordType::SVCB
    );
    let name = query.name().to_ascii();
    !is_address_query && zones.shadows_public_domain(name.strip_suffix('.').unwrap_or(&name))
}

/// Whether only the container networks can have an answer, so that the query is not forwarded.
fn is_local_only_query(query: &Query, zones: &Zones) -> bool {
    let name = query.name().to_ascii();
    let name = name.strip_suffix('.').unwrap_or(&name);
    if let Some(address) = parse_reverse_lookup_name(name) {
        return zones.contains_address(address);
    }
    // Underscored labels hold attributes of the host name after them (RFC 8552).
    let mut host = name;
    while let Some((_, rest)) = host.split_once('.').filter(|_| host.starts_with('_')) {
        host = rest;
    }
    zones.is_local_name(host) || zones.lookup_name(host).is_some() && !zones.shadows_public_domain(host)
}

/// An error response, for when no upstream server could be queried.
pub(super) fn error_response(request: &Message, code: ResponseCode, transport: Transport) -> Vec<u8> {
    match build_reply(request, code, Vec::new(), transport) {
        Outcome::Reply(bytes) => bytes,
        _ => Vec::new(),
    }
}

/// The records of a local name; empty if it has none of that type; `None` for other names.
fn local_records(query: &Query, zones: &Zones, rotation_offset: usize) -> Option<Vec<Record>> {
    let name = query.name().to_ascii();
    let name = name.strip_suffix('.').unwrap_or(&name);
    if let Some(address) = parse_reverse_lookup_name(name) {
        let target_name = zones.reverse_lookup(address)?;
        let target_name = Name::from_ascii(&target_name).ok()?;
        let matches_type = matches!(query.query_type(), RecordType::PTR | RecordType::ANY);
        return Some(if matches_type { vec![build_record(query, RData::PTR(PTR(target_name)))] } else { Vec::new() });
    }
    if let Some((port, host)) = parse_srv_name(name)
        && let Some(answer) = zones.lookup_name(host)
    {
        let name_for_address = |address: &IpAddr| zones.reverse_lookup(*address).unwrap_or_else(|| host.to_owned());
        let matches_type = matches!(query.query_type(), RecordType::SRV | RecordType::ANY);
        let mut target_names: Vec<String> =
            answer.addresses.iter().filter(|_| matches_type).map(name_for_address).collect();
        // List a dual-stack host only once.
        target_names.sort();
        target_names.dedup();
        let target_names = target_names.into_iter().filter_map(|target_name| Name::from_ascii(target_name).ok());
        return Some(
            target_names
                .map(|target_name| build_record(query, RData::SRV(SRV::new(0, 1, port, target_name))))
                .collect(),
        );
    }
    let answer = zones.lookup_name(name)?;
    let matches_type = |address: &&IpAddr| match query.query_type() {
        RecordType::A => address.is_ipv4(),
        RecordType::AAAA => address.is_ipv6(),
        other => other == RecordType::ANY,
    };
    let mut addresses: Vec<IpAddr> = answer.addresses.iter().filter(matches_type).copied().collect();
    if answer.shuffled && !addresses.is_empty() {
        let length = addresses.len();
        addresses.rotate_left(rotation_offset % length);
    }
    let to_rdata = |address| match address {
        IpAddr::V4(address) => RData::A(A(address)),
        IpAddr::V6(address) => RData::AAAA(AAAA(address)),
    };
    Some(addresses.into_iter().map(|address| build_record(query, to_rdata(address))).collect())
}

fn build_record(query: &Query, data: RData) -> Record {
    Record::from_rdata(query.name().clone(), TTL_S, data)
}

/// Port and name of "_80._tcp.web" (RFC 2782).
fn parse_srv_name(name: &str) -> Option<(u16, &str)> {
    let (port, rest) = name.strip_prefix('_')?.split_once('.')?;
    let (protocol, host) = rest.split_once('.')?;
    let is_supported_protocol =
        ["_tcp", "_udp", "_sctp"].iter().any(|supported| protocol.eq_ignore_ascii_case(supported));
    Some((port.parse().ok().filter(|_| is_supported_protocol)?, host))
}

/// The SOA record that sets the negative caching time (RFC 2308, section 3).
fn soa_record(query: &Query) -> Option<Record> {
    let server = Name::from_ascii("skep.").ok()?;
    let ttl_seconds = TTL_S.cast_signed();
    Some(build_record(
        query,
        RData::SOA(SOA::new(server.clone(), server, 1, ttl_seconds, ttl_seconds, ttl_seconds, TTL_S)),
    ))
}

/// The address of "4.3.2.1.in-addr.arpa", or of 32 hexadecimal digits and "ip6.arpa" (RFC 3596, section 2.5).
fn parse_reverse_lookup_name(name: &str) -> Option<IpAddr> {
    let name = name.to_ascii_lowercase();
    if let Some(digits) = name.strip_suffix(".ip6.arpa") {
        let digits: Vec<&str> = digits.rsplit('.').collect();
        let is_complete = digits.len() == 32 && digits.iter().all(|digit| digit.len() == 1);
        return u128::from_str_radix(&digits.concat(), 16)
            .ok()
            .filter(|_| is_complete)
            .map(|bits| Ipv6Addr::from(bits).into());
    }
    let address: Ipv4Addr = name.strip_suffix(".in-addr.arpa")?.parse().ok()?;
    let [a, b, c, d] = address.octets();
    Some(Ipv4Addr::new(d, c, b, a).into())
}

fn build_reply(request: &Message, code: ResponseCode, records: Vec<Record>, transport: Transport) -> Outcome {
    let mut response = Message::response(request.metadata.id, request.metadata.op_code);
    response.metadata.recursion_desired = request.metadata.recursion_desired;
    response.metadata.recursion_available = true;
    response.metadata.response_code = code;
    // A request with several questions is rejected; echo only the first.
    response.add_queries(request.queries.first().cloned());
    if records.is_empty() && matches!(code, ResponseCode::NoError | ResponseCode::NXDomain) {
        response.add_authorities(request.queries.first().and_then(soa_record));
    }
    response.add_answers(records);
    if request.edns.is_some() {
        // An EDNS request gets an EDNS response, even without options (RFC 6891, section 6.1.1).
        let mut edns = Edns::new();
        edns.set_max_payload(UDP_PAYLOAD_MAX);
        response.set_edns(edns);
    }
    let limit = match transport {
        Transport::Udp => usize::from(udp_payload_limit(request)),
        Transport::Tcp => usize::from(u16::MAX),
    };
    match response.to_vec() {
        Ok(bytes) if bytes.len() <= limit => Outcome::Reply(bytes),
        Ok(_) => truncate_response(response, limit).map_or(Outcome::Drop, Outcome::Reply),
        Err(_) => Outcome::Drop,
    }
}

/// Truncates a response to the records that fit. The client retries over TCP (RFC 1035, section 4.2.1; RFC 7766,
/// section 5), or uses them as they are: some C libraries lack TCP support.
fn truncate_response(mut response: Message, size_limit: usize) -> Option<Vec<u8>> {
    response.metadata.truncation = true;
    let answers = std::mem::take(&mut response.answers);
    let mut largest_fitting = response.to_vec().ok()?;
    let (mut fitting_count, mut oversized_count) = (0, answers.len());
    while oversized_count - fitting_count > 1 {
        let record_count = usize::midpoint(fitting_count, oversized_count);
        response.answers = answers.iter().take(record_count).cloned().collect();
        match response.to_vec() {
            Ok(bytes) if bytes.len() <= size_limit => (fitting_count, largest_fitting) = (record_count, bytes),
            _ => oversized_count = record_count,
        }
    }
    Some(largest_fitting)
}

/// The maximum UDP response size for this client.
pub(super) fn udp_payload_limit(request: &Message) -> u16 {
    request.edns.as_ref().map_or(UDP_PAYLOAD_MIN, |edns| edns.max_payload().clamp(UDP_PAYLOAD_MIN, UDP_PAYLOAD_MAX))
}

/// Answers an unparsable request with FORMERR, so that the client need not wait. A message that is itself a response is dropped.
fn format_error_response(request: &[u8]) -> Outcome {
    const RESPONSE_BIT: u8 = 0x80;
    match request {
        [id_high, id_low, flags, ..] if request.len() >= HEADER_LENGTH && flags & RESPONSE_BIT == 0 => {
            let id = u16::from_be_bytes([*id_high, *id_low]);
            Message::error_msg(id, OpCode::Query, ResponseCode::FormErr).to_vec().map_or(Outcome::Drop, Outcome::Reply)
        }
        _ => Outcome::Drop,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use super::super::records::{self, RecordFile};
    use super::*;

    fn zones(addresses: u8) -> (tempfile::TempDir, Zones) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("n.json");
        let mut file = RecordFile::new("app");
        file.subnets = vec!["10.0.0.0/16".parse().unwrap(), "fd00::/64".parse().unwrap()];
        file.has_services = true;
        file.add_address("web", Ipv4Addr::new(10, 0, 1, 2));
        file.add_address("six", Ipv4Addr::new(10, 0, 1, 3));
        file.add_address("six", "fd00::3".parse::<Ipv6Addr>().unwrap());
        for last in 0..addresses {
            file.add_address("tasks.web", Ipv4Addr::new(10, 0, 2, last));
        }
        file.add_name_without_address("gone");
        records::store(&path, &file).unwrap();
        let mut zones = Zones::new(vec![path], Default::default());
        zones.reload_if_changed();
        (directory, zones)
    }

    fn question(name: &str, kind: RecordType) -> Vec<u8> {
        let mut message = Message::query();
        message.metadata.id = 77;
        message.metadata.recursion_desired = true;
        message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
        message.to_vec().unwrap()
    }

    fn ask(zones: &Zones, name: &str, kind: RecordType, rotation: usize, transport: Transport) -> Message {
        match handle_query(&question(name, kind), zones, rotation, transport) {
            Outcome::Reply(bytes) => Message::from_vec(&bytes).unwrap(),
            other => panic!("{name}: {other:?}"),
        }
    }

    fn addresses(message: &Message) -> Vec<Ipv4Addr> {
        message.answers.iter().filter_map(|r| if let RData::A(a) = &r.data { Some(a.0) } else { None }).collect()
    }

    #[test]
    fn dns_answers_forward_and_reverse_queries_from_record_files() {
        let (_directory, zones) = zones(3);
        let web = ask(&zones, "WEB.", RecordType::A, 0, Transport::Udp);
        assert_eq!(addresses(&web), [Ipv4Addr::new(10, 0, 1, 2)]);
        assert_eq!(web.metadata.id, 77);
        let none = ask(&zones, "web.app.", RecordType::AAAA, 0, Transport::Udp);
        assert_eq!((none.metadata.response_code, none.answers.len()), (ResponseCode::NoError, 0));
        assert_eq!(none.authorities.first().map(Record::record_type), Some(RecordType::SOA));
        let service = ask(&zones, "_80._tcp.web.", RecordType::SRV, 0, Transport::Udp);
        assert!(
            matches!(&service.answers[0].data, RData::SRV(srv) if srv.port == 80 && srv.target.to_ascii().starts_with("web.app"))
        );
        assert!(addresses(&ask(&zones, "gone.", RecordType::A, 0, Transport::Udp)).is_empty());
        let reverse = ask(&zones, "2.1.0.10.in-addr.arpa.", RecordType::PTR, 0, Transport::Udp);
        assert!(matches!(&reverse.answers[0].data, RData::PTR(p) if p.0.to_ascii() == "web.app"
            || p.0.to_ascii() == "web.app."));
        assert!(matches!(
            handle_query(&question("example.org.", RecordType::A), &zones, 0, Transport::Udp),
            Outcome::Forward(_, None)
        ));
        let refused = ask(&zones, "web.", RecordType::AXFR, 0, Transport::Tcp);
        assert_eq!(refused.metadata.response_code, ResponseCode::Refused);
    }

    #[test]
    fn unknown_internal_dns_name_gets_nxdomain_without_forwarding() {
        let (directory, _) = zones(1);
        let other = directory.path().join("other.json");
        records::store(&other, &RecordFile::new("shop_default")).unwrap();
        let mut zones = Zones::new(vec![directory.path().join("n.json"), other], Default::default());
        zones.reload_if_changed();
        let ours = [
            ("tasks.lost.", RecordType::AAAA),
            ("Lost.Shop_Default.", RecordType::A),
            ("tasks.lost.shop_default.", RecordType::A),
            ("_80._tcp.tasks.lost.", RecordType::SRV),
            ("web.9.k3x.shop_default.", RecordType::A),
            ("_grpclb._tcp.tasks.lost.", RecordType::SRV),
            ("_grpc_config.web.", RecordType::TXT),
            ("9.9.0.10.in-addr.arpa.", RecordType::PTR),
        ];
        for (name, kind) in ours {
            let response = ask(&zones, name, kind, 0, Transport::Udp);
            assert_eq!(response.metadata.response_code, ResponseCode::NXDomain, "{name}");
            assert_eq!(response.authorities.len(), 1, "{name}");
        }
        let others = [
            (".", RecordType::NS),
            ("org.", RecordType::DS),
            ("printer.", RecordType::A),
            ("lost.app.", RecordType::A),
            ("lost.org.", RecordType::A),
            ("_ldap._tcp.lost.org.", RecordType::SRV),
            ("workshop_default.", RecordType::A),
            ("lost.in.app.", RecordType::A),
            ("9.9.1.10.in-addr.arpa.", RecordType::PTR),
            ("10.in-addr.arpa.", RecordType::SOA),
        ];
        for (name, kind) in others {
            let outcome = handle_query(&question(name, kind), &zones, 0, Transport::Udp);
            assert!(matches!(outcome, Outcome::Forward(_, None)), "{name}");
        }
    }

    #[test]
    fn dns_alias_shadows_only_address_records_of_public_domain() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("n.json");
        let mut file = RecordFile::new("app");
        file.has_services = true;
        for name in ["web", "tasks.web", "web.1.k3x", "example.org"] {
            file.add_address(name, Ipv4Addr::new(10, 0, 1, 2));
        }
        records::store(&path, &file).unwrap();
        let mut zones = Zones::new(vec![path], [("example.com".to_owned(), "web".to_owned())].into());
        zones.reload_if_changed();
        for (name, kind) in
            [("Example.org.", RecordType::MX), ("example.org.", RecordType::TXT), ("example.com.", RecordType::TXT)]
        {
            let outcome = handle_query(&question(name, kind), &zones, 0, Transport::Udp);
            let Outcome::Forward(_, Some(fallback)) = outcome else { panic!("{name}: {outcome:?}") };
            let fallback = Message::from_vec(&fallback).unwrap();
            assert_eq!((fallback.metadata.response_code, fallback.answers.len()), (ResponseCode::NoError, 0), "{name}");
        }
        for kind in [RecordType::AAAA, RecordType::HTTPS, RecordType::CNAME] {
            assert!(ask(&zones, "example.org.", kind, 0, Transport::Udp).answers.is_empty());
        }
        for name in ["web.", "web.app.", "tasks.web.", "web.1.k3x."] {
            assert!(ask(&zones, name, RecordType::TXT, 0, Transport::Udp).answers.is_empty());
        }
    }

    #[test]
    fn dual_stack_dns_name_returns_only_queried_address_family() {
        let (_directory, zones) = zones(1);
        let six = ask(&zones, "six.", RecordType::AAAA, 0, Transport::Udp);
        assert!(matches!(&six.answers[..], [only] if only.data == RData::AAAA(AAAA("fd00::3".parse().unwrap()))));
        let four = ask(&zones, "six.", RecordType::A, 1, Transport::Udp);
        assert_eq!(addresses(&four), [Ipv4Addr::new(10, 0, 1, 3)]);
        let name = format!("3.{}0.0.d.f.ip6.arpa.", "0.".repeat(27));
        let reverse = ask(&zones, &name, RecordType::PTR, 0, Transport::Udp);
        assert!(matches!(&reverse.answers[0].data, RData::PTR(p) if p.0.to_ascii().starts_with("six.app")));
        assert_eq!(ask(&zones, "_80._tcp.six.", RecordType::SRV, 0, Transport::Udp).answers.len(), 1);
    }

    #[test]
    fn shuffled_dns_answers_rotate_first_address() {
        let (_directory, zones) = zones(3);
        let first: Vec<_> = (0..3)
            .map(|rotation| addresses(&ask(&zones, "tasks.web.", RecordType::A, rotation, Transport::Udp))[0])
            .collect();
        assert_eq!(first.iter().collect::<std::collections::BTreeSet<_>>().len(), 3);
    }

    #[test]
    fn long_dns_answer_is_truncated_over_udp_only() {
        let (_directory, zones) = zones(200);
        let udp = ask(&zones, "tasks.web.", RecordType::A, 0, Transport::Udp);
        // 512 octets minus header and question, at 16 octets per address.
        assert!(udp.metadata.truncation);
        assert_eq!(udp.answers.len(), 30);
        let tcp = ask(&zones, "tasks.web.", RecordType::A, 0, Transport::Tcp);
        assert_eq!(tcp.answers.len(), 200);
    }

    #[test]
    fn edns_query_gets_edns_response_or_badvers() {
        let (_directory, zones) = zones(200);
        let edns_query = |name: &str, version: u8| {
            let mut message = Message::from_vec(&question(name, RecordType::A)).unwrap();
            let mut edns = Edns::new();
            edns.set_max_payload(1232).set_version(version);
            message.set_edns(edns);
            match handle_query(&message.to_vec().unwrap(), &zones, 0, Transport::Udp) {
                Outcome::Reply(bytes) => Message::from_vec(&bytes).unwrap(),
                other => panic!("{other:?}"),
            }
        };
        let web = edns_query("web.", 0);
        assert_eq!(addresses(&web), [Ipv4Addr::new(10, 0, 1, 2)]);
        assert_eq!(web.edns.map(|edns| (edns.version(), edns.max_payload())), Some((0, UDP_PAYLOAD_MAX)));
        let long = edns_query("tasks.web.", 0);
        assert!(long.metadata.truncation && long.edns.is_some());
        let later = edns_query("web.", 1);
        // Compare numerically: BADVERS shares its code with BADSIG.
        assert_eq!((u16::from(later.metadata.response_code), later.answers.len()), (ResponseCode::BADVERS.into(), 0));
        assert_eq!(later.edns.map(|edns| edns.version()), Some(0));
        let plain = super::tests::ask(&zones, "web.", RecordType::A, 0, Transport::Udp);
        assert!(plain.edns.is_none());
    }

    #[test]
    fn large_edns_payload_size_avoids_udp_truncation() {
        let (_directory, zones) = zones(200);
        let mut message = Message::from_vec(&question("tasks.web.", RecordType::A)).unwrap();
        let mut edns = Edns::new();
        edns.set_max_payload(8192);
        message.set_edns(edns);
        let Outcome::Reply(bytes) = handle_query(&message.to_vec().unwrap(), &zones, 0, Transport::Udp) else {
            panic!()
        };
        let all = Message::from_vec(&bytes).unwrap();
        assert_eq!((all.metadata.truncation, all.answers.len()), (false, 200));
    }

    #[test]
    fn hostile_dns_messages_get_formerr_or_are_dropped() {
        let (_directory, zones) = zones(1);
        // A compression pointer that points at itself.
        let mut looped = question("web.", RecordType::A);
        looped.splice(12..17, [0xc0, 12]);
        // The header announces 65,535 questions, but only one follows.
        let mut many = question("web.", RecordType::A);
        many[4..6].copy_from_slice(&[0xff, 0xff]);
        for bytes in [looped, many] {
            let Outcome::Reply(bytes) = handle_query(&bytes, &zones, 0, Transport::Udp) else { panic!() };
            assert_eq!(Message::from_vec(&bytes).unwrap().metadata.response_code, ResponseCode::FormErr);
        }
        let mut response = question("web.", RecordType::A);
        response[2] |= 0x80;
        assert!(matches!(handle_query(&response, &zones, 0, Transport::Udp), Outcome::Drop));
        assert!(matches!(handle_query(&[1, 2, 3], &zones, 0, Transport::Udp), Outcome::Drop));
    }

    /// For any input, the reply has the query's ID and respects the transport's size limit.
    #[test]
    fn hostile_dns_queries_get_bounded_reply_or_none() {
        let (_directory, zones) = zones(200);
        let cases = [
            ("web.", RecordType::A),
            ("six.app.", RecordType::AAAA),
            ("tasks.web.", RecordType::A),
            ("_80._tcp.tasks.web.", RecordType::SRV),
            ("2.1.0.10.in-addr.arpa.", RecordType::PTR),
            ("example.org.", RecordType::A),
        ];
        let mut valid = cases.map(|(name, kind)| question(name, kind)).to_vec();
        let mut several = Message::from_vec(&valid[2]).unwrap();
        several.add_queries(cases.map(|(name, kind)| Query::query(Name::from_ascii(name).unwrap(), kind)));
        several.set_edns(Edns::new());
        valid.push(several.to_vec().unwrap());
        skep_test_support::fuzz_bytes::each(&valid, |request| {
            for (transport, max_length) in [(Transport::Udp, UDP_PAYLOAD_MAX), (Transport::Tcp, u16::MAX)] {
                if let Outcome::Reply(reply) = handle_query(request, &zones, 3, transport) {
                    assert!(reply.len() <= usize::from(max_length) && reply[..2] == request[..2], "{reply:?}");
                }
            }
            // Also fuzz the parsers for upstream responses.
            let _ = (super::raw_question(request), is_server_failure(request));
        });
    }
}
