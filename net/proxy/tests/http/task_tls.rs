//! TLS to tasks and to authentication servers.

use std::net::SocketAddr;
use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use skep_routes::config::{Entry, ExternalServer};
use skep_routes::{Route, TaskTls};
use tokio::net::{TcpListener, TcpStream};

use crate::fixture::*;
use crate::labels::{with_middlewares, with_options};

fn authority() -> CertifiedIssuer<'static, KeyPair> {
    let mut parameters = CertificateParams::new(["task.test".to_owned()]).unwrap();
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(parameters, KeyPair::generate().unwrap()).unwrap()
}

/// A task that echoes over TLS. The key need not be the certificate's.
async fn tls_echo(certificate: &rcgen::Certificate, key: &KeyPair) -> SocketAddr {
    tls_echo_with_alpn(certificate, key, &[]).await
}

async fn tls_echo_with_alpn(certificate: &rcgen::Certificate, key: &KeyPair, protocols: &[&str]) -> SocketAddr {
    let provider = rustls::crypto::ring::default_provider();
    let key = provider.key_provider.load_private_key(key.serialize_der().try_into().unwrap()).unwrap();
    let identity = rustls::sign::CertifiedKey::new(vec![certificate.der().clone()], key);
    let mut config = rustls::ServerConfig::builder_with_provider(provider.into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(identity)));
    config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let (listener, inner) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), echo("tls").await);
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let accepted = acceptor.accept(stream);
            tokio::spawn(async move {
                tokio::io::copy_bidirectional(&mut accepted.await?, &mut TcpStream::connect(inner).await?).await
            });
        }
    });
    address
}

fn verified(host: &str, name: &str, roots_pem: String) -> Route {
    let mut route = route(host, []);
    route.target.as_mut().unwrap().tls = Some(TaskTls { server_name: name.into(), roots_pem, ..TaskTls::default() });
    route
}

#[tokio::test]
async fn proxy_verifies_same_backend_certificate_with_each_routes_tls_settings() {
    let (ca, key) = (authority(), KeyPair::generate().unwrap());
    let mut parameters = CertificateParams::new(["task.test".to_owned()]).unwrap();
    let valid = parameters.signed_by(&key, &ca).unwrap();
    parameters.not_after = rcgen::date_time_ymd(2001, 1, 1);
    let expired = parameters.signed_by(&key, &ca).unwrap();
    let mut routes = with_options("protocol=https,target-verify=false");
    routes.push(verified("right.test", "task.test", ca.pem()));
    routes.push(verified("name.test", "other.test", ca.pem()));
    routes.push(verified("ca.test", "task.test", authority().pem()));
    let proxy = Fixture::new(routes).await;
    check(&proxy.get("a.test", "").await, &["502 Bad"]);
    for (certificate, key, status) in [
        (&valid, &key, "200 OK"),
        (&expired, &key, "502 Bad"),
        (ca.as_ref(), ca.key(), "200 OK"),
        (ca.as_ref(), &key, "502 Bad"),
    ] {
        proxy.set_tasks("web", &[tls_echo(certificate, key).await]);
        for (host, status) in
            [("a.test", "task tls"), ("right.test", status), ("name.test", "502 Bad"), ("ca.test", "502 Bad")]
        {
            check(&proxy.get(host, "").await, &[status]);
        }
    }
    check(&proxy.get("a.test", "Content-Type: application/grpc\r\n").await, &["GET https://a.test/ HTTP/2.0"]);
    proxy.set_tasks("web", &[]);
    check(&proxy.get("a.test", "").await, &["no running task"]);
}

#[tokio::test]
async fn forward_auth_skips_tls_verification_only_if_configured() {
    let ca = authority();
    let (proxy, server) = (Fixture::new([]).await, tls_echo(ca.as_ref(), ca.key()).await);
    proxy.set_tasks("helper", &[server]);
    let url = "https://auth.test";
    proxy.put(Entry::ExternalServer(ExternalServer {
        url: url.into(),
        addresses: vec![server],
        roots_pem: String::new(),
    }));
    for (url, skips, status) in
        [(url, true, "task one"), (url, false, "502 Bad"), ("https://helper:80", true, "task one")]
    {
        proxy.set_routes(with_middlewares(&[&format!("forwardauth address={url} tls.insecureSkipVerify={skips}")]));
        check(&proxy.get("a.test", "").await, &[status]);
    }
}

#[tokio::test]
async fn proxy_keeps_sticky_session_after_grpc_call_to_http1_backend_fails() {
    let ca = authority();
    let proxy = Fixture::new(with_options("protocol=https,target-verify=false,sticky=task")).await;
    let first = tls_echo_with_alpn(ca.as_ref(), ca.key(), &["http/1.1"]).await;
    proxy.set_tasks("web", &[first]);
    let response = proxy.get("a.test", "").await;
    let cookie = response.split_once("Set-Cookie: ").unwrap().1.split_once(';').unwrap().0;
    check(&proxy.get("a.test", "Content-Type: application/grpc\r\n").await, &["502 Bad"]);
    proxy.set_tasks("web", &[first, tls_echo(ca.as_ref(), ca.key()).await]);
    check(&proxy.get("a.test", &format!("Cookie: {cookie}\r\n")).await, &["200 OK", "!Set-Cookie"]);
}

#[tokio::test]
async fn grpc_call_reaches_a_tls_task_that_speaks_only_http2() {
    let ca = authority();
    let proxy = Fixture::new(with_options("protocol=https,target-verify=false")).await;
    proxy.set_tasks("web", &[tls_echo_with_alpn(ca.as_ref(), ca.key(), &["h2"]).await]);
    check(&proxy.get("a.test", "Content-Type: application/grpc\r\n").await, &["task tls"]);
}
