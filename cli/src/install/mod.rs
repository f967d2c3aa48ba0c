//! The steps of `system install` and `system uninstall`, a module for each part of the host.
//!
//! Invariants:
//! - Every step can be repeated, even after a kill. A change that uninstalling must undo is recorded in [`state`] before it is applied.
//! - Files below the prefix are skep's and are overwritten. Files in /etc are the operator's: systemd lets them override skep's.
//! - The installer applies a setting, such as enabling a unit, only once, because the operator may have reverted it since.

pub(crate) mod data_root;
pub(crate) mod environment;
pub(crate) mod kernel;
pub(crate) mod layout;
pub(crate) mod migrate;
pub(crate) mod needrestart;
pub(crate) mod selinux;
pub(crate) mod servers;
pub(crate) mod state;
pub(crate) mod systemd;
mod tool;

/// The directory of the operator's settings and of the record of the installation.
pub(crate) const SETTINGS_DIRECTORY: &str = "/etc/skep";

/// Only warns if a non-essential step fails, so that a package's installation still succeeds.
pub(crate) fn warn_if_step_failed(action: &str, step_result: anyhow::Result<()>) {
    if let Err(error) = step_result {
        eprintln!("WARNING: cannot {action}: {}", crate::failure::format_error_chain(&error));
    }
}
