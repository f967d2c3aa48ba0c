//! The machines of `vagrant/`: the Vagrantfile as Vagrant sees it, and the provisioning script with CentOS's tools stubbed. No box
//! is booted: that needs a download and a hypervisor.

use std::fs;
use std::process::Command;

use skep_tests::host::Host;
use skep_tests::{Lab, program};

const VAGRANT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../vagrant");

#[test]
fn provisioning_installs_the_rpm_even_where_dnf_fails() {
    let lab = Lab::without_images(1).unwrap();
    let host = Host::new(&lab, 1).unwrap();
    let links = "printf '2: %s    inet 10.0.%s.1/24\\n' eth0 1 br-lan 2 docker0 3 skep_gwbridge 4 br-d19d8d920e13 5";
    for (name, more) in [("dnf", "exit 1"), ("rpm", ""), ("skep", ""), ("ip", links)] {
        program::script(&host.path(&format!("/run/stubs/{name}")), &format!("echo {name} \"$@\" >>/run/calls\n{more}"))
            .unwrap();
    }
    let repository = host.path("/etc/yum.repos.d/CentOS-Linux-BaseOS.repo");
    fs::create_dir_all(repository.parent().unwrap()).unwrap();
    fs::write(
        &repository,
        "[baseos]\nmirrorlist=http://mirrorlist.centos.org/\n#baseurl=http://mirror.centos.org/8/\n",
    )
    .unwrap();
    for _ in 0..2 {
        let done = host.sh(&format!("PATH=/run/stubs:$PATH '{VAGRANT}/provision.sh'"));
        assert!(done.stderr.contains("SELinux will not confine"), "{done}");
        assert!(done.ok().ends_with("--advertise-addr 10.0.2.1"));
        let expected = "[baseos]\n#mirrorlist=http://mirrorlist.centos.org/\nbaseurl=https://vault.centos.org/8/\n";
        assert_eq!(fs::read_to_string(&repository).unwrap(), expected);
    }
    let calls = fs::read_to_string(host.path("/run/calls")).unwrap();
    assert!(calls.contains("container-selinux") && calls.contains("--replacepkgs /tmp/skep/skep.rpm"), "{calls}");
}

/// Only in `make test-all`.
mod extended {
    use super::*;

    #[test]
    fn the_vagrantfile_is_valid() {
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
