//! Splits content where restic does: at the zeros of a Rabin fingerprint. Numbers here are polynomials over GF(2).

use rustic_cdc::{Polynom, Rabin64, RollingHash64};

use super::crypto::random_bytes;
use crate::error::Result;

pub(super) const CHUNK_BYTES_MAX: usize = 8 << 20;
const CHUNK_BYTES_MIN: usize = 512 << 10;
const WINDOW_BYTES: usize = 64;
const BOUNDARY_MASK: u64 = (1 << 20) - 1;
const DEGREE: u32 = 53;

/// The content chunker. Its tables are costly to build, so one instance serves all files of a backup.
pub(super) struct Chunker(Rabin64);

impl Chunker {
    /// Creates a chunker for a repository's polynomial. Returns `None` if the polynomial has the wrong degree.
    pub(super) fn new(polynomial: u64) -> Option<Self> {
        (polynomial >> DEGREE == 1).then(|| Self(Rabin64::new_with_polynom(WINDOW_BYTES.ilog2(), &polynomial)))
    }

    /// The length of the first chunk. `data` has at least [`CHUNK_BYTES_MAX`] bytes, or is the rest of a file.
    pub(super) fn first_chunk(&self, data: &[u8]) -> usize {
        let data = &data[..data.len().min(CHUNK_BYTES_MAX)];
        let Some(window) = data.get(CHUNK_BYTES_MIN - WINDOW_BYTES..CHUNK_BYTES_MIN) else { return data.len() };
        let mut rabin = self.0.clone();
        window.iter().for_each(|byte| rabin.slide(*byte));
        for (chunk_end, byte) in (CHUNK_BYTES_MIN..).zip(&data[CHUNK_BYTES_MIN..]) {
            if rabin.hash & BOUNDARY_MASK == 0 {
                return chunk_end;
            }
            rabin.slide(*byte);
        }
        data.len()
    }
}

/// The degree is prime, so the polynomial is irreducible exactly if it divides x^(2^53) - x.
fn is_irreducible(polynomial: u64) -> bool {
    let square_mod = |value: u64| {
        (0..DEGREE).rev().fold(0, |partial_product: u64, bit| {
            Polynom::modulo(&(partial_product << 1), &polynomial) ^ (((value >> bit) & 1) * value)
        })
    };
    (0..DEGREE).fold(0b10, |value, _| square_mod(value)) == 0b10
}

/// Picks a random irreducible polynomial for a new repository's chunker. One candidate in 27 is suitable.
pub(super) fn random_polynomial() -> Result<u64> {
    loop {
        let candidate_polynomial = (u64::from_le_bytes(random_bytes()?) >> (63 - DEGREE)) | (1 << DEGREE) | 1;
        if is_irreducible(candidate_polynomial) {
            return Ok(candidate_polynomial);
        }
    }
}
