//! How a one-off job (`service run`) is marked.

use super::Annotations;

/// The label of a one-off job. Its value is the ID of the service that the job was derived from.
pub const LABEL: &str = "skep.one-off";

/// Whether a service with these annotations is a one-off job.
pub fn is_one_off(service: &Annotations) -> bool {
    service.labels.contains_key(LABEL)
}
