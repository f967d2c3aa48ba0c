//! Async forms of the runtime's sessions, logs, events, statistics and waits.
//!
//! Each of these streams and futures may be dropped at any time without leaking a thread or descriptor.

mod events;
#[cfg(test)]
mod fixture;
mod follow;
pub mod hooks;
pub mod image_events;
mod logs;
mod session;
mod stats;
mod wait;

pub use events::events;
pub use logs::logs;
pub use session::{AsyncSession, SessionInput, await_session};
pub use stats::stats;
pub use wait::{WaitCondition, wait};
