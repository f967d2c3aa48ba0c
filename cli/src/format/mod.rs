//! Output formatting: human-readable sizes and times, tables, templates and progress bars.

#[macro_use]
pub(crate) mod printable;

pub(crate) mod archive;
pub(crate) mod build;
pub(crate) mod human;
pub(crate) mod output;
pub(crate) mod progress;
pub(crate) mod table;
