//! Simulation tests of backup schedules: their volumes, timing and status reports.

use skep_cluster_api::VolumeOperationKind::Move;
use skep_cluster_api::*;
use skep_cluster_store::{create, update};

use super::fixture::*;
use crate::SECOND;

#[test]
fn backup_status_is_tracked_per_node_when_two_volumes_share_a_replica_number() {
    let mut site = Site::new(database(2, &["data"]));
    let mut second = site.world.view.copies_of_volume("data").find(|copy| copy.slots == ["s.2"]).unwrap().clone();
    second.slots.insert(0, "removed.1".into());
    site.world.apply(vec![update(second.clone())]);
    assert!(site.health("data").iter().all(|health| health.is_scheduled && health.last_good_ns == 0));
    site.run_after(HOUR);
    assert_eq!(site.backups().len(), 2);
    site.world.cut(&second.node_id);
    site.run_after(DAY);
    assert_eq!(site.health("data").len(), 2);
    for health in site.health("data") {
        let is_old = site.world.now_ns() - health.last_good_ns > HOUR;
        assert_eq!([is_old, health.problem.contains("is down")], [health.copy_id == second.id; 2]);
    }
}

#[test]
fn backup_status_keeps_last_success_after_move_or_rename_but_not_for_new_data() {
    let mut site = Site::new(database(1, &["data"]));
    let saved_ns = site.back_up_by_hand().unwrap().started_ns;
    let last_good = |site: &Site| Vec::from_iter(site.health("data").iter().map(|health| health.last_good_ns));
    for node in ["node1", "node0"] {
        site.run(request(Move, "", node)).unwrap();
        site.run_after(0);
        assert_eq!((last_good(&site), &site.health("data")[0].copy_id), (vec![saved_ns], &format!("data@{node}")));
    }
    site.world.remove_service("s").unwrap();
    site.run_after(0);
    site.world.add_service("renamed", database(1, &["data"])).unwrap();
    site.run_after(0);
    assert_eq!(last_good(&site), [saved_ns]);
    site.edit_data(|data| data.identity.as_mut().unwrap().id = "empty".into());
    assert_eq!(last_good(&site), [0]);
}

#[test]
fn backup_status_ignores_skep_0_2_backup_for_volume_created_by_newer_version() {
    let mut site = Site::new(database(1, &["data"]));
    site.world.apply(vec![create(VolumeOperation {
        id: "old".into(),
        phase: VolumePhase::Complete.into(),
        volumes: vec!["data".into()],
        source: "node0".into(),
        series: "slot-1".into(),
        snapshot_id: "aa".into(),
        backup: Some(policy("data", DAILY)),
        started_ns: 7,
        ..VolumeOperation::with_purpose(OperationPurpose::Backup)
    })]);
    for (predates_ids, last_good_ns) in [(true, 7), (false, 0)] {
        site.edit_data(|data| {
            data.identity = Some(DataIdentity { id: "x".into(), predates_ids, ..Default::default() })
        });
        assert_eq!(site.health("data")[0].last_good_ns, last_good_ns);
    }
}

#[test]
fn backup_saves_writable_volumes_together_except_excluded_or_consistency_none() {
    let mut spec = database(1, &["assets", "cache", "data", "dump", "index", "wal"]);
    spec.task.container.mounts[0].read_only = true;
    spec.annotations.labels.insert("skep.backup.exclude".into(), "cache".into());
    let keep = Some(BackupRetention { daily: 7, ..Default::default() });
    spec.backups.extend([
        BackupPolicy { consistency: BackupConsistency::None.into(), ..policy("dump", DAILY) },
        BackupPolicy { consistency: BackupConsistency::Stop.into(), keep, ..policy("wal", DAILY) },
        policy("index", "0 2 * * *"),
    ]);
    let mut site = Site::new(spec);
    site.run_after(HOUR);
    site.back_up_by_hand().unwrap();
    let sets = Vec::from_iter(site.backups().iter().map(|backup| backup.volumes.join(" ")));
    assert_eq!(sets, ["data index wal", "dump", "data index wal"]);
    let merged = site.backups()[0].backup.clone().unwrap();
    assert_eq!(merged.consistency(), BackupConsistency::Stop);
    assert_eq!(merged.keep, Some(BackupRetention { last: 3, daily: 7, ..Default::default() }));
    assert_eq!(
        site.steps(VolumeAction::BackUp)[0].details.as_ref().unwrap().other_policies,
        [policy("index", "0 2 * * *")]
    );
}

#[test]
fn scheduled_backup_reports_failure_while_node_is_down_or_volume_is_missing() {
    let mut site = Site::new(database(1, &["data"]));
    site.world.cut("node0");
    site.run_after(HOUR);
    site.run_after(3 * DAY);
    assert_eq!(site.problem("data"), "backup failed: node node0 is down");
    site.world.heal("node0");
    site.run_after(0);
    assert_eq!((site.backups().len(), site.problem("data").as_str()), (1, ""));

    site.edit_data(|data| data.set_problem(DataProblem::Missing));
    site.run_after(DAY);
    for error in
        [site.problem("data"), site.back_up_by_hand().unwrap_err(), site.run(request(Move, "", "node1")).unwrap_err()]
    {
        assert!(error.contains("accept-loss"), "{error}");
    }
    site.edit_data(|data| data.set_problem(DataProblem::None));
    site.run_after(0);
    assert_eq!((site.backups().len(), site.problem("data").as_str()), (2, ""));
}

#[test]
fn failed_backup_is_retried_with_backoff_across_leaders() {
    let mut site = Site::new(database(1, &["data"]));
    site.failing.insert(VolumeAction::BackUp);
    site.run_after(HOUR);
    for seconds in [30, 120, 480, 1920, 7200, 7200, 7200] {
        let failed_ns = site.world.view.operations().map(|run| run.ended_ns).max().unwrap();
        let next = site.world.view.operations().find(|run| !run.has_ended()).unwrap();
        assert_eq!(next.due_ns, failed_ns + seconds * SECOND);
        assert_eq!(site.problem("data"), "backup failed: refused");
        site.world.change_leader(0);
        site.run_after(seconds * SECOND);
    }
    site.failing.clear();
    site.run_after(2 * HOUR);
    site.run_after(3 * HOUR);
    assert_eq!((site.backups().len(), site.problem("data").as_str()), (9, ""));
    assert_eq!(site.world.view.records::<OperationDetails>().count(), 2, "the last success and the last failure");
}

#[test]
fn backup_schedule_and_status_survive_clock_set_back() {
    let mut site = Site::new(database(1, &["data"]));
    site.world.set_clock_forward(10 * DAY);
    site.run_after(0);
    site.world.set_clock_back(10 * DAY);
    site.failing.insert(VolumeAction::BackUp);
    site.run_after(0);
    assert_eq!((site.backups().len(), site.problem("data").as_str()), (2, "backup failed: refused"));
    assert!((1..site.world.now_ns()).contains(&site.health("data")[0].last_good_ns));
    site.run_after(DAY);
    assert_eq!([VolumeAction::Check, VolumeAction::Prune].map(|action| site.steps(action).len()), [1, 1]);
}

#[test]
fn long_waiting_backup_is_reported_as_overdue() {
    let mut site = Site::new(database(1, &["data"]));
    // The node is ready, but executes no step.
    site.world.cut_off.insert("node0".into());
    site.back_up_by_hand().unwrap();
    site.run_after(HOUR);
    assert_eq!(site.problem("data"), "");
    site.run_after(HOUR);
    assert!(site.problem("data").starts_with("backup is overdue: waits for the backup"));
}

#[test]
fn backup_health_lists_policy_of_service_without_tasks() {
    let health = Site::new(database(0, &["data"])).health("data");
    assert!(matches!(health[..], [BackupHealth { is_scheduled: true, last_good_ns: 0, .. }]));
}

#[test]
fn backup_status_stays_failed_after_manual_backup_with_other_hook_or_consistency() {
    let mut spec = database(1, &["data"]);
    spec.backups[0].pre_hook = vec!["dump".into()];
    let mut site = Site::new(spec);
    site.failing.insert(VolumeAction::BackUp);
    // After three failures, the next retry is minutes away.
    (0..3).for_each(|_| site.run_after(HOUR));
    site.failing.clear();
    for weaker in [
        BackupPolicy { pre_hook: vec!["true".into()], ..policy("", "") },
        BackupPolicy { consistency: BackupConsistency::None.into(), ..policy("", "") },
    ] {
        let request = StartOperationRequest { backup: Some(weaker), ..request(VolumeOperationKind::Backup, "", "") };
        assert_eq!(site.run(request).unwrap().phase(), VolumePhase::Complete);
        assert_eq!(site.problem("data"), "backup failed: refused");
    }
    site.back_up_by_hand().unwrap();
    assert_eq!(site.problem("data"), "");
}

#[test]
fn backup_of_a_service_without_replicas_runs_no_hooks() {
    let mut spec = database(1, &["data"]);
    (spec.backups[0].pre_hook, spec.backups[0].post_hook) = (vec!["dump".into()], vec!["clean".into()]);
    let mut site = Site::new(spec);
    for (replicas, hooks) in [(1, 2), (0, 0)] {
        site.world.update_service("s", |spec| spec.mode = skep_cluster_model::Mode::Replicated(replicas)).unwrap();
        site.run_after(0);
        assert_eq!(site.back_up_by_hand().unwrap().phase(), VolumePhase::Complete);
        let sent = site.backups().pop().unwrap().backup.clone().unwrap();
        assert_eq!(sent.pre_hook.len() + sent.post_hook.len(), hooks, "{replicas} replicas");
    }
}

#[test]
fn missed_backup_with_a_pre_hook_is_not_made_up_after_a_restore() {
    let mut spec = database(1, &["data"]);
    spec.backups[0].pre_hook = vec!["dump".into()];
    let mut site = Site::new(spec);
    site.run_after(HOUR);
    site.world.cut("node0");
    site.run_after(DAY);
    site.restore(restore_request("", "node1")).unwrap();
    site.run_after(HOUR);
    assert_eq!(site.backups().len(), 1);
    site.run_after(DAY);
    assert_eq!(site.backups().len(), 2);
}

#[test]
fn scheduled_backups_remove_no_snapshot_for_a_day_after_a_restore() {
    let mut site = Site::new(database(1, &["data"]));
    site.run_after(HOUR);
    site.run_after(HOUR);
    site.restore(restore_request("", "")).unwrap();
    site.run_after(23 * HOUR);
    site.run_after(DAY);
    let has_retention = |backup: &&VolumeOperation| backup.backup.as_ref().unwrap().keep.is_some();
    assert_eq!(Vec::from_iter(site.backups().iter().map(has_retention)), [true, false, true]);
}
