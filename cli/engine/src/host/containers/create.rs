//! `POST /containers/create`.

use serde::{Deserialize, Serialize};
use skep_common::blocking::try_blocking;
use skep_runtime::Runtime;
use skep_runtime::config::{MountSpec, MountType};
use skep_worker::volume_data::reason_to_refuse_creation;

use super::{leases, requested};
use crate::ErrorKind;
use crate::convert::container::{config, validate};
use crate::docker::create::{CreateRequest, CreateResponse};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::host::firewall::ANY_ADDRESS;
use crate::host::images::PlatformChoice;

/// A request to create a container.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CreateContainer {
    /// The container's name; generated if `None`.
    pub name: Option<String>,
    /// The required image platform, `OS[/ARCHITECTURE[/VARIANT]]`; defaults to the host's.
    pub platform: Option<String>,
    /// Submounts of read-only bind mounts stay writable, as in Docker before API 1.44.
    pub binds_writable_below: bool,
    /// The container will be started right away, so it need not survive a power cut between creation and start.
    pub starts: bool,
    /// The Compose service whose anonymous volumes the container takes over.
    pub volume_owner: Option<String>,
    /// The container gets new anonymous volumes although its owner has some.
    pub renews_volumes: bool,
    /// The request body.
    pub body: CreateRequest,
}

/// The result of the blocking part of creating a container.
pub(crate) enum CreateProgress {
    /// The container was created.
    Made(CreateResponse),
    /// The container first needs an address lease from the swarm: call `Engine::finish_container_creation`.
    OnOverlays(Box<PendingContainer>),
}

/// A container that still needs an address lease from the swarm.
pub(crate) struct PendingContainer {
    runtime: Runtime,
    read: config::ParsedConfig,
    /// Indexes of the endpoints that are on swarm networks.
    overlays: Vec<usize>,
}

impl Engine {
    /// Validates a request without regard to which images, networks and containers exist.
    ///
    /// # Errors
    /// [`ErrorKind::BadArgument`] for an invalid request, [`ErrorKind::NotSupported`] for an unsupported one.
    pub fn check_container(&self, request: &CreateContainer) -> Result<()> {
        parse_container_request(request).map(drop)
    }

    /// Creates a container from a local image, leasing addresses on swarm overlays.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] for a missing image, network, volume or container, [`ErrorKind::Conflict`] for a name
    /// that is taken, [`ErrorKind::BadArgument`] or [`ErrorKind::NotSupported`] for an invalid or unsupported request.
    pub async fn create_container(&self, request: CreateContainer) -> Result<CreateResponse> {
        let engine = self.clone();
        match try_blocking(move || engine.begin_container_creation(&request)).await? {
            CreateProgress::Made(response) => Ok(response),
            CreateProgress::OnOverlays(pending_container) => self.finish_container_creation(*pending_container).await,
        }
    }

    /// The blocking form of [`Self::create_container`], for callers without an async runtime. Creates the container
    /// unless it is on a swarm overlay.
    ///
    /// # Errors
    /// Same errors as [`Self::create_container`].
    pub(crate) fn begin_container_creation(&self, request: &CreateContainer) -> Result<CreateProgress> {
        let runtime = self.runtime()?;
        let mut parsed_request = parse_container_request(request)?;
        let image = runtime.images().resolve(&request.body.config.image)?;
        let platform_choice = PlatformChoice::read(request.platform.as_deref())?;
        parsed_request.warnings.extend(platform_choice.check(&request.body.config.image, &image)?);
        // Unlike a task, this container would not be recreated elsewhere after a crash, so sync the image to disk.
        runtime.images().make_image_durable(&image.id)?;
        parsed_request.warnings.extend(validate::validate_on_host(&runtime, &mut parsed_request.config)?);
        parsed_request.config.mounts.iter().try_for_each(|mount| check_volume_is_here(&runtime, mount))?;
        let ports = parsed_request.config.ports.iter();
        let ports = ports.map(|it| (it.host_ip.unwrap_or(ANY_ADDRESS), it.host_port.unwrap_or(0), it.protocol));
        let chosen_ports = parsed_request.config.publish_all.then(|| (ANY_ADDRESS, 0, Default::default()));
        parsed_request.warnings.extend(self.prepare_firewall(ports.chain(chosen_ports))?);
        parsed_request.config.request = requested::encode_request_for_storage(&request.body, &image.config);
        let overlay_indexes = match self.swarm_endpoint_indexes(&runtime, &parsed_request.config) {
            // As in Docker, a network has to exist only when the container starts.
            Err(error) if error.kind() == ErrorKind::NotFound && !request.starts => Vec::new(),
            overlay_indexes => overlay_indexes?,
        };
        if !overlay_indexes.is_empty() {
            return Ok(CreateProgress::OnOverlays(Box::new(PendingContainer {
                runtime,
                read: parsed_request,
                overlays: overlay_indexes,
            })));
        }
        let created_container = match request.starts {
            true => runtime.create_for_start(&parsed_request.config)?,
            false => runtime.create(&parsed_request.config)?,
        };
        Ok(CreateProgress::Made(CreateResponse { id: created_container.id, warnings: parsed_request.warnings }))
    }

    /// Leases overlay addresses from the swarm and creates the container.
    ///
    /// # Errors
    /// Same errors as [`Self::create_container`].
    pub(crate) async fn finish_container_creation(
        &self,
        pending_container: PendingContainer,
    ) -> Result<CreateResponse> {
        let PendingContainer { runtime, read: mut parsed_request, overlays: overlay_indexes } = pending_container;
        let leases = self.acquire_address_leases(&runtime, &mut parsed_request.config, &overlay_indexes).await?;
        match try_blocking(move || Ok(runtime.create(&parsed_request.config)?)).await {
            Ok(created_container) => Ok(CreateResponse { id: created_container.id, warnings: parsed_request.warnings }),
            Err(error) => {
                self.release_address_leases(&leases).await;
                Err(error)
            }
        }
    }

    /// A container's address leases from the swarm.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the container does not exist.
    pub fn container_address_leases(&self, name_or_id: &str) -> Result<Vec<leases::Lease>> {
        Ok(leases::container_leases(&self.runtime()?.record(name_or_id)?.0))
    }
}

pub(crate) fn parse_container_request(request: &CreateContainer) -> Result<config::ParsedConfig> {
    let mut parsed_request = config::parse_create_request(request.name.as_deref(), &request.body)?;
    (parsed_request.config.volume_owner, parsed_request.config.renews_volumes) =
        (request.volume_owner.clone(), request.renews_volumes);
    if request.binds_writable_below {
        parsed_request.config.mounts.iter_mut().for_each(keep_submounts_writable);
    }
    Ok(parsed_request)
}

/// Refuses to create a service's volume by mounting it: a backup or a restore on the wrong node would succeed on an empty one.
fn check_volume_is_here(runtime: &Runtime, mount: &MountSpec) -> Result<()> {
    let MountType::Volume { name, options, .. } = &mount.kind else { return Ok(()) };
    if name.is_empty() || !options.is_empty() {
        return Ok(());
    }
    reason_to_refuse_creation(runtime, name)?.map_or(Ok(()), |reason| {
        Err(Error::conflict(format!(
            "volume {name} is not on this node, and {reason}: use the node that `skep volume ls --all-nodes` shows, or make an empty \
             one here with `skep volume create {name}`"
        )))
    })
}

fn keep_submounts_writable(mount: &mut MountSpec) {
    if let MountType::Bind { writable_below, .. } = &mut mount.kind {
        *writable_below = mount.read_only;
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::{Value, json};
    use skep_test_support::docker_fields::HOST_CONFIG;

    use super::*;

    /// A non-default value for every field.
    const SAMPLE_VALUES: &str = r#"{
        "CpuShares": 512, "Memory": 67108864, "CgroupParent": "/a", "BlkioWeight": 500, "CpuPeriod": 50000, "CpuQuota": 20000,
        "BlkioWeightDevice": [{"Path": "/dev/sda", "Weight": 300}], "BlkioDeviceReadBps": [{"Path": "/dev/sda", "Rate": 1}],
        "BlkioDeviceWriteBps": [{"Path": "/dev/sda", "Rate": 1}], "BlkioDeviceReadIOps": [{"Path": "/dev/sda", "Rate": 1}],
        "BlkioDeviceWriteIOps": [{"Path": "/dev/sda", "Rate": 1}], "CpuRealtimePeriod": 1000000, "CpuRealtimeRuntime": 900,
        "CpusetCpus": "0", "CpusetMems": "0", "Devices": [{"PathOnHost": "/dev/null"}], "DeviceCgroupRules": ["c 1:3 r"],
        "DeviceRequests": [{"Driver": "cdi", "DeviceIDs": ["a.test/b=c"]}], "KernelMemoryTCP": 1, "MemoryReservation": 33554432,
        "MemorySwap": -1, "MemorySwappiness": 10, "NanoCpus": 500000000, "OomKillDisable": true, "Init": true, "PidsLimit": 50,
        "Ulimits": [{"Name": "nofile", "Soft": 1, "Hard": 2}], "CpuCount": 1, "CpuPercent": 1, "IOMaximumIOps": 1,
        "IOMaximumBandwidth": 1, "Binds": ["/a:/b"], "LogConfig": {"Type": "local"}, "NetworkMode": "none",
        "PortBindings": {"80/tcp": [{"HostPort": "80"}]}, "RestartPolicy": {"Name": "always"}, "AutoRemove": true,
        "VolumeDriver": "nobody's", "VolumesFrom": ["a"], "Mounts": [{"Type": "tmpfs", "Target": "/a"}], "ConsoleSize": [10, 20],
        "Annotations": {"a": "b"}, "CapAdd": ["ALL"], "CapDrop": ["ALL"], "CgroupnsMode": "host", "Dns": ["192.0.2.1"],
        "DnsOptions": ["ndots:2"], "DnsSearch": ["a.test"], "ExtraHosts": ["a:192.0.2.1"], "GroupAdd": ["5"], "IpcMode": "none",
        "Cgroup": "container:a", "Links": ["a"], "OomScoreAdj": 10, "PidMode": "host", "Privileged": true,
        "PublishAllPorts": true, "ReadonlyRootfs": true, "SecurityOpt": ["no-new-privileges"], "StorageOpt": {"size": "1m"},
        "Tmpfs": {"/a": ""}, "UTSMode": "host", "UsernsMode": "host", "ShmSize": 1, "Sysctls": {"kernel.shmall": "1"},
        "Runtime": "nobody's", "Isolation": "hyperv", "MaskedPaths": ["/a"], "ReadonlyPaths": ["/a"]
    }"#;

    #[test]
    fn every_host_config_field_takes_effect_or_is_rejected_by_name() {
        let parse = |host: Value| {
            let body = serde_json::from_value(json!({"Image": "a", "HostConfig": host})).unwrap();
            parse_container_request(&CreateContainer { body, ..CreateContainer::default() }).map(|read| read.config)
        };
        let nothing = parse(json!({})).unwrap();
        let values: Value = serde_json::from_str(SAMPLE_VALUES).unwrap();
        // The client writes `ContainerIDFile` itself.
        for name in HOST_CONFIG.split_whitespace().filter(|name| *name != "ContainerIDFile") {
            assert!(!values[name].is_null(), "nothing asks for {name}");
            match parse(json!({ name: values[name] })) {
                Ok(config) => assert_ne!(config, nothing, "{name} is left out in silence"),
                Err(error) => {
                    let message = error.to_string().replace(' ', "").to_lowercase();
                    assert!(message.contains(&name.to_lowercase()), "{name}: {error}");
                }
            }
        }
    }

    #[test]
    fn read_only_bind_submounts_are_writable_only_on_request() {
        let writable_submounts = |binds_writable_below| {
            let body = serde_json::from_str(r#"{"Image":"a","HostConfig":{"Binds":["/h:/x:ro","/h:/y"]}}"#).unwrap();
            let request = CreateContainer { binds_writable_below, body, ..CreateContainer::default() };
            let mounts = parse_container_request(&request).unwrap().config.mounts;
            let is_writable = |mount: &MountSpec| matches!(mount.kind, MountType::Bind { writable_below: true, .. });
            mounts.iter().map(is_writable).collect::<Vec<_>>()
        };
        assert_eq!((writable_submounts(false), writable_submounts(true)), (vec![false, false], vec![true, false]));
    }
}
