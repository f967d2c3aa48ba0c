//! Appends events to the journal file and rotates it.
//!
//! Each event is appended with a single write(2), so events of concurrent writers never interleave. It also starts with a newline, so if a
//! full disk truncated the previous event, only that one is lost.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use super::{Event, Subject};
use crate::files::{self, FileLock};
use crate::kernel::process;
use crate::records::roots::Roots;

/// The size in bytes at which the journal is rotated: a few thousand events; Docker keeps 256.
pub(super) const SIZE_MAX: u64 = 1 << 20;

/// The maximum size of one event, in bytes. A larger event is shortened as described for `TEXT_MAX`.
const LINE_MAX: usize = 64 << 10;

/// In an oversized event, attributes longer than this many bytes are dropped, and the action is truncated to this many characters.
const TEXT_MAX: usize = 512;

/// The journal of one node.
#[derive(Debug, Clone)]
pub struct Journal {
    directory: PathBuf,
}

impl Journal {
    /// The journal of the node with these root directories. Does no I/O.
    pub(crate) fn new(roots: &Roots) -> Self {
        Self { directory: roots.events() }
    }

    /// Returns the journal's directory, creating it if needed.
    pub(super) fn ensure_directory(&self) -> crate::error::Result<&Path> {
        files::make_directory(&self.directory)?;
        Ok(&self.directory)
    }

    /// The path of the journal file that new events are appended to.
    pub(super) fn current_file_path(&self) -> PathBuf {
        self.directory.join("journal")
    }

    /// The previous, rotated file.
    pub(super) fn rotated_file_path(&self) -> PathBuf {
        self.directory.join("journal.1")
    }

    /// Records an event with the current time. A write failure is only logged.
    pub fn record(&self, subject: Subject, action: &str, id: &str, attributes: BTreeMap<String, String>) {
        let event = Event { time: process::now(), subject, action: action.to_owned(), id: id.to_owned(), attributes };
        if let Err(error) = self.append(event) {
            tracing::debug!(%error, action, id, "cannot write the event to the journal");
        }
    }

    pub(super) fn append(&self, event: Event) -> io::Result<()> {
        let line = encode_event_within_limit(event)?;
        let mut file = self.open()?;
        if file.metadata()?.len() >= SIZE_MAX {
            self.rotate();
            file = self.open()?;
            if file.metadata()?.len() >= 2 * SIZE_MAX {
                return Err(io::Error::other("the journal is too large and was not rotated"));
            }
        }
        match file.write(&line)? {
            written if written < line.len() => Err(io::ErrorKind::WriteZero.into()),
            _ => Ok(()),
        }
    }

    fn open(&self) -> io::Result<File> {
        let open_file = || File::options().create(true).append(true).mode(0o600).open(self.current_file_path());
        match open_file() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.ensure_directory().map_err(io::Error::other)?;
                open_file()
            }
            open_result => open_result,
        }
    }

    /// Starts a new file, unless another process is already rotating; writers then use the old file for a moment
    /// longer.
    fn rotate(&self) {
        let Ok(Some(_lock)) = FileLock::try_exclusive(&self.directory.join("lock")) else { return };
        // Check again: another process may have rotated the file just before the lock was acquired.
        if fs::metadata(self.current_file_path()).is_ok_and(|status| status.len() >= SIZE_MAX) {
            fs::rename(self.current_file_path(), self.rotated_file_path()).ok();
        }
    }
}

fn encode_event_within_limit(mut event: Event) -> io::Result<Vec<u8>> {
    let mut line = encode_line(&event)?;
    if line.len() > LINE_MAX {
        event.attributes.retain(|_, text| text.len() <= TEXT_MAX);
        event.action = event.action.chars().take(TEXT_MAX).collect();
        line = encode_line(&event)?;
    }
    if line.len() > LINE_MAX {
        event.attributes.clear();
        line = encode_line(&event)?;
    }
    Ok(line)
}

fn encode_line(event: &Event) -> io::Result<Vec<u8>> {
    let mut line = vec![b'\n'];
    serde_json::to_writer(&mut line, event)?;
    line.push(b'\n');
    Ok(line)
}
