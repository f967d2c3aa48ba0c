//! Simulation tests of what plain specs get: which changes are refused, and where their tasks run.

use itertools::Itertools;
use skep_cluster_api::{MountType, Storage};
use skep_cluster_model::testing::{image, replicated, scale};
use skep_cluster_model::{Mode, Mount, NodeAvailability, NodeRole, ReplicatedJob, ServiceSpec};
use skep_cluster_store::update;

use super::inventory::{assert_contains, import, in_stack, nodes_of, on_node, plan_warnings, problems, reader};
use super::volume_identity::{CONVERGENCE_ROUNDS, change, data_ids, deploy, world_with};
use super::volumes::{labelled, separate, stateful, stop_tasks};
use crate::disks::Volume;
use crate::*;

fn refusal(world: &mut World, name: &str, spec: ServiceSpec) -> String {
    world.refresh_inventory();
    world.add_service(name, spec).unwrap_err().message().to_owned()
}

fn with_source(source: &str, mut spec: ServiceSpec) -> ServiceSpec {
    let mount = &mut spec.task.container.mounts[0];
    mount.source = source.into();
    mount.set_type(if source.starts_with('/') { MountType::Bind } else { MountType::Volume });
    spec
}

fn on_nfs(mut spec: ServiceSpec) -> ServiceSpec {
    let options = [("type", "nfs"), ("device", ":/export")];
    spec.task.container.mounts[0].volume_driver_options = options.map(|(key, value)| (key.into(), value.into())).into();
    spec
}

fn job() -> ServiceSpec {
    ServiceSpec { mode: Mode::ReplicatedJob(ReplicatedJob { max_concurrent: 1, total_completions: 1 }), ..stateful(1) }
}

fn drain(world: &mut World, node: &str) {
    world.set_availability(node, NodeAvailability::Drain).unwrap();
    world.ticks(2 * CONVERGENCE_ROUNDS);
}

#[test]
fn plain_service_stays_with_its_volume_or_directory_through_a_cut_a_drain_and_a_new_deploy() {
    for source in ["data", "/srv/pg"] {
        let (mut world, spec) = (World::with_disks(3, 0), with_source(source, stateful(1)));
        world.set_availability("node0", NodeAvailability::Pause).unwrap();
        deploy(&mut world, "s", spec.clone());
        world.set_availability("node0", NodeAvailability::Active).unwrap();
        world.cut("node1");
        world.ticks(60);
        assert!(world.view.tasks().values().all(|task| ["", "node1"].contains(&task.node_id.as_str())), "{source}");
        world.heal("node1");
        world.ticks(CONVERGENCE_ROUNDS);
        let task = world.up("s")[0].id.clone();
        drain(&mut world, "node1");
        assert_eq!(world.up("s")[0].id, task);
        assert_contains(&world.up("s")[0].waits_out, source);
        world.change_node("node1", stop_tasks);
        world.ticks(CONVERGENCE_ROUNDS);
        assert!(world.running().is_empty());
        world.set_availability("node1", NodeAvailability::Active).unwrap();
        world.remove_service("s").unwrap();
        world.ticks(CONVERGENCE_ROUNDS);
        deploy(&mut world, "renamed", spec);
        assert_eq!(nodes_of(&world, "renamed"), ["node1"]);
    }
}

#[test]
fn service_without_files_of_its_own_survives_a_drain() {
    let specs = [
        labelled("disposable", stateful(2)),
        ServiceSpec { no_volume_affinity: true, ..stateful(2) },
        reader(stateful(2)),
        reader(with_source("/etc", stateful(2))),
        with_source("/var/run/docker.sock", stateful(2)),
        on_nfs(stateful(2)),
    ];
    for (index, spec) in specs.into_iter().enumerate() {
        let mut world = world_with(2, spec);
        drain(&mut world, "node0");
        assert_eq!((nodes_of(&world, "s"), problems(&mut world)), (vec!["node1".into(); 2], String::new()), "{index}");
    }
}

#[test]
fn slot_whose_volume_is_empty_leaves_a_node_that_answers_and_waits_for_one_that_does_not() {
    let leavings: [fn(&mut World); 3] = [
        |world| drain(world, "node0"),
        |world| change(world, |spec| *spec = on_node("node1", spec.clone())),
        |world| world.cut("node0"),
    ];
    for (leave, expected) in leavings.into_iter().zip([1, 1, 0]) {
        let mut world = world_with(2, stateful(1));
        world.disk("node0").get_mut("data").unwrap().is_empty = true;
        world.refresh_inventory();
        leave(&mut world);
        world.ticks(CONVERGENCE_ROUNDS);
        assert_eq!(nodes_of(&world, "s").iter().filter(|node| *node == "node1").count(), expected);
    }
}

#[test]
fn drain_keeps_a_task_that_no_other_node_allows() {
    for spec in [replicated(1, "web"), on_nfs(stateful(1))] {
        let mut world = world_with(2, on_node("node0", spec));
        drain(&mut world, "node0");
        assert_eq!(nodes_of(&world, "s"), ["node0"]);
        world.change_node("node0", stop_tasks);
        world.ticks(CONVERGENCE_ROUNDS);
        assert!(world.running().is_empty());
    }
}

#[test]
fn several_writers_of_one_name_are_refused_unless_the_spec_or_the_swarm_leaves_no_doubt() {
    let mut world = world_with(3, stateful(1));
    assert_contains(world.update_service("s", scale(2)).unwrap_err().message(), "skep.data=separate");
    change(&mut world, |spec| *spec = labelled("shared", ServiceSpec { mode: Mode::Replicated(3), ..spec.clone() }));
    assert_eq!(nodes_of(&world, "s"), ["node0"; 3]);
    assert_contains(&refusal(&mut world, "typo", labelled("share", stateful(1))), "use disposable, shared or separate");

    let mut one_per_node = stateful(2);
    one_per_node.task.placement.max_replicas_per_node = 1;
    let per_slot = with_source("kv{{.Task.Slot}}", stateful(2));
    for spec in [one_per_node, per_slot, separate(2), with_source("/var/log", stateful(2))] {
        let mut world = world_with(3, spec);
        let original = data_ids(&mut world, "s");
        assert_eq!(nodes_of(&world, "s"), ["node0", "node1"]);
        [1, 2].into_iter().for_each(|replicas| change(&mut world, scale(replicas)));
        assert_eq!(data_ids(&mut world, "s"), original);
    }

    let mut world = world_with(1, stateful(2));
    world.add_node("node1");
    change(&mut world, scale(3));
    assert_eq!(nodes_of(&world, "s"), ["node0"; 3], "they have shared it from the start");
}

#[test]
fn name_that_is_in_use_on_several_nodes_counts_as_separate() {
    let mut world = world_with(3, separate(2));
    let mut service = skep_cluster_model::Service::clone(&world.view.services()["s"]);
    service.spec.annotations.labels.clear();
    world.apply(vec![update(service)]);
    [1, 3].into_iter().for_each(|replicas| change(&mut world, scale(replicas)));
    change(&mut world, image("db2"));
    assert_eq!(nodes_of(&world, "s"), ["node0", "node1", "node2"]);
}

#[test]
fn services_that_share_a_name_start_on_a_node_that_all_allow_or_are_refused() {
    let mut world = World::with_disks(3, 0);
    world.add_service("chown", job()).unwrap();
    world.add_service("reader", reader(stateful(2))).unwrap();
    deploy(&mut world, "web", on_node("node2", stateful(1)));
    assert!(world.view.tasks().values().all(|task| task.has_started() && task.node_id == "node2"));
    assert_contains(
        &refusal(&mut world, "other", on_node("node0", stateful(1))),
        "allow no node that they can share it on",
    );
    deploy(&mut world, "other", on_node("node0", separate(1)));
    assert_eq!(nodes_of(&world, "other"), ["node0"]);
}

#[test]
fn services_start_on_one_node_if_a_third_mounts_the_volumes_of_both() {
    let mount_of = |source: &str| Mount {
        target: format!("/{source}"),
        ..with_source(source, stateful(1)).task.container.mounts[0].clone()
    };
    for order in ["v", "w", "both"].into_iter().permutations(3) {
        let mut world = World::with_disks(3, 0);
        // A removed stack has left empty copies on two nodes.
        for (name, node) in [("v", "node0"), ("w", "node1")] {
            deploy(&mut world, name, on_node(node, with_source(name, stateful(1))));
            world.remove_service(name).unwrap();
            world.ticks(CONVERGENCE_ROUNDS);
            world.disk(node).get_mut(name).unwrap().is_empty = true;
        }
        world.refresh_inventory();
        for name in &order {
            let mut spec = stateful(1);
            let sources = if *name == "both" { vec!["v", "w"] } else { vec![*name] };
            spec.task.container.mounts = sources.into_iter().map(mount_of).collect();
            world.add_service(name, spec).unwrap();
        }
        world.ticks(CONVERGENCE_ROUNDS);
        let nodes = order.iter().flat_map(|name| nodes_of(&world, name)).collect_vec();
        assert!(nodes.len() == 3 && nodes.iter().all_equal(), "{order:?}: {nodes:?}");
    }
}

#[test]
fn job_returns_to_its_files() {
    let mut world = World::with_disks(3, 0);
    import(&mut world, "node2");
    deploy(&mut world, "s", job());
    assert_eq!(nodes_of(&world, "s"), ["node2"]);
}

#[test]
fn task_runs_only_where_its_share_is_mounted() {
    let mut world = World::with_disks(3, 0);
    for node in ["node1", "node2"] {
        world.disk(node).insert("data".into(), Volume { storage: Storage::Shared, ..Volume::default() });
    }
    world.refresh_inventory();
    deploy(&mut world, "s", stateful(2));
    assert_eq!(nodes_of(&world, "s"), ["node1", "node2"]);
}

#[test]
fn second_service_with_the_same_database_is_refused_while_the_first_exists() {
    let mut spec = stateful(1);
    spec.task.container.image = "postgres".into();
    let mut world = world_with(2, spec.clone());
    assert_contains(&refusal(&mut world, "renamed", spec.clone()), "service s still writes to data");
    deploy(&mut world, "sidecar", stateful(1));
    world.remove_service("s").unwrap();
    deploy(&mut world, "renamed", spec);
    assert_eq!([nodes_of(&world, "sidecar"), nodes_of(&world, "renamed")].concat(), ["node0"; 2]);
}

#[test]
fn stopped_service_cannot_be_scaled_up_beside_its_successor() {
    let mut spec = stateful(1);
    spec.task.container.image = "postgres".into();
    let mut world = world_with(2, spec.clone());
    let scale = |world: &mut World, count| world.update_service("s", |spec| spec.mode = Mode::Replicated(count));
    change(&mut world, |spec| spec.mode = Mode::Replicated(0));
    deploy(&mut world, "successor", spec);
    assert_contains(scale(&mut world, 1).unwrap_err().message(), "service successor still writes to data");
    world.remove_service("successor").unwrap();
    scale(&mut world, 1).unwrap();
}

#[test]
fn lone_writer_on_shared_storage_is_fenced_with_three_managers_and_waits_with_fewer() {
    for (managers, label, fails_over) in [(3, None, true), (1, None, false), (1, Some("shared"), true)] {
        let mut world = World::with_disks(3, 0);
        (0..managers)
            .for_each(|index| world.change_node(&format!("node{index}"), |node| node.role = NodeRole::Manager));
        let spec = on_nfs(stateful(1));
        deploy(&mut world, "s", label.into_iter().fold(spec, |spec, label| labelled(label, spec)));
        let task = world.up("s")[0].clone();
        assert_eq!(task.is_single() && !task.is_unfenced(), managers == 3);
        world.cut("node0");
        world.ticks(120);
        assert_eq!(nodes_of(&world, "s").contains(&"node1".to_owned()), fails_over, "{managers}, {label:?}");
        assert!(label.is_some() || world.doubles.is_empty());
    }
}

#[test]
fn path_with_files_gets_no_empty_source() {
    for (old, new) in [("data", "pgdata"), ("data", "/srv/pg"), ("/srv/pg", "data")] {
        let mut world = world_with(2, with_source(old, stateful(1)));
        world.refresh_inventory();
        let rename = |spec: &mut ServiceSpec| *spec = with_source(new, spec.clone());
        assert_contains(world.update_service("s", rename).unwrap_err().message(), &format!("has its files in {old}"));
        world.disk("node0").entry(new.into()).or_default();
        world.refresh_inventory();
        change(&mut world, rename);
        assert_eq!(world.up("s")[0].spec.container.mounts[0].source, new);
    }
}

#[test]
fn new_stack_is_not_told_of_the_volume_of_a_removed_one() {
    let mut world = World::with_disks(2, 0);
    deploy(&mut world, "wiki_db", in_stack("wiki"));
    world.remove_service("wiki_db").unwrap();
    world.ticks(CONVERGENCE_ROUNDS);
    assert_eq!(plan_warnings(&mut world, "shop_db", in_stack("shop")), "");
    deploy(&mut world, "shop_db", in_stack("shop"));
    assert_eq!((problems(&mut world), world.is_kept("node0", "wiki_data")), (String::new(), false));
}
