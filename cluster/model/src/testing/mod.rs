//! Doubles for the tests of the swarm's crates: a host without a kernel, a virtual clock, and service specs.

pub mod clock;
pub mod machine;
pub mod specs;

pub use self::machine::{Container, Fate, Machine};
pub use self::specs::{image, on_network, published, replicated, scale};
