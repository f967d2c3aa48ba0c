//! Records what a running container has, whichever setting of the daemon or the host it comes from, and makes that explicit for its copy.
//! The same code observes Docker's container and the copy. Everything here blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use skep_common::daemon_json;
use skep_common::files::FileLock;

use super::inventory::{DaemonInfo, DockerInventory};
use crate::docker::container::Container;
use crate::docker::create::{CreateRequest, PortBinding, Ulimit};

/// The names of `--ulimit`, in the order of /proc/PID/limits.
const LIMITS: &str =
    "cpu fsize data stack core rss nproc nofile memlock as locks sigpending msgqueue nice rtprio rttime";
const HOST_IDS: &str = "0 0 4294967295";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// What a container has while it runs.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Observed {
    /// By the names that `--accept` takes.
    pub traits: BTreeMap<String, String>,
    /// The published ports, each with the container's port, such as `80/tcp`.
    pub ports: Vec<(String, SocketAddr)>,
    /// Those whose program accepts connections.
    pub answering: Vec<SocketAddr>,
}

fn words(text: &str) -> String {
    Vec::from_iter(text.split_whitespace()).join(" ")
}

fn host_name(pid: i32) -> Option<String> {
    let read = || {
        nix::sched::setns(File::open(format!("/proc/{pid}/ns/uts")).ok()?, nix::sched::CloneFlags::CLONE_NEWUTS)
            .ok()?;
        nix::unistd::gethostname().ok()?.into_string().ok()
    };
    std::thread::scope(|scope| scope.spawn(read).join().ok()?)
}

/// Whether a TCP port accepts a connection from this host.
pub(super) fn answers(address: SocketAddr) -> bool {
    let host = if address.ip().is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { address.ip() };
    TcpStream::connect_timeout(&(host, address.port()).into(), CONNECT_TIMEOUT).is_ok()
}

impl Observed {
    /// `None` if the container does not run.
    pub(super) fn of(container: &Container) -> Option<Self> {
        let (pid, mut observed) = (container.state.pid, Self::default());
        let read =
            |name: &str| fs::read_to_string(format!("/proc/{pid}/{name}")).ok().filter(|_| container.state.running);
        let (status, limits, traits) = (read("status")?, read("limits")?, &mut observed.traits);
        for (name, field) in
            [("no-new-privileges", "NoNewPrivs:"), ("seccomp", "Seccomp:"), ("capabilities", "CapBnd:")]
        {
            // A privileged container has all capabilities that its engine knows.
            let value = status.lines().find_map(|line| line.strip_prefix(field));
            traits.extend(
                value
                    .filter(|_| !container.host_config.privileged || name != "capabilities")
                    .map(|it| (name.to_owned(), words(it))),
            );
        }
        for (name, line) in LIMITS.split(' ').zip(limits.lines().skip(1)) {
            let values = line.split_whitespace().filter(|word| *word == "unlimited" || word.parse::<u64>().is_ok());
            traits.insert(format!("ulimit-{name}"), Vec::from_iter(values).join(":"));
        }
        traits.extend(host_name(pid).map(|name| ("hostname".to_owned(), name)));
        traits.extend(read("uid_map").map(|map| ("id-mapping".to_owned(), words(&map))));
        let resolver = fs::read_to_string(&container.resolv_conf_path).unwrap_or_default();
        let search = resolver.lines().find_map(|line| line.strip_prefix("search"));
        traits.insert("dns-search".to_owned(), words(search.unwrap_or_default()).trim_matches('.').to_owned());
        let own_address =
            container.network_settings.networks.values().find_map(|it| it.ip_address.parse::<IpAddr>().ok());
        for (port, bindings) in &container.network_settings.ports {
            let parse = |it: &PortBinding| Some(SocketAddr::new(it.host_ip.parse().ok()?, it.host_port.parse().ok()?));
            let mut addresses = Vec::from_iter(bindings.iter().flatten().filter_map(parse));
            // An engine lists `::` beside `0.0.0.0`, or does not.
            let has_wildcard = addresses.iter().any(|it| it.ip() == Ipv4Addr::UNSPECIFIED);
            addresses.retain(|it| !(has_wildcard && it.is_ipv6() && it.ip().is_unspecified()));
            // Docker's proxy would accept a connection for a program that does not listen.
            let target =
                port.strip_suffix("/tcp").and_then(|number| Some(SocketAddr::new(own_address?, number.parse().ok()?)));
            if !addresses.is_empty() && target.is_some_and(answers) {
                observed.answering.extend(addresses.iter().filter(|it| it.is_ipv4()));
            }
            observed.ports.extend(addresses.into_iter().map(|address| (port.clone(), address)));
        }
        let ports = BTreeSet::from_iter(observed.ports.iter().map(|(port, address)| format!("{address}->{port}")));
        observed.traits.insert("ports".to_owned(), Vec::from_iter(ports).join(", "));
        Some(observed)
    }

    fn has(&self, name: &str, value: &str) -> bool {
        self.traits.get(name).is_some_and(|own| own == value)
    }
}

/// The settings of dockerd that no container shows.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Daemon {
    pub pid: Option<u32>,
    /// The servers, search domains and options.
    pub dns: [Vec<String>; 3],
    /// With `iptables: false`, published ports are behind the host's input rules.
    pub has_no_rules: bool,
}

impl Daemon {
    /// Reads the command line of the running dockerd, and the file that it names.
    pub(super) fn observe(info: &DaemonInfo) -> Self {
        let Some(pid) = FileLock::holder(&info.docker_root_dir.join("volumes/metadata.db")) else {
            return Self::default();
        };
        let command_line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let arguments = Vec::from_iter(command_line.split('\0').flat_map(|argument| argument.splitn(2, '=')));
        let flag = |name: &str| {
            let pairs = arguments.windows(2).filter(|pair| pair[0].strip_prefix("--") == Some(name));
            Vec::from_iter(pairs.map(|pair| pair[1].to_owned()))
        };
        let file = flag("config-file").pop().unwrap_or_else(|| daemon_json::PATH.to_owned());
        let settings: Map<String, Value> = daemon_json::parse(&fs::read(file).unwrap_or_default()).unwrap_or_default();
        let list = |(name, key): (&str, &str)| {
            let in_file = settings.get(key).and_then(|it| Vec::<String>::deserialize(it).ok());
            in_file.unwrap_or_else(|| flag(name))
        };
        Self {
            pid: Some(pid),
            dns: [("dns", "dns"), ("dns-search", "dns-search"), ("dns-opt", "dns-opts")].map(list),
            has_no_rules: settings.get("iptables").is_some_and(|it| it == false) || flag("iptables") == ["false"],
        }
    }

    /// The writable layer of a container whose root file system is mounted now.
    pub(super) fn mounted_layer(&self, container_id: &str) -> Option<PathBuf> {
        let mounts = fs::read_to_string(format!("/proc/{}/mountinfo", self.pid?)).ok()?;
        let mut mounts =
            mounts.lines().filter(|line| line.split(' ').nth(4).is_some_and(|point| point.contains(container_id)));
        mounts
            .find_map(|line| line.split([' ', ',']).find_map(|option| option.strip_prefix("upperdir=")))
            .map(PathBuf::from)
    }
}

/// Adds to a request what its container has got from the daemon and the host.
pub(super) fn make_explicit(
    request: &mut CreateRequest,
    container: &Container,
    docker: &DockerInventory,
    skep_remaps_ids: bool,
) {
    let (host, observed) = (request.host_config.get_or_insert_default(), docker.observed.get(&container.id));
    let shares_network = host.network_mode.starts_with("container:");
    if !shares_network && host.uts_mode != "host" {
        request.config.hostname.clone_from(&container.config.hostname);
    }
    // On cgroup v1 this is dockerd's default, with which it mounts only the container's own cgroups, as skep does without the setting.
    let mounts_sysfs = container.mounts.iter().any(|it| it.source.starts_with("/sys"));
    if docker.info.cgroup_version == "1" && host.cgroupns_mode == "host" && !mounts_sysfs {
        host.cgroupns_mode.clear();
    }
    if skep_remaps_ids && observed.map_or(docker.info.first_ids().is_none(), |it| it.has("id-mapping", HOST_IDS)) {
        host.userns_mode = Some("host".to_owned());
    }
    for (own, daemons) in
        [&mut host.dns, &mut host.dns_search, &mut host.dns_options].into_iter().zip(&docker.daemon.dns)
    {
        if !shares_network && host.network_mode != "host" && own.iter().flatten().all(Vec::is_empty) {
            *own = Some(Some(daemons.clone()));
        }
    }
    let options = host.security_opt.get_or_insert_default().get_or_insert_default();
    let is_unconfined = observed.is_some_and(|it| it.has("seccomp", "0")).then(|| "unconfined".to_owned());
    let profile = is_unconfined.or_else(|| fs::read_to_string(docker.info.seccomp_profile().map(Path::new)?).ok());
    let privileges = docker.info.has_security_option("no-new-privileges")
        || observed.is_some_and(|it| it.has("no-new-privileges", "1"));
    for (name, value) in [
        ("seccomp", profile.filter(|_| !host.privileged)),
        ("no-new-privileges", privileges.then(|| "true".to_owned())),
    ] {
        let is_missing = !options.iter().any(|option| option.starts_with(name));
        options.extend(value.filter(|_| is_missing).map(|value| format!("{name}={value}")));
    }
    let Some(observed) = observed else { return };
    let ulimits = host.resources.ulimits.get_or_insert_default().get_or_insert_default();
    for name in LIMITS.split(' ').filter(|name| *name != "as") {
        let values = observed.traits.get(&format!("ulimit-{name}")).and_then(|values| values.split_once(':'));
        let Some((soft, hard)) = values.filter(|_| ulimits.iter().all(|own| own.name != name)) else { continue };
        ulimits.push(Ulimit {
            name: name.to_owned(),
            soft: soft.parse().unwrap_or(-1),
            hard: hard.parse().unwrap_or(-1),
        });
    }
    let requested = host.port_bindings.take().unwrap_or_default();
    let bindings = host.port_bindings.get_or_insert_default();
    for (port, address) in &observed.ports {
        let host_ip = address.ip().to_string();
        let is_requested = requested
            .0
            .iter()
            .any(|(it, bindings)| it == port && bindings.iter().flatten().any(|it| it.host_ip == host_ip));
        // No address stands for both families.
        let host_ip = if address.ip() == Ipv4Addr::UNSPECIFIED && !is_requested { String::new() } else { host_ip };
        bindings
            .entry(port)
            .get_or_insert_default()
            .push(PortBinding { host_ip, host_port: address.port().to_string() });
    }
    host.publish_all_ports = false;
}
