//! Container commands that run at the same time.

use super::*;

#[test]
fn twenty_concurrent_runs_succeed_and_leave_no_containers() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["pull", "busybox"]).ok();
    let runs: Vec<_> =
        (0..20).map(|number| node.spawn(&["run", "--rm", "busybox", "echo", &number.to_string()]).unwrap()).collect();
    for (number, run) in runs.into_iter().enumerate() {
        assert_eq!(run.finish(Duration::from_secs(60)).unwrap().ok(), number.to_string());
    }
    assert_eq!(node.skep(&["ps", "-aq"]).ok(), "");
    nothing_left(node);
}

/// Both commands succeed, one after the other, and leave a consistent state.
#[test]
fn concurrent_commands_on_same_object_both_succeed() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let both = |one: &[&str], other: &[&str]| {
        let first = node.spawn(one).unwrap();
        node.skep(other).ok();
        first.finish(Duration::from_secs(60)).unwrap().ok();
    };
    let id = node.skep(&["create", "--name", "pair", "busybox", "sleep", "1000"]).ok();
    let (start, stop) = (["start", &id], ["stop", "-t", "0", &id]);
    both(&start, &start);
    both(&["commit", &id, "pair:one"], &["commit", &id, "pair:two"]);
    assert_eq!(inspect(node, &id, "{{.State.Status}}"), "running");
    both(&["rename", &id, "pair-one"], &["rename", &id, "pair-two"]);
    let free = if inspect(node, &id, "{{.Name}}") == "/pair-one" { "pair-two" } else { "pair-one" };
    both(&stop, &stop);
    assert_eq!(inspect(node, &id, "{{.State.Status}}"), "exited");
    for (name, image) in [("pair", "pair:one"), (free, "pair:two")] {
        node.skep(&["create", "--name", name, image, "true"]).ok();
        node.skep(&["start", "-a", name]).ok();
        node.skep(&["rm", name]).ok();
    }
    node.skep(&["rm", &id]).ok();
    node.skep(&["rmi", "pair:one", "pair:two"]).ok();
    for _ in 0..5 {
        both(&["volume", "create", "pair"], &["volume", "rm", "-f", "pair"]);
        node.skep(&["run", "--rm", "-v", "pair:/data", "busybox", "touch", "/data/file"]).ok();
        node.skep(&["volume", "rm", "pair"]).ok();
    }
}

#[test]
fn concurrent_rm_force_of_same_container_all_succeed() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    for _ in 0..5 {
        node.skep(&["run", "-d", "--name", "wanted-away", "busybox", "sleep", "1000"]).ok();
        std::thread::scope(|scope| {
            for _ in 0..6 {
                scope.spawn(|| node.skep(&["rm", "-f", "wanted-away"]).ok());
            }
        });
    }
}
