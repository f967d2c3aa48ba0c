//! Tests with the binaries of earlier releases, which only `make test-all` builds, and the installations that they share.

mod live;
mod refusals;

use std::path::Path;
use std::time::Duration;

use skep_tests::host::{Host, INSTALLED};
use skep_tests::releases::{Earlier, marked_binary, write_release};
use skep_tests::{Finished, Lab, Node};

/// The node, with the command line of `release`.
fn running(release: Earlier, node: &Node) -> Node {
    node.clone().with_binary(release.binary().unwrap())
}

fn install(release: Earlier, host: &Host) {
    running(release, &host.node).skep(&["system", "install"]).ok();
}

/// A lab with a node for each release, on which that is installed. The lab's nodes run the installed binary, and the hosts' nodes the one
/// under test.
fn installed_lab(releases: &[Earlier]) -> (Vec<Host>, Lab) {
    let mut lab = Lab::new(releases.len().try_into().unwrap()).unwrap().patient();
    let hosts = Vec::from_iter((1..=releases.len()).map(|number| Host::new(&lab, number).unwrap()));
    releases.iter().zip(&hosts).for_each(|(release, host)| install(*release, host));
    lab.nodes = hosts.iter().map(Host::installed).collect();
    write_release(&lab.directory().join("release"), "x86_64", &marked_binary("new").unwrap()).unwrap();
    (hosts, lab)
}

/// Runs `swarm upgrade` to the binary under test, in a lab of [`installed_lab`].
fn swarm_upgrade(lab: &Lab, client: &Node, flags: &[&str]) -> Finished {
    let release = lab.directory().join("release");
    let arguments = [&["swarm", "upgrade", "--from", release.to_str().unwrap()], flags].concat();
    client.spawn(&arguments).unwrap().finish(Duration::from_secs(400)).unwrap()
}

/// Asserts that `release` is both installed on the host and its running agent.
#[track_caller]
fn assert_runs(release: Earlier, host: &Host) {
    let [agent] = host.node.agents()[..] else { panic!("{} has not exactly one agent", host.node.name) };
    for path in [&host.path(INSTALLED), Path::new(&format!("/proc/{agent}/exe"))] {
        let binary = release.binary().unwrap();
        skep_tests::program::tool(&["cmp", binary.to_str().unwrap(), path.to_str().unwrap()]).unwrap();
    }
}
