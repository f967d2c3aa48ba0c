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

/// What somebody does to what he was asked for.
type Manner = fn(Vec<u8>) -> Vec<io::Result<Bytes>>;

/// Somebody with a store, who counts how often he is asked for `watched`.
#[derive(Debug)]
struct Somebody {
    store: ImageStore,
    image: Digest,
    manner: Manner,
    watched: Digest,
    asked: AtomicUsize,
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
        self.asked.fetch_add(usize::from(is_watched), Ordering::Relaxed);
        stream::iter(if is_watched { (self.manner)(bytes) } else { honest(bytes) }).boxed()
    }
}

fn somebody(store: &Store, image: Digest, watched: Digest, manner: Manner) -> Arc<Somebody> {
    Arc::new(Somebody { store: store.store.clone(), image, manner, watched, asked: AtomicUsize::new(0) })
}

fn asking(neighbours: &[Arc<Somebody>]) -> PullOptions {
    let neighbours = neighbours.iter().map(|one| Arc::clone(one) as Arc<dyn Neighbour>).collect();
    PullOptions { neighbours, ..options() }
}

#[tokio::test]
async fn what_a_neighbour_has_no_registry_is_asked_for() {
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
    let near = somebody(&first, image, Digest::of(&content[1].1), honest);
    let pulled = pull(&second.store, &pinned, &asking(&[near]), &NoProgress).await.unwrap();
    assert_eq!((pulled.digest, registry.seen().len()), (image, 0));
    assert_eq!(second.store.resolve(&pinned.familiar_reference()).unwrap().size, 300_001);
}

#[tokio::test]
async fn who_lies_stops_or_does_not_stop_costs_one_attempt() {
    let registry = Registry::start().await;
    let content = layer("file", &noise(50_000, 9));
    registry.image(std::slice::from_ref(&content), &["latest"]);
    let blob = Digest::of(&content.1);
    let (first, second) = (store(), store());
    let reference = registry.reference("app");
    let image = pull(&first.store, &reference, &options(), &NoProgress).await.unwrap().digest;
    registry.forget_seen();
    let manners: [Manner; 5] = [
        |bytes| vec![Ok(vec![7_u8; bytes.len()].into())],
        |bytes| vec![Ok(bytes[..100].to_vec().into())],
        |bytes| vec![Ok(bytes[..100].to_vec().into()), Err(io::ErrorKind::TimedOut.into())],
        |bytes| vec![Ok([bytes.clone(), bytes].concat().into())],
        |_| Vec::new(),
    ];
    let bad: Vec<_> = manners.into_iter().map(|manner| somebody(&first, image, blob, manner)).collect();
    pull(&second.store, &reference.with_digest(image), &asking(&bad), &NoProgress).await.unwrap();
    assert!(bad.iter().all(|one| one.asked.load(Ordering::Relaxed) == 1));
    assert_eq!((registry.seen().len(), registry.gets(&blob.hex())), (1, 1), "the registry has the last word");
    assert_eq!(second.store.list().unwrap()[0].size, 50_000);
    assert_eq!(second.count("work"), 0);
}

#[tokio::test]
async fn an_image_that_no_registry_has_is_had_by_its_digest() {
    let registry = Registry::start().await;
    let reference = registry.reference("app");
    let archive = docker_archive(&reference.familiar_reference());
    let (first, second) = (store(), store());
    assert_eq!(pin_tag_to_digest(&first.store, &reference).unwrap(), None);
    load(&first.store, archive.as_slice(), None, None, &NoProgress).unwrap();
    let loaded = first.store.index_version();
    let own = list_local_only_images(&first.store).unwrap();
    assert_eq!(first.store.index_version(), loaded, "only who pins it changes something");
    let pinned = pin_tag_to_digest(&first.store, &reference).unwrap().unwrap();
    assert_ne!(first.store.index_version(), loaded, "it has another name");
    assert_eq!((own.len(), own[0].tag.with_digest(own[0].digest)), (1, pinned.clone()));
    assert_eq!(own[0].platforms[0].architecture, "amd64");
    assert_eq!(list_local_only_images(&first.store).unwrap(), own, "it is known by the same digest");
    assert!(!first.store.is_from_registry(&reference).unwrap(), "it was given that here");
    assert_eq!(pin_tag_to_digest(&first.store, &pinned).unwrap(), Some(pinned.clone()), "it stays what it is");
    let image = *pinned.digest().unwrap();
    assert!(open_blob_for_peer(&first.store, &image, &Digest::of(b"else")).unwrap().is_none());
    let near = somebody(&first, image, image, honest);
    pull(&second.store, &pinned, &asking(&[near]), &NoProgress).await.unwrap();
    assert_eq!(second.store.resolve(&pinned.familiar_reference()).unwrap().id, first.store.list().unwrap()[0].id);

    // Loaded there, too, it is the same image by the same digest.
    let third = store();
    load(&third.store, archive.as_slice(), None, None, &NoProgress).unwrap();
    assert_eq!(pin_tag_to_digest(&third.store, &pinned).unwrap(), Some(pinned));
}

/// As `docker save` wrote them before version 25: without a manifest.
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
