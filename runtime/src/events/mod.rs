//! The host's event journal, for `events`: every command and every shim appends to it.
//!
//! ```text
//! RUN_ROOT/events/journal      one JSON object a line
//! RUN_ROOT/events/journal.1    what was there before it was rotated away
//! RUN_ROOT/events/lock         held by the process that rotates
//! ```
//!
//! The process that makes a change writes its event, after the change is complete and stored. A kill in between loses the event, but no
//! event is ever spurious. **The journal never blocks**: writers do not wait for each other, nothing is synced, and a failed write is
//! ignored.

mod journal;
mod reader;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use skep_net::{GATEWAY_BRIDGE, NetworkDefinition, Sandbox};

pub use journal::Journal;
pub use reader::EventReader;

use crate::files;
use crate::records::config::{ContainerRecord, MountPoint, MountType};
use crate::records::roots::ContainerPaths;
use crate::runtime::Runtime;

/// An entry in the event journal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The time of the event.
    pub time: Timestamp,
    /// The type of the affected object.
    pub subject: Subject,
    /// The action, as Docker names it: `start`, `exec_create: sh -c ls`.
    pub action: String,
    /// The object's ID or name.
    pub id: String,
    /// Further attributes, with Docker's keys.
    #[serde(default)]
    pub attributes: BTreeMap<String, String>,
}

/// The type of object that an event concerns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Subject {
    /// A container.
    Container,
    /// An image.
    Image,
    /// A local network, or a swarm network as used by this host's containers.
    Network,
    /// A volume.
    Volume,
}

impl Subject {
    /// Docker's name for this event type.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Container => "container",
            Self::Image => "image",
            Self::Network => "network",
            Self::Volume => "volume",
        }
    }
}

impl Runtime {
    /// This host's event journal.
    pub fn journal(&self) -> Journal {
        Journal::new(self.roots())
    }
}

fn to_attribute_map<const N: usize>(pairs: [(&str, &str); N]) -> BTreeMap<String, String> {
    pairs.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

impl Journal {
    /// Records a container event; `extra_attributes` adds attributes to its labels, image and name.
    pub fn record_container_event(&self, record: &ContainerRecord, action: &str, extra_attributes: &[(&str, &str)]) {
        let mut attributes = record.resolved.labels.clone();
        attributes.extend(extra_attributes.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
        attributes.extend(to_attribute_map([("image", &record.config.image), ("name", &record.name)]));
        self.record(Subject::Container, action, &record.id, attributes);
    }

    /// As [`Self::record_container_event`], for callers that do not have the container's record in memory.
    pub(crate) fn record_container_event_from_disk(
        &self,
        paths: &ContainerPaths,
        action: &str,
        extra_attributes: &[(&str, &str)],
    ) {
        match files::load_json::<ContainerRecord>(&paths.config_file()) {
            Ok(Some(record)) => self.record_container_event(&record, action, extra_attributes),
            Ok(None) => {}
            Err(error) => tracing::debug!(%error, action, "cannot write the event to the journal"),
        }
    }

    /// Records an image event. The image is identified by its ID, or by its name for a pull.
    pub fn record_image_event(&self, action: &str, id: &str, name: &str, labels: &BTreeMap<String, String>) {
        let mut attributes = labels.clone();
        attributes.extend(to_attribute_map([("name", name)]));
        self.record(Subject::Image, action, id, attributes);
    }

    /// Records a prune and the number of bytes it reclaimed.
    pub fn pruned(&self, subject: Subject, reclaimed_bytes: u64) {
        self.record(subject, "prune", "", to_attribute_map([("reclaimed", reclaimed_bytes.to_string().as_str())]));
    }

    /// Records the creation or removal of a local network.
    pub fn network(&self, action: &str, network: &NetworkDefinition) {
        let attributes = to_attribute_map([("name", network.name.as_str()), ("type", network.driver.name())]);
        self.record(Subject::Network, action, network.id.as_str(), attributes);
    }

    /// Records that a container connected to or disconnected from its networks.
    pub(crate) fn record_endpoint_events(&self, action: &str, sandbox: &Sandbox) {
        for endpoint in sandbox.endpoints.iter().filter(|endpoint| endpoint.network_name != GATEWAY_BRIDGE) {
            let driver = if endpoint.overlay { "overlay" } else { endpoint.driver().name() };
            let attributes = to_attribute_map([
                ("container", sandbox.id.as_str()),
                ("name", &endpoint.network_name),
                ("type", driver),
            ]);
            self.record(Subject::Network, action, endpoint.network.as_str(), attributes);
        }
    }

    /// Records the creation or removal of a volume.
    pub(crate) fn record_volume_event(&self, action: &str, name: &str) {
        self.record(Subject::Volume, action, name, to_attribute_map([("driver", "local")]));
    }

    /// Records that a container's volumes were mounted.
    pub(crate) fn record_volume_mount_events(&self, record: &ContainerRecord) {
        for (name, mount_point) in volume_mounts(record) {
            let writable = if mount_point.read_only { "false" } else { "true" };
            let attributes = [
                ("container", record.id.as_str()),
                ("destination", &mount_point.target),
                ("driver", "local"),
                ("propagation", ""),
                ("read/write", writable),
            ];
            self.record(Subject::Volume, "mount", name, to_attribute_map(attributes));
        }
    }

    /// Records that a container's volumes were unmounted.
    pub(crate) fn record_volume_unmount_events(&self, record: &ContainerRecord) {
        for (name, _) in volume_mounts(record) {
            let attributes = to_attribute_map([("container", &record.id), ("driver", "local")]);
            self.record(Subject::Volume, "unmount", name, attributes);
        }
    }
}

fn volume_mounts(record: &ContainerRecord) -> impl Iterator<Item = (&str, &MountPoint)> {
    record.mounts.iter().filter_map(|mount_point| match &mount_point.kind {
        MountType::Volume { name, .. } => Some((name.as_str(), mount_point)),
        MountType::Bind { .. } | MountType::Image { .. } | MountType::Tmpfs { .. } => None,
    })
}
