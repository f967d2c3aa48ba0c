//! Which tests run in which virtual machine.

use skep_tests::lab::{MIXED, TIME_SCALE};

/// The test programs, as they are called in /tests.
pub(crate) const TESTS: [&str; 3] = [E2E, NETWORK, MODULES];
const E2E: &str = "e2e";
const NETWORK: &str = "network";
/// This test leaves the VM unusable for other tests.
const MODULES: &str = "missing_modules";

/// The marker that a VM prints when its power is about to be cut, so that it is booted again from the same disk.
pub(crate) const POWER_CUT: &str = "VM-POWER-CUT";

/// The container tests that are worth running on a kernel other than the host's. Join and pull authorization does not depend on the kernel.
const ABOUT_CONTAINERS: [&str; 11] = [
    "fencing::single_task_is_pid_1",
    "containers::bind_mounted_host_cgroups",
    "connect::macvlan_and_ipvlan_put_containers_on_host_lan",
    "connect::macvlan_vlan_parent",
    "connect::net_admin_container",
    "confined::",
    "oci::oci_bundle_mounts_personality_and_seccomp_are_applied",
    "oci::oci_resource_limits_are_set_and_updated",
    "scopes::",
    "space::in_vm::container_and_volume_size_limits",
    "rootless::",
];

/// The swarm network tests that are worth running on another kernel.
const ABOUT_NETWORKS: [&str; 7] = [
    "network::",
    "connect::containers_get_ipv6",
    "connect::services_get_ipv6",
    "connect::published_port_of_ipv4_only_container",
    "connect::port_published_on_ipv4_wildcard",
    "swarm::swarm_tutorial_works",
    "swarm::services_react_to_constraints_task_failures_and_node_drain",
];

/// The tests among those that concern only names and bookkeeping.
const ABOUT_NO_KERNEL: [&str; 4] = [
    "network_name_takes_precedence",
    "addresses_forgotten_by_swarm",
    "docker_gwbridge_is_an_alias_for_skep_gwbridge",
    "network::standalone::",
];

/// The tests of balancing, draining, affinity, clients' addresses and faults, of the end-to-end tests and of overlays. They run with IPVS,
/// and again where every other node has nftables.
const ABOUT_BALANCING: [&str; 12] = [
    "routes::access::a_route_port",
    "network::overlay_provides_dns_virtual_ips_and_vxlan_traffic_between_nodes",
    "network::routing_mesh_serves_published_ports_on_every_node",
    "faults::worker_tasks_survive_agent_loss_and_move_after_partition",
    "updates::no_request_fails_while_tasks",
    "updates::node_loss_fails_only",
    "services_are_reachable_by_vip",
    "source_balancing_pins_a_client",
    "mesh_client_can_use_one_source_port",
    "draining_task_keeps_its_connections",
    "mesh_preserves_client_address",
    "churn::",
];

/// The tests that involve only the contacted node's load balancer, so mixing both kinds of nodes adds no coverage.
const ABOUT_ONE_BALANCER: [&str; 10] = [
    "updates::connections_outlast",
    "faults::node_has_no_stale_dns_records",
    "immediately_readded_backend",
    "existing_udp_flow_reaches",
    "reapplying_node_intent",
    "datagrams::",
    "idle::",
    "sizes::",
    "transports::",
    "routing_mesh_accepts_ipv6",
];

/// What `make test` runs in a machine: the routing mesh over IPVS, and containers under cgroup v2 and AppArmor.
const SMOKE: [&str; 4] = [
    "network::routing_mesh_serves_published_ports_on_every_node",
    "containers::bind_mounted_host_cgroups",
    "confined::default_seccomp_and_apparmor_profiles",
    "oci_cases::in_vm::cases_for_cgroup_v2",
];
const TUTORIAL: &str = "swarm::swarm_tutorial_works";

/// What a machine boots.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum System {
    /// Busybox, with the programs of the lab copied from this machine.
    Minimal,
    /// Debian with systemd and firewalld, and the release in /packages.
    Systemd,
    /// Debian's programs for arm64, and skep from the release's package.
    Aarch64,
}

/// A machine, and what it does once it is up.
pub(crate) struct Machine {
    pub(crate) name: &'static str,
    pub(crate) system: System,
    /// The kernel command line options.
    pub(crate) options: &'static str,
    /// The shell script to run; it must set `result` to the exit code of failing tests.
    pub(crate) script: String,
    /// Each list of programs, with the filters that have to match a test of one of them.
    pub(crate) filters: Vec<(Vec<&'static str>, Vec<String>)>,
}

impl Machine {
    fn new(name: &'static str) -> Self {
        Self { name, system: System::Minimal, options: "", script: String::new(), filters: Vec::new() }
    }

    fn shell(mut self, lines: &str) -> Self {
        self.script.push_str(&format!("{lines}\n"));
        self
    }

    /// Runs these programs, each with the same arguments.
    fn tests(mut self, programs: &[&'static str], arguments: &[&str]) -> Self {
        let filters = arguments.iter().filter(|arg| !arg.starts_with("--")).map(|arg| (*arg).to_owned());
        self.filters.push((programs.to_vec(), filters.collect()));
        let arguments: String = arguments.iter().map(|arg| format!(" '{arg}'")).collect();
        programs.iter().fold(self, |machine, program| {
            machine.shell(&format!("/tests/{program} --test-threads=1{arguments} || result=$?"))
        })
    }
}

/// The machines named in `args`, plus one that runs the remaining arguments as test filters. Without arguments: all machines.
pub(crate) fn chosen(args: &[String]) -> Vec<Machine> {
    let mut machines = all();
    let is_test = |arg: &&str| machines.iter().all(|machine| machine.name != *arg);
    let tests: Vec<&str> = args.iter().map(String::as_str).filter(is_test).collect();
    machines.retain(|machine| args.is_empty() || args.iter().any(|arg| arg == machine.name));
    machines.extend((!tests.is_empty()).then(|| Machine::new("chosen").tests(&TESTS, &tests)));
    machines
}

/// All VMs, slowest first. Each belongs to a part of `make test-all`.
fn all() -> Vec<Machine> {
    let skipped =
        ABOUT_BALANCING.into_iter().chain(ABOUT_ONE_BALANCER).chain(ABOUT_NO_KERNEL).flat_map(|test| ["--skip", test]);
    let networks: Vec<&str> = ABOUT_NETWORKS.into_iter().chain(skipped).collect();
    let slow = format!("export {TIME_SCALE}=4");
    let labels = Machine::new("labels")
        .shell(&slow)
        .shell("mount -t selinuxfs selinuxfs /sys/fs/selinux\ndd if=/etc/selinux/policy of=/sys/fs/selinux/load bs=1M")
        .tests(&[E2E], &["labels::selinux_containers_access", "labels::in_vm::"])
        .shell("[ $result = 0 ] || dmesg | grep denied | tail -n 20");
    let reboots = Machine::new("reboots")
        .shell("if [ -e /var/lib/skep ]; then export SKEP_TEST_BOOT=second; else export SKEP_TEST_BOOT=first; fi")
        .tests(&[E2E], &["reboots::"])
        .shell(&format!("if [ $SKEP_TEST_BOOT$result = first0 ]; then sync; echo {POWER_CUT}; poweroff -f; fi"));
    let packages = Machine::new("packages")
        .shell(&slow)
        .tests(&[E2E], &["packages::in_vm::", "--show-output"])
        .shell("dpkg -i /packages/skep_*_amd64.deb || result=$?")
        .tests(&[E2E], &[TUTORIAL]);
    let v1 = Machine::new("cgroup-v1").tests(&[E2E], &["oci_cases::in_vm::cases_for_cgroup_v1"]);
    vec![
        Machine::new("networks").tests(&[E2E], &networks),
        Machine::new("ipvs").shell(&slow).tests(&[E2E, NETWORK], &ABOUT_BALANCING),
        Machine::new("mixed").shell(&format!("{slow} {MIXED}=yes")).tests(&[E2E, NETWORK], &ABOUT_BALANCING),
        Machine::new("balancer").tests(&[E2E, NETWORK], &[&ABOUT_ONE_BALANCER[..], &["--skip", "bridge::"]].concat()),
        Machine { system: System::Systemd, ..packages },
        Machine { system: System::Aarch64, ..Machine::new("aarch64").shell(&slow).tests(&[E2E], &[TUTORIAL]) },
        Machine::new("containers").tests(&[E2E], &ABOUT_CONTAINERS),
        Machine::new("smoke").shell(&slow).tests(&[E2E], &SMOKE),
        Machine::new("modules").tests(&[MODULES], &[]),
        reboots,
        Machine { options: "cgroups=v1", ..v1 },
        // A kernel has either SELinux or AppArmor. RHEL 8 has cgroup v1.
        Machine { options: "security=selinux enforcing=1 cgroups=v1", ..labels },
    ]
}
