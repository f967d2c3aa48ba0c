//! Conversions between Docker's JSON, the swarm's protobuf types and the runtime's configuration, with their validation.

pub(crate) mod ca;
pub(crate) mod container;
pub(crate) mod enum_names;
pub(crate) mod event;
pub(crate) mod generic_resources;
pub(crate) mod network;
pub(crate) mod privileges;
pub(crate) mod request_form;
pub(crate) mod routes;
pub(crate) mod service_from_docker;
pub(crate) mod service_to_docker;
pub(crate) mod traefik;

/// Docker's runtime name for container tasks; Docker also has plugin tasks.
pub(crate) const RUNTIME: &str = "container";
