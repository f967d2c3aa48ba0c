//! The format of a pack: encrypted blobs, an encrypted header that lists them, and the header's length.

use std::num::NonZeroU32;
use std::ops::Range;

use rustic_core::repofile::BlobType;
use rustic_core::{FileType, Id};
use serde::{Deserialize, Serialize};
use zstd::bulk::Decompressor;

use super::backend::Backend;
use super::crypto::{Cipher, OVERHEAD_BYTES, sha256};
use super::store::{Object, object_name};
use crate::error::Result;

const HEADER_BYTES_MAX: u64 = 16 << 20;
/// Flags in the type byte of a restic pack header entry: whether the blob is a directory tree rather than file data, and whether it is
/// compressed.
const TREE: u8 = 1;
const COMPRESSED: u8 = 2;

/// A file may have the same content as a tree, so the ID alone does not identify a blob.
pub(super) type BlobKey = (Id, BlobType);

/// A blob in a pack, as an index file lists it.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Blob {
    pub(super) id: Id,
    #[serde(rename = "type")]
    pub(super) kind: BlobType,
    pub(super) offset: u32,
    pub(super) length: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) uncompressed_length: Option<NonZeroU32>,
    /// True if the restic pack file that contains this blob is missing or damaged, and the blob has not been read from it successfully.
    #[serde(skip)]
    pub(super) is_lost: bool,
}

impl Blob {
    pub(super) fn key(&self) -> BlobKey {
        (self.id, self.kind)
    }

    pub(super) fn range_in_pack(&self) -> Range<u64> {
        self.offset.into()..u64::from(self.offset) + u64::from(self.length)
    }

    pub(super) fn content_length(&self) -> u64 {
        self.uncompressed_length.map_or(self.length.saturating_sub(OVERHEAD_BYTES), NonZeroU32::get).into()
    }

    /// Returns the blob's bytes within `pack_slice`, a slice of its pack that begins at offset `slice_offset`. The result is empty if
    /// `pack_slice` is too short.
    pub(super) fn stored_in<'a>(&self, pack_slice: &'a [u8], slice_offset: u64) -> &'a [u8] {
        let range = self.range_in_pack();
        pack_slice.get((range.start - slice_offset) as usize..(range.end - slice_offset) as usize).unwrap_or_default()
    }

    /// Returns the blob's content, if the content matches the blob's ID.
    pub(super) fn decode(
        &self,
        ciphertext: &[u8],
        cipher: &Cipher,
        decompressor: &mut Decompressor<'_>,
    ) -> Option<Vec<u8>> {
        let mut content = cipher.decrypt(ciphertext)?;
        if let Some(length) = self.uncompressed_length {
            content = decompressor.decompress(&content, length.get() as usize).ok()?;
        }
        (content.len() as u64 == self.content_length() && sha256(&content) == self.id).then_some(content)
    }
}

/// The size of a pack with these blobs.
pub(super) fn pack_size(blobs: &[Blob]) -> u64 {
    let size_with_header_entry =
        |blob: &Blob| u64::from(blob.length) + if blob.uncompressed_length.is_some() { 41 } else { 37 };
    blobs.iter().map(size_with_header_entry).sum::<u64>() + u64::from(OVERHEAD_BYTES) + 4
}

pub(super) fn append_header(pack: &mut Vec<u8>, blobs: &[Blob], cipher: &Cipher) -> Result<()> {
    let mut header = Vec::new();
    for blob in blobs {
        let type_bits = if blob.kind == BlobType::Tree { TREE } else { 0 };
        header.push(type_bits | blob.uncompressed_length.map_or(0, |_| COMPRESSED));
        header.extend(blob.length.to_le_bytes());
        header.extend(blob.uncompressed_length.iter().flat_map(|length| length.get().to_le_bytes()));
        // `Id` does not expose its bytes.
        header.extend(hex::decode(blob.id.to_hex().as_str()).unwrap_or_default());
    }
    let header = cipher.encrypt(&header)?;
    pack.extend(&header);
    pack.extend((header.len() as u32).to_le_bytes());
    Ok(())
}

/// The blobs that a pack's header lists; none if the header is damaged.
pub(super) fn read_header(backend: &Backend, pack: &Object) -> Result<Vec<Blob>> {
    let name = object_name(FileType::Pack, &pack.id);
    let read_range = |range| backend.store.read(&name, Some(range))?.ok_or_else(|| backend.changed());
    let Some(header_end) = pack.size.checked_sub(4) else { return Ok(Vec::new()) };
    let header_length =
        read_range(header_end..pack.size)?.first_chunk().map_or(0, |bytes| u64::from(u32::from_le_bytes(*bytes)));
    if header_length == 0 || header_length > header_end.min(HEADER_BYTES_MAX) {
        return Ok(Vec::new());
    }
    let header = backend.cipher.decrypt(&read_range(header_end - header_length..header_end)?);
    Ok(header.and_then(|header| parse_header(&header)).unwrap_or_default())
}

fn parse_header(mut header: &[u8]) -> Option<Vec<Blob>> {
    fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
        bytes.split_off(..N)?.try_into().ok()
    }
    let (mut blobs, mut offset) = (Vec::new(), 0);
    while let Some([flags]) = take(&mut header) {
        let blob_type = if flags & TREE == 0 { BlobType::Data } else { BlobType::Tree };
        let length = u32::from_le_bytes(take(&mut header)?);
        let uncompressed_length = match flags & !TREE {
            0 => None,
            COMPRESSED => NonZeroU32::new(u32::from_le_bytes(take(&mut header)?)),
            _ => return None,
        };
        blobs.push(Blob {
            id: Id::new(take(&mut header)?),
            kind: blob_type,
            offset,
            length,
            uncompressed_length,
            is_lost: false,
        });
        offset = offset.checked_add(length)?;
    }
    Some(blobs)
}
