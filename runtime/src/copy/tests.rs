//! Tests of where copied files end up, and that a malicious archive cannot escape its destination.

#![allow(clippy::unwrap_used, clippy::panic)]
use std::fs;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, PermissionsExt, symlink};
use std::path::PathBuf;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use super::*;

struct TestDirectory(tempfile::TempDir);

impl TestDirectory {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn root(&self) -> Root {
        Root::open(self.0.path()).unwrap()
    }

    fn names(&self, name: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path(name)).unwrap();
        let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }
}

/// `a/` with an executable, a symlink and a hard link to it, and a subdirectory.
fn source() -> TestDirectory {
    let fixture = TestDirectory::new();
    fs::create_dir_all(fixture.path("a/deep")).unwrap();
    fs::write(fixture.path("a/run"), "#!").unwrap();
    fs::set_permissions(fixture.path("a/run"), fs::Permissions::from_mode(0o4755)).unwrap();
    fs::hard_link(fixture.path("a/run"), fixture.path("a/second")).unwrap();
    fs::write(fixture.path("a/deep/file"), vec![7; 100_000]).unwrap();
    symlink("run", fixture.path("a/link")).unwrap();
    symlink("a", fixture.path("to-a")).unwrap();
    fixture
}

fn packed(fixture: &TestDirectory, path: &str, follow: bool) -> Vec<u8> {
    let mut archive = Vec::new();
    pack::pack_path(&fixture.root(), path, follow, &mut archive).unwrap();
    archive
}

fn put(fixture: &TestDirectory, path: &str, archive: &[u8]) -> io::Result<()> {
    unpack::unpack_to_container(&fixture.root(), path, Placement::Onto, None, &StoppedMounts::default(), &mut &*archive)
}

#[test]
fn copied_directory_keeps_contents_links_modes_and_mtime() {
    let (from, to) = (source(), TestDirectory::new());
    put(&to, "/", &packed(&from, "/a", false)).unwrap();
    assert_eq!(to.names("a"), ["deep", "link", "run", "second"]);
    assert_eq!(fs::read(to.path("a/deep/file")).unwrap(), vec![7; 100_000]);
    assert_eq!(fs::read_link(to.path("a/link")).unwrap(), PathBuf::from("run"));
    let status = |name: &str| fs::metadata(to.path(name)).unwrap();
    assert_eq!((status("a/run").mode() & 0o7777, status("a/run").ino()), (0o4755, status("a/second").ino()));
    let mtime = |fixture: &TestDirectory| fs::metadata(fixture.path("a")).unwrap().mtime();
    assert_eq!(mtime(&from), mtime(&to));
}

#[test]
fn cp_destination_naming_matches_docker() {
    let from = source();
    let check = |path: &str, destination: &str, expected: Result<&str, &str>| {
        let to = TestDirectory::new();
        fs::create_dir(to.path("dir")).unwrap();
        fs::write(to.path("file"), "old").unwrap();
        symlink("dir/new", to.path("dangling")).unwrap();
        fs::create_dir_all(to.path("deep/dir")).unwrap();
        symlink("deep/dir", to.path("linked")).unwrap();
        symlink("../made", to.path("deep/dir/up")).unwrap();
        symlink("..", to.path("deep/dir/above")).unwrap();
        match (put(&to, destination, &packed(&from, path, false)), expected) {
            (Ok(()), Ok(created)) => assert!(to.path(created).exists(), "{path} to {destination}: no {created}"),
            (Err(error), Err(message)) => {
                assert!(error.to_string().contains(message), "{path} to {destination}: {error}")
            }
            (outcome, _) => panic!("{path} to {destination}: {outcome:?}"),
        }
    };
    check("/a/run", "/dir", Ok("dir/run"));
    check("/a/run", "/new", Ok("new"));
    check("/a/run", "/file", Ok("file"));
    check("/a/run", "/dangling", Ok("dir/new"));
    check("/a/run", "/linked/up", Ok("deep/made"));
    check("/a/run", "/linked/above", Ok("deep/run"));
    check("/a/run", "/new/", Err("has to be a directory"));
    check("/a/run", "/none/new", Err("No such file"));
    check("/a", "/dir", Ok("dir/a/run"));
    check("/a", "/new", Ok("new/run"));
    check("/a/.", "/dir", Ok("dir/run"));
    check("/a/.", "/new", Ok("new/run"));
    check("/a", "/file", Err("onto a file"));
    check("/to-a/", "/new", Ok("new/run"));
    check("/", "/dir", Ok("dir/a/run"));
}

#[test]
fn cp_archive_entry_prefixes_match_docker() {
    let from = source();
    let names = |path: &str| -> Vec<String> {
        let archive = packed(&from, path, false);
        let mut archive = tar::Archive::new(archive.as_slice());
        let entries = archive.entries().unwrap();
        entries.map(|entry| String::from_utf8(entry.unwrap().path_bytes().into_owned()).unwrap()).collect()
    };
    assert_eq!(names("/a/deep"), ["deep/", "deep/file"]);
    assert_eq!(names("/a/deep/."), ["./", "./file"]);
    assert_eq!(names("/")[..3], ["/", "/a/", "/a/deep/"]);
}

#[test]
fn path_stat_reports_name_type_and_link_target() {
    let fixture = source();
    symlink("/nowhere/x", fixture.path("a/dangling")).unwrap();
    let stat = |path: &str| {
        let status = status::stat_path(&fixture.root(), path).unwrap();
        (status.name, status.mode & libc::S_IFMT, status.leads_to)
    };
    assert_eq!(stat("/a/run"), ("run".to_owned(), libc::S_IFREG, None));
    assert_eq!(stat("/a/link"), ("link".to_owned(), libc::S_IFLNK, Some("/a/run".to_owned())));
    assert_eq!(stat("/a/dangling").2, Some("/nowhere/x".to_owned()));
    assert_eq!(stat("/to-a/"), ("to-a".to_owned(), libc::S_IFDIR, None));
    assert_eq!((stat("/a/.").0.as_str(), stat("/").0.as_str()), (".", "/"));
    assert_eq!(status::stat_path(&fixture.root(), "/none").unwrap_err().kind(), io::ErrorKind::NotFound);
}

#[test]
fn cp_assigns_requested_owner_and_keeps_mode() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root");
    let to = TestDirectory::new();
    let archive = packed(&source(), "/a", false);
    unpack::unpack_to_container(
        &to.root(),
        "/",
        Placement::Within,
        Some((7, 8)),
        &StoppedMounts::default(),
        &mut archive.as_slice(),
    )
    .unwrap();
    let status = fs::metadata(to.path("a/run")).unwrap();
    assert_eq!((status.uid(), status.gid(), status.mode() & 0o7777), (7, 8, 0o4755));
}

#[test]
fn cp_copies_symlink_unless_follow_is_set() {
    let from = source();
    for (follow, is_link) in [(false, true), (true, false)] {
        let to = TestDirectory::new();
        put(&to, "/", &packed(&from, "/a/link", follow)).unwrap();
        assert_eq!(fs::symlink_metadata(to.path("link")).unwrap().is_symlink(), is_link);
    }
}

#[test]
fn cp_does_not_overwrite_directory_with_file_or_vice_versa() {
    let from = source();
    let to = TestDirectory::new();
    fs::create_dir_all(to.path("run")).unwrap();
    fs::write(to.path("a"), "").unwrap();
    for path in ["/a/run", "/a"] {
        let refused = put(&to, "/", &packed(&from, path, false)).unwrap_err();
        assert!(refused.to_string().contains("cannot overwrite"), "{refused}");
    }
}

#[test]
fn cp_overwrites_directory_with_file_and_vice_versa_when_allowed() {
    let from = source();
    let to = TestDirectory::new();
    fs::create_dir_all(to.path("run/deep")).unwrap();
    fs::write(to.path("run/deep/file"), "").unwrap();
    symlink("/etc", to.path("run/link")).unwrap();
    fs::write(to.path("a"), "").unwrap();
    for path in ["/a/run", "/a"] {
        let archive = packed(&from, path, false);
        unpack::unpack_to_container(
            &to.root(),
            "/",
            Placement::InPlaceOf,
            None,
            &StoppedMounts::default(),
            &mut &*archive,
        )
        .unwrap();
    }
    assert_eq!(fs::read(to.path("run")).unwrap(), b"#!");
    assert_eq!(to.names("a"), ["deep", "link", "run", "second"]);
}

/// Builds a malicious archive.
fn hostile(entries: &[(&str, tar::EntryType, &str)]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, kind, text) in entries {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(*kind);
        header.set_mode(0o4755);
        header.set_uid(nix::unistd::getuid().as_raw().into());
        header.set_gid(nix::unistd::getgid().as_raw().into());
        header.as_gnu_mut().unwrap().name[..name.len()].copy_from_slice(name.as_bytes());
        let is_link = matches!(kind, tar::EntryType::Symlink | tar::EntryType::Link);
        header.set_size(if is_link { 0 } else { text.len() as u64 });
        if is_link {
            header.set_link_name_literal(text).unwrap();
        }
        header.set_cksum();
        archive.append(&header, if is_link { &b""[..] } else { text.as_bytes() }).unwrap();
    }
    archive.into_inner().unwrap()
}

#[test]
fn cp_from_container_cannot_escape_host_destination() {
    use tar::EntryType::{Directory, Link, Regular, Symlink};
    let fixture = TestDirectory::new();
    fs::create_dir(fixture.path("outside")).unwrap();
    fs::write(fixture.path("outside/secret"), "secret").unwrap();
    let outside = fixture.path("outside").display().to_string();
    for (number, entries) in [
        vec![("d", Directory, ""), ("d/l", Symlink, outside.as_str()), ("d/l/new", Regular, "x")],
        vec![("d", Directory, ""), ("d/l", Symlink, "../../outside"), ("d/l/new", Regular, "x")],
        vec![("d", Directory, ""), ("d/../../outside/new", Regular, "x")],
        vec![("d", Directory, ""), ("d/h", Link, "../outside/secret")],
        vec![("d", Directory, ""), ("d/l", Symlink, outside.as_str()), ("d/h", Link, "d/l/secret")],
    ]
    .into_iter()
    .enumerate()
    {
        let into = fixture.path(&format!("into{number}"));
        fs::create_dir(&into).unwrap();
        // Each archive is either rejected or unpacked inside the destination.
        let _ = unpack_to_host_path(&into.display().to_string(), false, &mut &*hostile(&entries));
        assert_eq!(fixture.names("outside"), ["secret"], "{entries:?}");
        assert_eq!(fs::metadata(fixture.path("outside/secret")).unwrap().nlink(), 1, "{entries:?}");
    }
    let into = fixture.path("plain").display().to_string();
    unpack_to_host_path(&into, false, &mut &*hostile(&[("x", Regular, "#!")])).unwrap();
    assert_eq!(fs::metadata(into).unwrap().mode() & 0o7777, 0o755, "it does not run as its new owner");
}

#[test]
fn cp_creates_hard_links_below_symlinked_directories() {
    let from = source();
    let to = TestDirectory::new();
    fs::create_dir_all(to.path("dir/usr")).unwrap();
    symlink("dir", to.path("alias")).unwrap();
    symlink("usr", to.path("dir/a")).unwrap();
    let inode = |name: &str| fs::metadata(to.path(name)).unwrap().ino();
    put(&to, "/alias", &packed(&from, "/a/.", false)).unwrap();
    assert_eq!(inode("dir/run"), inode("dir/second"));
    let entries = [("a/one", tar::EntryType::Regular, "x"), ("a/two", tar::EntryType::Link, "a/one")];
    put(&to, "/alias", &hostile(&entries)).unwrap();
    assert_eq!(inode("dir/usr/one"), inode("dir/usr/two"));
}

#[test]
fn cp_from_container_skips_device_nodes() {
    use tar::EntryType::{Block, Char, Directory, Regular};
    let fixture = TestDirectory::new();
    let into = fixture.path("").display().to_string();
    let entries = [("d", Directory, ""), ("d/sda", Block, ""), ("d/mem", Char, ""), ("d/file", Regular, "x")];
    assert_eq!(unpack_to_host_path(&into, false, &mut &*hostile(&entries)).unwrap(), 2);
    assert_eq!(fixture.names("d"), ["file"]);
}

#[test]
fn cp_does_not_replace_a_container_mount_point() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root");
    let (from, to) = (source(), TestDirectory::new());
    for name in ["run", "mounted"] {
        fs::write(to.path(name), name).unwrap();
    }
    let ((started, start), (done, end)) = (std::sync::mpsc::channel(), std::sync::mpsc::channel::<()>());
    let (mounted, onto) = (to.path("mounted"), to.path("run"));
    // This thread has its own mount namespace, like a container.
    let other = std::thread::spawn(move || {
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>).unwrap();
        mount(Some(&mounted), &onto, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
        started.send(nix::unistd::gettid()).unwrap();
        end.recv().unwrap_err();
    });
    let container_root = format!("/proc/self/task/{}/root{}", start.recv().unwrap(), to.path("").display());
    let archive = packed(&from, "/a/run", false);
    let root = Root::open(Path::new(&container_root)).unwrap();
    let refused =
        unpack::unpack_to_container(&root, "/", Placement::Onto, None, &StoppedMounts::default(), &mut &*archive)
            .unwrap_err();
    assert!(refused.to_string().contains("device or resource busy"), "{refused}");
    assert_eq!(fs::read_to_string(format!("{container_root}run")).unwrap(), "mounted");
    drop(done);
    other.join().unwrap();
}

#[test]
fn upload_that_would_replace_a_directory_with_a_mount_deletes_nothing() {
    let (archive, to) = (packed(&source(), "/a/run", false), TestDirectory::new());
    let names = ["one", "two"];
    for name in names {
        fs::create_dir_all(to.path("run").join(name)).unwrap();
    }
    // Mount each entry in turn, so that the order of the directory's entries does not matter.
    for name in names {
        let upload = || {
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>).unwrap();
            mount(Some("tmpfs"), &to.path("run").join(name), Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
            unpack::unpack_to_container(
                &to.root(),
                "/",
                Placement::InPlaceOf,
                None,
                &StoppedMounts::default(),
                &mut &*archive,
            )
        };
        let error = std::thread::scope(|scope| scope.spawn(upload).join().unwrap()).unwrap_err();
        assert!(error.to_string().contains("device or resource busy"), "{error}");
        assert_eq!(to.names("run"), names);
    }
}

#[test]
fn upload_to_stopped_container_does_not_replace_the_parent_of_a_future_mount() {
    let (from, to) = (TestDirectory::new(), TestDirectory::new());
    fs::write(from.path("etc"), "").unwrap();
    fs::create_dir_all(to.path("etc/kept")).unwrap();
    // Every container gets a mount at /etc/hosts.
    let (archive, mounts) = (packed(&from, "/etc", false), StoppedMounts::new(&to.root(), &[], &[], None));
    let error =
        unpack::unpack_to_container(&to.root(), "/", Placement::InPlaceOf, None, &mounts, &mut &*archive).unwrap_err();
    assert!(error.to_string().contains("has a mount below this path"), "{error}");
    assert_eq!(to.names("etc"), ["kept"]);
}

#[test]
fn cp_rejects_trees_deeper_than_256_levels() {
    let from = TestDirectory::new();
    fs::create_dir_all(from.path(&"d/".repeat(LEVELS_MAX + 1))).unwrap();
    let archive = packed(&from, "/d/d", false);
    put(&TestDirectory::new(), "/", &archive).unwrap();
    let refused = pack::pack_path(&from.root(), "/d", false, &mut io::sink()).unwrap_err();
    assert!(refused.to_string().contains("more than 256 levels"), "{refused}");
    let refused = unpack::unpack_to_container(
        &from.root(),
        "/",
        Placement::Within,
        None,
        &StoppedMounts::default(),
        &mut &*deep(),
    )
    .unwrap_err();
    assert!(refused.to_string().contains("more than 256 levels"), "{refused}");
}

/// An archive with one file nested deeper than the limit.
fn deep() -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_size(0);
    archive.append_data(&mut header, "x/".repeat(LEVELS_MAX) + "file", io::empty()).unwrap();
    archive.into_inner().unwrap()
}

#[test]
fn cp_copies_procfs_directory_as_empty() {
    let mut archive = Vec::new();
    pack::pack_path(&Root::open(Path::new("/")).unwrap(), "/proc/sys", false, &mut archive).unwrap();
    assert_eq!(tar::Archive::new(&*archive).entries().unwrap().count(), 1);
}

#[test]
fn cp_path_parsing_respects_trailing_slash_and_dot() {
    let check = |path: &str, parent: &str, name: Option<&str>, as_directory| {
        let expected = SplitPath { parent: parent.to_owned(), name: name.map(str::to_owned), as_directory };
        assert_eq!(SplitPath::parse(path), expected, "{path}");
    };
    check("/a/b", "/a", Some("b"), false);
    check("a/b/", "/a", Some("b"), true);
    check("/a/b/.", "/a/b", None, true);
    check("/a/../../b", "/", Some("b"), false);
    check("/", "/", None, true);
}

/// An image and a container's upper directory, with recreated directories and whiteouts.
fn written() -> TestDirectory {
    let fixture = TestDirectory::new();
    let same = |name: &str| {
        let file = fs::File::open(fixture.path(name)).unwrap();
        file.set_modified(std::time::UNIX_EPOCH + std::time::Duration::from_secs(1_000)).unwrap();
    };
    for directory in ["same/deep", "anew/old", "anew/deep", "etc", "kind"] {
        fs::create_dir_all(fixture.path("image").join(directory)).unwrap();
    }
    for directory in ["same/deep", "anew/deep"] {
        fs::create_dir_all(fixture.path("upper").join(directory)).unwrap();
    }
    let before = ["anew/kept", "anew/deep/old", "gone", "same/deep/opened", "file", "kind/x", "other"];
    for file in before.map(|file| format!("image/{file}")) {
        fs::write(fixture.path(&file), "x").unwrap();
        same(&file);
    }
    let now = [
        ("anew/kept", "x"),
        ("anew/new", "x"),
        ("same/deep/opened", "x"),
        ("file", "xx"),
        ("kind", "x"),
        ("other", "y"),
    ];
    for (file, text) in now.map(|(file, text)| (format!("upper/{file}"), text)) {
        fs::write(fixture.path(&file), text).unwrap();
        same(&file);
    }
    fs::hard_link(fixture.path("upper/file"), fixture.path("upper/second")).unwrap();
    // Placeholders for mount points.
    fs::create_dir_all(fixture.path("upper/etc")).unwrap();
    fs::create_dir(fixture.path("upper/proc")).unwrap();
    fs::write(fixture.path("upper/etc/hosts"), "").unwrap();
    for whiteout in ["upper/gone", "upper/never"] {
        let (kind, mode) = (nix::sys::stat::SFlag::S_IFCHR, nix::sys::stat::Mode::empty());
        nix::sys::stat::mknod(&fixture.path(whiteout), kind, mode, 0).unwrap();
    }
    xattr::set(fixture.path("upper/anew"), "trusted.overlay.opaque", b"y").unwrap();
    fixture
}

#[test]
fn container_diff_matches_docker() {
    let fixture = written();
    let mut reported = Vec::new();
    changes::diff_upper_against_image(&fixture.path("upper"), &fixture.path("image"), &mut |change| {
        reported.push(format!("{:?} {}", change.kind, change.path.display()));
        Ok(())
    })
    .unwrap();
    let expected = [
        "Modified anew",
        "Modified anew/deep",
        "Deleted anew/deep/old",
        "Added anew/new",
        "Deleted anew/old",
        "Modified file",
        "Deleted gone",
        "Modified kind",
        "Modified other",
        "Added second",
    ];
    assert_eq!(reported, expected);
}

#[test]
fn container_changes_are_packed_as_a_reproducible_layer() {
    let fixture = written();
    let packed = || {
        let mut archive = Vec::new();
        pack::pack_changes(&fixture.path("upper"), &fixture.path("image"), &mut archive).unwrap();
        archive
    };
    let archive = packed();
    let mut reader = tar::Archive::new(&*archive);
    let names: Vec<String> = reader
        .entries()
        .unwrap()
        .map(|entry| {
            let entry = entry.unwrap();
            let link = entry.link_name().unwrap().map_or_else(String::new, |link| format!(" -> {}", link.display()));
            format!("{}{link}", entry.path().unwrap().display())
        })
        .collect();
    let recreated = ["anew/", "anew/deep/", "anew/deep/.wh.old", "anew/new", "anew/.wh.old"];
    assert_eq!(names, [&recreated[..], &["file", ".wh.gone", "kind", "other", "second -> file"]].concat());
    assert!(archive == packed());
}

#[test]
fn copy_accepts_tar_archive_without_final_padding() {
    let (archive, to) = (hostile(&[("file", tar::EntryType::Regular, "text")]), TestDirectory::new());
    put(&to, "/", &archive[..516]).unwrap();
    assert_eq!(fs::read(to.path("file")).unwrap(), b"text");
    assert!(put(&to, "/", &archive[..515]).is_err());
}

#[test]
fn sparse_files_of_gnu_tar_are_extracted_in_every_format() {
    let from = TestDirectory::new();
    let file = fs::File::create(from.path("sparse")).unwrap();
    file.write_all_at(b"data", 100_000).unwrap();
    file.set_len(300_000).unwrap();
    for format in ["-Hgnu", "-Hpax --sparse-version=0.0", "-Hpax --sparse-version=0.1", "-Hpax --sparse-version=1.0"] {
        let (mut tar, to) = (std::process::Command::new("tar"), TestDirectory::new());
        tar.current_dir(from.path("")).args(format.split(' ')).args(["-Scf", "-", "sparse"]);
        put(&to, "/", &tar.output().unwrap().stdout).unwrap();
        assert!(fs::read(to.path("sparse")).unwrap() == fs::read(from.path("sparse")).unwrap(), "{format}");
    }
}

#[test]
fn fifos_long_names_and_capabilities_with_a_newline_byte_are_copied() {
    let (from, to, long) = (TestDirectory::new(), TestDirectory::new(), "n".repeat(200));
    let capability = b"\x01\0\0\x02\0\x0a\0\0\0\0\0\0\0\0\0\0\0\0\0\0";
    nix::unistd::mkfifo(&from.path("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    fs::write(from.path(&long), "").unwrap();
    xattr::set(from.path(&long), capability::CAPABILITY, capability).unwrap();
    put(&to, "/", &packed(&from, "/.", false)).unwrap();
    assert!(fs::metadata(to.path("fifo")).unwrap().file_type().is_fifo());
    assert_eq!(xattr::get(to.path(&long), capability::CAPABILITY).unwrap().unwrap(), capability);
}

#[test]
fn tar_label_or_global_header_does_not_remove_file_of_the_same_name() {
    let to = TestDirectory::new();
    fs::write(to.path("file"), "").unwrap();
    put(&to, "/", &hostile(&[("file", tar::EntryType::new(b'V'), ""), ("file", tar::EntryType::XGlobalHeader, "")]))
        .unwrap();
    assert_eq!(to.names(""), ["file"]);
}

#[test]
fn cp_extracts_directories_of_incremental_archive() {
    let to = TestDirectory::new();
    put(&to, "/", &hostile(&[("empty", tar::EntryType::new(b'D'), "\0")])).unwrap();
    assert_eq!(fs::metadata(to.path("empty")).unwrap().mode(), 0o44755);
}

#[test]
fn cp_keeps_file_that_archive_links_to_itself() {
    let to = TestDirectory::new();
    put(&to, "/", &hostile(&[("file", tar::EntryType::Regular, "text"), ("file", tar::EntryType::Link, "file")]))
        .unwrap();
    assert_eq!(fs::read(to.path("file")).unwrap(), b"text");
}

#[test]
fn cp_rejects_invalid_entry_and_keeps_existing_file() {
    use tar::EntryType::{Link, Regular, Symlink, XHeader};
    for (archive, message) in [
        (hostile(&[("file", tar::EntryType::new(b'M'), "new")]), "is unknown"),
        (hostile(&[("file", Link, "missing")]), "does not exist"),
        // symlink(2) rejects an empty target.
        (hostile(&[("file", Symlink, "")]), "No such file"),
        // chown(2) ignores this ID, which would leave a setuid file to root.
        (hostile(&[("pax", XHeader, "18 uid=4294967295\n"), ("file", Regular, "new")]), "out of range"),
        ([vec![0; 512], hostile(&[("file", Regular, "new")])].concat(), "zero block"),
        (hostile(&[("file", Regular, "new")])[..514].to_vec(), "truncated"),
        (hostile(&[("other", Regular, "new")])[..514].to_vec(), "truncated"),
    ] {
        let to = TestDirectory::new();
        fs::write(to.path("file"), "old").unwrap();
        let error = put(&to, "/", &archive).unwrap_err().to_string();
        assert!(error.contains(message), "{error}");
        assert_eq!(fs::read(to.path("file")).unwrap(), b"old");
        assert_eq!(to.names(""), ["file"]);
    }
}

#[test]
fn cp_rejects_socket_or_proc_file_as_its_source() {
    let from = TestDirectory::new();
    let _socket = std::os::unix::net::UnixListener::bind(from.path("socket")).unwrap();
    symlink("/proc/version", from.path("link")).unwrap();
    for (path, message) in
        [(from.path("socket"), "a socket"), ("/proc/version".into(), "kernel"), (from.path("link"), "kernel")]
    {
        let error = pack_host_path(path.to_str().unwrap(), true, &mut Vec::new()).unwrap_err();
        assert!(error.to_string().contains(message), "{error}");
    }
}

#[test]
fn cp_does_not_replace_the_file_that_a_proc_fd_link_points_to() {
    let to = TestDirectory::new();
    fs::write(to.path("log"), "old").unwrap();
    let (log, archive) = (File::open(to.path("log")).unwrap(), packed(&source(), "/a/run", false));
    let error = unpack_to_host_path(&skep_common::confined::descriptor_path(&log), false, &mut &*archive).unwrap_err();
    assert!(error.to_string().contains("a link in /proc"), "{error}");
    assert_eq!(fs::read(to.path("log")).unwrap(), b"old");
}

#[test]
fn cp_keeps_symlink_targets_byte_for_byte() {
    for target in ["/", "http://host/path", "a/./b/", &"a//b".repeat(25), &"a//b".repeat(26), &"a//b".repeat(200)] {
        let (from, to) = (TestDirectory::new(), TestDirectory::new());
        symlink(target, from.path("link")).unwrap();
        put(&to, "/", &packed(&from, "/.", false)).unwrap();
        assert_eq!(fs::read_link(to.path("link")).unwrap().as_os_str(), target);
    }
}

#[test]
fn cp_does_not_replace_a_device_that_is_its_destination() {
    use nix::sys::stat::{Mode, SFlag, makedev, mknod};
    let to = TestDirectory::new();
    mknod(&to.path("null"), SFlag::S_IFCHR, Mode::S_IRUSR, makedev(1, 3)).unwrap();
    let error = put(&to, "/null", &packed(&source(), "/a/run", false)).unwrap_err();
    assert!(error.to_string().contains("is a device"), "{error}");
    assert!(fs::metadata(to.path("null")).unwrap().file_type().is_char_device());
}

#[test]
fn archive_of_failed_cp_has_no_end_marker() {
    let (from, mut archive) = (TestDirectory::new(), Vec::new());
    fs::create_dir_all(from.path(&"d/".repeat(LEVELS_MAX + 1))).unwrap();
    pack::pack_path(&from.root(), "/d", false, &mut archive).unwrap_err();
    assert!(!archive.is_empty() && !archive.ends_with(&[0; 512]));
    assert!(packed(&from, "/d/d", false).ends_with(&[0; 1024]));
}

#[test]
fn cp_gives_repeated_directory_the_mtime_of_its_last_entry() {
    use tar::EntryType::{Directory, XHeader};
    let to = TestDirectory::new();
    put(&to, "/", &hostile(&[("d", Directory, ""), ("pax", XHeader, "11 mtime=7\n"), ("d", Directory, "")])).unwrap();
    assert_eq!(fs::metadata(to.path("d")).unwrap().mtime(), 7);
}

#[test]
fn commit_rejects_file_whose_name_would_be_read_as_a_whiteout() {
    for name in [".wh.file", ".wh..wh..opq"] {
        let fixture = written();
        fs::write(fixture.path("upper").join(name), "data").unwrap();
        let error = pack::pack_changes(&fixture.path("upper"), &fixture.path("image"), &mut Vec::new()).unwrap_err();
        assert!(error.to_string().starts_with(&format!("an image cannot hold \"/{name}\"")), "{error}");
    }
}

#[test]
fn cp_does_not_replace_a_named_pipe_or_socket_that_is_its_destination() {
    let to = TestDirectory::new();
    nix::unistd::mkfifo(&to.path("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    let _socket = std::os::unix::net::UnixListener::bind(to.path("socket")).unwrap();
    for (name, message) in [("fifo", "is a named pipe"), ("socket", "is a socket")] {
        let error = put(&to, name, &packed(&source(), "/a/run", false)).unwrap_err();
        assert!(error.to_string().contains(message), "{error}");
        assert!(!fs::metadata(to.path(name)).unwrap().is_file());
    }
}

#[test]
fn cp_keeps_hard_links_between_symlinks_and_between_named_pipes() {
    let (from, to) = (TestDirectory::new(), TestDirectory::new());
    nix::unistd::mkfifo(&from.path("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    symlink("missing", from.path("link")).unwrap();
    let pairs = [("fifo", "second-fifo"), ("link", "second-link")];
    for (first, second) in pairs {
        fs::hard_link(from.path(first), from.path(second)).unwrap();
    }
    put(&to, "/", &packed(&from, "/.", false)).unwrap();
    let inode = |name: &str| fs::symlink_metadata(to.path(name)).unwrap().ino();
    for (first, second) in pairs {
        assert_eq!(inode(first), inode(second), "{first}");
    }
}

#[test]
fn container_export_is_padded_to_whole_tar_records() {
    let mut archive = Vec::new();
    pack::pack_directory_contents(&source().root(), &mut archive).unwrap();
    assert_eq!(archive.len() % 10_240, 0);
}

#[test]
fn cp_fails_if_a_file_is_truncated_while_it_is_read() {
    struct TruncatingWriter(File);
    impl Write for TruncatingWriter {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.set_len(0).map(|()| bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    let from = TestDirectory::new();
    let log = File::create(from.path("log")).unwrap();
    log.set_len(4 * CHUNK_BYTES as u64).unwrap();
    let error = pack::pack_path(&from.root(), "/log", false, &mut TruncatingWriter(log)).unwrap_err();
    assert!(error.to_string().contains("was truncated"), "{error}");
}

#[test]
fn commit_keeps_a_new_hard_link_to_an_unchanged_file() {
    let fixture = TestDirectory::new();
    for layer in ["image", "upper"] {
        fs::create_dir(fixture.path(layer)).unwrap();
        File::create(fixture.path(layer).join("old")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    }
    fs::hard_link(fixture.path("upper/old"), fixture.path("upper/new")).unwrap();
    let (mut layer, to) = (Vec::new(), TestDirectory::new());
    pack::pack_changes(&fixture.path("upper"), &fixture.path("image"), &mut layer).unwrap();
    put(&to, "/", &layer).unwrap();
    assert_eq!(fs::metadata(to.path("new")).unwrap().nlink(), 2);
}
