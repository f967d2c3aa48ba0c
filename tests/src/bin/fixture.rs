//! Writes the archives in tests/fixtures that are missing: for each earlier release, the root of a single node and those of three managers,
//! as that release leaves them. Arguments select releases by their commits. Run it as root after `.ci/releases`.

use std::fs;
use std::path::Path;

use anyhow::Result;
use skep_tests::program::tool;
use skep_tests::releases::{ALL, Earlier, add_fixture_address, three_managers};
use skep_tests::{Lab, Node, swarm};

fn main() -> Result<()> {
    let commits = Vec::from_iter(std::env::args().skip(1));
    for release in ALL.into_iter().filter(|it| commits.is_empty() || commits.iter().any(|commit| commit == it.commit)) {
        if !release.swarm_fixture().exists() {
            write_three_managers(release)?;
        }
        if !release.fixture().exists() {
            write_one_node(release)?;
        }
    }
    Ok(())
}

/// A swarm of `count` managers that run `release`.
fn form(release: Earlier, count: u8, flags: &[&str]) -> Result<Lab> {
    let mut lab = Lab::without_images(count)?;
    // A copy, so that no stored path names the checkout.
    let binary = lab.directory().join("skep");
    fs::copy(release.binary()?, &binary)?;
    lab.nodes = lab.nodes.iter().map(|node| node.clone().with_binary(binary.clone())).collect();
    let (first, address) = (lab.node(1), add_fixture_address(lab.node(1))?);
    // Ten years, so that the nodes' certificates are valid whenever the tests run.
    first
        .skep(&[&["swarm", "init", "--advertise-addr", &address, "--cert-expiry", "87600h"], flags].concat())
        .success()?;
    let (token, manager) =
        (first.skep(&["swarm", "join-token", "-q", "manager"]).success()?, format!("{address}:2377"));
    for node in &lab.nodes[1..] {
        let address = add_fixture_address(node)?;
        node.skep(&["swarm", "join", "--token", &token, "--advertise-addr", &address, &manager]).success()?;
    }
    swarm::wait_leader(&lab);
    Ok(lab)
}

fn write_one_node(release: Earlier) -> Result<()> {
    let lab = form(release, 1, &[])?;
    let node = lab.node(1);
    if release.has_every_object {
        store_backup_role(&lab, node)?;
    }
    release.populate(&lab, node)?;
    node.skep(&["stop", "-t", "0", "box"]).success()?;
    node.reboot()?;
    pack(&release.fixture(), &node.root, &["."])
}

/// Only a swarm that was recovered or restored with a backup target stores its role in the repositories. A recovery replaces the Raft log,
/// so this comes first.
fn store_backup_role(lab: &Lab, node: &Node) -> Result<()> {
    let (password, repository) = (lab.directory().join("password"), lab.directory().join("repository"));
    fs::write(&password, "sesame")?;
    for line in [
        &format!("secret create early {}", password.display()),
        &format!("backup target create early --url {} --password early", repository.display()),
        "swarm recover --force",
        "backup resume --replace-original",
        "backup target rm early",
        "secret rm early",
    ] {
        node.skep(&Vec::from_iter(line.split(' '))).success()?;
    }
    Ok(())
}

fn write_three_managers(release: Earlier) -> Result<()> {
    // So that the managers have a snapshot, and a log that continues it.
    let lab = form(release, 3, &["--snapshot-interval", "25"])?;
    three_managers::populate(release, &lab)?;
    // The leader is last, so that no other manager takes over and declares a node down.
    let leader = swarm::wait_leader(&lab);
    lab.nodes.iter().filter(|node| node.name != leader.name).chain([leader]).for_each(|node| node.stop_agent());
    lab.nodes.iter().try_for_each(|node| node.crash())?;
    pack(&release.swarm_fixture(), lab.directory(), &["node1/root", "node2/root", "node3/root"])
}

fn pack(archive: &Path, directory: &Path, members: &[&str]) -> Result<()> {
    let (archive, directory) = (archive.to_string_lossy(), directory.to_string_lossy());
    tool(
        &[&["tar", "--xattrs", "--xattrs-include=*", "--sparse", "-czf", &archive, "-C", &directory], members].concat(),
    )
    .map(drop)
}
