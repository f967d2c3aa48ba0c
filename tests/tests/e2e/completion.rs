//! Tests of tab completion in real shells with the scripts from `skep completion`, and of the man pages.

use std::fs;
use std::process::Command;

use skep_tests::pty::Terminal;
use skep_tests::{Lab, Node, program, skep, swarm};

/// A shell on a node, with `skep` in its `PATH`.
fn shell(node: &Node, args: &[&str]) -> Command {
    let mut shell = node.namespace.command();
    shell.args(args).env_clear();
    for (name, value) in node.command(&[]).get_envs() {
        shell.env(name, value.unwrap_or_default());
    }
    let binary = skep::binary().unwrap();
    shell.env("PATH", format!("{}:/usr/bin:/bin", binary.parent().unwrap().display()));
    shell
}

#[test]
fn shell_completion_offers_existing_object_names() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    node.skep(&["create", "--name", "worker", "busybox", "true"]).ok();
    node.skep(&["service", "create", "-d", "--name", "shop", "busybox", "sleep", "1000"]).ok();
    let zsh = "autoload -U compinit; compinit -u -D; source <(skep completion zsh)";
    for (shell_args, setup) in [
        (&["bash", "--norc", "-i"][..], "source <(skep completion bash)"),
        (&["zsh", "-f", "-i"], zsh),
        (&["fish", "--no-config", "-i"], "skep completion fish | source"),
    ] {
        let mut terminal = Terminal::start(&shell(node, shell_args), 24, 200).unwrap();
        // The terminal echoes input, so quote the marker: only the shell's output must match.
        terminal.send(&format!("{setup}; echo rea''dy\n")).unwrap();
        terminal.expect("ready").unwrap();
        for (typed, expected) in [
            ("skep inspect --format 'a {{.Name}}' wor\t\n", "a /worker"),
            ("skep service inspect --format 'a {{.Spec.Name}}' sho\t\n", "a shop"),
            ("skep image inspect --format 'a {{index .RepoTags 0}}' busybox:lat\t\n", "a busybox:latest"),
            ("skep network inspect --format 'a {{.Name}}' brid\t\n", "a bridge"),
            ("skep node inspect --format 'a {{.Description.Hostname}}' nod\t\n", "a node1"),
            ("echo; skep ps --format='all: {{.Names}}' --al\t--filter name=worker\n", "all: worker"),
        ] {
            terminal.send(typed).unwrap();
            terminal.expect(expected).unwrap();
        }
        terminal.send("exit\n").unwrap();
        terminal.finish().unwrap();
    }
}

#[test]
fn shell_completion_has_no_side_effects_and_prints_no_errors() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let complete = |args: &[&str]| {
        let output = node.skep(&[&["__complete"][..], args].concat());
        assert_eq!(output.stderr, "", "{args:?}");
        output.ok()
    };
    node.skep(&["run", "-d", "--restart", "always", "--name", "web", "busybox", "sleep", "1000"]).ok();
    node.skep(&["create", "--name", "made", "busybox", "true"]).ok();
    assert_eq!(complete(&["stop", ""]), "web\n:4");
    assert_eq!(complete(&["start", ""]), "made\n:4");
    assert_eq!(complete(&["cp", "w"]), "web:\n:2");
    assert_eq!(complete(&["run", "--network=n"]), "none\n:4");
    let missing_root = lab.directory().join("nowhere");
    for args in [&["service", "logs", ""][..], &["nope", ""], &["--root", missing_root.to_str().unwrap(), "rm", ""]] {
        assert_eq!(complete(args), ":4", "{args:?}");
    }
    assert!(!missing_root.exists());
    node.reboot().unwrap();
    assert_eq!(complete(&["stop", ""]), ":4");
    assert!(!node.run_root.join("containers").exists());
    assert_eq!(node.skep(&["ps", "--format", "{{.Names}}"]).ok(), "web", "the first command starts it");
}

#[test]
fn every_command_has_a_manual_page() {
    let lab = Lab::without_images(1).unwrap();
    let pages = lab.directory().join("man");
    lab.node(1).skep(&["man", pages.to_str().unwrap()]).ok();
    let help = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/golden/help.txt")).unwrap();
    let commands = help.lines().filter_map(|line| line.strip_prefix("$ ")?.strip_suffix(" --help"));
    let mut expected: Vec<String> = commands.map(|command| format!("{}.1", command.replace(' ', "-"))).collect();
    let written = fs::read_dir(&pages).unwrap().map(|page| page.unwrap().file_name().into_string().unwrap());
    let mut written: Vec<String> = written.collect();
    expected.sort();
    written.sort();
    assert_eq!(written, expected);

    let page = fs::read_to_string(pages.join("skep-service-create.1")).unwrap();
    assert!(
        page.contains("Maximum number of tasks per node") && page.contains(r"\-\-replicas\-max\-per\-node"),
        "{page}"
    );
    // Do not warn about words that are too long to break.
    let mut groff = Command::new("groff");
    groff.args(["-man", "-Kutf8", "-Tutf8", "-z", "-ww", "-Wbreak"]).args(&written).current_dir(&pages);
    let output = program::run(&mut groff).unwrap();
    assert_eq!((output.code, output.stderr.as_str()), (0, ""));
}
