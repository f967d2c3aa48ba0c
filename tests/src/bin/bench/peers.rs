//! How soon a task runs when its image comes from another node, versus from the registry.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use skep_tests::{Lab, swarm, wait_until};

use crate::contender::{self, Contender};
use crate::files;
use crate::measure::{median, ms, timed};

const MIB: usize = 280;
const LAYERS: usize = 4;
/// One service on each node.
const SERVICES: [&str; 2] = ["first", "second"];
/// Whether the registry uses TLS, as nodes always do, and its link speed in Mbit/s: unlimited, a data centre's, an office's.
const REGISTRIES: [(bool, Option<u32>); 4] = [(false, None), (true, None), (true, Some(1000)), (true, Some(250))];
/// Longer than any operation takes.
const LIMIT: Duration = Duration::from_secs(120);

/// Prints medians of `rounds`. Each round starts with the image on no node: the first node pulls it from the registry, the second from the
/// first.
pub(crate) fn measure(rounds: usize) -> Result<()> {
    let lab = Lab::without_images(2)?;
    swarm::form(&lab, 1);
    lab.push(&files::image("shared", MIB, LAYERS)?)?;
    let manager = contender::skep(&lab);
    let with_tls = lab.registry.with_tls(lab.registry.address.port() + 1)?;
    println!(
        "\na task with an image of {MIB} MiB that another node has, beside one from the registry; target: at most 0.8"
    );
    for (has_tls, link) in REGISTRIES {
        let image = format!("{}/library/shared", if has_tls { with_tls.address } else { lab.registry.address });
        for (service, node) in SERVICES.into_iter().zip(&lab.nodes) {
            let location = format!("node.hostname=={}", node.name);
            let args = ["service", "create", "-d", "-q", "--stop-grace-period", "0s", "--replicas", "0"];
            timed(
                &mut manager.command(&[&args[..], &["--name", service, "--constraint", &location, &image]].concat()),
            )?;
        }
        // This limits only the traffic that the switch itself sends, not what it forwards between nodes.
        if let Some(rate) = link {
            let args = ["tc", "qdisc", "replace", "dev", "br0", "root", "tbf", "burst", "1mb", "latency", "50ms"];
            lab.switch.tool(&[&args[..], &["rate", &format!("{rate}mbit")]].concat())?;
        }
        let [registry, peer] = times(&lab, &manager, rounds)?;
        let location = link.map_or_else(|| "on the same machine".to_owned(), |rate| format!("behind {rate} Mbit/s"));
        let spoken = if has_tls { "over TLS" } else { "without TLS" };
        println!("{peer:.0} ms, {:.2} of the {registry:.0} ms with a registry {location}, {spoken}", peer / registry);
        timed(&mut manager.command(&[&["service", "rm"], &SERVICES[..]].concat()))?;
    }
    Ok(())
}

/// The start times with a pull from the registry and from the other node, in milliseconds.
fn times(lab: &Lab, manager: &Contender, rounds: usize) -> Result<[f64; 2]> {
    let mut times = [Vec::new(), Vec::new()];
    for round in 0..rounds {
        for (number, service) in SERVICES.into_iter().enumerate() {
            let took = start(manager, service).with_context(|| format!("{service} in round {round}"))?;
            times[number].push(ms(took));
            wait_known(lab, number + 1);
        }
        timed(&mut manager.command(&["service", "scale", "-d", "first=0", "second=0"]))?;
        for node in &lab.nodes {
            wait_until(LIMIT, "the tasks to be gone", || {
                let remaining = node.skep(&["ps", "-aq"]).ok();
                remaining.is_empty().then_some(()).ok_or(remaining)
            });
            node.skep(&["image", "prune", "-af"]).ok();
        }
        wait_known(lab, 0);
    }
    Ok(times.map(|times| median(&times)))
}

fn start(manager: &Contender, service: &str) -> Result<Duration> {
    let started_at = Instant::now();
    timed(&mut manager.command(&["service", "scale", "-d", &format!("{service}=1")]))?;
    let filter = format!("name={service}");
    manager.wait_for(&["service", "ls", "--filter", &filter, "--format", "{{.Replicas}}"], "1/1", LIMIT)?;
    Ok(started_at.elapsed())
}

/// Waits until the managers know that the image is on `count` nodes.
fn wait_known(lab: &Lab, count: usize) {
    wait_until(LIMIT, "the managers to know who has the image", || {
        let nodes = lab.node(1).skep(&["image", "distribution", "--format", "{{.Nodes}}"]).ok();
        (nodes.split_whitespace().count() == count).then_some(()).ok_or(nodes)
    });
}
