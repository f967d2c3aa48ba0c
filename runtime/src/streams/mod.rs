//! Streams to and from containers that are running or about to: attach, exec and statistics.
//!
//! Attach, exec and stats streams are handles that the caller reads from and may drop at any time. This module never uses the calling
//! process's stdin, stdout, stderr or terminal, and does not change its signal handling.

pub(crate) mod attach;
pub(crate) mod codec;
pub(crate) mod control;
pub(crate) mod early_attach;
pub(crate) mod exec;
pub(crate) mod framed;
pub(crate) mod hang_up;
pub(crate) mod session;
pub(crate) mod stats;
pub(crate) mod stdio;
pub(crate) mod terminal;
