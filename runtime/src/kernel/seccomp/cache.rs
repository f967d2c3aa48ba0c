//! On-disk cache of compiled seccomp filters, so that starting a container neither parses nor compiles a profile.
//!
//! A file is named after its compilation inputs, and starts with the hash of its remaining content; any other file is ignored and replaced.
//! A lost race or a lost file only costs a recompilation.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

use sha2::{Digest, Sha256};

use crate::kernel::sys::FilterInstruction;

/// The cache format version. Change it whenever the filter compiler changes.
const FORMAT: &str = concat!("skep filter 3 ", env!("CARGO_PKG_VERSION"));
const HASH_LEN: usize = 32;
const INSTRUCTION_LEN: usize = 8;
/// The maximum size of a cache file, derived from the kernel's limit on BPF instructions.
const FILE_LEN_MAX: u64 = (HASH_LEN + 4096 * INSTRUCTION_LEN) as u64;

/// The cache file name for a seccomp profile and a set of capabilities on the running kernel.
pub(super) fn filter_cache_key(profile: &str, capability_set: u64) -> String {
    let kernel_release =
        nix::sys::utsname::uname().map(|name| name.release().to_string_lossy().into_owned()).unwrap_or_default();
    let mut hasher = Sha256::new();
    for part in [FORMAT, kernel_release.as_str(), profile] {
        hasher.update((part.len() as u64).to_le_bytes());
        hasher.update(part);
    }
    hasher.update(capability_set.to_le_bytes());
    hex::encode(hasher.finalize())
}

/// The cached seccomp filter, if it exists and is complete.
pub(super) fn load_cached_filter(directory: &Path, cache_key: &str) -> Option<Vec<FilterInstruction>> {
    let file = fs::OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
        .open(directory.join(cache_key))
        .ok()?;
    let metadata = file.metadata().ok()?;
    if !metadata.is_file() || metadata.uid() != 0 || metadata.mode() & 0o022 != 0 {
        return None;
    }
    let mut content = Vec::new();
    file.take(FILE_LEN_MAX + 1).read_to_end(&mut content).ok()?;
    let (hash, body) = content.split_at_checked(HASH_LEN)?;
    let (chunks, trailing_bytes) = body.as_chunks::<INSTRUCTION_LEN>();
    if body.is_empty() || !trailing_bytes.is_empty() || Sha256::digest(body).as_slice() != hash {
        return None;
    }
    let decode_instruction = |bytes: &[u8; INSTRUCTION_LEN]| {
        let [c0, c1, jump_true, jump_false, operand_byte0, operand_byte1, operand_byte2, operand_byte3] = *bytes;
        FilterInstruction {
            code: u16::from_le_bytes([c0, c1]),
            jump_true,
            jump_false,
            operand: u32::from_le_bytes([operand_byte0, operand_byte1, operand_byte2, operand_byte3]),
        }
    };
    Some(chunks.iter().map(decode_instruction).collect())
}

/// Caches a compiled seccomp filter. A failure is only logged.
pub(super) fn store_cached_filter(directory: &Path, cache_key: &str, instructions: &[FilterInstruction]) {
    let mut body = Vec::with_capacity(instructions.len() * INSTRUCTION_LEN);
    for instruction in instructions {
        body.extend(instruction.code.to_le_bytes());
        body.extend([instruction.jump_true, instruction.jump_false]);
        body.extend(instruction.operand.to_le_bytes());
    }
    let hash = Sha256::digest(&body);
    let write_cache_file = || -> std::io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        let mut file = tempfile::NamedTempFile::new_in(directory)?;
        file.write_all(&hash)?;
        file.write_all(&body)?;
        file.persist(directory.join(cache_key))?;
        Ok(())
    };
    if let Err(error) = write_cache_file() {
        tracing::debug!(%error, directory = %directory.display(), "cannot cache a compiled seccomp filter");
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn program() -> Vec<FilterInstruction> {
        let op = |number: u32| FilterInstruction {
            code: 0x15,
            jump_true: number as u8,
            jump_false: 3,
            operand: 0xdead_0000 | number,
        };
        (0..40).map(op).collect()
    }

    #[test]
    fn seccomp_cache_round_trips_filters_and_ignores_corrupt_files() {
        let directory = tempfile::tempdir().unwrap();
        let (path, key) = (directory.path().join("filters"), filter_cache_key("profile", 5));
        assert_eq!(load_cached_filter(&path, &key), None);
        store_cached_filter(&path, &key, &program());
        assert_eq!(load_cached_filter(&path, &key), Some(program()));
        let file = path.join(&key);
        let intact = fs::read(&file).unwrap();
        for damage in 0..intact.len() {
            let mut broken = intact.clone();
            broken[damage] ^= 1;
            fs::write(&file, &broken).unwrap();
            assert_eq!(load_cached_filter(&path, &key), None, "bit flipped in byte {damage}");
        }
        for length in [0, 10, 32, 40, intact.len() - 1] {
            fs::write(&file, &intact[..length]).unwrap();
            assert_eq!(load_cached_filter(&path, &key), None, "cut off at {length}");
        }
        store_cached_filter(&path, &key, &program());
        assert_eq!(load_cached_filter(&path, &key), Some(program()));
    }

    #[test]
    fn seccomp_cache_key_depends_on_profile_and_capabilities() {
        assert_ne!(filter_cache_key("a", 1), filter_cache_key("a", 2));
        assert_ne!(filter_cache_key("a", 1), filter_cache_key("b", 1));
        assert_eq!(filter_cache_key("a", 1), filter_cache_key("a", 1));
    }
}
