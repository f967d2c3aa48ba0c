//! Parsers for flag values: pure functions from text to values, with Docker's error messages.
//!
//! Called by the argument types in [`crate::args`] (as clap value parsers) and by the commands.
//! Invariant: nothing here touches the system but [`mod@env`], which reads files that the user names.

pub(crate) mod blob;
pub(crate) mod block;
pub(crate) mod build;
pub(crate) mod csv;
pub(crate) mod env;
pub(crate) mod external_ca;
pub(crate) mod filter;
pub(crate) mod gpu;
pub(crate) mod health;
pub(crate) mod listen;
pub(crate) mod mount;
pub(crate) mod network;
pub(crate) mod options;
pub(crate) mod placement;
pub(crate) mod port;
pub(crate) mod proxy;
pub(crate) mod volume_backup;

pub(crate) use skep_client::destination as ssh;
