//! Validates a container's configuration and builds the OCI runtime spec for libcontainer. The spec is partial: skep
//! itself applies mounts, capabilities, the seccomp filter and the user.

use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use serde_json::{Value, json};
use skep_common::id_map::in_user_namespace;

use super::cgroup::stat_device_node;
use super::config::{Device, DeviceNode, HookStage, KernelConfig, Namespace, Namespaces};
use super::error::{KernelError, Result};

/// Rejects a configuration that can never work, before anything is created.
pub(super) fn validate_kernel_config(config: &KernelConfig) -> Result<()> {
    if !nix::unistd::geteuid().is_root() {
        return Err(KernelError::NotRoot);
    }
    let config_error = |problem: String| Err(KernelError::Config(problem));
    if config.id.is_empty() || !config.id.bytes().all(|b| b.is_ascii_alphanumeric() || b"_+-.".contains(&b)) {
        return config_error(format!("invalid container id {:?}", config.id));
    }
    if config.rootfs.lower.is_empty() {
        return config_error("the image has no layers".to_owned());
    }
    let nodes = config.device_nodes.iter().map(|node| &node.target);
    for target in config.devices.iter().map(|device| &device.target).chain(nodes) {
        let is_under_dev = target.starts_with("/dev/") && !target.split('/').any(|part| part == "..");
        if !is_under_dev {
            return config_error(format!("device {target:?} is not below /dev"));
        }
    }
    config.sysctls.keys().try_for_each(|name| check_sysctl(config, name))
}

fn check_sysctl(config: &KernelConfig, name: &str) -> Result<()> {
    let is_isolated = |namespace: &Namespace| *namespace != Namespace::Host;
    let Namespaces { ipc, network, uts, .. } = &config.namespaces;
    validate_sysctl_namespace(name, [is_isolated(ipc), is_isolated(network), is_isolated(uts)])
}

/// Checks that a sysctl belongs to one of the container's own namespaces. `is_ipc_isolated`, `is_network_isolated` and `is_uts_isolated`
/// say which of those namespaces are its own.
pub(crate) fn validate_sysctl_namespace(
    name: &str,
    [is_ipc_isolated, is_network_isolated, is_uts_isolated]: [bool; 3],
) -> Result<()> {
    const IPC: [&str; 8] = [
        "kernel.msgmax",
        "kernel.msgmnb",
        "kernel.msgmni",
        "kernel.sem",
        "kernel.shmall",
        "kernel.shmmax",
        "kernel.shmmni",
        "kernel.shm_rmid_forced",
    ];
    let dotted_name = name.replace('/', ".");
    let is_allowed = if IPC.contains(&dotted_name.as_str()) || dotted_name.starts_with("fs.mqueue.") {
        is_ipc_isolated
    } else if dotted_name.starts_with("net.") {
        is_network_isolated
    } else {
        dotted_name == "kernel.domainname" && is_uts_isolated
    };
    if is_allowed && !name.split(['/', '.']).any(str::is_empty) {
        return Ok(());
    }
    Err(KernelError::Config(format!(
        "sysctl '{name}' is not allowed: it is not in a namespace private to this \
                         container"
    )))
}

fn namespace_entry(namespace_type: &str, namespace: &Namespace) -> Option<Value> {
    match namespace {
        Namespace::Host => None,
        Namespace::Private => Some(json!({ "type": namespace_type })),
        Namespace::Path(path) => Some(json!({ "type": namespace_type, "path": path })),
    }
}

/// Writes `config.json` into the OCI bundle directory. If `cgroup` is set, it replaces the container's cgroup.
pub(super) fn write_config_json(config: &KernelConfig, bundle_dir: &Path, cgroup: Option<&Path>) -> Result<()> {
    let path = bundle_dir.join("config.json");
    let file_error = |action| {
        let path = path.clone();
        move |source| KernelError::File { action, path, source }
    };
    let mut oci_spec = build_oci_spec(config)?;
    if let Some(cgroup) = cgroup {
        oci_spec["linux"]["cgroupsPath"] = cgroup.to_string_lossy().into();
    }
    let text = serde_json::to_vec(&oci_spec).map_err(|error| file_error("encode")(error.into()))?;
    std::fs::write(&path, text).map_err(file_error("write"))
}

pub(super) fn build_oci_spec(config: &KernelConfig) -> Result<Value> {
    let namespace_config = &config.namespaces;
    // skep enters the cgroup namespace itself, once the process is in its cgroups.
    let namespaces: Vec<Value> = [
        namespace_entry("network", &namespace_config.network),
        namespace_entry("pid", &namespace_config.pid),
        namespace_entry("ipc", &namespace_config.ipc),
        namespace_entry("uts", &namespace_config.uts),
        namespace_entry("mount", &Namespace::Private),
    ]
    .into_iter()
    .flatten()
    .collect();
    let mut devices = Vec::with_capacity(config.devices.len());
    for device in &config.devices {
        let entry = device_entry(device)?;
        // In a user namespace the device is already bind-mounted, so omit it here. libcontainer would look for it at the container's path.
        if !in_user_namespace() {
            devices.push(entry);
        }
    }
    devices.extend(config.device_nodes.iter().map(device_node_entry));
    if config.privileged {
        let nodes = config.device_nodes.iter().map(|node| node.target.as_str());
        let explicit_targets: Vec<&str> =
            config.devices.iter().map(|device| device.target.as_str()).chain(nodes).collect();
        let mut host_devices = Vec::new();
        collect_host_devices(Path::new("/dev"), &mut host_devices);
        host_devices.retain(|device| !explicit_targets.contains(&device.target.as_str()));
        // Skip a device that has disappeared in the meantime.
        devices.extend(host_devices.iter().filter_map(|device| device_entry(device).ok()));
    }
    let mut oci_spec = json!({
        "ociVersion": "1.0.2",
        "root": { "path": config.rootfs.merged, "readonly": config.rootfs.read_only },
        "mounts": [],
        "process": {
            "terminal": false,
            "user": { "uid": 0, "gid": 0 },
            "args": [config.process.args.first()],
            // Setting `HOME` keeps libcontainer from reading the image's /etc/passwd.
            "env": ["HOME=/", "PATH=/bin"],
            "cwd": "/",
        },
        "linux": {
            "namespaces": namespaces,
            "devices": devices,
            "cgroupsPath": format!("{}/{}", config.cgroup.parent, config.cgroup.name),
        },
    });
    for hook in &config.hooks {
        let entry = json!({ "path": hook.path, "args": hook.args, "env": hook.env, "timeout": hook.timeout });
        match &mut oci_spec["hooks"][hook_stage_key(hook.stage)] {
            Value::Array(hooks) => hooks.push(entry),
            missing_list => *missing_list = json!([entry]),
        }
    }
    if namespace_config.uts == Namespace::Private {
        for (key, value) in [("hostname", &config.hostname), ("domainname", &config.domainname)] {
            if let Some(value) = value {
                oci_spec[key] = json!(value);
            }
        }
    }
    Ok(oci_spec)
}

fn hook_stage_key(stage: HookStage) -> &'static str {
    match stage {
        HookStage::Prestart => "prestart",
        HookStage::CreateRuntime => "createRuntime",
        HookStage::CreateContainer => "createContainer",
        HookStage::Poststart => "poststart",
    }
}

/// Expands the requested devices: as in Docker, a directory stands for all device nodes below it.
pub(crate) fn expand_devices(devices: &[Device]) -> Result<Vec<Device>> {
    let mut expanded_devices = Vec::with_capacity(devices.len());
    for device in devices {
        if !device.source.is_dir() {
            expanded_devices.push(device.clone());
            continue;
        }
        let mut device_nodes = Vec::new();
        collect_host_devices(&device.source, &mut device_nodes);
        if device_nodes.is_empty() {
            return Err(KernelError::Config(format!("no device nodes found in {}", device.source.display())));
        }
        expanded_devices.extend(device_nodes.into_iter().map(|Device { source, .. }| {
            let relative_path = source.strip_prefix(&device.source).unwrap_or(&source);
            let target = Path::new(&device.target).join(relative_path).display().to_string();
            Device { source, target, permissions: device.permissions.clone() }
        }));
    }
    Ok(expanded_devices)
}

/// Every device node below a host directory, except those that a container has its own version of.
fn collect_host_devices(directory: &Path, devices: &mut Vec<Device>) {
    const PER_CONTAINER_PATHS: [&str; 8] =
        ["/dev/pts", "/dev/shm", "/dev/mqueue", "/dev/fd", "/dev/console", "/dev/ptmx", "/dev/.udev", "/dev/.lxc"];
    let Ok(entries) = std::fs::read_dir(directory) else { return };
    for entry in entries.flatten() {
        let path = entry.path();
        let (Some(target), Ok(file_type)) = (path.to_str().map(str::to_owned), entry.file_type()) else { continue };
        if PER_CONTAINER_PATHS.contains(&target.as_str()) {
            continue;
        }
        if file_type.is_dir() {
            collect_host_devices(&path, devices);
        } else if file_type.is_char_device() || file_type.is_block_device() {
            devices.push(Device { source: path, target, permissions: "rwm".to_owned() });
        }
    }
}

fn device_node_entry(node: &DeviceNode) -> Value {
    json!({
        "path": node.target,
        "type": node.kind.to_string(),
        "major": node.major,
        "minor": node.minor,
        "fileMode": node.mode,
        "uid": node.uid.unwrap_or(0),
        "gid": node.gid.unwrap_or(0),
    })
}

fn device_entry(device: &Device) -> Result<Value> {
    let node = stat_device_node(device)?;
    Ok(json!({
        "path": device.target,
        "type": node.kind.to_string(),
        "major": node.major,
        "minor": node.minor,
        "fileMode": node.mode,
        "uid": node.uid,
        "gid": node.gid,
    }))
}
