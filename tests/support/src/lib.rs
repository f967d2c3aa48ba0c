//! Helpers for the unit tests of several crates.

#![allow(clippy::disallowed_methods, reason = "only tests use this crate")]

pub mod docker_fields;
pub mod formats;
pub mod fuzz_bytes;
pub mod fuzz_json;
pub mod harness;
pub mod tar_builder;
mod time;

pub use time::{paced, slow};
