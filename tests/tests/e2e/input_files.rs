//! Files that a user names: their size is limited, and a byte order mark selects their encoding.

use std::fs::{self, File};

use skep_tests::{Finished, Lab, Node, program, swarm};

const STACK: &str =
    "services:\r\n  web:\r\n    image: busybox\r\n    env_file: app.env\r\n    labels: {a: 'grün $B'}\r\n";

/// Runs `skep` with the words of `line`, in the node's home directory.
fn skep(node: &Node, line: &str) -> Finished {
    let arguments: Vec<&str> = line.split(' ').collect();
    program::run(node.command(&arguments).current_dir(&node.home)).unwrap()
}

/// The text in UTF-8, and with a byte order mark in UTF-8 and both forms of UTF-16.
fn encodings(text: &str) -> [Vec<u8>; 4] {
    let marked = format!("\u{feff}{text}");
    [
        text.as_bytes().to_vec(),
        marked.as_bytes().to_vec(),
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ]
}

#[test]
fn huge_or_endless_input_file_is_refused_with_its_name_and_limit() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    let sparse = node.home.join("huge");
    File::create(&sparse).unwrap().set_len(3 << 30).unwrap();
    // The sparse file comes first, so that a missing limit fails the test before the endless one is read.
    for file in [sparse.to_str().unwrap(), "/dev/zero"] {
        let refuses = |line: &str, code, reason| skep(node, line).fails_saying(code, &[file, reason]);
        let too_large = "larger than 64 MiB";
        for section in ["configs", "secrets"] {
            let stack =
                format!("services: {{web: {{image: busybox, {section}: [a]}}}}\n{section}: {{a: {{file: {file}}}}}\n");
            fs::write(node.home.join("stack.yaml"), stack).unwrap();
            refuses("stack deploy -c stack.yaml app", 1, too_large);
        }
        refuses(&format!("run --rm --env-file {file} busybox true"), 125, too_large);
        refuses(&format!("run --rm --label-file {file} busybox true"), 125, too_large);
        refuses(&format!("run --rm --security-opt seccomp={file} busybox true"), 125, too_large);
        refuses(&format!("stack deploy --apply {file} app"), 1, too_large);
        refuses(&format!("stack config -c {file}"), 1, too_large);
        refuses(&format!("secret create a {file}"), 1, "larger than 500 KiB");
        // Without the header, the size does not matter.
        refuses(&format!("swarm snapshot inspect {file}"), 1, "header is not recognized");
        refuses(&format!("swarm snapshot inspect --key {file} stack.yaml"), 1, too_large);
    }
    fs::remove_file(sparse).unwrap();
    assert_eq!(skep(node, "service ls -q").ok(), "");
}

#[test]
fn utf16_and_marked_files_give_the_same_result_as_plain_utf8() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    let mut results = Vec::new();
    for encoding in 0..4 {
        let write = |name: &str, text: &str| fs::write(node.home.join(name), &encodings(text)[encoding]).unwrap();
        write("stack.yaml", STACK);
        write(".env", "B=süß\r\n");
        write("app.env", "C=weiß\r\n");
        write("seccomp.json", r#"{"defaultAction": "SCMP_ACT_ALLOW"}"#);
        let config = skep(node, "stack config -c stack.yaml").ok();
        assert!(config.contains("grün süß") && config.contains("weiß"), "{config}");
        results.push(config);

        let flags = "--env-file app.env --label-file .env --security-opt seccomp=seccomp.json";
        assert_eq!(
            skep(node, &format!("run --name box {flags} busybox env")).ok().lines().find(|line| line.starts_with("C=")),
            Some("C=weiß")
        );
        assert_eq!(node.skep(&["inspect", "--format", "{{.Config.Labels.B}}", "box"]).ok(), "süß");
        skep(node, "rm box").ok();

        let stack = format!("app{encoding}");
        write("idle.yaml", "services: {web: {image: busybox, deploy: {replicas: 0}}}\r\n");
        skep(node, &format!("stack plan -c idle.yaml --out plan.json {stack}")).ok();
        write("plan.json", &fs::read_to_string(node.home.join("plan.json")).unwrap());
        skep(node, &format!("stack deploy -d --apply plan.json {stack}")).ok();
        skep(node, &format!("service inspect {stack}_web")).ok();
    }
    assert!(results.iter().all(|config| *config == results[0]), "{results:#?}");

    fs::write(node.home.join("latin.env"), b"A=f\xfcr\n").unwrap();
    skep(node, "run --rm --env-file latin.env busybox true").fails_saying(125, &["latin.env", "save it as UTF-8"]);
}
