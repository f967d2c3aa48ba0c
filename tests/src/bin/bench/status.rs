//! Benchmarks of finding out what is wrong.

use anyhow::Result;

use crate::log_search;

/// Prints medians of `rounds`.
pub(crate) fn measure(rounds: usize) -> Result<()> {
    log_search::measure(rounds)
}
