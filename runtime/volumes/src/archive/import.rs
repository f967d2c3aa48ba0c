//! Extracts a tar archive into an empty directory.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;

use rustix::fs::{self, AtFlags, Mode};
use rustix::io::Errno;
use skep_common::archive::{Archive, Options};

use super::member::{Member, next_member, to_io_error};
use crate::error::{Context, Error, Result, invalid_data};
use crate::frames::Spool;
use crate::tree::attributes::Attributes;
use crate::tree::content::{set_size, write_sparse};
use crate::tree::cursor::Cursor;
use crate::tree::inode::{Inode, create_empty_root, create_file, create_special, if_present, sync_file_system};
use crate::tree::path::TreePath;
use crate::tree::walk::Structure;

const BUFFER_BYTES: usize = 256 << 10;

/// Extracts a tar archive, plain or compressed with gzip or zstd, into the empty directory `target`. It is durable on return.
///
/// # Errors
/// Fails if the archive is truncated or damaged, or has a path with `..` or through a symbolic link. The caller removes what was
/// extracted until then.
pub fn import_tree(mut input: impl Read, target: &Path) -> Result<()> {
    extract(&mut input, target)
}

fn extract(input: &mut dyn Read, target: &Path) -> Result<()> {
    let (input, _) = skep_image::decompress(input).map_err(|error| match error {
        skep_image::UnpackError::Compression { method } => {
            Error::new(format!("cannot read the archive: {method} compression is not supported; decompress it first"))
        }
        skep_image::UnpackError::Decompress(error) => read_error(error),
        other => read_error(io::Error::other(other)),
    })?;
    let mut archive = Archive::new(BufReader::new(input), Options::VOLUME);
    let mut tree_cursor = Cursor::new(create_empty_root(target)?);
    // Directory attributes are set last, because archive members may come in any order.
    let mut directory_spool = Spool::new(target).context("write to", target)?;
    let mut buffer = vec![0; BUFFER_BYTES];
    while let Some((path, member)) = next_member(&mut archive).map_err(read_error)? {
        match member {
            Member::Structure(structure) => {
                create_structure(&mut tree_cursor, &path, structure, &mut directory_spool).context("extract", &path)?
            }
            Member::File { attributes, size, extents } => {
                let file = clear_name(&mut tree_cursor, &path)
                    .and_then(|parent| create_file(parent, path.name()))
                    .context("extract", &path)?;
                for (start_offset, length) in extents {
                    let end_offset = start_offset + length;
                    for offset in (start_offset..end_offset).step_by(BUFFER_BYTES) {
                        let data = &mut buffer[..BUFFER_BYTES.min((end_offset - offset) as usize)];
                        archive.read_data(data).map_err(to_io_error).map_err(read_error)?;
                        write_sparse(&file, offset, data, 0).context("write", &path)?;
                    }
                }
                set_size(&file, size).and_then(|()| attributes.apply(&file)).context("write", &path)?;
            }
        }
    }
    let mut directory_spool = directory_spool.into_reader().context("write to", target)?;
    while let Some((path, attributes)) = directory_spool.read().context("read", target)? {
        tree_cursor
            .open(&path)
            .and_then(|inode| attributes.apply(&inode.handle))
            .context("set the attributes of", &path)?;
    }
    sync_file_system(target)
}

fn read_error(error: io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => {
            Error::new("the archive is truncated, or is not a tar archive: export or copy it again")
        }
        _ => Error::io("read the archive", &error),
    }
}

fn create_structure(
    cursor: &mut Cursor,
    path: &TreePath,
    metadata_only_entry: Structure,
    directory_spool: &mut Spool<(TreePath, Attributes)>,
) -> io::Result<()> {
    match metadata_only_entry {
        Structure::Directory(attributes) => {
            if !if_present(cursor.open(path))?.is_some_and(|inode: Inode| inode.status.is_dir()) {
                fs::mkdirat(clear_name(cursor, path)?, path.name(), Mode::RWXU)?;
            }
            directory_spool.push(&(path.clone(), attributes))
        }
        Structure::Special(special_file, attributes) => {
            attributes.apply(&create_special(clear_name(cursor, path)?, path.name(), &special_file)?.handle)
        }
        // GNU tar writes a hard link to itself for a file that is named twice.
        Structure::HardLink(link_target) if link_target == *path => cursor.open(path).map(drop),
        Structure::HardLink(link_target) => {
            let target_parent = cursor.open_parent(&link_target)?.try_clone()?;
            Ok(fs::linkat(target_parent, link_target.name(), clear_name(cursor, path)?, path.name(), AtFlags::empty())?)
        }
    }
}

/// Removes an earlier archive entry with this path, which must not be a directory, and returns the parent directory.
fn clear_name<'a>(cursor: &'a mut Cursor, path: &TreePath) -> io::Result<&'a File> {
    let parent = if_present(cursor.create_parent(path))?;
    let parent = parent.ok_or_else(|| invalid_data("its path leads through a symbolic link or a file"))?;
    match fs::unlinkat(parent, path.name(), AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => Ok(parent),
        Err(error) => Err(error.into()),
    }
}
