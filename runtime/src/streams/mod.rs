//! Streams to and from containers that are running or about to: attach, exec and statistics.
//!
//! Each stream is a value that the caller drives and may drop at any time. Nothing here touches the standard streams, the terminal or the
//! signals of the calling process.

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
