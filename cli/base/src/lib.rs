//! The engine's error type and its helpers for blocking work, shared with the Docker types and the BuildKit client.

#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests may call the methods that are disallowed in library code")
)]

pub mod blocking;
pub mod error;

use skep_common::ErrorKind;
