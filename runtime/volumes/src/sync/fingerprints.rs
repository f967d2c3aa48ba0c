//! Fingerprints of the blocks of a large local copy, so that a later pass reads the source and not the copy as well.
//!
//! A fingerprint is the block's AES-GCM tag under a random key, which is faster than a cryptographic hash. Neither key nor tags leave the
//! private state directory, so two blocks collide with a probability below 2^-115, even if an attacker chooses them. The ciphertext is
//! discarded, which is why the nonce may be constant.
//!
//! A fingerprint file contains the `Stamp` (metadata version) of the copied file, a random key, and one AES-GCM authentication tag per
//! block, which serves as the block's checksum. While the copied file is being modified, the stored stamp is zero, which marks the
//! checksums as invalid.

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

/// One 16-byte value in a block checksum file: the copied file's metadata `Stamp`, the AES key, or the checksum of one block.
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
    /// Opens the saved block checksums of a copied file. The checksums of its first `size` bytes are reused if `copy_stamp` shows that the
    /// copy is unmodified since they were saved. Otherwise all checksums are invalidated.
    pub(super) fn open(file: File, copy_stamp: Stamp, size: u64) -> io::Result<Self> {
        let mut header = [Field::default(); 2];
        read_up_to(&file, 0, header.as_flattened_mut())?;
        let [saved_stamp, mut aes_key] = header;
        if saved_stamp != copy_stamp.to_le_bytes() {
            // A new random key invalidates all stored block fingerprints.
            SystemRandom::new().fill(&mut aes_key).map_err(cipher_error)?;
        }
        file.write_all_at([Field::default(), aes_key].as_flattened(), 0)?;
        file.set_len(tag_position(size))?;
        Ok(Self { file, key: LessSafeKey::new(UnboundKey::new(&AES_128_GCM, &aes_key).map_err(cipher_error)?) })
    }

    /// Computes and saves the checksum of each block in `segment`, the file data at `offset`. Returns true for each block whose checksum
    /// has changed; the caller must copy those blocks.
    pub(super) fn update(
        &self,
        offset: u64,
        segment: &[u8],
        scratch: &mut Vec<u8>,
    ) -> io::Result<[bool; SEGMENT_BLOCKS]> {
        let mut old_tags = [Field::default(); SEGMENT_BLOCKS];
        read_up_to(&self.file, tag_position(offset), old_tags.as_flattened_mut())?;
        let mut new_tags = old_tags;
        for (block_data, block_checksum) in segment.chunks(BLOCK_BYTES).zip(&mut new_tags) {
            scratch.clear();
            // glibc copies larger pieces with `rep movsb`, which takes three times as long as the cipher on some AMD CPUs.
            block_data.chunks(2048).for_each(|piece| scratch.extend_from_slice(piece));
            let nonce = Nonce::assume_unique_for_key([0; NONCE_LEN]);
            let tag = self.key.seal_in_place_separate_tag(nonce, Aad::empty(), scratch).map_err(cipher_error)?;
            block_checksum.copy_from_slice(tag.as_ref());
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
