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
    // Compose also takes the words of `restart` here.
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

pub(crate) fn validate_enum_values(project: &Node) -> Result<()> {
    for service in project.get("services").and_then(Node::as_map).iter().flat_map(|services| &services.0) {
        for (path, words) in ENUMS {
            validate_enum_at_path(&service.value, path, words).map_err(|error| {
                error.prepend_path_key(path).prepend_path_key(&service.key).prepend_path_key("services")
            })?;
        }
    }
    Ok(())
}

fn validate_enum_at_path(node: &Node, path: &str, words: &[&str]) -> Result<()> {
    let (key, rest) = path.split_once('.').unwrap_or((path, ""));
    match &node.value {
        Value::List(items) => items.iter().try_for_each(|item| validate_enum_at_path(item, path, words)),
        Value::Map(map) => map.get(key).map_or(Ok(()), |inner| validate_enum_at_path(inner, rest, words)),
        Value::Text(text)
            if path.is_empty() && !text.is_empty() && !words.iter().any(|word| word.eq_ignore_ascii_case(text)) =>
        {
            Err(Error::at(&node.place, format!("{text:?} is not one of {}", words.join(", "))))
        }
        Value::Text(_) | Value::Null => Ok(()),
    }
}
