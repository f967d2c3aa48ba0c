//! Keeps the running binary beside the installed one, and restores it.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{XattrFlags, getxattr, setxattr};
use sha2::{Digest, Sha256};
use skep_common::error::{Error, Result, chain_of};
use skep_common::files;

use super::program;
use crate::installation;

pub(super) const RUNNING: &str = "/proc/self/exe";
const SELINUX_LABEL: &str = "security.selinux";
/// How long the old binary's installer may take.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(120);

/// A temporary file, removed also when the call is cancelled. After a kill, the next upgrade reuses its name.
pub(super) struct StagedFile(pub PathBuf);

impl StagedFile {
    pub(super) fn sibling_of(binary: &Path, name: &str) -> Result<Self> {
        let path = binary.with_file_name(name);
        files::remove_file(&path)?;
        Ok(Self(path))
    }

    pub(super) fn rename_to(self, target: &Path) -> Result<()> {
        fs::rename(&self.0, target).map_err(Error::file("replace", target))?;
        Ok(files::sync_directory(target.parent().unwrap_or(target))?)
    }
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        fs::remove_file(&self.0).ok();
    }
}

pub(super) fn is_running(path: &Path) -> bool {
    let device_and_inode = |path: &Path| fs::metadata(path).map(|file| (file.dev(), file.ino())).ok();
    device_and_inode(path) == device_and_inode(Path::new(RUNNING))
}

pub(super) fn is_packaged(binary: &Path) -> bool {
    installation::prefix_of(binary).is_some_and(|prefix| installation::package_marker(prefix).exists())
}

/// Saves the running binary beside `binary` as its previous version, for a rollback.
pub(super) fn keep_running(binary: &Path) -> Result<()> {
    let previous_path = installation::previous_binary(binary);
    if is_running(&previous_path) { Ok(()) } else { write_running(&previous_path, binary) }
}

/// Installs the running binary again, with its systemd units.
pub(super) fn restore_running(binary: &Path) -> Result<()> {
    write_running(binary, &installation::previous_binary(binary))?;
    if let Err(error) = refresh_installation(binary, RESTORE_TIMEOUT) {
        tracing::error!(error = chain_of(&error), "cannot restore the old units: run `skep system install`");
    }
    Ok(())
}

/// Runs the binary's installer, because each version has its own systemd units and manual pages, and the file needs its SELinux label.
pub(super) fn refresh_installation(binary: &Path, timeout: Duration) -> Result<()> {
    if !is_packaged(binary) && installation::prefix_of(binary).is_some() {
        program::run(binary, &["system", "install", "--no-start"], timeout)?;
    }
    Ok(())
}

/// Replaces `target` with the running binary. If `hard_link_source` is the running binary's file, it is hard-linked, which needs no disk space.
fn write_running(target: &Path, hard_link_source: &Path) -> Result<()> {
    let staged_file = StagedFile::sibling_of(target, ".skep.copy")?;
    if !is_running(hard_link_source) || fs::hard_link(hard_link_source, &staged_file.0).is_err() {
        copy_running(&staged_file.0).map_err(Error::file("copy the old binary to", target))?;
    }
    staged_file.rename_to(target)
}

fn copy_running(target: &Path) -> io::Result<()> {
    fs::copy(RUNNING, target)?;
    let mut label = [0; 1024];
    if let Ok(length) = getxattr(RUNNING, SELINUX_LABEL, &mut label[..]) {
        match setxattr(target, SELINUX_LABEL, &label[..length], XattrFlags::empty()) {
            // This file system uses a single SELinux label for all files.
            Err(rustix::io::Errno::OPNOTSUPP) => {}
            label_result => label_result?,
        }
    }
    File::open(target)?.sync_all()
}

pub(super) fn sha256_of(path: &Path) -> Result<String> {
    let mut file = File::open(path).map_err(Error::file("read", path))?;
    let (mut hasher, mut buffer) = (Sha256::new(), vec![0; 64 << 10]);
    loop {
        match file.read(&mut buffer).map_err(Error::file("read", path))? {
            0 => return Ok(finalize_hex_digest(hasher)),
            length => hasher.update(&buffer[..length]),
        }
    }
}

pub(in crate::executor) fn finalize_hex_digest(hasher: Sha256) -> String {
    hex::encode(hasher.finalize())
}
