//! `ROOT/upgrade-snapshots`: the snapshots that `swarm upgrade` saves, as `TIME` and `TIME.key`.
//!
//! An upgrade snapshot is a full copy of the Raft state, so it gets the same protection and is deleted along with that state. Files in the
//! directory that are not named `TIME` or `TIME.key` belong to the user, and are never changed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use skep_cluster_model::error::{Error, format_error_chain};
use skep_cluster_transport::pki::UnlockKey;
use skep_common::ErrorKind;
use skep_common::files::{self, Durability, FileError};

use super::{describe, key_file};

const NAME_FORMAT: &str = "%Y%m%dT%H%M%SZ";
/// How many of the latest snapshots are kept.
const LATEST_KEPT: usize = 3;

/// The upgrade snapshots of a node. All methods block.
#[derive(Debug, Clone)]
pub struct UpgradeSnapshots {
    directory: PathBuf,
}

impl UpgradeSnapshots {
    /// The snapshots below a node's persistent data directory.
    pub fn new(root_dir: &Path) -> Self {
        Self { directory: root_dir.join("upgrade-snapshots") }
    }

    /// The directory of the upgrade snapshots, which may not exist.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Stores a snapshot and its key, which `unlock_key` encrypts, and removes old snapshots. Returns the snapshot's path.
    ///
    /// # Errors
    /// If the snapshot or the unlock key is invalid, or a file cannot be written or removed.
    pub fn add(&self, snapshot: &[u8], key: &[u8], unlock_key: Option<&str>) -> Result<PathBuf, Error> {
        let description = describe(snapshot, None)?;
        let key_content = key_file::encode(key, parse_unlock_key(unlock_key)?.as_slice())?;
        let saved_at = Timestamp::from_nanosecond(description.saved_at_ns.into()).unwrap_or_default();
        let existing_times = self.list()?;
        // Snapshot file names, which are timestamps, must keep increasing even if the clock was set back.
        let earliest_time =
            existing_times.last().map_or(DateTime::MIN, |last| last.saturating_add(SignedDuration::from_secs(1)));
        let time = TimeZone::UTC.to_datetime(saved_at).max(earliest_time);
        files::make_directory(&self.directory).map_err(file_error)?;
        write(&self.key_path(time), &key_content)?;
        write(&self.path(time), snapshot)?;
        self.prune(existing_times, &description.release)?;
        Ok(self.path(time))
    }

    /// Re-encrypts with `new_key` the snapshot keys that are unencrypted or encrypted with `old_key`. Without `new_key`, they are stored
    /// unencrypted.
    ///
    /// # Errors
    /// If an unlock key is invalid, or a file cannot be read or written.
    pub fn change_unlock_key(&self, old_key: Option<&str>, new_key: Option<&str>) -> Result<(), Error> {
        self.encrypt_keys(parse_unlock_key(old_key)?.as_slice(), parse_unlock_key(new_key)?.as_slice())
    }

    /// Re-encrypts the key files for exactly the unlock keys in `new_keys`. A file that neither `old_keys` nor `new_keys` decrypts is left
    /// unchanged. If one file fails, the others are still processed.
    pub fn encrypt_keys(&self, old_keys: &[UnlockKey], new_keys: &[UnlockKey]) -> Result<(), Error> {
        let all_keys = [old_keys, new_keys].concat();
        self.for_each(|snapshot_time| {
            let path = self.key_path(snapshot_time);
            let Some(content) = read(&path)? else { return Ok(()) };
            match key_file::decode(&content, &all_keys) {
                Some(key) if !key_file::is_encoded_for(&content, new_keys) => {
                    write(&path, &key_file::encode(&key, new_keys)?)
                }
                _ => Ok(()),
            }
        })
    }

    /// Removes all snapshots and their keys.
    ///
    /// # Errors
    /// If a file cannot be removed.
    pub fn remove_all(&self) -> Result<(), Error> {
        self.for_each(|snapshot_time| self.remove(snapshot_time))?;
        // The directory stays if it is a mount point or has other files.
        fs::remove_dir(&self.directory).ok();
        Ok(())
    }

    /// Removes all snapshots except the latest ones and the last one from a skep release other than `release`. A downgrade needs that one,
    /// however often the upgrade was repeated.
    fn prune(&self, existing_times: BTreeSet<DateTime>, release: &str) -> Result<(), Error> {
        let (mut retained_count, mut retained_other_version) = (1, false);
        for time in existing_times.into_iter().rev() {
            let content = read(&self.path(time))?;
            let description = content.as_ref().and_then(|content| describe(content, None).ok());
            let is_other_release = description.is_some_and(|description| description.release != release);
            if content.is_some() && (retained_count < LATEST_KEPT || is_other_release && !retained_other_version) {
                retained_count += 1;
                retained_other_version |= is_other_release;
            } else {
                self.remove(time)?;
            }
        }
        Ok(())
    }

    fn remove(&self, time: DateTime) -> Result<(), Error> {
        files::remove_replaced(&self.path(time)).map_err(file_error)?;
        files::remove_replaced(&self.key_path(time)).map_err(file_error)?;
        match files::sync_directory(&self.directory) {
            Err(error) if !error.is_not_found() => Err(file_error(error)),
            _ => Ok(()),
        }
    }

    /// Runs `action` for every snapshot, and returns the first error.
    fn for_each(&self, action: impl Fn(DateTime) -> Result<(), Error>) -> Result<(), Error> {
        let results: Vec<_> = self.list()?.into_iter().map(action).collect();
        results.into_iter().collect()
    }

    /// The times of all snapshots, including those of which a killed process left only a key or a temporary file.
    fn list(&self) -> Result<BTreeSet<DateTime>, Error> {
        let entries = match fs::read_dir(&self.directory).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            entries => entries.map_err(FileError::context("list", &self.directory)).map_err(file_error)?,
        };
        let parse_snapshot_time = |name: &str| {
            let name = name.strip_prefix('.').and_then(|name| name.strip_suffix(".tmp")).unwrap_or(name);
            DateTime::strptime(NAME_FORMAT, name.strip_suffix(".key").unwrap_or(name)).ok()
        };
        Ok(entries.iter().filter_map(|entry| parse_snapshot_time(entry.file_name().to_str()?)).collect())
    }

    fn path(&self, time: DateTime) -> PathBuf {
        self.directory.join(time.strftime(NAME_FORMAT).to_string())
    }

    fn key_path(&self, time: DateTime) -> PathBuf {
        self.path(time).with_extension("key")
    }
}

fn parse_unlock_key(text: Option<&str>) -> Result<Option<UnlockKey>, Error> {
    text.map(UnlockKey::parse).transpose().map_err(|error| Error::bad_argument(error.to_string()))
}

fn read(path: &Path) -> Result<Option<Vec<u8>>, Error> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        content => content.map(Some).map_err(FileError::context("read", path)).map_err(file_error),
    }
}

fn write(path: &Path, content: &[u8]) -> Result<(), Error> {
    files::replace(path, content, 0o600, Durability::Durable).map_err(file_error)
}

fn file_error(error: FileError) -> Error {
    Error::new(ErrorKind::Internal, format_error_chain(&error))
}

#[cfg(test)]
mod tests {
    use skep_common::duration::SECOND_NS;

    use super::*;
    use crate::View;
    use crate::backup::{decode_key, encode_encrypted_snapshot};

    const KEY: [u8; 32] = [7; 32];

    fn snapshot(second: i64) -> Vec<u8> {
        encode_encrypted_snapshot(&View::default(), &KEY, second * SECOND_NS).unwrap()
    }

    #[test]
    fn upgrade_snapshot_prune_keeps_the_three_latest_and_one_of_the_previous_release() {
        let root = tempfile::tempdir().unwrap();
        let snapshots = UpgradeSnapshots::new(root.path());
        let mut previous = snapshot(1000);
        let field = b"\"Release\":\"";
        let offset = previous.windows(field.len()).position(|window| window == field).unwrap();
        previous[offset + field.len()] = b'x';
        let contents = [previous.clone(), previous].into_iter().chain([9, 8, 7, 7, 7].map(snapshot));
        let paths: Vec<_> = contents.map(|content| snapshots.add(&content, &KEY, None).unwrap()).collect();
        let exists: Vec<_> = paths.iter().map(|path| path.exists()).collect();
        assert_eq!(exists, [false, true, false, false, true, true, true]);
        assert_eq!(fs::read_dir(snapshots.directory()).unwrap().count(), 8);
    }

    #[test]
    fn upgrade_snapshot_removal_deletes_temporary_files_but_not_user_files() {
        let root = tempfile::tempdir().unwrap();
        let snapshots = UpgradeSnapshots::new(root.path());
        snapshots.add(&snapshot(1), &KEY, None).unwrap();
        for name in [".20260101T000000Z.tmp", ".20260102T000000Z.key.tmp", "mine.key"] {
            fs::write(snapshots.directory().join(name), KEY).unwrap();
        }
        snapshots.remove_all().unwrap();
        let names: Vec<_> = fs::read_dir(snapshots.directory()).unwrap().map(|it| it.unwrap().file_name()).collect();
        assert_eq!(names, ["mine.key"]);
    }

    #[test]
    fn upgrade_snapshot_reencryption_skips_a_key_file_that_it_cannot_decrypt() {
        let root = tempfile::tempdir().unwrap();
        let (snapshots, unlock_key) = (UpgradeSnapshots::new(root.path()), UnlockKey::generate().to_string());
        let path = snapshots.add(&snapshot(1), &KEY, Some(&unlock_key)).unwrap();
        snapshots.encrypt_keys(&[], &[UnlockKey::generate()]).unwrap();
        let content = fs::read(path.with_extension("key")).unwrap();
        assert_eq!(decode_key(&content, Some(&unlock_key)).unwrap(), KEY);
        assert!(decode_key(&content, None).is_err());
        assert!(decode_key(&content[..content.len() - 9], Some(&unlock_key)).is_err());
    }
}
