//! Plans for what docker 20.10 has answered (`cli/engine/tests/fixtures`).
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

/// A docker with four containers, of which two run.
fn there() -> DockerInventory {
    let volumes: List = answer!("volume-list");
    let images = [Image {
        ids: vec!["sha256:5b27e7e646b359b6e085ffb1cc273118af402dfb26db2731d0dd5a9a15baf288".to_owned()],
        names: vec!["bb:1".parse().unwrap()],
    }];
    DockerInventory {
        machine: "host1".to_owned(),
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

/// A node on the same machine, without anything.
fn empty(there: &DockerInventory) -> LocalInventory {
    LocalInventory {
        directories: there.volumes.iter().map(|volume| volume.mountpoint.clone()).collect(),
        ..LocalInventory::default()
    }
}

/// The things of a kind, as short as they can be told: `+` for what comes, `=` for what is here, `-` for what stays.
fn told(plan: &Plan, kind: Kind) -> Vec<String> {
    let sign = |fate| match fate {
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
fn what_is_written_into_stays_with_whoever_needs_it() {
    let there = there();
    let here = empty(&there);
    let made = build_migration_plan(&there, &here, &MigrationOptions::default());
    assert_eq!(told(&made, Kind::Image), ["+bb:1"]);
    assert_eq!(told(&made, Kind::Volume), ["-vol1", "-7fc15f30", "-8a12163e", "+ffc13c02", "+76893102"]);
    assert_eq!(told(&made, Kind::Network), ["+mynet", "+plain"]);
    assert_eq!(told(&made, Kind::Container), ["-c1", "-c2", "+c3", "+c4"]);
    assert!(found(&made, "vol1").note.contains("docker stop c2"), "{}", found(&made, "vol1").note);

    let all = ["+c1", "+c2", "+c3", "+c4"];
    let live = build_migration_plan(&there, &here, &MigrationOptions { live: true, ..MigrationOptions::default() });
    assert_eq!(told(&live, Kind::Container), all);
    let wishes = MigrationOptions { volumes: VolumeMode::Reference, ..MigrationOptions::default() };
    let reference = build_migration_plan(&there, &here, &wishes);
    assert_eq!(told(&reference, Kind::Container), all);
    let Some(MigrationWork::Volume(request)) = &found(&reference, "vol1").work else { panic!("vol1 is copied") };
    assert_eq!(request.driver_opts.as_ref().unwrap()["device"], "/var/lib/docker/volumes/vol1/_data");

    // Whose volumes were not asked for would begin with empty ones.
    let wishes =
        MigrationOptions { only: vec![Part::Images, Part::Containers], live: true, ..MigrationOptions::default() };
    assert_eq!(told(&build_migration_plan(&there, &here, &wishes), Kind::Container), ["-c1", "-c2", "-c3", "-c4"]);
}

#[test]
fn what_is_here_stays_as_it_is() {
    let there = there();
    let here = LocalInventory {
        images: there.images.clone(),
        volumes: there.volumes.iter().map(|volume| (volume.name.clone(), None)).collect(),
        networks: there.networks.clone(),
        containers: ["c1", "c2", "c3", "c4"].map(|name| (name.to_owned(), "exited".to_owned())).into(),
        ..empty(&there)
    };
    let made = build_migration_plan(&there, &here, &MigrationOptions { start: true, ..MigrationOptions::default() });
    assert!(made.items.iter().all(|item| item.fate == MigrationAction::Here) && made.steps().is_empty(), "{made:?}");

    // A run was killed between a container and its start.
    let containers = [("c3".to_owned(), "created".to_owned())].into();
    let here = LocalInventory { containers, ..here };
    let made = build_migration_plan(&there, &here, &MigrationOptions { start: true, ..MigrationOptions::default() });
    assert!(matches!(found(&made, "c3").work, Some(MigrationWork::Start)));
    assert_eq!(told(&made, Kind::Container), ["+c1", "+c2", "+c3", "+c4"]);
}

#[test]
fn no_container_goes_on_from_files_that_docker_has_changed_since() {
    let there = there();
    // Of c4, which has ended at 19:17.
    let volume = "7689310210e1bd0bb527c079efff8a41bcd52823b5f934e9affd19260a11d10b";
    for (copied, is_started) in
        [(Some("2026-11-27T19:00:00Z"), false), (Some("2026-11-27T20:00:00Z"), true), (None, true)]
    {
        let copied = copied.map(|time| time.parse::<Timestamp>().unwrap());
        let here = LocalInventory { volumes: [(volume.to_owned(), copied)].into(), ..empty(&there) };
        let wishes = MigrationOptions { start: true, live: true, ..MigrationOptions::default() };
        let made = build_migration_plan(&there, &here, &wishes);
        let item = found(&made, "c4");
        let Some(MigrationWork::Container(making)) = &item.work else { panic!("{item:?}") };
        assert_eq!((making.starts, item.note.is_empty()), (is_started, is_started), "{}", item.note);
        let here = LocalInventory { containers: [("c4".to_owned(), "created".to_owned())].into(), ..here };
        let again = build_migration_plan(&there, &here, &wishes);
        assert_eq!(matches!(found(&again, "c4").work, Some(MigrationWork::Start)), is_started);
        assert_eq!(found(&again, "c4").note.contains(&format!("skep rm c4, skep volume rm {volume}")), !is_started);
        // It writes on into what is copied now.
        assert!(found(&made, "c1").note.ends_with("docker stop c1, then run this again"));
    }
}

#[test]
fn no_container_is_started_on_a_copy_while_docker_uses_the_original() {
    let mut there = there();
    let mut user: Container = answer!("container-inspect-c4");
    (user.id, user.name, user.state.running) = ("c5".to_owned(), "/c5".to_owned(), true);
    there.containers.push(user);
    for (volumes, is_started) in [(VolumeMode::Copy, false), (VolumeMode::Reference, true)] {
        let wishes = MigrationOptions { volumes, live: true, start: true, ..MigrationOptions::default() };
        let made = build_migration_plan(&there, &empty(&there), &wishes);
        let item = found(&made, "c4");
        let Some(MigrationWork::Container(making)) = &item.work else { panic!("{item:?}") };
        assert_eq!(making.starts, is_started, "{}", item.note);
        assert_eq!(item.note.ends_with("docker stop c5, then run this again"), !is_started, "{}", item.note);
    }
}

#[test]
fn an_image_keeps_the_names_that_are_free() {
    let image = |id: &str, names: &[&str]| Image {
        ids: vec![id.to_owned()],
        names: names.iter().map(|name| name.parse().unwrap()).collect(),
    };
    let there = DockerInventory {
        images: vec![image("1", &["a:1", "a:2"]), image("2", &["b:1"]), image("3", &[])],
        ..DockerInventory::default()
    };
    let here = LocalInventory { images: vec![image("1", &["a:1"]), image("4", &["b:1"])], ..LocalInventory::default() };
    let made = build_migration_plan(&there, &here, &MigrationOptions::default());
    let [more, other, nameless] = &made.items[..] else { panic!("{made:?}") };
    assert!(
        matches!(&more.work, Some(MigrationWork::Names(id, names)) if id == "1" && names[0].familiar_reference() == "a:2")
    );
    assert!(matches!(&other.work, Some(MigrationWork::Image(asked, names)) if *asked == ["b:1"] && names.is_empty()));
    assert!(other.note.contains("another image is called b:1"), "{}", other.note);
    assert_eq!(nameless.fate, MigrationAction::Stays);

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
fn addresses_that_somebody_has_are_told() {
    let there = there();
    let plain = there.networks.iter().find(|network| network.name == "plain").unwrap();
    let mut other = there.networks.iter().find(|network| network.name == "mynet").unwrap().clone();
    other.name = "ours".to_owned();
    let here = LocalInventory { bridges: BTreeSet::from([bridge_name(plain)]), networks: vec![other], ..empty(&there) };
    let made = build_migration_plan(&there, &here, &MigrationOptions { live: true, ..MigrationOptions::default() });
    assert!(found(&made, "plain").note.contains("docker network rm plain"));
    assert!(found(&made, "mynet").note.contains("its subnet overlaps with network ours (10.99.0.0/24)"));
    assert_eq!(told(&made, Kind::Container), ["+c1", "-c2", "+c3", "+c4"]);
}

#[test]
fn a_container_is_asked_for_as_docker_has_it() {
    let there = there();
    let directory = tempfile::tempdir().unwrap();
    let [root, run_root] = ["root", "run"].map(|name| directory.path().join(name));
    let engine = Engine::new(Roots { root, run_root, ..Roots::default() });
    let requests: Vec<CreateContainer> =
        there.containers.iter().map(|container| containers::to_create_request(container, &there)).collect();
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
fn containers_come_after_those_that_they_refer_to() {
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
    let there = DockerInventory { containers, ..DockerInventory::default() };
    let ordered: Vec<&str> =
        containers::sort_by_dependencies(&there).into_iter().map(containers::container_name).collect();
    assert_eq!(ordered, ["db", "web", "proxy", "one", "two"]);
    let web = containers::to_create_request(&there.containers[1], &there);
    assert_eq!(web.body.host_config.unwrap().network_mode, "container:db");
}

#[test]
fn a_swarm_comes_without_its_secrets_and_waits() {
    let swarm = DockerSwarmInventory {
        configs: read(r#"[{"ID":"a","Spec":{"Name":"c1","Labels":{},"Data":"aG9uZXk="}}]"#),
        secrets: read(r#"[{"ID":"b","Spec":{"Name":"s1","Labels":{"k":"v"}}}]"#),
        services: answer!("service-list-status"),
        nodes: answer!("node-list"),
    };
    let mut there = DockerInventory {
        networks: vec![answer!("network-inspect-app")],
        swarm: Some(swarm),
        ..DockerInventory::default()
    };
    let made = build_migration_plan(&there, &LocalInventory::default(), &MigrationOptions::default());
    assert!(made.items.iter().all(|item| item.fate == MigrationAction::Stays), "{made:?}");
    assert!(found(&made, "app").note.contains("skep swarm init"));

    let node = there.swarm.as_ref().unwrap().nodes[0].clone();
    let mut ours = LocalSwarmInventory { nodes: vec![node], ..LocalSwarmInventory::default() };
    ours.nodes[0].spec.labels = None;
    let mut here = LocalInventory { swarm: Some(ours), ..LocalInventory::default() };
    let made = build_migration_plan(&there, &here, &MigrationOptions::default());
    assert_eq!(told(&made, Kind::Network), ["+app"]);
    assert_eq!(
        (told(&made, Kind::Config), told(&made, Kind::Node)),
        (vec!["+c1".to_owned()], vec!["+host1".to_owned()])
    );
    let secret = made.items.iter().find(|item| item.kind == Kind::Secret).unwrap();
    assert!(secret.note.ends_with("skep secret create --label 'k=v' s1 FILE"), "{}", secret.note);
    assert_eq!(told(&made, Kind::Service), ["-s2", "-j1", "+s3", "-s1"]);
    assert_eq!(found(&made, "s3").note, "without tasks: docker service scale s3=0, then skep service scale s3=2");

    here.swarm.as_mut().unwrap().secrets.insert("s1".to_owned());
    let made = build_migration_plan(&there, &here, &MigrationOptions { start: true, ..MigrationOptions::default() });
    assert_eq!(told(&made, Kind::Service), ["-s2", "-j1", "+s3", "+s1"]);
    assert!(found(&made, "s2").note.contains("docker service update --constraint-add"), "{}", found(&made, "s2").note);
    assert!(found(&made, "j1").note.contains("skep service create --mode replicated-job --name j1 bb:1"));
    let service = made.items.iter().find(|item| item.kind == Kind::Service && item.name == "s1").unwrap();
    let Some(MigrationWork::Service(spec, _)) = &service.work else { panic!("{service:?}") };
    assert_eq!(spec.task_template.networks.as_ref().unwrap()[0].target.as_deref(), Some("app"));
    assert_eq!(spec.task_template.container_spec.as_ref().unwrap().secrets.as_ref().unwrap()[0].secret_id, None);
    let request = networks::to_create_request(&there.networks[0], &here);
    assert!(request.options.unwrap().is_empty() && request.scope.as_deref() == Some("swarm"));

    let services = &mut there.swarm.as_mut().unwrap().services;
    services.iter_mut().for_each(|service| service.service_status = None);
    let made = build_migration_plan(&there, &here, &MigrationOptions { start: true, ..MigrationOptions::default() });
    assert_eq!(told(&made, Kind::Service), ["+s2", "-j1", "+s3", "+s1"]);

    // What was copied of its volume is older than what docker has.
    let mut user: Container = answer!("container-inspect-c4");
    user.mounts[0].name = "vv".to_owned();
    there.containers.push(user);
    there.volumes.push(Volume { name: "vv".to_owned(), ..Volume::default() });
    here.volumes.insert("vv".to_owned(), Some(Timestamp::UNIX_EPOCH));
    let made = build_migration_plan(&there, &here, &MigrationOptions { start: true, ..MigrationOptions::default() });
    assert_eq!(told(&made, Kind::Service), ["+s2", "-j1", "+s3", "-s1"]);

    // It is newer, and docker goes on with the original.
    here.volumes.insert("vv".to_owned(), Some("2026-11-27T20:00:00Z".parse().unwrap()));
    let made = build_migration_plan(&there, &here, &MigrationOptions { start: true, ..MigrationOptions::default() });
    assert_eq!(told(&made, Kind::Service), ["+s2", "-j1", "+s3", "+s1"]);
    there.containers[0].state.running = true;
    let made = build_migration_plan(&there, &here, &MigrationOptions { start: true, ..MigrationOptions::default() });
    assert_eq!(told(&made, Kind::Service), ["+s2", "-j1", "+s3", "-s1"]);
}
