//! Fingerprints of the blocks of a large local copy, so that a later pass reads the source and not the copy as well.
//!
//! A fingerprint is the block's AES-GCM tag under a random key, which is faster than a cryptographic hash. Neither key nor tags leave the
//! private state directory, so two blocks collide with a probability below 2^-115, even if an attacker chooses them. The ciphertext is
//! discarded, which is why the nonce may be constant.
//!
//! A fingerprint file holds the stamp that identifies the copy's version, a key, and one tag (the fingerprint) for each block. The stamp is
//! zero while the copy changes.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use ring::aead::{AES_128_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::error::Unspecified;
use ring::rand::{SecureRandom, SystemRandom};

use crate::tree::content::{SEGMENT_BYTES, read_up_to};
use crate::tree::stamp::Stamp;

pub(super) const BLOCK_BYTES: usize = 64 << 10;
const SEGMENT_BLOCKS: usize = SEGMENT_BYTES as usize / BLOCK_BYTES;

/// One field of a fingerprint file: the copy's stamp, the key or a block's tag.
type Field = [u8; 16];

pub(super) struct Fingerprints {
    file: File,
    key: LessSafeKey,
}

/// Whether fingerprinting is fast on this CPU. Without AES instructions, reading the copy is faster.
pub(super) fn are_fast() -> bool {
    #[cfg(target_arch = "x86_64")]
    return std::arch::is_x86_feature_detected!("aes");
    #[cfg(target_arch = "aarch64")]
    return std::arch::is_aarch64_feature_detected!("aes");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    false
}

impl Fingerprints {
    /// Opens the stored block fingerprints. Those of the first `size` bytes are kept if the copy's metadata stamp is still the one with
    /// which they were saved.
    pub(super) fn open(file: File, copy_stamp: Stamp, size: u64) -> io::Result<Self> {
        let mut header = [Field::default(); 2];
        read_up_to(&file, 0, header.as_flattened_mut())?;
        let [stamp, mut key] = header;
        if stamp != copy_stamp.to_le_bytes() {
            // A new random key invalidates all stored block fingerprints.
            SystemRandom::new().fill(&mut key).map_err(cipher_error)?;
        }
        file.write_all_at([Field::default(), key].as_flattened(), 0)?;
        file.set_len(tag_position(size))?;
        Ok(Self { file, key: LessSafeKey::new(UnboundKey::new(&AES_128_GCM, &key).map_err(cipher_error)?) })
    }

    /// Stores the tags of a segment, and returns which blocks' tags have changed. The caller must copy those blocks.
    pub(super) fn update(
        &self,
        offset: u64,
        segment: &[u8],
        scratch: &mut Vec<u8>,
    ) -> io::Result<[bool; SEGMENT_BLOCKS]> {
        let mut old_tags = [Field::default(); SEGMENT_BLOCKS];
        read_up_to(&self.file, tag_position(offset), old_tags.as_flattened_mut())?;
        let mut new_tags = old_tags;
        for (block, field) in segment.chunks(BLOCK_BYTES).zip(&mut new_tags) {
            scratch.clear();
            // glibc copies larger pieces with `rep movsb`, which takes three times as long as the cipher on some AMD CPUs.
            block.chunks(2048).for_each(|piece| scratch.extend_from_slice(piece));
            let nonce = Nonce::assume_unique_for_key([0; NONCE_LEN]);
            let tag = self.key.seal_in_place_separate_tag(nonce, Aad::empty(), scratch).map_err(cipher_error)?;
            field.copy_from_slice(tag.as_ref());
        }
        if new_tags != old_tags {
            self.file.write_all_at(new_tags.as_flattened(), tag_position(offset))?;
        }
        Ok(std::array::from_fn(|index| new_tags[index] != old_tags[index]))
    }

    /// Marks the block fingerprints as valid for the completed copy, whose version the stamp `copy_stamp` identifies.
    pub(super) fn publish(self, copy_stamp: Stamp) -> io::Result<()> {
        self.file.write_all_at(&copy_stamp.to_le_bytes(), 0)
    }
}

fn tag_position(offset: u64) -> u64 {
    (2 + offset / BLOCK_BYTES as u64) * size_of::<Field>() as u64
}

fn cipher_error(_: Unspecified) -> io::Error {
    io::Error::other("cannot compute a fingerprint")
}
