//! A size-bounded log that several processes append to, and its reader.
//!
//! The proxy cannot open or rename files, and a directory descriptor would lead out of its root. So it keeps `NAME` and `NAME.1`
//! open, and rotates by copying and truncating. Writers and readers lock `NAME` with flock(2).

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The number of leading bytes of the rotated file that, together with its modification time, identify a rotation.
const HEAD_BYTES: u64 = 256;

/// The writing end of a size-bounded log that several proxy processes share.
pub(super) struct LogFile {
    current: File,
    rotated: File,
    max_bytes: u64,
}

impl LogFile {
    pub(super) fn open(path: &Path, max_bytes: u64) -> io::Result<Self> {
        path.parent().map(skep_common::files::make_directory).transpose().map_err(|error| error.source)?;
        let open_for_append = |path: &Path| File::options().read(true).append(true).create(true).mode(0o600).open(path);
        Ok(Self { rotated: open_for_append(&rotated_path(path))?, current: open_for_append(path)?, max_bytes })
    }

    /// Appends all of `lines` or nothing, after a rotation if they do not fit.
    pub(super) fn append(&self, lines: &[u8]) -> io::Result<()> {
        self.current.lock()?;
        let append_result = self.append_locked(lines);
        self.current.unlock().and(append_result)
    }

    fn append_locked(&self, lines: &[u8]) -> io::Result<()> {
        let mut current_file = &self.current;
        let mut length = current_file.metadata()?.len();
        if length + lines.len() as u64 > self.max_bytes {
            self.rotated.set_len(0)?;
            current_file.rewind()?;
            // A failed copy is ignored, so that on a full disk the old lines are dropped to free space for new ones.
            io::copy(&mut current_file, &mut &self.rotated).ok();
            current_file.set_len(0)?;
            length = 0;
        }
        current_file.write_all(lines).inspect_err(|_| _ = current_file.set_len(length))
    }
}

impl Write for LogFile {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        self.append(lines).map(|()| lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl AsFd for LogFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.current.as_fd()
    }
}

fn rotated_path(path: &Path) -> PathBuf {
    path.with_extension("log.1")
}

/// Follows a log across rotations.
#[derive(Debug)]
pub struct LogReader {
    path: PathBuf,
    /// The modification time and first bytes of the rotated (older) log file, as of the last read. If they change, the log has been rotated
    /// again.
    rotation: Option<(SystemTime, Vec<u8>)>,
    offset: u64,
}

impl LogReader {
    /// Starts at the oldest line.
    pub fn new(path: PathBuf) -> Self {
        Self { path, rotation: None, offset: 0 }
    }

    /// The whole lines that were added since the last call, as far as they are still stored.
    ///
    /// # Errors
    /// The log does not exist, or cannot be read.
    pub fn read_new_lines(&mut self) -> io::Result<Vec<u8>> {
        let current_file = File::open(&self.path)?;
        current_file.lock_shared()?;
        let mut lines = Vec::new();
        match File::open(rotated_path(&self.path)) {
            Ok(rotated_file) => {
                let mut first_bytes = Vec::new();
                (&rotated_file).take(HEAD_BYTES).read_to_end(&mut first_bytes)?;
                let rotation_id = Some((rotated_file.metadata()?.modified()?, first_bytes));
                if rotation_id != self.rotation {
                    lines = read_lines_from(&rotated_file, self.offset)?;
                    (self.rotation, self.offset) = (rotation_id, 0);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        if current_file.metadata()?.len() < self.offset {
            self.offset = 0;
        }
        let new_lines = read_lines_from(&current_file, self.offset)?;
        self.offset += new_lines.len() as u64;
        lines.extend(new_lines);
        Ok(lines)
    }
}

/// Reads all complete lines of `file` that start at or after byte `offset`. If the reader missed a log rotation, `offset` may point into
/// the middle of a line, which is then skipped.
fn read_lines_from(mut file: &File, offset: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(offset.saturating_sub(1)))?;
    file.read_to_end(&mut bytes)?;
    bytes.truncate(bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |last_newline| last_newline + 1));
    if offset > 0 {
        bytes.drain(..bytes.iter().position(|byte| *byte == b'\n').map_or(0, |first_newline| first_newline + 1));
    }
    Ok(bytes)
}
