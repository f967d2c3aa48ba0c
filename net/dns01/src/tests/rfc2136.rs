//! Dynamic updates and their signatures.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hickory_proto::op::{Message, OpCode, ResponseCode};
use hickory_proto::rr::rdata::tsig::TsigAlgorithm;
use hickory_proto::rr::{DNSClass, TSigResponseContext, TSigner};
use skep_http::ClientSettings;

use super::server::{Records, bind};
use super::{CREDENTIAL, NAME, assert_fails, parse};
use crate::parse_name;

fn signer(key: &str) -> TSigner {
    TSigner::new(STANDARD.decode(key).unwrap(), TsigAlgorithm::HmacSha256, parse_name("acme").unwrap(), 300).unwrap()
}

/// Starts a primary server that signs its successes with `reply_key`. Returns a secret for it.
async fn start(reply_key: Option<&'static str>) -> String {
    let ([sockets], records) = (bind(["127.0.0.1"]).await, Records::new("example.test SOA, ns.test A 127.0.0.1"));
    let server = sockets.serve(move |bytes| {
        let request = Message::from_vec(bytes).unwrap();
        if request.op_code == OpCode::Query {
            return records.answer(bytes);
        }
        assert_eq!(request.queries[0].name, parse_name("example.test").unwrap());
        let mut reply = Message::response(request.id, OpCode::Update);
        let context = if let Ok((mac, time, _)) = signer(CREDENTIAL).verify_message_byte(bytes, None, true) {
            let (mut records, update) = (records.0.lock().unwrap(), &request.authorities[0]);
            records.retain(|record| (&record.name, &record.data) != (&update.name, &update.data));
            match update.dns_class {
                DNSClass::IN => records.push(update.clone()),
                class => assert_eq!((class, update.ttl), (DNSClass::NONE, 0)),
            }
            reply_key.map(|key| TSigResponseContext::new(request.id, time, signer(key), mac, None))
        } else {
            reply.metadata.response_code = ResponseCode::NotAuth;
            Some(TSigResponseContext::bad_signature(request.id, 0, signer(CREDENTIAL)))
        };
        reply.signature = context.map(|context| context.sign(&reply.to_vec().unwrap()).unwrap());
        reply
    });
    let port = server.port();
    format!(
        "provider=rfc2136 server=ns.test:{port} key-name=acme key-secret={CREDENTIAL} resolvers={server} check-servers={server}"
    )
}

#[tokio::test]
async fn rfc2136_update_changes_only_specified_txt_value() {
    let solver = parse(&start(Some(CREDENTIAL)).await).unwrap();
    for value in ["one", "two", "one"] {
        solver.add(&ClientSettings::default(), NAME, value).await.unwrap();
    }
    solver.check(NAME, "one").await.unwrap();
    solver.remove(&ClientSettings::default(), NAME, "one").await.unwrap();
    assert_fails(solver.check(NAME, "one").await, "does not have");
    solver.check(NAME, "two").await.unwrap();
}

#[tokio::test]
async fn rfc2136_success_reply_without_valid_signature_is_rejected() {
    for reply_key in [None, Some("b3RoZXI=")] {
        let solver = parse(&start(reply_key).await).unwrap();
        assert_fails(solver.add(&ClientSettings::default(), NAME, "one").await, "without a valid signature");
    }
}

#[tokio::test]
async fn rfc2136_errors_name_setting_to_correct() {
    let secret = start(Some(CREDENTIAL)).await;
    for (secret, name, expected) in [
        (secret.replace(CREDENTIAL, "b3RoZXI="), NAME, "(BADSIG): check key-secret"),
        (format!("{secret} zone=other.test"), NAME, "correct the secret's zone"),
        (secret, "a.other.test", "check the secret's server"),
    ] {
        assert_fails(parse(&secret).unwrap().add(&ClientSettings::default(), name, "one").await, expected);
    }
}
