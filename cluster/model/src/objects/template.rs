//! The variables available in a task's templates. They are the same on its node, which expands the templates, and on
//! the leader, which publishes its host name.

use serde_json::{Value, json};

use super::Task;

impl Task {
    /// The values available to the task's templates on a node with this hostname and architecture.
    pub fn template_facts(&self, hostname: &str, architecture: &str) -> Value {
        let service_annotations = &self.service_annotations;
        let slot = if self.slot == 0 { self.node_id.to_string() } else { self.slot.to_string() };
        json!({
            "Service": {"ID": self.service_id.as_str(), "Name": service_annotations.name, "Labels": service_annotations.labels},
            "Node": {
                "ID": self.node_id.as_str(),
                "Hostname": hostname,
                "Platform": {"Architecture": architecture, "OS": "linux"},
            },
            "Task": {"ID": self.id.as_str(), "Name": format!("{}.{slot}.{}", service_annotations.name, self.id), "Slot": slot},
        })
    }
}
