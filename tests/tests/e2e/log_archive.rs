//! The logs of removed tasks, `stack logs`, and searches on the nodes.

use std::fs;
use std::time::Duration;

use skep_tests::api::Api;
use skep_tests::program::Followed;
use skep_tests::swarm::{self, wait_running};
use skep_tests::{Finished, Lab, Node, wait_until};

use crate::recovery::SmallDisk;

const LIMIT: Duration = Duration::from_secs(90);
const STACK: &str = r#"
services:
  web:
    image: busybox
    command: [sh, -c, 'echo "crash \"$$RUN\""; echo bye $$RUN; exec sleep 1000']
    environment: {RUN: "1"}
    stop_signal: SIGKILL
    deploy: {placement: {constraints: [node.hostname == node2]}}
  db:
    image: busybox
    command: [sh, -c, 'echo ready; exec sleep 1000']
    stop_signal: SIGKILL
    logging: {driver: local}
    deploy: {placement: {constraints: [node.hostname == node1]}}
"#;

#[track_caller]
fn skep(node: &Node, line: &str) -> Finished {
    node.skep(&line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn wait_output(node: &Node, line: &str, expected: &str) {
    wait_until(LIMIT, line, || {
        let output = skep(node, line);
        (output.code == 0 && output.stdout.trim() == expected).then_some(()).ok_or(output.to_string())
    });
}

fn deploy(lab: &Lab, manager: &Node) {
    let file = lab.directory().join("stack.yaml");
    fs::write(&file, STACK).unwrap();
    manager.skep(&["stack", "deploy", "-d", "-c", file.to_str().unwrap(), "shop"]).ok();
    wait_output(manager, "service logs --raw --tail 1 shop_web", "bye 1");
    wait_output(manager, "service logs --raw shop_db", "ready");
}

/// Creates a service, and waits until it has run `script`.
fn create(node: &Node, name: &str, script: &str) {
    let flags = "service create -d --stop-signal SIGKILL --log-opt max-size=200k --log-opt max-file=50 --name";
    let script = format!("{script}; echo end; exec sleep 1000");
    node.skep(&flags.split(' ').chain([name, "busybox", "sh", "-c", &script]).collect::<Vec<_>>()).ok();
    wait_output(node, &format!("service logs --raw --tail 1 {name}"), "end");
}

#[test]
fn logs_outlive_task_history_prunes_removal_and_a_reboot() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    swarm::form(&lab, 1);
    skep(one, "swarm update --task-history-limit 2").ok();
    deploy(&lab, one);
    let first = skep(one, "service ps -q shop_web").ok();
    for run in [2, 3] {
        skep(one, &format!("service update -d --env-add RUN={run} shop_web")).ok();
        wait_until(LIMIT, "the next task's output", || {
            let output = skep(one, "service logs shop_web");
            output.stdout.contains(&format!("bye {run}")).then_some(()).ok_or(output.to_string())
        });
    }
    wait_output(two, &format!("ps -aq --filter name={first}"), "");
    skep(one, "system prune -f --all-nodes").ok();
    let all = "crash \"1\"\nbye 1\ncrash \"2\"\nbye 2\ncrash \"3\"\nbye 3";
    assert_eq!(skep(one, "service logs --raw shop_web").ok(), all);
    assert_eq!(
        Api::serve(one, "cli").unwrap().docker(&["service", "logs", "--raw", "shop_web"]).ok(),
        "crash \"3\"\nbye 3"
    );
    assert_eq!(skep(one, &format!("service logs --no-task-ids -n 1 {first}")).ok(), "shop_web.1@node2    | bye 1");
    let line = skep(one, "stack logs -t --raw -i --grep ^CRASH.\"2\"$ shop").ok();
    let (time, text) = line.split_once(' ').unwrap();
    assert_eq!(text, "crash \"2\"");
    assert_eq!(skep(one, &format!("stack logs --raw --grep bye --since {time} shop")).ok(), "bye 2\nbye 3");
    assert_eq!(skep(one, &format!("stack logs --raw --grep crash -n 1 --until {time} shop")).ok(), text);
    assert_eq!(skep(one, "stack logs -F --grep ( shop").ok(), "");
    skep(one, "stack logs --grep ( shop").fails_saying(1, &["unclosed group", "--fixed-strings"]);
    skep(one, "stack logs -i shop").fails_saying(1, &["require --grep"]);
    skep(one, "stack logs sho").fails_saying(1, &["nothing found in stack: sho"]);

    skep(one, "service rm shop_web").ok();
    wait_output(
        one,
        "system log-archive ls --all-nodes --format {{.Node}}/{{.Service}}/{{.Tasks}}",
        "node2/shop_web/3",
    );
    two.reboot().unwrap();
    let partial = skep(one, "stack logs --raw shop");
    assert_eq!(partial.stdout.trim(), "ready");
    partial.fails_saying(1, &["incomplete log stream: node node2 "]);
    let plain = skep(one, "service logs --raw shop_db");
    assert!(plain.stderr.contains("node node2 "), "{plain}");
    assert_eq!(plain.ok(), "ready");
    two.start_agent().unwrap();
    skep(one, "stack rm shop").ok();
    wait_output(one, "service logs --raw shop_web", all);
    wait_output(one, "system log-archive ls --all-nodes --format {{.Service}}", "shop_db\nshop_web");
    assert_eq!(skep(one, "stack logs -f --raw --grep ready|bye.3 shop").ok(), "ready\nbye 3");
    assert_eq!(skep(one, "service logs --grep nothing shop_db").ok(), "");

    skep(one, "system log-archive rm shop_web").fails_saying(1, &["no archived logs of shop_web"]);
    skep(one, "system log-archive rm").fails_saying(1, &["--all"]);
    skep(one, "system log-archive rm --all-nodes shop_db").ok();
    skep(one, "service logs shop_db").fails_saying(1, &["no such task or service: shop_db"]);
    assert_eq!(skep(one, "stack logs --raw shop").ok(), all);
    skep(two, "swarm leave").ok();
    assert_eq!(skep(two, "system log-archive ls --format {{.Service}}").ok(), "");
}

#[test]
fn followed_log_search_prints_each_match_once_across_leader_restart() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    create(node, "web", "echo hit 1; echo hit 2; echo miss");
    wait_running(node, "web", 1);
    let container = swarm::container_of(node, "web");
    let print = |text: &str| node.skep(&["exec", &container, "sh", "-c", &format!("echo '{text}' >/proc/1/fd/1")]).ok();
    let mut follower =
        Followed::start(&mut node.command(&["service", "logs", "-f", "--raw", "-n", "1", "--grep", "hit", "web"]))
            .unwrap();
    assert_eq!(follower.next(1), ["hit 2"]);
    // The log cuts this line within the match.
    let long = format!("{}hit", "x".repeat((16 << 10) - 1));
    print(&format!("miss\n{long}"));
    assert_eq!(follower.next(1), [long]);
    node.kill_agent();
    print("hit 3\nmiss\nhit 4");
    node.start_agent().unwrap();
    assert_eq!(follower.next(2), ["hit 3", "hit 4"]);
    skep(node, "service scale -d web=2").ok();
    assert_eq!(follower.next(2), ["hit 1", "hit 2"]);
    follower.stop();
}

#[test]
fn service_logs_follow_includes_immediately_removed_tasks() {
    let lab = Lab::new(1).unwrap();
    let (node, runs) = (lab.node(1), lab.directory().join("runs"));
    swarm::init(node);
    skep(node, "swarm update --task-history-limit 0").ok();
    fs::write(&runs, "").unwrap();
    let flags = "service create -d --name web --stop-signal SIGKILL --restart-delay 10ms --mount";
    let mount = format!("type=bind,src={},dst=/runs", runs.display());
    let script = "echo >>/runs; n=$(wc -l </runs); echo $n; case $n in 1|5) exec sleep 1000; esac";
    node.skep(&flags.split(' ').chain([mount.as_str(), "busybox", "sh", "-c", script]).collect::<Vec<_>>()).ok();
    wait_running(node, "web", 1);
    let mut follower = Followed::start(&mut node.command(&["service", "logs", "-f", "--raw", "web"])).unwrap();
    assert_eq!(follower.next(1), ["1"]);
    skep(node, "service update -d --force --update-failure-action continue web").ok();
    wait_output(node, "service logs --raw web", "1\n2\n3\n4\n5");
    skep(node, "service rm web").ok();
    let mut lines = follower.next(4);
    lines.sort();
    assert_eq!(lines, ["2", "3", "4", "5"]);
}

#[test]
fn log_entry_after_zero_bytes_from_power_cut_is_read() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    create(node, "web", "echo first");
    let container = swarm::container_of(node, "web");
    let log = node.skep(&["inspect", "-f", "{{.LogPath}}", &container]).ok();
    fs::write(&log, [vec![0; 5000], fs::read(&log).unwrap()].concat()).unwrap();
    assert_eq!(skep(node, "service logs --raw --grep first web").ok(), "first");
    assert_eq!(node.skep(&["logs", "--tail", "2", &container]).ok(), "first\nend");
}

#[test]
fn corrupt_log_archive_file_affects_only_its_service() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    let [_, broken, gone] = ["web", "broken", "gone"].map(|name| {
        create(node, name, "true");
        wait_running(node, name, 1);
        node.skep(&["inspect", "-f", "{{.Id}}", &swarm::container_of(node, name)]).ok()
    });
    let (containers, archive) = (node.root.join("containers"), node.root.join("containers/log-archive"));
    skep(node, "service rm gone").ok();
    wait_until(LIMIT, "the removal", || (!containers.join(&gone).exists()).then_some(()).ok_or_else(String::new));
    let configs = [broken, skep(node, "create busybox").ok()].map(|id| containers.join(id).join("config.json"));
    let saved = configs.clone().map(|path| fs::read(path).unwrap());
    for path in configs.iter().chain([&archive.join(&gone).join("task.json")]) {
        fs::write(path, "").unwrap();
    }
    assert_eq!(skep(node, "service logs --raw web").ok(), "end");
    assert_eq!(skep(node, "service logs --raw gone").ok(), "end");
    skep(node, "service logs broken").fails_saying(1, &["damaged file", "config.json"]);
    configs.iter().zip(saved).for_each(|(path, content)| fs::write(path, content).unwrap());

    // An entry of unknown age counts as archived at the first boot.
    skep(node, "system log-archive limits --max-age 100000h").ok();
    fs::write(archive.join(&gone).join("task.copy.json"), "").unwrap();
    skep(node, "service logs gone").fails_saying(1, &["damaged file", "task.json"]);
    fs::write(archive.join("limits.json"), "").unwrap();
    let remove = format!("system log-archive rm {}", &gone[..12]);
    skep(node, "system log-archive ls").fails_saying(1, &["both --max-age and --max-size"]);
    skep(node, "system log-archive limits --max-age 100000h --max-size 1g").ok();
    assert_eq!(skep(node, "system log-archive ls --format {{.Service}}/{{.Oldest}}").ok(), "(damaged)/unknown");
    skep(node, &remove).ok();
    assert_eq!(skep(node, "service logs --raw web").ok(), "end");
}

#[test]
fn service_logs_warns_when_its_argument_matches_only_a_service_id_prefix() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    create(node, "web", "true");
    let id = skep(node, "service ls -q").ok();
    let output = node.skep(&["service", "logs", &id[..6]]);
    assert!(output.stderr.contains("the start of an ID of service web"), "{output}");
    assert_eq!(node.skep(&["service", "logs", &id]).stderr, "");
}

#[test]
fn log_archive_respects_limits_and_full_disk() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let _disk = SmallDisk::under(node);
    swarm::init(node);
    assert_eq!(skep(node, "system log-archive limits --format {{.MaxSize}}/{{.MaxAge}}").ok(), "1GiB/168h0m0s");
    for flag in ["--max-age=0s", "--max-age=soon", "--max-size=-1"] {
        assert_ne!(skep(node, &format!("system log-archive limits {flag}")).code, 0, "{flag}");
    }
    skep(node, "system log-archive limits --all-nodes --max-size 2500k").ok();
    create(node, "quiet", "echo crash");
    skep(node, "service rm quiet").ok();
    create(node, "noisy", "for i in 1 2 3; do echo mark$i; yes $(printf %01000d 0) | head -n 1000; done");
    skep(node, "service rm noisy").ok();
    let marks = "service logs --raw --grep mark noisy";
    wait_output(node, marks, "mark2\nmark3");

    // Leaves 700 KiB less than a tenth free.
    let disk = rustix::fs::statvfs(&node.root).unwrap();
    let filler = (disk.f_bavail - disk.f_blocks / 10) * disk.f_frsize + (700 << 10);
    fs::write(node.root.join("filler"), vec![1; filler as usize]).unwrap();
    wait_output(node, marks, "mark3");
    assert_eq!(skep(node, "service logs --raw quiet").ok(), "crash\nend");

    // More is lacking than the whole archive could free.
    fs::write(node.root.join("filler"), vec![1; filler as usize + (3 << 20)]).unwrap();
    wait_output(node, marks, "");
    assert_eq!(skep(node, "service logs --raw -n 1 noisy").ok(), "end");
    assert_eq!(skep(node, "service logs --raw quiet").ok(), "crash\nend");
    fs::remove_file(node.root.join("filler")).unwrap();

    let limits = skep(node, "system log-archive limits --max-age 1s --format {{.Size}}/{{.MaxSize}}").ok();
    assert_eq!(limits, "0B/2.441MiB");
}
