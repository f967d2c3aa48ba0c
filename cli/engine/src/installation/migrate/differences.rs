//! Finds what differs between Docker's containers and their copies. **Each difference fails the command until the user accepts it by
//! name.** One that is known beforehand stops the switch before it changes anything.

use std::path::Path;
use std::time::{Duration, Instant};

use super::containers::{container_name, is_swarm_task};
use super::inventory::DockerInventory;
use super::leftovers;
use super::observed::{Observed, answers};
use crate::docker::container::Container;
use crate::engine::Engine;
use crate::error::{Error, Result};

/// How long the programs may take to open their ports and to set their own limits.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Descriptions, each after its name.
pub(super) type Differences = Vec<(String, String)>;

impl Engine {
    /// Fails for the differences that no run has accepted. Blocks.
    pub(super) fn check_accepted(&self, mut differences: Differences, summary: &str) -> Result<()> {
        let accepted = self.load_saved()?.accepted;
        differences.retain(|(name, _)| !accepted.contains(name));
        let lines: String = differences.iter().map(|(name, text)| format!("\n  - {name}: {text}")).collect();
        let mut names = Vec::from_iter(differences.iter().map(|(name, _)| name.as_str()));
        names.dedup();
        match names.is_empty() {
            true => Ok(()),
            false => Err(Error::conflict(format!(
                "{summary}:{lines}\nResolve each, or run this again with --accept {}",
                names.join(",")
            ))),
        }
    }

    /// What will differ after the switch. Blocks.
    pub(super) fn foresee_differences(docker: &DockerInventory, is_switch: bool) -> Result<Differences> {
        let mut differences = Differences::new();
        let mut add = |name: &str, text: String| differences.push((name.to_owned(), text));
        for rule in leftovers::user_rules() {
            add("firewall", format!("`{rule}` does not protect skep's ports: write it anew (docs/firewalls.md)"));
        }
        let ports = Vec::from_iter(docker.exposed_ports());
        if docker.daemon.has_no_rules && !crate::host::firewall::leaves_ports_to_firewall() && !ports.is_empty() {
            add(
                "firewall",
                "dockerd has --iptables=false, so the host's input rules limit its published ports, but not skep's"
                    .to_owned(),
            );
        }
        for (port, rule) in Self::restricted_ports(ports)?.into_iter().filter(|_| !docker.daemon.has_no_rules) {
            add(&port, format!("docker ignores {rule}, which holds for skep: admit this port's clients there"));
        }
        for container in docker.containers.iter().filter(|it| !is_swarm_task(it) && !it.host_config.auto_remove) {
            let name = container_name(container);
            if !docker.layers.contains_key(&container.id) && container.state.status != "created" {
                let text = format!(
                    "skep cannot read what it wrote outside volumes from {}: save that with docker cp",
                    container.driver
                );
                add(&format!("{name}/files"), text);
            }
            for source in
                container.mounts.iter().filter(|mount| mount.kind == "bind").map(|mount| Path::new(&mount.source))
            {
                let is_lost_socket = is_switch && source.ends_with("docker.sock") && !source.exists();
                let remedy = if is_lost_socket {
                    ": `skep system install --docker` or the package skep-docker provides it"
                } else {
                    ""
                };
                if is_lost_socket || source.starts_with(&docker.info.docker_root_dir) {
                    add(
                        &format!("{name}/mounts"),
                        format!("it mounts {}, which is docker's{remedy}", source.display()),
                    );
                }
            }
        }
        Ok(differences)
    }

    /// Compares the copies that run with the records of their originals, and tries their ports. Blocks.
    pub(super) fn compare_copies(&self, docker: &DockerInventory) -> Result<Differences> {
        let (deadline, accepted) = (Instant::now() + START_TIMEOUT, self.load_saved()?.accepted);
        let originals = docker.containers.iter().filter(|it| it.state.running && !is_swarm_task(it));
        let mut differences = Differences::new();
        for (original, record) in originals.filter_map(|it| Some((it, docker.observed.get(&it.id)?))) {
            differences.extend(loop {
                let (differences, may_pass) = self.compare_copy(original, record);
                if !may_pass || differences.iter().all(|(name, _)| accepted.contains(name)) || Instant::now() > deadline
                {
                    break differences;
                }
                std::thread::sleep(POLL_INTERVAL);
            });
        }
        Ok(differences)
    }

    /// Also returns whether the program may still be starting.
    fn compare_copy(&self, original: &Container, record: &Observed) -> (Differences, bool) {
        let name = container_name(original);
        // The plan reports a container that has no copy, or whose copy is not started.
        let Some(copy) = self.inspect_container(name, false).ok().filter(|it| it.state.status != "created") else {
            return Default::default();
        };
        let Some(observed) = Observed::of(&copy) else {
            let text =
                format!("it ran under docker, and has exited with {}: see `skep logs {name}`", copy.state.exit_code);
            return (Vec::from_iter((!record.answering.is_empty()).then(|| (format!("{name}/ports"), text))), false);
        };
        let mut differences = Differences::new();
        for (subject, before) in
            record.traits.iter().filter(|(subject, before)| observed.traits.get(*subject) != Some(before))
        {
            let after = observed.traits.get(subject).map_or("", String::as_str);
            differences.push((format!("{name}/{subject}"), format!("it was {before:?}, and is {after:?}")));
        }
        let silent = Vec::from_iter(record.answering.iter().filter(|address| !answers(**address)));
        let may_pass = !silent.is_empty();
        differences
            .extend(silent.iter().map(|address| (format!("{name}/ports"), format!("{address} no longer answers"))));
        (differences, may_pass)
    }
}
