//! `ps`: lists containers.

use anyhow::Result;
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_engine::docker::container::{MountPoint, Port, Summary};
use skep_engine::host::containers::ListContainers;
use skep_image::Platform;

use crate::args::container::List as Flags;
use crate::commands::container::port::published_address;
use crate::context::Node;
use crate::format::output::{self, Column, List};
use crate::format::{human, table};
use crate::parse::filter;

/// The columns of the default table.
const COLUMNS: [Column; 7] = [
    ("CONTAINER ID", "ID"),
    ("IMAGE", "Image"),
    ("COMMAND", "Command"),
    ("CREATED", "RunningFor"),
    ("STATUS", "Status"),
    ("PORTS", "Ports"),
    ("NAMES", "Names"),
];

/// Implements `skep ps`.
pub(crate) fn list_containers(node: &Node, args: &Flags) -> Result<i32> {
    let max_containers = match (args.latest, args.last) {
        (true, _) => Some(1),
        (false, last_count) => {
            last_count.and_then(|last_count| usize::try_from(last_count).ok()).filter(|last_count| *last_count > 0)
        }
    };
    // A template that uses `.Size` implies `--size`.
    let include_size = args.size || args.list.format.as_ref().is_some_and(|format| format.contains(".Size"));
    let is_default_format = args.list.format.is_none();
    let request = ListContainers {
        all: args.all,
        limit: max_containers,
        size: include_size,
        brief: is_default_format,
        filters: filter::to_filters(&args.list.filter),
    };
    let containers = node.engine().list_containers(&request)?;
    let now = Timestamp::now();
    let rows = containers.iter();
    if is_default_format && args.list.quiet {
        output::print(&rows.map(|container| format_container_id(container, args.no_trunc) + "\n").collect::<String>())?;
    } else if is_default_format && !include_size {
        // Fast path: without a `--format` template, the table is built without looking up fields by name.
        let header = COLUMNS.map(|(title, _)| title.to_owned());
        let rows =
            std::iter::once(header).chain(rows.map(|container| default_column_cells(container, now, args.no_trunc)));
        output::print(&table::format_aligned_rows(&rows.map(Vec::from).collect::<Vec<_>>()))?;
    } else {
        print_container_table(
            rows.map(|container| container_table_row(container, now, args.no_trunc)).collect(),
            args,
        )?;
    }
    // The process is about to exit, and freeing the container list takes as long as printing it.
    std::mem::forget(containers);
    Ok(0)
}

fn print_container_table(rows: Vec<Value>, args: &Flags) -> Result<()> {
    let mut columns = COLUMNS.to_vec();
    if args.size {
        columns.push(("SIZE", "Size"));
    }
    let extra_columns = [
        ("CREATED AT", "CreatedAt"),
        ("SIZE", "Size"),
        ("LABELS", "Labels"),
        ("STATE", "State"),
        ("MOUNTS", "Mounts"),
        ("LOCAL VOLUMES", "LocalVolumes"),
        ("NETWORKS", "Networks"),
    ];
    let list = List { columns: &columns, extra_columns: &extra_columns, rows };
    list.print(args.list.format.as_deref(), args.list.quiet.then_some("ID"))
}

fn format_container_id(container: &Summary, no_trunc: bool) -> String {
    if no_trunc { &container.id } else { human::short_id(&container.id) }.to_owned()
}

/// A container's cells for the default [`COLUMNS`].
fn default_column_cells(container: &Summary, now: Timestamp, no_trunc: bool) -> [String; COLUMNS.len()] {
    let names = container.names.iter().map(|name| name.trim_start_matches('/'));
    // Names that come from container links contain a slash, and are shown only with `--no-trunc`.
    let names: Vec<&str> = names.filter(|name| no_trunc || !name.contains('/')).collect();
    [
        format_container_id(container, no_trunc),
        format_image_name(&container.image, no_trunc),
        human::quote_like_go(&truncate_cell(&container.command, 20, no_trunc)),
        human::format_time_ago(creation_time(container), now),
        container.status.clone(),
        format_ports(&container.ports),
        names.join(","),
    ]
}

/// A container's row, with all fields that templates can use.
pub(crate) fn container_table_row(container: &Summary, now: Timestamp, no_trunc: bool) -> Value {
    let labels: Vec<String> = container.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let mounts: Vec<String> =
        container.mounts.iter().map(|mount| truncate_cell(mount_name(mount), 15, no_trunc)).collect();
    let networks: Vec<&str> = container.network_settings.networks.names().collect();
    let mut row: Value =
        COLUMNS.map(|(_, field)| field).into_iter().zip(default_column_cells(container, now, no_trunc)).collect();
    for (field, value) in [
        ("CreatedAt", json!(human::format_local_time(creation_time(container)))),
        ("State", json!(container.state)),
        ("HealthStatus", json!(container.health.as_ref().map_or("", |health| health.status.as_str()))),
        ("Labels", json!(labels.join(","))),
        ("Label", json!(container.labels)),
        ("Mounts", json!(mounts.join(","))),
        ("LocalVolumes", json!(container.mounts.iter().filter(|mount| mount.kind == "volume").count().to_string())),
        ("Networks", json!(networks.join(","))),
        ("Size", json!(format_container_size(container))),
        ("Platform", json!(host_platform_string())),
    ] {
        row[field] = value;
    }
    row
}

fn creation_time(container: &Summary) -> Timestamp {
    Timestamp::from_second(container.created).unwrap_or_default()
}

fn truncate_cell(text: &str, limit: usize, no_trunc: bool) -> String {
    if no_trunc { text.to_owned() } else { human::ellipsis(text, limit) }
}

/// The size of the writable layer, and the total size if known.
fn format_container_size(container: &Summary) -> String {
    let format_size = |bytes: i64| human::size(bytes as f64, 3);
    let writable_size = format_size(container.size_rw.unwrap_or(0));
    container
        .size_root_fs
        .map_or(writable_size.clone(), |total_bytes| format!("{writable_size} (virtual {})", format_size(total_bytes)))
}

/// The host's platform, without the variant, as in Docker.
fn host_platform_string() -> String {
    let host = Platform::host();
    format!("{}/{}", host.os, host.architecture)
}

/// The volume name, the host path, or the target of a tmpfs mount.
fn mount_name(mount: &MountPoint) -> &str {
    let names = [&mount.name, &mount.source, &mount.destination];
    names.into_iter().find(|name| !name.is_empty()).map_or("", String::as_str)
}

/// Formats an image name as the user wrote it, but shortens an ID and omits a digest.
fn format_image_name(name: &str, no_trunc: bool) -> String {
    if no_trunc {
        return name.to_owned();
    }
    if name.starts_with("sha256:") {
        return human::short_id(name).to_owned();
    }
    match name.split_once('@') {
        Some((tagged_name, _))
            if tagged_name.rsplit('/').next().is_some_and(|last_component| last_component.contains(':')) =>
        {
            tagged_name.to_owned()
        }
        _ => name.to_owned(),
    }
}

/// Formats ports as in `0.0.0.0:8080->80/tcp, 443/tcp`.
fn format_ports(ports: &[Port]) -> String {
    let formatted_ports: Vec<String> = ports
        .iter()
        .map(|port| match published_address(port) {
            Some(address) => format!("{address}->{}/{}", port.private_port, port.kind),
            None => format!("{}/{}", port.private_port, port.kind),
        })
        .collect();
    formatted_ports.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ps_formats_ports_like_docker() {
        let exposed = Port { private_port: 443, kind: "tcp".to_owned(), ..Port::default() };
        let bound =
            Port { ip: Some("0.0.0.0".to_owned()), private_port: 80, public_port: Some(8080), kind: "tcp".to_owned() };
        assert_eq!(format_ports(&[exposed, bound]), "443/tcp, 0.0.0.0:8080->80/tcp");
    }

    #[test]
    fn ps_formats_container_sizes_like_docker() {
        let format_size =
            |size_rw, size_root_fs| format_container_size(&Summary { size_rw, size_root_fs, ..Summary::default() });
        assert_eq!(format_size(Some(2), Some(4_430_002)), "2B (virtual 4.43MB)");
        assert_eq!((format_size(Some(1_500), None), format_size(None, None)), ("1.5kB".to_owned(), "0B".to_owned()));
    }

    #[test]
    fn ps_shortens_image_ids_and_hides_digests_of_tagged_images() {
        assert_eq!(format_image_name("nginx:latest@sha256:ab", false), "nginx:latest");
        assert_eq!(format_image_name("sha256:0123456789abcdef", false), "0123456789ab");
        assert_eq!(format_image_name("localhost:5000/x@sha256:ab", false), "localhost:5000/x@sha256:ab");
    }
}
