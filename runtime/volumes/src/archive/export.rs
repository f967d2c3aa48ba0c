//! Writes a tree as a PAX archive, with GNU tar's extensions for extended attributes and sparse files (format 1.0).

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use skep_common::archive::RecordWriter;
use tar::{EntryType, Header};

use super::pax::{Records, format_time, xattr_key};
use super::{BLOCK_BYTES, EXTENTS_MAX, padding};
use crate::Pass;
use crate::error::{Context, Error, Result};
use crate::tree::attributes::{Attributes, NANOSECONDS_PER_SECOND};
use crate::tree::content::{next_extent, read_up_to};
use crate::tree::inode::{Inode, Special};
use crate::tree::path::TreePath;
use crate::tree::walk::{Structure, Walk};

const BUFFER_BYTES: usize = 256 << 10;

/// Writes the content of `source` as a tar archive. Files that vanish meanwhile are left out.
///
/// # Errors
/// Fails if a file cannot be read or shrinks while it is read, or if the output cannot be written. The archive then has no end marker.
pub fn export_tree(source: &Path, output: impl Write) -> Result<()> {
    let mut output = RecordWriter::new(output);
    Exporter { output: BufWriter::with_capacity(BUFFER_BYTES, &mut output), buffer: vec![0; BUFFER_BYTES] }
        .run(source)?;
    output.finish().map_err(write_error)
}

struct Exporter<'a> {
    output: BufWriter<&'a mut dyn Write>,
    buffer: Vec<u8>,
}

impl Exporter<'_> {
    fn run(mut self, source: &Path) -> Result<()> {
        let mut tree_walker = Walk::new(source, Pass::Live)?;
        while let Some((path, inode)) = tree_walker.next_entry()? {
            if inode.status.file_type().is_socket() {
                continue;
            }
            match tree_walker.classify(&path, &inode)? {
                Some(metadata_only_entry) => self.write_headers(
                    Headers::for_structure(&path, &inode, metadata_only_entry).context("read", &path)?,
                )?,
                None => self.write_file(&path, &inode)?,
            }
        }
        self.output.write_all(&[0; 2 * BLOCK_BYTES]).and_then(|()| self.output.flush()).map_err(write_error)
    }

    fn write_file(&mut self, path: &TreePath, inode: &Inode) -> Result<()> {
        let (file, size) = (inode.open_for_reading().context("open", path)?, inode.status.len());
        let attributes = Attributes::read(inode).context("read", path)?;
        let extents = list_extents(&file, size).context("read", path)?;
        let stored_bytes: u64 = extents.iter().map(|extent| extent.end - extent.start).sum();
        let name =
            if stored_bytes < size { [b"./GNUSparseFile.0/", path.as_bytes()].concat() } else { member_name(path) };
        let mut headers = Headers::new(EntryType::Regular, &name, &attributes);
        let mut sparse_map = String::new();
        if stored_bytes < size {
            headers.records.0.retain(|(key, _)| key != b"path");
            headers.records.push("GNU.sparse.major", "1");
            headers.records.push("GNU.sparse.minor", "0");
            headers.records.push("GNU.sparse.name", member_name(path));
            headers.records.push("GNU.sparse.realsize", size.to_string());
            sparse_map = format!("{}\n", extents.len() + 1);
            // GNU tar takes the file's size from the last extent.
            sparse_map.extend(
                extents
                    .iter()
                    .chain([&(size..size)])
                    .map(|extent| format!("{}\n{}\n", extent.start, extent.end - extent.start)),
            );
        }
        headers.set_size(sparse_map.len().next_multiple_of(BLOCK_BYTES) as u64 + stored_bytes);
        self.write_headers(headers)?;
        self.write_padded(sparse_map.as_bytes())?;
        for extent in extents {
            for offset in extent.clone().step_by(BUFFER_BYTES) {
                let data = &mut self.buffer[..BUFFER_BYTES.min((extent.end - offset) as usize)];
                if read_up_to(&file, offset, data).context("read", path)? < data.len() {
                    return Err(Error::changed(path));
                }
                self.output.write_all(data).map_err(write_error)?;
            }
        }
        self.write_padding(stored_bytes)
    }

    fn write_headers(&mut self, Headers { mut header, records: pax_records }: Headers) -> Result<()> {
        let pax_records = pax_records.encode();
        if !pax_records.is_empty() {
            let mut extended_header = Headers::new(EntryType::XHeader, b"./PaxHeader", &Attributes::default());
            extended_header.set_size(pax_records.len() as u64);
            self.write_headers(extended_header)?;
            self.write_padded(&pax_records)?;
        }
        header.set_cksum();
        self.write_padded(header.as_bytes())
    }

    fn write_padded(&mut self, data: &[u8]) -> Result<()> {
        self.output.write_all(data).map_err(write_error)?;
        self.write_padding(data.len() as u64)
    }

    fn write_padding(&mut self, length: u64) -> Result<()> {
        self.output.write_all(&[0; BLOCK_BYTES][..padding(length)]).map_err(write_error)
    }
}

fn write_error(error: io::Error) -> Error {
    Error::io("write the archive", &error)
}

fn member_name(path: &TreePath) -> Vec<u8> {
    [b"./", path.as_bytes()].concat()
}

/// Lists the file's data extents. If there are too many, the last extent covers the rest of the file.
fn list_extents(file: &File, size: u64) -> io::Result<Vec<Range<u64>>> {
    let mut extents: Vec<Range<u64>> = Vec::new();
    while let Some(extent) = next_extent(file, extents.last().map_or(0, |last| last.end), size)? {
        extents.push(if extents.len() + 2 < EXTENTS_MAX { extent } else { extent.start..size });
    }
    Ok(extents)
}

/// A member's ustar header, and the PAX records for values that do not fit in the header.
struct Headers {
    header: Header,
    records: Records,
}

impl Headers {
    fn new(entry_type: EntryType, name: &[u8], attributes: &Attributes) -> Self {
        let (mut header, mut pax_records) = (Header::new_ustar(), Records::default());
        header.set_entry_type(entry_type);
        header.set_mode(attributes.mode);
        header.set_size(0);
        header.set_uid(fit_number(&mut pax_records, "uid", attributes.uid.into(), 7));
        header.set_gid(fit_number(&mut pax_records, "gid", attributes.gid.into(), 7));
        let seconds = (attributes.mtime / NANOSECONDS_PER_SECOND).clamp(0, 0o777_7777_7777);
        header.set_mtime(seconds as u64);
        if seconds * NANOSECONDS_PER_SECOND != attributes.mtime {
            pax_records.push("mtime", format_time(attributes.mtime));
        }
        fit_text(&mut pax_records, "path", name, &mut header.as_old_mut().name);
        for (name, value) in &attributes.xattrs {
            pax_records.push(xattr_key(name), value.as_slice());
        }
        Self { header, records: pax_records }
    }

    fn for_structure(path: &TreePath, inode: &Inode, structure: Structure) -> io::Result<Self> {
        let mut name = member_name(path);
        let (entry_type, attributes, link, device) = match structure {
            Structure::Directory(attributes) => {
                name.extend((path.depth() > 0).then_some(b'/'));
                (EntryType::Directory, attributes, Vec::new(), 0)
            }
            Structure::HardLink(link_target) => {
                (EntryType::Link, Attributes::read(inode)?, member_name(&link_target), 0)
            }
            Structure::Special(special_file, attributes) => match special_file {
                Special::Symlink(target) => (EntryType::Symlink, attributes, target.into_vec(), 0),
                Special::CharacterDevice(device) => (EntryType::Char, attributes, Vec::new(), device),
                Special::BlockDevice(device) => (EntryType::Block, attributes, Vec::new(), device),
                Special::Fifo => (EntryType::Fifo, attributes, Vec::new(), 0),
                Special::Socket => return Err(io::ErrorKind::Unsupported.into()),
            },
        };
        let mut headers = Self::new(entry_type, &name, &attributes);
        fit_text(&mut headers.records, "linkpath", &link, &mut headers.header.as_old_mut().linkname);
        headers.header.set_device_major(rustix::fs::major(device))?;
        headers.header.set_device_minor(rustix::fs::minor(device))?;
        Ok(headers)
    }

    fn set_size(&mut self, size: u64) {
        self.header.set_size(fit_number(&mut self.records, "size", size, 11));
    }
}

/// Adds a PAX record if `value` does not fit in `octal_digits` octal digits. The tar header then stores the value in base 256.
fn fit_number(pax_records: &mut Records, key: &str, value: u64, octal_digits: u32) -> u64 {
    if value >= 8_u64.pow(octal_digits) {
        pax_records.push(key, value.to_string());
    }
    value
}

fn fit_text(records: &mut Records, key: &str, text: &[u8], field: &mut [u8]) {
    let length = text.len().min(field.len());
    field[..length].copy_from_slice(&text[..length]);
    if length < text.len() {
        records.push(key, text);
    }
}
