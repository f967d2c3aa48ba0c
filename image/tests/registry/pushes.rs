//! Tests of pushing, including to registries that drop connections, limit the request size or redirect.

use axum::http::{StatusCode, header};
use axum::response::Response;
use serde_json::{Value, json};
use skep_image::{
    Credentials, Draft, ImageId, LayerEvent, NoProgress, PullOptions, PushError, Reference, pull, push, remote_tags,
    search,
};

use crate::support::*;

/// An image of one plain layer, made here.
fn made_here(store: &Store, name: &Reference, content: &[u8]) {
    made_on(store, None, name, content);
}

/// One of a plain layer on another image.
fn made_on(store: &Store, base: Option<&ImageId>, name: &Reference, content: &[u8]) {
    let mut draft = Draft::new(&store.store, base).unwrap();
    draft.add_layer(archive(&[("file", Some(content))]).as_slice()).unwrap();
    let config = json!({"os": "linux", "architecture": "amd64"});
    draft.finish(config.as_object().unwrap().clone(), std::slice::from_ref(name)).unwrap();
}

/// What a registry says whose other repositories have the blobs.
fn missing_in_other(seen: &Seen) -> Option<Response> {
    let missing = seen.method == "HEAD" && seen.path.contains("/other/blobs/");
    missing.then(|| registry_error(StatusCode::NOT_FOUND, "BLOB_UNKNOWN", "blob unknown"))
}

#[tokio::test]
async fn what_was_pulled_is_pushed_as_it_came_and_nothing_twice() {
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
    let again = Recorder::default();
    push(&store.store, &target, &options(), &again).await.unwrap();
    assert_eq!(to.uploads(), 0);
    assert_eq!(again.events().iter().filter(|event| **event == LayerEvent::LayerExists).count(), 2);

    // Another repository of the registry takes the blobs from this one.
    to.forget_seen();
    to.fault(|seen, _| missing_in_other(seen));
    let other = to.reference("other");
    store.store.tag(&target.familiar_reference(), &other).unwrap();
    let mounted = Recorder::default();
    push(&store.store, &other, &options(), &mounted).await.unwrap();
    let from_there = LayerEvent::Mounted { from: "team/app".into() };
    assert_eq!(mounted.events().iter().filter(|event| **event == from_there).count(), 2);
    assert!(to.seen().iter().all(|seen| seen.method != "PUT" || seen.path.contains("/manifests/")));
}

#[tokio::test]
async fn what_may_not_be_taken_from_another_repository_is_sent() {
    let registry = Registry::start().await;
    let store = store();
    let (first, other) = (registry.reference("team/app"), registry.reference("other"));
    made_here(&store, &first, b"x");
    push(&store.store, &first, &options(), &NoProgress).await.unwrap();
    store.store.tag(&first.familiar_reference(), &other).unwrap();
    let mounts = || registry.seen().iter().filter(|seen| parameter(seen, "mount").is_some()).count();
    registry.fault(|seen, _| {
        let refused = || registry_error(StatusCode::FORBIDDEN, "DENIED", "requested access is denied");
        parameter(seen, "mount").map(|_| refused()).or_else(|| missing_in_other(seen))
    });
    push(&store.store, &other, &options(), &NoProgress).await.unwrap();
    assert_eq!(mounts(), 2);

    // A token server may give nothing where it does not give all that it is asked for.
    registry.forget_seen();
    let realm = format!("http://{}/token", registry.address);
    registry.fault(move |seen, _| match (seen.path.as_str(), &seen.authorization) {
        ("/token", _) if seen.query.matches("scope=").count() > 1 => {
            Some(registry_error(StatusCode::UNAUTHORIZED, "UNAUTHORIZED", "authentication required"))
        }
        ("/token", _) => Some(text(StatusCode::OK, r#"{"token":"secret"}"#)),
        (_, None) => Some(challenge(&format!("Bearer realm=\"{realm}\""))),
        _ => missing_in_other(seen),
    });
    push(&store.store, &other, &options(), &NoProgress).await.unwrap();
    assert_eq!((registry.gets("/token"), mounts()), (2, 0));
}

#[tokio::test]
async fn an_image_leaves_as_it_came_also_when_one_on_it_was_packed() {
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
async fn a_plain_layer_is_compressed_once() {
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
    // The plain archive goes with whatever is removed next.
    store.store.prune(false, &|_| Vec::new()).unwrap();
    assert_eq!(store.count("blobs/sha256"), 3);
}

#[tokio::test]
async fn an_upload_that_breaks_begins_anew() {
    let registry = Registry::start().await;
    let store = store();
    let name = registry.reference("made");
    made_here(&store, &name, b"x");
    let count = counter();
    registry.fault(move |seen, _| {
        let fails = seen.method == "PUT" && seen.path.contains("/uploads/") && count() < 2;
        fails.then(|| text(StatusCode::BAD_GATEWAY, ""))
    });
    push(&store.store, &name, &options(), &NoProgress).await.unwrap();
    assert_eq!(registry.uploads(), 4);
    registry.fault(|seen, _| (seen.method == "PUT").then(|| text(StatusCode::BAD_GATEWAY, "")));
    let error = push(&store.store, &name, &options(), &NoProgress).await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
}

#[tokio::test]
async fn what_is_too_much_at_once_is_sent_in_parts() {
    const MOST: usize = 33 << 20;
    let registry = Registry::start().await;
    let large = layer("a", &noise(70 << 20, 5));
    let digest = registry.image(std::slice::from_ref(&large), &["latest"]);
    let store = store();
    pull(&store.store, &registry.reference("app"), &options(), &NoProgress).await.unwrap();
    let target = Registry::start().await;
    target.fault(|seen, _| (seen.body.len() > MOST).then(|| text(StatusCode::PAYLOAD_TOO_LARGE, "")));
    store.store.tag(&registry.reference("app").familiar_reference(), &target.reference("app")).unwrap();
    let pushed = push(&store.store, &target.reference("app"), &options(), &NoProgress).await.unwrap();
    assert_eq!(pushed.digest, digest);
    assert_eq!(target.seen().iter().filter(|seen| seen.method == "PATCH").count(), 3);
    pull(&crate::support::store().store, &target.reference("app"), &options(), &NoProgress).await.unwrap();
}

#[tokio::test]
async fn credentials_do_not_follow_an_upload_to_another_place() {
    let (registry, storage) = (Registry::start().await, Registry::start().await);
    let store = store();
    let name = registry.reference("made");
    made_here(&store, &name, b"x");
    let there = storage.address;
    registry.fault(move |seen, _| {
        if seen.authorization.is_none() {
            return Some(challenge("Basic realm=\"tests\""));
        }
        let location = format!("http://{there}/elsewhere");
        let away = || Response::builder().status(202).header(header::LOCATION, location);
        (seen.method == "POST").then(|| away().body(axum::body::Body::empty()).unwrap())
    });
    storage.fault(|_, _| Some(text(StatusCode::CREATED, "")));
    let known = PullOptions { credentials: Some(Credentials::basic("user", "pw")), ..options() };
    push(&store.store, &name, &known, &NoProgress).await.unwrap();
    assert_eq!(storage.seen().len(), 2);
    assert!(storage.seen().iter().all(|seen| seen.authorization.is_none() && !seen.body.is_empty()));

    let refused = push(&store.store, &name, &options(), &NoProgress).await.unwrap_err().to_string();
    let expected = format!("push access denied for {}, repository does not exist", name.familiar_name());
    assert!(refused.starts_with(&expected), "{refused}");
}

#[tokio::test]
async fn what_is_not_here_is_not_pushed() {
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
async fn a_list_of_tags_that_does_not_end_is_refused() {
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
async fn tags_come_in_pages_and_a_search_finds_repositories() {
    let registry = Registry::start().await;
    registry.fault(|seen, _| match seen.path.as_str() {
        "/v2/app/tags/list" if parameter(seen, "last").is_none() => {
            let next = "</v2/app/tags/list?last=b&n=2>; rel=\"next\"";
            let body = json!({"name": "app", "tags": ["a", "b"]}).to_string();
            Some(Response::builder().header(header::LINK, next).body(body.into()).unwrap())
        }
        "/v2/app/tags/list" => Some(text(StatusCode::OK, r#"{"name":"app","tags":["c"]}"#)),
        "/v1/search" => {
            assert_eq!(seen.query, "q=my+app&n=7");
            let found = r#"{"results":[{"name":"my/app","description":null,"star_count":3,"is_official":true}]}"#;
            Some(text(StatusCode::OK, found))
        }
        _ => None,
    });
    assert_eq!(remote_tags(&registry.reference("app"), &options()).await.unwrap(), ["a", "b", "c"]);
    let found = search(&format!("{}/my app", registry.address), 7, &options()).await.unwrap();
    assert_eq!((found[0].name.as_str(), found[0].star_count, found[0].is_official), ("my/app", 3, true));
}
