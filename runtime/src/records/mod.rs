//! Stored records of containers and volumes: their formats, their paths, and how they are read.

pub mod config;
pub(crate) mod details;
pub(crate) mod docker_settings;
pub(crate) mod list;
pub(crate) mod name_generator;
pub(crate) mod resolve;
pub(crate) mod restart_policy;
pub(crate) mod roots;
mod run_root;
pub mod state;
pub(crate) mod transitions;
pub(crate) mod volume_options;
pub(crate) mod volumes;
