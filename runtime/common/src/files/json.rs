//! Stores and loads values as JSON files.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::replace::{Durability, replace, replace_with_reserve};
use super::{FileError, LoadError};

/// Replaces `path` by `value` as JSON, readable by its owner only; see [`replace`].
///
/// # Errors
/// The same errors as [`replace`], or the value cannot be serialized as JSON.
pub fn store<T: Serialize + ?Sized>(path: &Path, value: &T, durability: Durability) -> Result<(), FileError> {
    replace(path, &to_json_line(path, value)?, 0o600, durability)
}

/// Like [`store`], but also works on a full disk; see [`replace_with_reserve`].
///
/// # Errors
/// The same errors as [`store`].
pub fn store_with_reserve<T: Serialize + ?Sized>(
    path: &Path,
    value_to_store: &T,
    durability: Durability,
) -> Result<(), FileError> {
    replace_with_reserve(path, &to_json_line(path, value_to_store)?, 0o600, durability)
}

/// Writes the value as JSON like [`store`], but skips the write if the file already has the same content. This avoids needless reloads by
/// processes that watch the file.
///
/// # Errors
/// The same errors as [`store`].
pub fn store_if_changed<T: Serialize + ?Sized>(
    path: &Path,
    value_to_store: &T,
    durability: Durability,
) -> Result<(), FileError> {
    let text = to_json_line(path, value_to_store)?;
    match fs::read(path) {
        Ok(existing_content) if existing_content == text => Ok(()),
        _ => replace(path, &text, 0o600, durability),
    }
}

fn to_json_line<T: Serialize + ?Sized>(path: &Path, value: &T) -> Result<Vec<u8>, FileError> {
    let mut text = serde_json::to_vec(value).map_err(io::Error::from).map_err(FileError::context("write", path))?;
    text.push(b'\n');
    Ok(text)
}

/// Reads the JSON in `path`; `None` when there is no such file.
///
/// # Errors
/// The file cannot be read or parsed.
pub fn load<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, LoadError> {
    let text = match read_small_file(path) {
        Ok(text) => text,
        Err(failure) if failure.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(FileError::context("read", path)(source).into()),
    };
    match serde_json::from_slice(&text) {
        Ok(value) => Ok(Some(value)),
        Err(source) => Err(LoadError::Damaged { path: path.to_owned(), source }),
    }
}

/// Like [`fs::read`], but with three system calls instead of five for a small file. Most are small, and a listing reads hundreds.
fn read_small_file(path: &Path) -> io::Result<Vec<u8>> {
    const SMALL: usize = 4096;
    let mut file = File::open(path)?;
    let mut text = vec![0; SMALL];
    let length = file.read(&mut text)?;
    text.truncate(length);
    if length == SMALL {
        file.read_to_end(&mut text)?;
    }
    Ok(text)
}

/// Reads every non-hidden `*.json` file in a directory, in name order. A missing directory counts as empty; files
/// removed meanwhile are skipped.
///
/// # Errors
/// The directory or a file cannot be read, or a file cannot be parsed.
pub fn load_all<T: DeserializeOwned>(directory: &Path) -> Result<Vec<T>, LoadError> {
    let mut parsed_files = Vec::new();
    for path in list_json_files(directory)? {
        parsed_files.extend(load(&path)?);
    }
    Ok(parsed_files)
}

/// The files that [`load_all`] reads, in the order of their names.
fn list_json_files(directory: &Path) -> Result<Vec<PathBuf>, FileError> {
    let read_error = || FileError::context("read", directory);
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(failure) if failure.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(source) => return Err(read_error()(source)),
    };
    let mut paths = Vec::new();
    for entry in entries {
        let path = entry.map_err(read_error())?.path();
        let is_hidden = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
        if !is_hidden && path.extension().is_some_and(|extension| extension == "json") {
            paths.push(path);
        }
    }
    paths.sort();
    Ok(paths)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn json_file_round_trips_and_leaves_no_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("value.json");
        assert_eq!(load::<Vec<u32>>(&path).unwrap(), None);
        store(&path, &[1, 2], Durability::Durable).unwrap();
        store(&path, &[3], Durability::Volatile).unwrap();
        assert_eq!(load::<Vec<u32>>(&path).unwrap(), Some(vec![3]));
        let many: Vec<u32> = (0..10_000).collect();
        store(&path, &many, Durability::Volatile).unwrap();
        assert_eq!(load::<Vec<u32>>(&path).unwrap(), Some(many));
        store(&path, &[3], Durability::Volatile).unwrap();
        let file = || fs::metadata(&path).unwrap().ino();
        let before = file();
        store_if_changed(&path, &[3], Durability::Volatile).unwrap();
        assert_eq!(file(), before);
        store_if_changed(&path, &[3, 4], Durability::Volatile).unwrap();
        assert_eq!(load::<Vec<u32>>(&path).unwrap(), Some(vec![3, 4]));
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
        fs::write(&path, "{").unwrap();
        assert!(matches!(load::<Vec<u32>>(&path), Err(LoadError::Damaged { .. })));
        assert!(matches!(load::<Vec<u32>>(directory.path()), Err(LoadError::File(_))));
    }

    #[test]
    fn json_directory_loader_reads_in_name_order_and_skips_hidden_and_non_json_files() {
        let directory = tempfile::tempdir().unwrap();
        for (name, value) in [("b.json", "2"), ("a.json", "1"), (".c.json", "3"), (".d.json.tmp", "4"), ("e", "5")] {
            fs::write(directory.path().join(name), value).unwrap();
        }
        assert_eq!(load_all::<u32>(directory.path()).unwrap(), [1, 2]);
        assert!(load_all::<u32>(&directory.path().join("missing")).unwrap().is_empty());
        fs::write(directory.path().join("b.json"), "x").unwrap();
        assert!(
            matches!(load_all::<u32>(directory.path()), Err(LoadError::Damaged { path, .. }) if path.ends_with("b.json"))
        );
    }
}
