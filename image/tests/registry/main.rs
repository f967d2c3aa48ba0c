//! Integration tests against in-process registries, both conforming and faulty.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, missing_docs, clippy::disallowed_methods)]

mod archives;
mod deployments;
mod faults;
mod killed;
mod neighbours;
mod oci_client;
mod policies;
mod pulls;
mod pushes;
mod support;
