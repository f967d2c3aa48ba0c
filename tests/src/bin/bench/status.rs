//! Benchmarks of the troubleshooting commands.

use anyhow::Result;

use crate::{log_search, problems};

/// Prints medians of `rounds`.
pub(crate) fn measure(rounds: usize) -> Result<()> {
    problems::measure(rounds)?;
    log_search::measure(rounds)
}
