//! Backups to a directory.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use jiff::Timestamp;
use skep_image::Environment;

use super::fixture::{Fixture, assert_fails, list_paths, noise, wait_for_stamps_to_settle};
use crate::{Access, NewSnapshot, Pass, Progress, Repository, Result, Retention, Snapshot};

fn open(fixture: &Fixture, password: &str, create: bool) -> Result<Repository> {
    let access =
        Access { url: fixture.state.display().to_string(), password: password.into(), credentials: Vec::new() };
    Repository::open(&access, &Environment::default(), create)
}

fn new_snapshot(hour: i64, tag: &str) -> NewSnapshot {
    let time = Timestamp::from_second(hour * 3600).unwrap();
    NewSnapshot { name: "/volumes/data".into(), hostname: "node1".into(), tags: vec![tag.into()], time }
}

fn back_up(fixture: &Fixture, repository: &Repository, hour: i64) -> Result<Snapshot> {
    repository.back_up(&fixture.source, Pass::Final, &new_snapshot(hour, "scheduled"), &Progress::default())
}

#[track_caller]
fn assert_restores(fixture: &Fixture, repository: &Repository, snapshot: &Snapshot) {
    fixture.clear_target();
    fixture.set_default_acl_on_target();
    repository.restore(&snapshot.id[..12], &fixture.target, &Progress::default()).unwrap();
    fixture.assert_copied();
}

fn objects(fixture: &Fixture, directory: &str) -> Vec<PathBuf> {
    list_paths(&fixture.state.join(directory)).into_iter().filter(|path| path.is_file()).collect()
}

fn pass_a_day(fixture: &Fixture) {
    for file in objects(fixture, "").iter().map(|path| fs::File::open(path).unwrap()) {
        file.set_modified(file.metadata().unwrap().modified().unwrap() - Duration::from_secs(24 * 3600)).unwrap();
    }
}

#[test]
fn restore_keeps_metadata_and_backup_misses_no_change() {
    let fixture = Fixture::with_every_file_type();
    let repository = open(&fixture, "password", true).unwrap();
    wait_for_stamps_to_settle();
    for (hour, pass) in (0..).zip([Pass::Live, Pass::Live, Pass::Live, Pass::Final, Pass::Final, Pass::Live]) {
        let snapshot =
            repository.back_up(&fixture.source, pass, &new_snapshot(hour, "a,b"), &Progress::default()).unwrap();
        assert_eq!(repository.snapshots().unwrap().last(), Some(&snapshot));
        assert_restores(&fixture, &repository, &snapshot);
        fixture.write_keeping_mtime("large", 5, &hour.to_le_bytes());
    }
}

#[test]
fn backup_of_a_cloned_volume_uploads_no_new_pack_file() {
    let (fixture, clone) = (Fixture::new(), Fixture::new());
    fixture.write("file", 0, &noise(1, 100_000));
    let repository = open(&fixture, "password", true).unwrap();
    back_up(&fixture, &repository, 0).unwrap();
    let packs = objects(&fixture, "data");
    crate::clone_tree(&fixture.source, &clone.source, &clone.state, Pass::Final, &Progress::default()).unwrap();
    back_up(&clone, &repository, 1).unwrap();
    assert_eq!(objects(&fixture, "data"), packs);
}

#[test]
fn failed_backup_saves_no_snapshot() {
    let (fixture, cancelled) = (Fixture::new(), Progress::default());
    let repository = open(&fixture, "password", true).unwrap();
    cancelled.cancelled.store(true, Ordering::Relaxed);
    assert_fails(repository.back_up(&fixture.source, Pass::Live, &new_snapshot(0, "a"), &cancelled), "cancelled");
    fixture.write("file", 0, &noise(1, 30 << 20));
    rustix::fs::fsetxattr(fixture.open("last"), &b"user.\xff"[..], b"", rustix::fs::XattrFlags::empty()).unwrap();
    assert_fails(back_up(&fixture, &repository, 0), "cannot back up \"last\"");
    fs::remove_file(fixture.source.join("last")).unwrap();
    fs::rename(fixture.state.join("tmp"), fixture.outside.join("tmp")).unwrap();
    fs::write(fixture.state.join("tmp"), "").unwrap();
    assert_fails(back_up(&fixture, &repository, 0), "cannot write");
    assert_eq!(repository.snapshots().unwrap(), []);
}

#[test]
fn missing_repository_wrong_password_and_damage_are_distinguished() {
    let fixture = Fixture::new();
    fixture.write("file", 0, &noise(1, 1000));
    assert_fails(open(&fixture, "password", false), "no backup repository");
    let snapshot = back_up(&fixture, &open(&fixture, "password\n", true).unwrap(), 0).unwrap();
    assert_fails(open(&fixture, "other", true), "wrong password");
    let restore = |id: &str| open(&fixture, "password", false)?.restore(id, &fixture.target, &Progress::default());
    assert_fails(restore("latest"), "no snapshot");
    let is_needed = |path: &PathBuf| !["index", "tmp"].iter().any(|name| path.starts_with(fixture.state.join(name)));
    for path in objects(&fixture, "").into_iter().filter(is_needed) {
        let mut bytes = fs::read(&path).unwrap();
        bytes[40] ^= 1;
        fs::write(&path, &bytes).unwrap();
        assert_fails(restore(&snapshot.id), "is damaged");
        bytes[40] ^= 1;
        fs::write(&path, &bytes).unwrap();
        fixture.clear_target();
    }
    fs::remove_file(fixture.state.join("config")).unwrap();
    assert_fails(open(&fixture, "password", true), "config file is missing");
}

#[test]
fn concurrent_or_interrupted_repository_creation_leaves_single_key() {
    for is_interrupted in [false, true] {
        let fixture = Fixture::new();
        if is_interrupted {
            open(&fixture, "password", true).unwrap();
            fs::remove_file(fixture.state.join("config")).unwrap();
        }
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| back_up(&fixture, &open(&fixture, "password", true).unwrap(), 0).unwrap());
            }
        });
        assert_eq!(objects(&fixture, "keys").len(), 1);
        assert_eq!(open(&fixture, "password", false).unwrap().snapshots().unwrap().len(), 3);
    }
}

#[test]
fn backup_retention_deletes_only_snapshots_with_the_given_tags() {
    let fixture = Fixture::new();
    let repository = open(&fixture, "password", true).unwrap();
    repository.back_up(&fixture.source, Pass::Final, &new_snapshot(0, "manual"), &Progress::default()).unwrap();
    for hour in [1, 25, 26, 49, 50, 51] {
        back_up(&fixture, &repository, hour).unwrap();
    }
    let tags = ["scheduled".to_owned()];
    assert_eq!(repository.forget(&tags, &Retention::default()).unwrap(), 0);
    assert_eq!(repository.forget(&tags, &Retention { last: 2, daily: 2, ..Retention::default() }).unwrap(), 3);
    let hours: Vec<_> =
        repository.snapshots().unwrap().iter().map(|snapshot| snapshot.time.as_second() / 3600).collect();
    assert_eq!(hours, [0, 26, 50, 51]);

    // The clock is set back.
    let spared = repository.snapshots().unwrap().remove(1);
    let new = back_up(&fixture, &repository, 2).unwrap();
    repository.forget_except(&tags, &Retention { daily: 1, ..Retention::default() }, &spared.id).unwrap();
    let snapshots = repository.snapshots().unwrap();
    assert_eq!(Vec::from_iter(snapshots.iter().map(|snapshot| snapshot.time.as_second() / 3600)), [0, 26, 51, 2]);
    assert_eq!(
        new.tags.iter().filter_map(|tag| crate::backup::order::parse_after_tag(tag)).max(),
        Some(snapshots[2].time)
    );
}

#[test]
fn backup_prune_keeps_packs_marked_for_deletion_if_a_new_snapshot_uses_them() {
    let fixture = Fixture::new();
    let repository = open(&fixture, "password", true).unwrap();
    fixture.write("file", 0, &noise(1, 100_000));
    back_up(&fixture, &repository, 0).unwrap();
    let old_packs = objects(&fixture, "data");
    fixture.write("file", 0, &noise(2, 100_000));
    let snapshot = back_up(&fixture, &repository, 1).unwrap();
    repository.forget(&[], &Retention { last: 1, ..Retention::default() }).unwrap();
    // As with a concurrent backup, the snapshot appears only after its packs were marked.
    let (stored, hidden) = (fixture.state.join("snapshots").join(&snapshot.id), fixture.state.join("hidden"));
    fs::rename(&stored, &hidden).unwrap();
    pass_a_day(&fixture);
    repository.prune().unwrap();
    repository.prune().unwrap();
    fs::rename(&hidden, &stored).unwrap();
    assert!(old_packs.iter().all(|pack| pack.exists()));
    assert_restores(&fixture, &repository, &snapshot);
    // This removes the marks of the snapshot's packs, and thereby renews the others.
    repository.prune().unwrap();
    pass_a_day(&fixture);
    repository.prune().unwrap();
    assert!(!old_packs.iter().any(|pack| pack.exists()));
    assert_restores(&fixture, &repository, &snapshot);
}

#[test]
fn backup_accepts_symlinked_repository_path_but_rejects_symlinks_inside_repository() {
    let mut fixture = Fixture::new();
    open(&fixture, "password", true).unwrap();
    let (link, moved) = (fixture.outside.join("link"), fixture.outside.join("moved"));
    symlink(&fixture.state, &link).unwrap();
    fixture.state = link;
    let repository = open(&fixture, "password", false).unwrap();
    back_up(&fixture, &repository, 0).unwrap();
    let pack = objects(&fixture, "data").remove(0);
    let directories = ["tmp", "index", "snapshots"].map(|name| fixture.state.join(name));
    for path in pack.ancestors().take(3).map(PathBuf::from).chain(directories) {
        fs::rename(&path, &moved).unwrap();
        symlink(&moved, &path).unwrap();
        assert_fails(back_up(&fixture, &repository, 1), "is a symbolic link");
        assert_fails(repository.prune(), "is a symbolic link");
        fs::remove_file(&path).unwrap();
        fs::rename(&moved, &path).unwrap();
    }
    // A link that a snapshot does not need does not prevent its restore.
    symlink(&moved, fixture.state.join("data/zz")).unwrap();
    let [snapshot] = &repository.snapshots().unwrap()[..] else { panic!("a refused backup has left a snapshot") };
    repository.restore(&snapshot.id, &fixture.target, &Progress::default()).unwrap();
}
