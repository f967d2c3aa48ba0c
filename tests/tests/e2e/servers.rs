//! The package scripts, `node add`, needrestart and Docker in several orders, on Debian with its real systemd.

/// Only in `make test-all`.
mod extended {
    use std::path::Path;
    use std::time::Duration;

    use skep_tests::releases::{marked_binary, write_release};
    use skep_tests::server::Server;
    use skep_tests::{Lab, swarm, wait_until};

    /// Uncompressed packages of the binary under test, with the real control files and scripts.
    const BUILD_PACKAGES: &str = r#"mkdir -p /srv/trees/skep-docker; cd /srv/trees
        /srv/skep system install --destdir /srv/trees/skep --prefix /usr --docker
        (cd skep; find usr -name '*docker*' -not -path '*/man/*' -exec cp -a --parents -t ../skep-docker {} \; -delete)
        mv skep/usr/share/skep/installed-files skep/usr/share/skep/packaged
        for name in skep skep-docker; do
            mkdir $name/DEBIAN
            for script in /srv/packaging/deb/$name.p*; do install $script $name/DEBIAN/${script##*.}; done
            printf 'Package: %s\nVersion: 1\nArchitecture: all\nMaintainer: tests\n' $name |
                cat - /srv/packaging/deb/$name.control >$name/DEBIAN/control
            dpkg-deb -Znone --build $name /srv/$name.deb
        done
        rm -r /srv/trees"#;
    const INSTALL: &str = "dpkg -i /srv/skep.deb";
    const RUN_APP: &str = "skep run -d --name app --restart always -p 80:80 -v data:/data nginx";
    const AGENT_PID: &str = "systemctl show --value -p MainPID skep-agent";

    fn boot_with_packages(lab: &Lab, number: usize, packages: &[&str]) -> Server {
        let server = Server::boot(lab, number, packages).unwrap();
        server.upload(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../cli/packaging"), "/srv/packaging").unwrap();
        server.sh(BUILD_PACKAGES).ok();
        server
    }

    /// Runs no command of skep, which would start the container itself.
    #[track_caller]
    fn wait_for_app(server: &Server) {
        wait_until(Duration::from_secs(60), "the container to serve", || {
            server.node.get(server.node.at(80), "/").map(drop).map_err(|error| error.to_string())
        });
    }

    #[test]
    fn data_root_can_be_moved_to_another_disk_and_purged_there() {
        let lab = Lab::new(1).unwrap();
        let server = boot_with_packages(&lab, 1, &[]);
        let sh = |script: &str| server.sh(script).ok();
        sh(&format!("{INSTALL}; {RUN_APP}; skep exec app touch /data/kept; skep swarm init"));
        // Only the units' dependency mounts it at boot.
        sh(r#"mkdir /srv/disk '/srv/my data'; printf '%s\n' '/srv/disk /srv/my\040data none bind,noauto' >>/etc/fstab
              mount '/srv/my data'; echo 'SKEP_ROOT="/srv/my data/skep"' >>/etc/skep/skep.env"#);
        server.sh("skep ps").fails_saying(1, &["skep system halt --release"]);
        assert!(sh(&format!("{INSTALL} 2>&1")).contains("no service was started"));

        sh("skep system halt --release; mv /var/lib/skep '/srv/my data/skep'; skep system install");
        wait_for_app(&server);
        server.reboot().unwrap();
        wait_for_app(&server);
        assert!(sh("curl -s --unix-socket /run/skep/docker.sock http://d/containers/json").contains("/app"));
        sh("skep exec app ls /data/kept; skep node ls; test ! -e /var/lib/skep");
        sh("rm -r /etc/systemd/system/skep.service.d");
        assert!(server.sh("skep system check").stdout.contains("wait for the mount"));

        sh(&format!("touch /srv/disk/skep/notes; dpkg --purge skep; {INSTALL}"));
        wait_for_app(&server);
        sh("skep exec app ls /data/kept; skep node ls; skep system uninstall --purge --force; dpkg --purge skep");
        assert_eq!(sh("ls -A /srv/disk/skep; ip -br link show type bridge; find /etc /run -name '*skep*'"), "notes");
    }

    #[test]
    fn containers_and_settings_survive_each_change_of_the_installation_method() {
        let lab = Lab::new(1).unwrap();
        let server = boot_with_packages(&lab, 1, &[]);
        let sh = |script: &str| server.sh(script).ok();
        write_release(&server.path("/srv/release"), "x86_64", &marked_binary("").unwrap()).unwrap();
        let install_sh = "sh /srv/packaging/install.sh --from /srv/release";
        sh(&format!("SKEP_NO_FIREWALL=1 {INSTALL}; {RUN_APP}"));
        sh("skep run -d --name stopped --restart unless-stopped nginx; skep stop -t 0 stopped");
        server.sh(install_sh).fails_saying(1, &["a package of skep is installed"]);
        for (steps, binary) in [
            (format!("dpkg --remove skep; {INSTALL}"), "/usr/bin/skep"),
            (format!("dpkg --remove skep; {install_sh}; dpkg --purge skep"), "/usr/local/bin/skep"),
            (INSTALL.to_owned(), "/usr/bin/skep"),
            ("skep system uninstall --force; skep system install".to_owned(), "/usr/bin/skep"),
        ] {
            sh(&steps);
            wait_for_app(&server);
            assert_eq!(sh("skep ps --format '{{.Names}}'"), "app", "{steps}");
            assert_eq!(sh(&format!("readlink /proc/$({AGENT_PID})/exe")), binary, "{steps}");
            sh("grep '\"no_firewall\": *true' /etc/skep/installed.json");
        }
    }

    #[test]
    fn package_install_and_needrestart_keep_the_agent_running_on_a_manager_from_node_add() {
        let lab = Lab::new(2).unwrap();
        let (first, second) = (Server::boot(&lab, 1, &[]).unwrap(), boot_with_packages(&lab, 2, &[]));
        let sh = |script: &str| second.sh(script).ok();
        let key = first.sh("ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519; cat ~/.ssh/id_ed25519.pub").ok();
        sh(&format!("mkdir -p ~/.ssh; echo '{key}' >~/.ssh/authorized_keys; systemctl start ssh"));
        first.sh("/srv/skep system install").ok();
        swarm::init(&first.node);
        let address = second.node.address;
        let add = format!("skep node add --role manager -o StrictHostKeyChecking=accept-new ssh://root@{address}");
        first.sh(&add).ok();

        sh(RUN_APP);
        let agent = sh(AGENT_PID);
        // A client that follows the events keeps the API from exiting when idle.
        let api = sh("curl -s --unix-socket /run/skep/docker.sock http://d/_ping >&2
            setsid -f curl -s --unix-socket /run/skep/docker.sock http://d/events >/dev/null 2>&1
            systemctl show --value -p MainPID skep-api.service");
        sh(INSTALL);
        let is_api_outdated = second.path(&format!("/proc/{api}")).exists();
        let report = sh("needrestart -l -r a 2>&1");
        assert!(report.contains("skep-agent") && !report.contains("uninitialized"), "{report}");
        assert_eq!((sh(AGENT_PID), is_api_outdated), (agent, false), "{report}");
        first.sh(&add).ok();
        sh("test ! -e /usr/local/bin/skep");
    }

    #[test]
    fn skep_coexists_with_docker_and_takes_its_socket_after_removal() {
        let lab = Lab::new(1).unwrap();
        let server = boot_with_packages(&lab, 1, &["docker.io"]);
        let sh = |script: &str| server.sh(script).ok();
        sh("mkdir -p /etc/docker; echo '{\"iptables\": false}' >/etc/docker/daemon.json; systemctl start docker");
        assert!(sh("/srv/skep system install --docker 2>&1").contains("stop the daemon that owns"));
        server.sh(RUN_APP).fails_saying(125, &["\"iptables\": false"]);
        sh("rm /etc/docker/daemon.json");
        sh(&format!("{RUN_APP}; test -z \"$(/usr/bin/docker ps -q)\""));
        assert!(sh(&format!("{INSTALL} 2>&1")).contains("install the package skep-docker"));
        sh("apt-get install -y /srv/skep-docker.deb");
        assert!(sh("curl -sS --unix-socket /var/run/docker.sock http://d/containers/json").contains("/app"));
        wait_for_app(&server);
    }
}
