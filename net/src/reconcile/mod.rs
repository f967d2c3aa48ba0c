//! Reconciles the kernel with a plan: observe, diff, apply, repair and diagnose.

pub(crate) mod apply;
pub(crate) mod change_tracker;
pub(crate) mod diagnose;
pub(crate) mod diff;
pub(crate) mod failure_domains;
pub(crate) mod fingerprint;
pub(crate) mod implicit_state;
pub(crate) mod linux;
pub(crate) mod neighbours;
pub(crate) mod observe;
pub(crate) mod repair;
