//! Sample trees, and a comparison that shares no code with the copies.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustix::fs::{CWD, FileType, Mode, XattrFlags, lgetxattr, llistxattr, lsetxattr, makedev, mknodat};
use tempfile::TempDir;

use crate::tree::stamp::SETTLE_TIME;

/// user::rwx, user:4321:r--, group::r-x, mask::r-x, other::---
const ACL: &[u8] = b"\x02\0\0\0\x01\0\x07\0\xff\xff\xff\xff\x02\0\x04\0\xe1\x10\0\0\x04\0\x05\0\xff\xff\xff\xff\x10\0\x05\0\xff\xff\xff\xff\x20\0\0\0\xff\xff\xff\xff";
/// cap_net_raw=ep
const CAPABILITY: &[u8] = b"\x01\0\0\x02\0\x20\0\0\0\0\0\0\0\0\0\0\0\0\0\0";

pub(super) struct Fixture {
    pub(super) source: PathBuf,
    pub(super) target: PathBuf,
    pub(super) state: PathBuf,
    pub(super) outside: PathBuf,
    _directory: TempDir,
}

impl Fixture {
    pub(super) fn new() -> Self {
        // /tmp may be a tmpfs, whose stamps are not trusted.
        Self::new_in("/var/tmp")
    }

    pub(super) fn new_in(parent: &str) -> Self {
        let directory = tempfile::tempdir_in(parent).unwrap();
        let paths = ["source", "target", "state", "outside"].map(|name| directory.path().join(name));
        paths.iter().for_each(|path| fs::create_dir(path).unwrap());
        let [source, target, state, outside] = paths;
        Self { source, target, state, outside, _directory: directory }
    }

    pub(super) fn with_every_file_type() -> Self {
        let fixture = Self::new();
        let at = |name: &str| fixture.source.join(name);
        let long = format!("dir/{}/{}", "d".repeat(200), "f".repeat(255));
        fs::create_dir_all(at(&long).parent().unwrap()).unwrap();
        fs::create_dir(at("empty-dir")).unwrap();
        for (name, length) in
            [("empty", 0), (".wh.dir", 1), ("dir.x", 2), ("setuid", 5000), ("large", 3_000_001), (&long, 9)]
        {
            fixture.write(name, 0, &noise(1, length));
        }
        fs::write(fixture.source.join(OsStr::from_bytes(b"\xff\n\"\\ \x01")), "name").unwrap();
        (1..30).for_each(|index| fixture.write("sparse", index * 300_000, b"data"));
        fixture.open("sparse").set_len(12 << 20).unwrap();
        fixture.open("hole").set_len(100_000).unwrap();
        symlink(&fixture.outside, at("symlink")).unwrap();
        symlink(OsStr::from_bytes(&[0xfe; 300]), at("dangling")).unwrap();
        fs::hard_link(at(&long), at("link")).unwrap();
        fs::hard_link(at("symlink"), at("symlink2")).unwrap();
        // Major number 60 is reserved for local use, and has no driver.
        for (name, kind) in
            [("fifo", FileType::Fifo), ("char", FileType::CharacterDevice), ("block", FileType::BlockDevice)]
        {
            mknodat(CWD, at(name), kind, Mode::RUSR, makedev(60, 300)).unwrap();
        }
        for name in ["", "setuid", "symlink", "fifo"] {
            lchown(at(name), Some(3_000_000), Some(4322)).unwrap();
        }
        for (name, mode) in [("", 0o3770), ("setuid", 0o6755), ("empty", 0)] {
            fs::set_permissions(at(name), Permissions::from_mode(mode)).unwrap();
        }
        for (name, key, value) in [
            ("", "user.a=%", &b"\0\n\xff"[..]),
            ("large", "user.empty", b""),
            ("large", "user.long", &[7; 2000]),
            ("dangling", "trusted.link", b"1"),
            ("setuid", "security.capability", CAPABILITY),
            ("dir.x", "system.posix_acl_access", ACL),
            ("empty-dir", "system.posix_acl_default", ACL),
        ] {
            lsetxattr(at(name), key, value, XattrFlags::empty()).unwrap();
        }
        fixture.open("empty").set_modified(SystemTime::UNIX_EPOCH - Duration::new(5, 7)).unwrap();
        fixture
    }

    /// Makes new files in the target inherit an ACL.
    pub(super) fn set_default_acl_on_target(&self) {
        lsetxattr(&self.target, "system.posix_acl_default", ACL, XattrFlags::empty()).unwrap();
    }

    pub(super) fn open(&self, name: &str) -> File {
        File::options().write(true).create(true).truncate(false).open(self.source.join(name)).unwrap()
    }

    pub(super) fn write(&self, name: &str, offset: u64, data: &[u8]) {
        self.open(name).write_all_at(data, offset).unwrap();
    }

    pub(super) fn write_keeping_mtime(&self, name: &str, offset: u64, data: &[u8]) {
        let before = self.open(name).metadata().unwrap().modified().unwrap();
        self.write(name, offset, data);
        self.open(name).set_modified(before).unwrap();
    }

    pub(super) fn clear_target(&self) {
        fs::remove_dir_all(&self.target).unwrap();
        fs::create_dir(&self.target).unwrap();
    }

    #[track_caller]
    pub(super) fn assert_copied(&self) {
        let (source, target) = (describe(&self.source), describe(&self.target));
        for path in source.keys().chain(target.keys()) {
            assert_eq!(source.get(path), target.get(path), "{path:?}");
        }
        if let Ok(sparse) = fs::metadata(self.target.join("sparse")) {
            assert!(sparse.blocks() < 1024);
        }
        self.assert_outside_untouched();
    }

    #[track_caller]
    pub(super) fn assert_outside_untouched(&self) {
        assert_eq!((fs::read_dir(&self.outside).unwrap().count(), fs::metadata(&self.outside).unwrap().uid()), (0, 0));
    }
}

pub(super) fn noise(seed: u8, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new().update(&[seed]).finalize_xof().fill(&mut bytes);
    bytes
}

pub(super) fn wait_for_stamps_to_settle() {
    std::thread::sleep(SETTLE_TIME + Duration::from_millis(100));
}

#[track_caller]
pub(super) fn assert_fails<T: std::fmt::Debug>(result: crate::Result<T>, expected: &str) {
    let error = result.unwrap_err();
    assert!(error.to_string().contains(expected) && !error.is_retryable(), "{error:?}");
}

pub(super) fn list_paths(root: &Path) -> Vec<PathBuf> {
    let mut paths = vec![root.to_owned()];
    if fs::symlink_metadata(root).unwrap().is_dir() {
        paths.extend(fs::read_dir(root).unwrap().flat_map(|entry| list_paths(&entry.unwrap().path())));
    }
    paths.sort();
    paths
}

fn describe(root: &Path) -> BTreeMap<PathBuf, String> {
    let mut first_names = HashMap::new();
    let describe_file = |path: PathBuf| {
        let (status, name) = (fs::symlink_metadata(&path).unwrap(), path.strip_prefix(root).unwrap().to_owned());
        let (mut keys, mut value, mut xattrs) = ([0_u8; 4096], [0_u8; 4096], BTreeMap::new());
        let length = llistxattr(&path, &mut keys[..]).unwrap();
        for key in keys[..length].split(|byte| *byte == 0).filter(|key| !key.is_empty()) {
            let length = lgetxattr(&path, key, &mut value[..]).unwrap();
            xattrs.insert(OsStr::from_bytes(key), blake3::hash(&value[..length]));
        }
        let content = status.is_file().then(|| blake3::hash(&fs::read(&path).unwrap()));
        let first = first_names.entry(status.ino()).or_insert_with(|| name.clone());
        let numbers = (status.mode(), status.uid(), status.gid(), status.mtime(), status.mtime_nsec(), status.rdev());
        (name, format!("{numbers:?} {first:?} {:?} {content:?} {xattrs:?}", fs::read_link(&path).ok()))
    };
    list_paths(root).into_iter().map(describe_file).collect()
}
