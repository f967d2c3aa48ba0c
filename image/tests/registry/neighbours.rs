//! Tests of pulling from peer nodes, both well-behaved and malicious.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use skep_image::{
    Digest, ImageStore, Neighbour, NoProgress, PullOptions, list_local_only_images, load, open_blob_for_peer,
    pin_tag_to_digest, pull,
};

use crate::support::*;

/// How a mock peer transforms the requested blob.
type Manner = fn(Vec<u8>) -> Vec<io::Result<Bytes>>;

/// A mock peer with a store, which counts the requests for `watched`.
#[derive(Debug)]
struct Somebody {
    store: ImageStore,
    image: Digest,
    behaviour: Manner,
    watched: Digest,
    requests: AtomicUsize,
}

fn honest(bytes: Vec<u8>) -> Vec<io::Result<Bytes>> {
    bytes.chunks(1000).map(|piece| Ok(Bytes::copy_from_slice(piece))).collect()
}

impl Neighbour for Somebody {
    fn blob(&self, digest: &Digest) -> BoxStream<'static, io::Result<Bytes>> {
        let Some(mut file) = open_blob_for_peer(&self.store, &self.image, digest).unwrap() else {
            return stream::iter([Err(io::ErrorKind::NotFound.into())]).boxed();
        };
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).unwrap();
        let is_watched = *digest == self.watched;
        self.requests.fetch_add(usize::from(is_watched), Ordering::Relaxed);
        stream::iter(if is_watched { (self.behaviour)(bytes) } else { honest(bytes) }).boxed()
    }
}

fn somebody(store: &Store, image: Digest, watched: Digest, behaviour: Manner) -> Arc<Somebody> {
    Arc::new(Somebody { store: store.store.clone(), image, behaviour, watched, requests: AtomicUsize::new(0) })
}

fn asking(neighbours: &[Arc<Somebody>]) -> PullOptions {
    let neighbours = neighbours.iter().map(|one| Arc::clone(one) as Arc<dyn Neighbour>).collect();
    PullOptions { neighbours, ..options() }
}

#[tokio::test]
async fn pull_from_peer_sends_no_registry_requests() {
    let registry = Registry::start().await;
    let content = [layer("small", b"s"), layer("large", &noise(300_000, 5))];
    registry.image(&content, &["latest"]);
    let (first, second) = (store(), store());
    let reference = registry.reference("app");
    let image = pull(&first.store, &reference, &options(), &NoProgress).await.unwrap().digest;
    assert!(first.store.is_from_registry(&reference).unwrap());
    assert!(list_local_only_images(&first.store).unwrap().is_empty(), "others ask the registry");
    registry.forget_seen();
    let pinned = reference.with_digest(image);
    let peer = somebody(&first, image, Digest::of(&content[1].1), honest);
    let pulled = pull(&second.store, &pinned, &asking(&[peer]), &NoProgress).await.unwrap();
    assert_eq!((pulled.digest, registry.seen().len()), (image, 0));
    assert_eq!(second.store.resolve(&pinned.familiar_reference()).unwrap().size, 300_001);
}

#[tokio::test]
async fn misbehaving_peers_are_each_tried_once_before_registry() {
    let registry = Registry::start().await;
    let content = layer("file", &noise(50_000, 9));
    registry.image(std::slice::from_ref(&content), &["latest"]);
    let blob = Digest::of(&content.1);
    let (first, second) = (store(), store());
    let reference = registry.reference("app");
    let image = pull(&first.store, &reference, &options(), &NoProgress).await.unwrap().digest;
    registry.forget_seen();
    let behaviours: [Manner; 5] = [
        |bytes| vec![Ok(vec![7_u8; bytes.len()].into())],
        |bytes| vec![Ok(bytes[..100].to_vec().into())],
        |bytes| vec![Ok(bytes[..100].to_vec().into()), Err(io::ErrorKind::TimedOut.into())],
        |bytes| vec![Ok([bytes.clone(), bytes].concat().into())],
        |_| Vec::new(),
    ];
    let bad: Vec<_> = behaviours.into_iter().map(|behaviour| somebody(&first, image, blob, behaviour)).collect();
    pull(&second.store, &reference.with_digest(image), &asking(&bad), &NoProgress).await.unwrap();
    assert!(bad.iter().all(|one| one.requests.load(Ordering::Relaxed) == 1));
    assert_eq!((registry.seen().len(), registry.gets(&blob.hex())), (1, 1), "the registry has the last word");
    assert_eq!(second.store.list().unwrap()[0].size, 50_000);
    assert_eq!(second.count("work"), 0);
}

#[tokio::test]
async fn local_only_image_is_pulled_from_peer_by_digest() {
    let registry = Registry::start().await;
    let reference = registry.reference("app");
    let archive = docker_archive(&reference.familiar_reference());
    let (first, second) = (store(), store());
    assert_eq!(pin_tag_to_digest(&first.store, &reference).unwrap(), None);
    load(&first.store, archive.as_slice(), None, None, &NoProgress).unwrap();
    let loaded = first.store.index_version();
    let local_only = list_local_only_images(&first.store).unwrap();
    assert_eq!(first.store.index_version(), loaded, "only who pins it changes something");
    let pinned = pin_tag_to_digest(&first.store, &reference).unwrap().unwrap();
    assert_ne!(first.store.index_version(), loaded, "it has another name");
    assert_eq!((local_only.len(), local_only[0].tag.with_digest(local_only[0].digest)), (1, pinned.clone()));
    assert_eq!(local_only[0].platforms[0].architecture, "amd64");
    assert_eq!(list_local_only_images(&first.store).unwrap(), local_only, "it is known by the same digest");
    assert!(!first.store.is_from_registry(&reference).unwrap(), "it was given that here");
    assert_eq!(pin_tag_to_digest(&first.store, &pinned).unwrap(), Some(pinned.clone()), "it stays what it is");
    let image = *pinned.digest().unwrap();
    assert!(open_blob_for_peer(&first.store, &image, &Digest::of(b"else")).unwrap().is_none());
    let peer = somebody(&first, image, image, honest);
    pull(&second.store, &pinned, &asking(&[peer]), &NoProgress).await.unwrap();
    assert_eq!(second.store.resolve(&pinned.familiar_reference()).unwrap().id, first.store.list().unwrap()[0].id);

    // Loading the same archive into another store gives the same digest.
    let third = store();
    load(&third.store, archive.as_slice(), None, None, &NoProgress).unwrap();
    assert_eq!(pin_tag_to_digest(&third.store, &pinned).unwrap(), Some(pinned));
}

/// An archive as `docker save` wrote it before version 25: without a manifest.
fn docker_archive(name: &str) -> Vec<u8> {
    let (content, _) = layer("file", b"content");
    let config = serde_json::json!({
        "architecture": "amd64", "os": "linux", "config": {"Cmd": ["x"]},
        "rootfs": {"type": "layers", "diff_ids": [Digest::of(&content)]},
    });
    let manifest = serde_json::json!([{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]);
    archive(&[
        ("manifest.json", Some(manifest.to_string().as_bytes())),
        ("config.json", Some(config.to_string().as_bytes())),
        ("layer.tar", Some(&content)),
    ])
}
