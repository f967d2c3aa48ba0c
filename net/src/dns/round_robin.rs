//! Round-robin DNS: chooses which of a name's addresses comes first. Each question has its own counter: with a shared
//! one, a client that alternates two queries would always get the same of two addresses.

use std::collections::HashMap;

use super::answer::{self, Transport};

/// The maximum number of round-robin counters; beyond it, all counters are reset.
const COUNTERS_MAX: usize = 256;

/// A rotation counter for each DNS question and transport.
#[derive(Debug, Default)]
pub(super) struct RoundRobin(HashMap<(Vec<u8>, Transport), usize>);

impl RoundRobin {
    /// Increments and returns the counter of this question and transport, which starts at `initial_value`.
    pub(super) fn next_rotation(
        &mut self,
        request: &[u8],
        transport: Transport,
        initial_value: impl FnOnce() -> usize,
    ) -> usize {
        if self.0.len() > COUNTERS_MAX {
            self.0.clear();
        }
        let counter = self.0.entry((answer::question_key(request), transport)).or_insert_with(initial_value);
        *counter = counter.wrapping_add(1);
        *counter
    }
}
