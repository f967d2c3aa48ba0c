//! Framing of Raft log records, and telling a torn write from corruption.
//!
//! On disk, a record consists of the marker `RECORD_MAGIC`, the ciphertext's length and the ciphertext. The encryption authenticates the
//! record's sequence number, so reordered records fail to decrypt. Only the Raft log storage uses this module.

use openraft::{Entry, LogId, Vote};
use serde::{Deserialize, Serialize};

use super::encryption::ENCRYPTION_OVERHEAD;
use super::{DiskKey, RaftId, TypeConfig, codec};

const RECORD_MAGIC: &[u8; 4] = b"\xf5rec";
/// The unit that a disk writes atomically, in bytes.
const SECTOR: usize = 512;
/// Size of the frame marker and length field.
pub(super) const FRAME_HEADER_BYTES: usize = 8;
const RECORD_BYTES_MAX: usize = 256 << 20;
/// Minimum record size: an empty append, encoded, encrypted and framed.
const RECORD_BYTES_MIN: usize = FRAME_HEADER_BYTES + ENCRYPTION_OVERHEAD + 9;

/// An entry of the log.
pub(super) type LogEntry = Entry<TypeConfig>;

/// The unit of writing to the log file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Record {
    /// Stores this member's Raft election vote, replacing any earlier vote in the log.
    Vote(Vote<RaftId>),
    /// Entries appended to the log.
    Append(Vec<LogEntry>),
    /// Deletes the entries from this index on.
    Truncate(u64),
    /// Deletes the entries up to this one.
    Purge(LogId<RaftId>),
}

/// Encodes a record in its on-disk form.
///
/// # Errors
/// If the record is too long to be read back.
pub(super) fn encode_record(log_record: &Record, record_number: u64, key: &DiskKey) -> Result<Vec<u8>, std::io::Error> {
    let plaintext = codec::encode(log_record)?;
    let ciphertext = key.encrypt(&record_number.to_le_bytes(), plaintext).map_err(std::io::Error::other)?;
    let length = checked_record_length(ciphertext.len())?;
    let mut bytes = Vec::with_capacity(FRAME_HEADER_BYTES + ciphertext.len());
    bytes.extend_from_slice(RECORD_MAGIC);
    bytes.extend_from_slice(&length.to_le_bytes());
    bytes.extend(ciphertext);
    Ok(bytes)
}

/// Rejects a record that would be too long to read back.
fn checked_record_length(bytes: usize) -> Result<u32, std::io::Error> {
    let length = u32::try_from(bytes).ok().filter(|_| bytes <= RECORD_BYTES_MAX);
    length.ok_or_else(|| std::io::Error::other(format!("a record of {bytes} bytes is too long for the raft log")))
}

/// Decodes the record at the start of `content` and returns it with its size; `None` if it is incomplete or fails
/// authentication.
pub(super) fn decode_record(content: &[u8], record_number: u64, key: &DiskKey) -> Option<(Record, usize)> {
    let (frame_header, body) = content.split_at_checked(FRAME_HEADER_BYTES)?;
    let (magic, length) = frame_header.split_at(RECORD_MAGIC.len());
    let length = usize::try_from(u32::from_le_bytes(length.try_into().ok()?)).ok()?;
    if magic != RECORD_MAGIC || length > RECORD_BYTES_MAX {
        return None;
    }
    let plaintext = key.decrypt(&record_number.to_le_bytes(), body.get(..length)?).ok()?;
    let record = codec::decode(&plaintext).ok()?;
    Some((record, FRAME_HEADER_BYTES + length))
}

/// Whether `tail` is a torn write: what a crash leaves of the record being written. `tail` starts at file offset `file_offset`,
/// where record `record_number` failed to decode. It is not torn if that record was written completely, or if another starts
/// after it.
///
/// A corrupt region may have destroyed several records, so a later record is tried with every sequence number that the region's size
/// allows. Two consecutive frames count as a later record even without decryption. Four random bytes are unlikely to match `RECORD_MAGIC`
/// and be followed by a length that points to another match.
pub(super) fn is_torn_write(tail: &[u8], file_offset: usize, record_number: u64, key: &DiskKey) -> bool {
    let frame_offsets = || (1..tail.len()).filter(|offset| tail[*offset..].starts_with(RECORD_MAGIC));
    let has_next_record =
        bytes_after_frame(tail).is_some_and(|following_bytes| following_bytes.starts_with(RECORD_MAGIC));
    // If the very first record fails to decrypt and more data follows, the file belongs to another node.
    let is_from_other_node =
        record_number == 0 && bytes_after_frame(tail).is_some_and(|following_bytes| !following_bytes.is_empty());
    let has_consecutive_records = || {
        frame_offsets().any(|offset| {
            bytes_after_frame(&tail[offset..]).is_some_and(|following_bytes| following_bytes.starts_with(RECORD_MAGIC))
        })
    };
    let has_decryptable_record = || {
        frame_offsets().any(|offset| {
            let max_lost_records = (offset / RECORD_BYTES_MIN) as u64;
            bytes_after_frame(&tail[offset..]).is_some()
                && (record_number + 1..=record_number + max_lost_records.max(1))
                    .any(|later_number| decode_record(&tail[offset..], later_number, key).is_some())
        })
    };
    !(has_next_record
        || is_from_other_node
        || was_fully_written(tail, file_offset, record_number, key)
        || has_consecutive_records()
        || has_decryptable_record())
}

/// Whether the record at the start of `tail` was fully written and corrupted later. A crash leaves only a truncated
/// file or sectors that are still zero.
fn was_fully_written(tail: &[u8], file_offset: usize, record_number: u64, key: &DiskKey) -> bool {
    if tail.len() < FRAME_HEADER_BYTES {
        return false;
    }
    let is_zero = |part: &[u8]| part.iter().all(|byte| *byte == 0);
    let first_sector = SECTOR - file_offset % SECTOR;
    let (head, rest) = tail.split_at(tail.len().min(first_sector));
    if is_zero(head) {
        return false;
    }
    // Only part of the frame header reached the disk, so its length field is invalid.
    if head.len() < FRAME_HEADER_BYTES && is_zero(&rest[..rest.len().min(SECTOR)]) {
        return false;
    }
    if !tail.starts_with(RECORD_MAGIC) {
        return true;
    }
    // If the length is damaged, find the record's end by trial decryption: the record itself may end in zeros.
    let written_len = tail.len() - tail.iter().rev().take_while(|byte| **byte == 0).count();
    let decrypts_up_to = |end_offset| {
        tail.get(FRAME_HEADER_BYTES..end_offset)
            .is_some_and(|body| key.decrypt(&record_number.to_le_bytes(), body).is_ok())
    };
    if (written_len..=written_len + ENCRYPTION_OVERHEAD).any(decrypts_up_to) {
        return true;
    }
    let Some(trailing_bytes) = bytes_after_frame(tail) else { return false };
    let record = &tail[..tail.len() - trailing_bytes.len()];
    let rest = &record[record.len().min(first_sector)..];
    !is_zero(trailing_bytes) || !rest.chunks(SECTOR).any(is_zero)
}

/// The bytes after the frame at the start of `content`; `None` if the frame is missing or incomplete.
fn bytes_after_frame(content: &[u8]) -> Option<&[u8]> {
    let (frame_header, body) = content.split_at_checked(FRAME_HEADER_BYTES)?;
    let (magic, length) = frame_header.split_at(RECORD_MAGIC.len());
    let length = usize::try_from(u32::from_le_bytes(length.try_into().ok()?)).ok()?;
    if magic != RECORD_MAGIC || length > RECORD_BYTES_MAX { None } else { body.get(length..) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_raft_log_record_is_rejected() {
        assert!(checked_record_length(RECORD_BYTES_MAX).is_ok());
        assert!(checked_record_length(RECORD_BYTES_MAX + 1).is_err());
    }

    #[test]
    fn raft_record_with_any_missing_sectors_is_detected_as_torn() {
        let key = DiskKey::new(&[3; 32]).unwrap();
        let payload = openraft::EntryPayload::Normal(crate::raft::types::Transaction(vec![7; 1_200].into()));
        let record = encode_record(&Record::Append(vec![Entry { log_id: LogId::default(), payload }]), 5, &key);
        let record = record.unwrap();
        for at in 0..SECTOR {
            let sectors = (at + record.len()).div_ceil(SECTOR);
            for written_mask in 0..(1 << sectors) - 1 {
                let is_written = |offset| written_mask >> ((at + offset) / SECTOR) & 1 == 1;
                let mut tail: Vec<_> =
                    (0..).zip(&record).map(|(at, byte)| if is_written(at) { *byte } else { 0 }).collect();
                tail.resize(record.len() + SECTOR, 0);
                assert!(is_torn_write(&tail, at, 5, &key), "at {at}, sectors {written_mask:b}");
            }
        }
    }

    #[test]
    fn raft_records_are_at_least_minimum_record_size() {
        let key = DiskKey::new(&[3; 32]).unwrap();
        assert_eq!(encode_record(&Record::Append(Vec::new()), 0, &key).unwrap().len(), RECORD_BYTES_MIN);
        for record in [Record::Append(Vec::new()), Record::Truncate(0), Record::Vote(Vote::default())] {
            assert!(encode_record(&record, 0, &key).unwrap().len() >= RECORD_BYTES_MIN);
        }
    }
}
