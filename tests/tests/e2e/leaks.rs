//! What many services and containers leave behind on their nodes: nothing.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use skep_tests::program::tool;
use skep_tests::{Lab, Node, leaks, wait_until};

#[test]
fn services_that_come_and_go_leave_nothing_in_the_kernel() {
    leaks::none_of_services(&Lab::new(3).unwrap(), 6);
}

/// Every file and directory below `directory`, but for the journal, which goes on in another file when it is long.
fn files(directory: &Path) -> BTreeSet<String> {
    let listed = tool(&["find", directory.to_str().unwrap(), "-not", "-path", "*/events/*"]).unwrap();
    listed.lines().map(str::to_owned).collect()
}

#[test]
fn a_thousand_containers_leave_nothing() {
    const CLIENTS: usize = 4;
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    // Makes what stays: the bridge, the directories.
    node.skep(&["run", "--rm", "-v", "/data", "busybox", "true"]).ok();
    until_nothing_is_left(node);
    let before = (leaks::links(node), files(&node.root), files(&node.run_root));
    std::thread::scope(|scope| {
        for _ in 0..CLIENTS {
            scope.spawn(|| {
                for number in 0..1000 / CLIENTS {
                    // Links and addresses take the kernel longer than all the rest.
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
        let left = node.leftovers();
        left.is_empty().then_some(()).ok_or(format!("{left:#?}"))
    });
}
