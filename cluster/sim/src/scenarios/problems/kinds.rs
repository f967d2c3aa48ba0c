//! Causes and repairs every kind of problem.

use std::collections::BTreeSet;
use std::time::{Duration, Instant, UNIX_EPOCH};

use skep_cluster_api::OperationPurpose::{Backup, Check, SwarmBackup};
use skep_cluster_api::{
    AlertTarget, BackupPolicy, BackupTarget, DataProblem, OperationPurpose, Release, ReleaseService, ReleaseState,
    RouteAuthority, RouteCertificate, VolumeData, VolumeOperation, VolumePhase,
};
use skep_cluster_manager::releases::probe::ProbeOutcome;
use skep_cluster_manager::status::problems::probes::Probe;
use skep_cluster_model::testing::scale;
use skep_cluster_model::{Mount, NodeAvailability, ProxySpec, UpdateConfig, UpdateFailureAction};
use skep_cluster_store::create;
use skep_cluster_store::releases::release_key;

use super::*;

/// The list, words in its first cause, what causes it, and what ends it.
type Case = (&'static str, &'static str, fn(&mut Swarm), fn(&mut Swarm));

const HEALTHY: fn(&mut Swarm) = Swarm::report_health;
const REMOVE: fn(&mut Swarm) = |s| s.world.remove_service("web").unwrap();

#[rustfmt::skip]
const CASES: &[Case] = &[
    ("quorum swarm, manager-failed b", "2 of 3", |s| s.manager(ManagerReport::Unreachable), HEALTHY),
    ("quorum swarm, manager-failed b", "2 of 3", |s| s.manager(ManagerReport::CannotWrite("full".into())), HEALTHY),
    ("node-down b", "does not answer", |s| s.world.cut("b"), |s| s.world.heal("b")),
    ("node-down b", "does not answer", |s| s.world.cut("b"), |s| s.world.set_availability("b", NodeAvailability::Drain).unwrap()),
    ("node-network b", "locked", |s| s.health("b").network_error = "locked".into(), HEALTHY),
    ("tunnel a", "between a and b, c", |s| ["b", "c"].into_iter().for_each(|id| s.health(id).dead_tunnels = vec!["a".into()]), HEALTHY),
    ("node-network b", "conntrack", |s| s.find("b", Kind::NodeNetwork, "", "conntrack is full"), HEALTHY),
    ("tunnel b", "large overlay packets", |s| ["a", "c"].into_iter().for_each(|id| s.find(id, Kind::Tunnel, "b", "large overlay packets are lost")), HEALTHY),
    ("tunnel a", "between a and b, c", |s| s.health("a").dead_tunnels = ["b", "c", "removed"].map(Into::into).into(), HEALTHY),
    ("unencrypted swarm", "has not tested ESP", |s| { s.world.change_node("b", |it| it.data_path_addr = "203.0.113.1".into()); s.run(2) }, |s| s.world.change_node("b", |it| it.data_path_addr.clear())),
    ("disk b", "/data is 90% full", |s| s.health("b").disks[0].used_bytes = 99, HEALTHY),
    ("disk b", "100% of its inodes", |s| s.health("b").disks[0].used_inodes = 1, HEALTHY),
    ("disk b", "hangs", |s| s.health("b").disks[0].error = "hangs".into(), HEALTHY),
    ("clock b", "30 seconds behind", |s| s.report("b").clock_offset_ns = -30 * SECOND, HEALTHY),
    ("clock a", "3 days ahead", |s| ["b", "c"].into_iter().for_each(|id| s.report(id).clock_offset_ns = -3 * DAY), HEALTHY),
    ("loop-stalled b", "worker: lock", |s| s.health("b").stalled_loops = [("worker".into(), "lock".into())].into(), HEALTHY),
    ("feature-failed b", "metrics: port", |s| s.health("b").failed_features = [("metrics".into(), "port".into())].into(), HEALTHY),
    ("node-certificate b", "not been renewed", |s| s.health("b").certificate_expires_ns = 13 * DAY, HEALTHY),
    ("node-certificate b", "fails: refused", |s| s.health("b").certificate_error = "refused".into(), HEALTHY),
    ("ca-certificate swarm-root", "expires in", |s| s.set_root(89), |s| s.set_root(91)),
    ("ca-certificate route-ca", "expires in", |s| s.internal_route(89, 60), REMOVE),
    ("volume-data data", "not found", |s| { s.create(with_volume(), 8); s.find_data(DataProblem::Missing) }, |s| s.find_data(DataProblem::None)),
    ("service-down web", "0 of 2 tasks running: no suitable node", |s| s.create(placed(replicated(2, "app"), "d"), 5), |s| s.change(scale(0), 0)),
    ("service-down web", "meets its constraints", |s| s.create(ServiceSpec { mode: Mode::Global, ..placed(replicated(0, "app"), "d") }, 5), REMOVE),
    ("service-down web", "restart policy", |s| s.create(ServiceSpec { mode: Mode::Replicated(1), ..job("bad") }, 9), |s| s.change(image("app"), 20)),
    ("service-down web", "has not created", |s| { s.create(replicated(1, "app"), 0); s.world.pass(200 * SECOND) }, |s| s.run(8)),
    ("service-degraded web", "1 of 2 tasks running: exit 137", |s| { s.create(replicated(2, "app"), 20); s.crash(false); s.run(2) }, |s| s.run(40)),
    ("service-down web, crash-loop web", "exit", |s| s.create(replicated(1, "bad"), 90), |s| s.change(image("app"), 20)),
    ("service-down web, crash-loop web", "exited with 0", |s| s.create(replicated(1, "done"), 45), REMOVE),
    ("out-of-memory web", "ran out of memory", Swarm::run_out_of_memory, |s| s.world.pass(600 * SECOND)),
    ("out-of-memory web", "ran out of memory", Swarm::run_out_of_memory, |s| s.change(|it| it.task.resources.limits.memory_bytes = 1 << 28, 20)),
    ("out-of-memory web", "ran out of memory", |s| { s.create(replicated(1, "app"), 20); s.find_in_task(Kind::OutOfMemory, "") }, HEALTHY),
    ("port web", "nothing listens", |s| { s.create(with_port(), 20); s.find_in_task(Kind::Port, "nothing listens") }, HEALTHY),
    ("update-failed web", "update paused", |s| s.update(UpdateFailureAction::Pause, 0, "bad"), |s| { s.world.roll_back_service("web").unwrap(); s.run(30) }),
    ("update-failed web", "rollback completed", |s| s.update(UpdateFailureAction::Rollback, 0, "bad"), |s| s.change(|_| {}, 5)),
    ("update-waiting web", "promote or abort", |s| { s.update(UpdateFailureAction::Pause, 1, "new"); s.run_expecting(5, ""); s.world.pass(600 * SECOND) }, |s| { s.world.abort_service("web").unwrap(); s.run(30) }),
    ("job-failed web", "the job failed", |s| s.create(job("bad"), 9), |s| s.change(image("done"), 9)),
    ("job-failed web", "keep failing", |s| s.create(ServiceSpec { mode: job("").mode, ..replicated(1, "bad") }, 150), |s| s.change(image("done"), 9)),
    ("job-failed web", "the last run failed", |s| s.create(cron("bad"), 70), |s| s.change(image("done"), 70)),
    ("job-missed web", "was not over", |s| s.create(cron("app"), 190), REMOVE),
    ("job-waiting web", "no suitable node", |s| s.create(placed(job("done"), "d"), 5), |s| s.change(|it| it.task.placement.constraints.clear(), 9)),
    ("job-waiting web", "has run for", |s| { s.create(job("app"), 9); s.run_expecting(1, ""); s.world.pass(3600 * SECOND) }, REMOVE),
    ("release-failed shop", "release 1 failed", |s| { s.create(replicated(1, "app"), 8); s.release(1, ReleaseState::Failed) }, |s| s.release(2, ReleaseState::Succeeded)),
    ("release-failed shop", "was rolled back", |s| { s.create(replicated(1, "app"), 8); s.release(1, ReleaseState::RolledBack) }, REMOVE),
    ("backup-failed data", "denied", |s| s.operation(Backup, VolumePhase::Failed), |s| s.operation(Backup, VolumePhase::Complete)),
    ("backup-check nas", "denied", |s| { s.operation(Backup, VolumePhase::Complete); s.operation(Check, VolumePhase::Failed) }, |s| s.operation(Check, VolumePhase::Complete)),
    ("backup-check nas", "own disk of b", Swarm::back_up_to_own_disk, HEALTHY),
    ("backup-check nas", "own disk of b", Swarm::back_up_to_own_disk, |s| s.change_cluster(|it| it.backup_targets[0].url = "/mnt/nas".into())),
    ("backup-overdue swarm", "overdue", |s| { s.operation(SwarmBackup, VolumePhase::Scheduled); s.world.pass(61 * SECOND) }, |s| s.change_cluster(|it| it.backup_targets.clear())),
    ("proxy swarm", "the proxy is off", |s| { s.route("off"); s.change_cluster(|it| it.spec.proxy = None) }, REMOVE),
    ("proxy b", "port 80", |s| { s.route("off"); s.proxy_error("port 80") }, |s| s.proxy_error("")),
    ("route web.example.com", "refused on port 80", |s| { s.route("off"); s.probe(ProbeOutcome::Refused) }, |s| s.probe(ProbeOutcome::Accepted)),
    ("route web.example.com", "9 of its 9", |s| { s.route("off"); s.fail_requests("b", "web.example.com") }, HEALTHY),
    ("route web.example.com", "no replicas", |s| { s.route("off"); s.change(|it| it.mode = replicated(0, "app").mode, 20); s.fail_requests("b", "web.example.com") }, HEALTHY),
    ("disk b:/data", "/data is 100% full", |s| s.health("b").disks.push(skep_cluster_api::FilesystemUsage { path: "/data".into(), used_bytes: 1, ..Default::default() }), HEALTHY),
    ("route-certificate web.example.com", "ACME is off", |s| s.route("acme"), REMOVE),
    ("route-certificate web.example.com", "expires in", |s| s.internal_route(900, 13), REMOVE),
    ("alert-target ops", "500", |s| s.target("500", false), |s| s.target("", false)),
    ("alert-target ops", "paused", |s| s.target("", true), |s| s.target("", false)),
];

#[test]
fn route_port_probe_is_repeated_after_task_switches_to_new_target_port() {
    let mut swarm = Swarm::new();
    swarm.route("off");
    let task_id = swarm.world.up("web")[0].id.clone();
    swarm.change(|spec| spec.routes = vec!["host=web.example.com,target=81,tls=off".into()], 0);
    assert_eq!(swarm.world.view.services()["web"].route_ports()[0].port, 81);
    assert_eq!(swarm.world.up("web")[0].endpoint.route_ports[0].port, 80);
    swarm.probe(ProbeOutcome::Accepted);
    swarm.run(10);
    assert_eq!(swarm.world.up("web")[0].id, task_id);
    assert!(swarm.evaluate().has_pending_checks);
    swarm.probe(ProbeOutcome::Accepted);
    assert!(!swarm.evaluate().has_pending_checks);
}

#[test]
fn status_reports_rejected_router_from_traefik_files() {
    let mut swarm = Swarm::new();
    swarm.change_cluster(|it| {
        it.spec.proxy = Some(ProxySpec { enabled: true, traefik_labels: true, ..ProxySpec::default() })
    });
    let router = [("rule", "Host(`a`)"), ("entrypoints", "web"), ("service", "absent")];
    let dynamic_options = router.map(|(key, value)| (format!("http.routers.a.{key}"), value.to_owned())).into();
    let record =
        swarm.world.view.put_record("", skep_cluster_api::TraefikConfig { dynamic_options, ..Default::default() });
    swarm.world.apply(vec![record]);
    assert_eq!(swarm.listed(), "route a");
}

#[test]
fn status_does_not_report_manager_with_full_disk_as_gone() {
    let mut swarm = Swarm::new();
    swarm.manager(ManagerReport::CannotWrite("full".into()));
    let problem = swarm.first();
    assert_eq!((problem.kind.as_str(), problem.remedy.as_str()), ("quorum", "check the disk of b"));
}

#[test]
fn every_problem_kind_has_cause_and_remedy_and_clears_after_repair() {
    let mut kinds = BTreeSet::new();
    let mut failures = Vec::new();
    for (expected, expected_cause, cause, repair) in CASES {
        let mut swarm = Swarm::new();
        cause(&mut swarm);
        let problems = swarm.evaluate().problems;
        if swarm.listed() != *expected || !problems[0].cause.contains(expected_cause) || problems[0].remedy.is_empty() {
            failures.push(format!("{expected} ({expected_cause}) did not open: {problems:?}"));
        }
        if problems.iter().any(|it| it.remedy.split(' ').any(|word| ["if", "otherwise"].contains(&word))) {
            failures.push(format!("{expected} has more than one remedy: {problems:?}"));
        }
        repair(&mut swarm);
        let after = swarm.evaluate();
        if !after.problems.is_empty() || !after.unchecked.is_empty() || problems.iter().any(|it| after.is_unknown(it)) {
            failures.push(format!("{expected} ({expected_cause}) did not end: {after:?}"));
        }
        kinds.extend(problems.iter().map(|problem| problem.kind.parse::<Kind>().unwrap()));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
    assert_eq!(Vec::from_iter(kinds), Kind::ALL);
}

fn with_volume() -> ServiceSpec {
    let mut spec = replicated(1, "app");
    spec.task.container.mounts.push(Mount { source: "data".into(), target: "/data".into(), ..Mount::default() });
    spec
}

fn with_port() -> ServiceSpec {
    let mut spec = replicated(1, "app");
    let publish_mode = skep_cluster_model::PublishMode::Host;
    spec.endpoint.ports.push(skep_cluster_model::PortConfig { target_port: 80, publish_mode, ..Default::default() });
    spec
}

/// A root certificate that expires this many days after the epoch, where the simulation begins.
fn root_pem(days: u64) -> String {
    let mut params = rcgen::CertificateParams::default();
    (params.not_before, params.not_after) = (UNIX_EPOCH.into(), (UNIX_EPOCH + Duration::from_hours(24 * days)).into());
    params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem()
}

impl Swarm {
    fn manager(&mut self, report: ManagerReport) {
        self.reports.managers.insert("b".into(), report);
    }

    fn set_root(&mut self, days: u64) {
        self.change_cluster(|cluster| cluster.root_ca.get_or_insert_default().cert_pem = root_pem(days).into_bytes());
    }

    fn find_data(&mut self, problem: DataProblem) {
        let view = self.world.view.clone();
        let data = VolumeData { problem: problem.into(), ..VolumeData::default() };
        self.world.apply(vec![view.put_record(view.volume_copies().keys().next().unwrap(), data)]);
    }

    fn run_out_of_memory(&mut self) {
        self.create(replicated(1, "app"), 70);
        self.crash(true);
        self.run(15);
    }

    /// The old tasks keep running.
    fn update(&mut self, failure_action: UpdateFailureAction, canary: u64, new_image: &'static str) {
        let order = skep_cluster_model::UpdateOrder::StartFirst;
        let config = UpdateConfig { parallelism: 1, failure_action, canary, order, ..UpdateConfig::default() };
        self.world.set_fate("bad", Fate::FailsToStart);
        self.create(ServiceSpec { update: Some(config), ..replicated(2, "app") }, 10);
        self.change(image(new_image), 30);
    }

    fn release(&mut self, number: u64, state: ReleaseState) {
        let services = vec![ReleaseService { service_id: "web".into(), ..ReleaseService::default() }];
        let release = Release { stack: "shop".into(), number, state: state.into(), services, ..Release::default() };
        self.world.apply(vec![self.world.view.put_record(&release_key("shop", number), release)]);
    }

    fn operation(&mut self, purpose: OperationPurpose, phase: VolumePhase) {
        self.change_cluster(|it| it.backup_targets = vec![BackupTarget { name: "nas".into(), ..Default::default() }]);
        self.world.pass(SECOND);
        let now_ns = self.world.now_ns();
        let schedule = if phase == VolumePhase::Scheduled { "* * * * *" } else { "" };
        self.world.apply(vec![create(VolumeOperation {
            id: now_ns.to_string(),
            phase: phase.into(),
            volumes: Vec::from_iter((purpose == Backup).then(|| "data".into())),
            backup: Some(BackupPolicy { target: "nas".into(), schedule: schedule.into(), ..BackupPolicy::default() }),
            error: "denied".into(),
            due_ns: now_ns,
            ended_ns: now_ns,
            ..VolumeOperation::with_purpose(purpose)
        })]);
    }

    fn back_up_to_own_disk(&mut self) {
        self.operation(Backup, VolumePhase::Complete);
        self.change_cluster(|it| it.backup_targets[0].url = "/backups".into());
        self.find("b", Kind::BackupCheck, "/backups", "");
    }

    fn route(&mut self, tls: &str) {
        self.change_cluster(|cluster| cluster.spec.proxy = Some(ProxySpec { enabled: true, ..ProxySpec::default() }));
        let routes = vec![format!("host=web.example.com,target=80,tls={tls}")];
        self.create(ServiceSpec { routes, ..replicated(1, "app") }, 10);
        assert!(self.evaluate().has_pending_checks, "a route that was not probed is not known to work");
        self.probe(ProbeOutcome::Accepted);
    }

    fn internal_route(&mut self, root_days: u64, leaf_days: i64) {
        self.route("internal");
        let id = RouteAuthority::INTERNAL.into();
        let root = RouteAuthority { id, cert_pem: root_pem(root_days), ..RouteAuthority::default() };
        let leaf = RouteCertificate { expires_at_ns: leaf_days * DAY, ..RouteCertificate::for_host("web.example.com") };
        self.world.apply(vec![create(root), create(leaf)]);
        self.world.pass(3600 * SECOND);
    }

    fn probe(&mut self, result: ProbeOutcome) {
        let view = &self.world.view;
        let (service, task) = (&view.services()["web"], &view.tasks()[&self.world.up("web")[0].id]);
        let results = [(service.route_ports()[0].port, result)].into();
        let probe = Probe::new(view, service, task, results, Instant::now());
        self.reports.probes.insert("web".into(), Arc::new(probe));
    }

    fn proxy_error(&mut self, error: &str) {
        self.world.change_node("b", |node| node.network_report.get_or_insert_default().proxy_error = error.into());
    }

    fn target(&mut self, error: &str, is_paused: bool) {
        let target =
            AlertTarget { id: "t".into(), name: "ops".into(), error: error.into(), is_paused, ..Default::default() };
        self.world.apply(vec![self.world.view.put_record("t", target)]);
    }
}

#[test]
fn cron_job_whose_runs_overlap_by_design_is_quiet_until_one_takes_twice_as_long() {
    let mut swarm = Swarm::new();
    swarm.create(cron("app"), 0);
    let run_for = |swarm: &mut Swarm, seconds| {
        while swarm.world.up("web").is_empty() {
            swarm.run(1);
        }
        swarm.run_expecting(seconds, "");
    };
    for seconds in [75, 110, 200] {
        run_for(&mut swarm, seconds);
        let task = swarm.world.up("web")[0].clone();
        swarm.world.machines[task.node_id.as_str()].with(&task.id, |container| container.running = false);
        swarm.run_expecting(3, "");
    }
    run_for(&mut swarm, 380);
    swarm.run(40);
    assert_eq!(swarm.listed(), "job-missed web");
}

#[test]
fn scheduled_backup_is_a_problem_only_once_its_retry_has_failed() {
    let mut swarm = Swarm::new();
    let mut fail_attempt = || {
        swarm.operation(SwarmBackup, VolumePhase::Scheduled);
        let mut run = swarm.world.view.operations().max_by_key(|run| run.due_ns).unwrap().clone();
        run.set_phase(VolumePhase::Failed);
        swarm.world.apply(vec![update(run)]);
        swarm.operation(SwarmBackup, VolumePhase::Scheduled);
        swarm.listed()
    };
    assert_eq!([fail_attempt(), fail_attempt()], ["", "backup-failed swarm"]);
}
