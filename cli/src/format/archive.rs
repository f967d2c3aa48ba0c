//! Writes a command's archive output: atomically to a file, or to stdout unless that is a terminal.

use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow, bail};
use skep_common::files::{Durability, FileError, replace_by};

/// `action` names the operation in the error for an invalid path, as in "failed to save image".
pub(crate) fn write_to_file_or_stdout(
    path: Option<&str>,
    action: &str,
    write_archive: impl FnOnce(&File) -> Result<()>,
) -> Result<()> {
    let Some(path) = path.filter(|path| !path.is_empty()).map(Path::new) else {
        if io::stdout().is_terminal() {
            bail!("cowardly refusing to save to a terminal. Use the -o flag or redirect");
        }
        // Bypass stdout's line buffer.
        return write_archive(&File::from(io::stdout().as_fd().try_clone_to_owned()?));
    };
    let path = resolve_output_path(path).map_err(|error| error.context(format!("failed to {action}")))?;
    replace_by(&path, 0o600, Durability::Volatile, |file| write_archive(file).map_err(WriteError::Inside)).map_err(
        |error| match error {
            WriteError::Inside(error) => error,
            WriteError::File(error) => error.into(),
        },
    )
}

enum WriteError {
    Inside(anyhow::Error),
    File(FileError),
}

impl From<FileError> for WriteError {
    fn from(error: FileError) -> WriteError {
        WriteError::File(error)
    }
}

/// Validates and resolves an output path. A symlink is followed and anything but a regular file is rejected, so that writing never replaces
/// a symlink or a special file. `/dev/stdout` can be either of those.
///
/// # Errors
/// The path cannot be a regular file.
pub(crate) fn resolve_output_path(path: &Path) -> Result<PathBuf> {
    if let Some(directory) = path.parent().filter(|directory| !directory.as_os_str().is_empty())
        && !directory.exists()
    {
        return Err(anyhow!("invalid output path: directory {directory:?} does not exist"));
    }
    match path.metadata() {
        Ok(metadata) if metadata.is_dir() => Err(anyhow!("invalid output path: {path:?} is a directory")),
        Ok(metadata) if !metadata.is_file() => {
            let is_device = metadata.file_type().is_block_device() || metadata.file_type().is_char_device();
            let file_type_name = if is_device { "a device" } else { "an irregular file" };
            Err(anyhow!("invalid output path: {path:?} must be a directory or a regular file: got {file_type_name}"))
        }
        Ok(_) => Ok(path.canonicalize()?),
        Err(_) => Ok(path.to_owned()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn archive_output_path_follows_symlinks_and_rejects_special_files() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        let _socket = UnixListener::bind(at("socket")).unwrap();
        File::create(at("file")).unwrap();
        symlink("socket", at("stdout")).unwrap();
        symlink("file", at("link")).unwrap();
        assert!(resolve_output_path(&at("stdout")).unwrap_err().to_string().contains("got an irregular file"));
        assert_eq!(resolve_output_path(&at("link")).unwrap(), at("file").canonicalize().unwrap());
        assert_eq!(resolve_output_path(&at("new")).unwrap(), at("new"));
    }
}
