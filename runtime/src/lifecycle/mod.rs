//! The container lifecycle: create, start, stop, remove, and recovery after a kill. One file for each operation.

mod build_step;
mod connect;
pub(crate) mod copy_up;
pub(crate) mod create;
mod dependencies;
pub(crate) mod hold;
pub(crate) mod hosts;
mod ipc;
mod labels;
mod links;
pub(crate) mod network;
mod network_references;
mod port_ranges;
pub(crate) mod recovery;
pub(crate) mod remove;
mod shared_files;
mod shutdown;
pub(crate) mod start;
pub(crate) mod stop;
mod user_namespace;
pub(crate) mod volumes;
