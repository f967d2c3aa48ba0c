//! Checks a Compose service for keys that a swarm does not support.
//!
//! Such a key is an error if the service would lose a protection or differ from its file, and a warning if it would only lack a feature.
//! Both name the key and its line.

use skep_compose::model::Service;
use skep_compose::{ImagePolicy, Project, Warning};

use super::{devices, names};
use crate::error::Result;
use crate::host::compose::shared::{self, invalid_project_error};

/// Unsupported keys that are rejected, because ignoring them would change the service's meaning.
const REJECTED_KEYS: &[(&str, &str)] = &[
    ("blkio_config", "there are no such limits for tasks"),
    ("cgroup_parent", "the limits of that cgroup would not apply to tasks: use deploy.resources.limits"),
    ("cpu_quota", "tasks would have no limit: use deploy.resources.limits.cpus"),
    ("cpuset", "tasks would have no limit: use deploy.resources.limits.cpus"),
    ("credential_spec", "it applies only to Windows containers"),
    ("external_links", "there are no links in a swarm: put both services on a network that is external"),
    ("pre_start", "tasks have no pre-start hooks: make it a service of its own, and let this one depend on it"),
    ("provider", "a service must run containers"),
    ("storage_opt", "there are no such limits for tasks"),
    ("use_api_socket", "mount /var/run/docker.sock as a volume"),
    ("volumes_from", "tasks may be on different nodes: name the volumes"),
];

/// Compose service keys that a swarm does not support, and that can be ignored.
const IGNORED_KEYS: &[(&str, &str)] = &[
    ("annotations", "this key is ignored, since tasks do not support annotations; use labels"),
    ("attach", "it is for `skep compose up`: see `skep service logs`"),
    ("cgroup", "tasks use the default cgroup namespace mode"),
    ("container_name", "tasks are called after their service, which others find by this name, too"),
    ("cpu_count", "it applies only to Windows containers"),
    ("cpu_percent", "it applies only to Windows containers"),
    ("cpu_period", "use deploy.resources.limits.cpus"),
    ("cpu_rt_period", "there are no such limits for tasks"),
    ("cpu_rt_runtime", "there are no such limits for tasks"),
    ("cpu_shares", "use deploy.resources.reservations.cpus"),
    ("device_cgroup_rules", "use devices"),
    ("domainname", "use a hostname with a domain"),
    (
        "expose",
        "this key is ignored and can be removed, since all ports are already reachable from services on the \
                same network",
    ),
    ("mac_address", "the swarm assigns the addresses of tasks"),
    ("oom_kill_disable", "the OOM killer cannot be disabled for tasks"),
    ("runtime", "tasks use the default runtime"),
    ("uts", "tasks have their own UTS namespace"),
];

/// Warns about keys that `deploy` overrides.
fn warn_keys_overridden_by_deploy(
    project: &Project,
    service_key: &str,
    service: &Service,
    warnings: &mut Vec<Warning>,
) {
    let Some(deploy_section) = &service.deploy else { return };
    let is_global = deploy_section.mode.as_ref().is_some_and(|mode| mode.starts_with("global"));
    let for_each_node = "it is left out: each node has one task of a global service";
    for (path, is_ignored, message) in [
        (&["scale"][..], is_global && service.scale.is_some(), for_each_node),
        (&["deploy", "replicas"], is_global && deploy_section.replicas.is_some(), for_each_node),
        (
            &["restart"],
            service.restart.is_some() && deploy_section.restart_policy.is_some(),
            "not in a swarm: this key is ignored, since deploy.restart_policy overrides it",
        ),
    ] {
        warnings.extend(is_ignored.then(|| project.warning(&[&["services", service_key], path].concat(), message)));
    }
}

pub(super) fn check_unsupported_keys(
    project: &Project,
    service_key: &str,
    service: &Service,
    warnings: &mut Vec<Warning>,
) -> Result<()> {
    let has_key = |field: &str| project.place(&["services", service_key, field]).is_some();
    if let Some((field, message)) = REJECTED_KEYS.iter().find(|(field, _)| has_key(field)) {
        return Err(invalid_project_error(project.key_error(&["services", service_key, field], message)));
    }
    if service.runtime.as_deref().is_some_and(|runtime| !skep_runtime::is_plain_runtime(runtime)) {
        let message = "tasks use skep's own runtime, and would lack this one's isolation";
        return Err(invalid_project_error(project.key_error(&["services", service_key, "runtime"], message)));
    }
    for (field, message) in IGNORED_KEYS.iter().filter(|(field, _)| has_key(field)) {
        warnings.push(project.warning(&["services", service_key, field], format!("not in a swarm: {message}")));
    }
    let restart_policy = service.restart.as_deref().unwrap_or_default();
    let policy = restart_policy
        .split_once(':')
        .filter(|(_, count)| count.parse::<u64>().is_ok())
        .map_or(restart_policy, |(policy, _)| policy);
    if !["", "no", "false", "always", "unless-stopped", "on-failure"].contains(&policy) {
        let message = format!("{restart_policy:?} is not one of no, always, unless-stopped, on-failure[:COUNT]");
        return Err(invalid_project_error(project.key_error(&["services", service_key, "restart"], message)));
    }
    shared::validate_common_keys(project, service_key, service, warnings)?;
    warn_keys_overridden_by_deploy(project, service_key, service, warnings);
    names::warn_unresolvable_links(project, service_key, service, warnings);
    devices::warn_unsupported_device_options(project, service_key, service, warnings);
    // Each deploy queries the registries, which satisfies all other pull policies.
    let message = match ImagePolicy::of(service) {
        Ok(Some(ImagePolicy::Missing)) => Some("each deploy asks for a newer image, but for `--resolve-image changed`"),
        Ok(Some(ImagePolicy::Never | ImagePolicy::Build)) => Some("nodes pull the images that they do not have"),
        _ => None,
    };
    let message = message.map(|message| {
        project.warning(&["services", service_key, "pull_policy"], format!("not in a swarm: {message}"))
    });
    warnings.extend(message);
    for (dependency_key, _) in service.depends_on.iter().filter(|(_, dependency)| dependency.restart) {
        let path = ["services", service_key, "depends_on", dependency_key, "restart"];
        if project.place(&path).is_some() {
            warnings.push(project.warning(
                &path,
                "not in a swarm: this key is ignored; tasks are not restarted when \
                         a dependency is updated",
            ));
        }
    }
    for (network, attachment) in
        service.networks.iter().filter_map(|(name, attachment)| Some((name, attachment.as_ref()?)))
    {
        let priority_keys =
            [("gw_priority", attachment.gw_priority.is_some()), ("priority", attachment.priority.is_some())];
        for (field, _) in priority_keys.into_iter().filter(|(_, is_set)| *is_set) {
            let message = "not in a swarm: this key is ignored; the swarm decides the order of a task's networks";
            warnings.push(project.warning(&["services", service_key, "networks", network, field], message));
        }
    }
    if service.image.is_some() && service.build.is_some() {
        warnings.push(unbuilt_image_warning(project, service_key));
    }
    Ok(())
}

pub(super) fn unbuilt_image_warning(project: &Project, key: &str) -> Warning {
    let warning_message =
        "a swarm builds nothing: the image has to be at its registry or on this node, unless you deploy with --build";
    project.warning(&["services", key, "build"], warning_message)
}
