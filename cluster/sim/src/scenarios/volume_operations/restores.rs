//! Simulation tests of restores and of restored swarms.

use skep_cluster_api::VolumeOperationKind::{Move, Prune, SwarmBackup};
use skep_cluster_api::backup_control_server::BackupControl;
use skep_cluster_api::*;
use skep_cluster_manager::volumes::distrust_saved_volumes;
use skep_cluster_manager::volumes::steps::build_step;
use skep_cluster_model::catalog::Snapshot;
use tonic::Request;

use super::fixture::*;
use crate::SECOND;

fn snapshot_ids(plan: &StartRestoreResponse) -> Vec<&str> {
    plan.items.iter().flat_map(|item| &item.snapshot).map(|entry| entry.id.as_str()).collect()
}

#[test]
fn volume_restore_stops_task_once_to_restore_all_volumes_backed_up_together() {
    let mut site = Site::new(database(1, &["data", "wal"]));
    site.run_after(HOUR);
    assert!(site.backups()[0].note.starts_with("includes wal"));
    let version = site.world.view.version();
    let dry_run = StartRestoreRequest { is_dry_run: true, ..restore_request("", "") };
    let planned = site.restore(dry_run.clone()).unwrap();
    let part = site.restore(StartRestoreRequest { is_single_volume: true, ..dry_run }).unwrap();
    assert!(part.items.len() == 1 && part.notes.concat().contains("volume wal is not restored"));
    assert_eq!(site.world.view.version(), version);

    site.restore(restore_request("", "")).unwrap();
    let installed = &site.steps(VolumeAction::Install)[0].details.as_ref().unwrap().items;
    assert_eq!((installed, installed.len(), planned.slots.concat().as_str()), (&planned.items, 2, "s.1"));
    assert_eq!((site.world.view.tasks().len(), site.world.up("s").len()), (2, 1));
}

#[test]
fn restore_keeps_data_of_services_with_same_volume_name_separate() {
    let mut site = Site::new(database(1, &["data"]));
    let mut other = database(1, &["data"]);
    other.task.placement.constraints.push("node.hostname==node1".into());
    site.world.add_service("other", other).unwrap();
    site.run_after(0);
    site.run_after(HOUR);
    assert!(site.restore(restore_request("", "")).unwrap_err().contains("--from"));
    for node in ["node0", "node1"] {
        let item = site.restore(restore_request(node, "")).unwrap().items.remove(0);
        assert_eq!(
            (Snapshot::parse(&item.snapshot.unwrap()).data_id(), item.is_fork),
            (&*format!("{node}data"), false)
        );
    }
}

#[test]
fn volume_restore_picks_newest_snapshot_after_volume_moved_between_nodes() {
    let mut site = Site::new(database(1, &["data"]));
    let saved = ["node1", "node0"].map(|node| {
        let id = site.back_up_by_hand().unwrap().snapshot_id;
        site.run(request(Move, "", node)).unwrap();
        site.run_after(0);
        id
    });
    assert_eq!(snapshot_ids(&site.restore(restore_request("node0", "")).unwrap()), [&saved[1]]);
}

#[test]
fn volume_restore_to_other_node_makes_independent_copy_if_original_is_intact() {
    let mut site = Site::new(database(1, &["data", "wal"]));
    let mut neighbour = database(1, &["wal"]);
    neighbour.backups.clear();
    neighbour.task.placement.constraints.push("node.hostname==node1".into());
    site.world.add_service("neighbour", neighbour).unwrap();
    site.back_up_by_hand().unwrap();
    let mut renamed = restore_request("", "");
    renamed.restore.as_mut().unwrap().restore_as = "trial".into();
    for request in [renamed, restore_request("", "node1")] {
        let plan = site.restore(request).unwrap();
        assert!(matches!(plan.items[..], [RestoreItem { is_fork: true, .. }]) && plan.slots.is_empty(), "{plan:?}");
    }
    site.edit_data(|data| data.set_problem(DataProblem::Outdated));
    let plan = site.restore(restore_request("", "node2")).unwrap();
    assert!(plan.items.len() == 2 && plan.items.iter().all(|item| !item.is_fork && item.replaces.is_some()));
    assert_eq!(site.world.up("s")[0].node_id, "node2");
    assert!(matches!(&site.health("data")[..], [health] if health.copy_id == "data@node2" && health.last_good_ns > 0));
}

#[test]
fn volume_restore_groups_per_volume_snapshots_of_skep_0_2_by_time() {
    let mut site = Site::new(database(1, &["data", "index", "wal"]));
    site.world.update_service("s", |spec| spec.backups.clear()).unwrap();
    site.run_after(2 * DAY);
    let rows = [("a1", "wal", 0), ("a2", "index", 0), ("a3", "data", DAY), ("a4", "wal", DAY + SECOND)];
    site.listing.0.lock().unwrap().extend(rows.map(|(id, volume, time_ns)| legacy_entry(id, volume, time_ns)));
    let plan = site.restore(restore_request("", "")).unwrap();
    assert_eq!(snapshot_ids(&plan), ["a3", "a4"]);
    assert!(["saved separately", "index is not restored"].iter().all(|text| plan.notes.concat().contains(text)));
}

fn resume(site: &mut Site, is_drill: bool) -> Result<BackupWriter, String> {
    let request = Request::new(ResumeBackupsRequest { is_drill, services: Vec::new() });
    Ok(call(&mut site.world, async |it| BackupControl::resume_backups(it, request).await)?.writer.unwrap())
}

fn restore_swarm(site: &mut Site) {
    site.world.apply(distrust_saved_volumes(&site.world.view, site.world.now_ns()));
}

#[test]
fn restored_swarm_writes_no_backups_until_backup_resume() {
    let mut site = Site::new(database(1, &["data"]));
    let backup = site.back_up_by_hand().unwrap();
    assert!(resume(&mut site, false).unwrap_err().contains("neither restored"));
    restore_swarm(&mut site);
    for error in [
        site.problem("data"),
        site.back_up_by_hand().unwrap_err(),
        site.run(request(Prune, "", "")).unwrap_err(),
        site.run(request(SwarmBackup, "", "")).unwrap_err(),
        build_step(&site.world.view, &backup, VolumeAction::BackUp).err().unwrap().to_string(),
    ] {
        assert!(error.contains("skep backup resume --drill"), "{error}");
    }
    site.restore(restore_request("", "")).unwrap();
    site.run_after(2 * DAY);
    assert_eq!(site.backups().len(), 1);

    let drill = resume(&mut site, true).unwrap();
    assert!(drill.is_drill && drill.id != "cluster" && drill.predecessors.is_empty());
    assert_eq!(resume(&mut site, true).unwrap(), drill);
    site.check().unwrap();
    assert_eq!((&site.steps(VolumeAction::BackUp)[1].writer, site.problem("data").as_str()), (&Some(drill), ""));
    assert!(site.run(request(Prune, "", "")).unwrap_err().contains("is a drill"));
    site.run_after(2 * DAY);
    assert!(site.steps(VolumeAction::Prune).is_empty() && site.steps(VolumeAction::Check)[0].is_read_only);
}

#[test]
fn backups_are_rejected_after_every_swarm_restore_until_backup_resume_is_run() {
    let mut site = Site::new(database(1, &["data"]));
    let [first, second] = [(); 2].map(|()| {
        restore_swarm(&mut site);
        assert!(site.back_up_by_hand().unwrap_err().contains("backup resume"));
        resume(&mut site, false).unwrap()
    });
    assert_ne!(first.id, second.id);
    assert_eq!([second.predecessors, second.ancestors], [["cluster", &first.id]; 2]);
}

#[test]
fn volume_restore_picks_old_format_snapshot_tagged_with_the_replica_number() {
    let mut site = Site::new(database(2, &["data"]));
    let mut second = legacy_entry("a2", "data", 1);
    second.tags[2] = "series=slot-2".into();
    site.listing.0.lock().unwrap().extend([second, legacy_entry("a1", "data", 2)]);
    let node = site.world.view.services()["s"].volume_nodes[&2].clone();
    assert_eq!(snapshot_ids(&site.restore(restore_request(&node, "")).unwrap()), ["a2"]);
}
