//! Transfers and clones.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, symlink};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use proptest::prelude::*;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::fixture::{Fixture, assert_fails, noise, wait_for_stamps_to_settle};
use crate::frames::write_frame;
use crate::sync::protocol::{Reply, Request, VERSION};
use crate::tree::attributes::Attributes;
use crate::tree::inode::Special;
use crate::tree::path::TreePath;
use crate::tree::stamp::Stamper;
use crate::tree::walk::Structure;
use crate::{Pass, Progress, Result, clone_tree, export_tree, receive_tree, send_tree};

/// Each returns the number of bytes copied.
const METHODS: [fn(&Fixture, Pass) -> Result<u64>; 2] = [transfer, clone];

fn transfer(fixture: &Fixture, pass: Pass) -> Result<u64> {
    transfer_until(fixture, pass, u64::MAX)
}

/// The connection closes after `limit` bytes.
fn transfer_until(fixture: &Fixture, pass: Pass, limit: u64) -> Result<u64> {
    let (requests, replies, progress) = (io::pipe().unwrap(), io::pipe().unwrap(), Progress::default());
    std::thread::scope(|scope| {
        scope.spawn(|| send_tree(&fixture.source, requests.0, replies.1, &Progress::default()));
        receive_tree(&fixture.target, &fixture.state, pass, replies.0.take(limit), requests.1, &progress)
    })?;
    Ok(progress.bytes.load(Ordering::Relaxed))
}

fn clone(fixture: &Fixture, pass: Pass) -> Result<u64> {
    let progress = Progress::default();
    clone_tree(&fixture.source, &fixture.target, &fixture.state, pass, &progress)?;
    Ok(progress.bytes.load(Ordering::Relaxed))
}

#[test]
fn volume_copy_keeps_metadata_and_detects_writes_that_preserve_mtime() {
    for copy in METHODS {
        let fixture = Fixture::with_every_file_type();
        fixture.set_default_acl_on_target();
        wait_for_stamps_to_settle();
        copy(&fixture, Pass::Live).unwrap();
        fixture.assert_copied();
        assert_eq!(copy(&fixture, Pass::Live).unwrap(), 0);
        fixture.write_keeping_mtime("large", 2_000_000, b"changed");
        fs::write(fixture.target.join("dir.x"), "no").unwrap();
        copy(&fixture, Pass::Final).unwrap();
        fixture.assert_copied();
    }
}

#[test]
fn volume_transfer_resumes_and_sends_only_changed_blocks() {
    let fixture = Fixture::new();
    fixture.write("file", 0, &noise(1, 8 << 20));
    assert!(transfer_until(&fixture, Pass::Live, 11 << 19).unwrap_err().is_retryable());
    assert_eq!(transfer(&fixture, Pass::Live).unwrap(), 3 << 20);
    fixture.write("file", 70_000, b"changed");
    assert_eq!(transfer(&fixture, Pass::Live).unwrap(), 16 << 10);
    fs::read_dir(&fixture.state).unwrap().for_each(|entry| fs::write(entry.unwrap().path(), "damaged").unwrap());
    assert_eq!(transfer(&fixture, Pass::Final).unwrap(), 0);
    fixture.assert_copied();
}

#[test]
fn huge_sparse_file_is_copied_across_request_batches() {
    for copy in METHODS {
        let fixture = Fixture::new();
        for value in [1, 2] {
            (0..300).for_each(|index| fixture.write("file", index << 32, &[value]));
            copy(&fixture, Pass::Final).unwrap();
            let (file, mut byte) = (File::open(fixture.target.join("file")).unwrap(), [0]);
            assert!((0..300).all(|index| file.read_exact_at(&mut byte, index << 32).is_ok() && byte == [value]));
        }
    }
}

#[test]
fn file_timestamps_are_not_used_to_skip_copy_if_just_modified_or_on_tmpfs() {
    let fixtures = [Fixture::new(), Fixture::new_in("/dev/shm")];
    let is_trusted = |fixture: &Fixture| {
        let file = fixture.open("file");
        Stamper::new().unwrap().reliable_stamp(&file, &file.metadata().unwrap()).unwrap().is_some()
    };
    assert_eq!(fixtures.each_ref().map(is_trusted), [false, false]);
    wait_for_stamps_to_settle();
    assert!(!is_trusted(&fixtures[1]));
}

#[test]
fn volume_copy_reports_too_deep_tree_to_receiver() {
    let fixture = Fixture::new();
    fs::create_dir_all(fixture.source.join("d/".repeat(260))).unwrap();
    METHODS.iter().for_each(|copy| assert_fails(copy(&fixture, Pass::Live), "levels deep"));
}

#[test]
fn volume_receiver_rejects_entries_outside_tree() {
    let fixture = Fixture::new();
    let path = |text: &str| TreePath::parse(text.as_bytes()).unwrap();
    let file = |name| Reply::File { path: path(name), size: 0, stamp: 0 };
    fixture.write("secret", 0, b"secret");
    let hard_link = Reply::Structure(path("b"), Structure::HardLink(path("a/source/secret")));
    for last in [file("a/outside/file"), file("a"), file(""), file("@@/outside/file"), hard_link] {
        let link = Structure::Special(Special::Symlink(b"..".to_vec().into()), Attributes::default());
        let mut input = Vec::new();
        for reply in [
            Reply::Structure(path(""), Structure::Directory(Attributes::default())),
            Reply::Structure(path("a"), link),
            last,
        ] {
            write_frame(&mut input, &reply).unwrap();
        }
        if let Some(at) = input.windows(2).position(|pair| pair == b"@@") {
            input[at..at + 2].fill(b'.');
        }
        let result =
            receive_tree(&fixture.target, &fixture.state, Pass::Final, &input[..], io::sink(), &Progress::default());
        assert!(!result.unwrap_err().is_retryable());
        fixture.assert_outside_untouched();
    }
}

#[test]
fn volume_sender_opens_only_regular_files_within_tree() {
    let fixture = Fixture::with_every_file_type();
    fs::write(fixture.outside.join("file"), "secret").unwrap();
    let mut requests = Vec::from(
        ["symlink/file", "fifo", "char", "dir"].map(|name| Request::File(TreePath::parse(name.as_bytes()).unwrap())),
    );
    requests.push(Request::Done);
    let (mut input, progress) = (Vec::new(), Progress::default());
    write_frame(&mut input, &(VERSION, Pass::Live)).and_then(|()| write_frame(&mut input, &requests)).unwrap();
    send_tree(&fixture.source, &input[..], io::sink(), &progress).unwrap();
    assert_eq!(progress.bytes.load(Ordering::Relaxed), 0);
}

#[test]
fn volume_walk_does_not_follow_symlink_that_replaces_directory() {
    let (fixture, is_done) = (Fixture::new(), AtomicBool::new(false));
    let [first, second] = ["a", "b"].map(|name| fixture.source.join(name));
    fs::create_dir(&first).unwrap();
    fixture.write("a/file", 0, b"public");
    fs::write(fixture.outside.join("file"), "secret").unwrap();
    symlink(&fixture.outside, &second).unwrap();
    let mut output = Vec::new();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                renameat_with(CWD, &first, CWD, &second, RenameFlags::EXCHANGE).unwrap();
            }
        });
        let result = (0..500).try_for_each(|_| export_tree(&fixture.source, &mut output));
        is_done.store(true, Ordering::Relaxed);
        result.unwrap();
    });
    assert!(!output.windows(6).any(|bytes| bytes == b"secret"));
}

const NAMES: [&str; 5] = ["a", "a.b", "a/a", "b", "b/a"];

/// An operation, two names, an offset and a length.
type Edit = (u8, usize, usize, u64, usize);

fn apply_edit(root: &Path, (operation, first, second, offset, length): Edit) -> io::Result<()> {
    let (path, other) = (root.join(NAMES[first]), root.join(NAMES[second]));
    let open = || File::options().write(true).create(true).truncate(false).open(&path);
    match operation {
        0 => fs::create_dir(&path),
        1 => fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)),
        2 => fs::rename(&path, other),
        3 => fs::hard_link(&path, other),
        4 => symlink("missing/file", &path),
        5 => open()?.set_len(offset),
        6 => open()?.write_all_at(&vec![0; length], offset),
        _ => open()?.write_all_at(&noise(operation, length), offset),
    }
}

fn edits() -> impl Strategy<Value = Vec<Edit>> {
    prop::collection::vec((0..9_u8, 0..NAMES.len(), 0..NAMES.len(), 0..2_200_000_u64, 0..900_000_usize), 0..12)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn volume_copy_is_exact_after_any_edits_and_interruptions(
        is_local: bool,
        rounds in prop::collection::vec((edits(), 0..3_000_000_u64), 1..7),
    ) {
        // On a disk, each pass would also flush what other tests write.
        let fixture = Fixture::new_in("/dev/shm");
        for (edits, limit) in rounds {
            edits.into_iter().for_each(|edit| drop(apply_edit(&fixture.source, edit)));
            match if is_local { clone(&fixture, Pass::Live) } else { transfer_until(&fixture, Pass::Live, limit) } {
                Ok(_) => fixture.assert_copied(),
                Err(error) => prop_assert!(error.is_retryable(), "{}", error),
            }
        }
        METHODS[usize::from(is_local)](&fixture, Pass::Final).unwrap();
        fixture.assert_copied();
    }
}
