//! Pulling from registries that work: formats, platforms, logins, mirrors, TLS, concurrency.

use std::fs;
use std::io::{Cursor, Read};
use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::support::*;
use axum::body::Body;
use axum::http::StatusCode;
use axum::response::Response;
use serde_json::json;
use skep_image::{
    Credentials, Digest, LayerEvent, LayoutDirectory, LoginOptions, NoProgress, Registries, SavedImage,
    export_manifest_summary, load, login, logout, pull, resolve_digest, save,
};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

#[tokio::test]
async fn image_with_mixed_layer_compression_is_pulled_from_index() {
    let registry = Registry::start().await;
    let base =
        archive(&[("etc/", None), ("etc/passwd", Some(b"root")), ("etc/gone", Some(b"x")), ("old/file", Some(b"y"))]);
    let middle = archive(&[("etc/.wh.gone", Some(b"")), ("old/.wh..wh..opq", Some(b""))]);
    let top = archive(&[("bin/app", Some(&noise(300_000, 7)))]);
    let layers = [
        (base.clone(), gzip(&base)),
        (middle.clone(), zstd::stream::encode_all(middle.as_slice(), 3).unwrap()),
        (top.clone(), top.clone()),
    ];
    let image = registry.image(&layers, &[]);
    let other = registry.image(&[layer("other", b"architecture")], &[]);
    let entry =
        |digest, platform| json!({"mediaType": OCI_MANIFEST, "digest": digest, "size": 1, "platform": platform});
    let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [
        entry(other, json!({"os": "linux", "architecture": "arm64"})),
        entry(image, json!({"os": "linux", "architecture": "amd64"})),
        entry(other, json!({"os": "unknown", "architecture": "unknown"})),
    ]});
    let index = registry.manifest(OCI_INDEX, &index, &["latest"]);

    let store = store();
    let recorder = Recorder::default();
    let reference = registry.reference("team/app");
    let pulled = pull(&store.store, &reference, &options(), &recorder).await.unwrap();
    assert_eq!((pulled.digest, pulled.up_to_date), (index, false));
    let image = store.store.resolve(&reference.familiar_reference()).unwrap();
    assert_eq!(image.id, pulled.id);
    assert_eq!(image.repo_digests, [reference.with_digest_only(index)]);
    assert_eq!(image.config.env, ["A=b"]);
    assert_eq!(fs::read_to_string(image.layers[0].path.join("etc/passwd")).unwrap(), "root");
    assert!(fs::symlink_metadata(image.layers[1].path.join("etc/gone")).unwrap().file_type().is_char_device());
    assert_eq!(fs::metadata(image.layers[2].path.join("bin/app")).unwrap().len(), 300_000);
    assert_eq!(image.size, 300_000 + 6);
    let (base, lowers) = image.overlay_lowers();
    assert!(base.join(&lowers[0]).join("bin/app").exists());
    assert_eq!(recorder.events().iter().filter(|event| **event == LayerEvent::PullComplete).count(), 3);
    assert_eq!(store.count("work"), 0);

    registry.forget_seen();
    let repulled = pull(&store.store, &reference, &options(), &NoProgress).await.unwrap();
    assert!(repulled.up_to_date);
    assert_eq!(registry.seen().len(), 1, "one HEAD and nothing else");
    let resolved = resolve_digest(&reference, &options()).await.unwrap();
    assert_eq!((resolved.digest, resolved.media_type.as_str()), (index, OCI_INDEX));
    assert_eq!(resolved.size, registry.stored("latest").unwrap().1.len() as u64);
    let platforms: Vec<String> = resolved.platforms.iter().map(ToString::to_string).collect();
    assert_eq!(platforms, ["linux/arm64", "linux/amd64"]);

    store.store.remove(&reference.familiar_reference(), false, &|_| Vec::new()).unwrap();
    store.assert_untouched();
    assert_eq!(store.count("blobs/sha256"), 0);
}

#[tokio::test]
async fn image_without_layers_is_pulled_by_digest() {
    let registry = Registry::start().await;
    let digest = registry.image(&[], &["empty"]);
    let store = store();
    let reference = registry.reference("app:empty").with_digest_only(digest);
    let pulled = pull(&store.store, &reference, &options(), &NoProgress).await.unwrap();
    let image = store.store.image(&pulled.id).unwrap();
    assert!(image.layers.is_empty() && image.references.is_empty());
    assert_eq!(image.repo_digests, std::slice::from_ref(&reference));
    let manifest = export_manifest_summary(&store.store, &pulled.id).unwrap();
    assert_eq!((manifest.digest, manifest.media_type.as_str()), (digest, OCI_MANIFEST));
    assert!(manifest.content > manifest.size, "the configuration counts, too");
    assert!(pull(&store.store, &reference, &options(), &NoProgress).await.unwrap().up_to_date);
    assert_eq!(resolve_digest(&reference, &options()).await.unwrap().platforms[0].to_string(), "linux/amd64");
}

#[tokio::test]
async fn image_with_sha512_digests_is_pulled_saved_and_loaded() {
    let registry = Registry::start().await;
    let (packed, plain) = (layer("a", b"a"), archive(&[("b", Some(b"b"))]));
    let config = json!({"architecture": "amd64", "os": "linux",
        "rootfs": {"type": "layers", "diff_ids": [Digest::of(&packed.0), Digest::of(&plain)]}});
    let described = |bytes: Vec<u8>| {
        let size = bytes.len();
        json!({"mediaType": "x", "size": size, "digest": registry.blob_by_sha512(bytes)})
    };
    let manifest = json!({"schemaVersion": 2, "config": described(config.to_string().into_bytes()),
        "layers": [described(packed.1), described(plain)]});
    let bytes = manifest.to_string().into_bytes();
    let digest = sha512(&bytes);
    registry.manifest_bytes(OCI_MANIFEST, bytes, &[&digest]);
    let store = store();
    let reference = format!("{}/app@{digest}", registry.address).parse().unwrap();
    let pulled = pull(&store.store, &reference, &options(), &NoProgress).await.unwrap();
    assert_eq!(pulled.digest.to_string(), digest);
    assert_eq!(store.store.image(&pulled.id).unwrap().size, 2);
    assert!(pull(&store.store, &reference, &options(), &NoProgress).await.unwrap().up_to_date);

    let mut saved = Vec::new();
    save(&store.store, &SavedImage::find(&store.store, &pulled.id.to_string()).unwrap(), &mut saved).unwrap();
    let directory = tempfile::tempdir().unwrap();
    tar::Archive::new(saved.as_slice()).unpack(directory.path()).unwrap();
    let archives: [Box<dyn Read>; 2] =
        [Box::new(Cursor::new(saved)), Box::new(LayoutDirectory::open(directory.path()).unwrap())];
    for archive in archives {
        let other = crate::support::store();
        assert_eq!(load(&other.store, archive, None, None, &NoProgress).unwrap()[0].id, pulled.id);
        assert_eq!(other.store.image(&pulled.id).unwrap().manifest, Some(pulled.digest));
    }

    store.store.remove(&reference.familiar_reference(), false, &|_| Vec::new()).unwrap();
    assert_eq!(store.count("blobs/sha512"), 0);
    let wrong = format!("{}/app@sha512:{}", registry.address, "0".repeat(128)).parse().unwrap();
    assert!(pull(&store.store, &wrong, &options(), &NoProgress).await.unwrap_err().is_not_found());
}

#[tokio::test]
async fn pull_follows_moved_tag_and_untags_old_image() {
    let registry = Registry::start().await;
    let shared = layer("shared", b"shared");
    registry.image(&[shared.clone(), layer("a", b"1")], &["latest"]);
    let store = store();
    let reference = registry.reference("app");
    let first = pull(&store.store, &reference, &options(), &NoProgress).await.unwrap();
    registry.image(&[shared, layer("a", b"2")], &["latest"]);
    let recorder = Recorder::default();
    let second = pull(&store.store, &reference, &options(), &recorder).await.unwrap();
    assert!(first.id != second.id && !second.up_to_date);
    assert!(recorder.events().contains(&LayerEvent::AlreadyExists));
    assert_eq!(store.store.resolve(&reference.familiar_reference()).unwrap().id, second.id);
    assert!(store.store.image(&first.id).unwrap().references.is_empty());
    assert_eq!(store.store.list().unwrap().len(), 2);
}

#[tokio::test]
async fn pull_falls_back_to_get_when_head_is_unsupported() {
    let registry = Registry::start().await;
    registry.image(&[layer("a", b"1")], &["latest"]);
    let (store, reference) = (store(), registry.reference("app"));
    pull(&store.store, &reference, &options(), &NoProgress).await.unwrap();
    // The 200 response carries no digest.
    for status in [StatusCode::OK, StatusCode::NOT_FOUND, StatusCode::METHOD_NOT_ALLOWED, StatusCode::NOT_IMPLEMENTED] {
        registry.forget_seen();
        registry.fault(move |request, _| (request.method == "HEAD").then(|| text(status, "")));
        assert!(pull(&store.store, &reference, &options(), &NoProgress).await.unwrap().up_to_date, "{status}");
        let methods: Vec<String> = registry.seen().into_iter().map(|request| request.method).collect();
        assert_eq!(methods, ["HEAD", "GET"], "{status}");
    }
}

/// Responds like a registry with a token server. `user` may pull, or anyone if it is `None`.
fn bearer_fault(
    realm: String,
    user: Option<Credentials>,
) -> impl Fn(&Seen, &Content) -> Option<axum::response::Response> {
    move |request, _| {
        if request.path == "/token" {
            let basic = request.authorization.as_deref().and_then(|value| value.strip_prefix("Basic "));
            let expected = user.as_ref().map(basic_of);
            let scoped = request.query.contains("scope=repository%3Ateam%2Fapp%3Apull")
                && request.query.contains("service=tests");
            let login = user.is_some() && !request.query.contains("scope=");
            let allowed = basic == expected.as_deref() && (scoped || login);
            return Some(if allowed {
                text(StatusCode::OK, r#"{"token":"secret-token"}"#)
            } else {
                registry_error(StatusCode::UNAUTHORIZED, "UNAUTHORIZED", "incorrect username or password")
            });
        }
        let authorized = request.authorization.as_deref() == Some("Bearer secret-token");
        (!authorized).then(|| challenge(&format!("Bearer realm=\"{realm}\",service=\"tests\"")))
    }
}

fn basic_of(credentials: &Credentials) -> String {
    use base64::Engine as _;
    let text = format!("{}:{}", credentials.username, credentials.password);
    base64::engine::general_purpose::STANDARD.encode(text)
}

#[tokio::test]
async fn bearer_tokens_are_fetched_with_and_without_credentials() {
    let registry = Registry::start().await;
    registry.image(&[layer("a", b"1")], &["latest"]);
    let realm = format!("http://{}/token", registry.address);
    let reference = registry.reference("team/app");
    registry.fault(bearer_fault(realm.clone(), None));
    pull(&store().store, &reference, &options(), &NoProgress).await.unwrap();
    assert_eq!(registry.gets("/token"), 1, "one token serves all requests");
    // A loopback registry may name a token server on another loopback name.
    registry.fault(bearer_fault(format!("http://localhost:{}/token", registry.address.port()), None));
    pull(&store().store, &reference, &options(), &NoProgress).await.unwrap();

    let user = Credentials::basic("user", "pass:word");
    registry.fault(bearer_fault(realm, Some(user.clone())));
    let store = store();
    let error = pull(&store.store, &reference, &options(), &NoProgress).await.unwrap_err().to_string();
    let expected = format!(
        "pull access denied for {}, repository does not exist or may require 'skep login': ",
        reference.familiar_name()
    );
    assert!(error.starts_with(&expected), "{error}");
    store.assert_untouched();
    let with_user = skep_image::PullOptions { credentials: Some(user), ..options() };
    pull(&store.store, &reference, &with_user, &NoProgress).await.unwrap();
}

#[tokio::test]
async fn credentials_are_not_sent_to_rewritten_registry_location() {
    let registry = Registry::start().await;
    registry.image(&[layer("a", b"1")], &["latest"]);
    registry.fault(|request, _| request.authorization.is_none().then(|| challenge("Basic realm=x")));
    let conf = format!("[[registry]]\nprefix='hub.example'\nlocation='{}'\ninsecure=true\n", registry.address);
    let mut registries = Registries::default();
    registries.add_entries_from_text("test.conf".as_ref(), &conf).unwrap();
    let user = Credentials::basic("user", "pw");
    let options = skep_image::PullOptions { registries, registry_credentials: Some(user), ..options() };
    let error = pull(&store().store, &"hub.example/app".parse().unwrap(), &options, &NoProgress).await.unwrap_err();
    assert!(error.to_string().starts_with("pull access denied for hub.example/app"), "{error}");
    assert!(registry.seen().iter().all(|request| request.authorization.is_none()));
    pull(&store().store, &registry.reference("app"), &options, &NoProgress).await.unwrap();
}

#[tokio::test]
async fn expired_registry_token_is_renewed() {
    let registry = Registry::start().await;
    registry.image(&[layer("a", b"1"), layer("b", b"2")], &["latest"]);
    let realm = format!("http://{}/token", registry.address);
    let issued = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    registry.fault(move |request, _| {
        use std::sync::atomic::Ordering::SeqCst;
        if request.path == "/token" {
            let number = issued.fetch_add(1, SeqCst) + 1;
            return Some(text(StatusCode::OK, &json!({"access_token": format!("t{number}")}).to_string()));
        }
        // Blobs need a newer token than manifests.
        let min_token = if request.path.contains("/blobs/") { 2 } else { 1 };
        let number = request.authorization.as_deref().and_then(|value| value.strip_prefix("Bearer t")?.parse().ok());
        (number.unwrap_or(0) < min_token).then(|| challenge(&format!("Bearer realm=\"{realm}\"")))
    });
    pull(&store().store, &registry.reference("app"), &options(), &NoProgress).await.unwrap();
    assert_eq!(registry.gets("/token"), 2);
}

#[tokio::test]
async fn registry_login_verifies_stores_and_removes_credentials() {
    let registry = Registry::start().await;
    registry.image(&[layer("a", b"1")], &["latest"]);
    let user = basic_of(&Credentials::basic("user", "pw"));
    registry.fault(move |request, _| {
        let good = request.authorization.as_deref() == Some(format!("Basic {user}").as_str());
        (!good).then(|| challenge("Basic realm=\"tests\""))
    });
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("docker/config.json");
    let mut options = options();
    let login_options =
        LoginOptions { settings: options.settings.clone(), file: Some(file.clone()), ..LoginOptions::default() };
    options.credential_files = skep_image::CredentialFiles::new(vec![file.clone()]);
    let server = registry.address.to_string();
    let reference = registry.reference("app");

    let error = login(Some(&server), "user", "wrong", &login_options).await.unwrap_err();
    assert_eq!(
        chain(&error),
        format!("login to {server} failed: {server}: unauthorized: incorrect username or password")
    );
    assert!(!file.exists());
    let error = pull(&store().store, &reference, &options, &NoProgress).await.unwrap_err().to_string();
    assert!(error.starts_with("pull access denied for "), "{error}");

    assert_eq!(skep_image::check_login(Some(&server), "user", "pw", &login_options).await.unwrap(), server);
    assert!(!file.exists(), "who only checks keeps nothing");
    let outcome = login(Some(&server), "user", "pw", &login_options).await.unwrap();
    assert_eq!((outcome.server, outcome.file), (server.clone(), Some(file.clone())));
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    pull(&store().store, &reference, &options, &NoProgress).await.unwrap();

    assert!(logout(Some(&server), &file, &[]).unwrap().removed);
    assert!(!logout(Some(&server), &file, &[]).unwrap().removed);
    assert!(pull(&store().store, &reference, &options, &NoProgress).await.is_err());
}

#[tokio::test]
async fn token_login_reports_wrong_password() {
    let registry = Registry::start().await;
    let realm = format!("http://{}/token", registry.address);
    registry.fault(bearer_fault(realm, Some(Credentials::basic("user", "pw"))));
    let home = tempfile::tempdir().unwrap();
    let options = LoginOptions {
        settings: options().settings,
        file: Some(home.path().join("config.json")),
        ..LoginOptions::default()
    };
    let server = registry.address.to_string();
    let error = login(Some(&server), "user", "wrong", &options).await.unwrap_err();
    assert!(chain(&error).ends_with("unauthorized: unauthorized: incorrect username or password"), "{}", chain(&error));
    login(Some(&server), "user", "pw", &options).await.unwrap();
}

#[tokio::test]
async fn pull_tries_mirrors_before_primary_registry() {
    let registry = Registry::start().await;
    registry.image(&[layer("a", b"1")], &["latest"]);
    let empty = Registry::start().await;
    let conf = format!(
        "[[registry]]\nprefix='docker.io'\nlocation='{}/hub'\ninsecure=true\n\
         [[registry.mirror]]\nlocation='127.0.0.1:1'\ninsecure=true\n\
         [[registry.mirror]]\nlocation='{}'\ninsecure=true\n",
        registry.address, empty.address
    );
    let mut registries = Registries::default();
    registries.add_entries_from_text("test.conf".as_ref(), &conf).unwrap();
    let user = Credentials::basic("user", "pw");
    let options = skep_image::PullOptions { registries, credentials: Some(user), ..options() };
    empty.fault(|request, _| request.authorization.is_none().then(|| challenge("Basic realm=x")));
    let store = store();
    let recorder = Recorder::default();
    pull(&store.store, &"nginx".parse().unwrap(), &options, &recorder).await.unwrap();
    assert_eq!(
        recorder.messages(),
        [
            "mirror 127.0.0.1:1: cannot reach registry 127.0.0.1:1: connection refused (is it running?)".to_owned(),
            format!(
                "mirror {}: pull access denied for nginx, repository does not exist or may require 'skep login': \
                 unauthorized: authentication required",
                empty.address
            ),
        ]
    );
    assert_eq!(store.store.resolve("nginx").unwrap().references[0].familiar_reference(), "nginx:latest");
    assert!(empty.seen().iter().all(|request| request.authorization.is_none()), "credentials are for the place itself");
    assert_eq!(empty.seen()[0].path, "/v2/library/nginx/manifests/latest");
    assert!(registry.seen().iter().all(|request| request.path.starts_with("/v2/hub/library/nginx/")));
}

/// For each connection: the SNI name, if the client did not connect by address, and whether it had a certificate.
type Clients = Arc<Mutex<Vec<(Option<String>, bool)>>>;

pub(crate) struct TlsListener(pub TcpListener, pub TlsAcceptor, pub Clients);

impl axum::serve::Listener for TlsListener {
    type Io = TlsStream<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, Self::Addr) {
        loop {
            let (stream, peer) = self.0.accept().await.unwrap();
            if let Ok(stream) = self.1.accept(stream).await {
                let connection = stream.get_ref().1;
                let name = connection.server_name().map(str::to_owned);
                self.2.lock().unwrap().push((name, connection.peer_certificates().is_some()));
                return (stream, peer);
            }
        }
    }

    fn local_addr(&self) -> std::io::Result<Self::Addr> {
        self.0.local_addr()
    }
}

#[tokio::test]
async fn registry_certificate_is_verified_against_per_registry_ca() {
    skep_http::install_crypto_provider();
    let key = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let private = rustls_pki_types::PrivateKeyDer::Pkcs8(key.signing_key.serialize_der().into());
    let tls = rustls::ServerConfig::builder()
        .with_no_client_auth()
        .with_single_cert(vec![key.cert.der().clone()], private)
        .unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let listener = TlsListener(listener, TlsAcceptor::from(Arc::new(tls)), Clients::default());
    let registry = Registry::serve(listener, address);
    registry.image(&[layer("a", b"1")], &["latest"]);
    let reference = registry.reference("app");
    let options_with = |insecure: bool| {
        let mut registries = Registries::default();
        let conf = format!("[[registry]]\nlocation='{address}'\ninsecure={insecure}\n");
        registries.add_entries_from_text("test.conf".as_ref(), &conf).unwrap();
        skep_image::PullOptions { registries, ..options() }
    };

    let error = pull(&store().store, &reference, &options_with(false), &NoProgress).await.unwrap_err().to_string();
    assert!(error.starts_with(&format!("cannot trust registry {address}: ")), "{error}");
    assert!(error.contains(&format!("/etc/containers/certs.d/{address}/ca.crt")), "{error}");
    pull(&store().store, &reference, &options_with(true), &NoProgress).await.unwrap();

    let certificates = tempfile::tempdir().unwrap();
    fs::create_dir(certificates.path().join(address.to_string())).unwrap();
    fs::write(certificates.path().join(address.to_string()).join("ca.crt"), key.cert.pem()).unwrap();
    let mut trusting = options_with(false);
    trusting.settings.certificate_directories = vec![certificates.path().to_owned()];
    pull(&store().store, &reference, &trusting, &NoProgress).await.unwrap();

    // The reverse case: TLS to a plain HTTP registry.
    let plain = Registry::start().await;
    let mut registries = Registries::default();
    registries
        .add_entries_from_text("test.conf".as_ref(), &format!("[[registry]]\nlocation='{}'\n", plain.address))
        .unwrap();
    let options = skep_image::PullOptions { registries, ..options() };
    let error = pull(&store().store, &plain.reference("app"), &options, &NoProgress).await.unwrap_err().to_string();
    assert_eq!(
        error,
        format!(
            "registry {} does not speak https: mark it insecure in registries.conf to use plain http",
            plain.address
        )
    );
}

#[tokio::test]
async fn client_certificate_is_sent_only_to_registry_host() {
    skep_http::install_crypto_provider();
    let server = rcgen::generate_simple_self_signed(["127.0.0.1", "localhost"].map(str::to_owned)).unwrap();
    let client = rcgen::generate_simple_self_signed(["client".to_owned()]).unwrap();
    let mut client_roots = rustls::RootCertStore::empty();
    client_roots.add(client.cert.der().clone()).unwrap();
    let verifier =
        rustls::server::WebPkiClientVerifier::builder(Arc::new(client_roots)).allow_unauthenticated().build();
    let private = rustls_pki_types::PrivateKeyDer::Pkcs8(server.signing_key.serialize_der().into());
    let tls = rustls::ServerConfig::builder()
        .with_client_cert_verifier(verifier.unwrap())
        .with_single_cert(vec![server.cert.der().clone()], private)
        .unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, clients) = (listener.local_addr().unwrap(), Clients::default());
    let listener = TlsListener(listener, TlsAcceptor::from(Arc::new(tls)), Arc::clone(&clients));
    let registry = Registry::serve(listener, address);
    registry.image(&[layer("a", b"1")], &["latest"]);
    registry.fault(bearer_fault(format!("https://localhost:{}/token", address.port()), None));

    let certificates = tempfile::tempdir().unwrap();
    let directory = certificates.path().join(address.to_string());
    fs::create_dir(&directory).unwrap();
    let key = client.signing_key.serialize_pem();
    for (name, pem) in [("ca.crt", server.cert.pem()), ("client.cert", client.cert.pem()), ("client.key", key)] {
        fs::write(directory.join(name), pem).unwrap();
    }
    let mut registries = Registries::default();
    registries.add_entries_from_text("test.conf".as_ref(), &format!("[[registry]]\nlocation='{address}'\n")).unwrap();
    let mut options = skep_image::PullOptions { registries, ..options() };
    options.settings.certificate_directories = vec![certificates.path().to_owned()];
    pull(&store().store, &registry.reference("team/app"), &options, &NoProgress).await.unwrap();
    let clients = clients.lock().unwrap();
    assert!(clients.iter().any(|(name, _)| name.is_some()), "the token server was not asked");
    assert!(clients.iter().all(|(name, is_known)| *is_known == name.is_none()), "{clients:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_pulls_fetch_each_layer_once() {
    let registry = Registry::start().await;
    let contents: Vec<Vec<u8>> = (1..6).map(|seed| noise(200_000, 1000 * seed)).collect();
    let layers: Vec<_> = contents.iter().map(|content| layer("file", content)).collect();
    registry.image(&layers, &["latest"]);
    let store = store();
    let reference = registry.reference("app");
    let options = options();
    let (one, two) = tokio::join!(
        pull(&store.store, &reference, &options, &NoProgress),
        pull(&store.store, &reference, &options, &NoProgress),
    );
    assert_eq!(one.unwrap().id, two.unwrap().id);
    for (_, compressed) in &layers {
        assert_eq!(registry.gets(&skep_image::Digest::of(compressed).hex()), 1);
    }
    assert_eq!(store.count("layers"), 5);
    assert_eq!(store.count("work"), 0);
}

#[tokio::test]
async fn cancelled_pull_keeps_complete_layers_for_next_pull() {
    let registry = Registry::start().await;
    let (small, large) = (layer("small", b"s"), layer("large", &noise(500_000, 3)));
    registry.image(&[small.clone(), large.clone()], &["latest"]);
    let large_digest = skep_image::Digest::of(&large.1).to_string();
    registry.fault(move |request, content| {
        let bytes = content.blobs.get(&large_digest).filter(|_| request.path.ends_with(&large_digest))?;
        Some(part_of(bytes, start_of(request), 100_000, true))
    });
    let store = store();
    let reference = registry.reference("app");
    let recorder = Recorder::default();
    let patient = options();
    {
        let pulling = pull(&store.store, &reference, &patient, &recorder);
        tokio::pin!(pulling);
        let small_done = async {
            while !recorder.events().contains(&LayerEvent::PullComplete) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::select! {
            result = &mut pulling => panic!("it should hang: {result:?}"),
            () = small_done => {}
        }
        // A prune must not remove the layers of a pull in progress.
        store.store.prune(true, &|_| Vec::new()).unwrap();
        assert_eq!(store.count("layers"), 1);
    }
    assert!(store.store.list().unwrap().is_empty(), "no half image is visible");
    registry.heal();
    registry.forget_seen();
    let recorder = Recorder::default();
    pull(&store.store, &reference, &options(), &recorder).await.unwrap();
    assert!(recorder.events().contains(&LayerEvent::AlreadyExists));
    assert_eq!(registry.gets(&skep_image::Digest::of(&small.1).hex()), 0);
    let image = store.store.resolve(&reference.familiar_reference()).unwrap();
    assert_eq!(fs::read(image.layers[1].path.join("large")).unwrap(), noise(500_000, 3));
    // The threads of the cancelled pull exit and remove their files.
    while store.count("work") > 0 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn missing_unpacked_layer_is_rebuilt_from_stored_blob() {
    let registry = Registry::start().await;
    let content = layer("file", b"content");
    registry.image(std::slice::from_ref(&content), &["latest"]);
    let store = store();
    let reference = registry.reference("app");
    pull(&store.store, &reference, &options(), &NoProgress).await.unwrap();
    let path = store.store.resolve(&reference.familiar_reference()).unwrap().layers[0].path.clone();
    fs::remove_dir_all(path.parent().unwrap()).unwrap();
    registry.forget_seen();
    pull(&store.store, &reference, &options(), &NoProgress).await.unwrap();
    assert_eq!(registry.gets("/blobs/"), 0);
    assert_eq!(fs::read_to_string(path.join("file")).unwrap(), "content");

    fs::remove_dir_all(path.parent().unwrap()).unwrap();
    let blob_path = store.directory.path().join("blobs/sha256").join(skep_image::Digest::of(&content.1).hex());
    let mut damaged = fs::read(&blob_path).unwrap();
    damaged[20] ^= 1;
    fs::write(&blob_path, damaged).unwrap();
    pull(&store.store, &reference, &options(), &NoProgress).await.unwrap();
    assert_eq!(registry.gets("/blobs/"), 1, "a damaged blob is fetched again");
    assert_eq!(fs::read_to_string(path.join("file")).unwrap(), "content");
}

#[tokio::test]
async fn layers_are_downloaded_concurrently() {
    let registry = Registry::start().await;
    let layers = [layer("one", b"1"), layer("two", b"2"), layer("three", b"3")];
    registry.image(&layers, &["latest"]);
    // No layer is served until all have been requested.
    let all_requested = Arc::new(tokio::sync::Barrier::new(layers.len()));
    let paths = layers.each_ref().map(|(_, blob)| format!("/blobs/{}", Digest::of(blob)));
    registry.fault(move |request, content| {
        let path = paths.iter().find(|path| request.path.ends_with(*path))?;
        let bytes = content.blobs.get(path.trim_start_matches("/blobs/"))?.clone();
        let all_requested = Arc::clone(&all_requested);
        let body = futures::stream::once(async move {
            all_requested.wait().await;
            Ok::<_, std::io::Error>(bytes)
        });
        Some(Response::new(Body::from_stream(body)))
    });
    let store = store();
    pull(&store.store, &registry.reference("team/app"), &options(), &NoProgress).await.unwrap();
    assert_eq!(store.count("layers"), 3);
}
