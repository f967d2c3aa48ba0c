//! Export and import, against each other and against GNU tar.

use std::fs;
use std::path::Path;
use std::process::Command;

use proptest::prelude::*;
use tar::{EntryType, Header};

use super::fixture::{Fixture, assert_fails, noise};
use crate::{export_tree, import_tree};

fn export(fixture: &Fixture) -> Vec<u8> {
    let mut archive = Vec::new();
    export_tree(&fixture.source, &mut archive).unwrap();
    archive
}

fn gnu_tar(directory: &Path, arguments: &str) -> Vec<u8> {
    let output = Command::new("tar").current_dir(directory).args(arguments.split(' ')).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

#[test]
fn volume_export_is_readable_by_import_and_gnu_tar() {
    let fixture = Fixture::with_every_file_type();
    let archive = export(&fixture);
    fixture.set_default_acl_on_target();
    import_tree(&zstd::encode_all(&archive[..], 1).unwrap()[..], &fixture.target).unwrap();
    fixture.assert_copied();
    assert_fails(import_tree(&archive[..], &fixture.target), "not empty");
    fixture.clear_target();
    fs::write(fixture.state.join("tar"), archive).unwrap();
    gnu_tar(&fixture.target, "--xattrs --xattrs-include=* -xf ../state/tar");
    fixture.assert_copied();
}

#[test]
fn volume_import_reads_gnu_tar_formats() {
    let fixture = Fixture::with_every_file_type();
    for options in ["0.0 -z", "0.1 --acls --xattrs-exclude=system.*", "1.0"] {
        let archive =
            gnu_tar(&fixture.source, &format!("--xattrs --xattrs-include=* -S --sparse-version={options} -cf - ."));
        import_tree(&archive[..], &fixture.target).unwrap();
        fixture.assert_copied();
        fixture.clear_target();
    }
    // These lose some metadata, so GNU tar's own extraction is the reference.
    for options in ["--format=gnu", "--acls"] {
        let (archive, extracted) = (gnu_tar(&fixture.source, &format!("{options} -Scf - .")), Fixture::new());
        fs::write(extracted.state.join("tar"), &archive).unwrap();
        gnu_tar(&extracted.source, "--acls -xf ../state/tar");
        import_tree(&archive[..], &extracted.target).unwrap();
        extracted.assert_copied();
    }
}

#[test]
fn volume_import_rejects_truncated_archives() {
    let fixture = Fixture::new();
    fixture.write("file", 8192, &noise(1, 1000));
    let mut plain = export(&fixture);
    assert_eq!(plain.len() % 10_240, 0, "the last record is padded");
    // The padding after the end marker, which is two blocks of zeros, is optional.
    let data_length = plain.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    plain.truncate(data_length.next_multiple_of(512) + 1024);
    for archive in [zstd::encode_all(&plain[..], 1).unwrap(), gnu_tar(&fixture.source, "-czf - ."), plain] {
        for length in (0..archive.len()).step_by(128).chain([archive.len() - 1]) {
            assert_fails(import_tree(&archive[..length], &fixture.target), "truncated");
            fixture.clear_target();
        }
    }
}

#[test]
fn volume_export_reports_full_disk() {
    assert_fails(export_tree(&Fixture::new().source, fs::File::create("/dev/full").unwrap()), "the disk is full");
}

fn names() -> impl Strategy<Value = &'static str> {
    prop::sample::select(
        &[
            "a",
            "b",
            "a/b",
            "a/outside/b",
            "a/secret",
            ".",
            "..",
            "../outside",
            "../outside/b",
            "../source",
            "../source/secret",
        ][..],
    )
}

proptest! {
    #[test]
    fn hostile_volume_import_stays_within_target(members in prop::collection::vec((prop::sample::select(&b"012256xLS"[..]), names(), names()), 1..6)) {
        let (fixture, mut archive) = (Fixture::new_in("/dev/shm"), Vec::new());
        fixture.write("secret", 0, b"secret");
        for (kind, name, link) in members {
            let mut header = Header::new_gnu();
            header.set_entry_type(EntryType::new(kind));
            header.set_uid(7);
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.as_old_mut().linkname[..link.len()].copy_from_slice(link.as_bytes());
            header.set_cksum();
            archive.extend(header.as_bytes());
        }
        archive.extend([0; 1024]);
        let _ = import_tree(&archive[..], &fixture.target);
        fixture.assert_outside_untouched();
        let secret = rustix::fs::stat(fixture.source.join("secret")).unwrap();
        prop_assert_eq!((secret.st_nlink, secret.st_uid, secret.st_size), (1, 0, 6));
    }
}
