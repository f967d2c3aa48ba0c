//! Containers under SELinux. `make test-vm` boots a kernel with it and a policy of its own for this.

use std::fs;
use std::path::Path;

use rustix::fs::{XattrFlags, lsetxattr};
use skep_tests::{Lab, skep, swarm};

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

/// On hosts without SELinux nothing is labelled, and label options have no effect.
#[test]
fn selinux_containers_access_only_files_labelled_for_them() {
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
    // `:z` labels the files for all containers; `:Z` only for the last container that used it.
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
        let inspected = one.skep(&["inspect", "-f", "{{.ProcessLabel}}", "app"]).ok();
        assert_eq!(label.trim_end_matches('\0'), inspected.trim());
    }
    one.skep(&["exec", "app", "sh", "-c", "echo x > /kept/x && echo x > /dev/shm/x && echo x > /x"]).ok();
    one.skep(&["run", "--rm", "-v", "kept:/kept", "busybox", "cat", "/kept/x"]).ok();
}

#[test]
fn service_keeps_selinux_relabel_option_until_mount_is_removed() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    let skep = |line: &str| node.skep(&line.split(' ').collect::<Vec<_>>());
    let labels =
        || node.skep(&["service", "inspect", "-f", "{{json .Spec.TaskTemplate.ContainerSpec.Labels}}", "app"]).ok();
    skep("service create -d --name app --replicas 0 --mount type=bind,src=/srv/a/,dst=/a,relabel=shared busybox").ok();
    skep("service update -d --mount-add type=bind,src=/srv/b,dst=/b,relabel=private app").ok();
    assert_eq!(labels(), r#"{"skep.relabel/srv/a":"z","skep.relabel/srv/b":"Z"}"#);
    for (line, message) in [
        ("service update -d --container-label-add skep.relabel/srv/a=yes app", "use z (shared) or Z"),
        ("service update -d --mount-add src=data,dst=/c,relabel=shared app", "only for type=bind"),
        ("create --mount type=bind,src=/srv/a,dst=/a,ro,relabel=private busybox", "use -v /srv/a:/a:ro,Z"),
    ] {
        let refused = skep(line);
        assert!(refused.code != 0 && refused.stderr.contains(message), "{refused}");
    }
    skep("service update -d --mount-rm /b --mount-add type=bind,src=/srv/a,dst=/a app").ok();
    assert!(!labels().contains("relabel"));
}

/// Only in the virtual machine `labels`.
mod in_vm {
    use std::path::PathBuf;
    use std::process::Command;
    use std::time::Duration;

    use serde_json::json;
    use skep_tests::api::{Api, finish};
    use skep_tests::http::Connection;
    use skep_tests::{Node, program, wait_until};

    use super::*;
    use crate::oci::Bench;

    /// The same limit as `swarm::wait_running`, because these waits include container starts on one emulated CPU.
    const TIMEOUT: Duration = Duration::from_secs(120);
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
    fn selinux_container_started_from_login_shell_can_reopen_stdio() {
        let lab = confined_lab();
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
    fn selinux_container_can_use_all_skep_mounts() {
        let lab = confined_lab();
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

    fn confined_lab() -> Lab {
        assert!(label_binary());
        Lab::new(1).unwrap()
    }

    fn run_script(node: &Node, flags: &[&str], script: &str) -> skep_tests::Finished {
        node.skep(&[&["run", "--rm", "--network=none"], flags, &["busybox", "sh", "-ec", script]].concat())
    }

    /// A directory of this type, with the file `note`.
    fn host_directory(lab: &Lab, name: &str, file_type: &str) -> PathBuf {
        let path = lab.directory().join(name);
        fs::create_dir(&path).unwrap();
        set_type(&path, file_type);
        fs::write(path.join("note"), "hello").unwrap();
        path
    }

    #[test]
    fn selinux_denied_bind_is_explained_by_run_compose_and_api() {
        let lab = confined_lab();
        let node = lab.node(1);
        let data = host_directory(&lab, "data", "var_t");
        let (bind, message) =
            (format!("{}:/data", data.display()), format!("SELinux denies access to {}", data.display()));
        let denied = run_script(node, &["-v", &bind], "cat /data/note");
        assert!(denied.code == 1 && denied.stderr.contains(&message) && denied.stderr.contains("TARGET:z"), "{denied}");

        let file = lab.directory().join("compose.yaml");
        let service = json!({"image": "busybox", "network_mode": "none", "volumes": [bind]});
        fs::write(&file, json!({"name": "app", "services": {"a": service}}).to_string()).unwrap();
        let up = node.skep(&["compose", "-f", file.to_str().unwrap(), "up", "-d"]);
        assert!(up.code == 0 && up.stderr.contains(&message), "{up}");

        let api = Api::serve(node, "api").unwrap();
        for option in ["", ":z"] {
            let body = json!({"Image": "busybox", "HostConfig": {"Binds": [format!("{bind}{option}")]}}).to_string();
            let response = Connection::open(&api.socket).unwrap().ask("POST", "/containers/create", &body).unwrap();
            assert_eq!((response.status, response.text().contains(&message)), (201, option.is_empty()));
        }
        let relabelled = run_script(node, &["-v", &format!("{bind}:z")], "cat /data/note");
        assert_eq!((relabelled.code, relabelled.stderr.as_str()), (0, ""));
    }

    #[test]
    fn stack_relabels_bind_mounts_and_task_reports_selinux_denial() {
        let lab = confined_lab();
        let node = lab.node(1);
        swarm::init(node);
        let service = |name: &str, option: &str, replicas: u32| {
            let bind = format!("{}:/data{option}", host_directory(&lab, name, "var_t").display());
            json!({
                "image": "busybox", "network_mode": "none", "volumes": [bind, "/usr:/system:ro,z"],
                "command": ["sh", "-ec", "cat /data/note; sleep 1000"],
                "deploy": {"replicas": replicas, "restart_policy": {"condition": "none"}},
            })
        };
        let services =
            json!({"shared": service("a", ":z", 1), "private": service("b", ":Z", 2), "denied": service("c", "", 1)});
        let file = lab.directory().join("stack.yaml");
        fs::write(&file, json!({"services": services}).to_string()).unwrap();
        node.skep(&["stack", "deploy", "-d", "-c", file.to_str().unwrap(), "app"]).ok();
        let error = wait_until(TIMEOUT, "the task to fail", || {
            let error = node.skep(&["service", "ps", "--no-trunc", "--format", "{{.Error}}", "app_denied"]).ok();
            error.contains("exit").then(|| error.clone()).ok_or(error)
        });
        assert!(error.contains("SELinux denies access") && error.contains("relabel=shared"), "{error}");
        swarm::wait_running(node, "app_shared", 1);
        swarm::wait_running(node, "app_private", 2);
        let containers = node.skep(&["ps", "-q"]).ok();
        assert_eq!(containers.lines().count(), 3);
        for id in containers.lines() {
            node.skep(&["exec", id, "sh", "-ec", "echo x >>/data/note"]).ok();
        }
        let private = format!("{}/b:/data", lab.directory().display());
        assert_eq!(run_script(node, &["-v", &private], "cat /data/note").code, 1);
    }

    #[test]
    fn selinux_labels_volumes_on_mount_unless_host_service_owns_files() {
        let lab = confined_lab();
        let node = lab.node(1);
        node.skep(&["volume", "create", "-o", "type=tmpfs", "-o", "device=tmpfs", "memory"]).ok();
        for (name, file_type) in [("bound", "var_t"), ("database", "mysqld_db_t")] {
            let device = format!("device={}", host_directory(&lab, name, file_type).display());
            node.skep(&["volume", "create", "-o", "type=none", "-o", "o=bind", "-o", &device, name]).ok();
        }
        node.skep(&["volume", "create", "older"]).ok();
        fs::rename(host_directory(&lab, "older", "var_t"), node.root.join("volumes/older/_data")).unwrap();
        let flags = ["-v", "memory:/a", "-v", "bound:/b", "-v", "older:/c"];
        run_script(node, &flags, "for d in a b c; do echo x >>/$d/note; mkdir /$d/new; done").ok();
        let denied = run_script(node, &["-v", "database:/d"], "cat /d/note");
        assert!(
            denied.code == 1
                && denied.stderr.contains("volume database, which is labelled system_u:object_r:mysqld_db_t"),
            "{denied}"
        );
    }

    #[test]
    fn shared_namespace_inherits_selinux_label_of_owner() {
        let lab = confined_lab();
        let node = lab.node(1);
        let label = |flags: &[&str]| run_script(node, flags, "cat /proc/self/attr/current").ok();
        run_script(node, &["-d", "--name=app", "--ipc=shareable"], "sleep 1000").ok();
        run_script(node, &["--pid=container:app"], "grep sleep /proc/1/cmdline; kill -CONT 1").ok();
        assert_eq!(label(&["--ipc=container:app"]), node.skep(&["exec", "app", "cat", "/proc/self/attr/current"]).ok());
        run_script(node, &["-d", "--name=unconfined", "--security-opt=label=disable"], "sleep 1000").ok();
        for flag in ["--pid=host", "--ipc=host", "--pid=container:unconfined"] {
            assert!(!label(&[flag]).contains(":container_t:"), "{flag}");
        }
        assert!(label(&["--pid=host", "--security-opt=label=level:s0:c1,c2"]).contains(":container_t:s0:c1,c2"));
    }

    #[test]
    fn selinux_container_can_use_mounted_api_socket() {
        let lab = confined_lab();
        let node = lab.node(1);
        let script = "echo 'user root; pid /pid; error_log stderr; events {} http { access_log off; \
                      server { listen 80; location / { proxy_pass http://unix:/api.sock; } } }' >/proxy.conf; nginx -c /proxy.conf; \
                      grep -q :container_t: /proc/self/attr/current; wget -qO- http://127.0.0.1/_ping";
        for option in ["ro", "z"] {
            let bind = format!("{}/docker.sock:/api.sock:{option}", node.run_root.display());
            let ping = node.skep(&["run", "--rm", "--network=none", "-v", &bind, "nginx", "sh", "-ec", script]);
            assert!(ping.stdout == "OK" && !ping.stderr.contains("SELinux"), "{ping}");
        }
    }

    #[test]
    fn selinux_setting_applies_to_existing_containers_and_running_api() {
        const SETTINGS: &str = "/etc/docker/daemon.json";
        let lab = confined_lab();
        let node = lab.node(1);
        let api = Api::serve(node, "api").unwrap();
        node.skep(&["run", "-d", "--network=none", "--name=app", "busybox", "sleep", "1000"]).ok();
        fs::create_dir_all("/etc/docker").unwrap();
        let mut was_confined = true;
        for (value, confined, warning) in [("false", false, "is false in"), ("\"false\"", true, "without quotes")] {
            fs::write(SETTINGS, format!("{{\"selinux-enabled\": {value}}}")).unwrap();
            let info = node.skep(&["info", "-f", "{{.SecurityOptions}} {{.Warnings}}"]).stdout;
            let label = node.skep(&["inspect", "-f", "{{.ProcessLabel}}", "app"]);
            let response = Connection::open(&api.socket).unwrap().ask("POST", "/containers/app/restart?t=0", "");
            fs::remove_file(SETTINGS).unwrap();
            assert_eq!(response.unwrap().status, 204);
            assert!(info.contains("name=selinux") == confined && info.contains(warning), "{info}");
            assert_eq!(label.ok().contains(":container_t:"), was_confined);
            let script = "echo x >>/file; cat /etc/hosts /proc/self/attr/current";
            assert_eq!(node.skep(&["exec", "app", "sh", "-ec", script]).ok().contains(":container_t:"), confined);
            was_confined = confined;
        }
    }

    #[test]
    fn selinux_oci_bundle_can_use_mounts_and_its_hook_reads_state() {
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
        bench.set_cgroup_path("labelled");
        finish(&mut bench.command(&["run", "labelled"])).ok();
    }
}
