//! Simulation tests of the rules that follow from what is on the nodes' disks.

use std::time::Duration;

use itertools::Itertools;

use super::disks::Volume;
use super::volume_identity::{CONVERGENCE_ROUNDS, assert_waits, change, data_ids, deploy, switch, world_with};
use super::volumes::stateful;
use super::*;
use crate::api::{CheckVolumesRequest, FoundMount};
use crate::api::{DataIdentity, ObjectKind, VolumeOperationKind};
use crate::data_guard::LocalData;
use crate::inventory::{Volumes, find_problems};
use crate::model::{Mode, ReplicatedJob, Service, ServiceSpec};
use crate::scheduler::preview;
use crate::store::releases::STACK_LABEL;
use crate::store::{create, remove};
use crate::volumes::{distrust_saved_volumes, existing};

/// Puts files in the volume `data` of a node. Their data ID is the node's name.
fn import(world: &mut World, node: &str) {
    let data = LocalData::new(DataIdentity { id: node.into(), ..DataIdentity::default() }, false);
    world.disk(node).insert("data".into(), Volume { data, ..Volume::default() });
}

fn nodes_of(world: &World, service: &str) -> Vec<String> {
    world.up(service).iter().map(|task| task.node_id.to_string()).collect()
}

fn on_node(node: &str, mut spec: ServiceSpec) -> ServiceSpec {
    spec.task.placement.constraints = vec![format!("node.hostname=={node}")];
    spec
}

/// The service `db` of a stack, with its volume `data`.
fn in_stack(stack: &str) -> ServiceSpec {
    let mut spec = stateful(1);
    spec.annotations.labels.insert(STACK_LABEL.into(), stack.into());
    spec.task.container.mounts[0].source = format!("{stack}_data");
    spec
}

fn plan_warnings(world: &mut World, name: &str, mut spec: ServiceSpec) -> String {
    spec.annotations.name = name.into();
    world.refresh_inventory();
    let request = CheckVolumesRequest { specs: vec![spec.into()], ..CheckVolumesRequest::default() };
    preview(&world.view, &world.inventory.get(), request, world.now_ns()).join("\n")
}

fn problems(world: &mut World) -> String {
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
fn assert_contains(text: &str, fragment: &str) {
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
        assert_eq!((world.up("s")[0].volume_warning.clone(), problems(&mut world)), Default::default());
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
    world.add_service("s", stateful(2)).unwrap();
    deploy(&mut world, "worker", ServiceSpec { volume_affinity: false, ..stateful(1) });
    assert_waits(&world, "s", "container old-db on node1 writes to volume data");
    assert!(world.running().is_empty());
    world.disk("node1").get_mut("data").unwrap().mounts.clear();
    world.ticks(CONVERGENCE_ROUNDS);
    assert_eq!([&data_ids(&mut world, "s")[&1], &data_ids(&mut world, "worker")[&1]], ["node1"; 2]);
    assert_eq!(world.up("worker")[0].volume_warning, "");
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
fn two_single_services_on_one_volume_are_a_problem() {
    let mut spec = stateful(1);
    spec.task.single = true;
    let mut world = world_with(2, spec.clone());
    deploy(&mut world, "sidecar", stateful(1));
    assert_eq!(problems(&mut world), "");
    spec.task.container.args.push("--other".into());
    deploy(&mut world, "renamed", spec);
    assert_contains(&problems(&mut world), "renamed and s both write to volume data");
}

#[test]
fn services_and_jobs_that_share_a_volume_run_together() {
    let mut world = World::with_disks(3, 0);
    world.add_service("web", stateful(1)).unwrap();
    deploy(&mut world, "worker", stateful(1));
    deploy(&mut world, "reader", ServiceSpec { volume_affinity: false, ..stateful(2) });
    let mode = Mode::ReplicatedJob(ReplicatedJob { max_concurrent: 1, total_completions: 1 });
    let job = ServiceSpec { mode, volume_affinity: false, ..stateful(1) };
    deploy(&mut world, "dump", job);
    let tasks = Vec::from_iter(world.view.tasks().values().map(|task| (task.has_started(), task.node_id.as_str())));
    assert_eq!(tasks, [(true, "node0"); 5]);
    assert!(world.view.tasks().values().all(|task| task.volume_warning.is_empty()));
}

#[test]
fn services_that_have_separate_copies_of_a_volume_are_a_problem_unless_constraints_separate_them() {
    let mut world = world_with(2, on_node("node0", stateful(1)));
    let worker = on_node("node1", stateful(1));
    assert_contains(&plan_warnings(&mut world, "worker", worker.clone()), "not that of s.1 on node0");
    deploy(&mut world, "worker", worker);
    assert_eq!(problems(&mut world), "");
    change(&mut world, |spec| spec.task.placement.constraints.clear());
    assert_contains(&problems(&mut world), "s on node0 and worker on node1 have separate volumes data");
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

#[test]
fn renamed_stack_is_warned_of_its_unused_volume_and_a_preview_is_not() {
    let mut world = World::with_disks(2, 0);
    deploy(&mut world, "shop_db", in_stack("shop"));
    assert_eq!(plan_warnings(&mut world, "preview_db", in_stack("preview")), "");
    deploy(&mut world, "preview_db", in_stack("preview"));
    assert_eq!(world.up("preview_db")[0].volume_warning, "");

    world.remove_service("shop_db").unwrap();
    world.ticks(CONVERGENCE_ROUNDS);
    let warning = "volume store_data starts empty, while the unused volume shop_data on node0 has data";
    assert_contains(&plan_warnings(&mut world, "store_db", in_stack("store")), warning);
    deploy(&mut world, "store_db", in_stack("store"));
    assert_contains(&world.up("store_db")[0].volume_warning, warning);
    assert!(world.is_kept("node0", "shop_data"));
    world.update_service("store_db", image("db2")).unwrap();
    world.ticks(CONVERGENCE_ROUNDS);
    assert!(world.up("store_db")[0].volume_warning.is_empty());
    world.update_service("store_db", scale(0)).unwrap();
    world.ticks(60);
    assert!(world.is_kept("node0", "shop_data"), "nobody has said that the data is not needed");
    for service in ["store_db", "preview_db"] {
        world.remove_service(service).unwrap();
    }
    world.ticks(CONVERGENCE_ROUNDS);
    assert!(!world.is_kept("node0", "shop_data"));
}

/// Removes a stack's `db`, and deploys it in another stack. Returns whether the plan names the old volume, whether the task does, and
/// whether a prune keeps it.
fn replace_stack(world: &mut World, old: &str, new: &str, spec: ServiceSpec) -> [bool; 3] {
    let (node, old_volume) = (nodes_of(world, &format!("{old}_db")).remove(0), format!("{old}_data"));
    world.remove_service(&format!("{old}_db")).unwrap();
    world.ticks(CONVERGENCE_ROUNDS);
    let name = format!("{new}_db");
    let plan = plan_warnings(world, &name, spec.clone());
    deploy(world, &name, spec);
    world.ticks(60);
    let warning = world.up(&name)[0].volume_warning.clone();
    [plan.contains(&old_volume), warning.contains(&old_volume), world.is_kept(&node, &old_volume)]
}

#[test]
fn status_tells_a_later_preview_from_a_rename_and_a_prune_keeps_the_old_volume_of_both() {
    for (running, old, new, is_problem) in [
        ("shop", "pr-1", "pr-2", false),
        ("shop", "pr1", "pr2", false),
        ("shop", "shop-qa", "shop-fix-login", false),
        ("staging", "prod", "live", true),
        ("staging", "erp-prod", "erp-production", true),
    ] {
        let mut world = World::with_disks(2, 0);
        [running, old].into_iter().for_each(|stack| deploy(&mut world, &format!("{stack}_db"), in_stack(stack)));
        assert_eq!(replace_stack(&mut world, old, new, in_stack(new)), [true, is_problem, true], "{new}");
    }
    let mut world = World::with_disks(2, 0);
    deploy(&mut world, "shop-v1_db", in_stack("shop-v1"));
    assert_eq!(replace_stack(&mut world, "shop-v1", "shop-v2", in_stack("shop-v2")), [true; 3]);
}

fn reader(mut spec: ServiceSpec) -> ServiceSpec {
    (spec.volume_affinity, spec.task.container.mounts[0].read_only) = (false, true);
    spec
}

#[test]
fn rename_is_reported_also_if_a_reader_gets_the_new_volume_first() {
    let mut world = World::with_disks(2, 0);
    deploy(&mut world, "shop_db", in_stack("shop"));
    deploy(&mut world, "shop_report", reader(in_stack("shop")));
    ["shop_db", "shop_report"].into_iter().for_each(|name| world.remove_service(name).unwrap());
    world.ticks(CONVERGENCE_ROUNDS);
    deploy(&mut world, "store_report", reader(in_stack("store")));
    assert_contains(&world.up("store_report")[0].volume_warning, "the unused volume shop_data");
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
fn stack_that_is_deployed_again_right_after_a_prune_starts_without_a_warning() {
    let mut world = World::with_disks(2, 0);
    deploy(&mut world, "qa_db", in_stack("qa"));
    world.remove_service("qa_db").unwrap();
    world.ticks(15);
    world.disk("node0").clear();
    plan_warnings(&mut world, "qa_db", in_stack("qa"));
    world.ticks(1);
    deploy(&mut world, "qa_db", in_stack("qa"));
    assert_eq!(world.up("qa_db")[0].volume_warning, "");
}

#[test]
fn unused_volume_of_another_program_is_no_problem_although_it_has_the_same_key() {
    let mut world = World::with_disks(2, 0);
    deploy(&mut world, "shop_db", in_stack("shop"));
    world.remove_service("shop_db").unwrap();
    world.ticks(CONVERGENCE_ROUNDS);
    deploy(&mut world, "wiki_files", in_stack("wiki"));
    assert_eq!(world.up("wiki_files")[0].volume_warning, "");
}

#[test]
fn plan_names_the_unused_volume_if_a_stack_and_the_key_are_renamed_together() {
    let mut world = World::with_disks(2, 0);
    deploy(&mut world, "shop_db", in_stack("shop"));
    let mut renamed = in_stack("store");
    renamed.task.container.mounts[0].source = "store_postgres".into();
    assert_eq!(replace_stack(&mut world, "shop", "store", renamed), [true, false, true]);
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
fn second_single_service_with_the_same_program_waits_for_the_first_to_go() {
    let mut spec = stateful(1);
    spec.task.single = true;
    let mut world = world_with(2, spec.clone());
    assert_contains(&plan_warnings(&mut world, "renamed", spec.clone()), "service s runs the same program");
    deploy(&mut world, "renamed", spec.clone());
    change(&mut world, |spec| spec.task.container.env.push("A=b".into()));
    assert_waits(&world, "renamed", "service s runs the same program");
    assert_eq!(nodes_of(&world, "s"), ["node0"]);

    spec.task.container.args.push("backup".into());
    deploy(&mut world, "sidecar", spec);
    assert_eq!(nodes_of(&world, "sidecar"), ["node0"]);
    world.remove_service("s").unwrap();
    world.ticks(CONVERGENCE_ROUNDS);
    assert_eq!(nodes_of(&world, "renamed"), ["node0"]);
}

#[test]
fn stack_is_warned_of_an_imported_volume_with_its_key() {
    for (name, is_meant) in [("data", true), ("old_data", true), ("metadata", false)] {
        let mut world = World::with_disks(2, 0);
        world.disk("node1").insert(name.into(), Volume::default());
        let warnings = plan_warnings(&mut world, "shop_db", in_stack("shop"));
        assert_eq!(warnings.contains(&format!("the unused volume {name} on node1")), is_meant, "{warnings}");
    }
}

#[test]
fn replicas_share_a_volume_after_a_constraint_and_the_printed_command() {
    let mut world = world_with(3, stateful(1));
    deploy(&mut world, "worker", ServiceSpec { volume_affinity: false, ..stateful(1) });
    change(&mut world, scale(3));
    let remedy = "add the constraint node.hostname==node0, and run `skep volume use-existing data --from node0`";
    assert_eq!(world.up("s").iter().filter(|task| task.volume_warning.ends_with(remedy)).count(), 2);
    change(&mut world, |spec| *spec = on_node("node0", spec.clone()));
    // The update reaches one replica at a time.
    for _ in 0..2 {
        assert!(world.view.unassigned_tasks().any(|task| task.status.err.contains("skep volume use-existing")));
        use_existing(&mut world, "node0").unwrap();
    }
    assert_eq!(nodes_of(&world, "s"), ["node0"; 3]);
    assert!(world.up("s").iter().all(|task| task.volume_warning.is_empty()));
    assert_eq!(problems(&mut world), "");
}

#[test]
fn task_that_follows_a_service_is_not_warned_of_an_unused_copy() {
    let mut world = world_with(2, stateful(1));
    import(&mut world, "node1");
    world.refresh_inventory();
    deploy(&mut world, "reader", ServiceSpec { volume_affinity: false, ..stateful(1) });
    assert_eq!((nodes_of(&world, "reader"), world.up("reader")[0].volume_warning.as_str()), (vec!["node0".into()], ""));
    assert_contains(&problems(&mut world), "the one on node1 has other data");
}

#[test]
fn changed_reports_cause_no_store_writes() {
    let mut world = world_with(3, ServiceSpec { volume_affinity: false, ..stateful(3) });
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
    let mut spec = ServiceSpec { volume_affinity: false, ..stateful(1) };
    spec.task.placement.constraints = vec!["node.hostname!=absent".into()];
    assert_eq!(plan_warnings(&mut world, "s", spec.clone()), "");
    assert_contains(&plan_warnings(&mut world, "s", on_node("node0", spec)), "data left behind on node1");
}
