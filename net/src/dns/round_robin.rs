//! Which of a name's addresses comes first. Each question has a turn of its own: with one for all, a client that asks two things
//! in a row would get the same of two addresses for ever.

use std::collections::HashMap;

use super::answer::{self, Transport};

/// So many questions are remembered; then all begin anew.
const KEPT_MAX: usize = 256;

/// How often each was asked.
#[derive(Debug, Default)]
pub(super) struct Turns(HashMap<(Vec<u8>, Transport), usize>);

impl Turns {
    /// One more than the last time that this was asked in this way, or than `first`.
    pub(super) fn next(&mut self, request: &[u8], transport: Transport, first: impl FnOnce() -> usize) -> usize {
        if self.0.len() > KEPT_MAX {
            self.0.clear();
        }
        let turn = self.0.entry((answer::subject(request), transport)).or_insert_with(first);
        *turn = turn.wrapping_add(1);
        *turn
    }
}
