//! Tests of conditions, time limits, changes by hand and atomic rollbacks.

use skep_cluster_api::{CreateNetworkRequest, NetworkSpec};
use skep_cluster_manager::control::REQUEST_METADATA;
use skep_cluster_model::testing::{Fate, image, on_network, replicated, scale};
use skep_cluster_model::{Mode, ReplicatedJob, TaskId, UpdateConfig, UpdateFailureAction, UpdateOrder};
use skep_common::ErrorKind;

use super::*;

#[test]
fn starting_a_stack_deploy_is_atomic_and_idempotent() {
    let mut site = Site::new();
    let before = site.world.transactions();
    let spec = Some(NetworkSpec { annotations: Some(annotations("back")), ..NetworkSpec::default() });
    site.resources.push(Change::CreateNetwork(CreateNetworkRequest { spec }));
    site.put_blob(BlobKind::Config, "conf", "1");
    let resources = site.resources.clone();
    let refused = site.start(&shop("m1", on_network(one("v1"), "other"))).unwrap_err();
    assert_eq!(refused.message(), "failed to create service app: network other not found");
    site.resources = resources;
    let plan = site.plan(&shop("m1", with_config(on_network(one("v1"), "back"))));
    for _ in 0..2 {
        let mut request = Request::new(plan.clone());
        request.metadata_mut().insert(REQUEST_METADATA, "key".parse().unwrap());
        assert_eq!(site.submit(request).unwrap().number, 1);
    }
    assert_eq!(site.world.transactions(), before + 1);
    assert_eq!((site.service("app").unwrap().virtual_ips().len(), site.stage("app")), (1, ReleaseStage::Waiting));
    assert_eq!(site.finish(), ReleaseState::Succeeded);
}

#[test]
fn failed_job_in_a_stack_release_blocks_only_its_dependents_and_cron_services() {
    let file = |migration: &str, version: &str| {
        let mut file = shop(migration, one("same"));
        file.extend([
            ("web", after(one(version), "app", Healthy)),
            ("report", cron(migration)),
            ("free", one(version)),
        ]);
        file
    };
    let with_new = |file| [file, vec![("new", after(one("v2"), "app", Healthy))]].concat();
    let mut site = Site::with(&file("m1", "v1"));
    assert_eq!(site.deploy(&with_new(file("bad", "v2"))), ReleaseState::Failed);
    site.ticks(10);
    assert_eq!(site.failure(), ("migrate", ReleaseFailureKind::JobFailed));
    assert_eq!(["web", "free", "new"].map(|name| site.running(name).concat()), ["v1", "v2", ""]);
    assert_eq!(site.service("report").unwrap().spec.task.container.image, "m1");
    assert_eq!(site.deploy(&with_new(file("m2", "v2"))), ReleaseState::Succeeded);
    assert_eq!(["web", "new"].map(|name| site.running(name).concat()), ["v2", "v2"]);
}

#[test]
fn stack_deploy_fails_if_job_is_manually_scaled_to_zero_but_accepts_zero_in_file() {
    let empty = Mode::ReplicatedJob(ReplicatedJob { max_concurrent: 1, total_completions: 0 });
    // A second deploy leaves the running job unchanged.
    for deploys in 1..=2 {
        let mut site = Site::with(&shop("m1", one("v1")));
        let mut file = shop("endless", one("v2"));
        for _ in 0..deploys {
            site.start(&file).unwrap();
            site.ticks(5);
        }
        site.world.update_service(&site.id("migrate"), |spec| spec.mode = empty).unwrap();
        assert_eq!(site.finish(), ReleaseState::Failed);
        assert_eq!(site.failure(), ("migrate", ReleaseFailureKind::Refused));
        assert_eq!(site.running("app"), ["v1"]);
        file.iter_mut().find(|(name, _)| *name == "migrate").unwrap().1.mode = empty;
        assert_eq!(site.deploy(&file), ReleaseState::Succeeded);
    }
}

#[test]
fn stack_deploy_makes_no_store_writes_and_does_not_poll_while_waiting_for_a_job() {
    let mut site = Site::with(&shop("m1", one("v1")));
    site.start(&shop("endless", one("v2"))).unwrap();
    site.ticks(10);
    let before = site.world.transactions();
    site.ticks(60);
    assert_eq!((site.world.transactions(), site.release().state()), (before, ReleaseState::Running));
    assert_eq!(site.driver.step().now_or_never(), Some(None));
}

#[test]
fn release_timeout_survives_elections_and_clock_skew() {
    let mut site = Site::with(&shop("m1", one("v1")));
    site.options.timeout_ns = 40 * SECOND;
    site.start(&shop("endless", one("v2"))).unwrap();
    for _ in 0..3 {
        site.ticks(12);
        site.world.change_leader(3600 * SECOND);
        site.driver = site.world.control.release_driver();
    }
    assert_eq!(site.release().state(), ReleaseState::Running);
    site.world.set_clock_back(9000 * SECOND);
    site.ticks(12);
    assert_eq!((site.failure(), site.stage("app")), (("migrate", ReleaseFailureKind::Timeout), ReleaseStage::Skipped));
    assert!(site.release().failure.as_ref().unwrap().cause.starts_with("timed out: "));
}

#[test]
fn stack_deploy_does_not_time_out_while_canary_awaits_promotion() {
    let update = Some(UpdateConfig { canary: 1, ..UpdateConfig::default() });
    let file =
        |image| [("api", ServiceSpec { update, ..replicated(2, image) }), ("web", after(one(image), "api", Healthy))];
    let mut site = Site::with(&file("v1"));
    (site.options.timeout_ns, site.options.atomic) = (50 * SECOND, true);
    site.start(&file("v2")).unwrap();
    site.ticks(80);
    assert_eq!([site.stage("api"), site.stage("web")], [ReleaseStage::Canary, ReleaseStage::Waiting]);
    site.world.promote_service(&site.id("api")).unwrap();
    assert_eq!(site.finish(), ReleaseState::Succeeded);
    site.options.rollback_to = 1;
    assert_eq!(site.deploy(&file("v1")), ReleaseState::Succeeded, "a rollback has no canary");
}

#[test]
fn stack_deploy_keeps_concurrent_scaling_and_fails_on_concurrent_image_change() {
    let mut site = Site::with(&shop("m1", one("v1")));
    site.start(&shop("m2", one("v2"))).unwrap();
    site.world.update_service(&site.id("app"), scale(2)).unwrap();
    assert_eq!((site.finish(), site.running("app")), (ReleaseState::Succeeded, vec!["v2"; 2]));
    site.options.atomic = true;
    site.start(&shop("m1", one("v3"))).unwrap();
    site.world.update_service(&site.id("app"), image("hotfix")).unwrap();
    assert_eq!((site.finish(), site.failure()), (ReleaseState::Failed, ("app", ReleaseFailureKind::Refused)));
    assert_eq!(site.service("app").unwrap().spec.task.container.image, "hotfix");
}

#[test]
fn new_stack_deploy_cancels_pending_one_and_outdated_deploy_request_is_rejected() {
    let mut site = Site::with(&shop("m1", one("v1")));
    site.start(&shop("m2", one("v2"))).unwrap();
    assert_eq!((site.deploy(&shop("m2", one("v1"))), site.running("app")), (ReleaseState::Succeeded, vec!["v1"]));
    assert_eq!(site.world.view.releases_of(STACK)[1].state(), ReleaseState::Superseded);
    site.start(&shop("m1", one("v3"))).unwrap();
    let stale = site.plan(&shop("m1", one("v1")));
    site.finish();
    assert_eq!(site.submit(Request::new(stale)).unwrap_err().kind(), ErrorKind::OutOfSequence);
}

#[test]
fn atomic_stack_deploy_rolls_back_to_what_served_without_rerunning_jobs() {
    let file = |migration, app| [shop(migration, one(app)), vec![("worker", with_config(one("w")))]].concat();
    let mut site = Site::new();
    site.put_blob(BlobKind::Config, "conf", "1");
    assert_eq!(site.deploy(&file("m1", "v1")), ReleaseState::Succeeded);
    let specs = |site: &Site| ["migrate", "app", "worker"].map(|name| site.service(name).unwrap().spec.clone());
    let mut good = specs(&site);
    site.put_blob(BlobKind::Config, "conf", "2");
    assert_eq!(site.deploy(&file("bad", "v2")), ReleaseState::Failed);
    good[2].task.container.configs[0].version = 2;
    site.put_blob(BlobKind::Config, "conf", "3");
    site.options.atomic = true;
    site.world.set_fate("m1", Fate::Fails);
    assert_eq!(site.deploy(&[file("m2", "v3"), vec![("new", one("missing"))]].concat()), ReleaseState::RolledBack);
    assert_eq!(site.failure(), ("new", ReleaseFailureKind::TasksFailed));
    assert_eq!((specs(&site), site.running("app"), site.service("new")), (good, vec!["v1"], None));
    assert_eq!(site.world.view.blobs_named("conf").next().unwrap().version, 2);
}

#[test]
fn automatic_service_rollback_rolls_back_the_whole_atomic_release() {
    let careful = |image| with_policy(one(image), UpdateOrder::StartFirst, UpdateFailureAction::Rollback);
    let mut site = Site::with(&[("web", careful("v1")), ("worker", one("v1"))]);
    site.options.atomic = true;
    assert_eq!(site.deploy(&[("web", careful("bad")), ("worker", one("v2"))]), ReleaseState::RolledBack);
    assert_eq!((site.failure(), site.running("worker")), (("web", ReleaseFailureKind::RolledBack), vec!["v1"]));
}

#[test]
fn release_fails_when_its_rollback_cannot_converge() {
    let mut site = Site::with(&[("web", one("v1"))]);
    site.options.atomic = true;
    site.world.set_fate("v1", Fate::IsRejected);
    assert_eq!(site.deploy(&[("web", one("bad"))]), ReleaseState::Failed);
    assert_eq!(site.release().rollback_failure.as_ref().unwrap().service, "web");
}

#[test]
fn failed_atomic_deploy_leaves_services_in_place_if_no_earlier_deploy_succeeded() {
    let file = |migration| [shop(migration, one("v1")), vec![("db", one("db"))]].concat();
    let mut site = Site::new();
    assert_eq!(site.deploy(&file("bad")), ReleaseState::Failed);
    site.options.atomic = true;
    assert_eq!(site.deploy(&file("missing")), ReleaseState::Failed);
    site.ticks(10);
    assert_eq!([site.running("db").len(), site.running("app").len()], [1, 0]);
}

#[test]
fn large_stack_deploy_is_split_into_multiple_store_transactions() {
    let mut site = Site::new();
    let names = Vec::from_iter((0..12).map(|number| format!("s{number}")));
    let mut spec = one("v1");
    spec.task.container.env = vec![format!("A={}", "x".repeat(100_000)); 5];
    names[..3].iter().for_each(|name| site.put_blob(BlobKind::Config, name, vec![1; 900_000]));
    let before = site.world.transactions();
    let plan = site.plan(&Vec::from_iter(names.iter().map(|name| (name.as_str(), spec.clone()))));
    site.submit(Request::new(StartReleaseRequest { document: Vec::new(), ..plan })).unwrap();
    assert_eq!((site.world.view.services().len(), site.world.transactions() - before), (12, 5));
}

#[test]
fn atomic_stack_deploy_rolls_back_if_an_already_updated_service_starts_crash_looping() {
    let mut site = Site::with(&[("web", one("v1"))]);
    site.options.atomic = true;
    site.start(&[("web", one("v2")), ("import", job("endless"))]).unwrap();
    site.ticks(40);
    assert_eq!(site.stage("web"), ReleaseStage::Done);
    site.world.set_fate("v2", Fate::Fails);
    for task in site.world.up(&site.id("web")) {
        site.world.machines[task.node_id.as_str()].with(&task.id, |it| (it.running, it.exit_code) = (false, 1));
    }
    site.ticks(120);
    assert_eq!(site.running("web"), ["v1"]);
    complete(&site, &site.world.up(&site.id("import"))[0].id);
    assert_eq!((site.finish(), site.service("import")), (ReleaseState::RolledBack, None));
}

#[test]
fn atomic_release_returns_to_what_served_although_no_release_has_succeeded_since() {
    let mut homeless = one("x");
    homeless.task.placement.constraints = vec!["node.hostname==nowhere".into()];
    let mut site = Site::with(&[("web", one("v1"))]);
    site.options = ReleaseOptions::default();
    for image in ["v2", "v3"] {
        site.start(&[("web", one(image)), ("other", homeless.clone())]).unwrap();
        site.ticks(30);
    }
    site.options = ReleaseOptions { atomic: true, progress_timeout_ns: 20 * SECOND, ..ReleaseOptions::default() };
    assert_eq!(site.deploy(&[("web", one("bad")), ("other", homeless)]), ReleaseState::RolledBack);
    assert_eq!(site.running("web"), ["v3"]);
}

#[test]
fn atomic_rollback_of_a_start_first_update_keeps_the_service_up() {
    let web = |image| with_policy(one(image), UpdateOrder::StartFirst, UpdateFailureAction::Pause);
    let file = |image, worker| [("web", web(image)), ("worker", after(one(worker), "web", Healthy))];
    let mut site = Site::with(&file("v1", "v1"));
    site.options.atomic = true;
    site.start(&file("v2", "bad")).unwrap();
    assert_eq!(site.finish_checking(|site| assert!(!site.running("web").is_empty())), ReleaseState::RolledBack);
    assert_eq!(site.running("web"), ["v1"]);
}

#[test]
fn config_that_tasks_get_in_place_waits_for_the_migration() {
    let mut app = with_config(one("v1"));
    app.task.container.configs[0].on_change = "none".into();
    let mut site = Site::new();
    let content = |site: &Site| {
        let containers = site.world.machines.values().flat_map(|machine| machine.containers().into_values());
        Vec::from_iter(containers.filter(|it| it.running && it.image == "v1").flat_map(|it| it.blobs[0].data.to_vec()))
    };
    site.put_blob(BlobKind::Config, "conf", "1");
    assert_eq!(site.deploy(&shop("m1", app.clone())), ReleaseState::Succeeded);
    site.put_blob(BlobKind::Config, "conf", "2");
    site.start(&shop("missing", app.clone())).unwrap();
    assert_eq!(site.finish_checking(|site| assert_eq!(content(site), b"1")), ReleaseState::Failed);
    site.put_blob(BlobKind::Config, "conf", "2");
    assert_eq!(site.deploy(&shop("m2", app)), ReleaseState::Succeeded);
    assert_eq!(content(&site), b"2");
}

#[test]
fn release_fails_if_a_paused_node_keeps_a_task_at_the_old_version() {
    let global = |image| ServiceSpec { mode: Mode::Global, ..one(image) };
    let mut site = Site::with(&[("web", global("v1"))]);
    site.world.set_availability("node1", skep_cluster_model::NodeAvailability::Pause).unwrap();
    assert_eq!(site.deploy(&[("web", global("v2"))]), ReleaseState::Failed);
    let message = &site.release().services[0].message;
    assert!(message.contains("keeps its old version, because node1 takes no new tasks"), "{message}");
}

/// A site whose deploy has started the migration "slow", and that migration's task.
fn site_with_running_migration(options: impl FnOnce(&mut ReleaseOptions), worker: &str) -> (Site, TaskId) {
    let file = |migration, app, worker| [shop(migration, one(app)), vec![("worker", one(worker))]].concat();
    let mut site = Site::with(&file("m1", "v1", "w1"));
    options(&mut site.options);
    site.start(&file("slow", "v2", worker)).unwrap();
    site.ticks(3);
    let task = site.world.up(&site.id("migrate"))[0].id.clone();
    (site, task)
}

fn complete(site: &Site, task: &TaskId) {
    let machine = &site.world.machines[site.world.view.tasks()[task].node_id.as_str()];
    machine.with(task, |container| (container.running, container.exit_code) = (false, 0));
}

#[test]
fn new_deploy_waits_for_a_running_migration_without_a_stall() {
    let (mut site, task) = site_with_running_migration(|options| options.atomic = true, "w1");
    site.start(&shop("m2", one("v3"))).unwrap();
    site.ticks(60);
    assert_eq!((site.running("migrate"), site.running("app")), (vec!["slow"], vec!["v1"]));
    let problems =
        skep_cluster_manager::status::problems::evaluate(&site.world.view, &Default::default(), site.world.now_ns())
            .problems;
    assert!(problems.iter().all(|it| it.kind != "update-waiting"), "{problems:?}");
    complete(&site, &task);
    assert_eq!((site.finish(), site.running("app")), (ReleaseState::Succeeded, vec!["v3"]));
}

#[test]
fn atomic_rollback_for_another_service_lets_a_running_migration_end() {
    let (mut site, task) = site_with_running_migration(|options| options.atomic = true, "missing");
    site.ticks(90);
    assert_eq!(site.release().state(), ReleaseState::RollingBack);
    assert_eq!((site.running("migrate"), site.running("worker")), (vec!["slow"], vec!["w1"]));
    complete(&site, &task);
    assert_eq!((site.finish(), site.running("app")), (ReleaseState::RolledBack, vec!["v1"]));
}

#[test]
fn timeout_ends_a_hung_migration_also_during_the_rollback() {
    for worker in ["w1", "missing"] {
        let (mut site, _) = site_with_running_migration(|it| (it.atomic, it.timeout_ns) = (true, 100 * SECOND), worker);
        assert_eq!(site.finish(), ReleaseState::RolledBack);
        site.ticks(3);
        assert_eq!(site.running("migrate"), [""; 0]);
    }
}

#[test]
fn stack_rollback_stops_a_running_migration() {
    let (mut site, _) = site_with_running_migration(|_| {}, "w1");
    site.options.rollback_to = 1;
    assert_eq!(site.deploy(&shop("m1", one("v1"))), ReleaseState::Succeeded);
    site.ticks(3);
    assert_eq!(site.running("migrate"), [""; 0]);
}

#[test]
fn timeout_leaves_the_migration_of_an_earlier_release_running() {
    let (mut site, _) = site_with_running_migration(|options| options.atomic = true, "w1");
    site.options.timeout_ns = 20 * SECOND;
    site.start(&shop("m2", one("v3"))).unwrap();
    site.ticks(60);
    assert_eq!((site.release().state(), site.running("migrate")), (ReleaseState::Failed, vec!["slow"]));
    assert_eq!(site.running("app"), ["v1"]);
}

#[test]
fn renamed_migration_waits_for_the_run_that_has_its_mount() {
    let file = |name, image| {
        let mut job = shop(image, one("v1")).into_iter().find(|(name, _)| *name == "migrate").unwrap().1;
        let bind = skep_cluster_api::MountType::Bind.into();
        let mount =
            skep_cluster_api::Mount { r#type: bind, source: "/m".into(), target: "/m".into(), ..Default::default() };
        job.task.container.mounts.push(mount);
        [(name, job)]
    };
    let mut site = Site::with(&file("old", "m1"));
    site.start(&file("old", "slow")).unwrap();
    site.ticks(3);
    let task = site.world.up(&site.id("old"))[0].id.clone();
    site.start(&file("new", "slow")).unwrap();
    site.ticks(60);
    assert_eq!((site.running("old"), site.running("new")), (vec!["slow"], vec![]));
    complete(&site, &task);
    site.ticks(5);
    assert_eq!(site.running("new"), ["slow"]);
}

#[test]
fn prune_waits_for_a_running_migration() {
    let (mut site, task) = site_with_running_migration(|options| options.atomic = true, "w1");
    site.start(&[("worker", one("w1"))]).unwrap();
    site.ticks(60);
    assert_eq!(site.running("migrate"), ["slow"]);
    complete(&site, &task);
    assert_eq!(site.finish(), ReleaseState::Succeeded);
}

#[test]
fn global_service_keeps_serving_while_its_release_leaves_it_no_node() {
    let mut web = ServiceSpec { mode: Mode::Global, ..one("v1") };
    let mut site = Site::with(&[("web", web.clone())]);
    site.options.atomic = true;
    web.task.placement.constraints = vec!["node.labels.typo==1".into()];
    site.start(&[("web", web)]).unwrap();
    assert_eq!(site.finish_checking(|site| assert_eq!(site.running("web").len(), 2)), ReleaseState::RolledBack);
}
