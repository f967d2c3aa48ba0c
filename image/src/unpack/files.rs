//! Streams the files of an image archive given to `load`, which contains layers. Entry names are never used as paths to
//! write to.

use std::io::{self, BufRead, Read};

use super::error::UnpackError;
use super::write::path_components;
use skep_common::archive::{Archive, ArchiveError, Kind, Options, display_name};

/// The maximum number of entries read.
const FILES_MAX: usize = 100_000;

/// A sequential reader of an archive's files. Reads return the data of the most recently listed file.
pub(crate) struct ArchiveFiles<R> {
    archive: Archive<R>,
    listed: usize,
}

/// A regular file or link in an image archive. The archive's directories are not listed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ListedFile {
    /// The path from the archive's root, without `.` and `..`.
    pub(crate) name: String,
    /// The link target, if the archive entry is a link.
    pub(crate) target: Option<String>,
    /// The file's size in bytes.
    pub(crate) size: u64,
}

impl<R: BufRead> ArchiveFiles<R> {
    pub(crate) fn new(reader: R) -> ArchiveFiles<R> {
        ArchiveFiles { archive: Archive::new(reader, Options::IMAGE), listed: 0 }
    }

    /// Advances to the next file, skipping any unread data.
    pub(crate) fn next_file(&mut self) -> Result<Option<ListedFile>, UnpackError> {
        while let Some(entry) = self.archive.next_entry()? {
            self.listed += 1;
            if self.listed > FILES_MAX {
                return Err(UnpackError::Limit { reason: format!("it has more than {FILES_MAX} files") });
            }
            entry.owner()?;
            let entry_error =
                |reason: &str| UnpackError::Refused { entry: display_name(&entry.path), reason: reason.into() };
            let name = normalize_path(&entry.path).map_err(entry_error)?;
            let link_target = match entry.kind {
                Kind::Directory => continue,
                Kind::Unknown(flag) => return Err(entry.unknown_type_error(flag).into()),
                Kind::File if entry.sparse.is_some() => return Err(entry_error("it is sparse")),
                Kind::File => None,
                Kind::HardLink => Some(normalize_path(&entry.link).map_err(entry_error)?),
                Kind::Symlink => {
                    let directory = name.rsplit_once('/').map_or("", |(directory, _)| directory);
                    let path = [directory.as_bytes(), &entry.link].join(&b'/');
                    Some(normalize_path(&path).map_err(entry_error)?)
                }
                Kind::CharacterDevice | Kind::BlockDevice | Kind::Fifo => {
                    return Err(entry_error("it is not a regular file"));
                }
            };
            return Ok(Some(ListedFile { name, target: link_target, size: entry.size }));
        }
        Ok(None)
    }
}

impl<R: BufRead> Read for ArchiveFiles<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.archive.read_data(buffer).map_err(|error| match error {
            ArchiveError::Read(error) => error,
            error => io::Error::new(io::ErrorKind::InvalidData, UnpackError::from(error)),
        })
    }
}

/// Whether these first bytes of a file start a tar archive, compressed or not. One header is enough.
pub(crate) fn is_archive(initial_bytes: &[u8]) -> bool {
    match super::decompress(initial_bytes) {
        Ok((_, is_uncompressed)) => !is_uncompressed || Archive::new(initial_bytes, Options::IMAGE).has_valid_start(),
        Err(_) => true,
    }
}

fn normalize_path(path: &[u8]) -> Result<String, &'static str> {
    String::from_utf8(path_components(path)?.join(&b'/')).map_err(|_| "its name is not valid UTF-8")
}
