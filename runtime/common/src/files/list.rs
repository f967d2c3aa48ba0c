//! Lists the files of a configuration directory.

use std::fs;
use std::path::{Path, PathBuf};

/// The files in a directory with this extension, sorted by name; empty if it cannot be read.
pub fn files_with_extension(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.retain(|path| path.extension().is_some_and(|file_extension| file_extension == extension));
    paths.sort();
    paths
}
