//! Tests of the lab itself: nodes reach each other and the registry, partitions work, and nothing is leaked.

use std::time::Duration;

use skep_tests::images::tutorial;
use skep_tests::{Lab, program, registry, sweep, wait_until};

#[test]
fn test_cluster_partition_blocks_ping_between_nodes_until_healed() {
    let lab = Lab::without_images(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    let peer_address = two.address.to_string();
    let ping = ["ping", "-c", "1", "-W", "1", &peer_address];
    let reach = || program::run(one.namespace.command().arg("busybox").args(ping)).unwrap();
    reach().ok();
    assert_eq!(one.namespace.tool(&["hostname"]).unwrap(), "node1");
    two.partition().unwrap();
    reach().fails(1);
    two.heal().unwrap();
    reach().ok();
}

#[test]
fn test_registry_serves_every_tutorial_image_with_the_expected_digest() {
    let lab = Lab::new(1).unwrap();
    for image in tutorial::all().unwrap() {
        let address = lab.registry.address;
        let stored_digest = registry::digest_of(&lab.node(1).namespace, address, &image.repository, &image.tag);
        assert_eq!(stored_digest.unwrap(), image.digest(), "{}", image.reference());
    }
}

#[test]
fn test_harness_reports_leaked_veth_nftables_table_file_and_process() {
    let lab = Lab::without_images(1).unwrap();
    let node = lab.node(1);
    assert_eq!(node.leftovers(), Vec::<String>::new());
    node.namespace.tool(&["ip", "link", "add", "skv0123456789ab", "type", "veth", "peer", "name", "inner"]).unwrap();
    node.namespace.tool(&["nft", "add", "table", "ip", "skep"]).unwrap();
    let records = node.run_root.join("net/sandboxes");
    std::fs::create_dir_all(&records).unwrap();
    std::fs::write(records.join("c.json"), "{}").unwrap();
    let mut sleeper = node.namespace.command();
    sleeper.args(["sleep", "1000"]).env("SKEP_RUN_ROOT", &node.run_root);
    let sleeper = program::start(&mut sleeper).unwrap();
    let file = format!("file {}", records.join("c.json").display());
    let process = format!("process {} ", sleeper.pid());
    // During an exec, /proc shows neither the command line nor the environment of a process.
    wait_until(Duration::from_secs(5), "all of it to be seen", || {
        let leftovers = node.leftovers();
        let is_reported = |prefix: &&str| leftovers.iter().any(|found| found.starts_with(prefix));
        let missing =
            ["link skv0123456789ab", "table ip skep", &file, &process].into_iter().find(|it| !is_reported(it));
        missing.map_or(Ok(()), |missing| Err(format!("not {missing}: {leftovers:#?}")))
    });
}

#[test]
fn dropping_test_cluster_kills_its_processes_and_removes_mounts_and_files() {
    let lab = Lab::without_images(1).unwrap();
    let directory = lab.directory().to_owned();
    assert!(!sweep::mounts_below(&directory).is_empty());
    let node = lab.node(1).clone();
    let mut sleeper = program::start(node.namespace.command().args(["sleep", "1000"])).unwrap();
    drop(lab);
    assert!(!sleeper.is_running());
    assert!(sweep::mounts_below(&directory).is_empty());
    assert!(!directory.exists());
}
