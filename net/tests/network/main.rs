//! Tests of bridges, overlays and firewalls on a real kernel, each in namespaces of its own.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::disallowed_methods)]

mod bridge;
mod common;
mod faults;
mod firewalls;
mod gateways;
mod guard;
mod overlay;
