//! Terminal handling: relays this process's stdin, stdout and stderr to a process in a container, and provides the
//! full-screen terminal for `ui`.
//!
//! Used by `run`, `start -a`, `attach` and `exec`. During a session the terminal is in raw mode, size changes are
//! forwarded, the detach keys are detected, and signals are proxied to the container's process.
//!
//! Invariants:
//! - **The terminal is restored on every exit path** except SIGKILL: normal exit, an error, detaching, a signal, a
//!   closed window; and while this process is stopped.
//! - **Keyboard input is read however slow terminal output is**: nothing in the event loop blocks, and all queues are bounded.

mod canvas;
mod child;
mod client;
mod keys;
mod question;
mod raw;
mod screen;
mod signals;
mod sink;

pub(crate) use child::supervise_child;
pub(crate) use client::{End, Forward, Options, relay_session};
pub(crate) use keys::Key;
pub(crate) use question::prompt_for_line;
pub(crate) use raw::terminal_size;
pub(crate) use screen::{InputEvent, Screen};
pub(crate) use signals::Signals;
