//! Reads an OCI layout directory as if it were an archive of its files.

use std::fs::{self, File};
use std::io::{self, Cursor, Read};
use std::path::{Path, PathBuf};

use tar::EntryType;

use super::{BLOBS, INDEX};
use crate::save::{tar_header, tar_padding};

/// Reads the files of an OCI layout directory sequentially.
pub struct LayoutDirectory {
    files: std::vec::IntoIter<(String, PathBuf)>,
    current: Box<dyn Read>,
}

impl LayoutDirectory {
    /// Lists the files of the layout in a directory.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn open(root: &Path) -> io::Result<LayoutDirectory> {
        let mut files = vec![(INDEX.to_owned(), root.join(INDEX))];
        for algorithm in ["sha256", "sha512"] {
            let directory = root.join(BLOBS).join(algorithm);
            if !directory.exists() {
                continue;
            }
            for entry in fs::read_dir(directory)? {
                let path = entry?.path();
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                files.push((format!("{BLOBS}{algorithm}/{name}"), path.clone()));
            }
        }
        // Skip anything that is not a regular file.
        files.retain(|(_, path)| path.is_file());
        Ok(LayoutDirectory { files: files.into_iter(), current: Box::new(io::empty()) })
    }
}

impl Read for LayoutDirectory {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = self.current.read(buffer)?;
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }
            let Some((name, path)) = self.files.next() else { return Ok(0) };
            let file = File::open(path)?;
            let size = file.metadata()?.len();
            let header = tar_header(&name, EntryType::Regular, 0o644, size)?;
            let padding = io::repeat(0).take(tar_padding(size));
            self.current = Box::new(Cursor::new(header).chain(file.take(size)).chain(padding));
        }
    }
}
