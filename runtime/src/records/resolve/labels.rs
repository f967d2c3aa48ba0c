//! Merges labels: the user's override the image's.
//!
//! [`super::merge_with_image_config`] uses this module to determine a container's labels when the container is created.

use std::collections::BTreeMap;

/// The prefix of the labels by which the agent identifies its tasks.
const RESERVED_LABELS: &str = "com.docker.swarm.";

/// The image's labels without the reserved ones, and the user's.
pub(super) fn merge_labels(
    user_labels: &BTreeMap<String, String>,
    image_labels: &BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let mut merged_labels = image_labels.clone();
    // An image must not be able to mark a container as a swarm task.
    merged_labels.retain(|name, _| !name.starts_with(RESERVED_LABELS));
    merged_labels.extend(user_labels.clone());
    merged_labels
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use crate::records::config::ContainerConfig;
    use crate::records::resolve::fixtures::image;
    use crate::records::resolve::merge_with_image_config;

    #[test]
    fn swarm_task_labels_are_not_inherited_from_image() {
        let task = "com.docker.swarm.task.id".to_owned();
        let mut image = image();
        image.labels.insert(task.clone(), "x".to_owned());
        let mut config = ContainerConfig::default();
        assert!(!merge_with_image_config(&config, &image).unwrap().labels.contains_key(&task));
        config.labels.insert(task.clone(), "y".to_owned());
        assert_eq!(merge_with_image_config(&config, &image).unwrap().labels[&task], "y");
    }
}
