//! The error type and the helpers that the engine and the worker share. The engine re-exports those that other programs need.

#![deny(clippy::print_stdout, clippy::print_stderr, clippy::exit, clippy::disallowed_methods)]
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests may call the methods that are disallowed in library code")
)]

pub mod blocking;
pub mod error;
pub mod hooks;
pub mod host;
pub mod image_events;
pub mod interface_options;
pub mod mount;
pub mod streams;
pub mod time;

use skep_common::ErrorKind;
