//! Tests of a container's file system changes: `diff`, `export`, `import` and `commit`.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::MetadataExt;
use std::process::Stdio;

use skep_tests::pty::Terminal;
use skep_tests::{Lab, Node, skep};

/// The names in an archive, with a slash after those of directories.
fn names(archive: &[u8]) -> Vec<String> {
    let mut archive = tar::Archive::new(archive);
    archive.entries().unwrap().map(|entry| entry.unwrap().path().unwrap().display().to_string()).collect()
}

fn output(node: &Node, args: &[&str]) -> Vec<u8> {
    let done = node.command(args).output().unwrap();
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    done.stdout
}

#[test]
fn diff_lists_container_changes_relative_to_image() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let script = "touch /tmp/new; mkdir -p /tmp/sub/deep; rm /bin/cat; echo x >> /etc/passwd; chmod 700 /home; \
                  touch /gone; rm /gone; trap 'exit 0' TERM; while :; do sleep 0.1; done";
    node.skep(&["run", "-d", "--name", "plain-diff", "busybox", "sleep", "1000"]).ok();
    assert_eq!(node.skep(&["diff", "plain-diff"]).ok(), "", "what every container has is no change");
    node.skep(&["run", "-d", "--name", "changed", "-v", "/mounted/here", "busybox", "sh", "-c", script]).ok();
    let expected = ["A /mounted", "A /mounted/here", "A /tmp/new", "A /tmp/sub", "A /tmp/sub/deep"];
    let expected = [&expected[..], &["C /bin", "C /etc", "C /etc/passwd", "C /home", "C /tmp", "D /bin/cat"]].concat();
    let changes = || {
        let mut lines: Vec<String> = node.skep(&["diff", "changed"]).ok().lines().map(str::to_owned).collect();
        let position = |line: &str| lines.iter().position(|other| other == line);
        let inside = position("A /tmp/new");
        assert!(inside.is_none() || position("C /tmp") <= inside, "a directory comes before what is in it: {lines:?}");
        lines.sort();
        lines
    };
    skep_tests::wait_until(std::time::Duration::from_secs(10), "the changes", || {
        let changes = changes();
        (changes == expected).then_some(()).ok_or(format!("{changes:#?}"))
    });
    // `diff` also works on a stopped container.
    node.skep(&["stop", "changed"]).ok();
    assert_eq!(changes(), expected);
    node.skep(&["diff", "nobody"]).fails_saying(1, &["No such container: nobody"]);
    node.skep(&["rm", "-f", "-v", "changed", "plain-diff"]).ok();
}

#[test]
fn export_archives_container_files_without_mounts_and_can_be_imported() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let file = lab.directory().join("exported.tar");
    let path = file.display().to_string();
    let script = "echo mine > /tmp/mine; echo theirs > /data/theirs; ln -s /etc/shadow /tmp/link; sleep 1000";
    node.skep(&["run", "-d", "--name", "source", "-v", "export-data:/data", "busybox", "sh", "-c", script]).ok();
    skep_tests::wait_until(std::time::Duration::from_secs(10), "its files", || {
        let ready = node.skep(&["exec", "source", "readlink", "/tmp/link"]);
        (ready.code == 0).then_some(()).ok_or(ready.to_string())
    });
    let running = output(node, &["export", "source"]);
    let listed = names(&running);
    for name in ["bin/", "bin/busybox", "tmp/mine", "tmp/link", "data/", "etc/passwd", "proc/"] {
        assert!(listed.iter().any(|other| other == name), "no {name}: {listed:?}");
    }
    let foreign =
        |name: &&String| name.starts_with("data/t") || name.starts_with("proc/s") || name.starts_with("dev/n");
    assert_eq!(listed.iter().find(foreign), None, "what is mounted there is not its own");
    node.skep(&["kill", "source"]).ok();
    node.skep(&["wait", "source"]).ok();
    node.skep(&["export", "-o", &path, "source"]).ok();
    assert_eq!(names(&fs::read(&file).unwrap()), listed, "stopped as running");
    assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o600);
    node.skep(&["export", "-o", "/nowhere/at/all", "source"]).fails_saying(1, &["failed to export container"]);
    node.skep(&["export", "nobody"]).fails_saying(1, &["No such container: nobody"]);
    let mut terminal = Terminal::start(&node.command(&["export", "source"]), 24, 120).unwrap();
    assert_eq!(terminal.finish().unwrap(), 1);
    assert!(terminal.screen().contains("refusing to save to a terminal"));

    // Import from a file, from stdin and from a URL.
    let id = node.skep(&["import", "-m", "imported", "-c", "CMD cat /tmp/mine", &path, "imported:file"]).ok();
    assert!(id.starts_with("sha256:") && id.len() == 71, "{id}");
    assert_eq!(node.skep(&["run", "--rm", "imported:file"]).ok(), "mine");
    assert_eq!(
        node.skep(&["inspect", "-f", "{{.Comment}} {{len .RootFS.Layers}}", "imported:file"]).ok(),
        "imported 1"
    );
    let mut command = node.command(&["import", "-", "imported:pipe"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    let packed = gzip(&running);
    child.stdin.take().unwrap().write_all(&packed).unwrap();
    assert!(child.wait().unwrap().success());
    let layers = |name: &str| node.skep(&["inspect", "-f", "{{.RootFS.Layers}}", name]).ok();
    assert_eq!(layers("imported:pipe"), layers("imported:file"), "the same files are the same layer");
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/archive.tgz", listener.local_addr().unwrap());
    let server = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        _ = stream.read(&mut [0; 4096]).unwrap();
        let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\nconnection: close\r\n\r\n", packed.len());
        stream.write_all(&[head.as_bytes(), &packed].concat()).unwrap();
    });
    // The node's network namespace cannot reach the test's server, so run skep on the host.
    let mut host = std::process::Command::new(skep::binary().unwrap());
    host.arg("--root").arg(&node.root).arg("--run-root").arg(&node.run_root).args(["import", &url, "imported:url"]);
    let done = host.output().unwrap();
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    server.join().unwrap();
    assert_eq!(layers("imported:url"), layers("imported:file"));
    let events =
        node.skep(&["events", "--since", "10m", "--until", "0s", "-f", "event=import", "-f", "event=export"]).ok();
    assert!(events.contains(&format!("image import {id}")) && events.contains("container export"), "{events}");
    node.skep(&["import", "-c", "RUN make", &path]).fails_saying(1, &["RUN is not a valid change command"]);
    node.skep(&["import", "/etc/hostname"]).fails_saying(1, &["malformed"]);
    node.skep(&["rmi", "-f", "imported:file", "imported:pipe", "imported:url"]).ok();
    node.skep(&["rm", "-v", "source"]).ok();
    node.skep(&["volume", "rm", "export-data"]).ok();
}

#[test]
fn export_fails_if_container_is_removed_meanwhile() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["run", "-d", "--name", "vanishing", "busybox", "sleep", "1000"]).ok();
    let mut command = node.command(&["export", "vanishing"]);
    let mut export = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut archive = export.stdout.take().unwrap();
    // The export blocks partway through while its output is not read.
    archive.read_exact(&mut [0; 512]).unwrap();
    node.skep(&["rm", "-f", "vanishing"]).ok();
    std::io::copy(&mut archive, &mut std::io::sink()).unwrap();
    let done = export.wait_with_output().unwrap();
    let errors = String::from_utf8_lossy(&done.stderr);
    assert!(!done.status.success() && errors.contains("No such container"), "{errors}");
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn commit_creates_image_with_container_files_and_config() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let script = "echo 1 > /one; ln /one /two; mkdir -p /etc/new; mkfifo /etc/new/pipe; rm /bin/cat; ln -s one /link; \
                  mkdir /d; chmod 1777 /d; touch /ready; while :; do sleep 0.1; done";
    let run = ["run", "-d", "--name", "worked", "-e", "A=1", "-w", "/tmp", "--label", "l=v"];
    node.skep(&[&run[..], &["busybox", "sh", "-c", script]].concat()).ok();
    skep_tests::wait_until(std::time::Duration::from_secs(10), "its files", || {
        let ready = node.skep(&["exec", "worked", "ls", "/ready"]);
        (ready.code == 0).then_some(()).ok_or(ready.to_string())
    });
    let changes =
        ["-c", r#"CMD ["sh", "-c", "head /two; stat -c %h /one; stat -c %a /d; ls /bin/cat"]"#, "-c", "ENV B=${A}2"];
    let commit = ["commit", "-a", "me", "-m", "why"];
    let id = node.skep(&[&commit[..], &changes, &["worked", "made:1"]].concat()).ok();
    assert!(id.starts_with("sha256:") && id.len() == 71, "{id}");
    let inspected = "{{.Id}} {{.Author}} {{.Comment}} {{.Config.WorkingDir}} {{.Config.Labels.l}} {{json .Config.Env}}";
    let inspected = node.skep(&["inspect", "-f", inspected, "made:1"]).ok();
    assert!(inspected.starts_with(&format!("{id} me why /tmp v [")), "{inspected}");
    assert!(inspected.contains(r#""A=1""#) && inspected.contains(r#""B=12""#), "{inspected}");
    let outcome = node.skep(&["run", "--rm", "made:1"]);
    assert_eq!(outcome.stdout.trim(), "1\n2\n1777", "{outcome}");
    assert!(outcome.code != 0 && outcome.stderr.contains("/bin/cat"), "what was removed is gone: {outcome}");
    assert_eq!(node.skep(&["run", "--rm", "made:1", "readlink", "/link"]).ok(), "one");

    // The same files give the same layer, whether or not the container runs; and it keeps running.
    let layers = |name: &str| node.skep(&["inspect", "-f", "{{.RootFS.Layers}}", name]).ok();
    node.skep(&["commit", "--no-pause", "worked", "made:2"]).ok();
    assert_eq!(node.skep(&["inspect", "-f", "{{.State.Status}}", "worked"]).ok(), "running");
    node.skep(&["kill", "worked"]).ok();
    node.skep(&["wait", "worked"]).ok();
    node.skep(&["commit", "worked", "made:3"]).ok();
    assert_eq!((layers("made:2"), layers("made:3")), (layers("made:1"), layers("made:1")));
    let events = node.skep(&["events", "--since", "10m", "--until", "0s", "-f", "container=worked"]).ok();
    assert!(events.contains("container commit") && events.contains("imageRef=made:1"), "{events}");
    assert!(events.contains("container pause") && events.contains("container unpause"), "{events}");

    // An unchanged container adds no layer.
    node.skep(&["create", "--name", "untouched", "busybox"]).ok();
    node.skep(&["commit", "untouched", "made:same"]).ok();
    assert_eq!(layers("made:same"), layers("busybox"));
    for (args, outcome) in [
        (&["commit", "nobody"][..], "No such container: nobody"),
        (&["commit", "-c", "RUN x", "untouched"], "RUN is not a valid change command"),
        (&["commit", "--pause=false", "--no-pause", "untouched"], "cannot be used together"),
        (&["commit", "untouched", "Made"], "lowercase"),
    ] {
        node.skep(args).fails_saying(1, &[outcome]);
    }
    node.skep(&["rm", "worked", "untouched"]).ok();
    node.skep(&["rmi", "made:1", "made:2", "made:3", "made:same"]).ok();
}

/// `commit` can be interrupted at any moment.
#[test]
fn container_is_unpaused_when_commit_is_killed() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let script = "head -c 300000000 /dev/urandom > /large; touch /ready; sleep 1000";
    node.skep(&["run", "-d", "--name", "large", "busybox", "sh", "-c", script]).ok();
    let status = || node.skep(&["inspect", "-f", "{{.State.Status}}", "large"]).ok();
    let until = |expected: &str| {
        skep_tests::wait_until(std::time::Duration::from_secs(20), expected, || {
            let status = status();
            (status == expected).then_some(()).ok_or(status)
        });
    };
    skep_tests::wait_until(std::time::Duration::from_secs(30), "its file", || {
        let ready = node.skep(&["exec", "large", "ls", "/ready"]);
        (ready.code == 0).then_some(()).ok_or(ready.to_string())
    });
    let commit = node.spawn(&["commit", "large", "large"]).unwrap();
    until("paused");
    let pid = nix::unistd::Pid::from_raw(i32::try_from(commit.pid()).unwrap());
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).unwrap();
    until("running");
    node.skep(&["rm", "-f", "large"]).ok();
    node.skep(&["image", "inspect", "large"]).fails(1);
}

#[test]
fn image_mount_exposes_image_files_in_container() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["pull", "-q", "nginx"]).ok();
    let mount = "type=image,source=nginx,target=/site";
    let page = ["busybox", "cat", "/site/usr/share/nginx/html/index.html"];
    let text = node.skep(&[&["run", "--rm", "--mount", mount], &page[..]].concat()).ok();
    assert!(text.contains("Welcome to nginx"), "{text}");
    node.skep(&["run", "--rm", "--mount", mount, "busybox", "touch", "/site/x"]).fails_saying(1, &["Read-only"]);
    let part = format!("{mount},image-subpath=usr/share/nginx/html");
    let read = ["busybox", "cat", "/site/index.html"];
    node.skep(&[&["create", "--name", "reader-of-image", "--mount", &part], &read[..]].concat()).ok();
    assert_eq!(node.skep(&["start", "-a", "reader-of-image"]).ok(), text);
    // `cp` sees the mount too, and the image cannot be removed while it is mounted.
    let copy = lab.directory().join("page");
    node.skep(&["cp", "reader-of-image:/site/index.html", &copy.display().to_string()]).ok();
    assert_eq!(fs::read_to_string(&copy).unwrap().trim_end(), text);
    node.skep(&["rmi", "nginx"]).fails_saying(1, &["container"]);
    let inspected = node.skep(&["inspect", "-f", "{{json (index .Mounts 0)}}", "reader-of-image"]).ok();
    let inspected: serde_json::Value = serde_json::from_str(&inspected).unwrap();
    assert_eq!(
        (&inspected["Type"], &inspected["Name"], &inspected["RW"]),
        (&"image".into(), &"nginx".into(), &false.into())
    );
    node.skep(&["rm", "reader-of-image"]).ok();
    // A single-layer image is mounted differently from a multi-layer one.
    let one = "type=image,source=busybox,target=/box";
    assert_eq!(node.skep(&["run", "--rm", "--mount", one, "busybox", "/box/bin/busybox", "echo", "x"]).ok(), "x");
    for (mount, text) in [
        ("type=image,source=nobody/nothing,target=/x", "No such image"),
        ("type=image,source=busybox,target=/x,image-subpath=none", "invalid mount source"),
        ("type=image,source=busybox,target=/x,image-subpath=../x", "relative path"),
    ] {
        node.skep(&["run", "--rm", "--mount", mount, "busybox", "true"]).fails_saying(125, &[text]);
    }
}
