//! Converts file types and attributes to and from the nodes of restic's trees.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use jiff::Timestamp;
use rustic_core::repofile::{Metadata, Node, NodeType};
use serde_bytes::ByteBuf;

use crate::error::invalid_data;
use crate::tree::attributes::{Attributes, NANOSECONDS_PER_SECOND};
use crate::tree::inode::{Inode, Special};

// restic stores modes as Go's `fs.FileMode`.
const GO_DIRECTORY: u32 = 1 << 31;
const GO_SYMLINK: u32 = 1 << 27;
const GO_DEVICE: u32 = 1 << 26;
const GO_FIFO: u32 = 1 << 25;
const GO_SOCKET: u32 = 1 << 24;
const GO_CHARACTER_DEVICE: u32 = GO_DEVICE | 1 << 21;
/// The setuid, setgid and sticky bits, in Unix and in Go.
const MODE_BITS: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];

fn translate_mode(mode: u32, mode_bit_pairs: [(u32, u32); 3]) -> u32 {
    mode_bit_pairs
        .iter()
        .filter(|(source_bit, _)| mode & source_bit != 0)
        .fold(mode & 0o777, |mode, (_, target_bit)| mode | target_bit)
}

pub(super) fn timestamp(nanoseconds: i128) -> io::Result<Timestamp> {
    let file_timestamp =
        Timestamp::new((nanoseconds / NANOSECONDS_PER_SECOND) as i64, (nanoseconds % NANOSECONDS_PER_SECOND) as i32)
            .ok();
    let file_timestamp =
        file_timestamp.filter(|file_timestamp| jiff::tz::Offset::UTC.to_datetime(*file_timestamp).year() > 0);
    file_timestamp
        .ok_or_else(|| invalid_data("restic cannot store a time outside the years 1 to 9999; correct it with `touch`"))
}

/// A restic tree node for an ancestor of the directory that is backed up.
pub(super) fn ancestor_node(name: &OsStr) -> Node {
    Node::new_node(name, NodeType::Dir, Metadata { mode: Some(0o755), ..Metadata::default() })
}

/// Builds the restic tree entry (`Node`) for a file from its type and attributes. The content, ctime and inode number are left unset.
pub(super) fn to_node(name: &OsStr, inode: &Inode) -> io::Result<Node> {
    let (node_type, type_bits) = match inode.special()? {
        None if inode.status.is_dir() => (NodeType::Dir, GO_DIRECTORY),
        None => (NodeType::File, 0),
        Some(Special::Symlink(target)) => (NodeType::from_link(Path::new(OsStr::from_bytes(&target))), GO_SYMLINK),
        Some(Special::CharacterDevice(device)) => (NodeType::Chardev { device }, GO_CHARACTER_DEVICE),
        Some(Special::BlockDevice(device)) => (NodeType::Dev { device }, GO_DEVICE),
        Some(Special::Fifo) => (NodeType::Fifo, GO_FIFO),
        Some(Special::Socket) => (NodeType::Socket, GO_SOCKET),
    };
    let attributes = Attributes::read(inode)?;
    let mtime = Some(timestamp(attributes.mtime)?);
    let mut metadata = Metadata {
        mode: Some(type_bits | translate_mode(attributes.mode, MODE_BITS)),
        mtime,
        atime: mtime,
        uid: Some(attributes.uid),
        gid: Some(attributes.gid),
        size: if inode.status.is_file() { inode.status.len() } else { 0 },
        links: if inode.status.is_dir() { 0 } else { inode.status.nlink() },
        ..Metadata::default()
    };
    for (index, (name, value)) in attributes.xattrs.into_iter().enumerate() {
        let name = str::from_utf8(&name).map_err(|_| {
            invalid_data(format!(
                "restic cannot store the extended attribute {}, whose name is not UTF-8; remove it",
                name.escape_ascii()
            ))
        })?;
        // rustic does not export its extended attribute type, so a value can only be built by deserializing it.
        metadata.extended_attributes.push(serde_json::from_value(serde_json::json!({"name": name, "value": null}))?);
        metadata.extended_attributes[index].value = Some(value.into_vec());
    }
    Ok(Node::new_node(name, node_type, metadata))
}

pub(super) fn to_attributes(metadata: &Metadata) -> Attributes {
    let xattrs = metadata.extended_attributes.iter();
    Attributes {
        uid: metadata.uid.unwrap_or(0),
        gid: metadata.gid.unwrap_or(0),
        mode: translate_mode(metadata.mode.unwrap_or(0), MODE_BITS.map(|(unix, go)| (go, unix))),
        mtime: metadata.mtime.map_or(0, Timestamp::as_nanosecond),
        xattrs: xattrs
            .map(|xattr| (ByteBuf::from(xattr.name.as_str()), xattr.value.clone().unwrap_or_default().into()))
            .collect(),
    }
}

/// Converts a restic node type to a special file type. Returns `None` for a regular file or a directory.
pub(super) fn to_special(kind: &NodeType) -> Option<Special> {
    match kind {
        NodeType::File | NodeType::Dir => None,
        NodeType::Symlink { .. } => Some(Special::Symlink(ByteBuf::from(kind.to_link().as_os_str().as_bytes()))),
        NodeType::Chardev { device } => Some(Special::CharacterDevice(*device)),
        NodeType::Dev { device } => Some(Special::BlockDevice(*device)),
        NodeType::Fifo => Some(Special::Fifo),
        NodeType::Socket => Some(Special::Socket),
    }
}
