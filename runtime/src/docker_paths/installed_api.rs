//! The Engine API for programs that use skep as a library. They do not contain its server, so an installed `skep` runs it.

use std::ffi::{OsStr, OsString};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{env, fs, io};

/// The directories that are searched for `skep` if `PATH` is not set.
const DEFAULT_PATH: &str = "/usr/local/bin:/usr/bin";

static IS_REQUIRED: AtomicBool = AtomicBool::new(false);

/// Records that this program has no `api` command, so an installed `skep` must serve the Engine API.
pub(crate) fn require() {
    IS_REQUIRED.store(true, Ordering::Relaxed);
}

/// Fails if no `skep` binary is available to serve the Engine API on a container's socket.
pub(super) fn check_available() -> io::Result<()> {
    if IS_REQUIRED.load(Ordering::Relaxed) { find_skep().map(drop) } else { Ok(()) }
}

/// Replaces this process with the installed `skep`. Returns only on failure.
pub(crate) fn exec(arguments: &[OsString]) -> io::Error {
    match find_skep() {
        Ok(path) => {
            let error = Command::new(&path).args(arguments).exec();
            io::Error::new(error.kind(), format!("cannot execute {}: {error}", path.display()))
        }
        Err(error) => error,
    }
}

#[expect(clippy::disallowed_methods, reason = "a helper process has no caller that could pass the search path")]
fn find_skep() -> io::Result<PathBuf> {
    find_in(&env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into()))
}

fn find_in(search_path: &OsStr) -> io::Result<PathBuf> {
    let device_and_inode = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    let directories = env::split_paths(search_path).filter(|directory| directory.is_absolute());
    directories
        .map(|directory| directory.join("skep"))
        .find(|path| fs::metadata(path).is_ok_and(|file| file.is_file() && file.mode() & 0o111 != 0))
        // Fail if the first match is this program's own binary: if it is installed as `skep`, it would execute itself forever.
        .filter(|path| device_and_inode(path) != device_and_inode(Path::new("/proc/self/exe")))
        .ok_or_else(|| {
            io::Error::other(format!(
                "this program has no API server, and the skep command is not in PATH ({}): install skep, or do not \
                 mount the API socket",
                search_path.display()
            ))
        })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn search_for_installed_skep_skips_the_current_binary_and_non_executables() {
        for (target, is_found) in [("/bin/sh", true), ("/proc/self/exe", false), ("/etc/passwd", false), ("/", false)] {
            let directory = tempfile::tempdir().unwrap();
            std::os::unix::fs::symlink(target, directory.path().join("skep")).unwrap();
            assert_eq!(find_in(directory.path().as_os_str()).is_ok(), is_found, "{target}");
        }
    }
}
