//! Decides which images a node keeps, and which it may remove. No I/O.

pub(crate) mod image_gc;
mod service_images;

pub use image_gc::ImageGcPolicy;
pub use service_images::ServiceImages;
