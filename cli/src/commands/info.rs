//! `info`: shows system-wide information.

use anyhow::Result;
use serde_json::Value;
use skep_engine::VERSION;
use skep_engine::docker::info as docker;

use crate::args::system::Info;
use crate::context::{self, Node};
use crate::format::human;
use crate::format::output;

/// The order of the fields in JSON output.
const FIELD_ORDER: [&str; 28] = [
    "ID",
    "Containers",
    "ContainersRunning",
    "ContainersPaused",
    "ContainersStopped",
    "Images",
    "ServerVersion",
    "Driver",
    "LoggingDriver",
    "CgroupDriver",
    "CgroupVersion",
    "CgroupParent",
    "Plugins",
    "Swarm",
    "LoadBalancer",
    "CDISpecDirs",
    "DiscoveredDevices",
    "SecurityOptions",
    "KernelVersion",
    "OperatingSystem",
    "OSType",
    "Architecture",
    "NCPU",
    "MemTotal",
    "Name",
    "RootDir",
    "RunRootDir",
    "Warnings",
];

/// The order of the `Swarm` fields on a node without a swarm.
const ORDER_WITHOUT_SWARM: [&str; 4] = ["LocalNodeState", "NodeID", "ControlAvailable", "Error"];

/// Implements `skep info`.
pub(super) fn print_system_info(node: &Node, args: &Info) -> Result<i32> {
    let (engine, format) = (node.engine(), output::non_empty_format(args.format.as_deref()));
    let info = match format {
        // Scripts may ask for any field that the Docker daemon reports.
        Some(_) => context::block_on(async { Ok(engine.daemon_info().await?) })?,
        None if engine.is_in_swarm() => context::block_on(async { Ok(engine.info().await?) })?,
        None => engine.machine_info()?,
    };
    let json_value = info_json(&info)?;
    match format {
        Some(format) => output::print_single_object(json_value, format)?,
        None => {
            output::print(&format_info(&json_value))?;
            for warning in info.warnings.iter().flatten() {
                eprintln!("WARNING: {warning}");
            }
        }
    }
    Ok(0)
}

fn info_json(info: &docker::Info) -> Result<Value> {
    let mut json_value = order_fields(serde_json::to_value(info)?, &FIELD_ORDER);
    if let Some(swarm) = json_value.get_mut("Swarm").filter(|swarm| swarm.get("Cluster").is_none()) {
        *swarm = order_fields(swarm.take(), &ORDER_WITHOUT_SWARM);
    }
    Ok(json_value)
}

/// Orders the listed fields first, then the others.
fn order_fields(object: Value, field_order: &[&str]) -> Value {
    let Value::Object(mut fields) = object else { return object };
    let leading_fields: Vec<_> = field_order.iter().filter_map(|name| fields.shift_remove_entry(*name)).collect();
    Value::Object(leading_fields.into_iter().chain(fields).collect())
}

fn format_info(info: &Value) -> String {
    let field_text = |name: &str| match info.get(name) {
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
        None => String::new(),
    };
    let memory_bytes = info.get("MemTotal").and_then(Value::as_u64).unwrap_or(0);
    let mut text = format!("Client: skep\n Version:    {VERSION}\n\nServer:\n");
    for (title, field) in [
        ("Containers", "Containers"),
        (" Running", "ContainersRunning"),
        (" Paused", "ContainersPaused"),
        (" Stopped", "ContainersStopped"),
        ("Images", "Images"),
        ("Server Version", "ServerVersion"),
        ("Storage Driver", "Driver"),
        ("Logging Driver", "LoggingDriver"),
        ("Cgroup Driver", "CgroupDriver"),
        ("Cgroup Version", "CgroupVersion"),
        ("Cgroup Parent", "CgroupParent"),
    ] {
        text.push_str(&format!(" {title}: {}\n", field_text(field)));
    }
    text.push_str(&format_plugins(info));
    text.push_str(&format_devices(info));
    text.push_str(&format_swarm(info.get("Swarm").unwrap_or(&Value::Null)));
    text.push_str(&format!(" Load Balancer: {}\n", field_text("LoadBalancer")));
    text.push_str(&format_security_options(info));
    for (title, field) in [
        ("Kernel Version", "KernelVersion"),
        ("Operating System", "OperatingSystem"),
        ("OSType", "OSType"),
        ("Architecture", "Architecture"),
        ("CPUs", "NCPU"),
    ] {
        text.push_str(&format!(" {title}: {}\n", field_text(field)));
    }
    text.push_str(&format!(" Total Memory: {}\n", human::binary_size(memory_bytes as f64)));
    for (title, field) in
        [("Name", "Name"), ("ID", "ID"), ("Skep Root Dir", "RootDir"), ("Skep Run Root Dir", "RunRootDir")]
    {
        text.push_str(&format!(" {title}: {}\n", field_text(field)));
    }
    text
}

fn format_plugins(info: &Value) -> String {
    let mut text = " Plugins:\n".to_owned();
    for plugin_type in ["Volume", "Network", "Log"] {
        let drivers =
            info.pointer(&format!("/Plugins/{plugin_type}")).and_then(Value::as_array).cloned().unwrap_or_default();
        let names: Vec<&str> = drivers.iter().filter_map(Value::as_str).collect();
        text.push_str(&format!("  {plugin_type}: {}\n", names.join(" ")));
    }
    text
}

/// For `name=seccomp,profile=builtin`, the profile is printed on a separate line.
fn format_security_options(info: &Value) -> String {
    let mut text = " Security Options:\n".to_owned();
    for option in info.get("SecurityOptions").and_then(Value::as_array).into_iter().flatten() {
        for part in option.as_str().unwrap_or_default().split(',') {
            text.push_str(&match part.split_once('=') {
                Some(("name", name)) => format!("  {name}\n"),
                Some(("profile", profile)) => format!("   Profile: {profile}\n"),
                _ => format!("   {part}\n"),
            });
        }
    }
    text
}

fn format_devices(info: &Value) -> String {
    let array_field = |name: &str| info.get(name).and_then(Value::as_array).cloned().unwrap_or_default();
    let mut text = " CDI spec directories:\n".to_owned();
    for directory in array_field("CDISpecDirs") {
        text.push_str(&format!("  {}\n", directory.as_str().unwrap_or_default()));
    }
    let devices = array_field("DiscoveredDevices");
    if !devices.is_empty() {
        text.push_str(" Discovered Devices:\n");
    }
    for device in devices {
        let field_text = |name: &str| device.get(name).and_then(Value::as_str).unwrap_or_default();
        text.push_str(&format!("  {}: {}\n", field_text("Source"), field_text("ID")));
    }
    text
}

fn format_swarm(swarm: &Value) -> String {
    let field_text = |name: &str| match swarm.get(name) {
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
        None => String::new(),
    };
    let state = field_text("LocalNodeState");
    let mut text = format!(" Swarm: {state}\n");
    if matches!(state.as_str(), "inactive" | "locked") {
        return text;
    }
    text.push_str(&format!("  NodeID: {}\n", field_text("NodeID")));
    if !field_text("Error").is_empty() {
        text.push_str(&format!("  Error: {}\n", field_text("Error")));
    }
    text.push_str(&format!("  Is Manager: {}\n", field_text("ControlAvailable")));
    if field_text("ControlAvailable") == "true" {
        let cluster = swarm.pointer("/Cluster/ID").and_then(Value::as_str).unwrap_or_default();
        text.push_str(&format!(
            "  ClusterID: {cluster}\n  Managers: {}\n  Nodes: {}\n  Leader: {}\n  Placement Strategy: {}\n",
            field_text("Managers"),
            field_text("Nodes"),
            field_text("IsLeader"),
            field_text("PlacementStrategy")
        ));
        let proxy_sections =
            ["/Cluster/Spec/Proxy", "/Cluster/Spec/ProxyOptions"].map(|path| swarm.pointer(path)?.as_object());
        if proxy_sections.iter().any(Option::is_some) {
            text.push_str(&format_proxy(&Value::Object(
                proxy_sections.into_iter().flatten().flat_map(Clone::clone).collect(),
            )));
        }
        let external_cas = swarm.pointer("/Cluster/Spec/CAConfig/ExternalCAs").and_then(Value::as_array);
        if let Some(external_cas) = external_cas {
            text.push_str("  CA Configuration:\n   External CAs:\n");
            for external_ca in external_cas {
                let field_text = |name: &str| external_ca.get(name).and_then(Value::as_str).unwrap_or_default();
                text.push_str(&format!("     {}: {}\n", field_text("Protocol"), field_text("URL")));
            }
        }
    }
    text.push_str(&format!("  Node Address: {}\n", field_text("NodeAddr")));
    let managers = swarm.get("RemoteManagers").and_then(Value::as_array).cloned().unwrap_or_default();
    if !managers.is_empty() {
        text.push_str("  Manager Addresses:\n");
        for manager in managers {
            text.push_str(&format!("   {}\n", manager.get("Addr").and_then(Value::as_str).unwrap_or_default()));
        }
    }
    text
}

fn format_proxy(proxy: &Value) -> String {
    let mut proxy_section = String::new();
    for (title, field, default) in [
        ("Proxy", "Enabled", Some("off")),
        (" HTTP Port", "HTTPPort", Some("80")),
        (" HTTPS Port", "HTTPSPort", Some("443")),
        (" Constraints", "Constraints", None),
        (" PROXY Protocol From", "ProxyProtocolFrom", None),
        (" Trusted From", "TrustedFrom", None),
        (" Client IP Header", "ClientIPHeader", None),
        (" Health Path", "HealthPath", None),
        (" Fallback Certificate", "FallbackCert", None),
        (" Traefik Labels", "TraefikLabels", None),
        (" Access Log", "AccessLog", None),
        (" ACME Email", "ACMEEmail", None),
        (" ACME Directory", "ACMEDirectory", None),
        (" ACME CA", "ACMECACert", None),
        (" ACME Challenge", "ACMEChallenge", None),
        (" ACME DNS", "ACMEDNS", None),
        (" ACME EAB", "ACMEEAB", None),
    ] {
        let value = proxy.get(field).map(|value| match value {
            _ if field == "ACMECACert" => "custom".to_owned(),
            Value::Bool(is_on) => if *is_on { "on" } else { "off" }.to_owned(),
            Value::Array(items) => items.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(", "),
            Value::String(value) => value.clone(),
            other_value => other_value.to_string(),
        });
        proxy_section.extend(
            value.as_deref().filter(|value| !value.is_empty()).or(default).map(|value| format!("  {title}: {value}\n")),
        );
    }
    proxy_section
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn info_lists_security_options_with_seccomp_profile() {
        let facts = serde_json::json!({ "SecurityOptions": ["name=apparmor", "name=seccomp,profile=builtin"] });
        assert_eq!(format_security_options(&facts), " Security Options:\n  apparmor\n  seccomp\n   Profile: builtin\n");
    }
}
