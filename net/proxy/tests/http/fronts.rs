//! Serving behind a CDN or load balancer.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::{DigitallySignedStruct, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use skep_routes::config::{Certificate, Challenge, ChallengeResponse, Entry, FALLBACK_HOST, Settings};
use skep_routes::{Declaration, FrontSettings, Redacted, ServiceInput};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use crate::fixture::*;

const TRUSTED: &str = "127.0.0.1 10.0.0.0/8";
const HTTPS: &str = "X-Forwarded-Proto: https\r\n";
const MIDDLEWARES: [&str; 4] = [
    "middlewares.auth.basicauth.users=ada:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=",
    "middlewares.lan.ipallowlist.sourcerange=192.168.0.0/16",
    "middlewares.secure.redirectscheme.scheme=https",
    "services.web.loadbalancer.server.port=80",
];

fn trust(proxy: &Fixture, networks: &str, header: &str) {
    let networks = Vec::from_iter(networks.split_whitespace().map(str::to_owned));
    let front = FrontSettings::parse(&networks, header, "/ping").unwrap();
    proxy.put(Entry::Settings(Settings { front, is_acme_on: Some(false), ..settings() }));
}

/// A proxy that trusts the test. A router is its rule, entrypoint and middlewares.
async fn behind_front(routes: &[&str], routers: &[(&str, &str, &str)]) -> Fixture {
    let options = routers.iter().enumerate().flat_map(|(index, (rule, entrypoint, middlewares))| {
        [("rule", rule), ("entrypoints", entrypoint), ("middlewares", middlewares)]
            .map(|(key, value)| format!("routers.r{index}.{key}={value}"))
    });
    let lines = Vec::from_iter(options.chain(MIDDLEWARES.map(str::to_owned)));
    let pairs = lines.iter().filter_map(|line| line.split_once('=')).filter(|(_, value)| !value.is_empty());
    let input = ServiceInput {
        id: "web",
        name: "web",
        aliases: Vec::new(),
        labels: &pairs.map(|(key, value)| (format!("traefik.http.{key}"), value.to_owned())).collect(),
        routes: &Vec::from_iter(routes.iter().map(ToString::to_string)),
        published_targets: Vec::new(),
    };
    let mut resolved = skep_routes::resolve(
        &[&Declaration::parse(&input, (!routers.is_empty()).then(Default::default).as_ref())],
        &Default::default(),
        &Default::default(),
    )
    .0;
    assert_eq!(resolved.problems, []);
    let proxy = Fixture::new(resolved.services.remove(0).routes).await;
    trust(&proxy, TRUSTED, "");
    proxy
}

fn from(chain: &str) -> String {
    format!("{HTTPS}X-Forwarded-For: {chain}\r\n")
}

#[tokio::test]
async fn client_ip_is_rightmost_untrusted_x_forwarded_for_address() {
    let proxy = behind_front(&["a.test:80"], &[]).await;
    for (chain, client) in [
        ("203.0.113.7", "203.0.113.7"),
        ("10.9.9.9, nonsense, 203.0.113.7,10.0.0.1", "203.0.113.7"),
        ("192.0.2.1\r\nX-Forwarded-For: 203.0.113.7:4711", "203.0.113.7"),
        ("[2001:db8::1]:443, ::ffff:10.0.0.1", "2001:db8::1"),
        ("10.0.0.2, 10.0.0.1", "10.0.0.2"),
    ] {
        let parts = [&*format!("x-real-ip={client}\n"), ", 127.0.0.1\n", "proto=https\n", "port=443\n"];
        check(&proxy.get("a.test", &from(chain)).await, &parts);
    }
    check(&proxy.get("a.test:8443", HTTPS).await, &["x-real-ip=127.0.0.1\n", "port=8443\n"]);
    check(&proxy.get("a.test", "X-Forwarded-Proto: https, http\r\n").await, &["301 Moved", "https://a.test/"]);
}

#[tokio::test]
async fn malformed_x_forwarded_for_does_not_fall_back_to_front_proxy_address() {
    let proxy = behind_front(&["a.test:80,allow=127.0.0.1,allow=10.0.0.0/8"], &[]).await;
    for chain in ["", "unknown", "10.0.0.1,", "ä, 10.0.0.1", "010.0.0.1", &["10.0.0.1"; 40].join(",")] {
        check(&proxy.get("a.test", &from(chain)).await, &["400 Bad", "client address"]);
    }
    check(&proxy.get("a.test", &from("ä, 203.0.113.7")).await, &["403 Forbidden"]);
    check(&proxy.get("a.test", &from("203.0.113.7\r\nConnection: X-Forwarded-For")).await, &["403 Forbidden"]);
    check(&proxy.get("a.test", "X-Forwarded-Proto: ftp\r\n").await, &["400 Bad"]);
    trust(&proxy, TRUSTED, "CF-Connecting-IP");
    for value in ["", "unknown", "203.0.113.7, 10.0.0.1", "10.0.0.1\r\nCF-Connecting-IP: 10.0.0.1"] {
        check(&proxy.get("a.test", &format!("{HTTPS}CF-Connecting-IP: {value}\r\n")).await, &["400 Bad"]);
    }
    check(&proxy.get("a.test", &from("203.0.113.7")).await, &["403 Forbidden"]);
}

#[tokio::test]
async fn only_trusted_front_proxy_can_set_forwarding_headers() {
    let proxy = behind_front(&["a.test:80,tls=off", "b.test:80,allow=192.0.2.0/24"], &[]).await;
    let headers = from("203.0.113.9")
        + "CF-Connecting-IP: 203.0.113.7\r\nX-Forwarded-Email: ada\r\nX-Forwarded-Host: b.test\r\n\
           CF_Connecting_IP: forged\r\nX_Forwarded_For: forged\r\nX-Forwarded-User_Name: forged\r\nX-Real-IP: forged\r\n\
           Forwarded: for=forged\r\nX-Hop: forged\r\nConnection: X-Real-IP, x-hop, CF-Connecting-IP\r\n";
    trust(&proxy, TRUSTED, "CF-Connecting-IP");
    let passed = ["x-real-ip=203.0.113.7\n", "cf-connecting-ip=203", "email=ada\n", "\nhost=a.test\n", "!forged"];
    check(&proxy.get("a.test", &headers).await, &passed);
    trust(&proxy, "10.0.0.0/8", "CF-Connecting-IP");
    let replaced = ["x-real-ip=127.0.0.1\n", "proto=http\n", "!203.0.", "!ada", "!b.test", "!forged"];
    check(&proxy.get("a.test", &headers).await, &replaced);
}

#[tokio::test]
async fn forwarded_client_address_is_resolved_per_request() {
    let proxy = behind_front(&["a.test:80,allow=203.0.113.0/24,rate-limit=1/h,sticky"], &[]).await;
    let mut stream = proxy.open("").await;
    for (client, expected) in
        [("203.0.113.1", "; Secure"), ("203.0.113.1", "429 Too"), ("192.0.2.1", "403 For"), ("203.0.113.2", "200 OK")]
    {
        write(&mut stream, format!("HEAD / HTTP/1.1\r\nHost: a.test\r\n{}\r\n", from(client))).await;
        check(&read_head(&mut stream).await, &[expected]);
    }
    drop(stream);
    check(&proxy.get("a.test/ping", "").await, &["200 OK"]);
    proxy.proxy.retire();
    soon(proxy.serving).await.unwrap().unwrap();
    let log = String::from_utf8(proxy.log.0.lock().unwrap().clone()).unwrap();
    check(&log, &[r#""client":"192.0.2.1","front":"127.0.0.1","scheme":"https""#, "!/ping"]);
}

#[tokio::test]
async fn x_forwarded_proto_https_cannot_bypass_access_rules_of_http_or_https_routers() {
    const HOST: &str = "Host(`a.test`)";
    const PATH: &str = "Host(`a.test`) && PathPrefix(`/a`)";
    for (routers, status) in [
        (&[(HOST, "web", "")][..], 200),
        (&[(HOST, "web", "secure")], 200),
        (&[(HOST, "websecure", "")], 200),
        (&[(HOST, "web", "secure"), (HOST, "websecure", "")], 200),
        (&[(HOST, "web", "secure"), (HOST, "websecure", "auth")], 401),
        (&[(HOST, "web", ""), (HOST, "websecure", "auth")], 401),
        (&[(PATH, "web", "secure"), (HOST, "websecure", "auth")], 401),
        (&[(PATH, "web", "auth"), (HOST, "web,websecure", "")], 401),
        (&[(HOST, "web", "auth"), (PATH, "websecure", "")], 403),
        (&[(HOST, "web", "secure,auth"), (HOST, "websecure", "")], 401),
        (&[(HOST, "web", "lan"), (HOST, "websecure", "auth")], 403),
        (&[(HOST, "web", "secure"), ("Host(`a.test`) && ClientIP(`192.168.0.0/16`)", "websecure", "")], 403),
    ] {
        let response = behind_front(&[], routers).await.get("a.test/a", HTTPS).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{routers:?}: {response}");
    }
}

#[tokio::test]
async fn proxy_health_path_is_served_with_any_or_no_host_header() {
    let proxy = behind_front(&["a.test:80,allow=192.0.2.1"], &[]).await;
    trust(&proxy, "", "");
    for url in ["a.test/ping", "10.0.0.1/ping?probe"] {
        check(&proxy.get(url, "").await, &["200 OK", "no-store", "\r\n\r\nOK"]);
    }
    check(&proxy.send("OPTIONS /ping HTTP/1.0\r\n\r\n").await, &["200 OK"]);
    check(&proxy.get("b.test/ping/more", "").await, &["404 Not"]);
}

#[tokio::test]
async fn proxy_returns_503_instead_of_https_redirect_if_host_cannot_get_certificate() {
    let routes = ["a.example.com:80", "b.example.com:80", "*.c.internal:80"];
    let proxy = behind_front(&routes, &[("PathPrefix(`/app`)", "", "auth")]).await;
    trust(&proxy, "", "");
    install_fallback(&proxy, "b.example.com");
    for url in ["a.example.com", "other.test/app"] {
        check(&proxy.get(url, "").await, &["503 Service", "no certificate"]);
    }
    for url in ["b.example.com", "x.c.internal/app"] {
        check(&proxy.get(url, "").await, &["301 Moved"]);
    }
    proxy.put(Entry::Settings(Settings { is_acme_on: Some(true), ..settings() }));
    check(&proxy.get("a.example.com", "").await, &["301 Moved"]);
}

#[tokio::test]
async fn host_without_certificate_serves_fallback_certificate_and_acme_challenge() {
    let proxy = behind_front(&["a.test:80"], &[]).await;
    let response = ChallengeResponse::Http { token: "t".into(), key_authorization: "t.key".into() };
    proxy.put(Entry::Challenge(Challenge { host: "a.test".into(), response }));
    // No SNI is sent for an address.
    let names = ["a.test", "127.0.0.1"];
    for name in names {
        let mut stream = connect_unverified(&proxy, name, "http/1.1").await.unwrap();
        stream.write_all(b"GET /.well-known/acme-challenge/t HTTP/1.1\r\nHost: a.test\r\n\r\n").await.unwrap();
        check(&read_until(&mut stream, "t.key").await, &["200 OK"]);
        stream.write_all(b"GET / HTTP/1.1\r\nHost: a.test\r\nX-Forwarded-Proto: http\r\n\r\n").await.unwrap();
        check(&read_head(&mut stream).await, &["301 Moved"]);
    }
    let fallback = install_fallback(&proxy, "origin.test");
    for name in names {
        let stream = connect_unverified(&proxy, name, "h2").await.unwrap();
        assert_eq!(stream.get_ref().1.peer_certificates().unwrap()[0], fallback);
    }
    connect_unverified(&proxy, "a.test", "acme-tls/1").await.unwrap_err();
}

fn install_fallback(proxy: &Fixture, name: &str) -> CertificateDer<'static> {
    let issued = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
    let key_pem = Redacted(issued.signing_key.serialize_pem());
    proxy.put(Entry::Certificate(Certificate { host: FALLBACK_HOST.into(), chain_pem: issued.cert.pem(), key_pem }));
    issued.cert.der().clone()
}

async fn connect_unverified(proxy: &Fixture, name: &'static str, alpn: &str) -> std::io::Result<TlsStream<TcpStream>> {
    let builder = rustls::ClientConfig::builder().dangerous().with_custom_certificate_verifier(Arc::new(AcceptAll));
    let mut config = builder.with_no_client_auth();
    config.alpn_protocols = vec![alpn.into()];
    let stream = TcpStream::connect(proxy.https).await?;
    tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name.try_into().unwrap(), stream).await
}

#[derive(Debug)]
struct AcceptAll;

type Verified<T = HandshakeSignatureValid> = Result<T, rustls::Error>;

impl ServerCertVerifier for AcceptAll {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Verified<ServerCertVerified> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(&self, _: &[u8], _: &CertificateDer<'_>, _: &DigitallySignedStruct) -> Verified {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(&self, _: &[u8], _: &CertificateDer<'_>, _: &DigitallySignedStruct) -> Verified {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}

#[tokio::test]
async fn front_proxy_connection_outlasts_client_keep_alive_timeout() {
    let limits = skep_proxy::Limits { keep_alive: std::time::Duration::from_millis(100), ..Default::default() };
    let proxy = Fixture::with_limits([route("a.test", [])], limits).await;
    trust(&proxy, TRUSTED, "");
    let mut front = proxy.open(GET.replace("GET", "HEAD")).await;
    check(&read_head(&mut front).await, &["200 OK"]);
    trust(&proxy, "", "");
    check(&proxy.send(GET).await, &["200 OK", "!close"]);
    write(&mut front, GET).await;
    check(&read_head(&mut front).await, &["200 OK"]);
}
