//! Reads Traefik's own files, and compares its routing with skep's.
//! Pure: the caller provides the files.

#![cfg_attr(test, allow(clippy::unwrap_used, clippy::expect_used, clippy::panic))]

pub mod acme_json;
mod arguments;
mod credentials;
mod dynamic;
mod files;
mod flags;
mod flat;
mod load;
mod report;
mod service;
mod template;
mod version1;

pub use files::{Entry, Reader};
pub use flat::{FILE_BYTES_MAX, Options};
pub use load::{Configuration, Sources};
pub use report::{CheckedRoute, Finding, Report, check};
pub use service::{Mount, Service, resolve};

#[cfg(test)]
mod tests;
