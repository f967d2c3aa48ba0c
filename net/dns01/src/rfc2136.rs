//! Dynamic updates (RFC 2136), signed with TSIG (RFC 8945).

use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hickory_proto::op::{Message, OpCode, ResponseCode};
use hickory_proto::rr::rdata::TXT;
use hickory_proto::rr::rdata::tsig::{TsigAlgorithm, TsigError};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType, TSigVerifier, TSigner};
use skep_http::dns::{Reply, exchange, query};

use crate::config::parse_address;
use crate::fields::Fields;
use crate::resolver::Resolver;
use crate::{Change, DNS_PORT, Error, Result, display_name, parse_name};

const TTL_SECONDS: u32 = 60;
/// The allowed clock difference between this host and the DNS server.
const FUDGE_SECONDS: u16 = 300;

pub(crate) struct Rfc2136 {
    server: Server,
    /// The zone to update; `None` means that it is looked up at the server.
    zone: Option<Name>,
    signer: TSigner,
}

enum Server {
    Address(SocketAddr),
    Host(Name, u16),
}

impl Rfc2136 {
    pub(crate) fn parse(fields: &mut Fields<'_>) -> Result<Self> {
        let server = fields.required("server", "the primary name server, as HOST or HOST:PORT", parse_server)?;
        let name = fields.required("key-name", "the name of the TSIG key", |text| parse_name(text).ok())?;
        let key = fields.required("key-secret", "the TSIG key in base64", |text| STANDARD.decode(text).ok())?;
        let algorithm =
            fields.optional("key-algorithm", "hmac-sha256, hmac-sha384 or hmac-sha512", |text| {
                match text.trim_end_matches('.').to_ascii_lowercase().as_str() {
                    "hmac-sha256" => Some(TsigAlgorithm::HmacSha256),
                    "hmac-sha384" => Some(TsigAlgorithm::HmacSha384),
                    "hmac-sha512" => Some(TsigAlgorithm::HmacSha512),
                    _ => None,
                }
            })?;
        let zone = fields.optional("zone", "a domain name in ASCII", |text| parse_name(text).ok())?;
        let signer = TSigner::new(key, algorithm.unwrap_or(TsigAlgorithm::HmacSha256), name, FUDGE_SECONDS);
        Ok(Self { server, zone, signer: signer.map_err(|error| Error::new(error.to_string()))? })
    }

    pub(crate) async fn apply(&self, resolver: &Resolver, change: Change, name: &Name, txt_value: &str) -> Result<()> {
        let addresses = match &self.server {
            Server::Address(address) => vec![*address],
            Server::Host(host, port) => {
                resolver.addresses(host).await?.into_iter().map(|ip| (ip, *port).into()).collect()
            }
        };
        let zone = match &self.zone {
            Some(zone) => zone.clone(),
            None => Resolver::for_primary(addresses.clone()).zone(name).await?,
        };
        let update_error = |problem: &str| {
            Error::new(format!("cannot update {} in the zone {}: {problem}", display_name(name), display_name(&zone)))
        };
        if !zone.zone_of(name) {
            return Err(update_error("the name is outside it; delegate it with a CNAME, or correct the secret's zone"));
        }
        let mut request = update_message(&zone, change, name, txt_value);
        #[allow(clippy::disallowed_methods, reason = "the server compares it with the real time")]
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let verifier = request.finalize(&self.signer, now).map_err(|error| update_error(&error.to_string()))?;
        let mut failures = Vec::new();
        for address in addresses {
            match exchange(address, &request).await {
                Ok(reply) => {
                    return check_reply(&reply, verifier)
                        .map_err(|problem| update_error(&format!("{address} {problem}")));
                }
                Err(error) => failures.push(format!("{address} does not answer: {error}")),
            }
        }
        Err(update_error(&format!("{}; check the secret's server", failures.join(", "))))
    }
}

fn parse_server(text: &str) -> Option<Server> {
    if let Some(address) = parse_address(text) {
        return Some(Server::Address(address));
    }
    let (host, port) = match text.split_once(':') {
        Some((host, port)) => (host, port.parse::<NonZeroU16>().ok()?.get()),
        None => (text, DNS_PORT),
    };
    Some(Server::Host(parse_name(host).ok()?, port))
}

/// Builds the update message. The update has no prerequisites, so it may be repeated.
fn update_message(zone: &Name, change: Change, name: &Name, value: &str) -> Message {
    let mut record = Record::from_rdata(name.clone(), TTL_SECONDS, RData::TXT(TXT::new(vec![value.to_owned()])));
    if change == Change::Remove {
        // Class NONE with TTL 0 deletes one record from a record set (RFC 2136, section 2.5.4).
        (record.dns_class, record.ttl) = (DNSClass::NONE, 0);
    }
    let mut message = query(zone, RecordType::SOA);
    message.metadata.op_code = OpCode::Update;
    message.add_authority(record);
    message
}

/// Checks the reply to a dynamic update. Only a success needs a valid TSIG signature, because a server cannot sign with a key that it
/// rejects.
fn check_reply(reply: &Reply, verifier: Option<TSigVerifier>) -> std::result::Result<(), String> {
    let signature = reply.message.signature().map(|record| &record.data);
    let remedy = match (signature.and_then(|signature| signature.error), reply.message.response_code) {
        (None, ResponseCode::NoError) => {
            // hickory subtracts the TSIG fudge from the signing time without checking for underflow.
            let has_valid_time = signature.is_some_and(|signature| signature.time >= u64::from(signature.fudge));
            if has_valid_time && verifier.is_some_and(|mut verifier| verifier.verify(&reply.bytes).is_ok()) {
                return Ok(());
            }
            "without a valid signature: check that it is the primary server and has the key"
        }
        (Some(TsigError::BadKey), _) => {
            "(BADKEY): check key-name and key-algorithm, and that the key may update this name"
        }
        (Some(TsigError::BadSig), _) => "(BADSIG): check key-secret",
        (Some(TsigError::BadTime), _) => "(BADTIME): set its clock and the leader's",
        _ => "to the update: check that it is the zone's primary server, and that the key may update this name",
    };
    Err(format!("answers {} {remedy}", reply.code()))
}
