//! Files into and out of containers.

use std::fs;
use std::process::{Command, Stdio};

use skep_tests::swarm::{self, wait_running};
use skep_tests::{Lab, program};

#[test]
fn cp_copies_files_into_and_out_of_containers() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let host_dir = lab.directory().join("copies");
    fs::create_dir_all(host_dir.join("tree/deep")).unwrap();
    fs::write(host_dir.join("tree/deep/file"), "content").unwrap();
    let path = |name: &str| host_dir.join(name).display().to_string();
    node.skep(&["run", "-d", "--name", "copied", "-v", "copied:/data", "busybox", "sleep", "1000"]).ok();

    let copied = node.skep(&["cp", &path("tree"), "copied:/tmp/new"]);
    assert!(copied.stderr.starts_with("Successfully copied") && copied.code == 0, "{copied}");
    assert_eq!(node.skep(&["exec", "copied", "cat", "/tmp/new/deep/file"]).ok(), "content");
    node.skep(&["cp", "-q", &path("tree/."), "copied:/data"]).ok();
    assert_eq!(node.skep(&["exec", "copied", "cat", "/data/deep/file"]).ok(), "content");
    // A container's symlink resolves inside the container, never on the host.
    let script = "ln -s /etc/hostname /tmp/link; ln -s / /tmp/root; echo inside > /tmp/inside; hostname";
    let name = node.skep(&["exec", "copied", "sh", "-c", script]).ok();
    node.skep(&["cp", "-L", "copied:/tmp/link", &path("name")]).ok();
    assert_eq!(fs::read_to_string(host_dir.join("name")).unwrap().trim(), name);
    node.skep(&["cp", "copied:/tmp/root/tmp/inside", &path("")]).ok();
    assert_eq!(fs::read_to_string(host_dir.join("inside")).unwrap(), "inside\n");

    // `cp` also works on a stopped container, including its volumes.
    let id = node.skep(&["inspect", "--format", "{{.Id}}", "copied"]).ok();
    node.skep(&["kill", "copied"]).ok();
    node.skep(&["wait", "copied"]).ok();
    node.skep(&["cp", "copied:/data", &path("volume")]).ok();
    assert_eq!(fs::read_to_string(host_dir.join("volume/deep/file")).unwrap(), "content");
    node.skep(&["cp", &path("name"), "copied:/data/late"]).ok();
    node.skep(&["diff", "copied"]).ok();
    assert!(!node.run_root.join("containers").join(id).exists(), "the next command has nothing to put right");
    node.skep(&["start", "copied"]).ok();
    assert_eq!(node.skep(&["exec", "copied", "cat", "/data/late"]).ok(), name);

    // Copy as a tar archive to stdout.
    let mut archive = node.command(&["cp", "copied:/data/deep", "-"]).output().unwrap().stdout;
    // Pad the archive as `tar` does, with more than a pipe holds.
    archive.resize(archive.len() + (1 << 20), 0);
    node.skep(&["exec", "copied", "mkdir", "/unpacked"]).ok();
    let mut command = node.command(&["cp", "-", "copied:/unpacked"]);
    let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
    std::io::Write::write_all(&mut child.stdin.take().unwrap(), &archive).unwrap();
    assert!(child.wait().unwrap().success());
    assert_eq!(node.skep(&["exec", "copied", "cat", "/unpacked/deep/file"]).ok(), "content");
    let compressed = path("tree.tar.gz");
    program::run(Command::new("tar").args(["-czf", &compressed, "-C", &path(""), "tree"])).unwrap().ok();
    assert!(command.stdin(fs::File::open(&compressed).unwrap()).status().unwrap().success());
    assert_eq!(node.skep(&["exec", "copied", "cat", "/unpacked/tree/deep/file"]).ok(), "content");
    // An archive with a wrong checksum replaces nothing.
    node.skep(&["exec", "copied", "sh", "-c", "echo edited > /unpacked/tree/deep/file"]).ok();
    let mut damaged = fs::read(&compressed).unwrap();
    let checksum_offset = damaged.len() - 8;
    damaged[checksum_offset] ^= 1;
    fs::write(&compressed, damaged).unwrap();
    assert!(!command.stdin(fs::File::open(&compressed).unwrap()).status().unwrap().success());
    assert_eq!(node.skep(&["exec", "copied", "cat", "/unpacked/tree/deep/file"]).ok(), "edited");

    // Copy the entire root of a running container, except for the kernel's files.
    let root_copy = node.skep(&["cp", "copied:/", &path("whole")]);
    assert!(root_copy.code == 0 && root_copy.stderr.contains("device files were skipped"), "{root_copy}");
    assert!(host_dir.join("whole/data/deep/file").exists() && !host_dir.join("whole/dev/null").exists());
    assert_eq!(fs::read_dir(host_dir.join("whole/proc")).unwrap().count(), 0);

    for (from, to, expected) in [
        (path("tree/deep/file").as_str(), "copied:/etc/hostname", "device or resource busy"),
        ("copied:/none", ".", "Could not find the file /none in container copied"),
        (path("none").as_str(), "copied:/tmp/inside", "none: No such file"),
        ("nobody:/x", ".", "No such container: nobody"),
        (path("tree").as_str(), "copied:/tmp/inside", "cannot copy a directory onto a file"),
        ("copied:/a", "copied:/b", "copying between containers is not supported"),
        ("/a", "/b", "must specify at least one container source"),
        ("copied:/data", path("name").as_str(), "cannot copy a directory onto a file"),
    ] {
        node.skep(&["cp", from, to]).fails_saying(1, &[expected]);
    }
    assert_eq!(node.skep(&["exec", "copied", "cat", "/etc/hostname"]).ok(), name, "it is mounted as before");
    node.skep(&["rm", "-f", "-v", "copied"]).ok();
    node.skep(&["volume", "rm", "copied"]).ok();
}

#[test]
fn service_cp_copies_files_to_and_from_tasks_on_other_nodes() {
    let lab = Lab::new(2).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    let create = ["service", "create", "-d", "--name", "box", "--constraint", "node.hostname==node2"];
    one.skep(&[&create[..], &["busybox", "sleep", "1000"]].concat()).ok();
    wait_running(one, "box", 1);
    let host_dir = lab.directory().join("copies");
    fs::create_dir_all(&host_dir).unwrap();
    let bytes: Vec<u8> = (0..5_u32 << 20).map(|number| (number % 251) as u8).collect();
    fs::write(host_dir.join("large"), &bytes).unwrap();
    let path = |name: &str| host_dir.join(name).display().to_string();
    let copied = one.skep(&["service", "cp", &path("large"), "box.1:/tmp/"]);
    assert!(copied.stderr.contains("Successfully copied 5.24MB to box.1:/tmp/"), "{copied}");
    one.skep(&["service", "cp", "box:/tmp/large", &path("back")]).ok();
    assert!(fs::read(host_dir.join("back")).unwrap() == bytes);
    for (from, to, expected) in [
        ("box:/none", path("none").as_str(), "Could not find the file /none"),
        (path("large").as_str(), "box:/none/x", "Could not find the file /none/x"),
        (path("none").as_str(), "box:/tmp", "No such file"),
        ("box:/tmp", path("large").as_str(), "cannot copy a directory onto a file"),
    ] {
        one.skep(&["service", "cp", from, to]).fails_saying(1, &[expected]);
    }
}

#[test]
fn cp_into_submount_of_read_only_mount_is_rejected() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let host_dir = lab.directory().join("lent");
    let submount = host_dir.join("deep/below");
    fs::create_dir_all(&submount).unwrap();
    let (closed, open) = (format!("{}:/lent:ro", host_dir.display()), format!("{}:/open", host_dir.display()));
    node.skep(&["create", "--name", "reads", "-v", &closed, "-v", &open, "-v", "cover:/open/deep:ro", "busybox"]).ok();
    let copy_to = |destination: &str| {
        let mut wrapper = Command::new("/usr/bin/unshare");
        wrapper.args(["--mount", "/bin/sh", "-c", "/bin/mount -t tmpfs below \"$0\" && exec \"$@\""]).arg(&submount);
        program::run(&mut node.command_by(wrapper, &["cp", "/etc/passwd", destination])).unwrap()
    };
    copy_to("reads:/lent/deep/below/").fails_saying(1, &["ead-only"]);
    copy_to("reads:/open/").ok();
}

#[test]
fn cp_to_path_that_a_mount_will_hide_in_a_stopped_container_is_rejected() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let host_dir = lab.directory().join("copies-to-tmpfs");
    fs::create_dir_all(host_dir.join("tree/scratch/deep/volume")).unwrap();
    fs::write(host_dir.join("tree/scratch/deep/volume/file"), "content").unwrap();
    let (tree, file) = (format!("{}/tree/.", host_dir.display()), format!("{}/file", host_dir.display()));
    fs::write(&file, "content").unwrap();
    let mounts = ["--tmpfs", "/scratch", "--tmpfs", "/tmp", "-v", "/scratch/deep/volume", "-v", "in-memory:/memory"];
    node.skep(&["volume", "create", "-o", "type=tmpfs", "-o", "device=tmpfs", "in-memory"]).ok();
    node.skep(&[&["run", "-d", "--name", "with-tmpfs"], &mounts[..], &["busybox", "sleep", "1000"]].concat()).ok();
    node.skep(&["exec", "with-tmpfs", "ln", "-s", "/tmp", "/link"]).ok();
    node.skep(&["cp", &file, "with-tmpfs:/tmp"]).ok();
    let hosts = node.skep(&["exec", "with-tmpfs", "cat", "/etc/hosts"]).ok();
    node.skep(&["kill", "with-tmpfs"]).ok();
    node.skep(&["wait", "with-tmpfs"]).ok();

    for path in ["/tmp", "/link/file", "/scratch/deep", "/memory", "/etc/hosts", "/dev/file"] {
        node.skep(&["cp", &file, &format!("with-tmpfs:{path}")]).fails_saying(1, &["hides this path"]);
    }
    node.skep(&["cp", "with-tmpfs:/etc/hosts", &file]).ok();
    assert_eq!(fs::read_to_string(&file).unwrap().trim(), hosts);
    // A volume below the tmpfs keeps its files.
    node.skep(&["cp", &tree, "with-tmpfs:/"]).ok();
    node.skep(&["start", "with-tmpfs"]).ok();
    assert_eq!(node.skep(&["exec", "with-tmpfs", "cat", "/scratch/deep/volume/file"]).ok(), "content");
    node.skep(&["rm", "-f", "-v", "with-tmpfs"]).ok();
    node.skep(&["volume", "rm", "in-memory"]).ok();
}
