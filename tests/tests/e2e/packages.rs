//! What `make dist` has written to target/packages, with the tools of Debian and RHEL.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use skep_tests::{Finished, program};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Runs a script in `directory`; `$V` is the version.
fn sh_in(directory: &std::path::Path, script: &str) -> Finished {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(directory).env("V", VERSION).stdin(std::process::Stdio::null());
    program::start(&mut command).unwrap().finish(Duration::from_secs(300)).unwrap()
}

#[test]
fn deb_purge_deletes_the_settings_and_no_data() {
    let directory = tempfile::tempdir().unwrap();
    let sh = |script: &str| sh_in(directory.path(), script);
    // With relative paths, the script works in the temporary directory.
    let script = include_str!("../../../cli/packaging/deb/skep.postrm")
        .replace("/var/", "var/")
        .replace("/etc/", "etc/")
        .replace("/usr/", "usr/");
    std::fs::write(directory.path().join("postrm"), script).unwrap();
    sh("mkdir -p var/lib/skep/volumes/db/_data var/lib/skep/swarm etc/skep; cd etc/skep; touch installed.json mine.pem").ok();
    sh("echo SKEP_ROOT=/srv/skep >etc/skep/skep.env; sh postrm purge; ls var/lib/skep/volumes/db/_data var/lib/skep/swarm").ok();
    assert_eq!(sh("ls etc/skep").ok(), "mine.pem\nskep.env");
    sh("rm etc/skep/mine.pem; echo '#SKEP_ROOT=' >etc/skep/skep.env; sh postrm purge; test ! -e etc/skep").ok();
}

/// Only in `make test-all`.
mod extended {
    use super::*;

    fn sh(script: &str) -> Finished {
        sh_in(&skep_tests::skep::target().join("packages"), script)
    }

    #[test]
    fn packages_pass_lintian_and_rpmlint() {
        sh("lintian --allow-root --fail-on error,warning *.deb").ok();
        sh(concat!("rpmlint --strict --config ", env!("CARGO_MANIFEST_DIR"), "/../cli/packaging/rpmlint.toml *.rpm"))
            .ok();
    }

    #[test]
    fn the_rpm_is_for_rpm_4_14_and_installs_into_an_empty_root() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path().display();
        // 8 is SHA-256. rpm 4.14 before RHEL 8.2 has no zstd.
        let format = sh("rpm -qp --qf '%{PAYLOADCOMPRESSOR} %{FILEDIGESTALGO}' skep-$V-1.x86_64.rpm").ok();
        assert_eq!(format, "xz 8");
        // The scripts need a shell, which is all that an empty root lacks.
        let shell =
            "Name: sh\nVersion: 1\nRelease: 1\nSummary: s\nLicense: MIT\nProvides: /bin/sh\n%description\ns\n%files\n";
        sh(&format!(
            "cd {root}; printf '%s' '{shell}' >sh.spec; rpmbuild --quiet -bb --define '_topdir {root}/top' sh.spec; cd -
             mkdir -p {root}/bin {root}/proc {root}/etc; cp /usr/bin/busybox {root}/bin/sh
             unshare --mount sh -ec 'mount -t proc proc {root}/proc
                 dnf -y --installroot {root} --releasever 8 --setopt reposdir=/dev/null install \
                     {root}/top/RPMS/*/sh-*.rpm ./skep-$V-1.x86_64.rpm ./skep-docker-$V-1.noarch.rpm'"
        ))
        .ok();
        let version = sh(&format!("test -e {root}/etc/skep/skep.env; {root}/usr/bin/docker --version")).ok();
        assert!(version.starts_with(&format!("skep version {VERSION}")), "{version}");
    }

    #[test]
    fn release_binary_is_small_static_and_debuggable() {
        let unpacked = tempfile::tempdir().unwrap();
        sh("sha256sum --check --quiet SHA256SUMS").ok();
        sh(&format!("tar -xf skep-$V-linux-x86_64.tar.gz --strip-components=1 -C {0}; xz -dc skep-$V-linux-x86_64.debug.xz >{0}/bin/skep.debug", unpacked.path().display())).ok();
        let inside = |script: &str| sh_in(unpacked.path(), script).ok();
        assert!(inside("stat -c %s bin/skep").parse::<u64>().unwrap() <= 60_000_000);
        let sections = inside("readelf --sections --segments --wide bin/skep");
        assert!(
            sections.contains(".eh_frame") && !sections.contains("INTERP") && !sections.contains(".debug_info"),
            "{sections}"
        );
        let backtrace = inside("gdb -q -batch -ex 'catch syscall write' -ex run -ex bt --args bin/skep --version");
        assert!(backtrace.contains("in main () at cli/src/main.rs:"), "{backtrace}");
        let notices = inside("cat share/doc/skep/THIRD-PARTY-NOTICES");
        assert!(
            ["GNU C Library", "GNU LESSER GENERAL PUBLIC LICENSE", "openraft", "The xterm.js authors"]
                .iter()
                .all(|text| notices.contains(text))
        );
    }
}

/// Only in the virtual machine `packages`: Debian with systemd and firewalld, and the release in /packages.
mod in_vm {
    use std::time::Instant;

    use super::*;

    const GET: &str = "curl -fsS --cacert /tmp/root.pem -o /tmp/response https://web.localhost/etc/hostname";
    const PROXIES: &str = "pgrep -f '^skep __proxy'";

    fn sh(script: &str) -> String {
        sh_in(&PathBuf::from("/packages"), script).ok()
    }

    #[test]
    fn the_deb_is_installed_upgraded_and_purged_under_systemd() {
        let footprint = || {
            sh("find /etc /usr /run /var/lib /sys/fs/cgroup -name '*skep*' -o -name docker.sock; ip -br link
                firewall-cmd --list-all; firewall-cmd --permanent --list-all; firewall-cmd --get-active-zones; nft list tables")
        };
        sh("timeout 100 sh -c 'until firewall-cmd --state; do sleep 1; done' ||
            { systemctl list-jobs; journalctl --no-pager -n 30 -u firewalld -u dbus; exit 1; }");
        let before = footprint();
        let started = Instant::now();
        sh("dpkg -i skep_$V-1_amd64.deb skep-docker_$V-1_all.deb");
        let installation = started.elapsed();
        sh(
            "for unit in skep skep-agent skep-api.socket; do systemctl is-active $unit; systemctl is-enabled $unit; done",
        );
        assert_eq!(sh("firewall-cmd --list-ports; sysctl -n fs.inotify.max_user_instances").trim(), "8192");
        assert_eq!(sh("curl -s --unix-socket /var/run/docker.sock http://d/_ping"), "OK");
        let started = Instant::now();
        sh(
            "tar -c -C /usr bin/busybox | docker import - box; docker run -d --init --name app -p 8080:80 -v data:/data box /bin/busybox sleep 9999",
        );
        println!("package install to first container: {:.1?}", installation + started.elapsed());
        let container = || sh("skep inspect -f '{{.State.Pid}}' app");
        let agent = || sh("systemctl show --value -p MainPID skep-agent");
        let (process, first_agent) = (container(), agent());

        sh("echo SKEP_LOG=debug >/etc/skep/skep.env; dpkg -i skep_$V-1_amd64.deb");
        let second_agent = agent();
        assert_ne!(second_agent, first_agent, "the agent of a host that is no manager is restarted");
        sh("skep swarm init --advertise-addr 192.0.2.1 --proxy on; skep route ca >/tmp/root.pem
            skep service create -d --init --no-resolve-image --route web.localhost:80 box /bin/busybox httpd -f");
        sh(&format!("{GET} --retry 120 --retry-delay 1 --retry-all-errors"));
        let first_proxy = sh(PROXIES);
        // A client that follows the events keeps the API from exiting when idle.
        sh("curl -s --unix-socket /var/run/docker.sock http://d/_ping
            setsid -f curl -s --unix-socket /var/run/docker.sock http://d/events >/dev/null 2>&1");
        let first_api = sh("systemctl show --value -p MainPID skep-api.service");
        sh(&format!("test -e /proc/{first_api}; dpkg -i skep_$V-1_amd64.deb; test ! -e /proc/{first_api}"));
        assert_eq!(sh("curl -s --unix-socket /var/run/docker.sock http://d/_ping"), "OK");
        assert_eq!((container(), agent()), (process.clone(), second_agent));
        sh(
            "timeout 60 sh -c \"until skep node ls | grep 'restart pending'; do sleep 1; done\"; skep swarm upgrade --from /packages; systemctl restart skep-agent",
        );
        assert_eq!((container(), sh("cat /etc/skep/skep.env")), (process, "SKEP_LOG=debug".to_owned()));

        // The new binary's proxy takes over. It is not in the agent's unit, so systemd does not stop it with the agent.
        sh(&format!("while kill -0 {first_proxy}; do {GET}; done"));
        let second_proxy = sh(PROXIES);
        sh(&format!("systemctl stop skep-agent; {GET}; systemctl start skep-agent; {GET}"));
        assert_eq!(sh(PROXIES), second_proxy);

        sh("dpkg --purge skep-docker skep; ls /var/lib/skep/volumes/data/_data; rm -r /var/lib/skep");
        sh(&format!("! {PROXIES}"));
        assert_eq!(footprint(), before);
    }
}
