//! Certificates, ACME challenges and HTTP/2.

use std::sync::Arc;

use http::Request;
use http_body_util::BodyExt;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use skep_proxy::Update;
use skep_routes::config::{Certificate, Challenge, ChallengeResponse, Entry, ExternalServer};
use skep_routes::{ForwardAuth, Middleware, Protocol, Redacted};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use crate::fixture::*;

fn self_signed(host: &str) -> Certificate {
    let issued = rcgen::generate_simple_self_signed([host.to_owned()]).unwrap();
    Certificate {
        host: host.into(),
        chain_pem: issued.cert.pem(),
        key_pem: Redacted(issued.signing_key.serialize_pem()),
    }
}

fn install(proxy: &Fixture, host: &str) -> Certificate {
    let certificate = self_signed(host);
    proxy.put(Entry::Certificate(certificate.clone()));
    certificate
}

/// Fails unless the proxy presents `expected`.
async fn connect(
    proxy: &Fixture,
    host: &'static str,
    protocol: &str,
    expected: &Certificate,
) -> std::io::Result<TlsStream<TcpStream>> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(expected.chain_pem.as_bytes()).unwrap()).unwrap();
    let mut config = rustls::ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec![protocol.into()];
    tokio_rustls::TlsConnector::from(Arc::new(config))
        .connect(host.try_into().unwrap(), TcpStream::connect(proxy.https).await?)
        .await
}

#[tokio::test]
async fn proxy_selects_certificate_by_name_and_ignores_invalid_update() {
    let proxy = Fixture::new([]).await;
    let [exact, wildcard, _, address] =
        ["a.b.test", "*.b.test", "10.0.0.1", "127.0.0.1"].map(|host| install(&proxy, host));
    let invalid = Entry::Certificate(Certificate { key_pem: Redacted("none".into()), ..exact.clone() });
    assert_eq!(proxy.proxy.apply(Update { put: vec![invalid.into()], ..Update::default() }).len(), 1);
    for (host, certificate) in [("a.b.test", &exact), ("c.b.test", &wildcard), ("127.0.0.1", &address)] {
        connect(&proxy, host, "http/1.1", certificate).await.unwrap();
    }
    check(&connect(&proxy, "other.test", "h2", &exact).await.unwrap_err().to_string(), &["invalid peer certificate"]);
}

#[tokio::test]
async fn acme_challenges_take_precedence_over_routes() {
    let proxy = Fixture::new([route("a.test", [Middleware::Allow(vec![])])]).await;
    let response = ChallengeResponse::Http { token: "t".into(), key_authorization: "t.key".into() };
    proxy.put(Entry::Challenge(Challenge { host: "a.test".into(), response }));
    check(&proxy.get("a.test/.well-known/acme-challenge/t", "").await, &["200 OK", "\r\n\r\nt.key"]);
    check(&proxy.get("a.test/.well-known/acme-challenge/u", "").await, &["403 Forbidden"]);
    let (usual, challenge) = (install(&proxy, "a.test"), self_signed("a.test"));
    proxy.put(Entry::Challenge(Challenge {
        host: "a.test".into(),
        response: ChallengeResponse::TlsAlpn(challenge.clone()),
    }));
    connect(&proxy, "a.test", "acme-tls/1", &challenge).await.unwrap();
    connect(&proxy, "a.test", "h2", &usual).await.unwrap();
}

#[tokio::test]
async fn proxy_forwards_http2_to_http1_and_h2c_tasks_and_ends_with_goaway() {
    let mut h2c = route("a.test/h2c", []);
    h2c.target.as_mut().unwrap().protocol = Protocol::H2c;
    let mut plain = route("a.test/plain", []);
    plain.matcher.schemes = skep_routes::Schemes::Http;
    let proxy = Fixture::new([route("a.test", []), h2c, plain]).await;
    let stream = connect(&proxy, "a.test", "h2", &install(&proxy, "a.test")).await.unwrap();
    let (sender, driver) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
    let driver = tokio::spawn(driver);
    let post = async |path: &str| {
        let request = Request::post(format!("https://a.test{path}")).header("cookie", "a=1").header("cookie", "b=2");
        let response = sender
            .clone()
            .send_request(request.header("te", "trailers").body("body".to_owned()).unwrap())
            .await
            .unwrap();
        String::from_utf8(response.collect().await.unwrap().to_bytes().into()).unwrap()
    };
    check(&post("/").await, &["POST / HTTP/1.1", "\nhost=a.test\n", "cookie=a=1; b=2\n", "proto=https\n", "\n\nbody"]);
    for response in soon(futures::future::join_all((0..120).map(|_| post("/h2c")))).await {
        check(&response, &["POST http://a.test/h2c HTTP/2.0", "te=trailers\n", "\n\nbody"]);
    }
    check(&post("/plain").await, &["No route"]);
    let head =
        sender.clone().send_request(Request::head("https://b.test/").body(String::new()).unwrap()).await.unwrap();
    assert_eq!(head.collect().await.unwrap().to_bytes(), "");
    proxy.proxy.retire();
    check(&post("/").await, &["task one"]);
    soon(driver).await.unwrap().unwrap();
    soon(proxy.serving).await.unwrap().unwrap();
}

#[tokio::test]
async fn external_forward_auth_server_needs_trusted_certificate() {
    let server = Fixture::new([route("auth.test", [])]).await;
    let url = "https://auth.test".to_owned();
    let proxy = Fixture::new([route(
        "a.test",
        [Middleware::ForwardAuth(ForwardAuth { url: url.clone(), ..ForwardAuth::default() })],
    )])
    .await;
    for (root, status) in [(install(&server, "auth.test"), "200 OK"), (self_signed("auth.test"), "502 Bad")] {
        proxy.put(Entry::ExternalServer(ExternalServer {
            url: url.clone(),
            addresses: vec![server.https],
            roots_pem: root.chain_pem,
        }));
        check(&proxy.get("a.test", "").await, &[status]);
    }
}
