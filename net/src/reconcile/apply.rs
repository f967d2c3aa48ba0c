//! Executes network operations in order against a `Kernel` implementation.
//!
//! Used by `net`. Setup stops at the first failure, so that nothing is built on a missing object; independent parts
//! continue separately. Teardown tries every operation, so that as little as possible is left.

use std::collections::BTreeMap;

use crate::error::{Error, Result};
use crate::model::op::Op;

/// The backend that executes operations: Linux, or a model of it in tests.
pub(crate) trait Kernel {
    /// Executes one operation. Removing an object that does not exist succeeds.
    fn execute(&mut self, op: &Op) -> Result<()>;
}

/// Executes operations in order, stopping at the first failure.
pub(crate) fn execute_until_error(kernel: &mut dyn Kernel, ops: &[Op]) -> Result<()> {
    for op in ops {
        tracing::debug!(?op, "apply");
        kernel.execute(op)?;
    }
    Ok(())
}

/// Executes all operations, skipping the rest of a failure domain once one of its operations fails. Returns the failed domains.
pub(crate) fn execute_by_failure_domain<P: Ord>(
    kernel: &mut dyn Kernel,
    ops: &[Op],
    domain_of: impl Fn(&Op) -> P,
) -> BTreeMap<P, Error> {
    let mut errors_by_domain = BTreeMap::new();
    for op in ops {
        let failure_domain = domain_of(op);
        if errors_by_domain.contains_key(&failure_domain) {
            continue;
        }
        tracing::debug!(?op, "apply");
        if let Err(failure) = kernel.execute(op) {
            errors_by_domain.insert(failure_domain, failure);
        }
    }
    errors_by_domain
}

/// Executes all operations, continuing after failures.
pub(crate) fn execute_best_effort(kernel: &mut dyn Kernel, ops: &[Op]) -> Result<()> {
    let mut failures = Vec::new();
    for op in ops {
        tracing::debug!(?op, "apply");
        if let Err(failure) = kernel.execute(op) {
            tracing::debug!(?op, %failure, "network operation failed; continuing with the rest");
            failures.push(failure);
        }
    }
    let count = failures.len();
    match failures.into_iter().next() {
        None => Ok(()),
        Some(first_error) => Err(Error::Teardown { count, first: Box::new(first_error) }),
    }
}
