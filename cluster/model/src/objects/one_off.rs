//! How a one-off job (`service run`) is marked.

use super::{Annotations, Task, TaskState};

/// The label of a one-off job. Its value is the ID of the service that the job was derived from.
pub const LABEL: &str = "skep.one-off";

/// Whether a service with these annotations is a one-off job.
pub fn is_one_off(service: &Annotations) -> bool {
    service.labels.contains_key(LABEL)
}

/// Whether this is a one-off task whose node is ready for the client's tunnel.
pub fn awaits_client(task: &Task) -> bool {
    is_one_off(&task.service_annotations) && task.state() == TaskState::Starting
}
