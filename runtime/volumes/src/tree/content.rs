//! Reads and writes the content of sparse files.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use rustix::fs::{self, FallocateFlags, SeekFrom};
use rustix::io::Errno;

pub(crate) const PAGE_BYTES: usize = 4096;
/// Files are read in aligned segments of this size.
pub(crate) const SEGMENT_BYTES: u64 = 1 << 20;

/// The disk space that a copy leaves free, or 5 % of the file system if that is less.
const HEADROOM_BYTES: u64 = 256 << 20;

pub(crate) fn is_zero(data: &[u8]) -> bool {
    static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];
    data.chunks(PAGE_BYTES).all(|page| page == &ZEROS[..page.len()])
}

/// Seeks and returns the new offset; `None` past the end of the file.
fn seek(file: &File, position: SeekFrom) -> io::Result<Option<u64>> {
    match fs::seek(file, position) {
        Err(Errno::NXIO) => Ok(None),
        seek_result => Ok(Some(seek_result?)),
    }
}

/// The first range within `from..size` that is not a hole.
pub(crate) fn next_extent(file: &File, from: u64, size: u64) -> io::Result<Option<Range<u64>>> {
    let Some(start) = next_data(file, from, size)? else { return Ok(None) };
    Ok(seek(file, SeekFrom::Hole(start))?.map(|end| start..end.clamp(start + 1, size)))
}

pub(crate) fn next_data(file: &File, from: u64, size: u64) -> io::Result<Option<u64>> {
    if from >= size {
        return Ok(None);
    }
    Ok(seek(file, SeekFrom::Data(from))?.filter(|start| *start < size))
}

/// Returns the offset of the next `SEGMENT_BYTES` chunk of a sparse file that is not entirely a hole, searching from offset `from`.
pub(crate) fn next_segment(file: &File, from: u64, size: u64) -> io::Result<Option<u64>> {
    Ok(next_data(file, from, size)?.map(|start| start - start % SEGMENT_BYTES))
}

/// Reads the segment at `offset` as if the file had `size` bytes.
pub(crate) fn read_segment(file: &File, offset: u64, size: u64, buffer: &mut Vec<u8>) -> io::Result<()> {
    buffer.resize((size - offset).min(SEGMENT_BYTES) as usize, 0);
    let length = read_up_to(file, offset, buffer)?;
    buffer[length..].fill(0);
    Ok(())
}

/// Fills the buffer, unless the file ends first. Returns the number of bytes read.
pub(crate) fn read_up_to(file: &File, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
    let mut bytes_read = 0;
    while bytes_read < buffer.len() {
        match file.read_at(&mut buffer[bytes_read..], offset + bytes_read as u64) {
            Ok(0) => break,
            Ok(count) => bytes_read += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(bytes_read)
}

/// Splits `0..total_bytes` into blocks, and returns the runs of consecutive blocks that `is_block_selected` accepts.
pub(crate) fn select_runs(
    total_bytes: usize,
    block_bytes: usize,
    is_block_selected: impl Fn(Range<usize>) -> bool,
) -> Vec<Range<usize>> {
    let mut selected_ranges: Vec<Range<usize>> = Vec::new();
    let blocks = (0..total_bytes).step_by(block_bytes).map(|start| start..total_bytes.min(start + block_bytes));
    for block in blocks.filter(|block| is_block_selected(block.clone())) {
        match selected_ranges.last_mut() {
            Some(run) if run.end == block.start => run.end = block.end,
            _ => selected_ranges.push(block),
        }
    }
    selected_ranges
}

/// Fails with `ENOSPC` if writing `bytes` would nearly fill the disk, because a database that shares the disk would crash once it is full.
fn check_headroom(file: &File, bytes: u64) -> io::Result<()> {
    let fs_stats = fs::fstatvfs(file)?;
    let [total_bytes, free_bytes] =
        [fs_stats.f_blocks, fs_stats.f_bavail].map(|blocks| blocks.saturating_mul(fs_stats.f_frsize));
    // Some file systems report no size.
    if total_bytes != 0 && free_bytes < bytes + HEADROOM_BYTES.min(total_bytes / 20) {
        Err(Errno::NOSPC.into())
    } else {
        Ok(())
    }
}

/// Writes data, with holes for pages of zeros. The file has no earlier data beyond `old_size`. The caller sets the final size.
pub(crate) fn write_sparse(file: &File, offset: u64, data: &[u8], old_size: u64) -> io::Result<()> {
    check_headroom(file, data.len() as u64)?;
    let (head, rest) = data.split_at(data.len().min(offset.wrapping_neg() as usize % PAGE_BYTES));
    for (offset, data) in [(offset, head), (offset + head.len() as u64, rest)] {
        for page_range in select_runs(data.len(), PAGE_BYTES, |page| !is_zero(&data[page])) {
            file.write_all_at(&data[page_range.clone()], offset + page_range.start as u64)?;
        }
        for page_range in select_runs(data.len(), PAGE_BYTES, |page| offset < old_size && is_zero(&data[page])) {
            let start = offset + page_range.start as u64;
            match fs::fallocate(
                file,
                FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                start,
                page_range.len() as u64,
            ) {
                Err(Errno::NOTSUP) => file.write_all_at(&data[page_range], start)?,
                syscall_result => syscall_result?,
            }
        }
    }
    Ok(())
}

/// Sets the size if it differs: truncating can start a flush.
pub(crate) fn set_size(file: &File, size: u64) -> io::Result<()> {
    if file.metadata()?.len() == size { Ok(()) } else { file.set_len(size) }
}
