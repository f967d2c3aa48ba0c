//! Tests migration plans against recorded responses of Docker 20.10 (`cli/engine/tests/fixtures`).
#![allow(clippy::unwrap_used, clippy::panic)]

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde::de::DeserializeOwned;
use skep_runtime::Roots;

use super::inventory::{
    DockerInventory, DockerSwarmInventory, Image, LocalInventory, LocalSwarmInventory, bridge_name,
};
use super::plan::{
    Item, Kind, MigrationAction, MigrationOptions, MigrationWork, Part, Plan, VolumeMode, build_migration_plan,
};
use super::{containers, networks};
use crate::containers::CreateContainer;
use crate::docker::container::Container;
use crate::docker::volume::{List, Volume};
use crate::engine::Engine;

macro_rules! answer {
    ($name:literal) => {
        read(include_str!(concat!("../../tests/fixtures/", $name, ".json")))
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
    }];
    DockerInventory {
        hostname: "host1".to_owned(),
        images: images.into(),
        volumes: volumes.volumes,
        networks: answer!("network-list"),
        containers: vec![
            answer!("container-inspect-c1"),
            answer!("container-inspect-c2"),
            answer!("container-inspect-c3"),
            answer!("container-inspect-c4"),
        ],
        swarm: None,
    }
}

/// The inventory of an empty skep node on the same host.
fn empty(docker: &DockerInventory) -> LocalInventory {
    LocalInventory {
        directories: docker.volumes.iter().map(|volume| volume.mountpoint.clone()).collect(),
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
    items.map(|item| format!("{}{}", sign(item.fate), item.name.chars().take(8).collect::<String>())).collect()
}

fn found<'a>(plan: &'a Plan, name: &str) -> &'a Item {
    plan.items.iter().find(|item| item.name == name).unwrap()
}

#[test]
fn migration_skips_volumes_in_use_and_their_containers_by_default() {
    let docker = docker_inventory();
    let local = empty(&docker);
    let plan = build_migration_plan(&docker, &local, &MigrationOptions::default());
    assert_eq!(plan_lines(&plan, Kind::Image), ["+bb:1"]);
    assert_eq!(plan_lines(&plan, Kind::Volume), ["-vol1", "-7fc15f30", "-8a12163e", "+ffc13c02", "+76893102"]);
    assert_eq!(plan_lines(&plan, Kind::Network), ["+mynet", "+plain"]);
    assert_eq!(plan_lines(&plan, Kind::Container), ["-c1", "-c2", "+c3", "+c4"]);
    assert!(found(&plan, "vol1").note.contains("docker stop c2"), "{}", found(&plan, "vol1").note);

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
        volumes: docker.volumes.iter().map(|volume| (volume.name.clone(), None)).collect(),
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
    assert!(matches!(found(&plan, "c3").work, Some(MigrationWork::Start)));
    assert_eq!(plan_lines(&plan, Kind::Container), ["+c1", "+c2", "+c3", "+c4"]);
}

#[test]
fn migration_does_not_start_container_whose_volume_was_copied_before_it_exited() {
    let docker = docker_inventory();
    // The volume of container c4, which exited at 19:17.
    let volume = "7689310210e1bd0bb527c079efff8a41bcd52823b5f934e9affd19260a11d10b";
    for (copied, is_started) in
        [(Some("2026-11-27T19:00:00Z"), false), (Some("2026-11-27T20:00:00Z"), true), (None, true)]
    {
        let copied = copied.map(|time| time.parse::<Timestamp>().unwrap());
        let local = LocalInventory { volumes: [(volume.to_owned(), copied)].into(), ..empty(&docker) };
        let options = MigrationOptions { start: true, live: true, ..MigrationOptions::default() };
        let plan = build_migration_plan(&docker, &local, &options);
        let item = found(&plan, "c4");
        assert_eq!(matches!(&item.work, Some(MigrationWork::Container(creation)) if creation.starts), is_started);
        assert_eq!((plan.check_complete().is_ok(), item.note.is_empty()), (is_started, is_started), "{}", item.note);
        let local = LocalInventory { containers: [("c4".to_owned(), "created".to_owned())].into(), ..local };
        let second_plan = build_migration_plan(&docker, &local, &options);
        assert_eq!(matches!(found(&second_plan, "c4").work, Some(MigrationWork::Start)), is_started);
        assert_eq!(found(&second_plan, "c4").note.contains(&format!("skep volume rm {volume}")), !is_started);
        // Container c1 is running, and keeps writing to the volume that is being copied.
        assert!(found(&plan, "c1").note.ends_with("docker stop c1, then run this again"));
    }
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
        assert_eq!(creation.starts, is_started, "{}", item.note);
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
    assert!(found(&plan, "plain").note.contains("docker network rm plain"));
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
fn swarm_migration_skips_secrets_and_defers_dependent_services() {
    let swarm = DockerSwarmInventory {
        configs: read(r#"[{"ID":"a","Spec":{"Name":"c1","Labels":{},"Data":"aG9uZXk="}}]"#),
        secrets: read(r#"[{"ID":"b","Spec":{"Name":"s1","Labels":{"k":"v"}}}]"#),
        services: answer!("service-list-status"),
        nodes: answer!("node-list"),
    };
    let mut docker = DockerInventory {
        networks: vec![answer!("network-inspect-app")],
        swarm: Some(swarm),
        ..DockerInventory::default()
    };
    let plan = build_migration_plan(&docker, &LocalInventory::default(), &MigrationOptions::default());
    assert!(plan.items.iter().all(|item| item.fate == MigrationAction::Stays), "{plan:?}");
    assert!(found(&plan, "app").note.contains("skep swarm init"));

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
    assert!(secret.note.ends_with("skep secret create --label 'k=v' s1 FILE"), "{}", secret.note);
    assert_eq!(plan_lines(&plan, Kind::Service), ["-s2", "-j1", "+s3", "-s1"]);
    assert_eq!(found(&plan, "s3").note, "without tasks: docker service scale s3=0, then skep service scale s3=2");

    local.swarm.as_mut().unwrap().secrets.clone_from(&docker.swarm.as_ref().unwrap().secrets);
    let plan = build_migration_plan(&docker, &local, &MigrationOptions { start: true, ..MigrationOptions::default() });
    assert_eq!(plan_lines(&plan, Kind::Service), ["-s2", "-j1", "+s3", "+s1"]);
    assert!(found(&plan, "s2").note.contains("docker service update --constraint-add"), "{}", found(&plan, "s2").note);
    assert!(found(&plan, "j1").note.contains("skep service create --mode replicated-job --name j1 bb:1"));
    let service = plan.items.iter().find(|item| item.kind == Kind::Service && item.name == "s1").unwrap();
    let Some(MigrationWork::Service(spec, _)) = &service.work else { panic!("{service:?}") };
    assert_eq!(spec.task_template.networks.as_ref().unwrap()[0].target.as_deref(), Some("app"));
    assert_eq!(spec.task_template.container_spec.as_ref().unwrap().secrets.as_ref().unwrap()[0].secret_id, None);
    let request = networks::to_create_request(&docker.networks[0], &local);
    assert!(request.options.unwrap().is_empty() && request.scope.as_deref() == Some("swarm"));

    let services = &mut docker.swarm.as_mut().unwrap().services;
    services.iter_mut().for_each(|service| service.service_status = None);
    let plan = build_migration_plan(&docker, &local, &MigrationOptions { start: true, ..MigrationOptions::default() });
    assert_eq!(plan_lines(&plan, Kind::Service), ["+s2", "-j1", "+s3", "+s1"]);

    // The copy of the service's volume is older than Docker's data.
    let mut user: Container = answer!("container-inspect-c4");
    user.mounts[0].name = "vv".to_owned();
    docker.containers.push(user);
    docker.volumes.push(Volume { name: "vv".to_owned(), ..Volume::default() });
    local.volumes.insert("vv".to_owned(), Some(Timestamp::UNIX_EPOCH));
    let plan = build_migration_plan(&docker, &local, &MigrationOptions { start: true, ..MigrationOptions::default() });
    assert_eq!(plan_lines(&plan, Kind::Service), ["+s2", "-j1", "+s3", "-s1"]);

    // The copy is newer, but Docker keeps using the original volume.
    local.volumes.insert("vv".to_owned(), Some("2026-11-27T20:00:00Z".parse().unwrap()));
    let plan = build_migration_plan(&docker, &local, &MigrationOptions { start: true, ..MigrationOptions::default() });
    assert_eq!(plan_lines(&plan, Kind::Service), ["+s2", "-j1", "+s3", "+s1"]);
    docker.containers[0].state.running = true;
    let plan = build_migration_plan(&docker, &local, &MigrationOptions { start: true, ..MigrationOptions::default() });
    assert_eq!(plan_lines(&plan, Kind::Service), ["+s2", "-j1", "+s3", "-s1"]);
}
