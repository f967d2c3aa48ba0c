//! Pulling from registries that are down, slow, wrong or hostile: a clear error, and nothing left behind.

use crate::support::*;
use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::Response;
use serde_json::json;
use skep_image::{Credentials, Digest, LayerEvent, NoProgress, PullOptions, pull};
use tar::EntryType;

/// Pulls `app` and expects it to fail; returns the error with its causes.
async fn refused(registry: &Registry) -> String {
    refused_with(registry, &options()).await
}

async fn refused_with(registry: &Registry, options: &PullOptions) -> String {
    let store = store();
    let error = pull(&store.store, &registry.reference("app"), options, &NoProgress).await.unwrap_err();
    store.assert_untouched();
    chain(&error)
}

#[tokio::test]
async fn pull_error_names_unknown_tag_or_repository() {
    let registry = Registry::start().await;
    let name = registry.reference("app").familiar_reference();
    assert_eq!(
        refused(&registry).await,
        format!("manifest for {name} not found: manifest unknown: the registry has no such tag or digest")
    );
    registry.fault(|_, _| Some(registry_error(StatusCode::NOT_FOUND, "NAME_UNKNOWN", "repository name not known")));
    let name = registry.reference("app").familiar_name();
    assert_eq!(
        refused(&registry).await,
        format!("repository {name} not found: name unknown: repository name not known")
    );
    registry.fault(|_, _| Some(registry_error(StatusCode::FORBIDDEN, "DENIED", "requested access is denied")));
    assert_eq!(
        refused(&registry).await,
        format!(
            "pull access denied for {name}, repository does not exist or may require 'skep login': \
             denied: requested access is denied"
        )
    );
}

#[tokio::test]
async fn pull_from_unreachable_registry_fails_without_retry_delay() {
    let store = store();
    let mut patient = options();
    patient.settings.timeouts.retry_first = std::time::Duration::from_secs(3600);
    let reference = "127.0.0.1:1/app".parse().unwrap();
    let error = pull(&store.store, &reference, &patient, &NoProgress).await.unwrap_err();
    assert_eq!(error.to_string(), "cannot reach registry 127.0.0.1:1: connection refused (is it running?)");
    assert!(error.is_retryable());
    store.assert_untouched();
}

#[tokio::test]
async fn pull_retries_server_errors_and_then_reports_them() {
    let registry = Registry::start().await;
    registry.image(&[layer("a", b"1")], &["latest"]);
    let count = counter();
    registry.fault(move |_, _| (count() % 3 != 2).then(|| text(StatusCode::INTERNAL_SERVER_ERROR, "sorry")));
    pull(&store().store, &registry.reference("app"), &options(), &NoProgress).await.unwrap();

    registry.forget_seen();
    registry.fault(|_, _| Some(text(StatusCode::INTERNAL_SERVER_ERROR, "out of order")));
    let error = refused(&registry).await;
    let expected = format!("registry {} answered 500 (out of order) to GET /v2/app/manifests/latest", registry.address);
    assert_eq!(error, expected);
    assert_eq!(registry.seen().len(), 3);
}

#[tokio::test]
async fn pull_handles_rate_limit_with_retry_after() {
    let registry = Registry::start().await;
    registry.image(&[layer("a", b"1")], &["latest"]);
    let busy = |seconds: &str| {
        let mut response = registry_error(StatusCode::TOO_MANY_REQUESTS, "TOOMANYREQUESTS", "slow down");
        response.headers_mut().insert(header::RETRY_AFTER, seconds.parse().unwrap());
        response
    };
    let count = counter();
    registry.fault(move |_, _| (count() == 0).then(|| busy("0")));
    pull(&store().store, &registry.reference("app"), &options(), &NoProgress).await.unwrap();

    registry.forget_seen();
    registry.fault(move |_, _| Some(busy("3600")));
    assert_eq!(
        refused(&registry).await,
        format!(
            "registry {} refuses more requests for now (toomanyrequests (toomanyrequests: slow down)): \
             try again in 3600 s, or log in",
            registry.address
        )
    );
    assert_eq!(registry.seen().len(), 1);
}

#[tokio::test]
async fn pull_reports_failing_or_invalid_token_server() {
    let registry = Registry::start().await;
    let realm = format!("http://{}/token", registry.address);
    registry.fault(move |request, _| {
        if request.path == "/token" {
            return Some(text(StatusCode::INTERNAL_SERVER_ERROR, ""));
        }
        Some(challenge(&format!("Bearer realm=\"{realm}\"")))
    });
    let error = refused(&registry).await;
    assert_eq!(error, format!("registry {} answered 500 to its token server's GET /token", registry.address));
    registry.fault(|_, _| Some(challenge("Bearer realm=\"file:///etc/passwd\"")));
    assert!(refused(&registry).await.contains("is not an http or https URL"));
    registry.fault(|_, _| Some(challenge("Bearer realm=\"http://169.254.169.254/latest/api/token\"")));
    assert!(refused(&registry).await.contains("is refused: it is a cloud metadata address"));
    // The registry repeats its challenge forever.
    let realm = format!("http://{}/token", registry.address);
    registry.forget_seen();
    registry.fault(move |request, _| match request.path.as_str() {
        "/token" => Some(text(StatusCode::OK, r#"{"token":"x"}"#)),
        _ => Some(challenge(&format!("Bearer realm=\"{realm}\""))),
    });
    assert!(refused(&registry).await.starts_with("pull access denied for"));
    assert!(registry.seen().len() <= 5, "{:?}", registry.seen());
}

/// A fault on the one blob that is a layer of `registry`'s image.
fn on_layer<F: Fn(&Seen, &[u8]) -> Response + Send + Sync + 'static>(
    compressed: &[u8],
    respond: F,
) -> impl Fn(&Seen, &Content) -> Option<Response> + use<F> {
    let name = Digest::of(compressed).to_string();
    move |request, content| {
        let bytes = content.blobs.get(&name)?;
        request.path.ends_with(&name).then(|| respond(request, bytes))
    }
}

#[tokio::test]
async fn interrupted_layer_download_resumes_with_range_request() {
    let registry = Registry::start().await;
    let content = noise(400_000, 11);
    let (plain, compressed) = layer("file", &content);
    registry.image(&[(plain, compressed.clone())], &["latest"]);
    for (silent, ranges) in [(false, true), (false, false), (true, true)] {
        registry.forget_seen();
        let count = counter();
        registry.fault(on_layer(&compressed, move |request, bytes| {
            let start = if ranges { start_of(request) } else { 0 };
            if count() < 2 {
                return part_of(bytes, start, start.max(100_000) + 50_000, silent);
            }
            let served = Seen { range: request.range.clone().filter(|_| ranges), ..request.clone() };
            let content = Content { blobs: [("x".into(), bytes.to_vec())].into(), ..Content::default() };
            good(&Seen { path: "/x".into(), ..served }, &content)
        }));
        let store = store();
        let recorder = Recorder::default();
        let options = if silent { hasty() } else { options() };
        pull(&store.store, &registry.reference("app"), &options, &recorder).await.unwrap();
        let image = store.store.resolve(&registry.reference("app").familiar_reference()).unwrap();
        assert!(std::fs::read(image.layers[0].path.join("file")).unwrap() == content);
        assert!(recorder.events().iter().any(|event| matches!(event, LayerEvent::Retrying { .. })));
        let layer_requests: Vec<Seen> = registry
            .seen()
            .into_iter()
            .filter(|request| request.path.ends_with(&Digest::of(&compressed).to_string()))
            .collect();
        assert!(layer_requests.len() >= 3);
        assert!(layer_requests[1..].iter().all(|request| request.range.is_some()));
    }
}

#[tokio::test]
async fn pull_fails_when_layer_download_is_always_interrupted() {
    let registry = Registry::start().await;
    let (plain, compressed) = layer("file", &noise(100_000, 5));
    registry.image(&[(plain, compressed.clone())], &["latest"]);
    registry.fault(on_layer(&compressed, |_, bytes| part_of(bytes, 0, 1000, false)));
    let error = refused(&registry).await;
    assert!(error.starts_with(&format!("the connection to registry {} broke: ", registry.address)), "{error}");
    registry.fault(on_layer(&compressed, |_, bytes| part_of(bytes, 0, 1000, true)));
    let error = refused_with(&registry, &hasty()).await;
    assert_eq!(error, format!("registry {} did not answer: the next bytes took longer than 2 s", registry.address));
    // Without `Content-Length`, a truncation looks like the end of the body.
    registry.fault(on_layer(&compressed, |_, bytes| {
        let piece = bytes::Bytes::copy_from_slice(&bytes[..1000]);
        let stream = futures::stream::once(async move { Ok::<_, std::io::Error>(piece) });
        Response::new(Body::from_stream(stream))
    }));
    let error = refused(&registry).await;
    let digest = Digest::of(&compressed);
    let expected = compressed.len();
    assert_eq!(
        error,
        format!("registry {} sent blob {digest} truncated: expected {expected} bytes, received 1000", registry.address)
    );
}

#[tokio::test]
async fn layer_download_interrupted_after_last_byte_is_complete() {
    let registry = Registry::start().await;
    let (plain, compressed) = layer("file", &noise(100_000, 5));
    registry.image(&[(plain, compressed.clone())], &["latest"]);
    registry.fault(on_layer(&compressed, |_, bytes| {
        let mut response = part_of(bytes, 0, bytes.len(), false);
        // With `Content-Length`, the client would detect the end before the connection breaks.
        response.headers_mut().remove(header::CONTENT_LENGTH);
        response
    }));
    pull(&store().store, &registry.reference("app"), &options(), &NoProgress).await.unwrap();
    assert_eq!(registry.gets(&Digest::of(&compressed).hex()), 1);
}

#[tokio::test]
async fn pull_from_unresponsive_registry_times_out() {
    let registry = Registry::start().await;
    registry.fault(|_, _| Some(part_of(b"manifest", 0, 0, true)));
    let error = refused_with(&registry, &hasty()).await;
    assert!(error.starts_with(&format!("registry {} did not answer: ", registry.address)), "{error}");
    // A registry that accepts the connection and sends nothing.
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap();
    let reference = format!("{address}/app").parse().unwrap();
    let mut options = hasty();
    options.settings.timeouts.connect = std::time::Duration::from_secs(1);
    options.settings.timeouts.stall = std::time::Duration::from_millis(100);
    let error = pull(&store().store, &reference, &options, &NoProgress).await.unwrap_err().to_string();
    assert_eq!(error, format!("registry {address} did not answer: the response took longer than 2 s"));
    drop(silent);
}

#[tokio::test]
async fn pull_rejects_content_with_wrong_digest_or_size() {
    let registry = Registry::start().await;
    let (plain, compressed) = layer("file", b"content");
    registry.image(&[(plain, compressed.clone())], &["latest"]);
    let host = registry.address;
    let digest = Digest::of(&compressed);

    let mut altered = compressed.clone();
    altered[30] ^= 1;
    let actual = Digest::of(&altered);
    registry.fault(on_layer(&compressed, move |_, _| Response::new(Body::from(altered.clone()))));
    let error = refused(&registry).await;
    assert_eq!(error, format!("registry {host} sent a wrong layer: expected digest {digest}, received {actual}"));

    let mut longer = compressed.clone();
    longer.push(0);
    let (expected, received) = (compressed.len(), longer.len());
    registry.fault(on_layer(&compressed, move |_, _| Response::new(Body::from(longer.clone()))));
    let error = refused(&registry).await;
    let wrong_size =
        format!("registry {host} sent blob {digest} with a wrong size: expected {expected} bytes, received {received}");
    assert_eq!(error, wrong_size);
    // An oversized layer again, this time without announcing its length.
    let mut longer = compressed.clone();
    longer.push(0);
    registry.fault(on_layer(&compressed, move |_, _| {
        let piece = bytes::Bytes::from(longer.clone());
        Response::new(Body::from_stream(futures::stream::once(async move { Ok::<_, std::io::Error>(piece) })))
    }));
    assert_eq!(refused(&registry).await, wrong_size);

    registry.fault(|request, content| {
        let mut response = good(request, content);
        if request.path.contains("/manifests/") {
            *response.body_mut() = Body::from(r#"{"schemaVersion":2,"manifests":[]}"#);
        }
        Some(response)
    });
    let error = refused(&registry).await;
    assert!(error.starts_with(&format!("registry {host} sent a wrong manifest: expected digest ")), "{error}");

    registry.fault(|request, content| {
        let config =
            request.path.contains("/blobs/") && content.blobs.get(request.path.rsplit('/').next()?)?.starts_with(b"{");
        config.then(|| Response::new(Body::from(vec![b' '; 10])))
    });
    let error = refused(&registry).await;
    assert!(error.contains("with a wrong size"), "{error}");
}

#[tokio::test]
async fn pull_limits_manifest_and_config_size() {
    let registry = Registry::start().await;
    registry.image(&[layer("a", b"1")], &["latest"]);
    let host = registry.address;
    registry.fault(|request, _| {
        request.path.contains("/manifests/").then(|| {
            let endless =
                futures::stream::repeat_with(|| Ok::<_, std::io::Error>(bytes::Bytes::from(vec![b' '; 65536])));
            Response::new(Body::from_stream(endless))
        })
    });
    assert_eq!(
        refused(&registry).await,
        format!("registry {host} sent a manifest of more than 4194304 bytes, which is refused")
    );
    registry.heal();
    let huge = json!({"schemaVersion": 2, "layers": [], "config": {
        "mediaType": "application/vnd.oci.image.config.v1+json", "digest": Digest::of(b"x"), "size": 1_u64 << 30,
    }});
    registry.blob(b"x".to_vec());
    registry.manifest(OCI_MANIFEST, &huge, &["latest"]);
    assert_eq!(
        refused(&registry).await,
        format!("registry {host} sent a configuration of more than 8388608 bytes, which is refused")
    );
}

#[tokio::test]
async fn pull_rejects_inconsistent_manifests() {
    let registry = Registry::start().await;
    let name = registry.reference("app").familiar_reference();
    let platform_entry = |digest: &Digest, os: &str, architecture: &str| {
        let platform = json!({"os": os, "architecture": architecture});
        json!({"mediaType": OCI_MANIFEST, "digest": digest, "size": 1, "platform": platform})
    };
    let entry = |digest: &Digest| platform_entry(digest, "linux", "amd64");
    let image = registry.image(&[layer("a", b"1")], &[]);

    let both = json!({"schemaVersion": 2, "config": entry(&image), "layers": [], "manifests": [entry(&image)]});
    registry.manifest(OCI_INDEX, &both, &["latest"]);
    assert!(refused(&registry).await.ends_with("is ambiguous: it has both layers and manifests"));

    let mut nested = image;
    for _ in 0..3 {
        nested = registry.manifest(OCI_INDEX, &json!({"schemaVersion": 2, "manifests": [entry(&nested)]}), &["latest"]);
    }
    assert!(refused(&registry).await.contains("indexes that are nested too deeply"));

    let other_platforms = [platform_entry(&image, "linux", "s390x"), platform_entry(&image, "windows", "amd64")];
    let foreign = json!({"schemaVersion": 2, "manifests": other_platforms});
    registry.manifest(OCI_INDEX, &foreign, &["latest"]);
    assert_eq!(
        refused(&registry).await,
        format!(
            "no matching manifest for linux/amd64 in the manifest list entries of {name} (it has linux/s390x, windows/amd64)"
        )
    );

    registry.manifest_bytes("application/json", br#"{"schemaVersion":1,"fsLayers":[]}"#.to_vec(), &["latest"]);
    assert!(refused(&registry).await.contains("image format version 1, which is no longer supported"));
    registry.manifest_bytes("text/html", b"<html>".to_vec(), &["latest"]);
    assert!(refused(&registry).await.contains("with a page that is not a manifest"));
    registry.manifest_bytes("application/json", b"{".to_vec(), &["latest"]);
    assert!(refused(&registry).await.contains("is malformed"));

    let config = registry.blob(br#"{"rootfs":{"type":"layers","diff_ids":[]}}"#.to_vec());
    let config = json!({"mediaType": "application/vnd.oci.image.config.v1+json", "digest": config, "size": 42});
    let layer = json!({"mediaType": "application/vnd.oci.image.layer.v1.tar", "digest": image, "size": 1});
    let extra_layer = json!({"schemaVersion": 2, "layers": [layer], "config": config});
    registry.manifest(OCI_MANIFEST, &extra_layer, &["latest"]);
    assert_eq!(refused(&registry).await, format!("the manifest of {name} lists 1 layers and its configuration 0"));
}

#[tokio::test]
async fn pull_rejects_layer_not_matching_diff_id() {
    let registry = Registry::start().await;
    let (plain, _) = layer("file", b"said");
    let (other, compressed) = layer("file", b"sent");
    registry.image(&[(plain.clone(), compressed.clone())], &["latest"]);
    assert_eq!(
        refused(&registry).await,
        format!(
            "layer {} is not what the image's configuration says: expected diff id {}, got {}",
            Digest::of(&compressed),
            Digest::of(&plain),
            Digest::of(&other)
        )
    );
    let xz = b"\xfd7zXZ\0 and so on".to_vec();
    registry.image(&[(plain, xz.clone())], &["latest"]);
    assert_eq!(
        refused(&registry).await,
        format!("layer {}: it is compressed with xz, which is not supported (gzip and zstd are)", Digest::of(&xz))
    );
}

#[tokio::test]
async fn pull_rejects_hostile_layer_entries_and_stores_no_image() {
    let registry = Registry::start().await;
    for (entries, name) in [
        (vec![(EntryType::Regular, "../../etc/passwd", "")], "../../etc/passwd"),
        (vec![(EntryType::Regular, "a/../../x", "")], "a/../../x"),
        (vec![(EntryType::Symlink, "evil", "/../etc"), (EntryType::Regular, "evil/x", "")], "evil/x"),
        (vec![(EntryType::Symlink, "evil", "../.."), (EntryType::Directory, "evil/x/", "")], "evil/x/"),
        (vec![(EntryType::Link, "hard", "../../../etc/passwd")], "hard"),
        (vec![(EntryType::Link, "hard", "/etc/passwd")], "hard"),
        (vec![(EntryType::Regular, "../.wh.x", "")], "../.wh.x"),
    ] {
        let plain = raw_archive(&entries);
        let compressed = gzip(&plain);
        registry.image(&[layer("good", b"good"), (plain, compressed.clone())], &["latest"]);
        let store = store();
        let error = pull(&store.store, &registry.reference("app"), &options(), &NoProgress).await.unwrap_err();
        let expected = format!("layer {}: entry {name:?} escapes the image root: ", Digest::of(&compressed));
        assert!(chain(&error).starts_with(&expected), "{}", chain(&error));
        assert!(store.store.list().unwrap().is_empty());
        assert!(store.count("layers") <= 1, "only the good layer may stay");
        assert_eq!(store.count("work"), 0);
    }
}

#[tokio::test]
async fn pull_aborts_response_below_minimum_speed() {
    let registry = Registry::start().await;
    registry.fault(|_, _| {
        let bytes = futures::stream::unfold((), |()| async {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            Some((Ok::<_, std::io::Error>("x"), ()))
        });
        Some(Response::new(Body::from_stream(bytes)))
    });
    // Longer than this process may be descheduled, which would cause a different error.
    let mut options = options();
    options.settings.timeouts.stall = std::time::Duration::from_secs(6);
    assert!(refused_with(&registry, &options).await.contains("below the minimum speed"));
}

#[tokio::test]
async fn registry_credentials_are_not_sent_to_redirect_target() {
    let registry = Registry::start().await;
    let other_host = Registry::start().await;
    let (plain, compressed) = layer("file", b"content");
    registry.image(&[(plain, compressed.clone())], &["latest"]);
    other_host.blob(compressed.clone());
    let target = other_host.address;
    registry.fault(move |request, content| {
        if request.authorization.is_none() {
            return Some(challenge("Basic realm=x"));
        }
        let layer = request.path.contains("/blobs/") && content.blobs.get(request.path.rsplit('/').next()?)?[0] != b'{';
        layer.then(|| redirect(&format!("http://{target}{}", request.path)))
    });
    let options = PullOptions { credentials: Some(Credentials::basic("user", "pw")), ..options() };
    pull(&store().store, &registry.reference("app"), &options, &NoProgress).await.unwrap();
    assert_eq!(other_host.seen().len(), 1);
    assert_eq!(other_host.seen()[0].authorization, None);

    // Credentials are withheld even if the redirect target sends a Basic or Bearer challenge.
    for challenge_header in ["Basic realm=x".to_owned(), format!("Bearer realm=\"http://{target}/token\"")] {
        other_host.forget_seen();
        other_host.fault(move |_, _| Some(challenge(&challenge_header)));
        let error = refused_with(&registry, &options).await;
        assert!(error.starts_with("pull access denied for"), "{error}");
        assert!(other_host.seen().iter().all(|request| request.authorization.is_none()));
    }

    // A token that anybody gets is fetched, and sent to the target alone.
    other_host.fault(move |request, _| match (request.path.as_str(), request.authorization.as_deref()) {
        ("/token", None) => Some(text(StatusCode::OK, r#"{"token":"anybody"}"#)),
        (_, Some("Bearer anybody")) => None,
        _ => Some(challenge(&format!("Bearer realm=\"http://{target}/token\""))),
    });
    pull(&store().store, &registry.reference("app"), &options, &NoProgress).await.unwrap();
    assert!(registry.seen().iter().all(|request| request.authorization.as_deref() != Some("Bearer anybody")));
}

#[tokio::test]
async fn pull_rejects_redirect_loops_and_non_http_redirects() {
    let registry = Registry::start().await;
    let host = registry.address;
    registry.fault(|request, _| Some(redirect(&request.path)));
    assert!(refused(&registry).await.ends_with("which is refused: there are too many redirects"));
    assert_eq!(registry.seen().len(), 11);
    registry.fault(|_, _| Some(redirect("file:///etc/passwd")));
    assert_eq!(
        refused(&registry).await,
        format!("registry {host} redirects to file:///etc/passwd, which is refused: it is not an http or https URL")
    );
}

#[tokio::test]
async fn pull_reports_full_disk_and_succeeds_with_more_space() {
    let registry = Registry::start().await;
    let reference = registry.reference("app");
    // One layer does not fit compressed, and the other does not fit unpacked.
    for content in [noise(6 << 20, 9), vec![0; 30 << 20]] {
        registry.image(&[layer("file", &content)], &["latest"]);
        let small = SmallStore::new(4 << 20);
        let error = pull(&small.store, &reference, &options(), &NoProgress).await.unwrap_err();
        let text = chain(&error);
        assert!(text.contains("disk is full") && text.contains("free some space"), "{text}");
        assert!(small.store.list().unwrap().is_empty());
        assert_eq!(std::fs::read_dir(small.path().join("work")).unwrap().count(), 0);
        small.grow(64 << 20);
        pull(&small.store, &reference, &options(), &NoProgress).await.unwrap();
    }
}
