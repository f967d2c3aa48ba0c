//! Tests of image load and save: Docker's legacy format, the OCI layout, damaged and malicious archives, and kills.

use std::io::{Read, Write};
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::support::*;
use serde_json::{Value, json};
use skep_image::{
    Digest, ImageId, ImageStore, LayerEvent, LayoutDirectory, Loaded, NoProgress, Platform, Reference, SavedImage,
    load, pull, save,
};

fn config(layers: &[&[u8]], architecture: &str) -> Vec<u8> {
    let diff_ids: Vec<Digest> = layers.iter().map(|layer| Digest::of(layer)).collect();
    let config = json!({"architecture": architecture, "os": "linux", "config": {"Cmd": ["sh"]},
        "rootfs": {"type": "layers", "diff_ids": diff_ids}});
    serde_json::to_vec(&config).unwrap()
}

fn read(store: &Store, bytes: &[u8]) -> Result<Vec<Loaded>, String> {
    load(&store.store, bytes, None, None, &NoProgress).map_err(|error| chain(&error))
}

fn saved(store: &ImageStore, names: &[&str]) -> Vec<u8> {
    let images: Vec<SavedImage> = names.iter().flat_map(|name| SavedImage::find(store, name).unwrap()).collect();
    let mut bytes = Vec::new();
    save(store, &images, &mut bytes).unwrap();
    bytes
}

fn files(archive: &[u8]) -> Vec<(String, Vec<u8>)> {
    let mut archive = tar::Archive::new(archive);
    let entries = archive.entries().unwrap().map(|entry| {
        let mut entry = entry.unwrap();
        let mut bytes = Vec::new();
        entry.read_to_end(&mut bytes).unwrap();
        (entry.path().unwrap().display().to_string(), bytes)
    });
    entries.collect()
}

fn document(archive: &[u8], name: &str) -> Value {
    let found = files(archive).into_iter().find(|(other, _)| other == name);
    serde_json::from_slice(&found.unwrap().1).unwrap()
}

/// The format of `docker save` before version 25, in which a repeated layer is a link.
fn old_archive(architecture: &str) -> Vec<u8> {
    let (lower, upper) = (archive(&[("etc/file", Some(b"old"))]), archive(&[("etc/.wh.file", Some(b""))]));
    let config = config(&[&lower, &upper, &lower], architecture);
    let name = format!("{}.json", Digest::of(&config).hex());
    let manifest = json!([{"Config": name, "RepoTags": ["team/app:1", "other:2"],
        "Layers": ["aa/layer.tar", "bb/layer.tar", "cc/layer.tar"]}]);
    let mut builder = tar::Builder::new(Vec::new());
    let mut add = |name: &str, content: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o644);
        header.set_size(content.len() as u64);
        builder.append_data(&mut header, name, content).unwrap();
    };
    add("aa/VERSION", b"1.0");
    add("aa/layer.tar", &lower);
    add("bb/layer.tar", &upper);
    add(&name, &config);
    add("manifest.json", manifest.to_string().as_bytes());
    add("repositories", br#"{"team/app":{"1":"bb"}}"#);
    let mut link = tar::Header::new_gnu();
    link.set_entry_type(tar::EntryType::Symlink);
    link.set_size(0);
    builder.append_link(&mut link, "cc/layer.tar", "../aa/layer.tar").unwrap();
    builder.into_inner().unwrap()
}

#[test]
fn legacy_docker_archive_loads_plain_gzip_or_zstd() {
    let archive = old_archive("amd64");
    for bytes in [archive.clone(), gzip(&archive), zstd::stream::encode_all(archive.as_slice(), 1).unwrap()] {
        let store = store();
        let loaded = read(&store, &bytes).unwrap();
        let names: Vec<String> = loaded[0].names.iter().map(Reference::familiar_reference).collect();
        assert_eq!(names, ["team/app:1", "other:2"]);
        let image = store.store.resolve("other:2").unwrap();
        assert_eq!((image.id, image.layers.len(), image.size), (loaded[0].id, 3, 6));
        assert_eq!(std::fs::read(image.layers[2].path.join("etc/file")).unwrap(), b"old");
        assert_eq!((store.count("work"), store.count("layers")), (0, 2));
    }
}

#[test]
fn compressed_archive_loads_with_zero_padding_but_not_with_other_trailing_data() {
    let archive = old_archive("amd64");
    for bytes in [gzip(&archive), zstd::stream::encode_all(archive.as_slice(), 1).unwrap()] {
        let store = store();
        assert!(read(&store, &[bytes.as_slice(), &[0; 512], &[1; 512]].concat()).is_err());
        assert!(store.store.resolve("other:2").is_err());
        let loaded = read(&store, &[bytes.as_slice(), &[0; 10_240]].concat()).unwrap();
        assert_eq!(store.store.resolve("other:2").unwrap().id, loaded[0].id);
    }
}

#[test]
fn image_round_trips_through_save_and_load() {
    let (one, other) = (store(), store());
    let id = read(&one, &old_archive("amd64")).unwrap()[0].id;
    let archive = saved(&one.store, &["team/app", &id.to_string()]);
    assert_eq!(archive, saved(&one.store, &["team/app:1"]), "the same image is the same archive");
    let names: Vec<String> = files(&archive).into_iter().map(|(name, _)| name).collect();
    assert_eq!(names[..2], ["blobs/", "blobs/sha256/"]);
    assert_eq!(names[names.len() - 3..], ["index.json", "manifest.json", "oci-layout"]);
    assert_eq!(document(&archive, "manifest.json")[0]["RepoTags"], json!(["team/app:1"]));
    let entry = &document(&archive, "index.json")["manifests"][0];
    assert_eq!(entry["annotations"]["io.containerd.image.name"], "docker.io/team/app:1");

    let loaded = read(&other, &archive).unwrap();
    assert_eq!((loaded.len(), loaded[0].id), (1, id));
    assert_eq!(loaded[0].names, ["team/app:1".parse::<Reference>().unwrap()]);
    assert_eq!(saved(&other.store, &["team/app"]), archive);
    let nameless = saved(&other.store, &[&id.short()]);
    assert_eq!(document(&nameless, "manifest.json")[0]["RepoTags"], Value::Null);
    other.store.remove("team/app:1", false, &|_| Vec::new()).unwrap();
    other.assert_untouched();
    assert!(read(&other, &nameless).unwrap()[0].names.is_empty());
}

#[test]
fn loading_image_again_restores_missing_layer_blobs() {
    let store = store();
    let archive = old_archive("amd64");
    read(&store, &archive).unwrap();
    let before = saved(&store.store, &["team/app"]);
    for blob in std::fs::read_dir(store.directory.path().join("blobs/sha256")).unwrap() {
        let path = blob.unwrap().path();
        if !std::fs::read(&path).unwrap().starts_with(b"{") {
            std::fs::remove_file(path).unwrap();
        }
    }
    let images = SavedImage::find(&store.store, "team/app").unwrap();
    let error = save(&store.store, &images, Vec::new()).unwrap_err().to_string();
    assert!(error.contains("is missing (remove the image first): pull it again"), "{error}");
    read(&store, &archive).unwrap();
    assert_eq!(saved(&store.store, &["team/app"]), before);
}

#[test]
fn image_load_moves_existing_tags_to_the_loaded_image() {
    let store = store();
    let first = read(&store, &old_archive("arm64")).unwrap();
    let second = read(&store, &old_archive("amd64")).unwrap();
    assert!(first[0].id != second[0].id && first[0].taken.is_empty());
    assert_eq!(second[0].taken.len(), 2);
    assert_eq!(second[0].taken[0].1, first[0].id);
    assert!(read(&store, &old_archive("amd64")).unwrap()[0].taken.is_empty());
    let arm: Platform = "linux/arm64".parse().unwrap();
    let error = load(&store.store, old_archive("amd64").as_slice(), Some(&arm), None, &NoProgress).unwrap_err();
    assert_eq!(error.to_string(), "the archive has no image for linux/arm64 (it has linux/amd64)");
}

#[test]
fn image_load_applies_only_the_tags_that_the_caller_allows() {
    let store = store();
    let allowed: [Reference; 1] = ["team/app:1".parse().unwrap()];
    let loaded = load(&store.store, old_archive("amd64").as_slice(), None, Some(&allowed), &NoProgress).unwrap();
    assert_eq!(loaded[0].names, allowed);
    assert!(store.store.resolve("team/app:1").is_ok() && store.store.resolve("other:2").is_err());
}

#[tokio::test]
async fn save_keeps_pulled_manifest_and_reload_skips_existing_layers() {
    let registry = Registry::start().await;
    let digest = registry.image(&[layer("a", &noise(3_000_000, 1)), layer("b", b"b")], &["latest"]);
    let (one, other) = (store(), store());
    let reference = registry.reference("app");
    pull(&one.store, &reference, &options(), &NoProgress).await.unwrap();
    let archive = saved(&one.store, &[&reference.familiar_reference()]);
    assert_eq!(document(&archive, "index.json")["manifests"][0]["digest"], json!(digest));
    let recorder = Recorder::default();
    load(&other.store, archive.as_slice(), None, None, &recorder).unwrap();
    assert!(recorder.events().iter().any(|event| matches!(event, LayerEvent::Loading { current: 1.., .. })));
    assert_eq!(other.store.resolve(&reference.familiar_reference()).unwrap().manifest, Some(digest));
    let second_load = Recorder::default();
    load(&other.store, archive.as_slice(), None, None, &second_load).unwrap();
    assert_eq!(second_load.events(), []);
}

#[tokio::test]
async fn image_save_uses_first_pulled_blob_for_layer_pulled_with_two_compressions() {
    let registry = Registry::start().await;
    let (plain, compressed) = layer("a", b"a");
    let other_blob = zstd::stream::encode_all(plain.as_slice(), 3).unwrap();
    registry.image(&[(plain.clone(), compressed.clone())], &["first"]);
    let digest = registry.image(&[(plain.clone(), other_blob), layer("b", b"b")], &["second"]);
    let store = store();
    for tag in ["first", "second"] {
        pull(&store.store, &registry.reference(&format!("app:{tag}")), &options(), &NoProgress).await.unwrap();
    }
    store.store.remove(&registry.reference("app:first").familiar_reference(), false, &|_| Vec::new()).unwrap();
    let archive = saved(&store.store, &[&registry.reference("app:second").familiar_reference()]);
    assert_ne!(document(&archive, "index.json")["manifests"][0]["digest"], json!(digest));
    let first = format!("blobs/sha256/{}", Digest::of(&compressed).hex());
    assert_eq!(document(&archive, "manifest.json")[0]["Layers"][0], json!(first));
    read(&crate::support::store(), &archive).unwrap();
}

/// An OCI layout of two platforms under one name, within another index, as build tools write it.
fn layout_of_two(names_outside: bool) -> Vec<u8> {
    let mut blobs: Vec<(String, Vec<u8>)> = Vec::new();
    let mut add = |bytes: Vec<u8>| {
        let (digest, size) = (Digest::of(&bytes), bytes.len());
        blobs.push((format!("blobs/sha256/{}", digest.hex()), bytes));
        (digest, size)
    };
    let mut entries = Vec::new();
    for architecture in ["arm64", "amd64"] {
        let plain = archive(&[(architecture, Some(b"x"))]);
        let (config, config_size) = add(config(&[&plain], architecture));
        let (layer, layer_size) = add(gzip(&plain));
        let manifest = json!({"schemaVersion": 2, "mediaType": OCI_MANIFEST,
            "config": {"mediaType": "application/vnd.oci.image.config.v1+json", "digest": config, "size": config_size},
            "layers": [{"mediaType": "x", "digest": layer, "size": layer_size}]});
        let (digest, size) = add(manifest.to_string().into_bytes());
        entries.push(json!({"mediaType": OCI_MANIFEST, "digest": digest, "size": size,
            "platform": {"os": "linux", "architecture": architecture}}));
    }
    let annotations = json!({"org.opencontainers.image.ref.name": "localhost/multi:1"});
    let index = if names_outside {
        let inner = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries});
        let (digest, size) = add(inner.to_string().into_bytes());
        json!([{"mediaType": OCI_INDEX, "digest": digest, "size": size, "annotations": annotations}])
    } else {
        entries.iter_mut().for_each(|entry| entry["annotations"] = annotations.clone());
        json!(entries)
    };
    let index = json!({"schemaVersion": 2, "manifests": index}).to_string().into_bytes();
    blobs.push(("index.json".into(), index));
    let listed: Vec<(&str, Option<&[u8]>)> =
        blobs.iter().map(|(name, bytes)| (name.as_str(), Some(bytes.as_slice()))).collect();
    archive(&listed)
}

#[test]
fn load_selects_requested_platform_from_multi_platform_layout() {
    for names_outside in [true, false] {
        let bytes = layout_of_two(names_outside);
        let store = store();
        for architecture in ["amd64", "arm64"] {
            let platform = format!("linux/{architecture}").parse().unwrap();
            let loaded = load(&store.store, bytes.as_slice(), Some(&platform), None, &NoProgress).unwrap();
            assert_eq!(loaded.len(), 1);
            assert_eq!(store.store.resolve("localhost/multi:1").unwrap().architecture, architecture);
        }
        let other = "linux/s390x".parse().unwrap();
        let error = load(&store.store, bytes.as_slice(), Some(&other), None, &NoProgress).unwrap_err().to_string();
        assert!(error.starts_with("the archive has no image for linux/s390x"), "{error}");
    }
}

#[test]
fn oci_layout_directory_loads_like_archive() {
    let directory = tempfile::tempdir().unwrap();
    tar::Archive::new(layout_of_two(true).as_slice()).unpack(directory.path()).unwrap();
    std::fs::write(directory.path().join("blobs/sha256/not a digest"), "x").unwrap();
    let store = store();
    let layout = LayoutDirectory::open(directory.path()).unwrap();
    assert_eq!(load(&store.store, layout, None, None, &NoProgress).unwrap().len(), 1);
    assert_eq!(store.store.resolve("localhost/multi:1").unwrap().size, 1);
}

#[track_caller]
fn refused(archive: &[u8], expected: &str) {
    let store = store();
    let error = read(&store, archive).unwrap_err();
    assert!(error.contains(expected), "{error}");
    store.store.prune(true, &|_| Vec::new()).unwrap();
    store.assert_untouched();
    assert_eq!(store.count("blobs/sha256"), 0);
}

#[test]
fn load_rejects_corrupt_and_hostile_archives() {
    let good = old_archive("amd64");
    refused(&good[..good.len() / 2], "cannot read the archive");
    refused(b"", "it has neither an index.json nor a manifest.json");
    refused(&archive(&[("etc/passwd", Some(b"root"))]), "to load a file system archive, use 'skep import'");
    refused(&archive(&[("repositories", Some(b"{}"))]), "the format of docker before 1.10");
    refused(&raw_archive(&[(tar::EntryType::Regular, "../x", "")]), "its name leads above the root");
    refused(&raw_archive(&[(tar::EntryType::Char, "manifest.json", "")]), "it is not a regular file");
    refused(&raw_archive(&[(tar::EntryType::Symlink, "manifest.json", "/etc/passwd")]), "etc/passwd is missing");
    refused(&archive(&[("manifest.json", Some(b"[{}]"))]), "manifest.json is malformed");
    // The documents alone reach the size limit, so their names exceed it.
    let document = vec![b'x'; 8 << 20];
    let documents = ["a", "b", "c", "d", "e", "f", "g", "h"].map(|name| (name, Some(document.as_slice())));
    refused(&archive(&documents), "its documents and names have more than");

    let escape = raw_archive(&[(tar::EntryType::Symlink, "out", ".."), (tar::EntryType::Regular, "out/x", "")]);
    let plain = archive(&[("a", Some(b"a"))]);
    let archive_with = |layer: &[u8], config: &[u8], layers: Value| {
        let manifest = json!([{"Config": "c.json", "RepoTags": ["a:1"], "Layers": layers}]).to_string();
        archive(&[("l.tar", Some(layer)), ("c.json", Some(config)), ("manifest.json", Some(manifest.as_bytes()))])
    };
    refused(&archive_with(&escape, &config(&[&escape], "amd64"), json!(["l.tar"])), "layer l.tar: entry \"out/x\"");
    refused(
        &archive_with(&plain, &config(&[b"other"], "amd64"), json!(["l.tar"])),
        "is not what the image's configuration says",
    );
    refused(&archive_with(&plain, &config(&[&plain], "amd64"), json!(["m.tar"])), "m.tar is missing");
    refused(&archive_with(&plain, &config(&[&plain], "amd64"), json!([])), "lists 0 layers and its configuration 1");
    refused(&archive_with(&plain, b"{}", json!(["l.tar"])), "malformed");

    // A layout whose blobs do not match their digests: first a layer, then a manifest.
    let layout = layout_of_two(true);
    for wrong in ["layer", "manifest"] {
        let changed: Vec<(String, Vec<u8>)> = files(&layout)
            .into_iter()
            .map(|(name, mut bytes)| {
                let is_layer = bytes.starts_with(&[0x1f, 0x8b]);
                if name.starts_with("blobs/") && is_layer == (wrong == "layer") {
                    bytes.push(b' ');
                }
                (name, bytes)
            })
            .collect();
        let listed: Vec<(&str, Option<&[u8]>)> =
            changed.iter().map(|(name, bytes)| (name.as_str(), Some(bytes.as_slice()))).collect();
        refused(&archive(&listed), "is damaged: its digest is");
    }
}

/// A layout whose blobs are links to sibling files. The file called `wrong` is linked from another blob's path.
fn layout_of_links(wrong: &str, other: &Digest) -> Vec<u8> {
    let plain = archive(&[("a", Some(b"a"))]);
    let mut builder = tar::Builder::new(Vec::new());
    let mut add = |name: &str, bytes: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o644);
        header.set_size(bytes.len() as u64);
        builder.append_data(&mut header, name, bytes).unwrap();
        let digest = if name == wrong { *other } else { Digest::of(bytes) };
        let mut link = tar::Header::new_gnu();
        link.set_entry_type(tar::EntryType::Symlink);
        link.set_size(0);
        let blob_path = format!("blobs/sha256/{}", digest.hex());
        builder.append_link(&mut link, blob_path, format!("../../{name}")).unwrap();
        json!({"mediaType": "x", "digest": digest, "size": bytes.len()})
    };
    let manifest = json!({"schemaVersion": 2, "config": add("config", &config(&[&plain], "amd64")),
        "layers": [add("layer", &plain)]});
    let manifest = add("manifest", manifest.to_string().as_bytes());
    add("index.json", json!({"schemaVersion": 2, "manifests": [manifest]}).to_string().as_bytes());
    builder.into_inner().unwrap()
}

#[test]
fn archive_link_cannot_overwrite_blob_of_another_image() {
    let store = store();
    let id = read(&store, &old_archive("amd64")).unwrap()[0].id;
    let before = saved(&store.store, &["team/app"]);
    for wrong in ["manifest", "config", "layer"] {
        let error = read(&store, &layout_of_links(wrong, &id.0)).unwrap_err();
        assert!(error.contains("is damaged: its digest is"), "{error}");
        assert_eq!(saved(&store.store, &["team/app"]), before, "{wrong}");
    }
    assert_eq!(read(&store, &layout_of_links("none", &id.0)).unwrap().len(), 1);
}

#[test]
fn duplicate_archive_entry_cannot_substitute_layer_content() {
    let (first, second) = (archive(&[("a", Some(b"first"))]), archive(&[("a", Some(b"second"))]));
    let config = config(&[&first], "amd64");
    let manifest = json!([{"Config": "c.json", "RepoTags": ["a:1"], "Layers": ["l.tar"]}]).to_string();
    let bytes = archive(&[
        ("l.tar", Some(&second)),
        ("l.tar", Some(&first)),
        ("m.tar", Some(&second)),
        ("c.json", Some(&config)),
        ("manifest.json", Some(manifest.as_bytes())),
    ]);
    let store = store();
    read(&store, &bytes).unwrap();
    let image = store.store.resolve("a:1").unwrap();
    assert_eq!(std::fs::read(image.layers[0].path.join("a")).unwrap(), b"first");
}

const STORE: &str = "SKEP_TEST_LOAD_STORE";

#[test]
fn killed_image_load_leaves_no_visible_image_and_next_load_succeeds() {
    if let Ok(directory) = std::env::var(STORE) {
        let store = ImageStore::open(directory.as_ref()).unwrap();
        load(&store, std::io::stdin(), None, None, &NoProgress).unwrap();
        return;
    }
    let store = store();
    let archive = old_archive("amd64");
    for part in [1, 3000, archive.len() - 2048] {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "archives::killed_image_load_leaves_no_visible_image_and_next_load_succeeds", "--quiet"])
            .env(STORE, store.directory.path())
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        let mut input = child.stdin.take().unwrap();
        input.write_all(&archive[..part]).unwrap();
        while store.count("work") == 0 {
            assert!(child.try_wait().unwrap().is_none(), "it should wait for more");
            std::thread::sleep(Duration::from_millis(5));
        }
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(store.store.list().unwrap().is_empty());
        store.store.prune(true, &|_| Vec::new()).unwrap();
        store.assert_untouched();
    }
    let loaded: Vec<ImageId> = read(&store, &archive).unwrap().iter().map(|image| image.id).collect();
    assert_eq!(store.store.resolve("team/app:1").unwrap().id, loaded[0]);
}
