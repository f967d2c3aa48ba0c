//! This version takes over from the earlier releases: the stored data of each and, in `make test-all`, a running swarm of the previous one.

mod extended;
mod stopped_swarm;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use skep_tests::releases::{Earlier, FIFTH, FIRST, FOURTH, SECOND, THIRD, add_fixture_address};
use skep_tests::swarm::{containers, wait_status};
use skep_tests::{Lab, Node, skep};

/// The containers of `service` on all nodes, with their init PIDs.
pub(crate) fn processes(lab: &Lab, service: &str) -> BTreeMap<String, String> {
    let of_service = |node: &Node| containers(node).into_iter().filter(|name| name.starts_with(service));
    let process = |node: &Node, name: String| {
        let pid = node.skep(&["inspect", "-f", "{{.State.Pid}}", &name]).ok();
        (name, pid)
    };
    lab.nodes.iter().flat_map(|node| of_service(node).map(|name| process(node, name)).collect::<Vec<_>>()).collect()
}

/// Unpacks a fixture in `directory`, and starts the agents of all nodes on it.
fn start_from(lab: &Lab, fixture: &Path, directory: &Path) {
    fs::create_dir_all(directory).unwrap();
    let (archive, directory) = (fixture.to_str().unwrap(), directory.to_str().unwrap());
    skep_tests::program::tool(&["tar", "--xattrs", "--xattrs-include=*", "-xpzf", archive, "-C", directory]).unwrap();
    for node in &lab.nodes {
        adopt_cgroups(node);
        add_fixture_address(node).unwrap();
    }
    lab.nodes.iter().for_each(|node| node.start_agent().unwrap());
}

/// A fixture's containers name the cgroup of the lab that wrote it. The lab that has this number now would kill them when it ends.
fn adopt_cgroups(node: &Node) {
    let stored_parent = regex::Regex::new(r"/skep-lab\d+/node\d").unwrap();
    for container in fs::read_dir(node.root.join("containers")).unwrap() {
        let directory = container.unwrap().path();
        for path in ["config.json", "state.json"].map(|name| directory.join(name)).iter().filter(|path| path.exists()) {
            let record = fs::read_to_string(path).unwrap();
            fs::write(path, &*stored_parent.replace_all(&record, node.cgroup_parent.as_str())).unwrap();
        }
    }
}

fn open_stored_data(earlier: Earlier) {
    let lab = Lab::without_images(1).unwrap();
    let node = lab.node(1);
    start_from(&lab, &earlier.fixture(), &node.root);
    wait_status(node, "node1", "Ready");
    node.skep(&["start", "box"]).ok();
    earlier.verify(node, 2);
    earlier.verify_history(&lab, node).unwrap();
    earlier.verify_other_objects(&lab, node).unwrap();
    earlier.verify_routes_and_backups(&lab, node);
}

#[test]
fn version_is_newer_than_that_of_every_earlier_release() {
    let parse = |version: &str| version.split('.').map(|part| part.parse().unwrap()).collect::<Vec<u32>>();
    let output = skep_tests::program::tool(&[skep::binary().unwrap().to_str().unwrap(), "--version"]).unwrap();
    let version = parse(output.split(' ').nth(2).unwrap());
    for release in skep_tests::releases::ALL {
        assert!(
            version > parse(release.version),
            "{output}: raise the version in Cargo.toml above that of {release:?}"
        );
    }
}

#[test]
fn upgrade_reads_all_data_stored_by_first_release() {
    open_stored_data(FIRST);
}

#[test]
fn current_version_reads_data_directory_written_by_skep_0_1_0() {
    open_stored_data(SECOND);
}

#[test]
fn current_version_reads_data_directory_written_by_skep_0_2_0() {
    open_stored_data(THIRD);
}

#[test]
fn current_version_reads_data_directory_written_by_the_preview_of_0_3_0() {
    open_stored_data(FOURTH);
}

#[test]
fn current_version_reads_data_directory_written_by_skep_0_3_0() {
    open_stored_data(FIFTH);
}
