//! Checks that many services and containers leak nothing on their nodes.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use skep_tests::program::tool;
use skep_tests::{Lab, Node, leaks, wait_until};

#[test]
fn removed_services_leak_no_kernel_network_state() {
    leaks::none_of_services(&Lab::new(3).unwrap(), 6);
}

/// Every file and directory under `directory`, except the event journal, which rotates as it grows.
fn files(directory: &Path) -> BTreeSet<String> {
    let listed = tool(&["find", directory.to_str().unwrap(), "-not", "-path", "*/events/*"]).unwrap();
    listed.lines().map(str::to_owned).collect()
}

#[test]
fn thousand_removed_containers_leak_no_links_or_files() {
    const CLIENTS: usize = 4;
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    // The first run creates the permanent resources: the bridge and the directories.
    node.skep(&["run", "--rm", "-v", "/data", "busybox", "true"]).ok();
    until_nothing_is_left(node);
    let before = (leaks::links(node), files(&node.root), files(&node.run_root));
    std::thread::scope(|scope| {
        for _ in 0..CLIENTS {
            scope.spawn(|| {
                for number in 0..1000 / CLIENTS {
                    // Mostly skip networking: links and addresses take the kernel longer than everything else.
                    let network = if number % 10 == 0 { "bridge" } else { "none" };
                    node.skep(&["run", "--rm", "-v", "/data", "--network", network, "busybox", "true"]).ok();
                }
            });
        }
    });
    until_nothing_is_left(node);
    assert_eq!((leaks::links(node), files(&node.root), files(&node.run_root)), before);
}

fn until_nothing_is_left(node: &Node) {
    wait_until(Duration::from_secs(60), "everything to be gone", || {
        let leftovers = node.leftovers();
        leftovers.is_empty().then_some(()).ok_or(format!("{leftovers:#?}"))
    });
}
