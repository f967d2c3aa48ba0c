//! Fuzzing support: valid messages with some bytes corrupted.
//!
//! Used by the tests of parsers of untrusted messages. `make fuzz` runs many more cases. Failing cases are saved in
//! `proptest-regressions` and tried first from then on.

#![allow(clippy::panic)]

use std::panic::Location;

use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::TestRunner;

/// So many at least; more where PROPTEST_CASES says so.
const CASES: u32 = 4096;

/// Shows each of many spoiled messages to `target`, which panics at what must not be.
#[track_caller]
pub fn each(sound: &[Vec<u8>], target: impl Fn(&[u8])) {
    let asked = ProptestConfig::with_source_file(Location::caller().file());
    let mut runner = TestRunner::new(ProptestConfig { cases: asked.cases.max(CASES), ..asked });
    let shown = runner.run(&spoiled(sound.to_vec()), |message| {
        target(&message);
        Ok(())
    });
    if let Err(failure) = shown {
        panic!("{failure}");
    }
}

fn spoiled(sound: Vec<Vec<u8>>) -> impl Strategy<Value = Vec<u8>> {
    let damage = (0_u8..4, any::<Index>(), proptest::collection::vec(any::<u8>(), 1..5));
    (select(sound), proptest::collection::vec(damage, 0..8)).prop_map(|(mut message, damages)| {
        for (kind, place, octets) in damages {
            let begin = place.index(message.len() + 1);
            let end = message.len().min(begin + octets.len());
            match kind {
                0 => drop(message.splice(begin..end, octets)),
                1 => drop(message.splice(begin..begin, octets)),
                2 => drop(message.drain(begin..end)),
                _ => message.truncate(begin),
            }
        }
        message
    })
}
