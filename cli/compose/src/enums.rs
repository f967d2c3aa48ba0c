//! Validates enum-valued service fields, such as `deploy.mode`, that are stored as strings.

use crate::location::{Error, Result};
use crate::node::{Node, Value};

const ORDERS: &[&str] = &["start-first", "stop-first"];
const FAILURE_ACTIONS: &[&str] = &["continue", "pause", "rollback"];

/// The allowed values, by key path within a service. Paths descend into lists.
const ENUMS: &[(&str, &[&str])] = &[
    ("cgroup", &["host", "private"]),
    ("deploy.endpoint_mode", &["vip", "dnsrr"]),
    ("deploy.mode", &["replicated", "global", "replicated-job", "global-job"]),
    // Docker Compose also accepts the values of the `restart` key here.
    ("deploy.restart_policy.condition", &["none", "on-failure", "any", "no", "always", "unless-stopped"]),
    ("deploy.rollback_config.failure_action", FAILURE_ACTIONS),
    ("deploy.rollback_config.order", ORDERS),
    ("deploy.update_config.failure_action", FAILURE_ACTIONS),
    ("deploy.update_config.order", ORDERS),
    ("ports.mode", &["ingress", "host"]),
    ("ports.protocol", &["tcp", "udp", "sctp"]),
    ("volumes.bind.propagation", &["private", "rprivate", "shared", "rshared", "slave", "rslave"]),
    ("volumes.bind.recursive", &["enabled", "disabled", "writable", "readonly"]),
    ("volumes.bind.selinux", &["z", "Z"]),
    ("volumes.type", &["bind", "volume", "tmpfs", "image", "cluster", "npipe"]),
];

/// Rejects unknown values. Valid ones are normalized to their letter case in [`ENUMS`], which the converters expect.
pub(crate) fn normalize_enum_values(project: &mut Node) -> Result<()> {
    for service in project.entries_mut("services") {
        for (path, allowed_values) in ENUMS {
            normalize_at_path(&mut service.value, path, allowed_values).map_err(|error| {
                error.prepend_path_key(path).prepend_path_key(&service.key).prepend_path_key("services")
            })?;
        }
    }
    Ok(())
}

fn normalize_at_path(node: &mut Node, path: &str, allowed_values: &[&str]) -> Result<()> {
    let (key, remaining_path) = path.split_once('.').unwrap_or((path, ""));
    match &mut node.value {
        Value::List(items) => items.iter_mut().try_for_each(|item| normalize_at_path(item, path, allowed_values)),
        Value::Map(map) => {
            map.get_mut(key).map_or(Ok(()), |child| normalize_at_path(child, remaining_path, allowed_values))
        }
        Value::Text(text) if path.is_empty() && !text.is_empty() && !allowed_values.contains(&text.as_str()) => {
            if !allowed_values.iter().any(|value| value.eq_ignore_ascii_case(text)) {
                return Err(Error::at(&node.position, format!("{text:?} is not one of {}", allowed_values.join(", "))));
            }
            text.make_ascii_lowercase();
            Ok(())
        }
        Value::Text(_) | Value::Null => Ok(()),
    }
}
