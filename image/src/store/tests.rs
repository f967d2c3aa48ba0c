//! Tests of the store as a whole.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use super::*;

struct Fixture {
    _directory: tempfile::TempDir,
    store: ImageStore,
}

fn fixture() -> Fixture {
    let directory = tempfile::tempdir().unwrap();
    let store = ImageStore::open(&directory.path().join("images")).unwrap();
    Fixture { _directory: directory, store }
}

impl Fixture {
    /// Installs a layer whose only file holds `content`.
    fn layer(&self, content: &str) -> Digest {
        let work = self.store.create_work_dir().unwrap();
        let diff_id = Digest::of(content.as_bytes());
        let staged = work.path().join("layer");
        fs::create_dir_all(staged.join("diff")).unwrap();
        fs::write(staged.join("diff/file"), content).unwrap();
        let size = content.len() as u64;
        let record = LayerRecord { version: 1, diff_id, size, blob: diff_id, link: String::new(), boot: String::new() };
        self.store.install_layer(&staged, record).unwrap();
        diff_id
    }

    /// Creates and tags an image with these layers.
    fn image(&self, layers: &[&str], names: &[&str]) -> ImageId {
        self.image_by(layers, names, ImageStore::commit_image)
    }

    fn image_by(
        &self,
        layers: &[&str],
        names: &[&str],
        commit: impl FnOnce(&ImageStore, &ImageId, ImageRecord, &[Reference]) -> Result<(), StoreError>,
    ) -> ImageId {
        let diff_ids: Vec<Digest> = layers.iter().map(|content| Digest::of(content.as_bytes())).collect();
        let config = serde_json::json!({
            "architecture": "amd64", "os": "linux", "config": {"Cmd": ["sh"]},
            "rootfs": {"type": "layers", "diff_ids": diff_ids},
        });
        let config = serde_json::to_vec(&config).unwrap();
        let digest = Digest::of(&config);
        let work = self.store.create_work_dir().unwrap();
        let protected =
            GcRoots { layers: diff_ids.iter().copied().collect(), blobs: [digest].into(), ..GcRoots::default() };
        self.store.protect_from_gc(&work, &protected).unwrap();
        for content in layers {
            self.layer(content);
        }
        self.store.put_blob_if_missing(&work, &digest, &config, true).unwrap();
        let record = ImageRecord { blobs: [digest].into(), layers: diff_ids, ..ImageRecord::default() };
        let names: Vec<Reference> = names.iter().map(|name| name.parse().unwrap()).collect();
        commit(&self.store, &ImageId(digest), record, &names).unwrap();
        ImageId(digest)
    }

    fn remove(&self, name: &str, force: bool) -> Result<Vec<String>, StoreError> {
        let removed = self.store.remove(name, force, &|_| Vec::new())?;
        Ok(removed.iter().map(Removed::to_string).collect())
    }

    fn files(&self, directory: &str) -> usize {
        fs::read_dir(self.store.root.join(directory)).unwrap().count()
    }
}

fn user(running: bool) -> impl Fn(&ImageId) -> Vec<ImageUser> {
    move |_| vec![ImageUser { container: "0123456789abcdef".into(), running }]
}

#[test]
fn image_committed_without_fsync_is_ignored_after_reboot() {
    let fixture = fixture();
    let (store, fresh) = (&fixture.store, fixture.store.unsynced_index_path());
    let old = fixture.image(&["a"], &["x", "y"]);
    let before = store.index_version();
    let new = fixture.image_by(&["b"], &["x"], ImageStore::commit_image_without_sync);
    fixture.image_by(&["c"], &["z"], ImageStore::commit_image_without_sync);
    assert_ne!(store.index_version(), before);
    let id_of = |name: &str| store.resolve(name).map(|image| image.id).ok();
    assert_eq!((id_of("x"), id_of("y"), store.list().unwrap().len()), (Some(new), Some(old), 3));

    // An unsynced index is ignored if it is from another boot, or was truncated by a power cut.
    let index_json = fs::read_to_string(&fresh).unwrap();
    for lost in [
        index_json.replace(skep_common::procfs::boot_id().as_str(), "another"),
        index_json[..50].to_owned(),
        String::new(),
    ] {
        fs::write(&fresh, lost).unwrap();
        assert_eq!((id_of("x"), store.list().unwrap().len()), (Some(old), 1));
    }
    fs::write(&fresh, &index_json).unwrap();
    assert_eq!(id_of("x"), Some(new));

    store.make_durable().unwrap();
    assert!(!fresh.exists() && store.read_durable_index().unwrap().images.len() == 3);
    fixture.remove("z", false).unwrap();
    // Simulate a process that was killed before it could delete the unsynced index.
    fs::write(&fresh, index_json).unwrap();
    assert_eq!((id_of("x"), id_of("z")), (Some(new), None));
    store.make_durable().unwrap();
    assert_eq!(store.list().unwrap().len(), 2);
}

#[test]
fn make_image_durable_skips_fsync_if_image_is_already_on_disk() {
    let fixture = fixture();
    let (store, fresh) = (&fixture.store, fixture.store.unsynced_index_path());
    let old = fixture.image(&["a"], &["x"]);
    let new = fixture.image_by(&["b"], &["y"], ImageStore::commit_image_without_sync);
    store.make_image_durable(&old).unwrap();
    assert!(fresh.exists());
    store.make_image_durable(&new).unwrap();
    assert!(!fresh.exists() && store.read_durable_index().unwrap().images.contains_key(&new));
}

#[test]
fn committing_image_without_fsync_preallocates_space_for_index_json() {
    let fixture = fixture();
    for number in 0..20 {
        let text = format!("image{number}");
        fixture.image_by(&[&text], &[&text], ImageStore::commit_image_without_sync);
    }
    let reserved_bytes = 512
        * std::os::unix::fs::MetadataExt::blocks(&fs::metadata(fixture.store.root.join(".index.json.tmp")).unwrap());
    fixture.store.make_durable().unwrap();
    assert!(fs::metadata(fixture.store.index_path()).unwrap().len() <= reserved_bytes);
}

#[test]
fn removing_image_committed_without_fsync_deletes_its_layers() {
    let fixture = fixture();
    fixture.image_by(&["a"], &["x"], ImageStore::commit_image_without_sync);
    fixture.image(&["b"], &["y"]);
    assert!(!fixture.store.unsynced_index_path().exists(), "whoever writes the list takes all over");
    fixture.image_by(&["c"], &["z"], ImageStore::commit_image_without_sync);
    for name in ["x", "z"] {
        fixture.remove(name, false).unwrap();
    }
    assert_eq!((fixture.store.list().unwrap().len(), fixture.files("layers")), (1, 1));
}

#[test]
fn image_store_records_the_time_of_the_last_registry_check() {
    let fixture = fixture();
    let id = fixture.image(&["a"], &["x"]);
    let time = Timestamp::from_second(1_000_000_000).unwrap();
    assert!(fixture.store.last_checked_at(&id).is_some_and(|came| came > time));
    fixture.store.set_last_checked_at(&id, time).unwrap();
    assert_eq!(fixture.store.last_checked_at(&id), Some(time));
    assert_eq!(fixture.store.last_checked_at(&ImageId(Digest::of(b"none"))), None);
}

#[test]
fn unsynced_layer_from_another_boot_is_treated_as_missing() {
    let fixture = fixture();
    let layer = fixture.layer("a");
    assert!(fixture.store.has_layer(&layer).unwrap());
    let record = fixture.store.layers_directory().join(layer.hex()).join("layer.json");
    let text = fs::read_to_string(&record).unwrap();
    let mut value: serde_json::Value = serde_json::from_str(&text).unwrap();
    value["boot"] = "another".into();
    fs::write(&record, value.to_string()).unwrap();
    assert!(!fixture.store.has_layer(&layer).unwrap());
    fs::write(&record, "").unwrap();
    assert!(!fixture.store.has_layer(&layer).unwrap());
    assert!(fixture.store.find_installed_layer(&layer).unwrap().is_none());
    let id = fixture.image(&["a"], &["nginx"]);
    fs::write(&record, value.to_string()).unwrap();
    assert!(fixture.store.has_layer(&layer).unwrap());
    // An image with an empty layer record reports the missing layer, and does not make the listing fail.
    fs::write(&record, "").unwrap();
    assert!(fixture.store.image(&id).unwrap_err().to_string().contains("is missing"));
    assert!(fixture.store.list().unwrap().is_empty());
}

#[test]
fn image_resolves_by_name_digest_and_id() {
    let fixture = fixture();
    let digest = Digest::of(b"manifest");
    let id = fixture.image(&["a", "b"], &["nginx", &format!("nginx@{digest}")]);
    for name in ["nginx", "docker.io/library/nginx:latest", &id.to_string(), &id.short(), &format!("nginx@{digest}")] {
        let image = fixture.store.resolve(name).unwrap();
        assert_eq!(image.id, id, "{name}");
        assert_eq!(image.config.cmd, ["sh"]);
        assert_eq!(image.size, 2);
        assert_eq!(image.references.len(), 1);
        assert_eq!(image.repo_digests.len(), 1);
    }
    let error = fixture.store.resolve("nope").unwrap_err();
    assert!(error.is_not_found());
    assert_eq!(error.to_string(), "No such image: nope:latest");
    assert!(matches!(fixture.store.resolve("Nope!"), Err(StoreError::InvalidName(_))));
}

#[test]
fn overlay_lowerdirs_are_short_symlinks_with_the_top_layer_first() {
    let fixture = fixture();
    fixture.image(&["bottom", "top"], &["x"]);
    let image = fixture.store.resolve("x").unwrap();
    let (base, lowers) = image.overlay_lowers();
    assert!(base.is_absolute());
    assert_eq!(lowers.len(), 2);
    assert!(lowers.iter().all(|name| name.len() == 12));
    assert_eq!(fs::read_to_string(base.join(&lowers[0]).join("file")).unwrap(), "top");
    assert_eq!(fs::read_to_string(image.layers[0].path.join("file")).unwrap(), "bottom");
    fs::remove_file(base.join(&lowers[0])).unwrap();
    let (base, lowers) = fixture.store.resolve("x").unwrap().overlay_lowers();
    assert!(base.join(&lowers[0]).join("file").exists(), "a lost link is made again");
}

#[test]
fn image_store_lengthens_a_layer_symlink_name_on_collision() {
    let fixture = fixture();
    let diff_id = Digest::of(b"mine");
    let colliding_link = fixture.store.links_directory().join(&diff_id.hex()[..12]);
    std::os::unix::fs::symlink(format!("../layers/{}/diff", Digest::of(b"other").hex()), &colliding_link).unwrap();
    fixture.image(&["mine"], &["x"]);
    let (_, lowers) = fixture.store.resolve("x").unwrap().overlay_lowers();
    assert_eq!(lowers, [diff_id.hex()[..13].to_owned()]);
}

#[test]
fn image_removal_succeeds_on_a_full_disk() {
    let disk = tempfile::tempdir().unwrap();
    let (path, options) = (disk.path().to_owned(), Some("size=2m"));
    nix::mount::mount(Some("tmpfs"), &path, Some("tmpfs"), nix::mount::MsFlags::empty(), options).unwrap();
    let fixture = Fixture { store: ImageStore::open(&path.join("images")).unwrap(), _directory: disk };
    fixture.image(&["a"], &["first"]);
    fixture.image(&["b"], &["second"]);
    let mut rest = fs::File::create(path.join("rest")).unwrap();
    while std::io::Write::write_all(&mut rest, &[1; 4096]).is_ok() {}
    let removed = ["first", "second"].map(|name| fixture.remove(name, false));
    nix::mount::umount2(&path, nix::mount::MntFlags::MNT_DETACH).unwrap();
    assert!(removed.iter().all(|removed| removed.as_ref().is_ok_and(|lines| lines.len() == 3)), "{removed:?}");
}

#[test]
fn removing_last_tag_deletes_image_and_unshared_layers() {
    let fixture = fixture();
    let digest = Digest::of(b"manifest");
    let first = fixture.image(&["shared", "own"], &["first", &format!("first@{digest}"), "first:2"]);
    fixture.image(&["shared"], &["second"]);
    assert_eq!(fixture.remove("first", false).unwrap(), ["Untagged: first:latest"]);
    let removed = fixture.remove("first:2", false).unwrap();
    assert_eq!(
        removed,
        [
            "Untagged: first:2".to_owned(),
            format!("Untagged: first@{digest}"),
            format!("Deleted: {first}"),
            format!("Deleted: {}", Digest::of(b"own")),
        ]
    );
    assert_eq!((fixture.files("layers"), fixture.files("l"), fixture.files("blobs/sha256")), (1, 1, 1));
    assert_eq!(fixture.files("work"), 0);
    assert!(fixture.store.resolve("second").is_ok());
}

#[test]
fn removing_multi_repository_image_by_id_requires_force() {
    let fixture = fixture();
    let id = fixture.image(&["a"], &["one", "two"]);
    let error = fixture.remove(&id.short(), false).unwrap_err();
    assert!(error.to_string().ends_with("(must be forced) - image is referenced in multiple repositories"));
    assert_eq!(fixture.remove(&id.short(), true).unwrap().len(), 4);
    assert!(fixture.store.list().unwrap().is_empty());
}

#[test]
fn removing_image_in_use_fails_with_docker_message() {
    let fixture = fixture();
    let id = fixture.image(&["a"], &["x"]);
    let error = fixture.store.remove("x", false, &user(false)).unwrap_err().to_string();
    let expected = format!(
        "conflict: unable to remove repository reference \"x:latest\" (must force) - \
         container 0123456789ab is using its referenced image {}",
        id.short()
    );
    assert_eq!(error, expected);
    let error = fixture.store.remove(&id.short(), true, &user(true)).unwrap_err().to_string();
    assert!(error.ends_with("(cannot be forced) - image is being used by running container 0123456789ab"), "{error}");
    let removed = fixture.store.remove("x", true, &user(true)).unwrap();
    assert_eq!(removed, [Removed::Untagged("x:latest".into())]);
    assert!(fixture.store.image(&id).is_ok(), "the layers stay under the container");
    assert_eq!(fixture.remove(&id.to_string(), false).unwrap().len(), 2);
}

#[test]
fn image_lease_prevents_deletion_until_dropped() {
    let fixture = fixture();
    let id = fixture.image(&["a"], &["x"]);
    let (image, lease) = fixture.store.resolve_pinned("x").unwrap();
    assert_eq!(fixture.remove("x", false).unwrap(), ["Untagged: x:latest"]);
    assert!(matches!(fixture.remove(&id.to_string(), true), Err(StoreError::Pinned { .. })));
    assert!(image.layers[0].path.join("file").exists());
    drop(lease);
    assert_eq!(fixture.remove(&id.to_string(), false).unwrap().len(), 2);
    assert_eq!(fixture.files("layers"), 0);
}

#[test]
fn image_gc_removes_stale_work_dirs_and_keeps_protected_layers() {
    let fixture = fixture();
    fixture.image(&["a"], &["x"]);
    let orphan = fixture.layer("orphan");
    let work = fixture.store.create_work_dir().unwrap();
    fixture.store.protect_from_gc(&work, &GcRoots { layers: [orphan].into(), ..GcRoots::default() }).unwrap();
    fs::create_dir_all(fixture.store.work_directory().join("dead/layer/diff")).unwrap();
    fs::write(fixture.store.work_directory().join("dead/lock"), "").unwrap();
    fixture.store.remove_stale_work_dirs().unwrap();
    assert_eq!(fixture.files("work"), 1);
    fixture.remove("x", false).unwrap();
    assert!(fixture.store.find_installed_layer(&orphan).unwrap().is_some());
    drop(work);
    let removed = fixture.store.prune(true, &|_| Vec::new()).unwrap();
    assert_eq!(removed, [Removed::Deleted(orphan.to_string())]);
}

#[test]
fn image_prune_keeps_tagged_and_used_images() {
    let fixture = fixture();
    let dangling = fixture.image(&["a"], &[]);
    fixture.image(&["b"], &["x"]);
    assert!(fixture.store.prune(true, &user(false)).unwrap().is_empty());
    let removed = fixture.store.prune(false, &|_| Vec::new()).unwrap();
    assert_eq!(removed[0], Removed::Deleted(dangling.to_string()));
    assert_eq!(fixture.store.list().unwrap().len(), 1);
    assert_eq!(fixture.store.prune(true, &|_| Vec::new()).unwrap().len(), 3);
}

#[test]
fn tagging_moves_an_existing_tag_to_the_new_image() {
    let fixture = fixture();
    fixture.image(&["a"], &["x"]);
    let second = fixture.image(&["b"], &["y"]);
    fixture.store.tag("y", &"x".parse().unwrap()).unwrap();
    assert_eq!(fixture.store.resolve("x").unwrap().id, second);
    assert_eq!(fixture.store.list().unwrap().len(), 2);
    assert!(fixture.store.tag("nope", &"z".parse().unwrap()).unwrap_err().is_not_found());
}

#[test]
fn damaged_image_is_reported_and_other_images_are_still_listed() {
    let fixture = fixture();
    let id = fixture.image(&["a"], &["x"]);
    fixture.image(&["b"], &["y"]);
    fs::remove_dir_all(fixture.store.layers_directory().join(Digest::of(b"a").hex())).unwrap();
    let error = fixture.store.resolve("x").unwrap_err().to_string();
    assert!(error.contains("is missing: pull it again"), "{error}");
    assert_eq!(fixture.store.list().unwrap().len(), 1);
    fs::write(fixture.store.blob_path(&id.0), "altered").unwrap();
    assert!(matches!(fixture.store.resolve("x"), Err(StoreError::DamagedBlob { .. })));
    assert!(fixture.remove("x", false).is_ok(), "a damaged image can be removed");
}

#[test]
fn storing_a_blob_with_mismatched_digest_is_rejected() {
    let fixture = fixture();
    let id = fixture.image(&["a"], &["x"]);
    let work = fixture.store.create_work_dir().unwrap();
    let error = fixture.store.put_blob_if_missing(&work, &id.0, b"other", true).unwrap_err();
    assert!(matches!(error, StoreError::DamagedBlob { .. }), "{error}");
    assert_eq!(fixture.store.resolve("x").unwrap().id, id);
}

#[test]
fn newer_or_malformed_image_index_is_rejected_and_not_overwritten() {
    let fixture = fixture();
    fs::write(fixture.store.index_path(), r#"{"version": 9, "images": 3}"#).unwrap();
    assert!(matches!(fixture.store.list(), Err(StoreError::NewerFormat { version: 9, .. })));
    fs::write(fixture.store.index_path(), "{").unwrap();
    assert!(matches!(fixture.remove("x", true), Err(StoreError::MalformedIndex { .. })));
    assert_eq!(fs::read(fixture.store.index_path()).unwrap(), b"{");
}

#[test]
fn concurrent_image_store_writers_lose_no_images() {
    let fixture = fixture();
    std::thread::scope(|scope| {
        for number in 0..8 {
            let fixture = &fixture;
            scope.spawn(move || {
                for iteration in 0..4 {
                    let keep = format!("keep{number}:{iteration}");
                    fixture.image(&["shared", &keep], &[&keep]);
                    let removed_tag = format!("gone{number}:{iteration}");
                    fixture.image(&["shared", &removed_tag], &[&removed_tag]);
                    let _ = fixture.remove(&removed_tag, false);
                }
            });
        }
    });
    let images = fixture.store.list().unwrap();
    let remaining = images.iter().filter(|image| image.references[0].familiar_reference().starts_with("keep"));
    assert_eq!(remaining.count(), 32);
}

#[test]
fn image_store_retains_a_blob_until_the_layer_unpacked_from_it_is_removed() {
    let fixture = fixture();
    // The image reuses an existing layer, so it lists a different blob with the same content.
    fixture.image(&["a"], &["x"]);
    fixture.image(&["b"], &["y"]);
    let work = fixture.store.create_work_dir().unwrap();
    let blob = Digest::of(b"a");
    fixture.store.put_blob_if_missing(&work, &blob, b"a", false).unwrap();
    fixture.remove("y", false).unwrap();
    assert!(fixture.store.has_blob(&blob, 1));
    fixture.remove("x", false).unwrap();
    assert!(!fixture.store.has_blob(&blob, 1));
}

#[test]
fn image_remove_if_unchanged_skips_an_image_tagged_or_used_since_it_was_read() {
    let fixture = fixture();
    let (store, id) = (&fixture.store, fixture.image(&["a"], &["x"]));
    let observe = || (store.image(&id).unwrap(), store.last_used_at(&id).unwrap());
    let remove = |(image, used): (Image, Timestamp)| store.remove_if_unchanged(&image, used, &|_| Vec::new()).unwrap();

    let before = observe();
    store.tag("x", &"y".parse().unwrap()).unwrap();
    assert_eq!(remove(before), []);

    let (before, checked) = (observe(), store.last_checked_at(&id));
    // File times advance in ticks.
    assert!((0..2000).any(|_| {
        std::thread::sleep(std::time::Duration::from_millis(1));
        store.mark_used("x").unwrap();
        observe().1 > before.1
    }));
    assert_eq!((remove(before), store.last_checked_at(&id)), (vec![], checked));

    let lease = store.resolve_pinned("x").unwrap();
    assert_eq!(remove(observe()), []);
    drop(lease);
    let (image, used) = observe();
    assert_eq!(store.remove_if_unchanged(&image, used, &user(false)).unwrap(), []);
    assert!(remove(observe()).contains(&Removed::Deleted(id.to_string())));
    assert_eq!((fixture.files("layers"), fixture.files("blobs/sha256")), (0, 0));
}
