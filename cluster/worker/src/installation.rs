//! The files of an installation of skep, which the installer writes and an upgrade replaces.

use std::path::{Path, PathBuf};

/// Far above the size of a release; limits the memory that a corrupt archive can make this process allocate.
pub const BINARY_BYTES_MAX: u64 = 512 << 20;

/// The file whose presence says that a deb or rpm owns the installation below `prefix`.
pub fn package_marker(prefix: &Path) -> PathBuf {
    prefix.join("share/skep/packaged")
}

/// The list of the files that `system install` has put below `prefix`.
pub fn manifest(prefix: &Path) -> PathBuf {
    prefix.join("share/skep/installed-files")
}

/// The prefix of the installation that `binary` belongs to; `None` for a binary that was copied by hand.
pub fn prefix_of(binary: &Path) -> Option<&Path> {
    let prefix = binary.parent()?.parent().filter(|_| binary.ends_with("bin/skep"))?;
    (package_marker(prefix).exists() || manifest(prefix).exists()).then_some(prefix)
}

/// Returns the path of the skep binary to execute when restarting a process that was started from `started_from`. This is normally the same
/// path, but a packaged `/usr/bin/skep` takes precedence over `/usr/local/bin/skep`.
pub fn installed_binary(started_from: &Path) -> PathBuf {
    let has_packaged_binary =
        started_from == Path::new("/usr/local/bin/skep") && package_marker(Path::new("/usr")).exists();
    if has_packaged_binary { PathBuf::from("/usr/bin/skep") } else { started_from.to_owned() }
}

/// Where `swarm upgrade` keeps the binary that ran before `binary`.
pub fn previous_binary(binary: &Path) -> PathBuf {
    binary.with_file_name(".skep.previous")
}
