//! A node on which one of the two programs runs, and a description of all that is on it.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use serde_json::Value;
use skep_tests::api::{Api, newest};
use skep_tests::images::{Format, Image, tutorial};
use skep_tests::program::{self, Running};
use skep_tests::{Lab, Node};

use super::commands::Step;
use super::project::Project;

/// Descriptions by the objects' kinds and names. That of a container begins with `new`, `restarted` or `kept`.
pub(super) type Objects = BTreeMap<String, String>;

pub(super) struct Host {
    /// The API server for Docker Compose; `None` on the host of `skep compose`.
    api: Option<Api>,
    lab: Lab,
    /// The start times of the containers before the current step, by ID.
    started_before: BTreeMap<String, Value>,
    /// The objects before the current step, by ID.
    names_before: BTreeMap<String, String>,
}

impl Host {
    pub(super) fn new(has_docker_compose: bool) -> Self {
        let lab = Lab::new(1).unwrap();
        let api = has_docker_compose.then(|| Api::serve(lab.node(1), "compose").unwrap());
        let host = Self { api, lab, started_before: BTreeMap::new(), names_before: BTreeMap::new() };
        fs::create_dir_all(host.directory().join("context")).unwrap();
        // No step talks to the SSH agent.
        UnixListener::bind(host.lab.directory().join("agent")).unwrap();
        host.publish("moves", "first");
        host.publish("released", "release");
        host.node().skep(&["pull", "busybox"]).ok();
        host
    }

    fn node(&self) -> &Node {
        self.lab.node(1)
    }

    fn directory(&self) -> PathBuf {
        self.lab.directory().join("shop")
    }

    /// Pushes `busybox:TAG` with this text in its `/etc/busybox-tag`.
    pub(super) fn publish(&self, tag: &str, text: &str) {
        self.lab.push(&Image { tag: tag.to_owned(), ..tutorial::busybox(text, Format::Docker).unwrap() }).unwrap();
    }

    pub(super) fn write(&self, project: &Project) {
        for (path, text) in project.files() {
            fs::write(self.directory().join(path), text).unwrap();
        }
    }

    pub(super) fn start(&mut self, step: &Step) -> Running {
        let started = |container: &Value| (text(&container["Id"]), container["State"]["StartedAt"].clone());
        self.started_before = self.inspect("container", &["ps", "-aq"]).unwrap().iter().map(started).collect();
        self.names_before = self.names_by_id();
        let mut command = match &self.api {
            Some(api) => api.command(newest("docker-compose")),
            None => self.node().command(&["compose"]),
        };
        let directory = if step.is_by_name() { self.lab.directory().to_owned() } else { self.directory() };
        command.args(step.words()).current_dir(directory);
        command.env("SSH_AUTH_SOCK", self.lab.directory().join("agent"));
        program::start(command.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").env("DOCKER_BUILDKIT", "0")).unwrap()
    }

    fn list(&self, arguments: &[&str]) -> Vec<String> {
        self.node().skep(arguments).ok().lines().map(str::to_owned).collect()
    }

    fn inspect(&self, kind: &str, list: &[&str]) -> Result<Vec<Value>, String> {
        let names = self.list(list);
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let arguments: Vec<&str> = [kind, "inspect"].into_iter().chain(names.iter().map(String::as_str)).collect();
        Ok(serde_json::from_str(&self.node().skep(&arguments).success().map_err(|error| error.to_string())?).unwrap())
    }

    /// The objects that hold data, under names that are the same on both hosts.
    fn names_by_id(&self) -> BTreeMap<String, String> {
        let containers = self.inspect("container", &["ps", "-aq"]).unwrap().into_iter();
        let volumes = self.inspect("volume", &["volume", "ls", "-q"]).unwrap().into_iter();
        (containers.map(|container| (text(&container["Id"]), container_name(&container))))
            .chain(volumes.map(|volume| (text(&volume["Name"]), volume_name(&volume))))
            .chain(self.images().into_iter().map(|image| (image.clone(), image)))
            .collect()
    }

    /// What the current step has deleted.
    pub(super) fn deleted(&self) -> Vec<String> {
        let present = self.names_by_id();
        self.names_before.iter().filter(|(id, _)| !present.contains_key(*id)).map(|(_, name)| name.clone()).collect()
    }

    fn images(&self) -> Vec<String> {
        self.list(&["images", "--filter", "dangling=false", "--format", "image {{.Repository}}:{{.Tag}}"])
    }

    /// The error says what is still changing.
    pub(super) fn objects(&self) -> Result<Objects, String> {
        let mut objects = Objects::new();
        let mut add = |name: String, description: String| {
            let mut names = (1..).map(|count| if count == 1 { name.clone() } else { format!("{name} #{count}") });
            objects.insert(names.find(|name| !objects.contains_key(name)).unwrap(), description);
        };
        let mut volumes = BTreeMap::new();
        for volume in self.inspect("volume", &["volume", "ls", "-q"])? {
            add(volume_name(&volume), file_names(&volume));
            volumes.insert(text(&volume["Name"]), volume_name(&volume));
        }
        let mut containers = Vec::new();
        for container in self.inspect("container", &["ps", "-aq"])? {
            containers.push((container_name(&container), self.describe(&container, &volumes)?));
        }
        containers.sort();
        containers.into_iter().for_each(|(name, description)| add(name, description));
        for network in self.inspect("network", &["network", "ls", "-q", "--filter", "type=custom"])? {
            add(format!("network {}", text(&network["Name"])), network["Labels"]["revision"].to_string());
        }
        self.images().into_iter().for_each(|image| add(image, String::new()));
        Ok(objects)
    }

    fn describe(&self, container: &Value, volumes: &BTreeMap<String, String>) -> Result<String, String> {
        let (state, config) = (&container["State"], &container["Config"]);
        let status = text(&state["Status"]);
        let is_ready = Path::new(&format!("/proc/{}/root/dev/shm/ready", state["Pid"])).exists();
        if status == "running" && (!is_ready || state["Health"]["Status"] == "starting") {
            return Err(format!("{} is starting or about to end", container["Name"]));
        }
        let history = match self.started_before.get(&text(&container["Id"])) {
            None => "new",
            Some(started) if *started == state["StartedAt"] => "kept",
            Some(_) => "restarted",
        };
        let mount = |mount: &Value| format!("{}={:?}", text(&mount["Destination"]), volumes.get(&text(&mount["Name"])));
        let mut mounts: Vec<String> = container["Mounts"].as_array().into_iter().flatten().map(mount).collect();
        mounts.sort();
        let mut environment: Vec<String> = config["Env"].as_array().into_iter().flatten().map(text).collect();
        environment.sort();
        let networks: Vec<&String> = container["NetworkSettings"]["Networks"]
            .as_object()
            .into_iter()
            .flat_map(|networks| networks.keys())
            .collect();
        let ports = container["HostConfig"]["PortBindings"].as_object().filter(|ports| !ports.is_empty());
        // A process's first line names its revision and its image.
        let log = self.node().skep(&["logs", "--tail", "1", &text(&container["Id"])]).stdout;
        Ok(format!(
            "{history}\n{status} {}\nlog {log:?}\n{} {}\nuser {} in {}, tty {}\n{environment:?}\n{mounts:?}\n{networks:?}\n{ports:?}",
            state["ExitCode"],
            container["Path"],
            container["Args"],
            config["User"],
            config["WorkingDir"],
            config["Tty"],
        ))
    }

    /// Removes the containers, networks and anonymous volumes, and the other objects that `other` does not have too. After both hosts have
    /// done so, they are the same again.
    pub(super) fn reduce_to_common(&self, own: &Objects, other: &Objects) {
        for id in self.list(&["ps", "-aq"]) {
            self.node().skep(&["rm", "--force", &id]).ok();
        }
        self.node().skep(&["network", "prune", "--force"]).ok();
        // A prune would leave those that a service owns.
        for name in self.list(&["volume", "ls", "-q"]).iter().filter(|name| name.len() == 64) {
            self.node().skep(&["volume", "rm", name]).ok();
        }
        for (name, _) in own.iter().filter(|(name, description)| other.get(*name) != Some(description)) {
            if let Some((kind @ ("volume" | "image"), name)) =
                name.split_once(' ').filter(|(_, name)| !name.contains(' '))
            {
                self.node().skep(&[kind, "rm", name]).ok();
            }
        }
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn container_name(container: &Value) -> String {
    let name = text(&container["Name"]);
    format!("container {}", name.split_once("-run-").map_or(name.clone(), |(prefix, _)| format!("{prefix}-run")))
}

fn volume_name(volume: &Value) -> String {
    let name = text(&volume["Name"]);
    if name.len() == 64 { format!("volume anonymous with {}", file_names(volume)) } else { format!("volume {name}") }
}

fn file_names(volume: &Value) -> String {
    let entries = fs::read_dir(text(&volume["Mountpoint"])).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    format!("[{}]", names.join(" "))
}
