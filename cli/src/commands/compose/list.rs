//! The read-only Compose commands: `compose ls`, `ps`, `images`, `port` and `top`.

use std::collections::{BTreeMap, BTreeSet};
use std::slice;

use anyhow::{Result, bail};
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_engine::ErrorKind;
use skep_engine::docker::NEVER_SECONDS;
use skep_engine::docker::container::{Port as Published, Summary, Top};
use skep_engine::docker::image::Image;
use skep_engine::host::compose::{CONFIG_FILES, Member, PROJECT};
use skep_engine::host::containers::ListContainers;
use skep_engine::host::images::PlatformChoice;

use super::{find_running_container, list_service_containers, project};
use crate::args::compose::{Images, List as ListFlags, Port, ProjectFlags, Projects, STATUSES};
use crate::args::container::Port as OfContainer;
use crate::commands::container::{list, port, top as processes};
use crate::context::Node;
use crate::format::human;
use crate::format::output::{self, List};
use crate::parse::filter;

const NONE: &str = "<none>";

/// Implements `skep compose ps`.
pub(super) fn list_project_containers(node: &Node, flags: &ProjectFlags, args: &ListFlags) -> Result<i32> {
    let project = project::load_to_inspect(node, flags, &args.named)?;
    let now = Timestamp::now();
    let mut containers = list_service_containers(node, &project, &args.named)?;
    let filters = filter::to_filters(&args.filter);
    filters.reject_unknown_keys(&["status"])?;
    let statuses = [&args.status, filters.values("status")].concat();
    if let Some(status) = statuses.iter().find(|status| !STATUSES.contains(&status.as_str())) {
        bail!("invalid status {status:?}: must be one of {}", STATUSES.join(", "));
    }
    containers.retain(|member| match statuses.as_slice() {
        [] => args.all || !member.has_ended() && !member.is_one_off,
        statuses => statuses.contains(&member.container.state),
    });
    containers.retain(|member| args.orphans || project.services.contains_key(&member.service));
    if args.services && !args.quiet {
        let services: BTreeSet<&str> = containers.iter().map(|member| member.service.as_str()).collect();
        services.into_iter().try_for_each(output::print_line)?;
        return Ok(0);
    }
    let build_row = |member: &Member| {
        let mut row = list::container_table_row(&member.container, now, args.no_trunc);
        for (key, value) in
            [("Name", member.name()), ("Service", member.service.as_str()), ("Project", project.name.as_str())]
        {
            row[key] = Value::from(value);
        }
        row["Health"] = row["HealthStatus"].clone();
        row
    };
    let rows = containers.iter().map(build_row).collect();
    let table = List {
        columns: &[
            ("NAME", "Name"),
            ("IMAGE", "Image"),
            ("COMMAND", "Command"),
            ("SERVICE", "Service"),
            ("CREATED", "RunningFor"),
            ("STATUS", "Status"),
            ("PORTS", "Ports"),
        ],
        extra_columns: &[("STATE", "State"), ("HEALTH", "Health"), ("PROJECT", "Project"), ("CONTAINER ID", "ID")],
        rows,
    };
    table.print(args.format.as_deref(), args.quiet.then_some("ID"))?;
    Ok(0)
}

/// Prints a table or a single JSON array, as Docker Compose does for all commands but `ps`.
fn print_table_or_json(list: List<'_>, format: Option<&str>) -> Result<i32> {
    match format {
        Some("json") => output::print_json(Value::Array(list.rows))?,
        format => list.print(format, None)?,
    }
    Ok(0)
}

/// Implements `skep compose ls`.
pub(super) fn list_projects(node: &Node, args: &Projects) -> Result<i32> {
    let filters = filter::to_filters(&args.list.filter);
    filters.reject_unknown_keys(&["name"])?;
    let name_filter = filters.names("name")?;
    let mut request = ListContainers { all: args.all, ..ListContainers::default() };
    request.filters.add("label", PROJECT);
    let containers = node.engine().list_containers(&request)?;
    let mut projects: BTreeMap<&str, Vec<&Summary>> = BTreeMap::new();
    for container in &containers {
        let name = container.labels.get(PROJECT).map_or("", String::as_str);
        if name_filter.has(name) {
            projects.entry(name).or_default().push(container);
        }
    }
    if args.list.quiet {
        projects.into_keys().try_for_each(output::print_line)?;
        return Ok(0);
    }
    let rows = projects.iter().map(|(name, containers)| project_row(name, containers)).collect();
    let columns = &[("NAME", "Name"), ("STATUS", "Status"), ("CONFIG FILES", "ConfigFiles")];
    print_table_or_json(List { columns, extra_columns: &[], rows }, args.list.format.as_deref())
}

/// A project's row, with its container counts by state.
fn project_row(name: &str, containers: &[&Summary]) -> Value {
    let mut state_counts: BTreeMap<&str, usize> = BTreeMap::new();
    for container in containers {
        *state_counts.entry(&container.state).or_default() += 1;
    }
    let state_counts: Vec<String> = state_counts.iter().map(|(state, count)| format!("{state}({count})")).collect();
    let files = containers.iter().filter_map(|container| container.labels.get(CONFIG_FILES));
    let mut files: Vec<&str> = files.flat_map(|files| files.split(',')).collect();
    files.sort_unstable();
    files.dedup();
    let files = if files.is_empty() { "N/A".to_owned() } else { files.join(",") };
    json!({"Name": name, "Status": state_counts.join(", "), "ConfigFiles": files})
}

/// Implements `skep compose images`.
pub(super) fn list_project_images(node: &Node, flags: &ProjectFlags, args: &Images) -> Result<i32> {
    let project = project::load_to_inspect(node, flags, &args.services)?;
    let now = (args.format.as_deref() != Some("json")).then(Timestamp::now);
    let (mut rows, mut ids) = (Vec::new(), BTreeSet::new());
    for member in list_service_containers(node, &project, &args.services)? {
        match node.engine().inspect_image(&member.container.image_id, &PlatformChoice::default()) {
            Ok(image) => {
                rows.push(image_row(member.name(), &image, now));
                ids.insert(image.id);
            }
            // The image was force-removed.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error.into()),
        }
    }
    if args.quiet {
        ids.iter().try_for_each(|id| output::print_line(id.trim_start_matches("sha256:")))?;
        return Ok(0);
    }
    let columns = &[
        ("CONTAINER", "ContainerName"),
        ("REPOSITORY", "Repository"),
        ("TAG", "Tag"),
        ("PLATFORM", "Platform"),
        ("IMAGE ID", "ID"),
        ("SIZE", "Size"),
        ("CREATED", "Created"),
    ];
    print_table_or_json(List { columns, extra_columns: &[], rows }, args.format.as_deref())
}

/// The row for a container's image: human-readable if `now` is given, otherwise with raw values for JSON.
fn image_row(container: &str, image: &Image, now: Option<Timestamp>) -> Value {
    let name = image.repo_tags.first().and_then(|name| name.rsplit_once(':'));
    let (repository, tag) = name.unwrap_or(if now.is_some() { (NONE, NONE) } else { ("", "") });
    let platform = [image.os.as_str(), &image.architecture, image.variant.as_deref().unwrap_or_default()];
    let platform: Vec<&str> = platform.into_iter().filter(|part| !part.is_empty()).collect();
    let (image_id, size, created_at) = match now {
        None => (json!(image.id), json!(image.size), json!(image.created)),
        Some(now) => {
            let created_at = image.created.parse::<Timestamp>().ok().filter(|time| time.as_second() != NEVER_SECONDS);
            let created_at =
                created_at.map_or_else(|| "N/A".to_owned(), |created_at| human::format_time_ago(created_at, now));
            (json!(human::short_id(&image.id)), json!(human::size(image.size as f64, 3)), json!(created_at))
        }
    };
    json!({
        "ID": image_id,
        "ContainerName": container,
        "Repository": repository,
        "Tag": tag,
        "Platform": platform.join("/"),
        "Size": size,
        "Created": created_at,
    })
}

/// Implements `skep compose port`.
pub(super) fn print_published_port(node: &Node, flags: &ProjectFlags, args: &Port) -> Result<i32> {
    let project = project::load_to_inspect(node, flags, slice::from_ref(&args.service))?;
    let containers = node.engine().list_project_containers(&project.name)?;
    let member = find_running_container(&containers, &args.service, args.index)?;
    let Some(container_port) = args.port else {
        return port::print_published_ports(node, &OfContainer { container: member.container.id.clone(), port: None });
    };
    let ports = &member.container.ports;
    let is_requested_port =
        |port: &&Published| port.private_port == container_port && port.kind.eq_ignore_ascii_case(&args.protocol);
    let Some(address) = ports.iter().filter(is_requested_port).find_map(port::published_address) else {
        let available_ports: BTreeSet<String> =
            ports.iter().map(|port| format!("{}/{}", port.private_port, port.kind)).collect();
        let available_ports = available_ports.into_iter().collect::<Vec<_>>().join(", ");
        bail!("no port {container_port}/{} for container {}: {available_ports}", args.protocol, member.name());
    };
    output::print_line(address)?;
    Ok(0)
}

/// Implements `skep compose top`.
pub(super) fn print_project_processes(node: &Node, flags: &ProjectFlags, services: &[String]) -> Result<i32> {
    let project = project::load_to_inspect(node, flags, services)?;
    let mut combined_table = Top::default();
    for member in list_service_containers(node, &project, services)?.iter().filter(|member| member.is_running()) {
        let Top { titles, processes } = node.engine().top_container(&member.container.id, &[])?;
        let prepend_cells = |leading_cells: [&str; 2], cells: Vec<String>| {
            leading_cells.map(str::to_owned).into_iter().chain(cells).collect()
        };
        let number = member.number.to_string();
        combined_table.titles = prepend_cells(["SERVICE", "#"], titles);
        combined_table
            .processes
            .extend(processes.into_iter().map(|process| prepend_cells([&member.service, &number], process)));
    }
    if !combined_table.processes.is_empty() {
        output::print(&processes::format_process_table(combined_table))?;
    }
    Ok(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compose_ls_row_has_container_states_and_config_files() {
        let container = |state: &str, files: &[&str]| Summary {
            state: state.to_owned(),
            labels: files.iter().map(|files| (CONFIG_FILES.to_owned(), (*files).to_owned())).collect(),
            ..Summary::default()
        };
        let (first, second) = (container("running", &["/b.yaml,/a.yaml"]), container("exited", &["/a.yaml"]));
        let row = project_row("shop", &[&first, &second, &first]);
        let expected = json!({"Name": "shop", "Status": "exited(1), running(2)", "ConfigFiles": "/a.yaml,/b.yaml"});
        assert_eq!(row, expected);
        assert_eq!(project_row("shop", &[&container("paused", &[])])["ConfigFiles"], "N/A");
    }

    #[test]
    fn compose_images_row_has_table_and_json_forms() {
        let image = Image {
            id: "sha256:0123456789abcdef".to_owned(),
            repo_tags: vec!["localhost:5000/shop:2".to_owned()],
            os: "linux".to_owned(),
            architecture: "arm64".to_owned(),
            variant: Some("v8".to_owned()),
            size: 1_500_000,
            created: "2024-05-01T00:00:00Z".to_owned(),
            ..Image::default()
        };
        let row = image_row("shop-app-1", &image, Some(Timestamp::UNIX_EPOCH));
        let cells = ["Repository", "Tag", "Platform", "ID", "Size"].map(|field| row[field].clone());
        assert_eq!(cells, ["localhost:5000/shop", "2", "linux/arm64/v8", "0123456789ab", "1.5MB"]);
        let row = image_row("shop-app-1", &Image { repo_tags: Vec::new(), ..image }, None);
        assert_eq!((&row["ID"], &row["Size"]), (&json!("sha256:0123456789abcdef"), &json!(1_500_000)));
        assert_eq!((&row["Repository"], &row["Created"]), (&json!(""), &json!("2024-05-01T00:00:00Z")));
    }
}
