//! Simulation tests of the rules that follow from what is on the nodes' disks.

use std::time::Duration;

use itertools::Itertools;
use skep_cluster_api::{CheckVolumesRequest, DataIdentity, FoundMount, ObjectKind, VolumeOperationKind};
use skep_cluster_manager::scheduler::preview;
use skep_cluster_manager::volumes::inventory::{Volumes, find_problems};
use skep_cluster_manager::volumes::{distrust_saved_volumes, existing};
use skep_cluster_model::data_guard::LocalData;
use skep_cluster_model::{Mode, ReplicatedJob, Service, ServiceSpec};
use skep_cluster_store::releases::STACK_LABEL;
use skep_cluster_store::{create, remove};

use super::volume_identity::{CONVERGENCE_ROUNDS, assert_waits, data_ids, deploy, switch, world_with};
use super::volumes::{labelled, stateful};
use crate::disks::Volume;
use crate::*;

/// Puts files in the volume `data` of a node. Their data ID is the node's name.
pub(super) fn import(world: &mut World, node: &str) {
    let data = LocalData::new(DataIdentity { id: node.into(), ..DataIdentity::default() }, false);
    world.disk(node).insert("data".into(), Volume { data, ..Volume::default() });
}

pub(super) fn nodes_of(world: &World, service: &str) -> Vec<String> {
    world.up(service).iter().map(|task| task.node_id.to_string()).collect()
}

pub(super) fn on_node(node: &str, mut spec: ServiceSpec) -> ServiceSpec {
    spec.task.placement.constraints = vec![format!("node.hostname=={node}")];
    spec
}

/// The service `db` of a stack, with its volume `data`.
pub(super) fn in_stack(stack: &str) -> ServiceSpec {
    let mut spec = stateful(1);
    spec.annotations.labels.insert(STACK_LABEL.into(), stack.into());
    spec.task.container.mounts[0].source = format!("{stack}_data");
    spec
}

pub(super) fn plan_warnings(world: &mut World, name: &str, mut spec: ServiceSpec) -> String {
    spec.annotations.name = name.into();
    world.refresh_inventory();
    let request = CheckVolumesRequest { specs: vec![spec.into()], ..CheckVolumesRequest::default() };
    preview(&world.view, &world.inventory.get(), request, world.now_ns()).join("\n")
}

pub(super) fn problems(world: &mut World) -> String {
    world.refresh_inventory();
    find_problems(&world.view, &world.inventory.get())
        .iter()
        .map(|it| format!("{}: {}", it.cause, it.remedy))
        .join("\n")
}

fn use_existing(world: &mut World, node: &str) -> Result<(), String> {
    world.refresh_inventory();
    let choice = existing::choose(&world.view, &world.inventory.get(), "data", world.view.node(node));
    world.apply(choice.map_err(|error| error.to_string())?.0);
    world.ticks(CONVERGENCE_ROUNDS);
    Ok(())
}

#[track_caller]
pub(super) fn assert_contains(text: &str, fragment: &str) {
    assert!(text.contains(fragment), "expected {fragment:?} in {text:?}");
}

#[test]
fn volume_that_was_imported_since_the_last_report_decides_the_node() {
    for node in ["node0", "node1", "node2"] {
        let mut world = World::with_disks(3, 0);
        world.ticks(5);
        import(&mut world, node);
        deploy(&mut world, "s", stateful(1));
        assert_eq!(data_ids(&mut world, "s")[&1], node);
        assert_eq!(problems(&mut world), "");
    }
}

#[test]
fn task_waits_among_several_copies_until_one_is_chosen() {
    let mut world = World::with_disks(3, 0);
    ["node1", "node2"].into_iter().for_each(|node| import(&mut world, node));
    assert_contains(&plan_warnings(&mut world, "s", stateful(1)), "the task will wait");
    deploy(&mut world, "s", stateful(1));
    assert_waits(&world, "s", "has data on 2 nodes: node1, node2");
    assert!(world.is_kept("node1", "data") && world.is_kept("node2", "data"));
    assert_contains(&use_existing(&mut world, "").unwrap_err(), "choose one with --from");
    assert_contains(&use_existing(&mut world, "node0").unwrap_err(), "was not found on node0");

    use_existing(&mut world, "node2").unwrap();
    assert_eq!(data_ids(&mut world, "s")[&1], "node2");
    assert_eq!(problems(&mut world), "");
    assert!(world.is_kept("node1", "data"), "it is other data, not an earlier state");
    use_existing(&mut world, "node1").unwrap();
    assert_contains(&problems(&mut world), "--from node1 --to node2 --replace");
    assert_contains(&use_existing(&mut world, "node1").unwrap_err(), "--from node1 --to node2 --replace");
}

#[test]
fn copy_on_a_node_that_the_constraints_exclude_cannot_be_chosen() {
    let (mut world, mut spec) = (World::with_disks(3, 0), stateful(1));
    ["node0", "node1", "node2"].into_iter().for_each(|node| import(&mut world, node));
    spec.task.placement.constraints = vec!["node.hostname!=node0".into()];
    deploy(&mut world, "s", spec);
    assert_contains(&use_existing(&mut world, "node0").unwrap_err(), "the constraints of s exclude node0");
    assert_waits(&world, "s", "has data on 2 nodes");
}

#[test]
fn data_on_a_node_that_was_down_during_the_deploy_is_named_before_and_after() {
    let mut world = World::with_disks(2, 0);
    world.cut("node1");
    import(&mut world, "node1");
    assert_contains(&plan_warnings(&mut world, "s", stateful(1)), "does not answer: node1");
    deploy(&mut world, "s", stateful(1));
    world.heal("node1");
    world.ticks(5);
    assert_contains(&problems(&mut world), "s uses volume data on node0, and the one on node1 has other data");
    assert!(world.is_kept("node1", "data"));
    use_existing(&mut world, "node0").unwrap();
    assert_eq!(problems(&mut world), "");
}

#[test]
fn task_waits_for_a_node_that_had_the_data_before_it_went_down() {
    let mut world = World::with_disks(2, 0);
    import(&mut world, "node1");
    world.refresh_inventory();
    world.cut("node1");
    deploy(&mut world, "s", stateful(1));
    assert!(world.up("s").is_empty());
    world.heal("node1");
    world.ticks(CONVERGENCE_ROUNDS);
    assert_eq!(data_ids(&mut world, "s")[&1], "node1");
}

#[test]
fn task_waits_while_a_container_outside_the_swarm_writes_to_its_volume() {
    let mut world = World::with_disks(2, 0);
    import(&mut world, "node1");
    let mount = FoundMount { container: "old-db".into(), is_writable: true, ..FoundMount::default() };
    world.disk("node1").get_mut("data").unwrap().mounts.push(mount);
    world.add_service("s", labelled("shared", stateful(2))).unwrap();
    deploy(&mut world, "worker", stateful(1));
    assert_waits(&world, "s", "container old-db on node1 writes to volume data");
    assert!(world.running().is_empty());
    world.disk("node1").get_mut("data").unwrap().mounts.clear();
    world.ticks(CONVERGENCE_ROUNDS);
    assert_eq!([&data_ids(&mut world, "s")[&1], &data_ids(&mut world, "worker")[&1]], ["node1"; 2]);
}

#[test]
fn service_that_is_created_again_while_its_node_is_down_still_waits_after_the_removal_of_that() {
    let mut world = world_with(2, stateful(1));
    world.cut("node0");
    world.remove_service("s").unwrap();
    world.ticks(CONVERGENCE_ROUNDS);
    let mut spec = stateful(1);
    spec.annotations.name = "s".into();
    world.apply(vec![create(Service { id: "again".into(), spec, spec_version: 1, ..Service::default() })]);
    world.ticks(CONVERGENCE_ROUNDS);
    world.apply(vec![remove(ObjectKind::Node, "node0")]);
    world.ticks(CONVERGENCE_ROUNDS);
    assert_waits(&world, "again", "was on the removed node node0");
}

#[test]
fn services_and_jobs_that_share_a_volume_run_together() {
    let mut world = World::with_disks(3, 0);
    world.add_service("web", stateful(1)).unwrap();
    deploy(&mut world, "worker", stateful(1));
    deploy(&mut world, "reader", reader(stateful(2)));
    let mode = Mode::ReplicatedJob(ReplicatedJob { max_concurrent: 1, total_completions: 1 });
    let job = ServiceSpec { mode, ..stateful(1) };
    deploy(&mut world, "dump", job);
    let tasks = Vec::from_iter(world.view.tasks().values().map(|task| (task.has_started(), task.node_id.as_str())));
    assert_eq!(tasks, [(true, "node0"); 5]);
}

#[test]
fn task_follows_its_data_after_a_restore_of_an_older_swarm_state() {
    let mut world = world_with(3, stateful(1));
    let (original, saved) = (data_ids(&mut world, "s"), world.view.clone());
    switch(&mut world, VolumeOperationKind::Move, &["data"]);
    let moved_disk = world.disk("node1").clone();

    // A swarm with the saved records, whose nodes are down. The host with the data joins under a new name.
    let mut restored = world_with(3, stateful(1));
    assert_eq!(restored.view.volume_copies(), saved.volume_copies());
    restored.apply(distrust_saved_volumes(&restored.view, restored.now_ns()));
    ["node0", "node1", "node2"].into_iter().for_each(|node| restored.cut(node));
    restored.change_leader(0);
    *restored.disk("renamed") = moved_disk;
    ["empty", "renamed"].into_iter().for_each(|node| restored.add_node(node));
    restored.ticks(3 * CONVERGENCE_ROUNDS);
    assert_eq!((nodes_of(&restored, "s"), data_ids(&mut restored, "s")), (vec!["renamed".to_owned()], original));
    assert!(restored.is_kept("renamed", "data"));
}

pub(super) fn reader(mut spec: ServiceSpec) -> ServiceSpec {
    spec.task.container.mounts[0].read_only = true;
    spec
}

#[test]
fn reader_waits_with_the_owner_for_the_data_of_a_removed_node() {
    let mut world = world_with(2, stateful(1));
    deploy(&mut world, "report", reader(stateful(1)));
    world.cut("node0");
    world.apply(vec![remove(ObjectKind::Node, "node0")]);
    world.ticks(3 * CONVERGENCE_ROUNDS);
    assert_waits(&world, "report", "was on the removed node node0");
    *world.disk("renamed") = std::mem::take(world.disk("node0"));
    world.add_node("renamed");
    world.ticks(3 * CONVERGENCE_ROUNDS);
    assert_eq!([nodes_of(&world, "s"), nodes_of(&world, "report")].concat(), ["renamed"; 2]);
}

#[test]
fn stack_that_is_deployed_again_right_after_a_prune_starts_afresh() {
    let mut world = World::with_disks(2, 0);
    deploy(&mut world, "qa_db", in_stack("qa"));
    world.remove_service("qa_db").unwrap();
    world.ticks(15);
    world.disk("node0").clear();
    plan_warnings(&mut world, "qa_db", in_stack("qa"));
    world.ticks(1);
    deploy(&mut world, "qa_db", in_stack("qa"));
    assert_eq!(world.up("qa_db").len(), 1);
}

#[test]
fn task_follows_the_disk_of_a_silent_node_to_a_new_node_of_any_name() {
    let mut world = world_with(2, stateful(1));
    let original = data_ids(&mut world, "s");
    world.cut("node0");
    *world.disk("renamed") = std::mem::take(world.disk("node0"));
    world.add_node("renamed");
    world.ticks(3 * CONVERGENCE_ROUNDS);
    assert_eq!((nodes_of(&world, "s"), data_ids(&mut world, "s")), (vec!["renamed".to_owned()], original));
}

#[test]
fn task_waits_for_a_silent_node_despite_a_mirror_of_its_volume_or_a_new_node_with_its_name() {
    let mut world = world_with(2, stateful(1));
    world.cut("node0");
    *world.disk("node1") = world.disk("node0").clone();
    let old = world.view.node("node0").unwrap().clone();
    world.add_node("other");
    world.change_node("other", |node| {
        (node.description, node.status.addr) = (old.description.clone(), old.status.addr.clone())
    });
    world.ticks(60);
    assert!(world.up("s").iter().all(|task| task.node_id == "node0"));
    let remedy = "`skep node rm node0` and run `skep volume use-existing data --from node1`";
    assert_contains(&problems(&mut world), remedy);
    assert_eq!(world.view.volume_copies().values().map(|copy| copy.node_id.as_str()).collect_vec(), ["node0"]);
}

#[test]
fn task_follows_the_service_and_not_an_unused_copy() {
    let mut world = world_with(2, stateful(1));
    import(&mut world, "node1");
    world.refresh_inventory();
    deploy(&mut world, "reader", stateful(1));
    assert_eq!(nodes_of(&world, "reader"), ["node0"]);
    assert_contains(&problems(&mut world), "the one on node1 has other data");
}

#[test]
fn changed_reports_cause_no_store_writes() {
    let mut world = world_with(3, ServiceSpec { no_volume_affinity: true, ..stateful(3) });
    let version = world.view.version();
    world.disk("node1").insert("unrelated".into(), Volume::default());
    world.ticks(120);
    assert!(world.inventory.get().volume("node1", "unrelated").is_some());
    assert_eq!(world.view.version(), version);
}

#[test]
fn unchanged_report_wakes_the_scheduler_if_it_was_requested_before_the_task_existed() {
    let mut world = World::new(1, 0);
    let mut collector = world.restart_inventory();
    let mut is_signalled = |world: &World| {
        let (request, changes) = (collector.plan(&world.view, Duration::ZERO).pop().unwrap(), world.inventory.watch());
        collector.finish(request, Some(Volumes::new()));
        changes.has_changed().unwrap()
    };
    assert!(is_signalled(&world));
    world.add_service("s", stateful(1)).unwrap();
    assert!(is_signalled(&world));
}

#[test]
fn plan_does_not_warn_of_a_task_that_stays_on_its_node() {
    let mut world = World::with_disks(2, 0);
    import(&mut world, "node1");
    deploy(&mut world, "s", stateful(1));
    let mut spec = stateful(1);
    spec.task.placement.constraints = vec!["node.hostname!=absent".into()];
    assert_eq!(plan_warnings(&mut world, "s", spec.clone()), "");
    assert_contains(
        &plan_warnings(&mut world, "s", on_node("node0", spec)),
        "the constraints exclude node1, which has the data",
    );
}
