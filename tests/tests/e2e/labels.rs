//! Containers under SELinux. `make test-vm` boots a kernel with it and a policy of its own for this.

use std::fs;
use std::path::Path;

use rustix::fs::{XattrFlags, lsetxattr};
use skep_tests::{Lab, skep};

fn set_type(path: &Path, name: &str) {
    lsetxattr(path, "security.selinux", format!("system_u:object_r:{name}:s0").as_bytes(), XattrFlags::empty())
        .unwrap();
}

/// Under the test policy, labels the binary as the installer does. Returns whether that policy is loaded.
fn label_binary() -> bool {
    let enabled = Path::new("/etc/selinux/test").exists() && Path::new("/sys/fs/selinux/enforce").exists();
    if enabled {
        set_type(&skep::binary().unwrap(), "container_runtime_exec_t");
    }
    enabled
}

/// On other machines nothing is labelled, and what asks for a label changes nothing.
#[test]
fn containers_reach_the_files_that_are_labelled_for_them() {
    let enabled = label_binary();
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    assert_eq!(one.skep(&["info", "-f", "{{.SecurityOptions}}"]).ok().contains("name=selinux"), enabled);

    let data = lab.directory().join("data");
    fs::create_dir(&data).unwrap();
    fs::write(data.join("note"), "hello").unwrap();
    let reads = |mode: &str, flags: &[&str]| {
        let volume = format!("{}:/data{mode}", data.display());
        let command =
            [&["run", "--rm", "-v", &volume], flags, &["busybox", "cat", "/data/note", "/etc/hosts"]].concat();
        one.skep(&command)
    };
    one.skep(&["create", "--name", "asks", "-v", &format!("{}:/data:ro,z", data.display()), "busybox"]).ok();
    assert!(one.skep(&["inspect", "-f", "{{json .HostConfig.Binds}}", "asks"]).ok().contains(":/data:ro,z"));
    assert_eq!(reads("", &[]).code == 0, !enabled);
    reads("", &["--security-opt", "label=disable"]).ok();
    reads("", &["--privileged"]).ok();
    // For every container, and then for the one that asked last.
    reads(":z", &[]).ok();
    reads("", &[]).ok();
    reads(":ro,Z", &[]).ok();
    assert_eq!(reads("", &[]).code == 0, !enabled);
    let system = one.skep(&["run", "--rm", "-v", "/usr:/x:z", "busybox", "true"]);
    assert_eq!(system.stderr.contains("SELinux relabeling of /usr is not allowed"), enabled);

    one.skep(&["run", "-d", "--name", "app", "-v", "kept:/kept", "busybox", "sleep", "1000"]).ok();
    let label = ["exec", "app", "cat", "/proc/self/attr/current"];
    if enabled {
        let label = one.skep(&label).ok();
        assert!(label.starts_with("system_u:system_r:container_t:s0:c"), "{label}");
        let shown = one.skep(&["inspect", "-f", "{{.ProcessLabel}}", "app"]).ok();
        assert_eq!(label.trim_end_matches('\0'), shown.trim());
    }
    one.skep(&["exec", "app", "sh", "-c", "echo x > /kept/x && echo x > /dev/shm/x && echo x > /x"]).ok();
    one.skep(&["run", "--rm", "-v", "kept:/kept", "busybox", "cat", "/kept/x"]).ok();
}

/// Only in the virtual machine `labels`.
mod in_vm {
    use std::process::Command;
    use std::time::Duration;

    use serde_json::json;
    use skep_tests::api::{Api, finish};
    use skep_tests::http::Connection;
    use skep_tests::{program, swarm, wait_until};

    use super::*;
    use crate::oci::Bench;

    const TIMEOUT: Duration = Duration::from_secs(20);
    /// Opens the standard streams by path, as nginx does.
    const REOPEN: &str = "true </dev/stdin; true >/dev/stderr; echo reopened >/dev/stdout";
    /// Uses the file systems that a runtime mounts. With cgroup v1, the pattern matches symbolic links.
    const USE_MOUNTS: &str =
        "touch /dev/shm/x /dev/mqueue/x; ls /sys/firmware /sys/fs/cgroup /sys/fs/cgroup/cpu* >/dev/null";

    fn set_unconfined_module(enabled: bool) {
        fs::write("/sys/fs/selinux/booleans/unconfined_module", u8::from(enabled).to_string()).unwrap();
        fs::write("/sys/fs/selinux/commit_pending_bools", "1").unwrap();
    }

    #[test]
    fn a_container_started_from_a_login_shell_can_reopen_its_streams() {
        assert!(label_binary());
        let lab = Lab::new(1).unwrap();
        let node = lab.node(1);
        let check = format!("set -e; {REOPEN}");
        node.skep(&["run", "-d", "--name", "web", "--health-cmd", &check, "--health-interval", "1s", "nginx"]).ok();
        wait_until(TIMEOUT, "a health check to pass", || {
            let state = node.skep(&["inspect", "-f", "{{.State.Status}} {{.State.Health.Status}}", "web"]).ok();
            assert!(state.starts_with("running"), "{}", node.skep(&["logs", "web"]));
            (state == "running healthy").then_some(()).ok_or(state)
        });
        node.skep(&["restart", "-t", "0", "web"]).ok();
        for flag in ["-i", "-t"] {
            let script = format!("true >/proc/1/fd/1; {REOPEN}");
            assert_eq!(node.skep(&["exec", flag, "web", "sh", "-ec", &script]).ok(), "reopened");
        }
        node.skep(&["rm", "-f", "web"]).ok();
        for flag in ["-i", "-t", "--init", "--userns=auto", "--security-opt=no-new-privileges"] {
            assert_eq!(
                node.skep(&["run", "--rm", "--network=none", flag, "busybox", "sh", "-ec", REOPEN]).ok(),
                "reopened"
            );
        }

        set_unconfined_module(false);
        assert_eq!(node.skep(&["run", "--rm", "busybox", "sh", "-ec", REOPEN]).ok(), "reopened");
        // Through an API whose binary has been replaced, and again by the restart policy.
        let binary = skep::binary().unwrap().with_file_name("skep-replaced");
        fs::hard_link(skep::binary().unwrap(), &binary).unwrap();
        let api = Api::serve(&node.clone().with_binary(binary.clone()), "old").unwrap();
        fs::remove_file(binary).unwrap();
        let script = format!("{REOPEN}; false");
        node.skep(&["create", "--name", "twice", "--init", "--restart=on-failure:1", "busybox", "sh", "-ec", &script])
            .ok();
        let response = Connection::open(&api.socket).unwrap().ask("POST", "/containers/twice/start", "").unwrap();
        assert_eq!(response.status, 204, "{}", response.text());
        wait_until(TIMEOUT, "the output of both runs", || {
            let logs = node.skep(&["logs", "twice"]);
            (logs.stdout == "reopened\nreopened\n").then_some(()).ok_or(logs.to_string())
        });
        set_unconfined_module(true);
    }

    #[test]
    fn a_container_can_use_everything_that_skep_mounts() {
        assert!(label_binary());
        let lab = Lab::new(1).unwrap();
        let node = lab.node(1);
        let run = |flags: &[&str], script: &str| {
            node.skep(&[&["run", "--rm"], flags, &["busybox", "sh", "-ec", script]].concat()).ok()
        };
        node.skep(&["pull", "nginx"]).ok();
        let script = format!(
            "{USE_MOUNTS}; touch /scratch/x; cat /etc/hosts /etc/hostname /etc/resolv.conf /image/etc/nginx/nginx.conf"
        );
        for users in ["--userns=host", "--userns=auto"] {
            run(&[users, "--tmpfs=/scratch", "--mount=type=image,src=nginx,dst=/image"], &script);
        }
        run(&["-d", "--name=donor", "--ipc=shareable"], "sleep 1000");
        node.skep(&["exec", "donor", "sh", "-c", "echo shared >/dev/shm/x"]).ok();
        assert_eq!(run(&["--ipc=container:donor"], "cat /dev/shm/x"), "shared");

        // The agent that this starts has the categories of the login shell too.
        swarm::init(node);
        let secret = lab.directory().join("secret");
        fs::write(&secret, "hunter2").unwrap();
        node.skep(&["secret", "create", "password", secret.to_str().unwrap()]).ok();
        node.skep(&["service", "create", "-d", "--name", "web", "--single", "--secret", "password", "nginx"]).ok();
        swarm::wait_running(node, "web", 1);
        let script = "true >/proc/1/fd/1; cat /run/secrets/password";
        assert_eq!(node.skep(&["exec", &swarm::container_of(node, "web"), "sh", "-ec", script]).ok(), "hunter2");
    }

    #[test]
    fn a_labelled_bundle_can_use_its_mounts_and_its_hook_reads_the_state() {
        assert!(label_binary());
        let bench = Bench::new();
        let files = program::run(Command::new("find").arg(bench.path("rootfs"))).unwrap().ok();
        files.lines().for_each(|path| set_type(Path::new(path), "container_file_t"));
        bench.configure(|config| {
            config["process"]["selinuxLabel"] = json!("system_u:system_r:container_t:s0:c1,c2");
            config["linux"]["mountLabel"] = json!("system_u:object_r:container_file_t:s0:c1,c2");
            config["hooks"]["startContainer"] = json!([{"path": "/bin/sh", "args": ["sh", "-c", "cat >/state"]}]);
        });
        bench.script(&format!("set -e; {USE_MOUNTS}; grep created /state"));
        bench.place("labelled");
        finish(&mut bench.command(&["run", "labelled"])).ok();
    }
}
