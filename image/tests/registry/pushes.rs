//! Tests of pushing, including to registries that drop connections, limit the request size or redirect.

use axum::http::{StatusCode, header};
use axum::response::Response;
use serde_json::{Value, json};
use skep_image::{
    Credentials, Draft, ImageId, LayerEvent, NoProgress, PullOptions, PushError, Reference, pull, push, remote_tags,
    search,
};

use crate::support::*;

/// Creates a local image with one uncompressed layer.
fn made_here(store: &Store, name: &Reference, content: &[u8]) {
    made_on(store, None, name, content);
}

/// Creates an image with one uncompressed layer on top of `base`.
fn made_on(store: &Store, base: Option<&ImageId>, name: &Reference, content: &[u8]) {
    let mut draft = Draft::new(&store.store, base).unwrap();
    draft.add_layer(archive(&[("file", Some(content))]).as_slice()).unwrap();
    let config = json!({"os": "linux", "architecture": "amd64"});
    draft.finish(config.as_object().unwrap().clone(), std::slice::from_ref(name)).unwrap();
}

/// Responds like a registry that has the blobs, but not in the repository `other`.
fn missing_in_other(request: &Seen) -> Option<Response> {
    let missing = request.method == "HEAD" && request.path.contains("/other/blobs/");
    missing.then(|| registry_error(StatusCode::NOT_FOUND, "BLOB_UNKNOWN", "blob unknown"))
}

#[tokio::test]
async fn push_preserves_pulled_manifest_and_skips_existing_blobs() {
    let (from, to) = (Registry::start().await, Registry::start().await);
    let digest = from.image(&[layer("a", &noise(600_000, 3)), layer("b", b"b")], &["latest"]);
    let store = store();
    pull(&store.store, &from.reference("app"), &options(), &NoProgress).await.unwrap();
    let target = to.reference("team/app:2");
    store.store.tag(&from.reference("app").familiar_reference(), &target).unwrap();
    let recorder = Recorder::default();
    let pushed = push(&store.store, &target, &options(), &recorder).await.unwrap();
    let (media_type, bytes) = to.stored("2").unwrap();
    assert_eq!((pushed.digest, media_type.as_str(), pushed.size), (digest, OCI_MANIFEST, bytes.len() as u64));
    assert_eq!(Some((media_type, bytes)), from.stored("latest"));
    assert_eq!(recorder.events().iter().filter(|event| **event == LayerEvent::Pushed).count(), 2);
    assert_eq!(store.store.resolve(&target.familiar_reference()).unwrap().repo_digests.len(), 2);
    assert_eq!(store.count("work"), 0);

    to.forget_seen();
    let second_push = Recorder::default();
    push(&store.store, &target, &options(), &second_push).await.unwrap();
    assert_eq!(to.uploads(), 0);
    assert_eq!(second_push.events().iter().filter(|event| **event == LayerEvent::LayerExists).count(), 2);

    // A push to another repository of the registry mounts the blobs from this one.
    to.forget_seen();
    to.fault(|request, _| missing_in_other(request));
    let other = to.reference("other");
    store.store.tag(&target.familiar_reference(), &other).unwrap();
    let mounted = Recorder::default();
    push(&store.store, &other, &options(), &mounted).await.unwrap();
    let mount_event = LayerEvent::Mounted { from: "team/app".into() };
    assert_eq!(mounted.events().iter().filter(|event| **event == mount_event).count(), 2);
    assert!(to.seen().iter().all(|request| request.method != "PUT" || request.path.contains("/manifests/")));
}

#[tokio::test]
async fn push_uploads_blobs_when_cross_repository_mount_is_denied() {
    let registry = Registry::start().await;
    let store = store();
    let (first, other) = (registry.reference("team/app"), registry.reference("other"));
    made_here(&store, &first, b"x");
    push(&store.store, &first, &options(), &NoProgress).await.unwrap();
    store.store.tag(&first.familiar_reference(), &other).unwrap();
    let mounts = || registry.seen().iter().filter(|request| parameter(request, "mount").is_some()).count();
    registry.fault(|request, _| {
        let refused = || registry_error(StatusCode::FORBIDDEN, "DENIED", "requested access is denied");
        parameter(request, "mount").map(|_| refused()).or_else(|| missing_in_other(request))
    });
    push(&store.store, &other, &options(), &NoProgress).await.unwrap();
    assert_eq!(mounts(), 2);

    // A token server may deny the whole request if it does not grant every scope.
    registry.forget_seen();
    let realm = format!("http://{}/token", registry.address);
    registry.fault(move |request, _| match (request.path.as_str(), &request.authorization) {
        ("/token", _) if request.query.matches("scope=").count() > 1 => {
            Some(registry_error(StatusCode::UNAUTHORIZED, "UNAUTHORIZED", "authentication required"))
        }
        ("/token", _) => Some(text(StatusCode::OK, r#"{"token":"secret"}"#)),
        (_, None) => Some(challenge(&format!("Bearer realm=\"{realm}\""))),
        _ => missing_in_other(request),
    });
    push(&store.store, &other, &options(), &NoProgress).await.unwrap();
    assert_eq!((registry.gets("/token"), mounts()), (2, 0));
}

#[tokio::test]
async fn base_image_keeps_digest_after_derived_image_is_compressed() {
    let registry = Registry::start().await;
    let (plain, _) = layer("a", b"a");
    let digest = registry.image(&[(plain.clone(), plain)], &["latest"]);
    let store = store();
    let (base, top) = (registry.reference("app"), registry.reference("top"));
    let id = pull(&store.store, &base, &options(), &NoProgress).await.unwrap().id;
    made_on(&store, Some(&id), &top, b"x");
    push(&store.store, &top, &options(), &NoProgress).await.unwrap();
    store.store.prune(false, &|_| Vec::new()).unwrap();
    assert_eq!(push(&store.store, &base, &options(), &NoProgress).await.unwrap().digest, digest);
}

#[tokio::test]
async fn push_compresses_uncompressed_layer_once() {
    let registry = Registry::start().await;
    let (store, other) = (store(), crate::support::store());
    let name = registry.reference("made");
    made_here(&store, &name, &[7; 500_000]);
    let pushed = push(&store.store, &name, &options(), &NoProgress).await.unwrap();
    let manifest: Value = serde_json::from_slice(&registry.stored("latest").unwrap().1).unwrap();
    let listed = &manifest["layers"][0];
    assert_eq!(listed["mediaType"], "application/vnd.oci.image.layer.v1.tar+gzip");
    assert!(listed["size"].as_u64().unwrap() < 10_000);
    let pulled = pull(&other.store, &name, &options(), &NoProgress).await.unwrap();
    assert_eq!((pulled.id, pulled.digest), (pushed.id, pushed.digest));
    assert_eq!(push(&store.store, &name, &options(), &NoProgress).await.unwrap(), pushed);
    // The uncompressed blob is deleted by the next removal.
    store.store.prune(false, &|_| Vec::new()).unwrap();
    assert_eq!(store.count("blobs/sha256"), 3);
}

#[tokio::test]
async fn failed_blob_upload_is_restarted() {
    let registry = Registry::start().await;
    let store = store();
    let name = registry.reference("made");
    made_here(&store, &name, b"x");
    let count = counter();
    registry.fault(move |request, _| {
        let fails = request.method == "PUT" && request.path.contains("/uploads/") && count() < 2;
        fails.then(|| text(StatusCode::BAD_GATEWAY, ""))
    });
    push(&store.store, &name, &options(), &NoProgress).await.unwrap();
    assert_eq!(registry.uploads(), 4);
    registry.fault(|request, _| (request.method == "PUT").then(|| text(StatusCode::BAD_GATEWAY, "")));
    let error = push(&store.store, &name, &options(), &NoProgress).await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
}

#[tokio::test]
async fn push_falls_back_to_chunked_upload_when_payload_is_too_large() {
    const BODY_BYTES_MAX: usize = 4 << 20;
    let registry = Registry::start().await;
    let large = layer("a", &noise(70 << 20, 5));
    let digest = registry.image(std::slice::from_ref(&large), &["latest"]);
    let store = store();
    pull(&store.store, &registry.reference("app"), &options(), &NoProgress).await.unwrap();
    let target = Registry::start().await;
    target.fault(|request, _| (request.body.len() > BODY_BYTES_MAX).then(|| text(StatusCode::PAYLOAD_TOO_LARGE, "")));
    store.store.tag(&registry.reference("app").familiar_reference(), &target.reference("app")).unwrap();
    let pushed = push(&store.store, &target.reference("app"), &options(), &NoProgress).await.unwrap();
    assert_eq!(pushed.digest, digest);
    assert_eq!(
        target.seen().iter().filter(|request| request.method == "PATCH").count(),
        large.1.len().div_ceil(BODY_BYTES_MAX)
    );
    pull(&crate::support::store().store, &target.reference("app"), &options(), &NoProgress).await.unwrap();
}

#[tokio::test]
async fn upload_body_is_sent_again_after_challenge_and_redirect() {
    let (registry, store) = (Registry::start().await, store());
    let name = registry.reference("made");
    made_here(&store, &name, &noise(3 << 20, 1));
    registry.fault(|request, _| match (request.method.as_str(), &request.authorization) {
        ("PUT", None) => Some(challenge("Basic realm=x")),
        ("PUT", _) if !request.path.starts_with("/moved") => {
            Some(redirect(&format!("/moved{}?{}", request.path, request.query)))
        }
        _ => None,
    });
    let authenticated = PullOptions { credentials: Some(Credentials::basic("user", "pw")), ..options() };
    push(&store.store, &name, &authenticated, &NoProgress).await.unwrap();
    assert_eq!(registry.uploads(), 2);
    pull(&crate::support::store().store, &name, &options(), &NoProgress).await.unwrap();
}

#[tokio::test]
async fn push_accepts_any_success_status_and_obeys_retry_after() {
    let (registry, store) = (Registry::start().await, store());
    let name = registry.reference("made");
    made_here(&store, &name, b"x");
    let respond =
        |status: u16, name, value| Response::builder().status(status).header(name, value).body("".into()).ok();
    registry.fault(move |request, _| match request.method.as_str() {
        "POST" => respond(200, header::LOCATION, "relative?state=x"),
        "PUT" => Some(text(StatusCode::NO_CONTENT, "")),
        _ => None,
    });
    push(&store.store, &name, &options(), &NoProgress).await.unwrap();
    let is_upload =
        |request: &Seen| request.path.ends_with("/uploads/relative") && request.query.starts_with("state=x&digest=");
    assert_eq!(registry.seen().into_iter().filter(is_upload).count(), 2);

    registry.forget_seen();
    registry.fault(move |request, _| respond(429, header::RETRY_AFTER, "3600").filter(|_| request.method == "POST"));
    let serial = PullOptions { parallel_layers: 1, ..options() };
    let error = push(&store.store, &name, &serial, &NoProgress).await.unwrap_err();
    assert!(chain(&error).contains("try again in 3600 s"), "{error}");
    assert_eq!(registry.uploads(), 1);
}

#[tokio::test]
async fn push_credentials_are_not_sent_to_other_upload_host() {
    let (registry, storage) = (Registry::start().await, Registry::start().await);
    let store = store();
    let name = registry.reference("made");
    made_here(&store, &name, b"x");
    let storage_address = storage.address;
    registry.fault(move |request, _| {
        if request.authorization.is_none() {
            return Some(challenge("Basic realm=\"tests\""));
        }
        let location = format!("http://{storage_address}/elsewhere");
        let away = || Response::builder().status(202).header(header::LOCATION, location);
        (request.method == "POST").then(|| away().body(axum::body::Body::empty()).unwrap())
    });
    storage.fault(|_, _| Some(text(StatusCode::CREATED, "")));
    let authenticated = PullOptions { credentials: Some(Credentials::basic("user", "pw")), ..options() };
    push(&store.store, &name, &authenticated, &NoProgress).await.unwrap();
    assert_eq!(storage.seen().len(), 2);
    assert!(storage.seen().iter().all(|request| request.authorization.is_none() && !request.body.is_empty()));

    let refused = push(&store.store, &name, &options(), &NoProgress).await.unwrap_err().to_string();
    let expected = format!("push access denied for {}, repository does not exist", name.familiar_name());
    assert!(refused.starts_with(&expected), "{refused}");
}

#[tokio::test]
async fn push_of_missing_image_or_tag_fails_without_requests() {
    let registry = Registry::start().await;
    let store = store();
    let name = registry.reference("made");
    let error = push(&store.store, &name, &options(), &NoProgress).await.unwrap_err();
    assert!(matches!(error, PushError::NoImage { .. }), "{error}");
    made_here(&store, &name, b"x");
    let error = push(&store.store, &registry.reference("made:2"), &options(), &NoProgress).await.unwrap_err();
    assert!(matches!(error, PushError::NoTag { .. }), "{error}");
    assert!(registry.seen().is_empty());
}

#[tokio::test]
async fn endless_tag_list_is_rejected() {
    let registry = Registry::start().await;
    registry.fault(|_, _| {
        let body = json!({"name": "app", "tags": ["a".repeat(3 << 20)]}).to_string();
        let next = "</v2/app/tags/list?last=a>; rel=\"next\"";
        Some(Response::builder().header(header::LINK, next).body(body.into()).unwrap())
    });
    let error = remote_tags(&registry.reference("app"), &options()).await.unwrap_err().to_string();
    assert!(error.ends_with("sent a list of tags of more than 8388608 bytes, which is refused"), "{error}");
    assert_eq!(registry.seen().len(), 3);
}

#[tokio::test]
async fn tag_list_is_paginated_and_search_finds_repositories() {
    let registry = Registry::start().await;
    registry.fault(|request, _| match request.path.as_str() {
        "/v2/app/tags/list" if parameter(request, "last").is_none() => {
            let next = "</v2/app/tags/list?last=b&n=2>; rel=\"next\"";
            let body = json!({"name": "app", "tags": ["a", "b"]}).to_string();
            Some(Response::builder().header(header::LINK, next).body(body.into()).unwrap())
        }
        "/v2/app/tags/list" => Some(text(StatusCode::OK, r#"{"name":"app","tags":["c"]}"#)),
        "/v1/search" => {
            assert_eq!(request.query, "q=my+app&n=7");
            let found = r#"{"results":[{"name":"my/app","description":null,"star_count":3,"is_official":true}]}"#;
            Some(text(StatusCode::OK, found))
        }
        _ => None,
    });
    assert_eq!(remote_tags(&registry.reference("app"), &options()).await.unwrap(), ["a", "b", "c"]);
    let found = search(&format!("{}/my app", registry.address), 7, &options()).await.unwrap();
    assert_eq!((found[0].name.as_str(), found[0].star_count, found[0].is_official), ("my/app", 3, true));
}
