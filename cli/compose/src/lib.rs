//! A loader for the Compose specification: parses, interpolates, merges and validates Compose files into a project
//! model.
//!
//! ```text
//! files ─ yaml ─ interpolate ─ canonical ─ extends, include ─ merge ─ read ─ Project
//! ```
//!
//! The engine calls this crate for both stacks and single-host projects. Loading reads files only through a function that the caller
//! supplies, and uses no other system calls, network or process environment. [`LocalProject`] supplies that function for local files, and a
//! [`Bundle`] carries a project to another host.
//!
//! Invariants:
//! - **Everything has a source position**: errors, warnings, and keys that a caller does not support
//!   ([`Project::place`]).
//! - **No key is silently dropped**: a key that is not in the specification is an error.
//! - Parsing is bounded in depth and size, so a malicious file cannot exhaust resources.

mod blanks;
mod bundle;
mod canonical;
mod config;
mod deferred;
mod dotenv;
mod enums;
mod extends;
pub mod extensions;
mod include;
mod interpolate;
mod load;
mod local;
mod location;
mod merge;
pub mod model;
mod node;
mod order;
mod output;
mod paths;
mod project;
mod pulls;
mod read;
mod short_syntax;
#[cfg(test)]
mod tests;
mod text;
pub mod values;
mod yaml;

pub use blanks::Blank;
pub use bundle::Bundle;
pub use config::Config;
pub(crate) use load::load_env_files;
pub use load::{Loaded, Request, load};
pub use local::LocalProject;
pub use location::{Error, Place, Result, Warning};
pub use project::{Project, Source, is_valid_project_name, project_name_from_directory, restarts_with};
pub use pulls::ImagePolicy;

/// Environment variables by name.
pub type Environment = std::collections::BTreeMap<String, String>;
