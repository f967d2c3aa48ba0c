//! The terminal UI's snapshot of the swarm or this host, and the table rows built from it.

use std::collections::{BTreeMap, VecDeque};

use jiff::Timestamp;
use serde_json::Value;
use skep_engine::docker::container::Summary;
use skep_engine::docker::event::Message;
use skep_engine::docker::image::Summary as Image;
use skep_engine::docker::network::Network;
use skep_engine::docker::volume::Volume;
use skep_engine::swarm::overview::{NetworkLine, NodeLine, Overview, ServiceLine, TaskLine};

use super::problems::Problems;
use super::view::{Object, Row, Tone, View};
use crate::commands::container::list as containers;
use crate::commands::image::list as images;
use crate::format::human::local_time_zone;

/// How many events are retained.
const EVENTS_MAX: usize = 1000;
/// Docker's placeholder for an unknown value.
const UNKNOWN: &str = "--";

/// Formatted resource usage of a container, a service or a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Usage {
    cpu: String,
    /// Memory usage and limit.
    memory: String,
}

/// Resource usage by object ID.
pub(super) type Usages = BTreeMap<String, Usage>;

/// The latest known state of the swarm or this host.
#[derive(Debug, Default)]
pub(super) struct Snapshot {
    pub problems: Problems,
    nodes: BTreeMap<String, NodeLine>,
    services: BTreeMap<String, ServiceLine>,
    tasks: BTreeMap<String, TaskLine>,
    networks: BTreeMap<String, NetworkLine>,
    containers: Vec<Summary>,
    images: Vec<Image>,
    volumes: Vec<Volume>,
    usages: Usages,
    events: VecDeque<Row>,
    /// The number of events received so far.
    event_count: u64,
}

/// Task counts of a service or a stack.
#[derive(Debug, Clone, Copy, Default)]
struct TaskCounts {
    running: u64,
    desired: u64,
}

impl Usage {
    /// Reads the usage from a row of `top` or `stats`.
    pub(super) fn from_row(row: &Value) -> Self {
        let field_text = |field: &str| row.get(field).and_then(Value::as_str).unwrap_or(UNKNOWN).to_owned();
        Self { cpu: field_text("CPUPerc"), memory: field_text("MemUsage") }
    }
}

impl Snapshot {
    /// Applies a full or incremental overview of the swarm.
    pub(super) fn apply_overview(&mut self, overview: Overview) {
        let Overview { changes, nodes, services, tasks, networks, gone: removed_ids } = overview;
        if !changes {
            self.nodes.clear();
            self.services.clear();
            self.tasks.clear();
            self.networks.clear();
        }
        for removed_id in &removed_ids {
            self.nodes.remove(removed_id);
            self.services.remove(removed_id);
            self.tasks.remove(removed_id);
            self.networks.remove(removed_id);
        }
        self.nodes.extend(nodes.into_iter().map(|node| (node.id.clone(), node)));
        self.services.extend(services.into_iter().map(|service| (service.id.clone(), service)));
        self.tasks.extend(tasks.into_iter().map(|task| (task.id.clone(), task)));
        self.networks.extend(networks.into_iter().map(|network| (network.id.clone(), network)));
    }

    pub(super) fn set_containers(&mut self, containers: Vec<Summary>) {
        self.containers = containers;
    }

    pub(super) fn set_images(&mut self, images: Vec<Image>) {
        self.images = images;
    }

    pub(super) fn set_volumes(&mut self, volumes: Vec<Volume>) {
        self.volumes = volumes;
    }

    /// Sets this host's networks.
    pub(super) fn set_networks(&mut self, networks: Vec<Network>) {
        let to_line = |network: Network| {
            let Network { id, name, driver, ipam, .. } = network;
            let subnets = ipam.config.into_iter().flatten().filter_map(|pool| pool.subnet).collect();
            (id.clone(), NetworkLine { id, name, driver, subnets, ..NetworkLine::default() })
        };
        self.networks = networks.into_iter().map(to_line).collect();
    }

    pub(super) fn set_usages(&mut self, usages: Usages) {
        self.usages = usages;
    }

    pub(super) fn add_events(&mut self, events: &[Message]) {
        for event in events {
            self.event_count += 1;
            self.events.push_front(event_row(self.event_count, event));
        }
        self.events.truncate(EVENTS_MAX);
    }

    /// Builds the table rows for one list of the terminal UI. If `parent` is set, includes only the objects that belong to it, such as the
    /// tasks of one service.
    pub(super) fn rows_for_view(&self, view: View, parent: Option<&Object>) -> Vec<Row> {
        match view {
            View::Services => self.service_rows(parent),
            View::Tasks => self.task_rows(parent),
            View::Nodes => self.node_rows(),
            View::Stacks => self.stack_rows(),
            View::Networks => self.network_rows(),
            View::Events => self.events.iter().cloned().collect(),
            View::Problems => self.problems.rows(),
            View::Containers => self.containers.iter().map(|container| self.build_container_row(container)).collect(),
            View::Images => self.images.iter().filter_map(build_image_row).collect(),
            View::Volumes => self.volumes.iter().map(build_volume_row).collect(),
        }
    }

    fn cpu_and_memory_cells(&self, id: &str) -> (String, &str) {
        let usage = self.usages.get(id);
        (format!("{:>7}", usage.map_or(UNKNOWN, |usage| &usage.cpu)), usage.map_or(UNKNOWN, |usage| &usage.memory))
    }

    /// Counts the tasks of each service, keyed by service ID.
    fn task_counts_by_service(&self) -> BTreeMap<&str, TaskCounts> {
        let mut counts: BTreeMap<&str, TaskCounts> = BTreeMap::new();
        for task in self.tasks.values() {
            let count = counts.entry(&task.service).or_default();
            let should_be_running = task.desired == "running" && task.state != "complete";
            count.desired += u64::from(should_be_running);
            count.running += u64::from(should_be_running && task.state == "running");
        }
        counts
    }

    fn service_rows(&self, parent: Option<&Object>) -> Vec<Row> {
        let belongs_to_parent = |service: &&ServiceLine| match parent {
            Some(Object { view: View::Networks, id, .. }) => service.networks.contains(id),
            Some(stack) => service.stack == stack.id,
            None => true,
        };
        let counts = self.task_counts_by_service();
        let mut rows: Vec<Row> = self
            .services
            .values()
            .filter(belongs_to_parent)
            .map(|service_line| self.build_service_row(service_line, &counts))
            .collect();
        rows.sort_by(|a, b| a.name.cmp(&b.name));
        rows
    }

    fn build_service_row(&self, service: &ServiceLine, counts: &BTreeMap<&str, TaskCounts>) -> Row {
        let count = counts.get(service.id.as_str()).copied().unwrap_or_default();
        let is_job = service.mode.contains("job") || service.mode == "cron";
        let tasks = format!("{}/{}", count.running, service.replicas.filter(|_| !is_job).unwrap_or(count.desired));
        let (row_tone, state) = self.problems.service_state(&service.id);
        let (cpu, memory) = self.cpu_and_memory_cells(&service.id);
        // Omit the memory limit from the cell, because for tasks without a limit it is only the sum of their nodes' memory.
        let memory = format!("{:>8}", memory.split(" /").next().unwrap_or_default());
        let ports = service.ports.iter().map(|port| format!("{}->{}/{}", port.published, port.target, port.protocol));
        let ports = ports.collect::<Vec<_>>().join(", ");
        let cells = vec![service.name.clone(), tasks, state.to_owned(), cpu, memory, service.image.clone(), ports];
        Row { id: service.id.clone(), name: service.name.clone(), tone: row_tone, cells }
    }

    fn node_name<'a>(&'a self, id: &'a str) -> &'a str {
        self.nodes.get(id).map_or(id, |node| &node.name)
    }

    /// The task's name as in Docker: with its slot, or with its node.
    fn task_name(&self, task: &TaskLine) -> String {
        let service = self.services.get(&task.service).map_or(task.service.as_str(), |service| &service.name);
        match task.slot {
            0 => format!("{service}.{}", self.node_name(&task.node)),
            slot => format!("{service}.{slot}"),
        }
    }

    fn task_rows(&self, parent: Option<&Object>) -> Vec<Row> {
        let belongs_to_parent = |task: &&TaskLine| match parent {
            Some(Object { view: View::Nodes, id, .. }) => task.node == *id,
            Some(service) => task.service == service.id,
            None => true,
        };
        let service_name = |id: &str| self.services.get(id).map_or("", |service| &service.name);
        let global_task_node =
            |task: &TaskLine| if task.slot == 0 { self.node_name(&task.node).to_owned() } else { String::new() };
        let mut tasks: Vec<&TaskLine> = self.tasks.values().filter(belongs_to_parent).collect();
        tasks.sort_by_cached_key(|&task| {
            // Within a slot: the current task first, then earlier ones.
            let is_historical = task.desired != "running";
            (
                service_name(&task.service),
                task.service.as_str(),
                task.slot,
                global_task_node(task),
                is_historical,
                -task.since,
                task.id.as_str(),
            )
        });
        tasks.into_iter().map(|task| self.build_task_row(task)).collect()
    }

    fn build_task_row(&self, task: &TaskLine) -> Row {
        let row_tone = match task.state {
            "running" if task.health == "unhealthy" => Tone::Bad,
            "running" => Tone::Usual,
            "failed" | "rejected" | "orphaned" => Tone::Bad,
            "complete" | "shutdown" | "remove" => Tone::Over,
            _ => Tone::Busy,
        };
        let state = match task.health {
            "" => task.state.to_owned(),
            health => format!("{} ({health})", task.state),
        };
        let since_text = Timestamp::from_millisecond(task.since).map(format_time).unwrap_or_default();
        let (name, node) = (self.task_name(task), self.node_name(&task.node).to_owned());
        let cells = vec![name.clone(), node, state, task.desired.to_owned(), since_text, task.trouble.clone()];
        Row { id: task.id.clone(), name, tone: row_tone, cells }
    }

    fn node_rows(&self) -> Vec<Row> {
        let mut running_counts: BTreeMap<&str, u64> = BTreeMap::new();
        for task in self.tasks.values().filter(|task| task.state == "running") {
            *running_counts.entry(&task.node).or_default() += 1;
        }
        let to_row = |node: &NodeLine| {
            let problem_cause = self.problems.first_of(&node.id).map_or("", |problem| &problem.cause);
            let row_tone = match (node.state, node.availability) {
                _ if !problem_cause.is_empty() => Tone::Bad,
                ("ready", "active") => Tone::Usual,
                _ => Tone::Busy,
            };
            let error = if problem_cause.is_empty() { &node.trouble } else { problem_cause };
            let role = if node.leads { "leader" } else { node.role };
            let tasks = running_counts.get(node.id.as_str()).copied().unwrap_or_default().to_string();
            let (cpu, memory) = self.cpu_and_memory_cells(&node.id);
            let columns = [node.state, node.availability, role, &tasks, &cpu, memory, error];
            let cells = std::iter::once(node.name.as_str()).chain(columns).map(str::to_owned).collect();
            Row { id: node.id.clone(), name: node.name.clone(), tone: row_tone, cells }
        };
        let mut rows: Vec<Row> = self.nodes.values().map(to_row).collect();
        rows.sort_by(|a, b| a.name.cmp(&b.name));
        rows
    }

    fn stack_rows(&self) -> Vec<Row> {
        let counts = self.task_counts_by_service();
        let mut stacks: BTreeMap<&str, (u64, TaskCounts)> = BTreeMap::new();
        for service in self.services.values().filter(|service| !service.stack.is_empty()) {
            let count = counts.get(service.id.as_str()).copied().unwrap_or_default();
            let (service_count, task_totals) = stacks.entry(&service.stack).or_default();
            *service_count += 1;
            task_totals.running += count.running;
            task_totals.desired += count.desired;
        }
        let to_row = |(name, (service_count, count)): (&str, (u64, TaskCounts))| {
            let row_tone = if self.problems.affects_stack(name) { Tone::Bad } else { Tone::Usual };
            let tasks = format!("{}/{}", count.running, count.desired);
            let cells = vec![name.to_owned(), service_count.to_string(), tasks];
            Row { id: name.to_owned(), name: name.to_owned(), tone: row_tone, cells }
        };
        stacks.into_iter().map(to_row).collect()
    }

    fn network_rows(&self) -> Vec<Row> {
        let to_row = |network: &NetworkLine| {
            let row_tone = if network.trouble.is_empty() { Tone::Usual } else { Tone::Bad };
            let subnets = network.subnets.join(", ");
            let cells = vec![network.name.clone(), network.driver.clone(), subnets, network.trouble.clone()];
            Row { id: network.id.clone(), name: network.name.clone(), tone: row_tone, cells }
        };
        let mut rows: Vec<Row> = self.networks.values().map(to_row).collect();
        rows.sort_by(|a, b| a.name.cmp(&b.name));
        rows
    }

    fn build_container_row(&self, container: &Summary) -> Row {
        let table_row = containers::container_table_row(container, Timestamp::UNIX_EPOCH, false);
        let field_text = |field: &str| table_row.get(field).and_then(Value::as_str).unwrap_or_default().to_owned();
        // The exit code or health, without the age, which would go stale.
        let status_detail = container.status.split_once('(').and_then(|(_, rest)| rest.split(')').next());
        let status_detail = status_detail.filter(|status_detail| !status_detail.eq_ignore_ascii_case(&container.state));
        let state_label = status_detail
            .map_or(container.state.clone(), |status_detail| format!("{} ({status_detail})", container.state));
        let row_tone = match container.state.as_str() {
            "running" if status_detail == Some("unhealthy") => Tone::Bad,
            "running" => Tone::Usual,
            "exited" => Tone::Over,
            "dead" => Tone::Bad,
            _ => Tone::Busy,
        };
        let (cpu, memory) = self.cpu_and_memory_cells(&container.id);
        let cells =
            vec![field_text("Names"), state_label, cpu, memory.to_owned(), field_text("Image"), field_text("Ports")];
        Row { id: container.id.clone(), name: field_text("Names"), tone: row_tone, cells }
    }
}

fn build_image_row(image: &Image) -> Option<Row> {
    let table_row = images::row_for_first_name(image, false, Timestamp::UNIX_EPOCH)?;
    let field_text = |field: &str| table_row.get(field).and_then(Value::as_str).unwrap_or_default().to_owned();
    let name = format!("{}:{}", field_text("Repository"), field_text("Tag"));
    let creation_time = Timestamp::from_second(image.created).map(format_time).unwrap_or_default();
    let cells = vec![name.clone(), field_text("ID"), field_text("Size"), creation_time];
    Some(Row { id: image.id.clone(), name, tone: Tone::Usual, cells })
}

fn build_volume_row(volume: &Volume) -> Row {
    let Volume { name, driver, mountpoint, .. } = volume.clone();
    Row { id: name.clone(), name: name.clone(), tone: Tone::Usual, cells: vec![name, driver, mountpoint] }
}

fn event_row(number: u64, event: &Message) -> Row {
    let name_attribute = event.actor.attributes.get("name");
    let name = name_attribute.unwrap_or(&event.actor.id).clone();
    let is_omitted = |key: &str| matches!(key, "name" | "image" | "task" | "service");
    let details = event.actor.attributes.iter().filter(|(key, _)| !is_omitted(key));
    let details: Vec<String> = details.map(|(key, value)| format!("{key}={value}")).collect();
    let time = Timestamp::from_nanosecond(event.time_nano.into()).map(format_time).unwrap_or_default();
    let cells = vec![time, event.kind.clone(), event.action.clone(), name.clone(), details.join(" ")];
    let is_failure_event = matches!(event.action.as_str(), "failed" | "rejected" | "oom" | "health_status: unhealthy");
    Row { id: number.to_string(), name, tone: if is_failure_event { Tone::Bad } else { Tone::Usual }, cells }
}

/// Formats an absolute time, as in `ls -l`, because a relative age would need constant redrawing.
fn format_time(time: Timestamp) -> String {
    time.to_zoned(local_time_zone()).strftime("%b %e %H:%M:%S").to_string()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_engine::swarm::status::{GetStatusResponse, Problem};

    use super::*;

    fn service(id: &str, name: &str, replicas: Option<u64>) -> ServiceLine {
        let (id, name, stack) = (id.to_owned(), name.to_owned(), "shop".to_owned());
        ServiceLine { id, name, stack, mode: "replicated", replicas, ..ServiceLine::default() }
    }

    fn task(id: &str, slot: u64, state: &'static str, desired: &'static str) -> TaskLine {
        let (id, service, node) = (id.to_owned(), "s1".to_owned(), "n1".to_owned());
        TaskLine { id, service, slot, node, state, desired, ..TaskLine::default() }
    }

    fn node() -> NodeLine {
        let (id, name) = ("n1".to_owned(), "node1".to_owned());
        NodeLine { id, name, state: "ready", availability: "active", role: "worker", ..NodeLine::default() }
    }

    fn swarm() -> Snapshot {
        let mut snapshot = Snapshot::default();
        snapshot.apply_overview(Overview {
            nodes: vec![node()],
            services: vec![service("s1", "web", Some(2)), service("s0", "zoo", Some(0))],
            tasks: vec![
                task("t2", 2, "preparing", "running"),
                task("t1", 1, "running", "running"),
                task("t0", 1, "shutdown", "shutdown"),
            ],
            ..Overview::default()
        });
        snapshot
    }

    fn cells(rows: &[Row], count: usize) -> Vec<String> {
        rows.iter().map(|row| row.cells.iter().take(count).cloned().collect::<Vec<_>>().join(" ")).collect()
    }

    #[test]
    fn terminal_ui_keeps_unchanged_objects_when_applying_an_incremental_update() {
        let mut snapshot = swarm();
        assert_eq!(cells(&snapshot.rows_for_view(View::Services, None), 2), ["web 1/2", "zoo 0/0"]);
        let tasks = snapshot.rows_for_view(View::Tasks, None);
        assert_eq!(
            cells(&tasks, 4),
            ["web.1 node1 running running", "web.1 node1 shutdown shutdown", "web.2 node1 preparing running"]
        );
        assert_eq!(tasks.iter().map(|row| row.tone).collect::<Vec<_>>(), [Tone::Usual, Tone::Over, Tone::Busy]);
        let (removed, tasks) = (vec!["t0".to_owned(), "s0".to_owned()], vec![task("t2", 2, "running", "running")]);
        snapshot.apply_overview(Overview { changes: true, gone: removed, tasks, ..Overview::default() });
        assert_eq!(cells(&snapshot.rows_for_view(View::Services, None), 2), ["web 2/2"]);
        assert_eq!(cells(&snapshot.rows_for_view(View::Stacks, None), 3), ["shop 1 2/2"]);
        assert_eq!(cells(&snapshot.rows_for_view(View::Nodes, None), 5), ["node1 ready active worker 2"]);
        // A new leader sends a full overview, which replaces the snapshot.
        snapshot.apply_overview(Overview { nodes: vec![node()], ..Overview::default() });
        assert!(
            snapshot.rows_for_view(View::Services, None).is_empty()
                && snapshot.rows_for_view(View::Nodes, None).len() == 1
        );
    }

    #[test]
    fn ui_child_view_lists_only_rows_of_its_parent() {
        let snapshot = swarm();
        let parent = |view, id: &str| Some(Object { view, id: id.to_owned(), name: String::new() });
        let count = |view, object: Option<Object>| snapshot.rows_for_view(view, object.as_ref()).len();
        assert_eq!(count(View::Tasks, parent(View::Services, "s1")), 3);
        assert_eq!(count(View::Tasks, parent(View::Services, "s0")), 0);
        assert_eq!(count(View::Tasks, parent(View::Nodes, "n1")), 3);
        assert_eq!(count(View::Services, parent(View::Stacks, "shop")), 2);
        assert_eq!(count(View::Services, parent(View::Networks, "shop")), 0);
    }

    #[test]
    fn ui_highlights_only_problems_reported_by_the_leader() {
        let mut snapshot = swarm();
        let tones =
            |snapshot: &Snapshot| [View::Services, View::Stacks].map(|view| snapshot.rows_for_view(view, None)[0].tone);
        assert_eq!(tones(&snapshot), [Tone::Usual; 2]);
        let problem = Problem {
            kind: "update-failed".into(),
            cause: "update paused".into(),
            service_id: "s1".into(),
            stack: "shop".into(),
            ..Problem::default()
        };
        snapshot.problems =
            Problems::new(Ok(GetStatusResponse { problems: vec![problem], ..GetStatusResponse::default() }));
        assert_eq!(tones(&snapshot), [Tone::Bad; 2]);
        assert_eq!(cells(&snapshot.rows_for_view(View::Services, None), 3)[0], "web 1/2 update-failed");
        assert_eq!(snapshot.problems.describe_service("s1"), "update-failed: update paused");
        snapshot.problems = Problems::new(Err("the agent does not answer".into()));
        assert_eq!(cells(&snapshot.rows_for_view(View::Problems, None), 3), ["not checked  the agent does not answer"]);
    }

    #[test]
    fn ui_shows_resource_usage_or_dashes_when_unknown() {
        let mut snapshot = swarm();
        let usage = Usage::from_row(&json!({"CPUPerc": "1.50%", "MemUsage": "64MiB / 1GiB"}));
        snapshot.set_usages([("s1".to_owned(), usage)].into());
        let rows = snapshot.rows_for_view(View::Services, None);
        let used: Vec<&[String]> = rows.iter().map(|row| &row.cells[3..5]).collect();
        assert_eq!(used, [["  1.50%", "   64MiB"], ["     --", "      --"]]);
    }

    #[test]
    fn ui_rows_show_container_exit_codes_and_event_details() {
        let mut snapshot = Snapshot::default();
        let (names, state) = (vec!["/web".to_owned()], "exited".to_owned());
        let status = "Exited (7) 5 seconds ago".to_owned();
        snapshot.set_containers(vec![Summary { names, state, status, ..Summary::default() }]);
        assert_eq!(cells(&snapshot.rows_for_view(View::Containers, None), 2), ["web exited (7)"]);
        let mut event = Message { kind: "container".to_owned(), action: "die".to_owned(), ..Message::default() };
        event.actor.attributes =
            [("exitCode", "1"), ("name", "web.1")].map(|(a, b)| (a.to_owned(), b.to_owned())).into();
        snapshot.add_events(&vec![event; EVENTS_MAX + 1]);
        let rows = snapshot.rows_for_view(View::Events, None);
        assert_eq!(
            (rows.len(), &rows[0].cells[1..]),
            (EVENTS_MAX, &["container", "die", "web.1", "exitCode=1"].map(str::to_owned)[..])
        );
    }
}
