//! Text from images and nodes cannot control the terminal, and data stays exact.

use std::time::Duration;

use serde_json::Value;
use skep_tests::{Lab, swarm, wait_until};

const TEXT: &str = "marker\x1b[2J\u{9b}\u{202e}";

#[test]
fn cli_prints_raw_control_characters_only_in_data_and_container_output() {
    let lab = Lab::new(1).unwrap().patient();
    let node = lab.node(1);
    let run = |line: &str| node.skep(&Vec::from_iter(line.replace("TEXT", TEXT).split(' ')));
    node.namespace.tool(&["sh", "-c", "printf %s \"$0\" >/proc/sys/kernel/hostname", TEXT]).unwrap();
    swarm::form(&lab, 1);
    run("run --name files --label note=TEXT busybox touch /TEXT").ok();
    run("service create -d --name broken --restart-condition none --label note=TEXT --user TEXT busybox true").ok();
    for line in [
        "node ls",
        "info",
        "system df --all-nodes",
        "service ps --no-trunc --format table\t{{.Error}} broken",
        "service ps --no-trunc broken",
        "service inspect --pretty broken",
        "events --since 0 --until 0s",
        "diff files",
        "inspect files",
        "run --rm --user TEXT busybox true",
    ] {
        let printed = wait_until(Duration::from_secs(60), line, || {
            let finished = run(line);
            let printed = finished.stdout + &finished.stderr;
            if printed.contains("marker") { Ok(printed) } else { Err(printed) }
        });
        assert!(!printed.contains(['\x1b', '\u{9b}', '\u{202e}']), "{line}: {printed:?}");
    }
    assert_eq!(run("node inspect -f {{.Description.Hostname}} self").ok(), "marker?[2J??");
    let inspected: Value = serde_json::from_str(&run("inspect files").ok()).unwrap();
    assert_eq!(inspected[0]["Config"]["Labels"]["note"], TEXT);
    assert_eq!(run("inspect -f {{.Config.Labels.note}} files").ok(), TEXT);
    assert_eq!(run("run --rm busybox echo TEXT").ok(), TEXT);
}
