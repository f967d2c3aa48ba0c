//! Incremental copies on one host, with reflinks where the file system has them.

use std::fs::{File, Metadata};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{self, Mode, OFlags};
use rustix::io::Errno;

use super::state::{Record, State, UPDATED};
use crate::error::{Context, Result};
use crate::tree::attributes::Attributes;
use crate::tree::content::{
    PAGE_BYTES, SEGMENT_BYTES, next_segment, read_segment, select_runs, set_size, write_sparse,
};
use crate::tree::inode::create_root;
use crate::tree::mirror::Mirror;
use crate::tree::stamp::Stamper;
use crate::tree::walk::Walk;
use crate::{Pass, Progress};

/// Whether files in the directory `source` can be reflinked into the directory `target`. Changes neither.
#[must_use]
pub fn supports_reflinks(source: &Path, target: &Path) -> bool {
    let create =
        |directory| fs::open(directory, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR).map(File::from);
    let (Ok(mut from), Ok(to)) = (create(source), create(target)) else { return false };
    from.write_all(&[1; PAGE_BYTES]).is_ok() && fs::ioctl_ficlone(&to, &from).is_ok()
}

/// Makes `target` a copy of `source`. It does not flush the copy.
///
/// `state` is a private directory, created if missing, that lets later passes skip work.
///
/// # Errors
/// Fails if the source cannot be read or the target cannot be written.
pub fn clone_tree(source: &Path, target: &Path, state: &Path, pass: Pass, progress: &Progress) -> Result<()> {
    let (mut walk, mut state, mut stamper) = (Walk::new(source, pass)?, State::open(state)?, Stamper::new()?);
    let mut mirror = Mirror::new(create_root(target)?);
    // The old records stay readable through their descriptor.
    state.remove_list(UPDATED)?;
    let mut records = state.create_list(UPDATED)?;
    let mut buffers = [Vec::new(), Vec::new()];
    while let Some((path, inode)) = walk.next_entry()? {
        progress.check_cancelled()?;
        if let Some(structure) = walk.classify(&path, &inode)? {
            mirror.add_structure(&path, structure)?;
            continue;
        }
        // The file's other names are linked after its record is written.
        let stamp_target = if inode.status.nlink() > 1 { Stamper::stamp_without_ctime } else { Stamper::stamp };
        let copy = mirror.add_file(&path)?;
        let record = state.find_record(&path, stamp_target(&stamper, &copy.status));
        if let Some(record) = record.filter(|record| record.source == Some(stamper.stamp(&inode.status))) {
            records.push(&record)?;
            continue;
        }
        let from = inode.open_for_reading().context("open", &path)?;
        let to = copy.open_for_writing().context("open the copy of", &path)?;
        let source = match pass {
            Pass::Live => stamper.reliable_stamp(&from, &inode.status).context("flush", &path)?,
            // A flush would add to the pause.
            Pass::Final => None,
        };
        copy_content(&from, &inode.status, &to, copy.status.len(), &mut buffers, progress).context("copy", &path)?;
        Attributes::read(&inode)
            .and_then(|attributes| attributes.apply(&to))
            .context("copy the attributes of", &path)?;
        if pass == Pass::Final {
            inode.check_unchanged(&path)?;
        }
        if source.is_some() {
            let target = stamp_target(&stamper, &to.metadata().context("copy", &path)?);
            records.push(&Record { path, source, target, has_hashes: false })?;
        }
    }
    mirror.finish()?;
    records.publish()
}

/// Reflinks the file, or else writes the pages that differ.
fn copy_content(
    from: &File,
    status: &Metadata,
    to: &File,
    old_size: u64,
    [new, old]: &mut [Vec<u8>; 2],
    progress: &Progress,
) -> io::Result<()> {
    let size = status.len();
    if old_size > size {
        to.set_len(size)?;
    }
    match fs::ioctl_ficlone(to, from) {
        Ok(()) => {
            progress.add_bytes(size);
            return set_size(to, size);
        }
        // btrfs answers EINVAL for a file without copy-on-write.
        Err(
            Errno::NOTSUP | Errno::XDEV | Errno::INVAL | Errno::NOTTY | Errno::NOSYS | Errno::AGAIN | Errno::TXTBSY,
        ) => {}
        Err(error) => return Err(error.into()),
    }
    let next = |position| {
        io::Result::Ok([next_segment(from, position, size)?, next_segment(to, position, old_size.min(size))?])
    };
    let mut position = 0;
    while let Some(offset) = next(position)?.into_iter().flatten().min() {
        progress.check_cancelled().map_err(io::Error::other)?;
        read_segment(from, offset, size, new)?;
        read_segment(to, offset, size, old)?;
        for run in select_runs(new.len(), PAGE_BYTES, |page| new[page.clone()] != old[page]) {
            progress.add_bytes(run.len() as u64);
            write_sparse(to, offset + run.start as u64, &new[run], old_size)?;
        }
        position = offset + SEGMENT_BYTES;
    }
    set_size(to, size)
}
