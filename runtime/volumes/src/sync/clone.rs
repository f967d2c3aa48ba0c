//! Incremental copies on one host, with reflinks where the file system has them.

use std::fs::File;
use std::io::{self};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{self};
use rustix::io::Errno;

use super::fingerprints::{self, Fingerprints};
use super::patch::{Buffers, Patch};
use super::state::{Record, State, UPDATED};
use crate::error::{Context, Result};
use crate::tree::attributes::Attributes;
use crate::tree::content::set_size;
use crate::tree::inode::{Inode, create_root};
use crate::tree::mirror::Mirror;
use crate::tree::stamp::Stamper;
use crate::tree::walk::Walk;
use crate::{Pass, Progress};

/// The minimum size of a file that is treated as large. Large files may get per-block checksums to speed up later passes, and are copied by
/// several threads in the final pass.
const LARGE_FILE_BYTES: u64 = 4 << 20;
const THREADS_MAX: usize = 8;

/// Makes `target` a copy of `source`. It does not flush the copy.
///
/// `state_dir` is a directory used only by this copy operation, and is created if missing. It records which files were copied, so that
/// later calls can skip unchanged files.
///
/// # Errors
/// Fails if the source cannot be read or the target cannot be written.
pub fn clone_tree(source: &Path, target: &Path, state_dir: &Path, pass: Pass, progress: &Progress) -> Result<()> {
    clone_with_cache(source, target, state_dir, pass, progress, skep_common::procfs::memory_total_bytes() / 8)
}

/// Implements `clone_tree`. The first `cache_bytes` of file data get no per-block checksums. Their copies are expected to stay in the page
/// cache, where comparing the bytes directly is faster.
fn clone_with_cache(
    source: &Path,
    target: &Path,
    state_dir: &Path,
    pass: Pass,
    progress: &Progress,
    cache_bytes: u64,
) -> Result<()> {
    let (mut source_walk, mut sync_state, mut stamper) =
        (Walk::new(source, pass)?, State::open(state_dir)?, Stamper::new()?);
    let mut target_tree = Mirror::new(create_root(target)?);
    // The previous pass's file records stay readable through their open descriptor after the list is removed.
    sync_state.remove_list(UPDATED)?;
    let mut records = sync_state.create_list(UPDATED)?;
    let thread_count = if pass == Pass::Final { skep_common::procfs::processor_count().min(THREADS_MAX) } else { 1 };
    let mut copier = Copier {
        threads: thread_count,
        cache_bytes,
        buffers: Buffers::default(),
        device_without_reflinks: None,
        progress,
    };
    while let Some((path, inode)) = source_walk.next_entry()? {
        progress.check_cancelled()?;
        if let Some(structure) = source_walk.classify(&path, &inode)? {
            target_tree.add_structure(&path, structure)?;
            continue;
        }
        copier.cache_bytes = copier.cache_bytes.saturating_sub(inode.status.len());
        // Ignore the target's ctime if the file has several hard links. The other links are created after the file's metadata is recorded,
        // and each one changes the ctime.
        let stamp_target = if inode.status.nlink() > 1 { Stamper::stamp_without_ctime } else { Stamper::stamp };
        let target_inode = target_tree.add_file(&path)?;
        let record = sync_state.find_record(&path, stamp_target(&stamper, &target_inode.status));
        if let Some(record) = record.filter(|record| record.source == Some(stamper.stamp(&inode.status))) {
            records.push(&record)?;
            continue;
        }
        let source_file = inode.open_for_reading().context("open", &path)?;
        let target_file = target_inode.open_for_writing().context("open the copy of", &path)?;
        let source = match pass {
            Pass::Live => stamper.reliable_stamp(&source_file, &inode.status).context("flush", &path)?,
            // Do not record the source file's version in the final pass. Recording it reliably requires flushing the file to disk, which
            // would keep the volume's containers paused for longer.
            Pass::Final => None,
        };
        let open_fingerprints = |size| {
            Fingerprints::open(sync_state.open_fingerprints(&target_inode)?, stamper.stamp(&target_inode.status), size)
        };
        let block_checksums = copier
            .copy((&inode, &source_file), (&target_inode, &target_file), open_fingerprints)
            .context("copy", &path)?;
        Attributes::read(&inode)
            .and_then(|attributes| attributes.apply(&target_file))
            .context("copy the attributes of", &path)?;
        if pass == Pass::Final {
            inode.check_unchanged(&path)?;
        }
        if let Some(block_checksums) = block_checksums {
            target_file
                .metadata()
                .and_then(|status| block_checksums.publish(stamper.stamp(&status)))
                .context("copy", &path)?;
        }
        if source.is_some() {
            let target = stamp_target(&stamper, &target_file.metadata().context("copy", &path)?);
            records.push(&Record { path, source, target, has_hashes: false })?;
        }
    }
    target_tree.finish()?;
    records.publish()
}

/// Copies the content of the files of one pass.
struct Copier<'a> {
    threads: usize,
    /// How much more of the tree is expected to fit into the page cache.
    cache_bytes: u64,
    buffers: Buffers,
    device_without_reflinks: Option<u64>,
    progress: &'a Progress,
}

impl Copier<'_> {
    /// Copies a file with a reflink if possible, and otherwise writes only the pages that differ from the target. Returns the block
    /// checksums, if any, for the caller to save for the next pass.
    fn copy(
        &mut self,
        (source_inode, source_file): (&Inode, &File),
        (target_inode, target_file): (&Inode, &File),
        open_fingerprints: impl FnOnce(u64) -> io::Result<Fingerprints>,
    ) -> io::Result<Option<Fingerprints>> {
        let size = source_inode.status.len();
        if target_inode.status.len() > size {
            target_file.set_len(size)?;
        }
        if self.reflink(source_inode.status.dev(), source_file, target_file)? {
            self.progress.add_bytes(size);
            return set_size(target_file, size).map(|()| None);
        }
        let (old_size, is_large) = (target_inode.status.len().min(size), size >= LARGE_FILE_BYTES);
        let fingerprints = (is_large && self.cache_bytes == 0 && fingerprints::are_fast())
            .then(|| open_fingerprints(size))
            .transpose()?;
        let file_patch = Patch {
            from: source_file,
            size,
            to: target_file,
            old_size,
            fingerprints: fingerprints.as_ref(),
            progress: self.progress,
        };
        file_patch.apply(if is_large { self.threads } else { 1 }, &mut self.buffers)?;
        Ok(fingerprints)
    }

    fn reflink(&mut self, device: u64, source_file: &File, target_file: &File) -> io::Result<bool> {
        if self.device_without_reflinks == Some(device) {
            return Ok(false);
        }
        match fs::ioctl_ficlone(target_file, source_file) {
            Ok(()) => return Ok(true),
            Err(Errno::NOTSUP | Errno::NOTTY | Errno::NOSYS) => self.device_without_reflinks = Some(device),
            // btrfs returns EINVAL for a file without copy-on-write.
            Err(Errno::XDEV | Errno::INVAL | Errno::AGAIN | Errno::TXTBSY) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn clone_of_large_file_is_exact_after_change_that_keeps_mtime() {
        for cache_bytes in [0, u64::MAX] {
            let root = tempfile::tempdir_in("/dev/shm").unwrap();
            let [source, target, state] = ["source", "target", "state"].map(|name| root.path().join(name));
            std::fs::create_dir(&source).unwrap();
            let file = File::create(source.join("file")).unwrap();
            file.write_all_at(&vec![1; LARGE_FILE_BYTES as usize + 5], 0).unwrap();
            for (pass, offset) in [(Pass::Live, 0), (Pass::Live, 70_000), (Pass::Final, LARGE_FILE_BYTES)] {
                file.write_all_at(b"new", offset).unwrap();
                file.set_modified(std::time::UNIX_EPOCH).unwrap();
                clone_with_cache(&source, &target, &state, pass, &Progress::default(), cache_bytes).unwrap();
                assert!(std::fs::read(source.join("file")).unwrap() == std::fs::read(target.join("file")).unwrap());
            }
        }
    }
}
