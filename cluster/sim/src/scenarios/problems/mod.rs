//! Tests of the judgement, on the simulated swarm with reports that the tests write.

mod kinds;
mod merging;
mod remedies;
mod services;

use std::sync::Arc;

use skep_cluster_api::{
    FilesystemUsage, NodeFinding, NodeFindings, NodeHealth, Problem, ProblemSettings, RouteRequests,
};
use skep_cluster_manager::routes::RouteResolver;
use skep_cluster_manager::status::node_reports::NodeReport;
use skep_cluster_manager::status::problems::managers::ManagerReport;
use skep_cluster_manager::status::problems::{Evaluation, Reports, evaluate, merge};
use skep_cluster_model::problem_kind::Kind;
use skep_cluster_model::testing::{Fate, image, replicated};
use skep_cluster_model::{
    Cluster, ContainerStatus, Mode, Overlap, ReplicatedJob, RestartCondition, RestartPolicy, Schedule, ServiceSpec,
    TaskState,
};
use skep_cluster_store::update;

use crate::{SECOND, World};

const DAY: i64 = 86_400 * SECOND;

/// Three healthy managers: a, b and c. Tasks of the image "bad" fail, and those of "done" complete.
struct Swarm {
    world: World,
    reports: Reports,
}

impl Swarm {
    fn new() -> Self {
        let mut swarm = Self { world: World::new(0, 1), reports: Reports::default() };
        swarm.change_cluster(|cluster| cluster.level = skep_cluster_model::version::LEVEL);
        ["a", "b", "c"].into_iter().for_each(|id| swarm.world.add_node(id));
        swarm.world.set_fate("bad", Fate::Fails);
        swarm.world.set_fate("done", Fate::Completes);
        swarm.report_health();
        swarm
    }

    fn report_health(&mut self) {
        let disk = FilesystemUsage { path: "/data".into(), used_bytes: 89, available_bytes: 11, ..Default::default() };
        let health = NodeHealth { disks: vec![disk], certificate_expires_ns: 90 * DAY, ..NodeHealth::default() };
        for id in self.world.view.nodes().keys() {
            let report = NodeReport {
                health: Some(health.clone()),
                findings: Some(NodeFindings::default()),
                ..NodeReport::default()
            };
            self.reports.nodes.insert(id.clone(), Arc::new(report));
            self.reports.managers.insert(id.clone(), ManagerReport::Working);
        }
    }

    fn report(&mut self, node: &str) -> &mut NodeReport {
        Arc::make_mut(self.reports.nodes.get_mut(node).unwrap())
    }

    fn health(&mut self, node: &str) -> &mut NodeHealth {
        self.report(node).health.as_mut().unwrap()
    }

    /// Adds a finding to a node's report.
    fn find(&mut self, node: &str, kind: Kind, subject: &str, cause: &str) {
        let (kind, subject, cause) = (kind.name().into(), subject.into(), cause.into());
        let finding = NodeFinding { kind, subject, cause, remedy: "repair it".into(), age_ns: 0 };
        self.report(node).findings.as_mut().unwrap().findings.push(finding);
    }

    fn fail_requests(&mut self, node: &str, route: &str) {
        let last_failure_ns = self.world.now_ns();
        let requests = RouteRequests { route: route.into(), served: 0, failed: 9, last_status: 500, last_failure_ns };
        self.health(node).recent_requests.push(requests);
    }

    /// Adds a finding about the first task of "web".
    fn find_in_task(&mut self, kind: Kind, cause: &str) {
        let (node, task) = self.world.up("web").first().map(|it| (it.node_id.clone(), it.id.clone())).unwrap();
        self.find(&node, kind, &task, cause);
    }

    fn run(&mut self, seconds: usize) {
        for _ in 0..seconds {
            self.world.tick();
            self.reports.failures.record(&self.world.view);
        }
    }

    /// Runs, and checks the list at every second.
    #[track_caller]
    fn run_expecting(&mut self, seconds: usize, expected: &str) {
        for second in 0..seconds {
            assert_eq!(self.listed(), expected, "after {second} s: {:#?}", self.evaluate().problems);
            self.run(1);
        }
    }

    fn create(&mut self, spec: ServiceSpec, seconds: usize) {
        self.world.add_service("web", spec).unwrap();
        self.run(seconds);
    }

    fn change(&mut self, change: impl Fn(&mut ServiceSpec), seconds: usize) {
        self.world.update_service("web", change).unwrap();
        self.run(seconds);
    }

    fn change_cluster(&mut self, change: impl FnOnce(&mut Cluster)) {
        let mut cluster = Cluster::clone(self.world.view.cluster().unwrap());
        change(&mut cluster);
        self.world.apply(vec![update(cluster)]);
    }

    fn crash(&mut self, oom_killed: bool) {
        let now_ns = self.world.now_ns();
        let mut task = self.world.up("web")[0].with_later_state(TaskState::Failed, "failed", now_ns).unwrap();
        (task.status.applied_at_ns, task.status.err) = (now_ns, "exit 137".into());
        task.status.container = Some(ContainerStatus { oom_killed, ..ContainerStatus::default() });
        self.world.apply(vec![update(task)]);
        self.reports.failures.record(&self.world.view);
    }

    fn evaluate(&self) -> Evaluation {
        let routes = RouteResolver::default().resolve(&self.world.view);
        evaluate(&self.world.view, &Reports { routes, ..self.reports.clone() }, self.world.now_ns())
    }

    /// "KIND OBJECT" of each problem, with commas.
    fn listed(&self) -> String {
        Vec::from_iter(self.evaluate().problems.iter().map(|it| format!("{} {}", it.kind, it.object))).join(", ")
    }

    fn first(&self) -> Problem {
        self.evaluate().problems.remove(0)
    }

    fn state(&self) -> &'static str {
        self.evaluate().services["web"].state.name()
    }
}

fn job(image: &str) -> ServiceSpec {
    let mut spec = replicated(1, image);
    spec.mode = Mode::ReplicatedJob(ReplicatedJob { max_concurrent: 1, total_completions: 1 });
    spec.task.restart = Some(RestartPolicy { condition: RestartCondition::None, ..RestartPolicy::default() });
    spec
}

fn cron(image: &str) -> ServiceSpec {
    let schedule = Schedule { cron: "* * * * *".into(), overlap: Overlap::Forbid, ..Schedule::default() };
    ServiceSpec { schedule: Some(schedule), ..job(image) }
}

fn placed(mut spec: ServiceSpec, node: &str) -> ServiceSpec {
    spec.task.placement.constraints = vec![format!("node.id=={node}")];
    spec
}

#[test]
fn missing_node_report_leaves_problem_state_unknown() {
    let mut swarm = Swarm::new();
    swarm.health("b").disks[0].available_bytes = 0;
    let problem = swarm.first();
    let outcome = |swarm: &Swarm| {
        let found = swarm.evaluate();
        (found.is_unknown(&problem), found.unchecked.len(), found.has_pending_checks)
    };
    assert_eq!(outcome(&swarm), (false, 0, false));
    swarm.report("b").health = None;
    assert_eq!(outcome(&swarm), (true, 1, false), "an old release");
    swarm.reports.nodes.remove("b");
    assert_eq!(outcome(&swarm), (true, 1, true), "a new leader");
    swarm.world.cut("b");
    assert_eq!(outcome(&swarm), (true, 0, false));
    swarm.world.change_node("b", |node| node.set_condition(skep_cluster_model::NodeCondition::Left, "gone"));
    assert_eq!((outcome(&swarm), swarm.listed()), ((false, 0, false), String::new()));
}

#[test]
fn status_reports_disk_problem_at_configured_threshold_instead_of_default() {
    let mut swarm = Swarm::new();
    let settings = ProblemSettings { threshold: Some(89), delay_ns: None };
    swarm.world.apply(vec![swarm.world.view.put_record(Kind::Disk.name(), settings)]);
    assert_eq!(swarm.listed(), "disk a, disk b, disk c");
    assert!(Kind::Disk.check_threshold(101).is_err() && Kind::NodeDown.check_threshold(1).is_err());
}

#[test]
fn status_reports_short_lived_node_certificate_only_if_renewal_is_late() {
    let mut swarm = Swarm::new();
    swarm.change_cluster(|cluster| cluster.spec.node_cert_expiry_ns = 3600 * SECOND);
    swarm.health("a").certificate_expires_ns = swarm.world.now_ns() + 720 * SECOND;
    assert_eq!(swarm.listed(), "");
    swarm.world.pass(180 * SECOND);
    assert_eq!(swarm.listed(), "node-certificate a");
}

#[test]
fn hostile_node_report_yields_short_printable_problem_text() {
    let mut swarm = Swarm::new();
    swarm.report("a").clock_offset_ns = i64::MIN;
    let health = swarm.health("a");
    (health.network_error, health.certificate_expires_ns) = ("é\n\u{1b}[2J".repeat(9000), i64::MIN);
    (health.disks[0].used_bytes, health.disks[0].available_bytes) = (u64::MAX, 1);
    assert_eq!(swarm.listed(), "node-network a, disk a, clock a, node-certificate a");
    let cause = swarm.first().cause;
    assert!(cause.chars().count() <= 1000 && !cause.contains(char::is_control));
}

#[test]
fn manual_and_prometheus_rules_list_every_problem_kind_with_delay() {
    let page = include_str!("../../../../../docs/reference/problems.md");
    let rules = include_str!("../../../../../docs/reference/prometheus-rules.yml");
    for kind in Kind::ALL {
        let delay = format!("{}m", kind.default_delay_ns() / SECOND / 60);
        assert!(page.contains(&format!("| `{kind}` | {delay} |")), "{kind}");
        let mut lines = rules.lines().skip_while(|line| !line.split(['"', '|']).any(|word| word == kind.name()));
        assert_eq!(lines.nth(1).map(str::trim), Some(&*format!("for: {delay}")), "{kind}");
    }
}
