//! Parses PAX sparse file records (`GNU.sparse.*`): GNU tar's versions 0.0, 0.1 and 1.0.
//!
//! The sparse file records are interpreted the same way as in Go's `archive/tar`, with one exception. An unknown sparse format version is
//! rejected, whereas Go treats the entry as an ordinary file.

use super::error::ArchiveError::{self, Malformed};
use super::pax::parse_ascii_number;

/// A sparse file's data runs, as offset and length.
pub(super) type Runs = Vec<(u64, u64)>;

/// Sparse file metadata from PAX records.
#[derive(Debug, Clone, Default)]
pub(super) struct Sparse {
    version: [Option<u64>; 2],
    /// The file's real name, which may differ from the name in the entry's header.
    pub(super) name: Option<Vec<u8>>,
    /// The file's size including holes, in bytes.
    size: Option<u64>,
    parts: Option<u64>,
    /// Alternating offsets and lengths.
    map: Vec<u64>,
}

impl Sparse {
    /// Applies one PAX record; `key` is the part after `GNU.sparse.`.
    pub(super) fn apply_record(&mut self, key: &[u8], value: &[u8]) -> Result<(), ArchiveError> {
        let parse_number =
            |value: &[u8]| parse_ascii_number(value).ok_or(Malformed("a sparse file's map is not numeric"));
        match key {
            b"major" => self.version[0] = Some(parse_number(value)?),
            b"minor" => self.version[1] = Some(parse_number(value)?),
            b"name" => self.name = Some(value.to_vec()),
            b"size" | b"realsize" => {
                let size = parse_number(value)?;
                if self.size.replace(size).is_some_and(|previous_size| previous_size != size) {
                    return Err(Malformed("a sparse file is given two sizes"));
                }
            }
            b"numblocks" => self.parts = Some(parse_number(value)?),
            b"map" if self.map.is_empty() => {
                self.map = value.split(|byte| *byte == b',').map(parse_number).collect::<Result<_, _>>()?;
            }
            b"offset" if self.map.len().is_multiple_of(2) => self.map.push(parse_number(value)?),
            b"numbytes" if !self.map.len().is_multiple_of(2) => self.map.push(parse_number(value)?),
            _ => return Err(Malformed("the records of a sparse file are out of order")),
        }
        Ok(())
    }

    /// Whether the sparse map is at the start of the entry's data, and not among the PAX records.
    pub(super) fn has_map_in_data(&self) -> Result<bool, ArchiveError> {
        match self.version {
            [None, None] | [Some(0), Some(0 | 1)] => Ok(false),
            [Some(1), Some(0)] => Ok(true),
            _ => Err(Malformed("the version of a sparse file is unknown")),
        }
    }

    /// The sparse file's size including holes; `stored_size` if the PAX records specify none.
    pub(super) fn size_with_holes(&self, stored_size: u64) -> u64 {
        self.size.unwrap_or(stored_size)
    }

    /// The sparse map stored in the PAX records.
    pub(super) fn runs_from_pax_records(&self, runs_max: usize) -> Result<Runs, ArchiveError> {
        let data_runs = runs_from_numbers(&self.map, runs_max)?;
        match self.parts {
            Some(declared_count) if declared_count != data_runs.len() as u64 => {
                Err(Malformed("a sparse file's map does not have its declared length"))
            }
            _ => Ok(data_runs),
        }
    }
}

/// Parses the sparse map at the start of a file's data: the run count, then alternating offsets and lengths, one number
/// per line.
#[derive(Debug, Default)]
pub(super) struct MapReader {
    numbers: Vec<u64>,
    digits: Vec<u8>,
}

impl MapReader {
    /// Consumes one block. Returns the map once it is complete; the rest of its last block is padding.
    pub(super) fn parse_map_block(&mut self, block: &[u8], runs_max: usize) -> Result<Option<Runs>, ArchiveError> {
        for byte in block {
            if *byte != b'\n' {
                self.digits.push(*byte);
                continue;
            }
            let number = parse_ascii_number(&std::mem::take(&mut self.digits));
            self.numbers.push(number.ok_or(Malformed("a sparse file's map is not numeric"))?);
            let run_count = usize::try_from(self.numbers[0])
                .ok()
                .filter(|run_count| *run_count <= runs_max)
                .ok_or_else(too_many_runs_error)?;
            if self.numbers.len() == 1 + 2 * run_count {
                return runs_from_numbers(&self.numbers[1..], runs_max).map(Some);
            }
        }
        // No valid number in a sparse map has as many digits as a tar block has bytes.
        match self.digits.len() < block.len() {
            true => Ok(None),
            false => Err(Malformed("a sparse file's map is not numeric")),
        }
    }
}

pub(super) fn too_many_runs_error() -> ArchiveError {
    ArchiveError::Limit("a sparse file has too many parts".into())
}

fn runs_from_numbers(numbers: &[u64], runs_max: usize) -> Result<Runs, ArchiveError> {
    let (pairs, unpaired) = numbers.as_chunks::<2>();
    if !unpaired.is_empty() {
        return Err(Malformed("the records of a sparse file are out of order"));
    }
    if pairs.len() > runs_max {
        return Err(too_many_runs_error());
    }
    Ok(pairs.iter().map(|[offset, length]| (*offset, *length)).collect())
}

/// Rejects runs that overlap, extend past the file's end, or do not add up to `stored_size`.
pub(super) fn validate_runs(data_runs: &Runs, size: u64, stored_size: u64) -> Result<(), ArchiveError> {
    let mut previous_end = 0_u64;
    let mut total_length = 0_u64;
    for (offset, length) in data_runs {
        let run_end = offset.checked_add(*length).filter(|run_end| *offset >= previous_end && *run_end <= size);
        previous_end = run_end.ok_or(Malformed("a sparse file's extents are out of order or out of range"))?;
        total_length += length;
    }
    if total_length == stored_size {
        Ok(())
    } else {
        Err(Malformed("a sparse file's extents do not add up to its stored size"))
    }
}
