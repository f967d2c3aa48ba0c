//! Managing the swarm's keys, certificates and tokens through the CLI.

use std::fs::File;

use skep_tests::pty::Terminal;
use skep_tests::swarm::{self, wait_status};
use skep_tests::{Lab, Node, program, wait_until};

/// `swarm unlock` with `key` on its standard input.
fn unlock(lab: &Lab, node: &Node, key: &str) -> program::Finished {
    let file = lab.directory().join("unlock-key");
    std::fs::write(&file, format!("{key}\n")).unwrap();
    let mut command = node.command(&["swarm", "unlock"]);
    command.stdin(File::open(&file).unwrap());
    program::start(&mut command).unwrap().finish(std::time::Duration::from_secs(60)).unwrap()
}

pub(crate) fn restart(node: &Node) {
    node.kill_agent();
    node.start_agent().unwrap();
    wait_until(std::time::Duration::from_secs(60), "the agent to answer", || {
        let state = node.skep(&["info", "--format", "{{.Swarm.LocalNodeState}}"]);
        (state.stdout.trim() != "error").then_some(()).ok_or(state.to_string())
    });
}

#[test]
fn autolocked_manager_requires_unlock_key_after_restart() {
    let lab = Lab::without_images(1).unwrap();
    let node = lab.node(1);
    let without_swarm = node.skep(&["swarm", "unlock"]);
    assert_eq!((without_swarm.code, without_swarm.stderr.trim()), (1, "Error: This node is not part of a swarm"));
    let output = node.skep(&["swarm", "init", "--autolock", "--advertise-addr", &node.address.to_string()]).ok();
    assert!(output.contains("To unlock a swarm manager after it restarts, run the `skep swarm unlock`"), "{output}");
    let key = output.lines().find_map(|line| line.strip_prefix("    SWMKEY-1-")).unwrap();
    let key = format!("SWMKEY-1-{key}");
    assert_eq!(node.skep(&["swarm", "unlock-key", "-q"]).ok(), key);
    node.skep(&["swarm", "unlock"]).fails_saying(1, &["Error: swarm is not locked"]);

    restart(node);
    assert!(node.skep(&["info"]).ok().contains("\n Swarm: locked\n"));
    let locked = "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"skep swarm unlock\" to \
                  unlock it.";
    for args in [&["node", "ls"][..], &["service", "ls"], &["swarm", "unlock-key"], &["swarm", "join-token", "worker"]]
    {
        node.skep(args).fails_saying(1, &[locked]);
    }
    unlock(&lab, node, "SWMKEY-1-wrong").fails_saying(1, &["swarm could not be unlocked: invalid key provided"]);
    // As PowerShell saves it.
    let file = lab.directory().join("utf-16");
    let text = format!("\u{feff}{key}\r\n");
    std::fs::write(&file, Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes))).unwrap();
    let unlocking = program::start(node.command(&["swarm", "unlock"]).stdin(File::open(&file).unwrap())).unwrap();
    assert_eq!(unlocking.finish(std::time::Duration::from_secs(60)).unwrap().ok(), "");
    wait_status(node, &node.name, "Ready");

    // A key typed at a terminal is not echoed.
    let rotated = node.skep(&["swarm", "unlock-key", "--rotate"]).ok();
    assert!(rotated.starts_with("Successfully rotated manager unlock key.\nTo unlock a swarm manager"), "{rotated}");
    let new = node.skep(&["swarm", "unlock-key", "--quiet"]).ok();
    assert!(rotated.contains(&new) && new != key);
    restart(node);
    let mut terminal = Terminal::start(&node.command(&["swarm", "unlock"]), 24, 80).unwrap();
    terminal.expect("Enter unlock key: ").unwrap();
    terminal.send(&format!("{new}\r")).unwrap();
    assert_eq!(terminal.finish().unwrap(), 0, "{}", terminal.screen());
    assert!(!terminal.screen().contains("SWMKEY"), "{}", terminal.screen());

    assert_eq!(node.skep(&["swarm", "update", "--autolock=false"]).ok(), "Swarm updated.");
    node.skep(&["swarm", "unlock-key"]).fails_saying(1, &["no unlock key is set"]);
    node.skep(&["swarm", "unlock-key", "--rotate"]).fails_saying(1, &["autolock is not turned on"]);
    restart(node);
    wait_status(node, &node.name, "Ready");
    let output = node.skep(&["swarm", "update", "--autolock"]).ok();
    assert!(output.starts_with("Swarm updated.\nTo unlock a swarm manager after it restarts"), "{output}");
    node.skep(&["swarm", "leave", "--force"]).ok();
    swarm::init(node);
}

/// `swarm ca` prints the root certificate, and a rotation moves all nodes to a new one.
#[test]
fn swarm_ca_rotate_replaces_root_certificate_on_all_nodes() {
    let lab = Lab::without_images(2).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    let tls = ["node", "ls", "--format", "{{.Hostname}} {{.TLSStatus}}"];
    assert_eq!(one.skep(&tls).ok(), "node1 Ready\nnode2 Ready");
    let before = one.skep(&["swarm", "ca"]).ok();
    assert!(before.starts_with("-----BEGIN CERTIFICATE-----") && before.ends_with("-----END CERTIFICATE-----"));
    let old_token = one.skep(&["swarm", "join-token", "-q", "worker"]).ok();

    let output = one.skep(&["swarm", "ca", "--rotate"]).ok();
    let after = one.skep(&["swarm", "ca"]).ok();
    assert_ne!(before, after);
    assert!(output.starts_with("desired root digest: sha256:"), "{output}");
    for expected in ["  rotated TLS certificates: 2/2 nodes", "  rotated CA certificates: 2/2 nodes", &after] {
        assert!(output.contains(expected), "no {expected:?} in:\n{output}");
    }
    assert_eq!(one.skep(&tls).ok(), "node1 Ready\nnode2 Ready");
    assert_ne!(one.skep(&["swarm", "join-token", "-q", "worker"]).ok(), old_token);

    // The rotation waits for a node that is down, and reports which one.
    lab.node(2).kill_agent();
    assert_eq!(one.skep(&["swarm", "ca", "--rotate", "--detach"]).ok(), "");
    wait_until(std::time::Duration::from_secs(30), "node2 to be the last", || {
        let listed = one.skep(&tls);
        (listed.stdout == "node1 Ready\nnode2 Needs Rotation\n").then_some(()).ok_or(listed.to_string())
    });
    lab.node(2).start_agent().unwrap();
    wait_until(std::time::Duration::from_secs(60), "the next root", || {
        let current_ca = one.skep(&["swarm", "ca"]);
        (current_ca.stdout.trim() != after).then_some(()).ok_or(current_ca.to_string())
    });
    one.skep(&["swarm", "ca", "--cert-expiry", "48h"]).fails_saying(1, &["requires the `--rotate` flag"]);
    let unreachable_ca = "protocol=cfssl,url=https://127.0.0.1:1/sign";
    one.skep(&["swarm", "ca", "--rotate", "--external-ca", unreachable_ca])
        .fails_saying(1, &["requires the `--ca-cert` flag"]);
    one.skep(&["swarm", "update", "--external-ca", unreachable_ca]).ok();
    let info = one.skep(&["info"]).ok();
    assert!(info.contains("   External CAs:\n     cfssl: https://127.0.0.1:1/sign\n"), "{info}");
}

#[test]
fn join_tokens_with_expiry_and_use_limit_work_and_are_listed() {
    let lab = Lab::without_images(3).unwrap();
    let one = lab.node(1);
    swarm::init(one);
    let output = one.skep(&["swarm", "join-token", "worker", "--expires", "1h", "--uses", "1"]).ok();
    assert!(output.starts_with("To add a worker to this swarm, run the following command:"), "{output}");
    let token = output.split_whitespace().find(|field| field.starts_with("SWMTKN-1-")).unwrap();
    assert_ne!(one.skep(&["swarm", "join-token", "-q", "worker"]).ok(), token);
    let listed = one.skep(&["swarm", "join-token", "ls"]).ok();
    let fields: Vec<&str> = listed.split_whitespace().collect();
    assert_eq!(fields[..5], ["ID", "ROLE", "EXPIRES", "USES", "LEFT"], "{listed}");
    assert_eq!((fields[6], *fields.last().unwrap()), ("worker", "1"), "{listed}");
    let join =
        |node: &Node, token: &str| node.skep(&["swarm", "join", "--token", token, &format!("{}:2377", one.address)]);
    assert_eq!(join(lab.node(2), token).ok(), "This node joined a swarm as a worker.");
    join(lab.node(3), token).fails_saying(1, &["the join token has reached its use limit"]);

    let other = one.skep(&["swarm", "join-token", "-q", "--uses=5", "manager"]).ok();
    let format = ["swarm", "join-token", "ls", "--format", "{{.ID}} {{.Role}} {{.UsesLeft}} {{.Expires}}"];
    let listed = one.skep(&format).ok();
    let id = listed.split(' ').next().unwrap();
    assert_eq!(listed, format!("{id} manager 5 never"), "what is used up is gone");
    assert_eq!(one.skep(&["swarm", "join-token", "rm", id]).ok(), id);
    join(lab.node(3), &other).fails_saying(1, &["invalid join token"]);
    one.skep(&["swarm", "join-token", "rm", id]).fails_saying(1, &["not found"]);
    one.skep(&["swarm", "join-token"]).fails_saying(1, &["requires 1 argument"]);
    one.skep(&["swarm", "join-token", "--rotate", "--uses", "1", "worker"]).fails_saying(1, &["conflicting options"]);
}
