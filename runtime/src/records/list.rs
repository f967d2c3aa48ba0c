//! Lists container summaries, for `ps`.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use jiff::Timestamp;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use skep_net::{BoundPort, Sandbox};

use crate::error::Result;
use crate::error_chain::DisplayChain;
use crate::files;
use crate::records::config::{ContainerRecord, MountPoint, NetworkMode};
use crate::records::state::{ContainerState, LivenessCache};
use crate::runtime::Runtime;

/// A summary of one container.
#[derive(Debug, Clone, PartialEq)]
pub struct ContainerSummary {
    /// The container's ID: 64 hexadecimal digits.
    pub id: String,
    /// The container's name.
    pub name: String,
    /// The image as the user specified it.
    pub image: String,
    /// The ID of the container's image (`sha256:…`).
    pub image_id: String,
    /// The container's command line, formatted as in Docker.
    pub command: String,
    /// When the container was created.
    pub created: Timestamp,
    /// The container's state.
    pub state: ContainerState,
    /// Exposed ports (`80/tcp`).
    pub exposed: Vec<String>,
    /// The container's labels.
    pub labels: BTreeMap<String, String>,
    /// The container's network mode.
    pub network: NetworkMode,
    /// The names of the container's networks.
    pub networks: Vec<String>,
    /// Whether the container is configured to publish ports on this host.
    pub publishes: bool,
    /// The container's networks, while it runs. [`Runtime::list`] sets this only if the container publishes ports.
    pub sandbox: Option<Arc<Sandbox>>,
    /// The container's mounts.
    pub mounts: Vec<MountPoint>,
    /// The container's annotations.
    pub annotations: BTreeMap<String, String>,
    /// The container's legacy links (`--link` on the default bridge), by the IDs of their targets.
    pub links: Vec<crate::records::config::Link>,
}

impl ContainerSummary {
    /// The container's published ports, while it is running.
    pub fn ports(&self) -> &[BoundPort] {
        self.sandbox.as_ref().map_or(&[], |sandbox| &sandbox.ports)
    }
}

/// The cached contents of a container's directory. The summary and what is needed to validate it are persisted for the
/// next process.
#[derive(Debug)]
pub(crate) struct CachedContainer {
    /// The summary, without the network sandbox.
    pub(crate) summary: ContainerSummary,
    pub(crate) auto_remove: bool,
    pub(crate) shim: LivenessCache,
    record: OnceLock<Arc<ContainerRecord>>,
}

impl CachedContainer {
    pub(crate) fn new(record: ContainerRecord, state: ContainerState) -> Self {
        Self {
            summary: summarize_container(&record, state),
            auto_remove: record.config.auto_remove,
            shim: LivenessCache::default(),
            record: Arc::new(record).into(),
        }
    }

    /// The full record from config.json at `path`; `None` if the file is gone.
    pub(crate) fn get_or_load_record(&self, path: &Path) -> Option<Arc<ContainerRecord>> {
        if self.record.get().is_none() {
            self.record.set(Arc::new(files::load_json(path).ok()??)).ok();
        }
        self.record.get().map(Arc::clone)
    }
}

/// Serializes a cached container summary as tuples, so that the field names are not repeated for every container.
impl Serialize for CachedContainer {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let container = &self.summary;
        let basic_fields = (
            &container.id,
            &container.name,
            &container.image,
            &container.image_id,
            &container.command,
            container.created,
        );
        let config_fields = (
            &container.exposed,
            container.publishes,
            &container.labels,
            &container.network,
            &container.networks,
            &container.mounts,
            &container.annotations,
        );
        (basic_fields, config_fields, &container.links, &container.state, self.auto_remove, self.shim.pidfd_inode())
            .serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for CachedContainer {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (basic_fields, settings, links, state, auto_remove, inode) = Deserialize::deserialize(deserializer)?;
        let (id, name, image, image_id, command, created_at) = basic_fields;
        let (exposed_ports, publishes_ports, labels, network, networks, mounts, annotations) = settings;
        let summary = ContainerSummary {
            id,
            name,
            image,
            image_id,
            command,
            created: created_at,
            state,
            exposed: exposed_ports,
            labels,
            network,
            networks,
            publishes: publishes_ports,
            sandbox: None,
            mounts,
            annotations,
            links,
        };
        Ok(Self { summary, auto_remove, shim: LivenessCache::with_pidfd_inode(inode), record: OnceLock::new() })
    }
}

impl Runtime {
    /// Lists containers, newest first; without `include_stopped`, only running ones. Repairs any broken state that it finds.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn list(&self, include_stopped: bool) -> Result<Vec<ContainerSummary>> {
        let mut summaries = self.load_container_summaries(include_stopped)?;
        for container in summaries.iter_mut().filter(|it| it.publishes && it.state.status.is_active()) {
            container.sandbox = self.load_network_sandbox(&container.id).map(Arc::new);
        }
        Ok(summaries)
    }

    /// Lists containers like [`Self::list`], with each container's networks, which doubles the time.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn list_with_networks(&self, include_stopped: bool) -> Result<Vec<ContainerSummary>> {
        let mut summaries = self.load_container_summaries(include_stopped)?;
        // If a sandbox record is corrupt, fall back to loading them individually.
        let load_individually =
            |_| summaries.iter().filter_map(|summary| self.load_network_sandbox(&summary.id)).map(Arc::new).collect();
        let sandboxes: Vec<Arc<Sandbox>> = self.net().sandboxes().unwrap_or_else(load_individually);
        let sandboxes: BTreeMap<&str, &Arc<Sandbox>> =
            sandboxes.iter().map(|sandbox| (sandbox.id.as_str(), sandbox)).collect();
        for container in summaries.iter_mut().filter(|container| container.state.status.is_active()) {
            container.sandbox = sandboxes.get(container.id.as_str()).map(|sandbox| Arc::clone(sandbox));
        }
        Ok(summaries)
    }

    fn load_container_summaries(&self, include_stopped: bool) -> Result<Vec<ContainerSummary>> {
        let scan = self.scan_containers()?;
        if let Err(error) = self.remove_stale_resources(&scan) {
            tracing::warn!(error = %DisplayChain(&error), "cannot clean up all leftovers of stopped or removed containers");
        }
        let mut summaries = scan.containers;
        summaries.retain(|container| include_stopped || container.state.status.is_active());
        summaries.sort_unstable_by(|a, b| b.created.cmp(&a.created).then_with(|| a.id.cmp(&b.id)));
        Ok(summaries)
    }

    fn load_network_sandbox(&self, id: &str) -> Option<Sandbox> {
        skep_net::SandboxId::new(id).and_then(|id| self.net().sandbox(&id)).ok().flatten()
    }
}

/// Builds a container's summary, without its network sandbox.
pub(crate) fn summarize_container(record: &ContainerRecord, state: ContainerState) -> ContainerSummary {
    ContainerSummary {
        command: command_line(record.resolved.entrypoint.iter().chain(&record.resolved.cmd)),
        networks: record.network_names(),
        publishes: !record.resolved.ports.is_empty(),
        sandbox: None,
        network: record.config.network.clone(),
        mounts: record.mounts.clone(),
        annotations: record.config.annotations.clone(),
        links: record.legacy_links().cloned().collect(),
        id: record.id.clone(),
        name: record.name.clone(),
        image: record.config.image.clone(),
        image_id: record.image_id.clone(),
        created: record.created,
        state,
        exposed: record.resolved.exposed_ports.clone(),
        labels: record.resolved.labels.clone(),
    }
}

/// Arguments that contain a space are quoted; the executable never is.
fn command_line<'a>(args: impl Iterator<Item = &'a String>) -> String {
    let quoted_args = args.enumerate().map(|(index, arg)| match index > 0 && arg.contains(' ') {
        true => format!("'{arg}'"),
        false => arg.clone(),
    });
    quoted_args.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ps_command_column_quotes_arguments_like_docker() {
        for (args, expected) in [
            (["sh", "-c", "echo out; exit 3"], "sh -c 'echo out; exit 3'"),
            (["/my program", "it's", "a b"], "/my program it's 'a b'"),
        ] {
            assert_eq!(command_line(args.map(str::to_owned).iter()), expected);
        }
    }
}
