//! Container Device Interface (CDI) support, for devices such as GPUs that need mounts, environment variables or hooks in addition to a
//! device node.
//!
//! Vendors describe devices in spec files (`spec`), which [`Devices`] indexes. Each [`DeviceRequest`] is resolved at
//! every start, and the device's edits are applied to the container (`inject`).
//!
//! Invariants:
//! - **Nothing is silently ignored**: an unsupported edit is an error that names it.
//! - **An invalid spec file affects only its own devices.**

mod devices;
mod inject;
mod request;
mod spec;

pub use devices::Devices;
pub(crate) use inject::inject_cdi_devices;
pub use request::{DeviceRequest, GPU_CAPABILITIES};
