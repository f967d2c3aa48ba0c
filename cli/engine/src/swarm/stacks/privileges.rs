//! Lists the access to its nodes that a service has beyond that of an ordinary container.

use crate::docker::service::ServiceSpec;

/// The host privileges that `new_spec` has and `old_spec` does not.
pub(super) fn gained_host_privileges(old_spec: Option<&ServiceSpec>, new_spec: &ServiceSpec) -> Vec<String> {
    let old_privileges = old_spec.map(list_host_privileges).unwrap_or_default();
    list_host_privileges(new_spec).into_iter().filter(|privilege| !old_privileges.contains(privilege)).collect()
}

/// The privilege-related Compose keys that `docker stack deploy` ignores. A file written for Docker may contain them although they never
/// took effect there.
pub(super) const IGNORED_BY_DOCKER: [&str; 6] = ["privileged", "pid", "ipc", "userns_mode", "security_opt", "devices"];

/// Lists host privileges in Compose syntax.
fn list_host_privileges(spec: &ServiceSpec) -> Vec<String> {
    let mut host_privileges = Vec::new();
    let Some(container) = &spec.task_template.container_spec else { return host_privileges };
    host_privileges.extend((container.privileged == Some(true)).then(|| "privileged: true".to_owned()));
    for (compose_key, mode) in
        [("pid", &container.pid_mode), ("ipc", &container.ipc_mode), ("userns_mode", &container.userns_mode)]
    {
        host_privileges.extend((mode.as_deref() == Some("host")).then(|| format!("{compose_key}: host")));
    }
    let mut networks = spec.task_template.networks.iter().flatten();
    host_privileges
        .extend(networks.any(|network| network.target.as_deref() == Some("host")).then(|| "network: host".to_owned()));
    host_privileges.extend(container.capability_add.iter().flatten().map(|name| format!("cap_add: {name}")));
    let options = container.security_opt.iter().flatten().filter(|option| !option.starts_with("no-new-privileges"));
    host_privileges.extend(options.map(|option| format!("security_opt: {}", skep_common::human::ellipsis(option, 60))));
    host_privileges
        .extend(container.devices.iter().flatten().map(|device| format!("devices: {}", device.path_on_host)));
    for mount in container.mounts.iter().flatten().filter(|mount| mount.kind == "bind") {
        // The Docker socket gives full control even through a read-only mount.
        let access_description = match mount.read_only {
            _ if mount.source.ends_with("/docker.sock") => "full control of the node",
            Some(true) => "read-only",
            _ => "writable",
        };
        host_privileges.push(format!("host path: {} ({access_description})", mount.source));
    }
    host_privileges
}
