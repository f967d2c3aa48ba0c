//! Simulation tests of checks, prunes and verifications.

use skep_cluster_api::backup_control_server::BackupControl;
use skep_cluster_api::volume_control_server::VolumeControl;
use skep_cluster_api::*;
use skep_cluster_model::ServiceSpec;
use tonic::Request;

use super::fixture::*;

#[test]
fn backup_check_marks_backup_with_corrupt_snapshot_failed_until_next_success() {
    let mut site = Site::new(database(1, &["data", "wal"]));
    site.run_after(HOUR);
    site.damaged = vec![site.listing.0.lock().unwrap()[1].id.clone()];
    site.failing.insert(VolumeAction::BackUp);
    assert!(site.check().unwrap().error.contains("damaged"));
    assert_eq!((site.backups().len(), site.health("data")[0].last_good_ns), (2, 0));
    assert!(site.problem("data").starts_with("backup failed") && site.problem("").starts_with("check failed"));
    assert!(site.restore(restore_request("", "")).unwrap_err().contains("is damaged"));
    site.failing.clear();
    site.run_after(HOUR);
    assert_eq!([site.problem("data"), site.problem("wal"), site.problem("")], [""; 3]);
    site.restore(restore_request("", "")).unwrap();
}

#[test]
fn daily_backup_check_detects_missing_and_reappearing_snapshot() {
    let mut site = Site::new(ServiceSpec { backups: Vec::new(), ..database(1, &["data"]) });
    site.back_up_by_hand().unwrap();
    let saved = site.back_up_by_hand().unwrap();
    // Remove the oldest snapshot, as retention does.
    site.listing.0.lock().unwrap().remove(0);
    assert_eq!(site.check().unwrap().phase(), VolumePhase::Complete);
    let entry = site.listing.0.lock().unwrap().remove(0);
    site.run_after(DAY);
    assert!(site.problem("data").contains("is damaged or missing") && site.health("data")[0].last_good_ns == 0);
    site.listing.0.lock().unwrap().push(entry);
    site.run_after(HOUR);
    assert_eq!((site.problem("data").as_str(), site.health("data")[0].last_good_ns), ("", saved.started_ns));
}

#[test]
fn backup_target_url_change_invalidates_earlier_backups() {
    let mut site = Site::new(database(1, &["data"]));
    let old = site.back_up_by_hand().unwrap();
    site.listing.0.lock().unwrap().clear();
    let target = Some(BackupTarget { url: "/new".into(), ..site.world.view.backup_targets()[0].clone() });
    let request = Request::new(PutBackupTargetRequest { target, replace: true });
    call(&mut site.world, async |it| VolumeControl::put_backup_target(it, request).await).unwrap();
    assert_eq!(site.outcome(&old.id).phase(), VolumePhase::Failed);
    assert_eq!((site.backups().len(), site.problem("data") + &site.problem("")), (2, String::new()));
}

#[test]
fn failed_backup_check_or_prune_is_reported_and_retried() {
    for (action, problem) in
        [(VolumeAction::Check, "check failed: refused"), (VolumeAction::Prune, "prune failed: refused")]
    {
        let mut site = Site::new(database(1, &["data"]));
        site.run_after(HOUR);
        site.failing.insert(action);
        site.run_after(DAY);
        assert_eq!(site.problem("data"), problem);
        site.failing.clear();
        site.run_after(HOUR);
        assert_eq!(site.problem("data"), "");
    }
}

fn with_labels(labels: &[(&str, &str)]) -> ServiceSpec {
    let mut spec = database(1, &["data", "wal{{.Task.Slot}}"]);
    spec.task.container.mounts[1].target = "/wal".into();
    spec.annotations.labels.extend(labels.iter().map(|(key, value)| (format!("skep.backup.{key}"), (*value).into())));
    spec
}

#[test]
fn scheduled_verify_tests_last_backup_and_reports_failure_until_success() {
    let mut site = Site::new(with_labels(&[("verify.schedule", DAILY), ("verify.command", "check-db")]));
    site.failing.insert(VolumeAction::Verify);
    site.run_after(HOUR);
    let VolumeStep { details: Some(details), task: Some(task), .. } = site.steps(VolumeAction::Verify)[0].clone()
    else {
        panic!()
    };
    assert_eq!(details.command, ["/bin/sh", "-c", "check-db"]);
    assert_eq!(
        Vec::from_iter(details.items.into_iter().flat_map(|item| item.snapshot)),
        *site.listing.0.lock().unwrap()
    );
    assert_eq!(task.spec.unwrap().container.unwrap().mounts[1].source, "wal1");
    site.back_up_by_hand().unwrap();
    site.restore(restore_request("", "")).unwrap();
    assert_eq!(site.problem("wal1"), "verify failed: refused");
    site.failing.clear();
    site.run_after(HOUR);
    assert_eq!(site.problem("wal1"), "");
}

#[test]
fn manual_backup_verification_keeps_output_and_stops_no_task() {
    let mut site = Site::new(with_labels(&[]));
    site.back_up_by_hand().unwrap();
    site.failing.insert(VolumeAction::Verify);
    let mut verify = |service: &str, command: Vec<String>| {
        let (volume, target, service) = ("data".into(), TARGET.into(), service.into());
        let request =
            StartVerificationRequest { volume, target, service, command, node: "node1".into(), ..Default::default() };
        call(&mut site.world, async |it| BackupControl::start_verification(it, Request::new(request)).await)
    };
    assert!(verify("", Vec::new()).unwrap_err().contains("no command"));
    assert!(verify("other", Vec::new()).unwrap_err().contains("no service other"));
    let id = verify("", vec!["false".into()]).unwrap().ids.remove(0);
    assert_eq!(site.outcome(&id).kind_name(), "verify");
    assert_eq!(site.world.view.record::<OperationDetails>(&id).unwrap().output, "output");
    assert_eq!((site.problem("data").as_str(), site.world.view.tasks().len()), ("verify failed: refused", 1));
    site.back_up_by_hand().unwrap();
    assert_eq!(site.problem("data"), "");
}

#[test]
fn service_with_invalid_or_incomplete_backup_labels_is_rejected() {
    let mut site = Site::new(with_labels(&[]));
    let command = ("verify.command", "true");
    for (labels, reason) in [
        (&[("verify.schedule", DAILY)][..], "needs the label skep.backup.verify.command"),
        (&[command, ("verify.schedule", "daily")], "invalid schedule"),
        (&[command, ("verify.schedule", DAILY), ("verify.time-zone", "Mars")], "unknown time zone"),
        (&[command, ("verify.timeout", "soon")], "verify.timeout"),
        (&[("verify.comand", "true")], "use one of"),
        (&[("exclude", "data, cache")], "does not mount a local volume cache"),
    ] {
        let refusal = site.world.add_service("other", with_labels(labels)).unwrap_err();
        assert!(refusal.message().contains(reason), "{refusal}");
    }
}

#[test]
fn backup_verify_error_persists_after_verifying_older_snapshot_or_other_command() {
    let mut site = Site::new(with_labels(&[("verify.command", "check-db")]));
    let older = site.back_up_by_hand().unwrap().snapshot_id;
    site.back_up_by_hand().unwrap();
    let problem_after = |site: &mut Site, snapshot: &str, command: Vec<String>| {
        let (volume, target, snapshot) = ("data".into(), TARGET.into(), snapshot.into());
        let request =
            Request::new(StartVerificationRequest { volume, target, snapshot, command, ..Default::default() });
        call(&mut site.world, async |it| BackupControl::start_verification(it, request).await).unwrap();
        site.run_after(0);
        site.problem("data")
    };
    site.failing.insert(VolumeAction::Verify);
    assert_eq!(problem_after(&mut site, "", Vec::new()), "verify failed: refused");
    site.failing.clear();
    assert_eq!(problem_after(&mut site, &older, Vec::new()), "verify failed: refused");
    assert_eq!(problem_after(&mut site, "", vec!["ls".into()]), "verify failed: refused");
    assert_eq!(problem_after(&mut site, "", Vec::new()), "");
    assert_eq!(problem_after(&mut site, &older, Vec::new()), "");
    site.run_after(HOUR / 4);
    assert_eq!(site.problem("data"), "", "the verification that ended the failure is kept");
}
