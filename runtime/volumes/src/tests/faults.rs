//! Backups to an S3 bucket that loses and damages objects, has another clock, and serves several nodes at once.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use jiff::{SignedDuration, Timestamp};

use super::fixture::{Fixture, assert_fails, noise, wait_for_stamps_to_settle};
use super::s3_server::{Request, Response, S3Server, checksum, error};
use crate::{CheckOptions, CheckReport, NewSnapshot, Pass, Progress, Repository, Result};

const FILE_BYTES: usize = 10_000;

/// A volume with the files `a` and `b`, and a bucket.
struct Setup {
    fixture: Fixture,
    server: S3Server,
    repository: Repository,
}

impl Setup {
    fn new() -> Arc<Self> {
        let (fixture, server) = (Fixture::new(), S3Server::start());
        fixture.write("a", 0, &noise(1, FILE_BYTES));
        fixture.write("b", 0, &noise(2, FILE_BYTES));
        Arc::new(Self { fixture, repository: server.open(), server })
    }

    fn back_up_with(&self, pass: Pass) -> Result<String> {
        let new = NewSnapshot {
            name: "/volumes/data".into(),
            hostname: "node1".into(),
            tags: Vec::new(),
            time: Timestamp::now(),
        };
        Ok(self.repository.back_up(&self.fixture.source, pass, &new, &Progress::default())?.id)
    }

    fn back_up(&self) -> String {
        self.back_up_with(Pass::Final).unwrap()
    }

    fn check(&self, reads_data: bool, repairs: bool) -> CheckReport {
        self.repository.check(&CheckOptions { reads_data, repairs }, &Progress::default()).unwrap()
    }

    #[track_caller]
    fn assert_intact(&self) {
        assert_eq!(self.check(true, false).problems, [""; 0]);
    }

    #[track_caller]
    fn assert_restores(&self, id: &str) {
        self.fixture.clear_target();
        self.repository.restore(id, &self.fixture.target, &Progress::default()).unwrap();
        self.fixture.assert_copied();
    }

    fn prune_daily(&self, days: usize) {
        for _ in 0..days {
            self.server.pass_a_day();
            self.repository.prune().unwrap();
        }
    }

    /// From the smallest to the largest.
    fn packs(&self) -> Vec<String> {
        let mut keys = self.server.keys("data/");
        keys.sort_by_key(|key| self.server.bucket().objects[key].0.len());
        keys
    }

    fn stored_files(&self) -> usize {
        self.packs().iter().map(|key| self.server.bucket().objects[key].0.len() / FILE_BYTES).sum()
    }

    fn damage(&self, key: &str, damage: Damage) {
        let objects = &mut self.server.bucket().objects;
        let data = &mut objects.get_mut(key).unwrap().0;
        match damage {
            Damage::Removed => drop(objects.remove(key)),
            Damage::Truncated => data.truncate(data.len() * 2 / 3),
            Damage::Flipped => data[40] ^= 1,
        }
    }

    /// Leaves one snapshot, which uses half of a pack.
    fn leave_garbage(&self) -> String {
        let first = self.back_up();
        fs::remove_file(self.fixture.source.join("b")).unwrap();
        self.repository.remove_snapshots(&[first]).unwrap();
        self.back_up()
    }

    /// Runs `operation` again and again on the present bucket. Each time, `event` happens before another of its requests.
    fn interleave(self: &Arc<Self>, event: fn(&Self) -> Option<Response>, operation: impl Fn(), verify: impl Fn()) {
        let bucket = self.server.bucket().clone();
        for position in 0.. {
            let requests = Arc::new(AtomicUsize::new(0));
            let (setup, counter) = (Arc::clone(self), Arc::clone(&requests));
            self.server.intercept(move |_| (counter.fetch_add(1, SeqCst) == position).then(|| event(&setup))?);
            operation();
            self.server.intercept(|_| None);
            verify();
            *self.server.bucket() = bucket.clone();
            if requests.load(SeqCst) <= position {
                break;
            }
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Damage {
    Removed,
    Truncated,
    Flipped,
}

const DAMAGES: [Damage; 3] = [Damage::Removed, Damage::Truncated, Damage::Flipped];

#[test]
fn failed_and_corrupted_s3_uploads_are_retried_or_reported() {
    type Fault = fn(&mut Request) -> Option<Response>;
    let flip: Fault = |request| {
        request.body[0] ^= 1;
        None
    };
    let flip_unnoticed: Fault = |request| {
        request.body[0] ^= 1;
        request.headers.insert("content-md5".into(), checksum(&request.body));
        None
    };
    let setup = Setup::new();
    let empty = setup.server.bucket().clone();
    for (fault, is_repeated) in [
        (flip, true),
        (|_| Some(error(200, "InternalError")), true),
        (|_| Some(error(503, "SlowDown")), true),
        (flip_unnoticed, false),
        (|_| Some((200, String::new(), "<html>".into())), false),
    ] {
        *setup.server.bucket() = empty.clone();
        let uploads = AtomicUsize::new(0);
        setup.server.intercept(move |request| {
            (request.method == "PUT" && uploads.fetch_add(1, SeqCst) == 0).then(|| fault(request))?
        });
        if !is_repeated {
            let error = setup.back_up_with(Pass::Final).unwrap_err();
            assert!(error.is_retryable() && error.to_string().contains("did not store"), "{error}");
        }
        setup.assert_restores(&setup.back_up());
        setup.assert_intact();
    }
}

#[test]
fn backup_uploads_the_data_of_a_damaged_pack_again() {
    let setup = Setup::new();
    wait_for_stamps_to_settle();
    let first = [setup.back_up_with(Pass::Live).unwrap()];
    let (packs, intact) = (setup.packs(), setup.server.bucket().clone());
    for (pack, damage) in packs.iter().flat_map(|pack| DAMAGES.map(|damage| (pack, damage))) {
        // Only reading it reveals a flipped bit in a file's data.
        let is_hidden = damage == Damage::Flipped && *pack == packs[1];
        for repairs in [is_hidden, true] {
            *setup.server.bucket() = intact.clone();
            setup.damage(pack, damage);
            let damaged = setup.server.bucket().objects.clone();
            let report = setup.check(is_hidden, repairs);
            assert!(report.problems[0].starts_with(pack), "{damage:?} {report:?}");
            assert_eq!(report.damaged_snapshots, first);
            assert_eq!(setup.repository.damaged_among(&first, &Progress::default()).unwrap(), first);
            assert_eq!(setup.server.bucket().objects != damaged, repairs);
            setup.assert_restores(&setup.back_up_with(Pass::Live).unwrap());
            setup.assert_restores(&first[0]);
            setup.prune_daily(3);
            setup.assert_intact();
            assert!(!setup.packs().contains(pack));
        }
    }
}

#[test]
fn backup_uploads_data_again_if_its_packs_moved_to_s3_archive_storage() {
    let setup = Setup::new();
    let first = setup.back_up();
    let (packs, intact) = (setup.packs(), setup.server.bucket().clone());
    for archived in [&packs[1..], &packs[..]] {
        *setup.server.bucket() = intact.clone();
        setup.server.bucket().archived = archived.to_vec();
        let report = setup.repository.check(&CheckOptions::default(), &Progress::default());
        assert!(format!("{report:?}").contains("archive storage"), "{report:?}");
        setup.assert_restores(&setup.back_up());
        setup.assert_intact();
        setup.prune_daily(2);
        setup.assert_restores(&first);
        assert_eq!(setup.stored_files(), 2);
    }
}

fn is_pack_upload(request: &Request) -> bool {
    request.method == "PUT" && request.key.starts_with("data/")
}

#[test]
fn retry_reuses_the_packs_of_a_failed_backup() {
    let (setup, uploads) = (Setup::new(), AtomicUsize::new(0));
    setup.server.intercept(move |request| {
        (is_pack_upload(request) && uploads.fetch_add(1, SeqCst) == 1).then(|| error(507, "QuotaExceeded"))
    });
    assert_fails(setup.back_up_with(Pass::Final), "is full");
    setup.assert_restores(&setup.back_up());
    assert_eq!(setup.stored_files(), 2);
}

#[test]
fn backup_prune_frees_space_when_store_is_too_full_to_repack() {
    let setup = Setup::new();
    let snapshot = setup.leave_garbage();
    setup.fixture.write("c", 0, &noise(3, FILE_BYTES));
    setup.repository.remove_snapshots(&[setup.back_up()]).unwrap();
    setup.server.intercept(|request| is_pack_upload(request).then(|| error(507, "QuotaExceeded")));
    for expected in [3, 2] {
        setup.server.pass_a_day();
        assert_fails(setup.repository.prune(), "is full");
        assert_eq!(setup.stored_files(), expected);
    }
    assert_eq!(setup.repository.snapshots().unwrap()[0].id, snapshot);
    setup.assert_intact();
}

#[test]
fn backup_repair_salvages_damaged_pack_file_and_tolerates_its_later_restoration() {
    let setup = Setup::new();
    let (first, pack) = ([setup.back_up()], setup.packs().remove(1));
    fs::remove_file(setup.fixture.source.join("b")).unwrap();
    let second = setup.back_up();
    let intact = setup.server.bucket().clone();
    for damage in DAMAGES {
        *setup.server.bucket() = intact.clone();
        setup.damage(&pack, damage);
        setup.check(true, true);
        setup.prune_daily(3);
        if damage == Damage::Truncated {
            assert_eq!(setup.check(false, true).damaged_snapshots, first);
            setup.assert_restores(&second);
        }
        setup.server.bucket().objects.insert(pack.clone(), intact.objects[&pack].clone());
        setup.assert_restores(&second);
        setup.check(false, true);
        setup.assert_intact();
    }
}

#[test]
fn backup_repository_tolerates_damaged_index_snapshot_and_key_files() {
    let setup = Setup::new();
    let (first, second) = (setup.back_up(), setup.back_up());
    let intact = setup.server.bucket().clone();
    for (damage, is_pruned) in DAMAGES.into_iter().flat_map(|damage| [(damage, false), (damage, true)]) {
        setup.damage(&setup.server.keys("index/")[0], damage);
        setup.assert_restores(&first);
        let report = setup.check(false, !is_pruned);
        assert!(!report.problems.is_empty() && report.damaged_snapshots.is_empty(), "{report:?}");
        setup.prune_daily(if is_pruned { 2 } else { 0 });
        setup.assert_intact();
        *setup.server.bucket() = intact.clone();
    }
    setup.damage(&setup.server.keys("index/")[0], Damage::Flipped);
    setup.damage(&format!("snapshots/{second}"), Damage::Flipped);
    setup.server.bucket().objects.insert(format!("keys/{:064}", 0), Default::default());
    let listing = setup.server.open().list().unwrap();
    assert_eq!((listing.snapshots.len(), &listing.unreadable), (1, &vec![second]));
    setup.assert_restores(&setup.back_up());
    setup.prune_daily(2);
    assert_eq!(setup.check(false, true).damaged_snapshots, listing.unreadable);
    assert_eq!(setup.server.keys("damaged/").len(), 3);
    setup.assert_intact();
}

#[test]
fn backup_repair_takes_effect_when_s3_denies_deletions() {
    let setup = Setup::new();
    setup.back_up();
    setup.damage(&setup.packs()[1], Damage::Flipped);
    setup.server.intercept(|request| (request.method == "DELETE").then(|| error(403, "AccessDenied")));
    assert!(setup.check(true, true).problems.pop().unwrap().contains("cannot delete"));
    setup.assert_restores(&setup.back_up());
    assert_fails(setup.repository.prune(), "cannot delete");
}

#[test]
fn backup_check_does_not_mistake_wrong_s3_response_for_damage() {
    let setup = Setup::new();
    setup.back_up();
    let objects = setup.server.bucket().objects.clone();
    let faults: [fn(&Setup) -> Option<Response>; 3] = [
        |_| Some(error(403, "AccessDenied")),
        |_| Some(error(404, "NoSuchKey")),
        |_| Some((200, String::new(), "<html>".into())),
    ];
    let check = || {
        let report = setup.repository.check(&CheckOptions { reads_data: true, repairs: true }, &Progress::default());
        assert_eq!(report.unwrap_or_default().problems, [""; 0]);
    };
    for fault in faults {
        setup.interleave(fault, check, || assert!(setup.server.bucket().objects == objects));
    }
}

#[test]
fn backup_prune_uses_s3_server_clock() {
    for years in [-3, 3] {
        let setup = Setup::new();
        setup.server.bucket().clock_offset = SignedDuration::from_hours(years * 365 * 24);
        let snapshot = setup.leave_garbage();
        for expected in [2, 3, 1] {
            assert!(setup.repository.is_prune_due().unwrap());
            (0..3).for_each(|_| setup.repository.prune().unwrap());
            assert!(!setup.repository.is_prune_due().unwrap());
            assert_eq!(setup.stored_files(), expected);
            setup.server.pass_a_day();
        }
        setup.assert_restores(&snapshot);
    }
}

#[test]
fn backup_prune_keeps_original_pack_when_its_copy_is_damaged() {
    let setup = Setup::new();
    let snapshot = setup.leave_garbage();
    setup.prune_daily(1);
    setup.damage(setup.packs().iter().nth_back(1).unwrap(), Damage::Flipped);
    setup.prune_daily(3);
    setup.assert_restores(&snapshot);
    assert_eq!(setup.stored_files(), 1);
}

#[test]
fn prune_merges_small_packs_and_index_files() {
    let setup = Setup::new();
    for seed in 10..20 {
        setup.fixture.write("a", 0, &noise(seed, FILE_BYTES));
        setup.back_up();
    }
    setup.prune_daily(2);
    assert_eq!((setup.packs().len(), setup.server.keys("index/").len()), (2, 1));
    setup.assert_intact();
}

fn prune_for_two_days(setup: &Setup) -> Option<Response> {
    setup.prune_daily(2);
    None
}

#[test]
fn backup_stays_intact_when_prune_runs_concurrently() {
    let setup = Setup::new();
    setup.repository.remove_snapshots(&[setup.back_up()]).unwrap();
    setup.fixture.write("c", 0, b"new");
    // A backup that stalls for two days may index a pack that was deleted meanwhile, but its snapshot does not use that pack.
    let verify = || {
        let report = setup.check(true, true);
        assert_eq!((report.snapshots, report.damaged_snapshots.len()), (1, 0));
        setup.assert_intact();
    };
    // Its lock has become stale by then.
    let back_up =
        || assert!(setup.back_up_with(Pass::Final).err().is_none_or(|it| it.to_string().contains("the lock")));
    setup.interleave(prune_for_two_days, back_up, verify);
}

#[test]
fn check_finds_no_damage_during_backups_and_prunes() {
    let setup = Setup::new();
    setup.leave_garbage();
    setup.fixture.write("a", 0, b"changed");
    let replace_snapshot = |setup: &Setup| {
        let old = setup.repository.snapshots().unwrap().remove(0).id;
        setup.back_up();
        setup.repository.remove_snapshots(&[old]).unwrap();
        prune_for_two_days(setup)
    };
    setup.interleave(
        replace_snapshot,
        || assert_eq!(setup.check(true, true).problems, [""; 0]),
        || setup.assert_intact(),
    );
}

#[test]
fn backup_prune_loses_no_data_on_failure_or_concurrent_work() {
    let setup = Setup::new();
    setup.leave_garbage();
    setup.fixture.write("b", 0, &noise(2, FILE_BYTES));
    let back_up_and_prune = |setup: &Setup| {
        setup.back_up();
        setup.repository.prune().unwrap();
        None
    };
    let verify = || {
        setup.assert_intact();
        setup.prune_daily(2);
        setup.assert_intact();
    };
    // The first prune copies and marks, and the second deletes.
    for _ in 0..2 {
        setup.server.pass_a_day();
        setup.interleave(back_up_and_prune, || setup.repository.prune().unwrap(), verify);
        setup.interleave(|_| Some(error(403, "AccessDenied")), || drop(setup.repository.prune()), verify);
        setup.repository.prune().unwrap();
    }
}

#[test]
fn immediate_prune_frees_space_and_loses_no_data_beside_a_backup() {
    let setup = Setup::new();
    let snapshot = setup.leave_garbage();
    let with_garbage = setup.server.bucket().clone();
    setup.repository.prune_now().unwrap();
    assert_eq!(setup.stored_files(), 1);
    setup.assert_restores(&snapshot);

    // The next backup needs the data that the prune wants to delete.
    *setup.server.bucket() = with_garbage;
    setup.fixture.write("b", 0, &noise(2, FILE_BYTES));
    let back_up = |setup: &Setup| {
        setup.back_up();
        None
    };
    setup.interleave(back_up, || setup.repository.prune_now().unwrap(), || setup.assert_intact());
    let prune = |setup: &Setup| {
        setup.repository.prune_now().ok();
        None
    };
    setup.interleave(prune, || drop(setup.back_up()), || setup.assert_intact());
}

#[test]
fn immediate_prune_waits_for_the_lock_of_a_killed_backup_to_expire() {
    let setup = Setup::new();
    setup.repository.remove_snapshots(&[setup.back_up()]).unwrap();
    setup.server.intercept(|request| (request.method == "DELETE").then(|| error(403, "AccessDenied")));
    let snapshot = setup.back_up();
    setup.server.intercept(|_| None);
    setup.repository.remove_snapshots(&[snapshot]).unwrap();
    let error = setup.repository.prune_now().unwrap_err();
    assert!(error.to_string().contains("another process is writing") && error.is_retryable(), "{error:?}");
    setup.server.bucket().clock_offset += SignedDuration::from_mins(31);
    setup.repository.prune_now().unwrap();
    assert_eq!(setup.stored_files(), 0);
}

#[test]
fn skep_prune_and_rustic_prune_delete_packs_marked_by_each_other() {
    let setup = Setup::new();
    setup.server.bucket().clock_offset = SignedDuration::from_hours(-48);
    let snapshot = setup.leave_garbage();
    setup.damage(&setup.packs()[2], Damage::Flipped);
    setup.check(true, true);
    setup.back_up();
    setup.prune_daily(1);
    super::rustic::prune(&setup.server);
    assert_eq!(setup.stored_files(), 1);
    setup.assert_restores(&snapshot);

    setup.fixture.write("b", 0, &noise(2, FILE_BYTES));
    setup.leave_garbage();
    super::rustic::prune(&setup.server);
    setup.prune_daily(2);
    assert_eq!(setup.stored_files(), 1);
    setup.assert_intact();
}
