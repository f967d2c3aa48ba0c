//! Converts a task to its container's configuration, and checks in advance that a service's tasks can be converted.

pub(crate) mod task_to_container;
pub(crate) mod template;
pub(crate) mod validate_task;
