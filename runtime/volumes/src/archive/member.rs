//! Converts the entries of an archive to validated paths and attributes of a tree.

use std::collections::BTreeMap;
use std::io::{self, BufRead};

use serde_bytes::ByteBuf;
use skep_common::archive::{Archive, ArchiveError, Entry, Kind};

use super::acl::parse_acl;
use super::pax::unescape_xattr_name;
use crate::error::invalid_data;
use crate::tree::attributes::{Attributes, nanoseconds};
use crate::tree::inode::Special;
use crate::tree::path::TreePath;
use crate::tree::walk::Structure;

pub(super) enum Member {
    Structure(Structure),
    /// The data of the extents, each an offset and a length, follows in the archive.
    File {
        attributes: Attributes,
        size: u64,
        extents: Vec<(u64, u64)>,
    },
}

pub(super) fn next_member(archive: &mut Archive<impl BufRead>) -> io::Result<Option<(TreePath, Member)>> {
    let Some(mut entry) = archive.next_entry().map_err(to_io_error)? else { return Ok(None) };
    let parsed_member = TreePath::parse(&entry.path).and_then(|path| Ok((path, parse_member(&mut entry)?)));
    let name = entry.path[..entry.path.len().min(1000)].escape_ascii();
    parsed_member.map(Some).map_err(|error| io::Error::new(error.kind(), format!("member \"{name}\": {error}")))
}

/// Keeps only the reason, because the caller names the archive and the member. Truncation becomes `UnexpectedEof`.
pub(super) fn to_io_error(error: ArchiveError) -> io::Error {
    match error {
        ArchiveError::Truncated(_) => io::ErrorKind::UnexpectedEof.into(),
        ArchiveError::Malformed(reason) => invalid_data(reason),
        ArchiveError::Limit(reason) | ArchiveError::Refused { reason, .. } => invalid_data(reason),
        error => error.into(),
    }
}

fn parse_member(entry: &mut Entry) -> io::Result<Member> {
    let attributes = parse_attributes(entry)?;
    let special_file = match entry.kind {
        Kind::File => {
            let extents = entry.sparse.take().unwrap_or_else(|| vec![(0, entry.size)]);
            return Ok(Member::File { attributes, size: entry.size, extents });
        }
        Kind::Directory => return Ok(Member::Structure(Structure::Directory(attributes))),
        Kind::HardLink => return Ok(Member::Structure(Structure::HardLink(TreePath::parse(&entry.link)?))),
        Kind::Symlink => Ok(Special::Symlink(ByteBuf::from(entry.link.clone()))),
        Kind::CharacterDevice => entry.device_number().map(Special::CharacterDevice),
        Kind::BlockDevice => entry.device_number().map(Special::BlockDevice),
        Kind::Fifo => Ok(Special::Fifo),
        Kind::Unknown(flag) => Err(entry.unknown_type_error(flag)),
    };
    Ok(Member::Structure(Structure::Special(special_file.map_err(to_io_error)?, attributes)))
}

fn parse_attributes(entry: &Entry) -> io::Result<Attributes> {
    let (uid, gid) = entry.owner().map_err(to_io_error)?;
    let mut xattrs: BTreeMap<ByteBuf, ByteBuf> =
        entry.xattrs.iter().map(|(name, value)| (unescape_xattr_name(name).into(), value.clone().into())).collect();
    for (text, name) in
        [(&entry.access_acl, "system.posix_acl_access"), (&entry.default_acl, "system.posix_acl_default")]
    {
        if let Some(text) = text.as_ref().filter(|_| !xattrs.contains_key(&ByteBuf::from(name))) {
            xattrs.insert(ByteBuf::from(name), parse_acl(text)?.into());
        }
    }
    Ok(Attributes { uid, gid, mode: entry.mode, mtime: nanoseconds(entry.mtime.0, entry.mtime.1.into()), xattrs })
}
