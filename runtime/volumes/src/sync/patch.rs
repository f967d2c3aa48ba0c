//! Brings a local copy of a file up to date by writing the pages that differ.
//!
//! The whole source file must be read, because the kernel does not report which pages have changed. Writes through `mmap` or direct I/O
//! leave no lasting trace other than the file's timestamps.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::{Mutex, PoisonError};
use std::thread;

use super::fingerprints::{BLOCK_BYTES, Fingerprints};
use crate::Progress;
use crate::tree::content::{
    PAGE_BYTES, SEGMENT_BYTES, is_zero, next_segment, read_segment, select_runs, set_size, write_sparse,
};

/// Read buffers: one for the source and one for the copy.
pub(super) type Buffers = [Vec<u8>; 2];

/// An operation that makes the file `to` identical to the file `from`, by writing only the pages that differ.
pub(super) struct Patch<'a> {
    pub(super) from: &'a File,
    pub(super) size: u64,
    pub(super) to: &'a File,
    /// The size in bytes of the destination file before patching, capped at the source file's `size`.
    pub(super) old_size: u64,
    pub(super) fingerprints: Option<&'a Fingerprints>,
    pub(super) progress: &'a Progress,
}

impl Patch<'_> {
    /// Applies the patch on up to `thread_count` threads. The threads take segments in turn, so that the disk is still read in order.
    pub(super) fn apply(&self, thread_count: usize, buffers: &mut Buffers) -> io::Result<()> {
        let next_offset = &Mutex::new(0);
        thread::scope(|scope| {
            let run_worker = || self.copy_segments(next_offset, &mut Buffers::default());
            let workers: Vec<_> =
                (1..thread_count).flat_map(|_| thread::Builder::new().spawn_scoped(scope, run_worker)).collect();
            self.copy_segments(next_offset, buffers)?;
            workers
                .into_iter()
                .try_for_each(|worker| worker.join().map_err(|_| io::Error::other("a thread panicked"))?)
        })?;
        set_size(self.to, self.size)
    }

    fn copy_segments(&self, position: &Mutex<u64>, [new_data, old_data]: &mut Buffers) -> io::Result<()> {
        while let Some(offset) = self.take_segment(position)? {
            self.progress.check_cancelled().map_err(io::Error::other)?;
            read_segment(self.from, offset, self.size, new_data)?;
            let changed_blocks = self
                .fingerprints
                .map(|stored_fingerprints| stored_fingerprints.update(offset, new_data, old_data))
                .transpose()?;
            for changed_range in select_runs(new_data.len(), BLOCK_BYTES, |block| {
                changed_blocks.is_none_or(|changed_blocks| changed_blocks[block.start / BLOCK_BYTES])
            }) {
                self.write_differences(offset + changed_range.start as u64, &new_data[changed_range], old_data)?;
            }
        }
        Ok(())
    }

    /// Returns the offset of the next `SEGMENT_BYTES` chunk to compare, and advances the shared `position` past it. Chunks that are holes
    /// in both the source and the destination file are skipped.
    fn take_segment(&self, position: &Mutex<u64>) -> io::Result<Option<u64>> {
        let mut position = position.lock().unwrap_or_else(PoisonError::into_inner);
        let next_offsets =
            [next_segment(self.from, *position, self.size)?, next_segment(self.to, *position, self.old_size)?];
        Ok(next_offsets.into_iter().flatten().min().inspect(|offset| *position = offset + SEGMENT_BYTES))
    }

    fn write_differences(&self, offset: u64, new_data: &[u8], old_data: &mut Vec<u8>) -> io::Result<()> {
        let is_past_old_end = offset >= self.old_size;
        if !is_past_old_end {
            read_segment(self.to, offset, offset + new_data.len() as u64, old_data)?;
        }
        let page_differs = |page: Range<usize>| {
            if is_past_old_end { !is_zero(&new_data[page]) } else { new_data[page.clone()] != old_data[page] }
        };
        for changed_range in select_runs(new_data.len(), PAGE_BYTES, page_differs) {
            self.progress.add_bytes(changed_range.len() as u64);
            write_sparse(self.to, offset + changed_range.start as u64, &new_data[changed_range], self.old_size)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use proptest::prelude::*;

    use super::*;

    /// The source, the copy and the fingerprints.
    fn files() -> [File; 3] {
        std::array::from_fn(|_| tempfile::tempfile_in("/dev/shm").unwrap())
    }

    fn content(file: &File) -> Vec<u8> {
        let mut bytes = vec![0; file.metadata().unwrap().len() as usize];
        file.read_exact_at(&mut bytes, 0).unwrap();
        bytes
    }

    fn patch([from, to, stored]: &[File; 3], stamp: u128) -> Fingerprints {
        let size = from.metadata().unwrap().len();
        let old_size = to.metadata().unwrap().len().min(size);
        to.set_len(old_size).unwrap();
        let fingerprints = Fingerprints::open(stored.try_clone().unwrap(), stamp, size).unwrap();
        let patch =
            Patch { from, size, to, old_size, fingerprints: Some(&fingerprints), progress: &Progress::default() };
        patch.apply(3, &mut Buffers::default()).unwrap();
        fingerprints
    }

    #[test]
    fn incremental_file_copy_skips_blocks_only_if_the_last_copy_finished_and_is_unmodified() {
        for (is_interrupted, stamp, is_skipped) in [(false, 1, true), (false, 2, false), (true, 1, false)] {
            let files = files();
            files[0].write_all_at(&vec![7; BLOCK_BYTES], 0).unwrap();
            patch(&files, 1).publish(1).unwrap();
            if is_interrupted {
                patch(&files, 1);
            }
            files[1].write_all_at(&[8], 0).unwrap();
            patch(&files, stamp);
            assert_eq!(content(&files[1])[0] == 8, is_skipped);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn incremental_file_copy_matches_source_after_random_writes_and_truncations(
            edits in prop::collection::vec((0..4_u8, 0..2_200_000_u64, 1..1_200_000_usize), 1..12),
        ) {
            let files = files();
            for (value, offset, length) in edits {
                match value {
                    3 => files[0].set_len(offset).unwrap(),
                    _ => files[0].write_all_at(&vec![value; length], offset).unwrap(),
                }
                patch(&files, 1).publish(1).unwrap();
                prop_assert!(content(&files[0]) == content(&files[1]));
            }
        }
    }
}
