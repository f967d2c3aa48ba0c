//! Devices that come with more than a device node: the Container Device Interface (CDI).
//!
//! Their vendors describe them in files (`spec`); [`Devices`] is what the files of this machine name. Whatever a container
//! asks for ([`DeviceRequest`]) is looked up at each start, and what the files say is added to the container (`inject`).
//!
//! Invariants:
//! - **Nothing is left out in silence**: what skep cannot do for a device is refused by its name.
//! - **A file that is damaged costs its own devices, and no others.**

mod devices;
mod inject;
mod request;
mod spec;

pub use devices::Devices;
pub(crate) use inject::inject_cdi_devices;
pub use request::{DeviceRequest, GPU_CAPABILITIES};
