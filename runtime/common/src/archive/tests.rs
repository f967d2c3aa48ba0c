//! Tests of the reader under each set of options. The tests of the three extractors cover the formats.
#![allow(clippy::unwrap_used)]

use proptest::prelude::*;
use skep_test_support::tar_builder::Builder;
use tar::EntryType;

use super::*;

const ALL_OPTIONS: [Options; 3] = [Options::IMAGE, Options::VOLUME, Options::FILES];

/// Reads all entries, and asserts that each file has the data that its metadata announces.
fn read_all(bytes: &[u8], options: Options) -> Result<Vec<Entry>, ArchiveError> {
    let mut archive = Archive::new(std::io::BufReader::with_capacity(700, bytes), options);
    let mut entries = Vec::new();
    while let Some(entry) = archive.next_entry()? {
        if entry.kind == Kind::File {
            let mut end = 0;
            for (offset, length) in entry.sparse.clone().unwrap_or_else(|| vec![(0, entry.size)]) {
                assert!(offset >= end);
                end = offset;
                archive.read_entry_data::<ArchiveError>(length, |piece| {
                    end += piece.len() as u64;
                    Ok(())
                })?;
                assert_eq!(end, offset + length);
            }
            assert!(end <= entry.size && entry.size <= options.file_bytes_max);
            assert_eq!(archive.read_data(&mut [0])?, 0);
        }
        entries.push(entry);
    }
    Ok(entries)
}

fn accepted(bytes: &[u8]) -> [bool; 3] {
    ALL_OPTIONS.map(|options| read_all(bytes, options).is_ok())
}

fn append(builder: Builder, flag: u8, data: &[u8]) -> Builder {
    builder.raw(Builder::header(EntryType::new(flag), "name", data.len() as u64), data)
}

#[test]
fn pax_negative_id_and_time_with_exponent_are_read() {
    let bytes = Builder::default().pax(&[("uid", b"-2"), ("mtime", b"1e-05")]).file("a", "").end();
    let entry = read_all(&bytes, Options::FILES).unwrap().remove(0);
    assert_eq!((entry.uid, entry.mtime), (-2, (0, 10_000)));
    assert!(entry.owner().is_err());
    assert_eq!(accepted(&Builder::default().pax(&[("mtime", b"1e999")]).file("a", "").end()), [false; 3]);
}

#[test]
fn tar_end_marker_rules_depend_on_reader_options() {
    let file = Builder::default().file("a", "x").0;
    let ending = |zeros: usize, rest: &[u8]| accepted(&[&file[..], &vec![0; zeros][..], rest].concat());
    assert_eq!(ending(0, b""), [true, false, true]);
    assert_eq!(ending(512, b""), [true, false, true]);
    assert_eq!(ending(512, &file), [false; 3]);
    assert_eq!(ending(2000, b"x"), [true, false, true]);
    assert_eq!(ending(2000, b""), [true; 3]);
}

#[test]
fn pax_global_headers_apply_only_to_volume_archives() {
    let bytes = append(Builder::default(), b'g', b"9 uid=12\n")
        .file("a", "")
        .pax(&[("uid", b"")])
        .file("b", "")
        .file("c", "")
        .end();
    let uids = |options| read_all(&bytes, options).unwrap().iter().map(|entry| entry.uid).collect::<Vec<_>>();
    assert_eq!(ALL_OPTIONS.map(uids), [[0, 0, 0], [12, 0, 12], [0, 0, 0]]);
}

#[test]
fn gnu_tar_entry_types_v_and_d_are_recognized_only_by_volume_import() {
    let bytes = append(append(Builder::default(), b'V', b""), b'D', b"Ya\0\0").file("a", "").end();
    let kinds = |options| read_all(&bytes, options).unwrap().iter().map(|entry| entry.kind).collect::<Vec<_>>();
    assert_eq!(kinds(Options::VOLUME), [Kind::Directory, Kind::File]);
    assert_eq!(kinds(Options::FILES), [Kind::Unknown(b'V'), Kind::Unknown(b'D'), Kind::File]);
}

#[test]
fn tar_pax_and_sparse_limits_depend_on_reader_options() {
    let with_records = |records: &[(&str, &[u8])]| accepted(&Builder::default().pax(records).file("a", "").end());
    assert_eq!(with_records(&[("comment", &vec![b'x'; 1 << 20])]), [false, true, true]);
    assert_eq!(with_records(&[("comment", &vec![b'x'; 16 << 20])]), [false; 3]);
    assert_eq!(with_records(&[("GNU.sparse.size", b"1152921504606846976")]), [false, true, true]);
    assert_eq!(with_records(&[("GNU.sparse.size", b"9223372036854775808")]), [false; 3]);
    assert_eq!(with_records(&[("GNU.sparse.map", vec!["0,0"; 70_000].join(",").as_bytes())]), [false, true, true]);
    let globals = (0..129).fold(Builder::default(), |builder, _| append(builder, b'g', b""));
    assert_eq!(accepted(&globals.end()), [true, false, true]);
}

#[test]
fn tar_header_with_ambiguous_size_is_rejected() {
    for size in [*b"\x80\0\0\x01\0\0\0\0\0\0\0\0", [0xff; 12], *b"\x0000000001000"] {
        let mut header = Builder::header(EntryType::Regular, "a", 0);
        header.as_old_mut().size = size;
        assert_eq!(accepted(&Builder::default().raw(header, b"").end()), [false; 3], "{size:?}");
    }
}

/// An entry with random PAX records and random damage to its header, but a correct checksum.
fn damaged_entries() -> impl Strategy<Value = Vec<u8>> {
    let keys = "size|path|uid|mtime|GNU\\.sparse\\.(major|minor|realsize|map|offset|numbytes|numblocks)";
    let values = "|0|1|3|515|-1\\.5|0,3|0,1,2,2|9223372036854775807|18446744073709551615";
    let records = prop::collection::vec((keys, values), 0..3);
    let damage = prop::collection::vec((100..512_usize, prop::sample::select(&b"\x00\x01017 \x80\xff"[..])), 0..4);
    let map = prop::option::weighted(0.2, "[012]\n([0-3]\n){0,4}");
    (prop::sample::select(&b"00000SS1235gxLKDV"[..]), records, damage, map).prop_map(|(flag, records, damage, map)| {
        let mut records: Vec<(&str, &[u8])> =
            records.iter().map(|(key, value)| (key.as_str(), value.as_bytes())).collect();
        let mut data = "abc".to_owned();
        if let Some(map) = map {
            records.extend([("GNU.sparse.major", &b"1"[..]), ("GNU.sparse.minor", &b"0"[..])]);
            data = format!("{map:\0<512}abc");
        }
        let mut header = Builder::header(EntryType::new(flag), "a", data.len() as u64);
        let gnu = header.as_gnu_mut().unwrap();
        gnu.set_real_size(9);
        gnu.sparse[0].set_offset(2);
        gnu.sparse[0].set_length(3);
        for (at, byte) in damage {
            header.as_mut_bytes()[at] = byte;
        }
        let builder = if records.is_empty() { Builder::default() } else { Builder::default().pax(&records) };
        builder.raw(header, data.as_bytes()).0
    })
}

proptest! {
    #[test]
    fn hostile_tar_headers_give_consistent_entries_or_an_error(entries in prop::collection::vec(damaged_entries(), 1..3)) {
        let bytes = Builder(entries.concat()).end();
        let [image, _, files] = ALL_OPTIONS.map(|options| read_all(&bytes, options).ok());
        prop_assert!(image.is_none() || image == files);
    }
}
