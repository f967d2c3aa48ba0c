//! The Raft write-ahead log file: encrypted [`record`]s followed by preallocated zeros, so that appends still succeed
//! on a full disk. A second file stores its synced length, since a crash can only have truncated what lies beyond that.
//!
//! Called by the log only, under its lock and outside of the async threads.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::disk_full::is_disk_full;
use super::files::{FileSystem, OpenFile, file_error};
use super::log::InMemoryLog;
use super::record::{self, Record};
use super::{DiskKey, RaftError};

pub(super) const HEADER: &[u8; 8] = b"SKEPLOG1";
/// Space reserved for Raft's own writes: votes, and a new leader's first entry.
const RESERVED_BYTES: u64 = 256 << 10;
/// Space is preallocated in steps of this many bytes.
const PREALLOCATION_STEP: u64 = 1 << 20;
/// This many zero bytes after the records prove that none was truncated: no record starts with them.
const MIN_ZERO_TAIL: usize = 64;
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// The result of parsing a log file.
pub(super) struct LogContents {
    pub memory: InMemoryLog,
    /// The number of bytes at the start of the Raft log file that hold valid records.
    pub length: usize,
    /// The number of records.
    pub number: u64,
    /// The last record, in its on-disk form.
    pub last: Vec<u8>,
    /// The kind of data found in the Raft log file after the last valid record.
    pub end: TailState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TailState {
    /// The last log record is followed by nothing, or only by preallocated zeros.
    Clean,
    /// A partial record left by a crash.
    Torn,
    /// Corruption that a crash cannot explain.
    Damaged,
}

/// Parses the contents of a log file up to the last valid record, and classifies the bytes that follow it.
pub(super) fn parse_log_contents(content: &[u8], key: &DiskKey) -> LogContents {
    let mut memory_log = InMemoryLog::default();
    if !content.starts_with(HEADER) {
        return LogContents { memory: memory_log, length: 0, number: 0, last: Vec::new(), end: TailState::Damaged };
    }
    let (mut length, mut record_count, mut last_record_range) = (HEADER.len(), 0, 0..0);
    while let Some((record, size)) = record::decode_record(&content[length..], record_count, key) {
        memory_log.apply_record(record);
        last_record_range = length..length + size;
        length += size;
        record_count += 1;
    }
    let tail = &content[length..];
    let tail_state = match tail.iter().all(|byte| *byte == 0) {
        true => TailState::Clean,
        false if record::is_torn_write(tail, length, record_count, key) => TailState::Torn,
        false => TailState::Damaged,
    };
    LogContents {
        memory: memory_log,
        length,
        number: record_count,
        last: content[last_record_range].to_vec(),
        end: tail_state,
    }
}

/// Reads the file at `path`; `None` if there is none.
///
/// # Errors
/// If the file is unreadable or corrupt, or has been deleted or truncated.
pub(super) fn load_log_file(
    files: &dyn FileSystem,
    path: &Path,
    key: &DiskKey,
) -> Result<Option<LogContents>, RaftError> {
    let synced_length = read_synced_length(files, path);
    let bytes = match files.read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return if synced_length == 0 { Ok(None) } else { Err(RaftError::Missing { path: path.to_owned() }) };
        }
        bytes => bytes.map_err(file_error("read", path))?,
    };
    let content = parse_log_contents(&bytes, key);
    let ends_in_zeros = content.end == TailState::Clean && bytes.len() >= content.length + MIN_ZERO_TAIL;
    let is_truncated = (bytes.len() as u64) < synced_length && !ends_in_zeros;
    if is_truncated || content.end == TailState::Damaged {
        return Err(RaftError::Corrupt { path: path.to_owned(), offset: content.length as u64 });
    }
    Ok(Some(content))
}

/// The path of the file that stores the minimum length of the file at `path`.
pub(super) fn synced_length_path(path: &Path) -> PathBuf {
    path.with_extension("length")
}

/// Reads the minimum expected length in bytes of the log file at `path` from its sidecar file. Returns 0 if the sidecar file is missing or
/// unreadable.
fn read_synced_length(files: &dyn FileSystem, path: &Path) -> u64 {
    let text = files.read(&synced_length_path(path)).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    text.and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Removes the sidecar file that records the log file's minimum length. Call this before shrinking the log file. Unlike rewriting the
/// sidecar file, removing it works on a full disk.
fn remove_synced_length(files: &dyn FileSystem, path: &Path) -> Result<(), io::Error> {
    match files.remove(&synced_length_path(path)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        // An earlier removal may not have been synced.
        _ => files.sync_directory(path.parent().unwrap_or(Path::new("/"))).map_err(|error| error.source),
    }
}

/// The open Raft log file.
#[derive(Debug)]
pub(super) struct LogFile {
    files: Arc<dyn FileSystem>,
    path: PathBuf,
    key: Arc<DiskKey>,
    file: Box<dyn OpenFile>,
    /// End offset of the records; zeros follow.
    length: u64,
    /// The length of the Raft log file in bytes, including the preallocated zeros after the last record.
    filled: u64,
    /// The file length last stored in the sidecar file.
    recorded_length: u64,
    /// Number of the next record.
    number: u64,
    /// Records appended since compaction began.
    missed: Option<Vec<Record>>,
    /// The size in bytes of the largest Raft entry for which disk space could not be preallocated. Reset to `None` once that much space is
    /// available.
    needed_bytes: Option<u64>,
    /// Whether the preallocated area after the last log record may contain leftover data instead of zeros, either in the page cache or on
    /// disk.
    soiled: bool,
    /// The rename that installed the compacted file is not durable yet, so a power failure could restore the previous file.
    unnamed: bool,
    /// No further writes are allowed.
    closed: bool,
}

impl LogFile {
    /// Opens or creates the file at `path`.
    ///
    /// # Errors
    /// If the file cannot be read or written, or is damaged.
    pub(super) fn open(
        files: Arc<dyn FileSystem>,
        path: &Path,
        key: Arc<DiskKey>,
    ) -> Result<(Self, InMemoryLog), RaftError> {
        let LogContents { memory: memory_log, length, number: record_count, last: last_record, end: tail_state } =
            match load_log_file(files.as_ref(), path, &key)? {
                Some(log_contents) => log_contents,
                None => {
                    // Write the header atomically, so that a shorter file is never a valid log.
                    files.replace(path, HEADER)?;
                    parse_log_contents(HEADER, &key)
                }
            };
        let file = files.open(path, false).map_err(file_error("open", path))?;
        let length = length as u64;
        let mut file_length = file.length().map_err(file_error("measure", path))?;
        if tail_state == TailState::Torn {
            let bytes = file_length - length;
            tracing::warn!(path = %path.display(), bytes, "dropped an unfinished record at the end of the raft log");
            file_length = length;
            let truncate_result = remove_synced_length(files.as_ref(), path).and_then(|()| file.set_length(length));
            truncate_result.and_then(|()| file.sync()).map_err(file_error("truncate", path))?;
        }
        // Rewrite the last record: after a failed sync, the kernel may hold it only in memory and never write it.
        match file.write(&last_record, length - last_record.len() as u64).and_then(|()| file.sync()) {
            Err(error) if !is_disk_full(&error) => return Err(file_error("write", path)(error)),
            _ => {}
        }
        // Remove the file left by a compaction during which the agent was killed.
        let _ = files.remove(&compaction_temp_path(path));
        // Set `soiled` even if the area after the last record reads as zeros. After a failed sync, the page cache may hold zeros while the
        // disk still holds the data that they were meant to overwrite.
        Ok((
            Self {
                length,
                filled: file_length,
                number: record_count,
                soiled: true,
                ..Self::from_empty_file(files, path, key, file)
            },
            memory_log,
        ))
    }

    /// Wraps an empty file.
    fn from_empty_file(files: Arc<dyn FileSystem>, path: &Path, key: Arc<DiskKey>, file: Box<dyn OpenFile>) -> Self {
        let length = HEADER.len() as u64;
        Self {
            files,
            path: path.to_owned(),
            key,
            file,
            length,
            filled: length,
            recorded_length: 0,
            number: 0,
            missed: None,
            needed_bytes: None,
            soiled: false,
            unnamed: false,
            closed: false,
        }
    }

    /// Creates a file with these records. Its content is synced on return, but its directory entry is not.
    ///
    /// # Errors
    /// If the file cannot be written. No partial file remains.
    pub(super) fn create(
        files: Arc<dyn FileSystem>,
        path: &Path,
        key: Arc<DiskKey>,
        records: &[Record],
    ) -> Result<Self, RaftError> {
        let file = files.open(path, true).map_err(file_error("create", path))?;
        let mut log_file = Self::from_empty_file(files, path, key, file);
        let write_result =
            log_file.file.write(HEADER, 0).and_then(|()| records.iter().try_for_each(|r| log_file.write_record(r)));
        match write_result.and_then(|()| log_file.file.sync()) {
            Ok(()) => Ok(log_file),
            Err(error) => {
                let _ = log_file.files.remove(path);
                Err(file_error("write", path)(error))
            }
        }
    }

    pub(super) fn key(&self) -> Arc<DiskKey> {
        self.key.clone()
    }

    /// Writes one more record; it is on the disk when this returns.
    ///
    /// # Errors
    /// If the record cannot be persisted. The file is then unchanged, or is restored before the next write.
    pub(super) fn append(&mut self, record: &Record) -> Result<(), io::Error> {
        self.check_open()?;
        self.finish_pending_file_repairs()?;
        let (previous_length, record_number) = (self.length, self.number);
        if let Err(error) = self.write_record(record).and_then(|()| self.file.sync()) {
            (self.length, self.number) = (previous_length, record_number);
            self.soiled = true;
            let _ = self.finish_pending_file_repairs();
            return Err(error);
        }
        if let Some(appended_during_compaction) = &mut self.missed {
            appended_during_compaction.push(record.clone());
        }
        if self.recorded_length < self.filled {
            self.recorded_length = self.filled;
            // Ignore errors when updating the sidecar file that records the log file's minimum length. The log has only grown, so the old
            // value is still a valid minimum.
            let _ = self.files.replace(&synced_length_path(&self.path), self.filled.to_string().as_bytes());
        }
        Ok(())
    }

    fn write_record(&mut self, record: &Record) -> Result<(), io::Error> {
        let bytes = record::encode_record(record, self.number, &self.key)?;
        self.file.write(&bytes, self.length)?;
        self.length += bytes.len() as u64;
        self.number += 1;
        self.filled = self.filled.max(self.length);
        Ok(())
    }

    /// Finishes repairs that failed earlier: an acknowledged record must not be written among leftover data, or to a
    /// file that a power cut could lose.
    ///
    /// # Errors
    /// If the repair fails again.
    fn finish_pending_file_repairs(&mut self) -> Result<(), io::Error> {
        if self.unnamed {
            self.files.sync_directory(self.path.parent().unwrap_or(Path::new("/"))).map_err(|error| error.source)?;
            self.unnamed = false;
        }
        if self.soiled {
            self.erase_tail()?;
            self.soiled = false;
        }
        Ok(())
    }

    /// Erases unacknowledged data, so that it is not mistaken for a record, or for corruption if the next write is
    /// torn. Preallocated space is kept if possible.
    fn erase_tail(&mut self) -> Result<(), io::Error> {
        // Overwrite in place: on a full disk, another process would take any space that is freed.
        let zeros_at =
            |offset: &u64| &ZEROS[..usize::try_from(self.filled - offset).unwrap_or(usize::MAX).min(ZEROS.len())];
        let erase_result = self.file.set_length(self.filled).and_then(|()| {
            let mut chunk_offsets = (self.length..self.filled).step_by(ZEROS.len());
            chunk_offsets.try_for_each(|offset| self.file.write(zeros_at(&offset), offset))
        });
        if erase_result.is_err() {
            self.recorded_length = 0;
            remove_synced_length(self.files.as_ref(), &self.path)?;
            self.file.set_length(self.length)?;
            self.filled = self.length;
        }
        self.file.sync()
    }

    /// Preallocates space for an entry of this many bytes, plus a reserve.
    ///
    /// # Errors
    /// If the disk is full.
    pub(super) fn reserve_space(&mut self, entry_bytes: u64) -> Result<(), io::Error> {
        let result = self.preallocate_for_entry(entry_bytes);
        if result.as_ref().is_err_and(is_disk_full) {
            self.needed_bytes = self.needed_bytes.max(Some(entry_bytes));
        } else if self.needed_bytes.is_some_and(|pending_bytes| self.preallocate_for_entry(pending_bytes).is_ok()) {
            self.needed_bytes = None;
        }
        result
    }

    /// Whether an earlier space reservation is still unsatisfied.
    pub(super) fn is_out_of_space(&self) -> bool {
        self.needed_bytes.is_some()
    }

    /// Whether an entry of this many bytes fits and nothing is waiting for space.
    pub(super) fn has_space_for(&self, bytes: u64) -> bool {
        !self.is_out_of_space() && self.filled >= self.required_file_length(bytes)
    }

    /// The file length needed for an entry of this many bytes, allowing for base64 encoding.
    fn required_file_length(&self, bytes: u64) -> u64 {
        self.length + 2 * bytes + RESERVED_BYTES
    }

    fn preallocate_for_entry(&mut self, bytes: u64) -> Result<(), io::Error> {
        let required_length = self.required_file_length(bytes);
        if self.filled >= required_length {
            return Ok(());
        }
        match self.fill_with_zeros(required_length + PREALLOCATION_STEP) {
            Err(error) if self.filled < required_length => Err(error),
            _ => Ok(()),
        }
    }

    fn fill_with_zeros(&mut self, target_length: u64) -> Result<(), io::Error> {
        while self.filled < target_length {
            let chunk_length = usize::try_from(target_length - self.filled).unwrap_or(usize::MAX).min(ZEROS.len());
            match self.file.write_some(&ZEROS[..chunk_length], self.filled)? {
                0 => return Err(io::ErrorKind::StorageFull.into()),
                written => self.filled += written as u64,
            }
        }
        Ok(())
    }

    /// Whether most of the file is purged entries, given that the live ones take `live_bytes` bytes.
    pub(super) fn needs_compaction(&self, live_bytes: u64) -> bool {
        self.length > 4 * live_bytes + PREALLOCATION_STEP
    }

    /// Marks the start of a compaction of the current contents. Only one may run at a time.
    ///
    /// # Errors
    /// If the log is closed.
    pub(super) fn begin_compaction(&mut self) -> Result<(), RaftError> {
        self.check_open().map_err(file_error("copy", &self.path))?;
        self.missed = Some(Vec::new());
        Ok(())
    }

    fn check_open(&self) -> Result<(), io::Error> {
        if self.closed { Err(io::Error::other("the raft log is closed")) } else { Ok(()) }
    }

    /// Rejects all further writes, so that another instance can open the file.
    pub(super) fn close(&mut self) {
        self.closed = true;
    }

    /// Replaces the file with the compacted copy, adding the records appended meanwhile.
    ///
    /// # Errors
    /// If the copy could not be made or completed. The old file is then still there.
    pub(super) fn finish_compaction(&mut self, compacted_file: Result<Self, RaftError>) -> Result<(), RaftError> {
        let appended_during_compaction = self.missed.take().unwrap_or_default();
        let mut compacted_file = compacted_file?;
        let append_result = self.check_open().and_then(|()| {
            appended_during_compaction.iter().try_for_each(|record| compacted_file.write_record(record))
        });
        self.recorded_length = 0;
        let sync_result = append_result.and_then(|()| compacted_file.file.sync());
        let sync_result = sync_result.and_then(|()| remove_synced_length(self.files.as_ref(), &self.path));
        if let Err(error) = sync_result.and_then(|()| self.files.rename(&compacted_file.path, &self.path)) {
            let _ = self.files.remove(&compacted_file.path);
            return Err(file_error("replace", &self.path)(error));
        }
        compacted_file.path.clone_from(&self.path);
        compacted_file.unnamed = true;
        *self = compacted_file;
        self.finish_pending_file_repairs().map_err(file_error("sync", &self.path))
    }
}

/// The temporary path for compacting the file at `path`.
pub(super) fn compaction_temp_path(path: &Path) -> PathBuf {
    path.with_extension("new")
}

#[cfg(test)]
#[path = "disk_tests.rs"]
mod tests;
