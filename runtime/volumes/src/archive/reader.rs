//! Parses the members of V7, ustar, GNU and PAX archives, including all four of GNU tar's sparse formats.
//!
//! The layer reader of `skep-image` follows Go's `archive/tar` instead: it ignores global headers and ACLs, and accepts an
//! archive without an end marker. For a volume, each of those would lose data silently.

use std::io::{self, Read};
use std::ops::Range;

use serde_bytes::ByteBuf;
use tar::{GnuExtSparseHeader, GnuSparseHeader, Header};

use super::acl::parse_acl;
use super::pax::{Records, invalid_number, parse_decimal, parse_time, xattr_name};
use super::{BLOCK_BYTES, EXTENTS_MAX, padding};
use crate::error::invalid_data;
use crate::tree::attributes::{Attributes, nanoseconds};
use crate::tree::content::is_zero;
use crate::tree::inode::Special;
use crate::tree::path::TreePath;
use crate::tree::walk::Structure;

/// The limit for the extended headers of one member.
const EXTENDED_BYTES_MAX: u64 = 16 << 20;
/// The limit for all global headers, which are copied for each member.
const GLOBAL_BYTES_MAX: u64 = 64 << 10;
const CHECKSUM_FIELD: Range<usize> = 148..156;

pub(super) enum Member {
    Structure(Structure),
    /// The data of the extents follows.
    File {
        attributes: Attributes,
        size: u64,
        extents: Vec<Range<u64>>,
    },
}

/// Reads an uncompressed archive. A truncated one gives `UnexpectedEof`.
pub(super) struct ArchiveReader<R> {
    input: R,
    global: Records,
    global_budget: u64,
    /// What is left of the current member's data, and the padding after it.
    unread: u64,
    padding: usize,
}

impl<R: Read> ArchiveReader<R> {
    pub(super) fn new(input: R) -> Self {
        Self { input, global: Records::default(), global_budget: GLOBAL_BYTES_MAX, unread: 0, padding: 0 }
    }

    pub(super) fn next_member(&mut self) -> io::Result<Option<(TreePath, Member)>> {
        let (mut records, mut budget) = (self.global.clone(), EXTENDED_BYTES_MAX);
        while let Some(header) = self.read_header()? {
            self.start_data(parse_number(&header.as_old().size)?);
            match header.as_old().linkflag[0] {
                b'x' | b'X' => records.decode(&self.read_extended(&mut budget)?)?,
                b'g' => {
                    let mut budget = self.global_budget;
                    let bytes = self.read_extended(&mut budget)?;
                    self.global_budget = budget;
                    self.global.decode(&bytes)?;
                    records.decode(&bytes)?;
                }
                b'L' => records.push("path", until_nul(&self.read_extended(&mut budget)?)),
                b'K' => records.push("linkpath", until_nul(&self.read_extended(&mut budget)?)),
                // The archive's label.
                b'V' => {}
                _ => {
                    let short_name = header.path_bytes();
                    let name = records.get("GNU.sparse.name").or(records.get("path")).unwrap_or(&short_name);
                    let parsed =
                        TreePath::parse(name).and_then(|path| Ok((path, self.parse_member(name, &header, &records)?)));
                    let shown = name[..name.len().min(1000)].escape_ascii();
                    return parsed
                        .map(Some)
                        .map_err(|error| io::Error::new(error.kind(), format!("member \"{shown}\": {error}")));
                }
            }
        }
        Ok(None)
    }

    pub(super) fn read_data(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        self.unread = self.unread.checked_sub(buffer.len() as u64).ok_or_else(invalid_map)?;
        self.input.read_exact(buffer)
    }

    fn start_data(&mut self, size: u64) {
        (self.unread, self.padding) = (size, padding(size));
    }

    fn read_header(&mut self) -> io::Result<Option<Header>> {
        io::copy(&mut self.input.by_ref().take(self.unread.saturating_add(self.padding as u64)), &mut io::sink())?;
        let mut header = Header::new_old();
        self.input.read_exact(header.as_mut_bytes())?;
        if is_zero(header.as_bytes()) {
            return self.read_end().map(|()| None);
        }
        let bytes = header.as_bytes().iter().enumerate();
        let sum: u32 = bytes.map(|(at, byte)| u32::from(if CHECKSUM_FIELD.contains(&at) { b' ' } else { *byte })).sum();
        if header.cksum().ok() != Some(sum) {
            return Err(invalid_data("a header has a wrong checksum, so it is damaged or not a tar archive"));
        }
        Ok(Some(header))
    }

    /// Reads the second block of the end marker and all that follows, which makes a decompressor verify its checksum.
    fn read_end(&mut self) -> io::Result<()> {
        let mut rest = vec![0; BLOCK_BYTES];
        self.input.read_exact(&mut rest)?;
        while !rest.is_empty() {
            if !is_zero(&rest) {
                return Err(invalid_data(
                    "data follows its end marker, so it is damaged or several archives were concatenated",
                ));
            }
            rest.clear();
            self.input.by_ref().take(64 << 10).read_to_end(&mut rest)?;
        }
        Ok(())
    }

    fn read_extended(&mut self, budget: &mut u64) -> io::Result<Vec<u8>> {
        let cost = self.unread.max(BLOCK_BYTES as u64);
        *budget = budget.checked_sub(cost).ok_or_else(|| invalid_data("an extended header is too large"))?;
        let mut bytes = vec![0; self.unread as usize];
        self.read_data(&mut bytes)?;
        Ok(bytes)
    }

    fn parse_member(&mut self, name: &[u8], header: &Header, records: &Records) -> io::Result<Member> {
        let kind = header.as_old().linkflag[0];
        if (b'1'..=b'6').contains(&kind) {
            self.start_data(0);
        } else if let Some(size) = records.get("size") {
            self.start_data(parse_decimal(size)?);
        }
        let attributes = parse_attributes(header, records)?;
        let link = records.get("linkpath").unwrap_or(until_nul(&header.as_old().linkname));
        let device = || match (header.device_major(), header.device_minor()) {
            (Ok(Some(major)), Ok(Some(minor))) => Ok(rustix::fs::makedev(major, minor)),
            _ => Err(invalid_number()),
        };
        Ok(Member::Structure(match kind {
            0 | b'0' if name.ends_with(b"/") => Structure::Directory(attributes),
            0 | b'0' | b'7' | b'S' => {
                let (size, map) = self.read_map(header, records)?;
                return Ok(Member::File {
                    attributes,
                    size,
                    extents: check_map(&map, size, self.unread).ok_or_else(invalid_map)?,
                });
            }
            b'1' => Structure::HardLink(TreePath::parse(link)?),
            b'2' => Structure::Special(Special::Symlink(ByteBuf::from(link)), attributes),
            b'3' => Structure::Special(Special::CharacterDevice(device()?), attributes),
            b'4' => Structure::Special(Special::BlockDevice(device()?), attributes),
            b'5' | b'D' => Structure::Directory(attributes),
            b'6' => Structure::Special(Special::Fifo, attributes),
            _ => return Err(invalid_data(format!("the member type '{}' is not supported", kind.escape_ascii()))),
        }))
    }

    /// The file's size, and the offset and length of each extent in turn.
    fn read_map(&mut self, header: &Header, records: &Records) -> io::Result<(u64, Vec<u64>)> {
        if header.entry_type().is_gnu_sparse() {
            return self.read_old_gnu_map(header.as_gnu().ok_or_else(invalid_map)?);
        }
        let Some(size) = records.get("GNU.sparse.realsize").or(records.get("GNU.sparse.size")) else {
            return Ok((self.unread, vec![0, self.unread]));
        };
        let map = match (records.get("GNU.sparse.major"), records.get("GNU.sparse.map")) {
            (Some(b"1"), _) => self.read_inline_map(),
            (None | Some(b"0"), Some(map)) => map.split(|byte| *byte == b',').map(parse_decimal).collect(),
            (None | Some(b"0"), None) => {
                let numbers =
                    records.0.iter().filter(|(key, _)| key == b"GNU.sparse.offset" || key == b"GNU.sparse.numbytes");
                numbers.map(|(_, value)| parse_decimal(value)).collect()
            }
            _ => Err(invalid_map()),
        };
        Ok((parse_decimal(size)?, map?))
    }

    fn read_old_gnu_map(&mut self, header: &tar::GnuHeader) -> io::Result<(u64, Vec<u64>)> {
        let parse = |entries: &[GnuSparseHeader]| -> io::Result<Vec<u64>> {
            let used = entries.iter().filter(|entry| !entry.is_empty());
            used.flat_map(|entry| [parse_number(&entry.offset), parse_number(&entry.numbytes)]).collect()
        };
        let (mut map, mut has_more) = (parse(&header.sparse)?, header.is_extended());
        while has_more {
            if map.len() > 2 * EXTENTS_MAX {
                return Err(invalid_map());
            }
            let mut block = GnuExtSparseHeader::new();
            self.input.read_exact(block.as_mut_bytes())?;
            map.extend(parse(&block.sparse)?);
            has_more = block.is_extended();
        }
        Ok((parse_number(&header.realsize)?, map))
    }

    fn read_inline_map(&mut self) -> io::Result<Vec<u64>> {
        let (before, count) = (self.unread, self.read_decimal_line()?);
        if count > EXTENTS_MAX as u64 {
            return Err(invalid_map());
        }
        let map = (0..2 * count).map(|_| self.read_decimal_line()).collect::<io::Result<_>>()?;
        self.read_data(&mut [0; BLOCK_BYTES][..padding(before - self.unread)])?;
        Ok(map)
    }

    fn read_decimal_line(&mut self) -> io::Result<u64> {
        let mut line = [0; 21];
        for at in 0..line.len() {
            self.read_data(&mut line[at..=at])?;
            if line[at] == b'\n' {
                return parse_decimal(&line[..at]);
            }
        }
        Err(invalid_map())
    }
}

/// The extents must ascend, lie within the file, and add up to the stored bytes.
fn check_map(map: &[u64], size: u64, mut stored: u64) -> Option<Vec<Range<u64>>> {
    let (pairs, []) = map.as_chunks() else { return None };
    let (mut extents, mut end) = (Vec::new(), 0);
    for &[offset, length] in pairs {
        end = offset.checked_add(length).filter(|_| offset >= end)?;
        stored = stored.checked_sub(length)?;
        extents.push(offset..end);
    }
    (stored == 0 && end <= size && i64::try_from(size).is_ok()).then_some(extents)
}

fn invalid_map() -> io::Error {
    invalid_data("its size or sparse map is invalid")
}

fn parse_attributes(header: &Header, records: &Records) -> io::Result<Attributes> {
    let header = header.as_old();
    let id = |key, field: &[u8]| match records.get(key) {
        Some(text) => u32::try_from(parse_decimal(text)?).map_err(|_| invalid_number()),
        None => parse_number(field),
    };
    let xattrs = records.0.iter().filter_map(|(key, value)| Some((xattr_name(key)?.into(), value.clone().into())));
    let mut attributes = Attributes {
        uid: id("uid", &header.uid)?,
        gid: id("gid", &header.gid)?,
        mode: parse_number::<u32>(&header.mode)? & 0o7777,
        mtime: records.get("mtime").map_or_else(|| Ok(nanoseconds(parse_number(&header.mtime)?, 0)), parse_time)?,
        xattrs: xattrs.collect(),
    };
    for (key, name) in
        [("SCHILY.acl.access", "system.posix_acl_access"), ("SCHILY.acl.default", "system.posix_acl_default")]
    {
        if let Some(text) = records.get(key).filter(|_| !attributes.xattrs.contains_key(&ByteBuf::from(name))) {
            attributes.xattrs.insert(ByteBuf::from(name), parse_acl(text)?.into());
        }
    }
    Ok(attributes)
}

/// Parses a header field: octal, or signed base 256 if the top bit is set.
fn parse_number<T: TryFrom<i128>>(field: &[u8]) -> io::Result<T> {
    let value = match field {
        [first @ 0x80..=0xff, rest @ ..] => {
            let top = i128::from((first << 1).cast_signed() >> 1);
            Some(rest.iter().fold(top, |value, byte| value << 8 | i128::from(*byte)))
        }
        _ => until_nul(field)
            .trim_ascii()
            .iter()
            .try_fold(0, |value, digit| Some(value * 8 + i128::from(char::from(*digit).to_digit(8)?))),
    };
    value.and_then(|value| value.try_into().ok()).ok_or_else(invalid_number)
}

fn until_nul(bytes: &[u8]) -> &[u8] {
    bytes.split(|byte| *byte == 0).next().unwrap_or_default()
}
