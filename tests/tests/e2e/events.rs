//! What happened, and what happens: on one machine without anybody who minds it, and in a swarm whoever leads it.

use std::time::Duration;

use skep_tests::program::Followed;
use skep_tests::swarm::{self, wait_running};
use skep_tests::{Lab, Node, wait_until};

/// A command on `node` that goes on.
fn followed(node: &Node, words: &[&str]) -> Followed {
    Followed::start(&mut node.command(words)).unwrap()
}

fn now(node: &Node) -> String {
    node.namespace.tool(&["date", "+%s.%N"]).unwrap().trim().to_owned()
}

#[test]
fn a_machine_tells_what_happened_to_whoever_asks_then_or_later() {
    let lab = Lab::shared(1);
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
    let lives = [
        &["create", "attach", "start", "die", "rename", "start", "die", "destroy", "create", "start"][..],
        &["exec_create: sh -c exit 4", "exec_start: sh -c exit 4", "exec_die", "pause", "unpause", "kill", "die"],
        &["destroy"],
    ];
    let lives = lives.concat();
    assert_eq!(live.next(lives.len()), lives);
    live.stop();

    let past = |filters: &[&str], format: &str| -> Vec<String> {
        let mut words = vec!["events", "--since", &since, "--until", "0s", "--format", format];
        filters.iter().for_each(|filter| words.extend(["-f", filter]));
        node.skep(&words).ok().lines().map(str::to_owned).collect()
    };
    let code = "{{.Action}} {{.Actor.Attributes.exitCode}}";
    assert_eq!(past(&["container=told", "event=die"], code), ["die 3", "die 3", "die 137"]);
    assert_eq!(past(&["container=told", "event=exec_die"], code), ["exec_die 4"]);
    assert_eq!(past(&["label=tier=front", "event=create"], "{{.From}} {{.Scope}}"), ["busybox local"]);
    let volume = ["create", "mount", "unmount", "mount", "unmount", "destroy"];
    assert_eq!(past(&["volume=told"], "{{.Action}}"), volume);
    let id = &past(&["container=told", "event=create"], "{{.ID}}")[0];
    let on_network = format!("container={id}");
    let connected = past(&["type=network", &format!("label={on_network}")], "{{.Action}} {{.Actor.Attributes.name}}");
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
fn a_swarm_tells_what_happens_whoever_leads_and_whoever_is_lost() {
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
    let seen = objects.until("service create").join("\n");
    assert!(seen.contains(" network create ") && seen.contains("(name=app)") && seen.contains("(name=web)"), "{seen}");

    let format = "{{.Type}} {{.Action}} {{.Actor.Attributes.node}} {{.Actor.Attributes.exitCode}}";
    let mut tasks = followed(two, &["service", "events", "--since", &since, "--format", format, "web"]);
    assert!(!tasks.until("container start node3").is_empty());
    // So does everything together, to who is on another node.
    let mut all = followed(two, &["events", "--swarm", "--since", &since, "--format", format]);
    all.until("container start node3");
    // Neither is anything lost with the leader, nor told twice.
    one.kill_agent();
    wait_until(Duration::from_secs(60), "another leader to serve a write", || {
        let updated = two.skep(&["service", "update", "-d", "--replicas", "2", "web"]);
        (updated.code == 0).then_some(()).ok_or(updated.to_string())
    });
    let seen = objects.until("replicas.new=2");
    assert_eq!(seen.iter().filter(|line| line.contains("replicas.old=1")).count(), 1, "{seen:#?}");
    assert!(!seen.iter().any(|line| line.contains("service create")), "{seen:#?}");
    tasks.until("container start node3");
    one.start_agent().unwrap();
    two.skep(&["service", "scale", "-d", "web=1"]).ok();
    tasks.until("container die node3 5");
    all.until("container die node3 5");

    wait_until(Duration::from_secs(60), "a majority without node3", || {
        let listed = two.skep(&["node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}"]).ok();
        let there = listed.lines().filter(|line| line.ends_with("Reachable") || line.ends_with("Leader")).count();
        (there == 3).then_some(()).ok_or(listed)
    });
    let mut nodes = followed(two, &["node", "events", "--since", &since, "node3"]);
    nodes.until("container start");
    three.partition().unwrap();
    let lost = nodes.until("state.new=down");
    assert!(lost.last().unwrap().contains("node update"), "{lost:#?}");
    // What is known is told all the same, with a word of what is not.
    let past = two.skep(&["service", "events", "--since", &since, "--until", "0s", "web"]);
    assert!(past.stderr.contains("WARNING: incomplete events: node node3 is down"), "{past}");
    assert!(past.ok().contains("container start"));
    three.heal().unwrap();
    for followed in [objects, tasks, all, nodes] {
        followed.stop();
    }
}

#[test]
fn one_stream_tells_all_that_happens_in_a_swarm_and_why() {
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    swarm::init(one);
    let since = now(one);
    one.skep(&["network", "create", "-d", "overlay", "app"]).ok();
    let mut events = followed(one, &["events", "--swarm", "--since", &since]);
    events.until("network create");
    one.skep(&["service", "create", "-d", "--name", "web", "--replicas", "2", "busybox", "sleep", "1000"]).ok();
    let seen = events.until("service converge");
    assert!(seen.last().unwrap().contains("(name=web, seconds="), "{seen:#?}");
    assert_eq!(seen.iter().filter(|line| line.contains(" container start ")).count(), 2, "{seen:#?}");
    one.skep(&["service", "create", "-d", "--name", "lost", "busybox:nothing"]).ok();
    let seen = events.until("task rejected");
    assert!(seen.last().unwrap().contains("error="), "{seen:#?}");
    events.stop();
}
