//! Tests migration plans against recorded responses of Docker 20.10 (`cli/engine/tests/fixtures`).
#![allow(clippy::unwrap_used, clippy::panic)]

use std::collections::BTreeSet;

use serde::de::DeserializeOwned;
use skep_runtime::Roots;

use super::copies::{Relation, Writers};
use super::inventory::{DaemonInfo, DockerInventory, DockerSwarmInventory, Image, bridge_name};
use super::local::{LocalInventory, LocalSwarmInventory};
use super::plan::{
    Item, Kind, MigrationAction, MigrationOptions, MigrationWork, Part, Plan, VolumeMode, build_migration_plan,
};
use super::{containers, networks};
use crate::docker::container::Container;
use crate::docker::volume::{List, Volume};
use crate::engine::Engine;
use crate::host::containers::CreateContainer;

macro_rules! answer {
    ($name:literal) => {
        read(include_str!(concat!("../../../tests/fixtures/", $name, ".json")))
    };
}

fn read<T: DeserializeOwned>(text: &str) -> T {
    serde_json::from_str(text).unwrap()
}

/// A Docker inventory with four containers, two of which are running.
fn docker_inventory() -> DockerInventory {
    let volumes: List = answer!("volume-list");
    let images = [Image {
        ids: vec!["sha256:5b27e7e646b359b6e085ffb1cc273118af402dfb26db2731d0dd5a9a15baf288".to_owned()],
        names: vec!["bb:1".parse().unwrap()],
        ..Image::default()
    }];
    DockerInventory {
        info: DaemonInfo { name: "host1".to_owned(), ..DaemonInfo::default() },
        images: images.into(),
        volumes: volumes.volumes,
        networks: answer!("network-list"),
        containers: vec![
            answer!("container-inspect-c1"),
            answer!("container-inspect-c2"),
            answer!("container-inspect-c3"),
            answer!("container-inspect-c4"),
        ],
        ..DockerInventory::default()
    }
}

/// The inventory of an empty skep node on the same host.
fn empty(docker: &DockerInventory) -> LocalInventory {
    LocalInventory {
        directories: docker.volumes.iter().map(|volume| (volume.mountpoint.clone(), true)).collect(),
        interrupted: docker.containers.iter().map(|it| containers::container_name(it).to_owned()).collect(),
        ..LocalInventory::default()
    }
}

/// Summarises the plan's items of one kind: `+` is migrated, `=` already exists, and `-` is not migrated.
fn plan_lines(plan: &Plan, kind: Kind) -> Vec<String> {
    let sign = |action| match action {
        MigrationAction::Comes => '+',
        MigrationAction::Here => '=',
        MigrationAction::Stays => '-',
    };
    let items = plan.items.iter().filter(|item| item.kind == kind);
    let mut lines = Vec::from_iter(items.map(|item| format!("{}{:.8}", sign(item.fate), item.name)));
    if kind == Kind::Container {
        lines.sort_by_key(|line| line[1..].to_owned());
    }
    lines
}

fn found<'a>(plan: &'a Plan, name: &str) -> &'a Item {
    plan.items.iter().find(|item| item.name == name).unwrap()
}

#[test]
fn migration_holds_the_copies_of_volumes_in_use_by_default() {
    let docker = docker_inventory();
    let local = empty(&docker);
    let plan = build_migration_plan(&docker, &local, &MigrationOptions::default());
    assert_eq!(plan_lines(&plan, Kind::Image), ["+bb:1"]);
    let writers = plan.items.iter().filter_map(|item| match &item.work {
        Some(MigrationWork::Files(copy)) => Some(copy.writers == Writers::Running),
        _ => None,
    });
    assert_eq!(Vec::from_iter(writers), [true, true, true, false, false]);
    assert_eq!(plan_lines(&plan, Kind::Network), ["+mynet", "+plain"]);
    plan.check_complete().unwrap();
    let plan = build_migration_plan(&docker, &local, &MigrationOptions { start: true, ..MigrationOptions::default() });
    assert!(found(&plan, "vol1").note.contains("docker stop c2") && plan.check_complete().is_err(), "{plan:?}");

    let all = ["+c1", "+c2", "+c3", "+c4"];
    let live = build_migration_plan(&docker, &local, &MigrationOptions { live: true, ..MigrationOptions::default() });
    assert_eq!(plan_lines(&live, Kind::Container), all);
    let options = MigrationOptions { volumes: VolumeMode::Reference, ..MigrationOptions::default() };
    let reference = build_migration_plan(&docker, &local, &options);
    assert_eq!(plan_lines(&reference, Kind::Container), all);
    let Some(MigrationWork::Volume(request)) = &found(&reference, "vol1").work else { panic!("vol1 is copied") };
    assert_eq!(request.driver_opts.as_ref().unwrap()["device"], "/var/lib/docker/volumes/vol1/_data");

    // Containers are skipped if volumes are not migrated, because they would start with empty volumes.
    let options =
        MigrationOptions { only: vec![Part::Images, Part::Containers], live: true, ..MigrationOptions::default() };
    assert_eq!(
        plan_lines(&build_migration_plan(&docker, &local, &options), Kind::Container),
        ["-c1", "-c2", "-c3", "-c4"]
    );
}

#[test]
fn migration_plan_skips_images_volumes_networks_and_containers_that_already_exist() {
    let docker = docker_inventory();
    let local = LocalInventory {
        images: docker.images.clone(),
        volumes: docker.volumes.iter().map(|volume| (volume.name.clone(), Relation::Ahead)).collect(),
        networks: docker.networks.clone(),
        containers: ["c1", "c2", "c3", "c4"].map(|name| (name.to_owned(), "exited".to_owned())).into(),
        ..empty(&docker)
    };
    let plan = build_migration_plan(&docker, &local, &MigrationOptions { start: true, ..MigrationOptions::default() });
    assert!(plan.items.iter().all(|item| item.fate == MigrationAction::Here) && plan.steps().is_empty(), "{plan:?}");

    // An earlier migration was killed after it created a container and before it started it.
    let containers = [("c3".to_owned(), "created".to_owned())].into();
    let local = LocalInventory { containers, ..local };
    let plan = build_migration_plan(&docker, &local, &MigrationOptions { start: true, ..MigrationOptions::default() });
    assert!(matches!(found(&plan, "c3").work, Some(MigrationWork::Start(_))));
    assert_eq!(plan_lines(&plan, Kind::Container), ["+c1", "+c2", "+c3", "+c4"]);
}

#[test]
fn migration_refuses_the_containers_of_a_volume_that_has_changed_on_both_sides() {
    let docker = docker_inventory();
    // The volume of container c4.
    let volume = "7689310210e1bd0bb527c079efff8a41bcd52823b5f934e9affd19260a11d10b";
    for relation in [Relation::Same, Relation::Behind, Relation::Ahead, Relation::Conflict("both".to_owned())] {
        let local = LocalInventory { volumes: [(volume.to_owned(), relation.clone())].into(), ..empty(&docker) };
        let options = MigrationOptions { start: true, live: true, ..MigrationOptions::default() };
        let plan = build_migration_plan(&docker, &local, &options);
        let is_started = matches!(&found(&plan, "c4").work, Some(MigrationWork::Container(it)) if it.start.is_some());
        let is_conflict = matches!(relation, Relation::Conflict(_));
        assert_eq!((is_started, plan.check_complete().is_ok()), (!is_conflict, !is_conflict), "{relation:?}");
        assert_eq!(found(&plan, volume).work.is_some(), relation == Relation::Behind);
        // Container c1 is running, and keeps writing to the volume that is being copied.
        assert!(found(&plan, "c1").note.ends_with("docker stop c1, then run this again"));
    }
}

/// Written by hand after the API reference of Docker 29, with the fields of its containerd image store.
#[test]
fn inventory_reads_the_responses_of_docker_29() {
    let digest = |digit: &str| format!("sha256:{}", digit.repeat(64));
    let (index, manifest) = (digest("1"), digest("2"));
    let descriptor =
        serde_json::json!({"mediaType": "application/vnd.oci.image.index.v1+json", "digest": index, "size": 1});
    let responses = serde_json::json!({
        "info": {"Name": "host1", "DockerRootDir": "/var/lib/docker", "Swarm": {"LocalNodeState": "active", "RemoteManagers": null}},
        "images": [{
            "Id": index, "RepoTags": [format!("app@{index}")], "RepoDigests": [format!("app@{index}")], "Descriptor": descriptor,
            "Manifests": [{"ID": manifest, "Kind": "image", "Available": true}],
        }],
        "networks": [{"Name": "app", "Driver": "bridge", "Scope": "local", "IPAM": {"Config": [{"Subnet": "172.18.0.0/16", "IPRange": ""}]}}],
        "containers": [{
            "Id": "c1", "Name": "/web.1.t1", "Image": index, "Driver": "overlayfs", "State": {"Running": true},
            "Storage": {"RootFS": {"Snapshot": {"Name": "overlayfs"}}}, "ImageManifestDescriptor": descriptor,
            "Config": {"Image": format!("app:1@{index}"), "Labels": {"com.docker.swarm.task.id": "t1"}},
            "NetworkSettings": {"SandboxID": "s", "Ports": {}, "Networks": {"app": {"IPAMConfig": null, "GwPriority": 0}}},
        }],
    });
    let docker = DockerInventory::read(&responses).unwrap();
    assert!(docker.is_in_swarm() && docker.swarm.is_none());
    let plan = build_migration_plan(&docker, &LocalInventory::default(), &MigrationOptions::default());
    let Some(MigrationWork::Image(image, names)) = &plan.items[0].work else { panic!("{plan:?}") };
    assert_eq!((&image.ids, image.names.len()), (&vec![index, manifest], 0));
    assert_eq!(
        Vec::from_iter(names.iter().map(|it| it.familiar_reference())),
        [format!("app:migrated-{}", "1".repeat(32))]
    );
    let Some(MigrationWork::Network(request)) = &found(&plan, "app").work else { panic!("{plan:?}") };
    assert_eq!(request.ipam.as_ref().unwrap().config.as_ref().unwrap()[0].subnet.as_deref(), Some("172.18.0.0/16"));
}

#[test]
fn migration_starts_no_container_while_docker_uses_the_copied_volume() {
    let mut docker = docker_inventory();
    let mut user: Container = answer!("container-inspect-c4");
    (user.id, user.name, user.state.running) = ("c5".to_owned(), "/c5".to_owned(), true);
    docker.containers.push(user);
    for (volumes, is_started) in [(VolumeMode::Copy, false), (VolumeMode::Reference, true)] {
        let options = MigrationOptions { volumes, live: true, start: true, ..MigrationOptions::default() };
        let plan = build_migration_plan(&docker, &empty(&docker), &options);
        let item = found(&plan, "c4");
        let Some(MigrationWork::Container(creation)) = &item.work else { panic!("{item:?}") };
        assert_eq!(creation.start.is_some(), is_started, "{}", item.note);
        assert_eq!(item.note.ends_with("docker stop c5, then run this again"), !is_started, "{}", item.note);
    }
}

#[test]
fn migration_copies_the_files_of_a_volume_with_a_size_limit() {
    let mut docker = DockerInventory { containers: Vec::new(), ..docker_inventory() };
    docker.volumes[0].options = Some([("size".to_owned(), "1G".to_owned())].into());
    let plan = build_migration_plan(&docker, &empty(&docker), &MigrationOptions::default());
    assert!(matches!(found(&plan, "vol1").work, Some(MigrationWork::Files(_))), "{plan:?}");
}

#[test]
fn migration_adds_missing_tags_and_refuses_a_tag_of_another_local_image() {
    let image = |id: &str, names: &[&str]| Image {
        ids: vec![id.to_owned()],
        names: names.iter().map(|name| name.parse().unwrap()).collect(),
        ..Image::default()
    };
    let docker = DockerInventory {
        images: vec![image("1", &["a:1", "a:2"]), image("2", &["b:1"]), image("3", &[])],
        ..DockerInventory::default()
    };
    let local =
        LocalInventory { images: vec![image("1", &["a:1"]), image("4", &["b:1"])], ..LocalInventory::default() };
    let plan = build_migration_plan(&docker, &local, &MigrationOptions::default());
    let [retagged, other, nameless] = &plan.items[..] else { panic!("{plan:?}") };
    assert!(
        matches!(&retagged.work, Some(MigrationWork::Names(id, names)) if id == "1" && names[0].familiar_reference() == "a:2")
    );
    assert_eq!((other.fate, other.needs_user), (MigrationAction::Stays, true));
    assert!(other.note.contains("another image is called b:1"), "{}", other.note);
    assert_eq!((nameless.fate, nameless.needs_user), (MigrationAction::Stays, false));

    let many = (0..20).map(|number| image(&number.to_string(), &[&format!("c:{number}")])).collect();
    let steps: Vec<usize> = build_migration_plan(
        &DockerInventory { images: many, ..DockerInventory::default() },
        &LocalInventory::default(),
        &MigrationOptions::default(),
    )
    .steps()
    .iter()
    .map(Vec::len)
    .collect();
    assert_eq!(steps, [16, 4]);
}

#[test]
fn migration_reports_conflicting_bridges_and_overlapping_subnets() {
    let docker = docker_inventory();
    let plain = docker.networks.iter().find(|network| network.name == "plain").unwrap();
    let mut other = docker.networks.iter().find(|network| network.name == "mynet").unwrap().clone();
    other.name = "ours".to_owned();
    let local =
        LocalInventory { bridges: BTreeSet::from([bridge_name(plain)]), networks: vec![other], ..empty(&docker) };
    let plan = build_migration_plan(&docker, &local, &MigrationOptions { live: true, ..MigrationOptions::default() });
    assert!(found(&plan, "plain").note.contains("docker has the same addresses"));
    assert!(found(&plan, "mynet").note.contains("its subnet overlaps with network ours (10.99.0.0/24)"));
    assert_eq!(plan_lines(&plan, Kind::Container), ["+c1", "-c2", "+c3", "+c4"]);
}

#[test]
fn migration_create_request_reproduces_the_docker_container() {
    let docker = docker_inventory();
    let directory = tempfile::tempdir().unwrap();
    let [root, run_root] = ["root", "run"].map(|name| directory.path().join(name));
    let engine = Engine::new(Roots { root, run_root, ..Roots::default() });
    let requests: Vec<CreateContainer> =
        docker.containers.iter().map(|container| containers::to_create_request(container, &docker)).collect();
    for request in &requests {
        engine.check_container(request).unwrap();
    }
    let [c1, c2, c3, c4] = &requests[..] else { panic!("four containers") };
    assert_eq!((c1.name.as_deref(), c1.body.config.hostname.as_str()), (Some("c1"), ""));
    assert_eq!((c2.body.config.hostname.as_str(), c4.body.config.hostname.as_str()), ("hh", ""));
    assert_eq!(c1.body.config.entrypoint.as_deref(), Some(&[String::new()][..]));
    assert_eq!(c3.body.config.entrypoint.as_deref(), Some(&["/bin/true".to_owned()][..]));
    let host = c2.body.host_config.as_ref().unwrap();
    let binds = host.binds.clone().flatten().unwrap();
    let anonymous = "8a12163e62d9a1f50e7033ed84857bd1a80e295c45830f453dcf336cbf9a50a5:/data";
    assert_eq!(binds, ["vol1:/v", "/tmp:/h:ro", anonymous]);
    assert_eq!((&host.masked_paths, &host.readonly_paths), (&None, &None));
    let networks = c2.body.networking_config.as_ref().unwrap().endpoints_config.as_ref().unwrap();
    let endpoint = networks.get("mynet").unwrap();
    assert_eq!(endpoint.ipam_config.as_ref().unwrap().ipv4_address.as_deref(), Some("10.99.0.7"));
    assert_eq!(endpoint.aliases.as_deref(), Some(&["al".to_owned(), "hh".to_owned()][..]));
}

#[test]
fn migration_orders_containers_after_their_dependencies() {
    let container = |name: &str, id: &str, mode: &str, links: &[&str]| {
        let mut container = Container { id: id.to_owned(), name: format!("/{name}"), ..Container::default() };
        container.host_config.network_mode = mode.to_owned();
        container.host_config.links = Some(Some(links.iter().map(|link| (*link).to_owned()).collect()));
        container
    };
    let containers = vec![
        container("proxy", "1a", "default", &["/web:/proxy/web"]),
        container("web", "2b", "container:3c", &[]),
        container("db", "3c", "default", &[]),
        container("one", "4d", "default", &["/two:/one/two"]),
        container("two", "5e", "default", &["/one:/two/one"]),
    ];
    let docker = DockerInventory { containers, ..DockerInventory::default() };
    let ordered: Vec<&str> =
        containers::sort_by_dependencies(&docker).into_iter().map(containers::container_name).collect();
    assert_eq!(ordered, ["db", "web", "proxy", "one", "two"]);
    let web = containers::to_create_request(&docker.containers[1], &docker);
    assert_eq!(web.body.host_config.unwrap().network_mode, "container:db");
}

#[test]
fn swarm_migration_waits_for_the_switch_and_for_unreadable_secrets() {
    let swarm = DockerSwarmInventory {
        configs: read(r#"[{"ID":"a","Spec":{"Name":"c1","Labels":{},"Data":"aG9uZXk="}}]"#),
        secrets: read(r#"[{"ID":"b","Spec":{"Name":"s1","Labels":{"k":"v"}}}]"#),
        services: answer!("service-list-status"),
        nodes: answer!("node-list"),
        tasks: Vec::new(),
    };
    let mut docker = DockerInventory {
        networks: vec![answer!("network-inspect-app")],
        swarm: Some(swarm),
        ..DockerInventory::default()
    };
    let plan = build_migration_plan(&docker, &LocalInventory::default(), &MigrationOptions::default());
    assert!(plan.steps().is_empty() && found(&plan, "app").note == "at the switch", "{plan:?}");

    let node = docker.swarm.as_ref().unwrap().nodes[0].clone();
    let mut ours = LocalSwarmInventory { nodes: vec![node], ..LocalSwarmInventory::default() };
    ours.nodes[0].spec.labels = None;
    let mut local = LocalInventory { swarm: Some(ours), ..LocalInventory::default() };
    let plan = build_migration_plan(&docker, &local, &MigrationOptions::default());
    assert_eq!(plan_lines(&plan, Kind::Network), ["+app"]);
    assert_eq!(
        (plan_lines(&plan, Kind::Config), plan_lines(&plan, Kind::Node)),
        (vec!["+c1".to_owned()], vec!["+host1".to_owned()])
    );
    let secret = plan.items.iter().find(|item| item.kind == Kind::Secret).unwrap();
    assert!(secret.note.starts_with("docker does not reveal its content"), "{}", secret.note);
    assert_eq!(plan_lines(&plan, Kind::Service), ["-s2", "-j1", "+s3", "-s1"]);
    assert_eq!(found(&plan, "s3").note, "without tasks: docker service scale s3=0, then skep service scale s3=2");

    local.swarm.as_mut().unwrap().secrets.clone_from(&docker.swarm.as_ref().unwrap().secrets);
    let plan = build_migration_plan(&docker, &local, &MigrationOptions { start: true, ..MigrationOptions::default() });
    assert_eq!(plan_lines(&plan, Kind::Service), ["-s2", "-j1", "+s3", "+s1"]);
    assert!(found(&plan, "s2").note.contains("docker service update --constraint-add"), "{}", found(&plan, "s2").note);
    assert!(found(&plan, "j1").note.contains("skep service create --mode replicated-job --name j1 bb:1"));
    let service = plan.items.iter().find(|item| item.kind == Kind::Service && item.name == "s1").unwrap();
    let Some(MigrationWork::Service(creation)) = &service.work else { panic!("{service:?}") };
    let spec = &creation.spec;
    assert_eq!(spec.task_template.networks.as_ref().unwrap()[0].target.as_deref(), Some("app"));
    assert_eq!(spec.task_template.container_spec.as_ref().unwrap().secrets.as_ref().unwrap()[0].secret_id, None);
    let request = networks::to_create_request(&docker.networks[0], &local);
    assert!(request.options.unwrap().is_empty() && request.scope.as_deref() == Some("swarm"));

    let services = &mut docker.swarm.as_mut().unwrap().services;
    services.iter_mut().for_each(|service| service.service_status = None);
    let plan = build_migration_plan(&docker, &local, &MigrationOptions { start: true, ..MigrationOptions::default() });
    assert_eq!(plan_lines(&plan, Kind::Service), ["+s2", "-j1", "+s3", "+s1"]);

    // The service's volume has changed on both sides.
    let mut user: Container = answer!("container-inspect-c4");
    user.mounts[0].name = "vv".to_owned();
    docker.containers.push(user);
    docker.volumes.push(Volume { name: "vv".to_owned(), ..Volume::default() });
    local.volumes.insert("vv".to_owned(), Relation::Conflict(String::new()));
    let plan = build_migration_plan(&docker, &local, &MigrationOptions { start: true, ..MigrationOptions::default() });
    assert_eq!(plan_lines(&plan, Kind::Service), ["+s2", "-j1", "+s3", "-s1"]);

    // The copy is newer, but Docker keeps using the original volume.
    local.volumes.insert("vv".to_owned(), Relation::Ahead);
    let plan = build_migration_plan(&docker, &local, &MigrationOptions { start: true, ..MigrationOptions::default() });
    assert_eq!(plan_lines(&plan, Kind::Service), ["+s2", "-j1", "+s3", "+s1"]);
    docker.containers[0].state.running = true;
    let plan = build_migration_plan(&docker, &local, &MigrationOptions { start: true, ..MigrationOptions::default() });
    assert_eq!(plan_lines(&plan, Kind::Service), ["+s2", "-j1", "+s3", "-s1"]);
}

#[test]
fn service_with_a_volume_for_each_slot_is_refused_if_its_slots_have_a_gap() {
    for (slots, action) in [([1, 2], MigrationAction::Comes), ([1, 3], MigrationAction::Stays)] {
        let mount = serde_json::json!({"Type": "volume", "Source": "data-{{.Task.Slot}}", "Target": "/data"});
        let template = serde_json::json!({"ContainerSpec": {"Image": "db", "Mounts": [mount]}});
        let swarm = serde_json::json!({
            "services": [{"ID": "s", "Spec": {"Name": "db", "Mode": {"Replicated": {"Replicas": 2}}, "TaskTemplate": template}}],
            "tasks": slots.map(|slot| serde_json::json!({"ServiceID": "s", "Slot": slot, "DesiredState": "running"})),
        });
        let docker = DockerInventory::read(&serde_json::json!({"swarm": swarm})).unwrap();
        let plan = build_migration_plan(&docker, &LocalInventory::default(), &MigrationOptions::default());
        assert_eq!(found(&plan, "db").fate, action, "{plan:?}");
    }
}
