//! `/containers/ID/archive`, `GET /containers/ID/changes` and `GET /containers/ID/export`.

use std::io::{self, Read, Write};
use std::thread;

use skep_runtime::{ChangeKind, Owner, Placement};

use crate::docker::container::{Change, PathStat};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::host::images::compressed::decompress_verified_archive;
use crate::time::rfc3339;

impl Engine {
    /// The metadata of a path in a container. A symbolic link is not followed.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the container or the path does not exist.
    pub fn stat_in_container(&self, name: &str, path: &str) -> Result<PathStat> {
        let status = self.runtime()?.path_status(name, path)?;
        Ok(PathStat {
            name: status.name,
            size: status.size,
            mode: to_go_file_mode(status.mode),
            mtime: rfc3339(Some(status.modified)),
            link_target: status.leads_to.unwrap_or_default(),
        })
    }

    /// Writes a container path to `archive`, with the path itself as the first entry. A symbolic link is not followed.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the container or the path does not exist. Also fails if a file cannot be read or the archive
    /// cannot be written.
    pub fn copy_from_container(&self, name: &str, path: &str, archive: &mut (dyn Write + Send)) -> Result<()> {
        Ok(self.runtime()?.copy_out(name, path, false, archive)?)
    }

    /// Extracts an archive, plain or compressed, into a container's directory. Only with `allow_type_change` may a non-directory replace a
    /// directory, or the reverse.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the container or the directory does not exist, [`crate::ErrorKind::BadArgument`] for invalid input
    /// such as an unreadable archive. Also fails if a file cannot be written.
    pub fn copy_into_container(
        &self,
        name: &str,
        path: &str,
        owner: Owner,
        allow_type_change: bool,
        archive: &mut dyn Read,
    ) -> Result<()> {
        let placement = if allow_type_change { Placement::InPlaceOf } else { Placement::Within };
        let runtime = self.runtime()?;
        let read_error = |error: io::Error| Error::bad_argument(format!("cannot read the archive: {error}"));
        let mut archive = decompress_verified_archive(archive, &self.roots().root).map_err(read_error)?;
        let (mut reader, mut writer) = skep_runtime::archive_pipe().map_err(Error::pipe)?;
        thread::scope(|scope| {
            let extract_thread = thread::Builder::new().spawn_scoped(scope, move || -> skep_runtime::Result<()> {
                runtime.copy_in(name, path, placement, owner, &mut reader)?;
                // Drain what follows the archive, so that the writer does not get a broken pipe.
                io::copy(&mut reader, &mut io::sink()).ok();
                Ok(())
            });
            let extract_thread = extract_thread.map_err(Error::pipe)?;
            let write_result = io::copy(&mut archive, &mut writer);
            drop(writer);
            let extract_result = extract_thread.join().unwrap_or_else(|_| {
                Err(skep_runtime::Error::System { call: "copy", source: io::ErrorKind::Interrupted.into() })
            });
            match write_result {
                // On a broken pipe the extracting thread failed first, and its error is the one to report.
                Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(read_error(error)),
                _ => Ok(extract_result?),
            }
        })
    }

    /// Calls `on_change` for each file that differs from the container's image, directories before their contents.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the container does not exist. Also fails if a file cannot be read or `on_change` fails.
    pub fn container_changes(
        &self,
        name: &str,
        on_change: &mut (dyn FnMut(Change) -> io::Result<()> + Send),
    ) -> Result<()> {
        let convert_kind = |kind: ChangeKind| match kind {
            ChangeKind::Modified => 0,
            ChangeKind::Added => 1,
            ChangeKind::Deleted => 2,
        };
        let mut on_change = |change: &skep_runtime::Change<'_>| {
            on_change(Change { path: format!("/{}", change.path.display()), kind: convert_kind(change.kind) })
        };
        Ok(self.runtime()?.changes(name, &mut on_change)?)
    }

    /// Writes a container's files to `archive`, excluding its mounts.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the container does not exist. Also fails if a file cannot be read or the archive cannot be
    /// written.
    pub fn export_container(&self, name: &str, archive: &mut (dyn Write + Send)) -> Result<()> {
        Ok(self.runtime()?.export(name, archive)?)
    }
}

/// Converts a Unix mode to Go's `FileMode`, whose type bits differ from the kernel's.
fn to_go_file_mode(mode: u32) -> u32 {
    const DIRECTORY: u32 = 1 << 31;
    const SYMLINK: u32 = 1 << 27;
    const DEVICE: u32 = 1 << 26;
    const NAMED_PIPE: u32 = 1 << 25;
    const SOCKET: u32 = 1 << 24;
    const CHARACTER_DEVICE: u32 = 1 << 21;
    const SPECIAL: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];
    let file_type_bits = match mode & 0o170_000 {
        0o040_000 => DIRECTORY,
        0o120_000 => SYMLINK,
        0o060_000 => DEVICE,
        0o020_000 => DEVICE | CHARACTER_DEVICE,
        0o010_000 => NAMED_PIPE,
        0o140_000 => SOCKET,
        _ => 0,
    };
    let special_bits = SPECIAL.iter().filter(|(bit, _)| mode & bit != 0).map(|(_, bit)| bit).sum::<u32>();
    file_type_bits | special_bits | mode & 0o777
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unix_file_mode_converts_to_go_file_mode() {
        assert_eq!(to_go_file_mode(0o100_644), 0o644);
        assert_eq!(to_go_file_mode(0o041_777), 0x8010_01ff);
        assert_eq!(to_go_file_mode(0o120_777), 0x0800_01ff);
        assert_eq!(to_go_file_mode(0o104_755), 0x0080_01ed);
        assert_eq!(to_go_file_mode(0o020_620), 0x0420_0190);
    }
}
