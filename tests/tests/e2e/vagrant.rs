//! The machines of `vagrant/`: the Vagrantfile as Vagrant sees it, and the provisioning script with CentOS's tools stubbed.
//! `make test-vagrant` boots them.

use std::fs;
use std::process::Command;

use skep_tests::host::Host;
use skep_tests::{Lab, program};

const VAGRANT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../vagrant");

#[test]
fn vagrant_provisioning_installs_rpm_even_if_dnf_fails() {
    let lab = Lab::without_images(1).unwrap();
    let host = Host::new(&lab, 1).unwrap();
    let links = "printf '2: %s    inet 10.0.%s.1/24\\n' eth0 1 br-lan 2 docker0 3 skep_gwbridge 4 br-d19d8d920e13 5";
    let rpm = r#"[ "$1" != --query ] || [ -e "/run/installed-$4" ]"#;
    for (name, body) in [("dnf", "exit 1"), ("rpm", rpm), ("systemctl", ""), ("skep", ""), ("ip", links)] {
        program::script(&host.path(&format!("/run/stubs/{name}")), &format!("echo {name} \"$@\" >>/run/calls\n{body}"))
            .unwrap();
    }
    let repository = host.path("/etc/yum.repos.d/CentOS-Linux-BaseOS.repo");
    fs::create_dir_all(repository.parent().unwrap()).unwrap();
    fs::write(
        &repository,
        "[baseos]\nmirrorlist=http://mirrorlist.centos.org/\n#baseurl=http://mirror.centos.org/8/\n",
    )
    .unwrap();
    for has_firewalld in [false, true] {
        if has_firewalld {
            fs::write(host.path("/run/installed-firewalld"), "").unwrap();
        }
        let done = host.sh(&format!("PATH=/run/stubs:$PATH '{VAGRANT}/provision.sh'"));
        assert!(done.stderr.contains("SELinux will not confine"), "{done}");
        assert_eq!(done.stderr.contains("has no firewall"), !has_firewalld, "{done}");
        assert!(done.ok().ends_with("--advertise-addr 10.0.2.1"));
        let expected = "[baseos]\n#mirrorlist=http://mirrorlist.centos.org/\nbaseurl=https://vault.centos.org/8/\n";
        assert_eq!(fs::read_to_string(&repository).unwrap(), expected);
    }
    let calls = fs::read_to_string(host.path("/run/calls")).unwrap();
    assert!(calls.contains("container-selinux") && calls.contains("--replacepkgs /tmp/skep/skep.rpm"), "{calls}");
    assert_eq!(calls.matches("systemctl enable --now firewalld\nrpm --upgrade").count(), 1, "{calls}");
}

/// Only in `make test-all`.
mod extended {
    use std::time::Duration;

    use skep_tests::wait_until;

    use super::*;

    const LIBVIRT_HOST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/vagrant/host");

    #[test]
    fn vagrant_box_with_wrong_checksum_is_rejected() {
        let lab = Lab::without_images(0).unwrap();
        let (directory, file) = (lab.directory().join("libvirt"), format!("{VAGRANT}/provision.sh"));
        fs::create_dir(&directory).unwrap();
        let mut serve = lab.switch.command();
        serve.args([LIBVIRT_HOST, "serve"]).arg(&directory).env("SKEP_VAGRANT_DRIVER", "qemu");
        let host = program::Followed::start(serve.env("SKEP_RPM", &file).env("SKEP_BOX_URL", &file)).unwrap();
        wait_until(Duration::from_secs(120), "libvirt", || {
            fs::metadata(directory.join("ready")).map_err(|error| error.to_string())
        });
        let up = |variables: &[&str]| {
            let mut command = Command::new(LIBVIRT_HOST);
            command.arg("run").arg(&directory).arg("env").args(variables).args(["vagrant", "up", "node1"]);
            program::run(&mut command).unwrap()
        };
        up(&["SKEP_BOX=skep/centos8"]).fails_saying(1, &["checksum", "Expected: 37cc0177"]);
        up(&["SKEP_BOX=other", "SKEP_BOX_SHA256=0123"]).fails_saying(1, &["checksum", "Expected: 0123"]);
        up(&["-u", "SKEP_BOX_URL", "SKEP_BOX=other", "SKEP_BOX_SHA256=0123"]).fails_saying(1, &["needs SKEP_BOX_URL"]);
        host.stop();
    }

    #[test]
    fn vagrantfile_is_valid() {
        let scratch = tempfile::tempdir().unwrap();
        let mut command = Command::new("vagrant");
        command
            .args(["validate", "--ignore-provider"])
            .current_dir(VAGRANT)
            .env("VAGRANT_HOME", scratch.path())
            .env("VAGRANT_DOTFILE_PATH", scratch.path())
            .env("SKEP_RPM", format!("{VAGRANT}/Vagrantfile"));
        program::run(&mut command).unwrap().ok();
    }
}
