//! Tests of layer unpacking with valid and malicious archives.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::fs;
use std::io::{BufReader, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use proptest::prelude::*;
use skep_test_support::tar_builder::Builder;
use tar::EntryType;

use super::*;
use crate::digest::Digest;

struct Unpacked {
    directory: tempfile::TempDir,
    result: Result<u64, UnpackError>,
}

impl Unpacked {
    fn path(&self, name: &str) -> std::path::PathBuf {
        self.directory.path().join("root").join(name)
    }

    fn text(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    #[track_caller]
    fn ok(self) -> Unpacked {
        if let Err(error) = &self.result {
            panic!("{error}: {error:?}");
        }
        self
    }
}

fn unpack_bytes(archive: &[u8]) -> Unpacked {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().join("root");
    fs::create_dir(&root).unwrap();
    fs::write(directory.path().join("outside"), "untouched").unwrap();
    let result = unpack(BufReader::with_capacity(1000, archive), &root);
    assert_eq!(fs::read_to_string(directory.path().join("outside")).unwrap(), "untouched");
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 2, "nothing appears beside the root");
    Unpacked { directory, result }
}

#[track_caller]
fn check_escape(builder: Builder, entry: &str) {
    let error = unpack_bytes(&builder.end()).result.unwrap_err();
    let expected = format!("entry {entry:?} escapes the image root: ");
    assert!(error.to_string().starts_with(&expected), "{error}");
}

#[track_caller]
fn check_refused(builder: Builder, message: &str) {
    let error = unpack_bytes(&builder.end()).result.unwrap_err().to_string();
    assert!(error.contains(message), "{error}");
}

#[test]
fn layer_unpack_creates_files_directories_and_links_with_attributes() {
    let mut setuid = Builder::header(EntryType::Regular, "bin/su", 4);
    setuid.set_mode(0o4755);
    setuid.set_uid(3);
    setuid.set_gid(70_000);
    let archive = Builder::default()
        .directory("./", 0o755)
        .directory("bin/", 0o1777)
        .raw(setuid, b"code")
        .symlink("bin/sh", "/absolute/is/data")
        .hard_link("su2", "bin/su")
        .file("deep/er/implied", "x")
        .file("/absolute", "kept inside");
    let unpacked = unpack_bytes(&archive.end()).ok();
    let status = fs::metadata(unpacked.path("bin/su")).unwrap();
    assert_eq!((status.mode() & 0o7777, status.uid(), status.gid()), (0o4755, 3, 70_000));
    assert_eq!((status.mtime(), status.nlink()), (1_700_000_000, 2));
    let directory = fs::metadata(unpacked.path("bin")).unwrap();
    assert_eq!((directory.mode() & 0o7777, directory.mtime()), (0o1777, 1_700_000_000));
    assert_eq!(fs::metadata(unpacked.path("")).unwrap().mtime(), 1_700_000_000);
    assert_eq!(fs::read_link(unpacked.path("bin/sh")).unwrap(), Path::new("/absolute/is/data"));
    assert_eq!(fs::symlink_metadata(unpacked.path("bin/sh")).unwrap().mtime(), 1_700_000_000);
    assert_eq!(unpacked.text("deep/er/implied"), "x");
    assert_eq!(unpacked.text("absolute"), "kept inside");
    assert_eq!(unpacked.result.as_ref().unwrap(), &16);
}

#[test]
fn layer_unpack_ignores_the_umask() {
    let thread = std::thread::spawn(|| {
        // Unshare the umask, so that concurrent tests are not affected.
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_FS).unwrap();
        nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o077));
        let archive = Builder::default().file("deep/er/implied", "x").directory("listed/", 0o755);
        let unpacked = unpack_bytes(&archive.end()).ok();
        ["deep", "deep/er", "listed"].map(|name| fs::metadata(unpacked.path(name)).unwrap().mode() & 0o7777)
    });
    assert_eq!(thread.join().unwrap(), [0o755; 3]);
}

#[test]
fn layer_unpack_creates_devices_and_fifos() {
    let mut null = Builder::header(EntryType::Char, "dev/null", 0);
    null.set_mode(0o666);
    null.set_device_major(1).unwrap();
    null.set_device_minor(3).unwrap();
    let mut disk = Builder::header(EntryType::Block, "dev/disk", 0);
    disk.set_device_major(8).unwrap();
    disk.set_device_minor(1).unwrap();
    let fifo = Builder::header(EntryType::Fifo, "dev/fifo", 0);
    let unpacked = unpack_bytes(&Builder::default().raw(null, b"").raw(disk, b"").raw(fifo, b"").end()).ok();
    let status = fs::metadata(unpacked.path("dev/null")).unwrap();
    assert!(status.file_type().is_char_device());
    assert_eq!((status.rdev(), status.mode() & 0o7777), (rustix::fs::makedev(1, 3), 0o666));
    assert!(fs::metadata(unpacked.path("dev/disk")).unwrap().file_type().is_block_device());
    assert!(fs::symlink_metadata(unpacked.path("dev/fifo")).unwrap().file_type().is_fifo());
}

#[test]
fn layer_whiteouts_are_converted_to_overlayfs_format() {
    let archive = Builder::default()
        .file("a/.wh.gone", "")
        .file("b/.wh..wh..opq", "")
        .file("c/kept", "new")
        .file("c/.wh.kept", "")
        .directory("d/both/", 0o755)
        .file("d/.wh.both", "")
        .file("e/.wh.later", "")
        .directory("e/later/", 0o755)
        .file(".wh..wh.aufs", "")
        .directory(".wh..wh.plnk/", 0o700)
        .file(".wh..wh.plnk/1.2", "");
    let unpacked = unpack_bytes(&archive.end()).ok();
    let whiteout = fs::symlink_metadata(unpacked.path("a/gone")).unwrap();
    assert!(whiteout.file_type().is_char_device() && whiteout.rdev() == 0);
    for opaque in ["b", "d/both", "e/later"] {
        let mut value = [0; 8];
        let length = rustix::fs::getxattr(unpacked.path(opaque), "trusted.overlay.opaque", &mut value).unwrap();
        assert_eq!(&value[..length], b"y", "{opaque}");
    }
    assert_eq!(unpacked.text("c/kept"), "new");
    assert_eq!(fs::read_dir(unpacked.path("")).unwrap().count(), 5);
}

#[test]
fn layer_unpack_keeps_capabilities_and_drops_overlay_and_selinux_xattrs() {
    let capability = b"\x01\x00\x00\x02\x00\x0a\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00";
    let archive = Builder::default()
        .pax(&[
            ("SCHILY.xattr.security.capability", capability),
            ("SCHILY.xattr.trusted.overlay.redirect", b"/etc"),
            ("SCHILY.xattr.user.overlay.opaque", b"y"),
            ("SCHILY.xattr.security.selinux", b"system_u:object_r:bin_t:s0"),
            ("mtime", b"1700000000.123456789"),
        ])
        .file("ping", "x");
    let unpacked = unpack_bytes(&archive.end()).ok();
    let mut value = [0; 64];
    let length = rustix::fs::getxattr(unpacked.path("ping"), "security.capability", &mut value).unwrap();
    assert_eq!(&value[..length], capability, "also with a newline in it");
    let mut names = [0; 256];
    let length = rustix::fs::listxattr(unpacked.path("ping"), &mut names).unwrap();
    assert_eq!(&names[..length], b"security.capability\0");
    assert_eq!(fs::metadata(unpacked.path("ping")).unwrap().mtime_nsec(), 123_456_789);
}

#[test]
fn layer_unpack_reads_long_names_from_gnu_and_pax_headers() {
    let long = format!("{}/{}", "d".repeat(120), "f".repeat(150));
    let target = "t".repeat(300);
    let archive = Builder::default()
        .gnu_long(EntryType::GNULongName, &long)
        .file("short", "gnu")
        .pax(&[("path", b"p/name"), ("uid", b"7"), ("size", b"3")])
        .file("other", "pax")
        .gnu_long(EntryType::GNULongLink, &target)
        .symlink("link", "x");
    let unpacked = unpack_bytes(&archive.end()).ok();
    assert_eq!(unpacked.text(&long), "gnu");
    assert_eq!(unpacked.text("p/name"), "pax");
    assert_eq!(fs::metadata(unpacked.path("p/name")).unwrap().uid(), 7);
    assert_eq!(fs::read_link(unpacked.path("link")).unwrap(), Path::new(&target));
    assert_eq!(fs::read_dir(unpacked.path("")).unwrap().count(), 3);
}

#[test]
fn layer_unpack_preserves_holes_of_gnu_sparse_files() {
    let mut header = Builder::header(EntryType::GNUSparse, "sparse", 6);
    let gnu = header.as_gnu_mut().unwrap();
    gnu.set_real_size(1 << 30);
    gnu.sparse[0].set_offset(0);
    gnu.sparse[0].set_length(3);
    gnu.sparse[1].set_offset(1 << 20);
    gnu.sparse[1].set_length(3);
    let unpacked = unpack_bytes(&Builder::default().raw(header, b"abcdef").file("next", "n").end()).ok();
    let status = fs::metadata(unpacked.path("sparse")).unwrap();
    assert_eq!(status.len(), 1 << 30);
    assert!(status.blocks() < 1000);
    use std::os::unix::fs::FileExt;
    let mut data = [0; 3];
    fs::File::open(unpacked.path("sparse")).unwrap().read_exact_at(&mut data, 1 << 20).unwrap();
    assert_eq!(&data, b"def");
    assert_eq!(unpacked.text("next"), "n");
}

/// A file of which two parts are stored, `abc` and `def`, as GNU tar describes it in each version.
#[test]
fn layer_unpack_reads_sparse_files_from_pax_records() {
    const MEGA: u64 = 1 << 20;
    let size = (1_u64 << 30).to_string();
    let offset = MEGA.to_string();
    let (size, offset) = (size.as_bytes(), offset.as_bytes());
    let parts = [(b"0".as_slice(), b"3".as_slice()), (offset, b"3")];
    let mut first = vec![("GNU.sparse.size", size), ("GNU.sparse.numblocks", b"2")];
    first.extend(parts.iter().flat_map(|(at, length)| [("GNU.sparse.offset", *at), ("GNU.sparse.numbytes", *length)]));
    let map = [b"0,3,".as_slice(), offset, b",3"].concat();
    let name = ("GNU.sparse.name", b"sparse".as_slice());
    let second = [("GNU.sparse.size", size), ("GNU.sparse.numblocks", b"2"), ("GNU.sparse.map", &map), name];
    let third =
        [("GNU.sparse.major", b"1".as_slice()), ("GNU.sparse.minor", b"0"), name, ("GNU.sparse.realsize", size)];
    let mut with_map = format!("2\n0\n3\n{MEGA}\n3\n");
    with_map.extend(std::iter::repeat_n('\0', 512 - with_map.len()));
    with_map.push_str("abcdef");
    for (records, entry, data) in [
        (first.as_slice(), "sparse", "abcdef"),
        (&second, "GNUSparseFile.1/sparse", "abcdef"),
        (&third, "GNUSparseFile.1/sparse", &with_map),
    ] {
        let unpacked = unpack_bytes(&Builder::default().pax(records).file(entry, data).file("next", "n").end()).ok();
        let status = fs::metadata(unpacked.path("sparse")).unwrap();
        assert_eq!(status.len(), 1 << 30);
        assert!(status.blocks() < 1000);
        let file = fs::File::open(unpacked.path("sparse")).unwrap();
        let mut read = [0; 3];
        std::os::unix::fs::FileExt::read_exact_at(&file, &mut read, MEGA).unwrap();
        assert_eq!(&read, b"def");
        assert_eq!((unpacked.text("next"), fs::read_dir(unpacked.path("")).unwrap().count()), ("n".to_owned(), 2));
    }
}

#[test]
fn layer_unpack_rejects_hostile_sparse_files() {
    let mapped = |size: &str, map: &str, data: &str| {
        let records = [("GNU.sparse.size", size.as_bytes()), ("GNU.sparse.map", map.as_bytes())];
        Builder::default().pax(&records).file("a", data)
    };
    check_refused(mapped("100", "0,3,2,3", "abcdef"), "out of order");
    check_refused(mapped("5", "0,3,3,3", "abcdef"), "out of order");
    check_refused(mapped("100", "18446744073709551615,3", "abc"), "out of order");
    check_refused(mapped("100", "0,3", "abcdef"), "do not add up");
    check_refused(mapped("100", "0,3,4", "abc"), "out of order");
    check_refused(mapped("100", "0,x", "abc"), "not numeric");
    check_refused(mapped("1152921504606846976", "0,3", "abc"), "exceeds a limit");
    check_refused(mapped("9", "0,0,".repeat(70_000).trim_end_matches(','), ""), "too many parts");
    let in_data = |data: &str| {
        let records =
            [("GNU.sparse.major", b"1".as_slice()), ("GNU.sparse.minor", b"0"), ("GNU.sparse.realsize", b"9")];
        Builder::default().pax(&records).file("a", data)
    };
    let block = |text: &str| format!("{text}{}", "\0".repeat(512 - text.len()));
    check_refused(in_data("1\n0\n3\nabc"), "map is truncated");
    check_refused(in_data(&block("4000000000\n")), "too many parts");
    check_refused(in_data(&block("-1\n")), "not numeric");
    check_refused(in_data(&"1".repeat(2048)), "not numeric");
    check_refused(in_data(&block("2\n0\n3\n1\n3\n")), "out of order");
    let records = [("GNU.sparse.map", b"0,0".as_slice()), ("GNU.sparse.offset", b"0")];
    check_refused(Builder::default().pax(&records).file("a", ""), "out of order");
    check_refused(Builder::default().pax(&[("GNU.sparse.map", b"0,0")]).symlink("a", "b"), "not a regular file");
    check_refused(Builder::default().pax(&[("GNU.sparse.numbytes", b"0")]).file("a", ""), "out of order");
}

#[test]
fn hard_links_into_aufs_plnk_directory_unpack_as_files() {
    let archive = Builder::default()
        .directory(".wh..wh.plnk/", 0o700)
        .file(".wh..wh.plnk/12.34", "content")
        .file(".wh..wh.plnk/deep/er", "left out")
        .hard_link("a", ".wh..wh.plnk/12.34")
        .hard_link("b/c", "/.wh..wh.plnk/12.34");
    let unpacked = unpack_bytes(&archive.end()).ok();
    assert_eq!((unpacked.text("a"), unpacked.text("b/c")), ("content".to_owned(), "content".to_owned()));
    assert_eq!(fs::metadata(unpacked.path("a")).unwrap().nlink(), 2);
    assert_eq!(fs::read_dir(unpacked.path("")).unwrap().count(), 2);
}

#[test]
fn later_layer_entries_replace_earlier_ones_at_the_same_path() {
    let archive = Builder::default()
        .file("x/deep/file", "1")
        .file("x", "now a file")
        .symlink("y", "x")
        .directory("y/", 0o711)
        .file("y/in", "2")
        .file("z", "old")
        .hard_link("z", "x")
        .hard_link("z", "z");
    let unpacked = unpack_bytes(&archive.end()).ok();
    assert_eq!(unpacked.text("x"), "now a file");
    assert_eq!(unpacked.text("y/in"), "2");
    assert_eq!(unpacked.text("z"), "now a file");
}

#[test]
fn layer_unpack_follows_symlinks_within_the_root() {
    let archive = Builder::default()
        .directory("usr/lib/", 0o755)
        .symlink("lib", "usr/lib")
        .file("lib/a.so", "a")
        .symlink("usr/back", "../lib")
        .file("usr/back/b.so", "b")
        .hard_link("c.so", "lib/a.so");
    let unpacked = unpack_bytes(&archive.end()).ok();
    assert_eq!(unpacked.text("usr/lib/a.so"), "a");
    assert_eq!(unpacked.text("usr/lib/b.so"), "b");
    assert_eq!(unpacked.text("c.so"), "a");
}

#[test]
fn layer_entry_paths_above_the_root_are_rejected() {
    check_escape(Builder::default().file("../outside", "x"), "../outside");
    check_escape(Builder::default().file("../../etc/passwd", "x"), "../../etc/passwd");
    check_escape(Builder::default().file("a/../../outside", "x"), "a/../../outside");
    check_escape(Builder::default().file("/../outside", "x"), "/../outside");
    check_escape(Builder::default().directory("..", 0o777), "..");
    check_escape(Builder::default().file("./", "x"), "./");
    check_escape(Builder::default().symlink("a", "..").file("a/outside", "x"), "a/outside");
    check_escape(Builder::default().file(".wh...", ""), ".wh...");
    check_escape(Builder::default().file("a/.wh..", ""), "a/.wh..");
    check_escape(Builder::default().file("../.wh.outside", ""), "../.wh.outside");
    check_escape(Builder::default().pax(&[("path", b"a\0b")]).file("a", ""), "a\0b");
}

#[test]
fn layer_unpack_never_writes_through_escaping_symlinks() {
    check_escape(Builder::default().symlink("evil", "../").file("evil/outside", "x"), "evil/outside");
    check_escape(Builder::default().symlink("a", "b").symlink("b", "a").file("a/x", "x"), "a/x");
    check_escape(Builder::default().symlink("e", "/../etc").directory("e/new/", 0o777), "e/new/");
    check_escape(Builder::default().symlink("e", "..").file("e/.wh.outside", ""), "e/.wh.outside");
    // Absolute symlinks resolve from the layer's root.
    let archive = Builder::default()
        .symlink("var/run", "/run")
        .symlink("here", "/var/run/")
        .file("var/run/pid", "1")
        .directory("here/deep/", 0o711)
        .file("later/x", "2")
        .hard_link("second", "here/pid");
    let unpacked = unpack_bytes(&archive.end()).ok();
    assert_eq!((unpacked.text("run/pid"), unpacked.text("second")), ("1".to_owned(), "1".to_owned()));
    assert_eq!(fs::metadata(unpacked.path("run/deep")).unwrap().mode() & 0o7777, 0o711);
    assert_eq!(fs::read_link(unpacked.path("var/run")).unwrap(), Path::new("/run"));
    // A symlink in the last path component is replaced, not followed.
    let archive = Builder::default().symlink("evil", "../outside").file("evil", "inside");
    assert_eq!(unpack_bytes(&archive.end()).ok().text("evil"), "inside");
    let archive = Builder::default().symlink("evil", "../").directory("evil/", 0o777);
    assert!(fs::symlink_metadata(unpack_bytes(&archive.end()).ok().path("evil")).unwrap().is_dir());
}

#[test]
fn layer_hard_links_outside_the_root_are_rejected() {
    check_escape(Builder::default().hard_link("x", "../outside"), "x");
    check_escape(Builder::default().hard_link("x", "/etc/passwd"), "x");
    check_escape(Builder::default().symlink("e", "/etc").hard_link("x", "e/passwd"), "x");
    check_escape(Builder::default().symlink("e", "..").hard_link("x", "e/outside"), "x");
    check_refused(Builder::default().directory("d/", 0o755).hard_link("x", "d"), "is a directory");
    // A hard link to a symlink is another symlink, and gives no access to its target.
    let archive = Builder::default().symlink("s", "../outside").hard_link("h", "s").file("h", "inside");
    assert_eq!(unpack_bytes(&archive.end()).ok().text("h"), "inside");
}

#[test]
fn layer_entries_that_exceed_limits_are_rejected() {
    let deep = "d/".repeat(2000);
    check_escape(
        Builder::default().gnu_long(EntryType::GNULongName, &deep).file("x", ""),
        &format!("{}…", &deep[..200]),
    );
    let long = "d/".repeat(3000);
    check_escape(
        Builder::default().gnu_long(EntryType::GNULongName, &long).file("x", ""),
        &format!("{}…", &long[..200]),
    );
    check_refused(
        Builder::default().gnu_long(EntryType::GNULongName, &"n".repeat(300)).file("x", ""),
        "cannot create entry",
    );
    let many = (0..=10_000).fold(Builder::default(), |builder, _| builder.directory("d", 0o755));
    check_refused(many, "it has more than 10000 entries");
    let huge = Builder::header(EntryType::XHeader, "pax", 10 << 30);
    check_refused(Builder::default().raw(huge, b""), "exceeds a limit: an extension header");
    let mut sparse = Builder::header(EntryType::GNUSparse, "sparse", 0);
    sparse.as_gnu_mut().unwrap().set_real_size(1 << 60);
    check_refused(Builder::default().raw(sparse, b""), "exceeds a limit");
    let mut owner = Builder::header(EntryType::Regular, "owned", 0);
    owner.set_uid(u64::from(u32::MAX));
    check_refused(Builder::default().raw(owner, b""), "is out of range");
    check_refused(Builder::default().pax(&[("gid", b"4294967296")]).file("x", ""), "is out of range");
}

#[test]
fn ambiguous_tar_extension_headers_are_rejected() {
    let name = |text| Builder::default().gnu_long(EntryType::GNULongName, text);
    check_refused(name("a").gnu_long(EntryType::GNULongName, "b").file("c", ""), "two extension headers");
    check_refused(name("a").pax(&[("path", b"b")]).file("c", ""), "two names");
    check_refused(name("a"), "ends after an extension header");
    check_refused(Builder::default().pax(&[("size", b"1x")]).file("a", ""), "malformed");
    check_refused(Builder::default().pax(&[("GNU.sparse.major", b"1")]).file("a", ""), "version of a sparse file");
    check_refused(Builder::default().raw(Builder::header(EntryType::new(b'V'), "v", 0), b""), "type 'V' is unknown");
    // The PAX size takes precedence: the bytes that it covers are data, even if they look like an entry.
    let inner = Builder::default().file("smuggled", "x").0;
    let size = inner.len().to_string();
    let outer =
        Builder::default().pax(&[("size", size.as_bytes())]).raw(Builder::header(EntryType::Regular, "o", 0), &inner);
    let unpacked = unpack_bytes(&outer.file("last", "y").end()).ok();
    assert!(!unpacked.path("smuggled").exists());
    assert_eq!(fs::metadata(unpacked.path("o")).unwrap().len(), inner.len() as u64);
    assert_eq!(unpacked.text("last"), "y");
}

#[test]
fn truncated_or_corrupt_layer_archives_are_rejected() {
    let archive = Builder::default().file("a", &"x".repeat(2000)).end();
    for length in [1, 511, 513, 1500] {
        let error = unpack_bytes(&archive[..length]).result.unwrap_err();
        assert!(matches!(error, UnpackError::Malformed { .. }), "{error}");
    }
    let mut altered = archive.clone();
    altered[0] = b'b';
    assert!(matches!(unpack_bytes(&altered).result, Err(UnpackError::Malformed { .. })));
    let mut followed = archive.clone();
    followed.extend_from_slice(&[0; 4096]);
    unpack_bytes(&followed).ok();
    unpack_bytes(&[]).ok();
}

/// Runs the decompressing thread and the writing one as a pull does.
fn decode_all(compressed: &[u8]) -> (Result<Decoded, UnpackError>, Vec<u8>) {
    let (sender, mut reader) = chunk_channel();
    std::thread::scope(|scope| {
        let decoding = scope.spawn(move || {
            let result = decompress_into_channel(compressed, &sender, false);
            drop(sender);
            result
        });
        let mut bytes = Vec::new();
        let _ = std::io::Read::read_to_end(&mut reader, &mut bytes);
        (decoding.join().unwrap(), bytes)
    })
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn layer_compression_is_detected_from_content() {
    let plain: Vec<u8> = (0..3_000_000_u32).flat_map(|n| (n / 7).to_le_bytes()).collect();
    let digest = Digest::of(&plain);
    let mut two_members = gzip(&plain[..1000]);
    two_members.extend(gzip(&plain[1000..]));
    let zstd = zstd::stream::encode_all(plain.as_slice(), 1).unwrap();
    let complete = Decoded::Complete(digest);
    let all = [(&plain, &Decoded::Plain), (&gzip(&plain), &complete), (&two_members, &complete), (&zstd, &complete)];
    for (stream, expected) in all {
        let (result, bytes) = decode_all(stream);
        assert_eq!(result.unwrap(), *expected);
        assert!(bytes == plain);
    }
    assert!(matches!(decode_all(b"BZh91AY").0, Err(UnpackError::Compression { method: "bzip2" })));
    assert!(matches!(decode_all(b"\xfd7zXZ\0x").0, Err(UnpackError::Compression { method: "xz" })));
    let full_gzip = gzip(&plain);
    assert!(matches!(decode_all(&full_gzip[..full_gzip.len() / 2]).0, Err(UnpackError::Decompress(_))));
    assert_eq!(decode_all(b"BZhelp.txt").0.unwrap(), Decoded::Plain);
    assert_eq!(decode_all(b"").0.unwrap(), Decoded::Plain);
}

#[test]
fn layer_decompression_stops_when_the_reader_is_dropped() {
    let bomb = gzip(&vec![0; 64 << 20]);
    let (sender, reader) = chunk_channel();
    drop(reader);
    assert_eq!(decompress_into_channel(bomb.as_slice(), &sender, false).unwrap(), Decoded::Abandoned);
}

/// Generates one entry of a random archive.
fn any_entry() -> impl Strategy<Value = (u8, String, String)> {
    let step =
        prop_oneof!["[ab]", Just("..".to_owned()), Just(".".to_owned()), Just(".wh.a".to_owned()), Just(String::new())];
    let path = prop::collection::vec(step, 1..4).prop_map(|steps| steps.join("/"));
    let target = prop_oneof![path.clone(), path.clone().prop_map(|path| format!("/{path}"))];
    (0_u8..5, path, target)
}

proptest! {
    #[test]
    fn no_archive_writes_outside_the_layer_root(entries in prop::collection::vec(any_entry(), 1..12)) {
        let mut builder = Builder::default();
        for (kind, path, target) in entries {
            builder = match kind {
                0 => builder.file(&path, "written"),
                1 => builder.directory(&path, 0o755),
                2 => builder.symlink(&path, &target),
                3 => builder.hard_link(&path, &target),
                _ => builder.raw(Builder::header(EntryType::Fifo, &path, 0), b""),
            };
        }
        // Whether or not the archive is accepted, the helper asserts that nothing outside the root changed.
        unpack_bytes(&builder.end());
    }

    #[test]
    fn no_bytes_make_layer_unpacking_panic(mut bytes in prop::collection::vec(any::<u8>(), 0..2048), valid in any::<bool>()) {
        if valid && bytes.len() >= 512 {
            let sum: u32 = bytes[..148].iter().chain(&bytes[156..512]).map(|b| u32::from(*b)).sum::<u32>() + 256;
            bytes[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
        }
        unpack_bytes(&bytes);
    }
}

#[test]
fn a_layer_may_end_without_padding() {
    let archive = Builder::default().file("a", "text").end();
    for length in [516, 600, 1024] {
        assert_eq!(unpack_bytes(&archive[..length]).ok().text("a"), "text");
    }
    assert!(matches!(unpack_bytes(&archive[..515]).result, Err(UnpackError::Malformed { .. })));
}

#[test]
fn pre_posix_tar_entry_with_trailing_slash_unpacks_as_directory() {
    let mut header = Builder::header(EntryType::Regular, "old/", 0);
    header.as_old_mut().linkflag = [0];
    assert!(unpack_bytes(&Builder::default().raw(header, b"").end()).ok().path("old").is_dir());
}

#[test]
fn layer_unpack_clamps_mtime_to_file_system_range() {
    assert_eq!(write::time_changes((99_999_999_999_999_999, 0)).mtime, Some((1 << 40, 0)));
}
