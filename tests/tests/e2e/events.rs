//! Past and live events: on a single host without a daemon, and in a swarm across leader changes.

use std::time::Duration;

use skep_tests::program::Followed;
use skep_tests::swarm::{self, wait_running};
use skep_tests::{Lab, Node, wait_until};

/// Starts a long-running command on `node`.
fn followed(node: &Node, args: &[&str]) -> Followed {
    Followed::start(&mut node.command(args)).unwrap()
}

fn now(node: &Node) -> String {
    node.namespace.tool(&["date", "+%s.%N"]).unwrap().trim().to_owned()
}

#[test]
fn host_events_are_streamed_live_and_replayed_with_filters() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let since = now(node);
    let mut live = followed(node, &["events", "--since", &since, "-f", "container=told", "--format", "{{.Action}}"]);
    let run = ["run", "--name", "told", "--label", "tier=front", "-v", "told:/data", "busybox", "sh", "-c", "exit 3"];
    node.skep(&run).fails(3);
    node.skep(&["rename", "told", "told-again"]).ok();
    node.skep(&["start", "told-again"]).ok();
    node.skep(&["wait", "told-again"]).ok();
    node.skep(&["rm", "told-again"]).ok();
    node.skep(&["run", "-d", "--name", "told", "busybox", "sleep", "1000"]).ok();
    node.skep(&["exec", "told", "sh", "-c", "exit 4"]).fails(4);
    node.skep(&["pause", "told"]).ok();
    node.skep(&["unpause", "told"]).ok();
    node.skep(&["kill", "told"]).ok();
    node.skep(&["wait", "told"]).ok();
    node.skep(&["rm", "told"]).ok();
    node.skep(&["volume", "rm", "told"]).ok();
    let expected_actions = [
        &["create", "attach", "start", "die", "rename", "start", "die", "destroy", "create", "start"][..],
        &["exec_create: sh -c exit 4", "exec_start: sh -c exit 4", "exec_die", "pause", "unpause", "kill", "die"],
        &["destroy"],
    ];
    let expected_actions = expected_actions.concat();
    assert_eq!(live.next(expected_actions.len()), expected_actions);
    live.stop();

    let past_events = |filters: &[&str], format: &str| -> Vec<String> {
        let mut args = vec!["events", "--since", &since, "--until", "0s", "--format", format];
        filters.iter().for_each(|filter| args.extend(["-f", filter]));
        node.skep(&args).ok().lines().map(str::to_owned).collect()
    };
    let code = "{{.Action}} {{.Actor.Attributes.exitCode}}";
    assert_eq!(past_events(&["container=told", "event=die"], code), ["die 3", "die 3", "die 137"]);
    assert_eq!(past_events(&["container=told", "event=exec_die"], code), ["exec_die 4"]);
    assert_eq!(past_events(&["label=tier=front", "event=create"], "{{.From}} {{.Scope}}"), ["busybox local"]);
    let volume = ["create", "mount", "unmount", "mount", "unmount", "destroy"];
    assert_eq!(past_events(&["volume=told"], "{{.Action}}"), volume);
    let id = &past_events(&["container=told", "event=create"], "{{.ID}}")[0];
    let on_network = format!("container={id}");
    let connected =
        past_events(&["type=network", &format!("label={on_network}")], "{{.Action}} {{.Actor.Attributes.name}}");
    assert_eq!(connected, ["connect bridge", "disconnect bridge", "connect bridge", "disconnect bridge"]);
    let lines = node.skep(&["events", "--since", &since, "--until", "0s", "-f", "container=told", "-f", "event=oom"]);
    assert_eq!(lines.ok(), "");
    let line =
        node.skep(&["events", "--since", &since, "--until", "0s", "-f", "container=told", "-f", "event=pause"]).ok();
    let (time, rest) = line.split_once(' ').unwrap();
    assert!(
        time.len() >= 30 && rest.starts_with("container pause ") && rest.ends_with(" (image=busybox, name=told)"),
        "{line}"
    );
    node.skep(&["events", "--format", "{{.Nonsense}}"]).fails_saying(64, &["Error parsing format: template"]);
    node.skep(&["events", "-f", "nonsense=1"]).fails_saying(1, &["invalid filter 'nonsense'"]);
}

#[test]
fn swarm_events_survive_leader_change_and_node_loss() {
    let lab = Lab::new(3).unwrap();
    let (one, two, three) = (lab.node(1), lab.node(2), lab.node(3));
    swarm::form(&lab, 3);
    let since = now(two);
    let mut objects = followed(two, &["events", "--since", &since, "-f", "type=service", "-f", "type=network"]);
    two.skep(&["network", "create", "-d", "overlay", "app"]).ok();
    let script = "trap 'exit 5' TERM; while :; do sleep 0.1; done";
    let create = ["service", "create", "-d", "--name", "web", "--constraint", "node.hostname==node3", "busybox"];
    two.skep(&[&create[..], &["sh", "-c", script]].concat()).ok();
    wait_running(two, "web", 1);
    let received = objects.until("service create").join("\n");
    assert!(
        received.contains(" network create ") && received.contains("(name=app)") && received.contains("(name=web)"),
        "{received}"
    );

    let format = "{{.Type}} {{.Action}} {{.Actor.Attributes.node}} {{.Actor.Attributes.exitCode}}";
    let mut tasks = followed(two, &["service", "events", "--since", &since, "--format", format, "web"]);
    assert!(!tasks.until("container start node3").is_empty());
    // The combined stream on another node has the event too.
    let mut all = followed(two, &["events", "--swarm", "--since", &since, "--format", format]);
    all.until("container start node3");
    // A leader change neither loses nor duplicates events.
    one.kill_agent();
    wait_until(Duration::from_secs(60), "another leader to serve a write", || {
        let updated = two.skep(&["service", "update", "-d", "--replicas", "2", "web"]);
        (updated.code == 0).then_some(()).ok_or(updated.to_string())
    });
    let received = objects.until("replicas.new=2");
    assert_eq!(received.iter().filter(|line| line.contains("replicas.old=1")).count(), 1, "{received:#?}");
    assert!(!received.iter().any(|line| line.contains("service create")), "{received:#?}");
    tasks.until("container start node3");
    one.start_agent().unwrap();
    two.skep(&["service", "scale", "-d", "web=1"]).ok();
    tasks.until("container die node3 5");
    all.until("container die node3 5");

    wait_until(Duration::from_secs(60), "a majority without node3", || {
        let listed = two.skep(&["node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}"]).ok();
        let reachable = listed.lines().filter(|line| line.ends_with("Reachable") || line.ends_with("Leader")).count();
        (reachable == 3).then_some(()).ok_or(listed)
    });
    let mut nodes = followed(two, &["node", "events", "--since", &since, "node3"]);
    nodes.until("container start");
    three.partition().unwrap();
    let lost = nodes.until("state.new=down");
    assert!(lost.last().unwrap().contains("node update"), "{lost:#?}");
    // The available events are still listed, with a warning about the missing ones.
    let replayed = two.skep(&["service", "events", "--since", &since, "--until", "0s", "web"]);
    assert!(replayed.stderr.contains("WARNING: incomplete events: node node3 is down"), "{replayed}");
    assert!(replayed.ok().contains("container start"));
    three.heal().unwrap();
    for followed in [objects, tasks, all, nodes] {
        followed.stop();
    }
}

#[test]
fn events_swarm_flag_streams_object_task_and_container_events() {
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    swarm::init(one);
    let since = now(one);
    one.skep(&["network", "create", "-d", "overlay", "app"]).ok();
    let mut events = followed(one, &["events", "--swarm", "--since", &since]);
    events.until("network create");
    one.skep(&["service", "create", "-d", "--name", "web", "--replicas", "2", "busybox", "sleep", "1000"]).ok();
    let received = events.until("service converge");
    assert!(received.last().unwrap().contains("(name=web, seconds="), "{received:#?}");
    assert_eq!(received.iter().filter(|line| line.contains(" container start ")).count(), 2, "{received:#?}");
    one.skep(&["service", "create", "-d", "--no-resolve-image", "--name", "lost", "busybox:nothing"]).ok();
    let received = events.until("task rejected");
    assert!(received.last().unwrap().contains("error="), "{received:#?}");
    events.stop();
}
