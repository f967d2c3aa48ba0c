//! Applies the edits of CDI devices (environment, device nodes, mounts, hooks) to a container.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use super::spec::{self, Edits, Spec};
use super::{DeviceRequest, Devices};
use crate::error::{Error, Result};
use crate::error_chain::DisplayChain;
use crate::kernel::{
    Device, DeviceNode, Hook, HookStage, KernelConfig, Mount, MountKind, Propagation, stat_device_node,
};

/// How many unusable spec files are reported when a device is not found.
const MAX_REPORTED_PROBLEMS: usize = 3;

/// Adds the requested devices to a container.
///
/// # Errors
/// [`Error::InvalidConfig`] if a device does not exist, needs something that the host lacks, or needs a feature that skep does not support.
pub(crate) fn inject_cdi_devices(
    container: &mut KernelConfig,
    requests: &[DeviceRequest],
    devices: &Devices,
) -> Result<()> {
    let injection_error = |problem: String| Error::InvalidConfig(format!("CDI device injection failed: {problem}"));
    let mut cdi_device_names = Vec::new();
    for request in requests {
        cdi_device_names.extend(request.resolve_device_names(devices)?);
    }
    let missing_devices: Vec<&str> =
        cdi_device_names.iter().filter(|name| devices.get(name).is_none()).map(String::as_str).collect();
    if !missing_devices.is_empty() {
        let problems = devices.problems().iter().take(MAX_REPORTED_PROBLEMS).map(|problem| format!("; {problem}"));
        let problems: String = problems.collect();
        return Err(injection_error(format!("unresolvable CDI devices {}{problems}", missing_devices.join(", "))));
    }
    // Apply the top-level `containerEdits` of each CDI spec file only once, even if several requested devices come from that file.
    let mut applied_specs: Vec<&Arc<Spec>> = Vec::new();
    for (name, (spec, device)) in cdi_device_names.iter().filter_map(|name| Some((name, devices.get(name)?))) {
        let device_error = |problem: String| injection_error(format!("{name}: {problem}"));
        if !applied_specs.iter().any(|file| Arc::ptr_eq(file, spec)) {
            applied_specs.push(spec);
            apply_edits(container, &spec.container_edits).map_err(device_error)?;
        }
        apply_edits(container, &device.container_edits).map_err(device_error)?;
    }
    Ok(())
}

fn apply_edits(container: &mut KernelConfig, edits: &Edits) -> Result<(), String> {
    for (feature, is_required) in
        [("intelRdt", edits.intel_rdt.is_some()), ("netDevices", !edits.net_devices.is_empty())]
    {
        if is_required {
            return Err(format!("it needs {feature}, which is not supported"));
        }
    }
    let process = &mut container.process;
    for variable in &edits.env {
        let name = variable.split('=').next();
        process.env.retain(|other| other.split('=').next() != name);
        process.env.push(variable.clone());
    }
    let groups = edits.additional_gids.iter().filter(|gid| **gid != 0);
    process.user.additional_groups.extend(groups.map(ToString::to_string));
    for edit in &edits.device_nodes {
        let node = to_device_node(edit)?;
        container.devices.retain(|other| other.target != node.target);
        container.device_nodes.retain(|other| other.target != node.target);
        container.device_nodes.push(node);
    }
    for edit in &edits.mounts {
        let mount = to_mount(edit)?;
        container.mounts.retain(|other| other.target != mount.target);
        container.mounts.push(mount);
    }
    for edit in &edits.hooks {
        container.hooks.push(to_hook(edit)?);
    }
    Ok(())
}

/// Converts a CDI device node. Fields that the spec omits are taken from the host's device node.
fn to_device_node(cdi_node: &spec::DeviceNode) -> Result<DeviceNode, String> {
    let host_path = cdi_node.host_path.clone().unwrap_or_else(|| PathBuf::from(&cdi_node.path));
    let device_type = match cdi_node.kind.as_str() {
        "" => None,
        "b" => Some('b'),
        "c" | "u" => Some('c'),
        other => return Err(format!("unsupported device node type {other:?} for {}: use b, c or u", cdi_node.path)),
    };
    let device = Device { source: host_path, target: cdi_node.path.clone(), permissions: String::new() };
    let host_node = stat_device_node(&device);
    let explicit_device =
        device_type.filter(|_| cdi_node.major != 0).map(|device_type| (device_type, cdi_node.major, cdi_node.minor));
    let (device_type, major, minor) = match (explicit_device, &host_node) {
        (Some(explicit_device), _) => explicit_device,
        (None, Ok(host_node)) if device_type.is_some_and(|device_type| device_type != host_node.kind) => {
            return Err(format!("{} is not a device of type {:?}", device.source.display(), cdi_node.kind));
        }
        (None, Ok(host_node)) if cdi_node.major != 0 => (host_node.kind, cdi_node.major, cdi_node.minor),
        (None, Ok(host_node)) => (host_node.kind, host_node.major, host_node.minor),
        (None, Err(error)) => return Err(DisplayChain(error).to_string()),
    };
    let permission_bits =
        cdi_node.file_mode.or_else(|| host_node.as_ref().ok().map(|host_node| host_node.mode)).unwrap_or(0o666) & 0o777;
    let permissions = match cdi_node.permissions.as_str() {
        "" => "rwm",
        "none" => "",
        permissions => permissions,
    };
    Ok(DeviceNode {
        target: device.target,
        kind: device_type,
        major,
        minor,
        mode: permission_bits,
        permissions: permissions.to_owned(),
        uid: cdi_node.uid,
        gid: cdi_node.gid,
    })
}

fn to_mount(cdi_mount: &spec::Mount) -> Result<Mount, String> {
    let mut options: BTreeSet<&str> = BTreeSet::new();
    let mut propagation = Propagation::default();
    for option in &cdi_mount.options {
        match option.as_str() {
            "bind" | "rbind" | "ro" | "nosuid" | "nodev" | "noexec" => _ = options.insert(option),
            "rw" => _ = options.remove("ro"),
            "suid" => _ = options.remove("nosuid"),
            "dev" => _ = options.remove("nodev"),
            "exec" => _ = options.remove("noexec"),
            "private" => propagation = Propagation::Private,
            "rprivate" => propagation = Propagation::Rprivate,
            "slave" => propagation = Propagation::Slave,
            "rslave" => propagation = Propagation::Rslave,
            "shared" => propagation = Propagation::Shared,
            "rshared" => propagation = Propagation::Rshared,
            _ if cdi_mount.kind == "tmpfs" => {}
            unsupported => {
                return Err(format!(
                    "the mount option {unsupported:?} of {} is not supported",
                    cdi_mount.container_path
                ));
            }
        }
    }
    let has_option = |option: &str| options.contains(option);
    let mount_kind = match cdi_mount.kind.as_str() {
        "tmpfs" => MountKind::Tmpfs { options: cdi_mount.options.join(",") },
        "" | "none" | "bind" => MountKind::Bind {
            source: cdi_mount.host_path.clone(),
            subpath: String::new(),
            propagation,
            recursive: has_option("rbind") || !has_option("bind"),
            writable_below: false,
            nosuid: has_option("nosuid"),
            nodev: has_option("nodev"),
            noexec: has_option("noexec"),
            own_ids: false,
        },
        unsupported => {
            return Err(format!("unsupported mount type {unsupported:?} for {}", cdi_mount.container_path));
        }
    };
    Ok(Mount { target: cdi_mount.container_path.clone(), read_only: has_option("ro"), kind: mount_kind })
}

fn to_hook(cdi_hook: &spec::Hook) -> Result<Hook, String> {
    let hook_stage = match cdi_hook.hook_name.as_str() {
        "prestart" => HookStage::Prestart,
        "createRuntime" => HookStage::CreateRuntime,
        "createContainer" => HookStage::CreateContainer,
        "poststart" => HookStage::Poststart,
        other => return Err(format!("it needs a hook {other:?}, which is not supported")),
    };
    let (args, env) = (cdi_hook.args.clone(), cdi_hook.env.clone());
    Ok(Hook { stage: hook_stage, path: cdi_hook.path.clone(), args, env, timeout: cdi_hook.timeout })
}
