//! Tests of the symlink policies, and of confinement in random trees.
#![allow(clippy::unwrap_used)]

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use proptest::prelude::*;

use super::*;

const POLICIES: [Links; 4] = [Links::Follow, Links::FollowUnlessAboveRoot, Links::Beneath, Links::Refuse];
/// Deep enough that an escape by a faulty resolver usually ends within the temporary directory.
const ROOT: &str = "1/2/3/4/5/6/7/8/root";

fn tree() -> (tempfile::TempDir, PathBuf, File) {
    let directory = tempfile::tempdir_in("/dev/shm").unwrap();
    let path = directory.path().canonicalize().unwrap().join(ROOT);
    std::fs::create_dir_all(path.join("a/b")).unwrap();
    std::fs::write(path.join("file"), "").unwrap();
    let root = File::open(&path).unwrap();
    (directory, path, root)
}

fn real_path(fd: impl AsFd) -> PathBuf {
    std::fs::read_link(descriptor_path(&fd)).unwrap()
}

#[test]
fn confined_path_follows_only_symlinks_allowed_by_policy() {
    let (_directory, path, root) = tree();
    for (name, target, allowed) in [
        ("relative", "a", [true, true, true, false]),
        ("absolute", "/a", [true, true, false, false]),
        ("above", "../a", [true, false, false, false]),
        ("loop", "loop", [false; 4]),
    ] {
        symlink(target, path.join(name)).unwrap();
        for (links, allowed) in POLICIES.into_iter().zip(allowed) {
            let found = resolve(root.as_fd(), name.as_bytes(), links, Missing::Fail).map(real_path);
            assert_eq!(found.ok(), allowed.then(|| path.join("a")), "{name} {links:?}");
        }
    }
}

#[test]
fn confined_path_lookup_of_dot_dot_stays_in_the_root_after_a_directory_is_moved_out() {
    let (directory, path, root) = tree();
    let mut cursor = Cursor::new(root, Links::Follow, 8);
    cursor.open_directory(b"a/b", false).unwrap();
    std::fs::rename(path.join("a/b"), directory.path().join("moved")).unwrap();
    assert_eq!(real_path(cursor.open_directory(b"a/b/..", false).unwrap()), path.join("a"));
}

#[test]
fn path_resolver_rejects_too_deep_paths_and_bounds_open_directory_fds() {
    for (links, descriptors) in [(Links::Follow, 3), (Links::Refuse, 1)] {
        let (_directory, _, root) = tree();
        let mut cursor = Cursor::new(root, links, 3);
        cursor.open_directory(b"a/b/c", true).unwrap();
        assert_eq!(cursor.resolver.descriptors.len(), descriptors);
        assert!(matches!(cursor.open_directory(b"a/b/c/d", true), Err(ResolveError::TooDeep)));
    }
}

fn paths() -> impl Strategy<Value = String> {
    let names = prop::sample::select(&["a", "a", "b", "x", "y", "file", "..", ".", ""][..]);
    prop::collection::vec(names, 1..5).prop_map(|names| names.join("/"))
}

fn add_symlinks(root: &Path, targets: &[String]) {
    for (name, target) in ["x", "y", "a/x", "a/b/y"].iter().zip(targets).filter(|(_, target)| !target.is_empty()) {
        symlink(target, root.join(name)).unwrap();
    }
}

proptest! {
    #[test]
    fn hostile_paths_resolve_below_the_root(
        targets in prop::collection::vec(paths(), 4),
        requests in prop::collection::vec((paths(), 0..3_usize), 1..8),
        links in prop::sample::select(&POLICIES[..]),
    ) {
        let (_directory, path, root) = tree();
        add_symlinks(&path, &targets);
        let mut cursor = Cursor::new(root.try_clone().unwrap(), links, 255);
        for (request, missing) in requests {
            let missing = [Missing::Fail, Missing::MakeDirectory, Missing::MakeFile][missing];
            let cached = cursor.open_directory(request.as_bytes(), missing == Missing::MakeDirectory).map(real_path).ok();
            let found = resolve(root.as_fd(), request.as_bytes(), links, missing).map(real_path).ok();
            prop_assert!(found.iter().chain(&cached).all(|found| found.starts_with(&path)));
            if missing != Missing::MakeFile && !(links == Links::Refuse && request.contains("..")) {
                prop_assert_eq!(cached, found.clone().filter(|found| found.is_dir()));
            }
            // This policy never redirects a path, so the C library must reach the same directory.
            if let Some(found) = found.filter(|found| links == Links::Beneath && found.is_dir()) {
                prop_assert_eq!(found, path.join(format!("./{request}")).canonicalize().unwrap());
            }
        }
        for ancestor in path.ancestors().skip(1).take(ROOT.split('/').count()) {
            prop_assert_eq!(std::fs::read_dir(ancestor).unwrap().count(), 1);
        }
    }
}
