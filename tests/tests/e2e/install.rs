//! `system install`, `system uninstall` and install.sh, on hosts without systemd or with its tools stubbed. `servers` and
//! `packages` have the real one.

use std::fs;
use std::os::unix::net::UnixListener;
use std::process::Command;
use std::time::Duration;

use skep_tests::api::Api;
use skep_tests::host::{Host, INSTALLED};
use skep_tests::http::Connection;
use skep_tests::lab::words;
use skep_tests::program::{self, run, tool};
use skep_tests::releases::{marked_binary, write_release};
use skep_tests::{Lab, leaks, skep, swarm, sweep, wait_until};

const INSTALL_SH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../cli/packaging/install.sh");

#[test]
fn install_destdir_stages_complete_tree_and_removes_obsolete_files() {
    let directory = tempfile::tempdir().unwrap();
    let local = directory.path().join("stage/usr/local");
    let stage = |flags: &[&str]| {
        let mut command = Command::new(skep::binary().unwrap());
        command.args(["system", "install", "--destdir", "stage"]).args(flags).current_dir(directory.path());
        run(&mut command).unwrap().ok()
    };
    stage(&["--docker"]);
    let manifest = local.join("share/skep/installed-files");
    let listed = fs::read_to_string(&manifest).unwrap();
    fs::write(&manifest, format!("{listed}/usr/local/bin/obsolete\n")).unwrap();
    fs::write(local.join("bin/obsolete"), "").unwrap();
    stage(&[]);
    assert_eq!(fs::read_to_string(&manifest).unwrap(), listed);
    assert!(!local.join("bin/obsolete").exists() && !directory.path().join("stage/etc").exists());
    for file in [
        "bin/docker",
        "share/man/man1/skep-run.1",
        "share/bash-completion/completions/skep",
        "lib/sysctl.d/90-skep.conf",
    ] {
        assert!(local.join(file).exists(), "{file}");
    }
    let mut verify = Command::new("systemd-analyze");
    verify.args(["verify", "--man=no", "--recursive-errors=no"]);
    for unit in fs::read_dir(local.join("lib/systemd/system")).unwrap().map(|entry| entry.unwrap().path()) {
        let text = fs::read_to_string(&unit).unwrap();
        fs::write(&unit, text.replace("/usr/local/bin", local.join("bin").to_str().unwrap())).unwrap();
        verify.arg(unit);
    }
    let verified = run(&mut verify).unwrap();
    assert!(verified.code == 0 && verified.stderr.is_empty(), "{verified}");
}

#[test]
fn install_prepares_host_once_and_keeps_operator_settings() {
    let lab = Lab::without_images(1).unwrap();
    let host = Host::new(&lab, 1).unwrap();
    stub_tools(&host, &["firewall-cmd", "semanage", "restorecon"], "");
    host.sh("mount -t tmpfs fs /sys/fs && mkdir /sys/fs/selinux && touch /sys/fs/selinux/enforce").ok();
    let calls = |args: &str| {
        let done = host.sh(&format!(
            "rm -f /run/calls; PATH=/run/stubs:$PATH '{}' system {args}",
            skep::binary().unwrap().display()
        ));
        assert_eq!(done.code, 0, "{done}");
        (fs::read_to_string(host.path("/run/calls")).unwrap(), done.stderr)
    };

    let (first, _) = calls("install");
    for call in [
        "systemctl start skep-agent.service",
        "modprobe --use-blacklist ip_vs",
        "semanage fcontext --add --type container_runtime_exec_t /usr/local/bin/skep",
    ] {
        assert!(first.contains(call), "{call} is not in:\n{first}");
    }
    assert!(!first.contains("firewall-cmd"), "{first}");

    let settings = configure_roots(&host);
    let (second, _) = calls("install");
    assert!(["enable ", "start", "firewall-cmd", "semanage"].iter().all(|word| !second.contains(word)), "{second}");

    fs::write(
        host.path("/etc/systemd/system/skep-agent.service"),
        include_str!("../../fixtures/skep-agent-0.1.0.service"),
    )
    .unwrap();
    fs::write(host.path("/etc/systemd/system/skep.service"), "# edited").unwrap();
    let (_, warnings) = calls("install");
    assert!(!host.path("/etc/systemd/system/skep-agent.service").exists(), "the old unit would override the new one");
    assert!(warnings.contains("/etc/systemd/system/skep.service overrides"), "{warnings}");

    let (removal, _) = calls("uninstall --force");
    assert!(removal.contains("semanage fcontext --delete /usr/local/bin/skep"), "{removal}");
    assert_eq!(fs::read_to_string(host.path("/etc/skep/skep.env")).unwrap(), settings);
}

/// Makes the node's directories those of the host's installation, and returns the content of skep.env.
fn configure_roots(host: &Host) -> String {
    let (root, run_root) = (host.node.root.display(), host.node.run_root.display());
    let settings = format!("SKEP_ROOT={root}\r\nSKEP_RUN_ROOT={run_root}\r\n");
    fs::write(host.path("/etc/skep/skep.env"), &settings).unwrap();
    settings
}

#[test]
fn system_install_fails_while_agent_uses_another_data_root() {
    let lab = Lab::without_images(1).unwrap();
    let host = Host::new(&lab, 1).unwrap();
    swarm::init(&host.node);
    stub_tools(&host, &[], "");
    // Version 0.2.0 makes no link, and its agent runs this command during `swarm upgrade`.
    host.sh(&format!(
        "rm -f $SKEP_RUN_ROOT/data-root; PATH=/run/stubs:$PATH '{}' --root /run/other system install --no-start",
        skep::binary().unwrap().display()
    ))
    .fails_saying(1, &["no service was started", &format!("belongs to the data root {}", host.node.root.display())]);
}

/// Makes the host look as if systemd ran. The programs in /run/stubs log their calls to /run/calls, and then run `script`.
fn stub_tools(host: &Host, names: &[&str], script: &str) {
    fs::create_dir_all(host.path("/run/systemd/system")).unwrap();
    for name in ["systemctl", "modprobe", "systemd-sysctl"].iter().chain(names) {
        let script = format!("echo {name} \"$@\" >>/run/calls\ncase $* in *is-active*) exit 3;; esac\n{script}");
        program::script(&host.path(&format!("/run/stubs/{name}")), &script).unwrap();
    }
}

#[test]
fn install_warns_of_failed_optional_steps_and_replaces_dead_docker_socket() {
    let lab = Lab::without_images(1).unwrap();
    let host = Host::new(&lab, 1).unwrap();
    let responses = r#"case $* in
        "start skep-api.socket" | --use-blacklist*) exit 1;;
        --prefix*) echo 0 >/proc/sys/net/bridge/bridge-nf-call-iptables;;
        esac"#;
    stub_tools(&host, &[], responses);
    host.sh("set -e; mkdir -p /usr/local/share /etc/skep; touch /usr/local/share/man
        mount -t tmpfs net /proc/sys/net; mkdir /proc/sys/net/bridge; echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables")
        .ok();
    // Every user can take this lock.
    let settings = fs::File::open(host.path("/etc/skep")).unwrap();
    settings.lock().unwrap();
    let docker = UnixListener::bind(host.path("/run/docker.sock")).unwrap();
    let binary = skep::binary().unwrap();
    let system = |args: &str| host.sh(&format!("PATH=/run/stubs:$PATH '{}' system {args} 2>&1", binary.display())).ok();

    let output = system("install --docker --no-firewall");
    for remedy in
        ["directory writable", "`skep info`", "start skep-api.socket", "90-skep-bridge.conf", "stop the daemon"]
    {
        assert!(output.contains(remedy), "{remedy} is not in:\n{output}");
    }
    drop(docker);
    assert!(!system("install").contains("90-skep-bridge.conf"));
    assert_eq!(host.sh("readlink /run/docker.sock").ok(), "/run/skep/docker.sock");
    configure_roots(&host);
    system("uninstall --force");
    host.sh("grep '\"no_firewall\": *true' /etc/skep/installed.json").ok();
}

/// Puts a new file at the installed binary's path, as a package manager does.
fn replace_binary(host: &Host) {
    host.sh(&format!(
        "install -D '{}' {INSTALLED}.new && mv {INSTALLED}.new {INSTALLED}",
        skep::binary().unwrap().display()
    ))
    .ok();
}

#[test]
fn bind_mounts_work_when_skep_runs_from_a_deleted_binary() {
    let lab = Lab::new(1).unwrap();
    let host = Host::new(&lab, 1).unwrap();
    replace_binary(&host);
    let output = host.sh(&format!(
        "set -e; mount -t tmpfs disk /mnt; mkdir /mnt/data; echo kept >/mnt/data/file
         exec 3<{INSTALLED}; rm {INSTALLED}; umask 077
         /proc/self/fd/3 run --rm --init -u 1000 -v /mnt/data:/data -v /proc:/host busybox cat /data/file /host/sys/kernel/ostype"
    ));
    assert_eq!(output.ok(), "kept\nLinux");
}

#[test]
fn installer_and_new_agent_restart_outdated_api_servers() {
    let lab = Lab::new(1).unwrap();
    let host = Host::new(&lab, 1).unwrap();
    replace_binary(&host);
    let systemctl = r#"read -r pid </run/api.pid
        case $* in *MainPID\ skep-api.service) echo $pid;; "try-restart skep-api.service") kill $pid;; esac"#;
    let mut node = host.installed();
    let mount = "/var/run/docker.sock:/api.sock";
    node.skep(&["run", "-d", "--name", "client", "-v", mount, "busybox", "sleep", "1000"]).ok();
    let socket = format!("/proc/{}/root/api.sock", node.skep(&["inspect", "-f", "{{.State.Pid}}", "client"]).ok());
    let ping = |connection: &mut Connection| connection.ask("GET", "/_ping", "").is_ok();
    let connect = |socket: &std::path::Path| {
        let mut connection = Connection::open(socket).unwrap();
        assert!(ping(&mut connection));
        connection
    };
    let manual = Api::serve(&node, "manual").unwrap();
    stub_tools(&host, &["firewall-cmd"], systemctl);
    node.environment.push(("PATH".into(), "/run/stubs".into()));

    for by_agent in [false, true] {
        let unit = Api::serve(&node, "unit").unwrap();
        fs::write(host.path("/run/api.pid"), format!("{}\n", unit.pid())).unwrap();
        let mut client = connect(socket.as_ref());
        replace_binary(&host);
        if by_agent {
            // The steps of `swarm upgrade`.
            node.skep(&["system", "install", "--no-start"]).ok();
            assert!(ping(&mut client));
            node.start_agent().unwrap();
        } else {
            let done = node.skep(&["system", "install"]);
            assert!(done.stderr.contains(&format!("restart `skep api` (pid {})", manual.pid())), "{done}");
        }
        wait_until(Duration::from_secs(20), "the old servers to exit", || {
            let running = [ping(&mut client), words(unit.pid().cast_signed(), "cmdline").iter().any(|it| it == "api")];
            (running == [false; 2]).then_some(()).ok_or(format!("{running:?}"))
        });
        connect(socket.as_ref());
        connect(&manual.socket);
    }
}

#[test]
fn uninstall_keeps_the_data_and_purge_leaves_nothing() {
    let lab = Lab::new(1).unwrap();
    let host = Host::new(&lab, 1).unwrap();
    let node = host.installed();
    let footprint = || {
        host.sh("ip -br link; nft list ruleset; find /etc /usr/local /run -not -type d | sort; cat /proc/sys/net/ipv4/ip_forward").ok()
    };
    let before = footprint();
    host.node.skep(&["system", "install", "--docker"]).ok();
    assert!(host.sh("docker --version").ok().starts_with("skep version"));
    node.skep(&["network", "create", "local"]).ok();
    let write = "echo precious >/data/file; exec sleep 1000";
    node.skep(&[
        "run",
        "-d",
        "--init",
        "--restart",
        "always",
        "--network",
        "local",
        "-p",
        "81:80",
        "-v",
        "data:/data",
        "busybox",
        "sh",
        "-c",
        write,
    ])
    .ok();
    swarm::init(&node);
    node.skep(&["service", "create", "-d", "--name", "web", "-p", "8080:80", "nginx"]).ok();
    swarm::wait_running(&node, "web", 1);

    node.skep(&["system", "uninstall", "--purge", "--force"]).fails_saying(1, &["installation uses /var/lib/skep"]);
    configure_roots(&host);
    let refused = node.skep(&["system", "uninstall", "--purge"]);
    assert!(refused.stdout.contains("DELETES") && refused.stdout.contains("volume data"), "{refused}");
    refused.fails_saying(1, &["nothing was changed"]);
    assert_eq!(swarm::containers(&node).len(), 2);
    node.skep(&["system", "uninstall", "--force"]).ok();
    wait_until(Duration::from_secs(20), "no leftovers", || {
        let left = node.leftovers();
        left.is_empty().then_some(()).ok_or(format!("{left:?}"))
    });
    assert!(leaks::links(&node).is_empty());

    host.node.skep(&["system", "install"]).ok();
    assert_eq!(node.skep(&["ps", "-q", "--filter", "volume=data"]).ok().lines().count(), 1);
    assert_eq!(node.skep(&["run", "--rm", "-v", "data:/data", "busybox", "cat", "/data/file"]).ok(), "precious");
    fs::write(node.root.join("notes.txt"), "not skep's").unwrap();
    assert!(node.skep(&["system", "uninstall", "--purge", "--force"]).stderr.contains("notes.txt is not skep's"));
    assert_eq!(footprint(), before);
    assert_eq!(host.sh("find $SKEP_ROOT $SKEP_RUN_ROOT -mindepth 1 -printf '%P\\n'").ok(), "notes.txt");
    let cgroup = node.cgroup_parent.trim_start_matches('/');
    assert!(sweep::hierarchies().iter().all(|hierarchy| !hierarchy.join(cgroup).exists()));
}

#[test]
fn install_script_installs_only_verified_releases() {
    let lab = Lab::without_images(1).unwrap();
    let host = Host::new(&lab, 1).unwrap();
    let release = lab.directory().join("release");
    let install = |from: &str| host.sh(&format!("sh '{INSTALL_SH}' --from '{from}'"));
    let installed = || host.sh("tail -c 3 /usr/local/bin/skep").ok();
    let directory = release.to_str().unwrap();

    let other = write_release(&release, "aarch64", b"other").unwrap();
    install(directory).fails_saying(1, &["no tarball for x86_64"]);
    fs::remove_file(other).unwrap();
    write_release(&release, "x86_64", &marked_binary("old").unwrap()).unwrap();
    tool(&["sed", "-i", "s/$/\\r/", &format!("{directory}/SHA256SUMS")]).unwrap();
    install(directory).ok();
    assert!(installed() == "old" && host.path("/usr/local/share/doc/skep/THIRD-PARTY-NOTICES").exists());

    install("http://127.0.0.1:8000").fails_saying(1, &["is not encrypted", "--key"]);
    let (url, authority) = ("https://127.0.0.1:8443", skep_tests::test_ca::TestCa::create(lab.directory()).unwrap());
    let (root, certificate) = (authority.root.display(), authority.issue("release", "IP:127.0.0.1").unwrap());
    let install = |from: &str| host.sh(&format!("CURL_CA_BUNDLE='{root}' sh '{INSTALL_SH}' --from '{from}'"));
    install(url).fails_saying(1, &["cannot download"]);
    let serve = format!("openssl s_server -quiet -WWW -accept 127.0.0.1:8443 -cert '{}'", certificate.display());
    host.sh(&format!(
        "cd '{directory}'; {serve} </dev/null >/dev/null 2>&1 & until curl -ks {url}/SHA256SUMS; do sleep 0.1; done"
    ))
    .ok();
    let tarball = write_release(&release, "x86_64", b"\x7fELF but not for this machine").unwrap();
    install(url).fails_saying(1, &["does not run on this machine"]);
    fs::write(tarball, "damaged").unwrap();
    install(url).fails_saying(1, &["wrong checksum"]);
    write_release(&release, "x86_64", &marked_binary("new").unwrap()).unwrap();
    host.sh("mount -o remount,size=$(($(df --output=used /usr/local | tail -n 1) + 1000))k /usr/local").ok();
    install(url).fails_saying(1, &["cannot download", "KiB free"]);
    install(directory).fails_saying(1, &["No space left"]);
    assert_eq!(installed(), "old");
    host.sh("mount -o remount,size=2g /usr/local").ok();
    install(url).ok();
    assert_eq!(installed(), "new");
}
