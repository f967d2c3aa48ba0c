//! Fuzzing support: valid messages with some bytes corrupted.
//!
//! Used by the tests of parsers of untrusted messages. `make fuzz` runs many more cases. Failing cases are saved in
//! `proptest-regressions` and tried first from then on.

#![allow(clippy::panic)]

use std::panic::Location;

use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::TestRunner;

/// The minimum number of cases; PROPTEST_CASES can raise it.
const CASES: u32 = 4096;

/// Passes many corrupted messages to `target`, which panics on a violation.
#[track_caller]
pub fn each(valid: &[Vec<u8>], target: impl Fn(&[u8])) {
    let config = ProptestConfig::with_source_file(Location::caller().file());
    let mut runner = TestRunner::new(ProptestConfig { cases: config.cases.max(CASES), ..config });
    let result = runner.run(&spoiled(valid.to_vec()), |message| {
        target(&message);
        Ok(())
    });
    if let Err(failure) = result {
        panic!("{failure}");
    }
}

fn spoiled(valid: Vec<Vec<u8>>) -> impl Strategy<Value = Vec<u8>> {
    let damage = (0_u8..4, any::<Index>(), proptest::collection::vec(any::<u8>(), 1..5));
    (select(valid), proptest::collection::vec(damage, 0..8)).prop_map(|(mut message, damages)| {
        for (kind, position, octets) in damages {
            let start = position.index(message.len() + 1);
            let end = message.len().min(start + octets.len());
            match kind {
                0 => drop(message.splice(start..end, octets)),
                1 => drop(message.splice(start..start, octets)),
                2 => drop(message.drain(start..end)),
                _ => message.truncate(start),
            }
        }
        message
    })
}
