//! The way of a container: made, started, stopped, removed, and healed after a kill. A file for each verb.

mod connect;
pub(crate) mod copy_up;
pub(crate) mod create;
mod dependencies;
pub(crate) mod hosts;
mod ipc;
mod labels;
mod links;
pub(crate) mod network;
pub(crate) mod recovery;
pub(crate) mod remove;
mod shared_files;
mod shutdown;
pub(crate) mod start;
pub(crate) mod stop;
mod user_namespace;
pub(crate) mod volumes;
