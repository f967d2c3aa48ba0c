//! Which tests run in which machine.

use skep_tests::lab::{MIXED, TIME_SCALE};

/// The test programs, as they are called in /tests.
pub(crate) const TESTS: [&str; 3] = [E2E, NETWORK, MODULES];
const E2E: &str = "e2e";
const NETWORK: &str = "network";
/// It spoils the machine.
const MODULES: &str = "missing_modules";

/// What a machine prints when its power is about to be cut, so that it is booted again from the same disk.
pub(crate) const POWER_CUT: &str = "VM-POWER-CUT";

/// The tests of containers that meet another kernel here than on the machine itself. Who may join, and whose images may be pulled, is no
/// business of a kernel.
const ABOUT_CONTAINERS: [&str; 11] = [
    "fencing::single_task_is_pid_1",
    "containers::the_hosts_cgroups_are_seen",
    "connect::containers_are_on_the_nodes_own_network",
    "connect::a_vlan_is_there",
    "connect::who_may_do_all_to_his_network",
    "confined::",
    "oci::a_container_is_what_its_bundle_says",
    "oci::limits_are_set_and_updated",
    "scopes::",
    "space::in_vm::a_containers_own_files_have_a_limit",
    "rootless::",
];

/// The same of a swarm's networks.
const ABOUT_NETWORKS: [&str; 4] = ["network::", "ipv6", "swarm::the_tutorial", "swarm::services_follow_their_nodes"];

/// Those among them that are about names and books alone.
const ABOUT_NO_KERNEL: [&str; 3] =
    ["a_name_comes_before_the_beginning", "what_the_swarm_has_forgotten", "the_gateway_bridge_by_its_old_name"];

/// The tests of balancing, draining, affinity, clients' addresses and faults, of the end-to-end tests and of overlays. They run with IPVS,
/// and again where every other node has nftables.
const ABOUT_BALANCING: [&str; 12] = [
    "routes::access::a_route_port",
    "network::overlays_names_and_virtual_addresses",
    "network::the_routing_mesh",
    "faults::a_worker_loses_its_agent_and_then_its_cable",
    "updates::nobody_is_turned_away",
    "updates::a_lost_node",
    "services_are_reached_by_virtual_address",
    "a_client_keeps_its_task",
    "a_client_may_use_one_port",
    "a_draining_task_keeps",
    "clients_keep_their_addresses",
    "churn::",
];

/// Those in which only the balancer of the node that is asked has a part: nodes of both kinds would show nothing more.
const ABOUT_ONE_BALANCER: [&str; 10] = [
    "updates::connections_outlast",
    "faults::a_node_that_comes_back",
    "a_backend_that_is_back",
    "a_sender_over_udp",
    "applying_again_does_nothing",
    "datagrams::",
    "idle::",
    "sizes::",
    "transports::",
    "the_mesh_is_entered_over_ipv6",
];

/// What `make test` runs in a machine: the routing mesh over IPVS, and containers under cgroup v2 and AppArmor.
const SMOKE: [&str; 4] = [
    "network::the_routing_mesh",
    "containers::the_hosts_cgroups_are_seen",
    "confined::the_default_profiles",
    "oci_cases::in_vm::cases_for_cgroup_v2",
];
const TUTORIAL: &str = "swarm::the_tutorial";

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
    /// For its kernel.
    pub(crate) options: &'static str,
    /// For its shell: `result` is to be the exit code of tests that fail.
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
        let filters = arguments.iter().filter(|word| !word.starts_with("--")).map(|word| (*word).to_owned());
        self.filters.push((programs.to_vec(), filters.collect()));
        let arguments: String = arguments.iter().map(|word| format!(" '{word}'")).collect();
        programs.iter().fold(self, |machine, program| {
            machine.shell(&format!("/tests/{program} --test-threads=1{arguments} || result=$?"))
        })
    }
}

/// The machines that the words name, and one for the tests that the other words are parts of the names of. Without any: all.
pub(crate) fn chosen(words: &[String]) -> Vec<Machine> {
    let mut machines = all();
    let is_test = |word: &&str| machines.iter().all(|machine| machine.name != *word);
    let tests: Vec<&str> = words.iter().map(String::as_str).filter(is_test).collect();
    machines.retain(|machine| words.is_empty() || words.iter().any(|word| word == machine.name));
    machines.extend((!tests.is_empty()).then(|| Machine::new("chosen").tests(&TESTS, &tests)));
    machines
}

/// Those that take longest come first. Each belongs to a part of `make test-all`.
fn all() -> Vec<Machine> {
    let skipped =
        ABOUT_BALANCING.into_iter().chain(ABOUT_ONE_BALANCER).chain(ABOUT_NO_KERNEL).flat_map(|test| ["--skip", test]);
    let networks: Vec<&str> = ABOUT_NETWORKS.into_iter().chain(skipped).collect();
    let slow = format!("export {TIME_SCALE}=4");
    let labels = Machine::new("labels")
        .shell(&slow)
        .shell("mount -t selinuxfs selinuxfs /sys/fs/selinux\ndd if=/etc/selinux/policy of=/sys/fs/selinux/load bs=1M")
        .tests(&[E2E], &["labels::containers_reach", "labels::in_vm::"])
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
