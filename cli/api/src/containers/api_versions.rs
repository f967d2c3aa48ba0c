//! API version compatibility for container create and update requests.

use skep_engine::docker::create::{HostConfig, Resources};
use skep_engine::host::containers::CreateContainer;

use crate::failure::{Failure, Result};
use crate::version::Version;

/// Docker's wording.
const NO_KERNEL_MEMORY: &str = "Your kernel does not support kernel memory limit capabilities or the cgroup is not \
                                mounted. Limitation discarded.";

/// Converts a create request to the current API version, filling in the defaults of the client's version. Returns
/// warnings for the client.
///
/// # Errors
/// The request uses a field that its API version no longer supports.
pub(super) fn upgrade_create_request(request: &mut CreateContainer, version: Version) -> Result<Vec<String>> {
    request.binds_writable_below = version < Version(44);
    let host = request.body.host_config.get_or_insert_default();
    if version < Version(25) {
        // Before API 1.25, clients removed the container themselves.
        host.auto_remove = false;
    }
    if version < Version(40) && host.ipc_mode.is_empty() {
        "shareable".clone_into(&mut host.ipc_mode);
    }
    if version < Version(42) {
        drop_mismatched_mount_options(host);
    }
    let mut warnings = Vec::new();
    if host.resources.kernel_memory.is_some_and(|bytes| bytes > 0) {
        warnings.push(NO_KERNEL_MEMORY.to_owned());
    }
    if version < Version(52) {
        return Ok(warnings);
    }
    if request.body.config.mac_address.as_ref().is_some_and(|mac| !mac.is_empty()) {
        let message = "container-wide MAC address no longer supported; use endpoint-specific MAC address instead";
        return Err(Failure::bad_request(message));
    }
    host.resources.kernel_memory_tcp = None;
    warnings.extend(unbound_ports_warning(host));
    Ok(warnings)
}

/// Clears fields that could not be updated in this API version, but that clients sent anyway as zero or an empty list.
pub(super) fn upgrade_update_request(resources: &mut Resources, version: Version) {
    if version < Version(40) {
        resources.pids_limit = None;
    }
    if version < Version(55) {
        resources.blkio_weight_device = None;
        resources.blkio_device_read_bps = None;
        resources.blkio_device_write_bps = None;
        resources.blkio_device_read_iops = None;
        resources.blkio_device_write_iops = None;
    }
}

/// Older API versions ignored mount options that belong to another mount type.
fn drop_mismatched_mount_options(host: &mut HostConfig) {
    for mount in host.mounts.iter_mut().flatten() {
        let has_type = |kind: &str| mount.kind.eq_ignore_ascii_case(kind);
        let (is_volume, is_tmpfs) = (has_type("volume"), has_type("tmpfs"));
        mount.volume_options = mount.volume_options.take().filter(|_| is_volume);
        mount.tmpfs_options = mount.tmpfs_options.take().filter(|_| is_tmpfs);
    }
}

fn unbound_ports_warning(host: &HostConfig) -> Option<String> {
    let ports = host.port_bindings.iter().flat_map(|ports| ports.iter());
    let unbound = ports.filter(|(_, bindings)| bindings.iter().flatten().next().is_none()).map(|(port, _)| port);
    let unbound = unbound.collect::<Vec<_>>().join(", ");
    (!unbound.is_empty()).then(|| {
        format!(
            "Following container port(s) have an empty list of port-bindings: {unbound}. Such bindings will be discarded in a \
             future version."
        )
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;

    /// Returns the upgraded create request and its warnings.
    fn understood(version: u16, body: Value) -> Result<(CreateContainer, Vec<String>)> {
        let mut request = CreateContainer { body: serde_json::from_value(body).unwrap(), ..CreateContainer::default() };
        let warnings = upgrade_create_request(&mut request, Version(version))?;
        Ok((request, warnings))
    }

    #[test]
    fn container_create_defaults_depend_on_api_version() {
        let defaults = |version| {
            let (request, _) = understood(version, json!({})).unwrap();
            (request.body.host_config.unwrap().ipc_mode, request.binds_writable_below)
        };
        assert_eq!(defaults(39), ("shareable".to_owned(), true));
        assert_eq!([defaults(43), defaults(44)], [(String::new(), true), (String::new(), false)]);
        let explicit = json!({"HostConfig": {"IpcMode": "private"}});
        assert_eq!(understood(39, explicit).unwrap().0.body.host_config.unwrap().ipc_mode, "private");
    }

    #[test]
    fn auto_remove_is_ignored_before_api_1_25() {
        let is_removed = |version| {
            let (request, _) = understood(version, json!({"HostConfig": {"AutoRemove": true}})).unwrap();
            request.body.host_config.unwrap().auto_remove
        };
        assert_eq!((is_removed(24), is_removed(25)), (false, true));
    }

    #[test]
    fn container_update_drops_resources_newer_than_api_version() {
        let changed = |version| {
            let body = json!({
                "Memory": 7, "PidsLimit": 0, "BlkioWeightDevice": [], "BlkioDeviceReadBps": [], "BlkioDeviceWriteBps": [],
                "BlkioDeviceReadIOps": [], "BlkioDeviceWriteIOps": [],
            });
            let mut resources = serde_json::from_value(body).unwrap();
            upgrade_update_request(&mut resources, Version(version));
            serde_json::to_value(resources).unwrap().as_object().unwrap().len()
        };
        assert_eq!([39, 40, 54, 55].map(changed), [1, 2, 2, 7]);
    }

    #[test]
    fn mismatched_mount_options_are_dropped_before_api_1_42() {
        let options = |version| {
            let mount = json!({"Type": "volume", "VolumeOptions": {"NoCopy": true}, "TmpfsOptions": {"SizeBytes": 1}});
            let (request, _) = understood(version, json!({"HostConfig": {"Mounts": [mount]}})).unwrap();
            let mount = request.body.host_config.unwrap().mounts.unwrap().remove(0);
            (mount.volume_options.is_some(), mount.tmpfs_options.is_some())
        };
        assert_eq!((options(41), options(42)), ((true, false), (true, true)));
    }

    #[test]
    fn container_create_rejects_or_ignores_fields_removed_from_api() {
        let mac = json!({"MacAddress": "02:42:ac:11:00:02"});
        understood(51, mac.clone()).unwrap();
        assert!(understood(52, mac).unwrap_err().message().contains("endpoint-specific MAC address"));
        let limit = |version| {
            let (request, _) = understood(version, json!({"HostConfig": {"KernelMemoryTCP": 7}})).unwrap();
            request.body.host_config.unwrap().resources.kernel_memory_tcp
        };
        assert_eq!((limit(51), limit(52)), (Some(7), None));
        let memory = json!({"HostConfig": {"KernelMemory": 7}});
        assert!(understood(41, memory).unwrap().1[0].contains("kernel memory limit"));
        let ports =
            json!({"HostConfig": {"PortBindings": {"80/tcp": [], "81/tcp": [{"HostPort": "81"}], "82/udp": null}}});
        assert_eq!(understood(51, ports.clone()).unwrap().1, Vec::<String>::new());
        assert!(understood(52, ports).unwrap().1[0].contains("port-bindings: 80/tcp, 82/udp."));
    }
}
