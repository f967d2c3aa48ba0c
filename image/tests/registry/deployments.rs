//! Registries as they are deployed: behind mirrors, caches, object stores and token servers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use skep_image::{Credentials, NoProgress, PullOptions, Registries, pull};
use tokio::net::{TcpListener, TcpStream};

use crate::pulls::TlsListener;
use crate::support::*;

fn with_image(registry: Registry) -> Registry {
    let layers: Vec<_> = ["a", "b", "c"].iter().map(|name| layer(name, b"1")).collect();
    registry.image(&layers, &["latest"]);
    registry
}

async fn with_tls() -> Registry {
    skep_http::install_crypto_provider();
    let key = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let private = rustls_pki_types::PrivateKeyDer::Pkcs8(key.signing_key.serialize_der().into());
    let tls =
        rustls::ServerConfig::builder().with_no_client_auth().with_single_cert(vec![key.cert.der().clone()], private);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    Registry::serve(TlsListener(listener, Arc::new(tls.unwrap()).into(), Arc::default()), address)
}

/// Options for pulling from Docker Hub at the last address, with the others as its mirrors.
fn behind(addresses: &[SocketAddr]) -> PullOptions {
    let (hub, mirrors) = addresses.split_last().unwrap();
    let mut conf = format!("[[registry]]\nprefix='docker.io'\nlocation='{hub}'\ninsecure=true\n");
    for mirror in mirrors {
        conf += &format!("[[registry.mirror]]\nlocation='{mirror}'\ninsecure=true\n");
    }
    let mut registries = Registries::default();
    registries.add_entries_from_text("test.conf".as_ref(), &conf).unwrap();
    PullOptions { registries, ..options() }
}

async fn pull_app(options: &PullOptions) -> Result<(), String> {
    pull(&store().store, &"app".parse().unwrap(), options, &NoProgress).await.map(drop).map_err(|error| chain(&error))
}

#[tokio::test]
async fn pull_tries_failing_or_non_registry_mirror_only_once() {
    let hub = with_image(Registry::start().await);
    for (status, body) in [(200, "<html>Sign in</html>"), (200, r#"{"message": "moved"}"#), (404, ""), (403, "")] {
        let mirror = Registry::start().await;
        mirror.fault(move |_, _| Some(text(StatusCode::from_u16(status).unwrap(), body)));
        pull_app(&behind(&[mirror.address, hub.address])).await.unwrap();
        assert_eq!(mirror.gets("/app/"), 1, "{status} {body}");
    }
}

#[tokio::test]
async fn a_failed_pull_lists_every_endpoint_with_its_reason() {
    let (page, empty) = (Registry::start().await, Registry::start().await);
    page.fault(|_, _| Some(text(StatusCode::OK, "<html>")));
    let error = pull_app(&behind(&[page.address, empty.address, "127.0.0.1:1".parse().unwrap()])).await.unwrap_err();
    for reason in [
        format!("mirror {0}: registry {0} answered 200 with a page", page.address),
        format!("mirror {}: manifest for app:latest not found", empty.address),
        "registry 127.0.0.1:1: cannot reach".to_owned(),
    ] {
        assert!(error.contains(&reason), "{error}");
    }
}

#[tokio::test]
async fn pull_follows_https_to_http_redirect_only_for_content_with_digest() {
    let (registry, storage) = (with_image(with_tls().await), with_image(Registry::start().await));
    let address = storage.address;
    let redirecting = |part: &'static str| {
        registry.fault(move |seen, _| match seen.authorization {
            None => Some(challenge("Basic realm=x")),
            Some(_) => seen.path.contains(part).then(|| redirect(&format!("http://{address}{}", seen.path))),
        });
    };
    let options = PullOptions { credentials: Some(Credentials::basic("u", "p")), ..behind(&[registry.address]) };
    redirecting("/blobs/");
    pull_app(&options).await.unwrap();
    assert!(storage.seen().len() == 4 && storage.seen().iter().all(|seen| seen.authorization.is_none()));
    redirecting("/manifests/latest");
    assert!(pull_app(&options).await.unwrap_err().contains("downgrades https to http"));
}

#[tokio::test]
async fn pull_waits_longer_than_the_stall_timeout_for_headers_from_a_slow_mirror() {
    let upstream = with_image(Registry::start().await);
    let cache = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut options = behind(&[cache.local_addr().unwrap()]);
    options.settings.timeouts.connect = Duration::from_secs(2);
    options.settings.timeouts.stall = Duration::from_secs(2);
    let relay = async {
        let mut connections = tokio::task::JoinSet::new();
        loop {
            let (mut client, address) = (cache.accept().await.unwrap().0, upstream.address);
            connections.spawn(async move {
                let mut first = [0];
                client.peek(&mut first).await?;
                if &first == b"G" {
                    tokio::time::sleep(Duration::from_secs(3)).await;
                }
                tokio::io::copy_bidirectional(&mut client, &mut TcpStream::connect(address).await?).await
            });
        }
    };
    tokio::select! {
        result = pull_app(&options) => result.unwrap(),
        () = relay => {}
    }
}

#[tokio::test]
async fn pull_fetches_auth_challenge_when_registry_hides_private_repository() {
    let registry = with_image(Registry::start().await);
    let options = PullOptions { credentials: Some(Credentials::basic("u", "p")), ..behind(&[registry.address]) };
    for status in [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN, StatusCode::NOT_FOUND] {
        registry.fault(move |seen, _| {
            let anonymous = || if seen.path == "/v2/" { challenge("Basic realm=x") } else { text(status, "") };
            seen.authorization.is_none().then(anonymous)
        });
        pull_app(&options).await.unwrap();
    }
}

#[tokio::test]
async fn pull_works_with_a_token_server_that_redirects_uses_another_scope_or_lacks_oauth() {
    let registry = with_image(Registry::start().await);
    let realm = format!("Bearer realm=\"http://{}/old\",scope=\"repository:hub/app:pull\"", registry.address);
    let user = Credentials { identity_token: Some("refresh".into()), ..Credentials::basic("u", "p") };
    let options = PullOptions { credentials: Some(user), ..behind(&[registry.address]) };
    for method in ["POST", "GET"] {
        let realm = realm.clone();
        registry.fault(move |seen, _| match seen.path.as_str() {
            "/old" => Some(redirect(&format!("/token?{}", seen.query))),
            "/token" if seen.method != method => Some(text(StatusCode::METHOD_NOT_ALLOWED, "")),
            "/token" => {
                let form = format!("{}{}", seen.query, String::from_utf8_lossy(&seen.body));
                let is_known = form.contains("refresh_token=refresh") || seen.authorization.is_some();
                let token = if is_known && form.contains("hub%2Fapp") { "good" } else { "bad" };
                Some(text(StatusCode::OK, &format!(r#"{{"access_token": "{token}"}}"#)))
            }
            _ => (seen.authorization.as_deref() != Some("Bearer good")).then(|| challenge(&realm)),
        });
        pull_app(&options).await.unwrap();
    }
}
