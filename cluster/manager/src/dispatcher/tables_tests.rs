//! Tests that incremental updates give each node the same assignments as a new leader would.

use proptest::prelude::*;
use skep_cluster_api::{ObjectKind, SplicedAssignments, StoreAction, StoreTransaction, object};
use skep_cluster_model::{
    Annotations, Attachment, Batch, Blob, BlobReference, BlobVersion, NetworkAttachment, NetworkAttachmentSpec, Node,
    NodeAttachment, NodeDescription, NodeState, Service, TaskStatus,
};
use skep_cluster_store::{create, remove, update};

use super::super::assignments::SentAssignments;
use super::*;

fn commit(view: &mut Arc<View>, actions: Vec<StoreAction>) {
    let mut next = View::clone(view);
    let version = view.version() + 1;
    next.apply_transaction(&StoreTransaction { actions, time_ns: 1, ..Default::default() }, version).unwrap();
    *view = Arc::new(next);
}

/// The assignments of a node after a full sync.
fn all_of(view: &Arc<View>, node: &str) -> Assignments {
    let mut agent = Agent::default();
    agent.receive_updates(&Directory::new(view.clone()).tables(), node);
    agent.assignments
}

/// Decodes the message as a node of any release would: the bytes equal those of a message encoded in one piece.
fn received(sent: &SplicedAssignments) -> Batch {
    let bytes = sent.encode_to_vec();
    let message = AssignmentsMessage::decode(bytes.as_slice()).unwrap();
    assert_eq!((sent.encoded_len(), message.encode_to_vec()), (bytes.len(), bytes));
    message.into()
}

/// A node with a session: the updates sent to it, and its resulting assignments.
#[derive(Default)]
struct Agent {
    sent: SentAssignments,
    assignments: Assignments,
}

impl Agent {
    /// Applies all pending updates. Returns the number of changes in each message.
    fn receive_updates(&mut self, tables: &Tables, node: &str) -> Vec<usize> {
        let mut messages = Vec::new();
        while let Some(next_update) = self.sent.compute_next_update(tables, node) {
            let is_of_networks = next_update.affects_networks();
            let batch = received(&next_update.into());
            assert_eq!(is_of_networks, batch.complete || batch.changes.iter().any(Change::affects_networks));
            assert_eq!(batch.complete, messages.is_empty() && batch.applies_to == "0");
            messages.push(batch.changes.len());
            for change in batch.changes {
                match change {
                    Change::Put(assignment) => _ = self.assignments.insert(assignment.key(), assignment),
                    Change::Remove(key) => assert!(self.assignments.remove(&key).is_some(), "{key:?} was never there"),
                }
            }
        }
        messages
    }

    fn knows(&self, expected: &Assignments) -> bool {
        let matches = |(key, actual): (&Key, &Assignment)| {
            expected.get(key).is_some_and(|expected| expected.has_same_content(actual))
        };
        self.assignments.len() == expected.len() && self.assignments.iter().all(matches)
    }
}

fn view(states: &[(&str, TaskState, TaskState)]) -> Arc<View> {
    let node = |id: &str, addr: &str, lb: &str| {
        create(Node {
            id: id.into(),
            data_path_addr: addr.into(),
            attachments: vec![NodeAttachment { network_id: "net".into(), address: lb.into() }],
            ..Node::default()
        })
    };
    let mut actions = vec![
        node("n1", "192.168.1.1", "10.0.1.2/24"),
        node("n2", "", "10.0.1.3/24"),
        node("n3", "fd00::1", "10.0.1.4/24"),
        create(Network { id: "net".into(), vni: 4097, ..Network::default() }),
    ];
    for (index, (id, state, desired)) in states.iter().enumerate() {
        let address = format!("10.0.1.{}/24", index + 10);
        let mut task = Task {
            id: (*id).into(),
            node_id: "n1".into(),
            status: TaskStatus { state: *state, ..TaskStatus::default() },
            networks: vec![NetworkAttachment { network_id: "net".into(), address, ..Default::default() }],
            ..Task::default()
        };
        task.desired_state = *desired;
        actions.push(create(task));
    }
    let mut view = Arc::default();
    commit(&mut view, actions);
    view
}

#[test]
fn endpoint_serves_while_task_runs_and_drains_while_it_stops() {
    let running = TaskState::Running;
    let view = view(&[
        ("a", running, running),
        ("b", running, TaskState::Shutdown),
        ("c", TaskState::Preparing, running),
        ("d", TaskState::Failed, running),
    ]);
    let all = all_of(&view, "n1");
    let flags = |address: &str| match all.get(&Key::Endpoint("net".into(), address.into()))? {
        Assignment::Endpoint(e) => Some((e.serving, e.draining)),
        _ => None,
    };
    assert_eq!(flags("10.0.1.10"), Some((true, false)));
    assert_eq!(flags("10.0.1.11"), Some((false, true)));
    assert_eq!(flags("10.0.1.12"), Some((false, false)));
    assert_eq!(flags("10.0.1.13"), None, "what has ended has no address");
    assert_eq!(flags("10.0.1.2"), Some((false, false)), "the balancer of this node");
    assert_eq!(flags("10.0.1.3"), None, "a node that never came");
    assert_eq!(flags("10.0.1.4"), None, "no address for VXLAN");
    assert_eq!(all.keys().filter(|k| matches!(k, Key::Task(_))).count(), 4);
    let mut view = view;
    let mut draining_task = Task::clone(&view.tasks()["a"]);
    draining_task.status.draining = true;
    commit(&mut view, vec![update(draining_task)]);
    let all = all_of(&view, "n1");
    let address = Key::Endpoint("net".into(), "10.0.1.10".into());
    assert!(matches!(&all[&address], Assignment::Endpoint(e) if e.draining && !e.serving), "about to be stopped");
    let other_node = all_of(&view, "nobody");
    assert!(other_node.is_empty());
}

#[test]
fn node_is_assigned_only_secrets_its_tasks_may_need() {
    let secret = |id: &str| {
        create(Blob {
            id: id.into(),
            versions: vec![BlobVersion { number: 1, ..Default::default() }],
            ..Blob::default()
        })
    };
    let task = |id: &str, state, desired| {
        let reference = BlobReference { blob_id: id.into(), version: 1, ..BlobReference::default() };
        let mut task = Task { id: id.into(), node_id: "n1".into(), desired_state: desired, ..Task::default() };
        task.status.state = state;
        task.spec.container.secrets = vec![reference];
        create(task)
    };
    let (running, stopped) = (TaskState::Running, TaskState::Shutdown);
    let actions = vec![
        secret("a"),
        secret("b"),
        secret("c"),
        secret("d"),
        secret("nobody's"),
        task("a", TaskState::Assigned, running),
        task("b", running, running),
        task("c", running, stopped),
        task("d", TaskState::Failed, running),
    ];
    let mut view = Arc::default();
    commit(&mut view, actions);
    let sent = |node: &str| {
        let secrets = all_of(&view, node).into_keys().filter_map(|key| match key {
            Key::Blob(id, 1) => Some(id.to_string()),
            _ => None,
        });
        secrets.collect::<Vec<_>>()
    };
    assert_eq!(sent("n1"), ["a", "b"]);
    assert!(sent("n2").is_empty());
}

/// Creates the object, or replaces the one with the same ID.
fn put(view: &View, object: impl Into<skep_cluster_api::Object>) -> StoreAction {
    let mut object = object.into().object.unwrap();
    let stored = match &mut object {
        object::Object::Node(o) => view.nodes().get(o.id.as_str()).map(|old| (&mut o.meta, old.meta)),
        object::Object::Service(o) => view.services().get(o.id.as_str()).map(|old| (&mut o.meta, old.meta)),
        object::Object::Task(o) => view.tasks().get(o.id.as_str()).map(|old| (&mut o.meta, old.meta)),
        object::Object::Network(o) => view.networks().get(o.id.as_str()).map(|old| (&mut o.meta, old.meta)),
        object::Object::Attachment(o) => view.attachments().get(o.id.as_str()).map(|old| (&mut o.meta, old.meta)),
        object::Object::Blob(o) => view.blobs().get(o.id.as_str()).map(|old| (&mut o.meta, old.meta)),
        object::Object::Cluster(_)
        | object::Object::VolumeCopy(_)
        | object::Object::VolumeOperation(_)
        | object::Object::RouteCertificate(_)
        | object::Object::RouteAuthority(_) => None,
    };
    let Some((meta, old)) = stored else { return create(object) };
    *meta = Some(old);
    update(object)
}

fn nodes() -> impl Iterator<Item = String> {
    (0..4).map(|number| format!("node{number}"))
}

fn node(number: u8, random: u8) -> Node {
    let attachments = (0..3).filter(|network| random >> network & 1 == 1).map(|network: u8| NodeAttachment {
        network_id: format!("net{network}").into(),
        address: format!("10.0.{network}.{}/24", 200 + number % 4),
    });
    let mut node = Node { id: format!("node{}", number % 4).into(), ..Node::default() };
    node.attachments = attachments.collect();
    node.data_path_addr = if random & 8 == 0 { format!("192.168.0.{}", random >> 6) } else { String::new() };
    node.status.state = if random & 48 == 0 { NodeState::Down } else { NodeState::Ready };
    node
}

/// Two tasks alternate on each address: the one that loses it ends in the same transaction.
fn tasks(number: u8, random: u8) -> [Task; 2] {
    let states = [TaskState::Assigned, TaskState::Preparing, TaskState::Running, TaskState::Complete];
    let index = number % 6;
    [0, 1].map(|twin| {
        let network = random % 3;
        let mut task = Task { id: format!("task{index}-{twin}").into(), ..Task::default() };
        task.node_id = format!("node{}", (random >> 2) % 4).into();
        task.status.state = if number >> 7 == twin { states[usize::from(random >> 6)] } else { TaskState::Failed };
        task.desired_state = if random & 16 == 0 { TaskState::Running } else { TaskState::Shutdown };
        let address = format!("10.0.{network}.{}/24", 10 + index);
        let network_id = format!("net{network}").into();
        task.networks = vec![NetworkAttachment { network_id, address, ..Default::default() }];
        if random & 32 == 0 {
            let blob_id = format!("blob{}", index % 2);
            task.spec.container.secrets = vec![BlobReference { blob_id, ..BlobReference::default() }];
        }
        task
    })
}

/// A random change to the swarm.
fn random_actions(view: &View, (operation, number, random): (u8, u8, u8)) -> Vec<StoreAction> {
    let network = |number: u8| format!("net{}", number % 3);
    match operation {
        0 | 1 => vec![put(view, node(number, random))],
        2..=5 => tasks(number, random).map(|task| put(view, task)).into(),
        6 => {
            let annotations = Annotations { name: format!("name{}", random % 2), ..Annotations::default() };
            let mut service = Service { id: format!("service{}", number % 3).into(), ..Service::default() };
            service.spec.annotations = annotations;
            service.pending_delete = random & 4 == 0;
            let target = network(random >> 3).into();
            service.spec.task.networks = vec![NetworkAttachmentSpec { target, ..NetworkAttachmentSpec::default() }];
            vec![put(view, service)]
        }
        7 => vec![put(view, Network { id: network(number).into(), vni: u32::from(random % 2), ..Network::default() })],
        8 => {
            let (network_id, node_id) = (network(random).into(), format!("node{}", random >> 6).into());
            let address =
                format!("10.0.{}.{}{}", random % 3, 100 + number % 4, if random & 4 == 0 { "/24" } else { "" });
            let id = format!("attachment{}", number % 4).into();
            vec![put(view, Attachment { id, network_id, node_id, address, ..Attachment::default() })]
        }
        9 => {
            let versions = vec![BlobVersion { number: u64::from(random), ..BlobVersion::default() }];
            let secret = Blob { id: format!("blob{}", number % 2).into(), versions, ..Blob::default() };
            vec![put(view, Blob { version: u64::from(random), ..secret })]
        }
        10 => vec![remove(ObjectKind::Task, format!("task{}-{}", number % 6, random % 2))],
        11 => vec![remove(ObjectKind::Node, format!("node{}", number % 4))],
        12 => vec![remove(ObjectKind::Network, network(number))],
        13 => vec![remove(ObjectKind::Service, format!("service{}", number % 3))],
        _ => vec![remove(ObjectKind::Attachment, format!("attachment{}", number % 4))],
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Nodes get updates only when affected, and sessions skip views. After each update, the assignments must be the same as
    /// after a full sync.
    #[test]
    fn incremental_assignment_updates_equal_full_sync(
        deeds in proptest::collection::vec((0_u8..15, any::<u8>(), any::<u8>()), 1..80),
        forgetful in any::<bool>(),
    ) {
        let mut view = Arc::<View>::default();
        let mut directory = Directory::default();
        let mut agents: BTreeMap<String, Agent> = nodes().map(|id| (id, Agent::default())).collect();
        agents.iter_mut().for_each(|(id, agent)| _ = agent.receive_updates(&directory.tables(), id));
        // Sessions that lag by different amounts, so that several earlier versions of a table are in use at once.
        let slow = |id: String| [2, 3, 5, 7, 11].map(|every| (id.clone(), every, Agent::default()));
        let mut slow: Vec<(String, usize, Agent)> = nodes().flat_map(slow).collect();
        for (index, step) in deeds.into_iter().enumerate() {
            let actions = random_actions(&view, step);
            commit(&mut view, actions);
            if index % 3 == 1 {
                continue;
            }
            if forgetful && index % 10 == 0 {
                // Drop the change history, as after a long pause.
                view = Arc::new(View::from_snapshot(view.to_snapshot()));
            }
            let concerned = directory.advance_to_view(view.clone());
            let tables = directory.tables();
            for (id, agent) in &mut agents {
                let is_concerned = match &concerned {
                    AffectedNodes::All => true,
                    AffectedNodes::Nodes(nodes) => nodes.contains(id.as_str()),
                };
                if is_concerned {
                    agent.receive_updates(&tables, id);
                }
                prop_assert!(agent.knows(&all_of(&view, id)), "{id} at {index}");
            }
            for (id, every, agent) in slow.iter_mut().filter(|(_, every, _)| index % every == 0) {
                agent.receive_updates(&tables, id);
                prop_assert!(agent.knows(&all_of(&view, id)), "{id}, every {every}, at {index}");
            }
        }
    }
}

#[test]
fn dispatcher_encodes_network_update_once_for_all_nodes_and_frees_it_afterwards() {
    let mut view = view(&[("a", TaskState::Running, TaskState::Running)]);
    let mut directory = Directory::new(view.clone());
    let mut sessions = [("n1", SentAssignments::default()), ("n2", SentAssignments::default())];
    let mut send = |tables: Tables| {
        let [one, other] = sessions.each_mut().map(|(node, sent)| {
            let message = SplicedAssignments::from(sent.compute_next_update(&tables, node).unwrap());
            Arc::downgrade(&message.shared[0])
        });
        assert!(one.ptr_eq(&other));
        one
    };
    let full = send(directory.tables());
    commit(&mut view, vec![remove(ObjectKind::Task, "a")]);
    directory.advance_to_view(view);
    let step = send(directory.tables());
    assert_eq!((full.strong_count(), step.strong_count()), (0, 2));
    sessions.iter_mut().for_each(|(_, sent)| sent.invalidate_cached_assignments());
    assert_eq!(step.strong_count(), 0);
}

#[test]
fn advance_to_view_ignores_older_store_snapshot_and_notifies_no_nodes() {
    let first = view(&[("a", TaskState::Running, TaskState::Running)]);
    let mut second = first.clone();
    commit(&mut second, vec![remove(ObjectKind::Task, "a")]);
    let mut directory = Directory::new(second.clone());
    assert_eq!(directory.advance_to_view(first), AffectedNodes::Nodes(BTreeSet::new()));
    assert!(Arc::ptr_eq(directory.tables().view(), &second));
}

/// A swarm of `nodes` nodes, each with ten tasks on its rack's network, and all on the ingress network.
fn large(nodes: usize) -> Arc<View> {
    let mut view = Arc::default();
    let network = |id: String| create(Network { id: id.into(), ..Network::default() });
    commit(
        &mut view,
        (0..nodes / 10).map(|rack| network(format!("rack{rack}"))).chain([network("mesh".into())]).collect(),
    );
    for number in 0..nodes {
        let (high, low) = (number / 250, number % 250);
        let id = NodeId::from(format!("node{number}"));
        let rack = NetworkId::from(format!("rack{}", number / 10));
        let attachment = |network: &str, third: usize| NodeAttachment {
            network_id: network.into(),
            address: format!("10.{third}.{high}.{low}/16"),
        };
        let attachments = vec![attachment("mesh", 0), attachment(&rack, 1)];
        let data_path_addr = format!("192.168.{high}.{low}");
        let node = create(Node { id: id.clone(), attachments, data_path_addr, ..Node::default() });
        let tasks = (0..10).map(|task| create(running(&format!("{id}-{task}"), &id, &rack, number * 10 + task)));
        commit(&mut view, std::iter::once(node).chain(tasks).collect());
    }
    view
}

fn running(id: &str, node: &NodeId, network: &str, number: usize) -> Task {
    let address = format!("10.2.{}.{}/16", number / 250, number % 250);
    Task {
        id: id.into(),
        node_id: node.clone(),
        status: TaskStatus { state: TaskState::Running, ..TaskStatus::default() },
        desired_state: TaskState::Running,
        networks: vec![NetworkAttachment { network_id: network.into(), address, ..Default::default() }],
        ..Task::default()
    }
}

#[test]
fn task_change_in_large_swarm_updates_only_affected_nodes() {
    let mut view = large(300);
    let mut directory = Directory::new(view.clone());
    let ids: Vec<NodeId> = view.nodes().keys().cloned().collect();
    let mut agents: BTreeMap<NodeId, Agent> = ids.iter().map(|id| (id.clone(), Agent::default())).collect();
    for (id, agent) in &mut agents {
        // The node's two networks, its ten tasks, 300 ingress balancers, and the ten balancers and hundred tasks of its rack.
        assert_eq!(agent.receive_updates(&directory.tables(), id), [2 + 10 + 300 + 10 + 100]);
    }
    let mut advance = |view: &Arc<View>| {
        let AffectedNodes::Nodes(affected) = directory.advance_to_view(view.clone()) else {
            panic!("not everybody's business")
        };
        let tables = directory.tables();
        let updates = affected.into_iter().map(|id| (agents.get_mut(&id).unwrap().receive_updates(&tables, &id), id));
        updates.collect::<Vec<_>>()
    };
    // Ten tasks without a network: each of their ten nodes gets one change.
    let tasks = (0..10).map(|number| {
        let mut task = running(&format!("new{number}"), &ids[number * 20], "", 0);
        task.networks.clear();
        create(task)
    });
    commit(&mut view, tasks.collect());
    let updates = advance(&view);
    assert_eq!(updates.len(), 10);
    assert!(updates.iter().all(|(messages, _)| messages == &[1]), "{updates:?}");
    // A task on a rack network: its node gets the task and its address, the nine other nodes only the address.
    commit(&mut view, vec![create(running("other", &"node7".into(), "rack0", 60_000))]);
    let updates = advance(&view);
    assert_eq!(updates.iter().map(|(messages, _)| messages.iter().sum::<usize>()).sum::<usize>(), 11);
    assert_eq!(updates.len(), 10);
    // A status report for a task that keeps serving affects no node.
    let mut reported = Task::clone(&view.tasks()["other"]);
    reported.status.message = "started".into();
    commit(&mut view, vec![update(reported)]);
    assert!(advance(&view).is_empty());
}

#[test]
fn all_nodes_are_notified_when_node_address_is_behind_nat() {
    let described = |id: &str, underlay_mtu| {
        let description = Some(NodeDescription { underlay_mtu, ..NodeDescription::default() });
        Node { id: id.into(), description, ..Node::default() }
    };
    let mut view = Arc::new(View::default());
    commit(&mut view, vec![create(described("a", 1500)), create(described("b", 1400))]);
    let mut directory = Directory::new(view.clone());
    assert!(directory.tables().cluster_settings().untranslated);
    let translated = put(&view, described("b", 0));
    commit(&mut view, vec![translated]);
    assert_eq!(directory.advance_to_view(view), AffectedNodes::All);
    assert!(!directory.tables().cluster_settings().untranslated);
}

#[test]
fn dispatcher_clears_is_alone_and_notifies_all_nodes_when_second_node_joins() {
    let node = |id: &str| create(Node { id: id.into(), ..Node::default() });
    let mut view = Arc::new(View::default());
    commit(&mut view, vec![node("a")]);
    let mut directory = Directory::new(view.clone());
    assert!(directory.tables().cluster_settings().is_alone);
    commit(&mut view, vec![node("b")]);
    assert_eq!(directory.advance_to_view(view), AffectedNodes::All);
    assert!(!directory.tables().cluster_settings().is_alone);
}

#[test]
fn assigned_network_includes_all_subnets() {
    let ipam = |subnet: &str, gateway: &str| IpamConfig {
        subnet: subnet.into(),
        gateway: gateway.into(),
        ..IpamConfig::default()
    };
    let ipam = vec![ipam("10.0.1.0/24", "10.0.1.1"), ipam("10.0.2.0/25", "10.0.2.7")];
    let assigned = to_assigned_network(&Network { id: "n".into(), ipam, ..Network::default() }, String::new());
    assert_eq!((assigned.subnet.as_str(), assigned.more_subnets), ("10.0.1.0/24", vec!["10.0.2.7/25".to_owned()]));
}

#[test]
fn dispatcher_sends_no_ports_for_virtual_ip_on_network_the_service_has_left() {
    let mut view = view(&[]);
    let virtual_ips = vec![skep_cluster_model::VirtualIp { network_id: "net".into(), address: "10.0.1.9/24".into() }];
    let ports = vec![skep_cluster_model::PortConfig { published_port: 8080, target_port: 80, ..Default::default() }];
    let endpoint = Some(skep_cluster_model::Endpoint { ports, virtual_ips, ..Default::default() });
    commit(&mut view, vec![create(Service { id: "back".into(), endpoint, ..Service::default() })]);
    let has_ports =
        |assignment: &Assignment| matches!(assignment, Assignment::Service(service) if !service.ports.is_empty());
    assert!(!all_of(&view, "n1").values().any(has_ports));
}

#[test]
fn task_dns_names_include_expanded_hostname() {
    let names = |hostname: &str| {
        let mut view = view(&[("a", TaskState::Running, TaskState::Running)]);
        let mut task = Task { slot: 2, ..Task::clone(&view.tasks()["a"]) };
        task.annotations.name = "db.2.a".into();
        task.service_annotations.name = "db".into();
        task.service_annotations.labels.insert("tier".into(), "Gold".into());
        task.networks[0].aliases = vec!["sql".into()];
        task.spec.container.hostname = hostname.into();
        commit(&mut view, vec![update(task)]);
        let mut directory = Directory::new(view.clone());
        let description = Some(NodeDescription { hostname: "host1".into(), ..NodeDescription::default() });
        let described = update(Node { description, ..Node::clone(&view.nodes()["n1"]) });
        commit(&mut view, vec![described]);
        directory.advance_to_view(view);
        let mut agent = Agent::default();
        agent.receive_updates(&directory.tables(), "n1");
        match agent.assignments.remove(&Key::Endpoint("net".into(), "10.0.1.10".into())) {
            Some(Assignment::Endpoint(endpoint)) => endpoint.names.clone(),
            _ => Vec::new(),
        }
    };
    assert_eq!(names("primary"), ["db.2.a", "primary"]);
    assert_eq!(names("{{.Service.Name}}-{{ .Task.Slot }}"), ["db.2.a", "db-2"]);
    assert_eq!(names(r#"{{printf "%0999d" 1}}"#), ["db.2.a"]);
    assert_eq!(names("on-{{.Node.Hostname}}"), ["db.2.a", "on-host1"]);
    assert_eq!(names(r#"{{index .Service.Labels "tier" | lower}}-{{.Task.Slot}}"#), ["db.2.a", "gold-2"]);
    for hostname in ["", "DB", "sql", "{{.Task.Name}}", "{{lower .Service.Name}}", "{{.Node"] {
        assert_eq!(names(hostname), ["db.2.a"], "{hostname}");
    }
}

#[test]
fn dns_round_robin_service_stays_resolvable_on_old_network_until_update_ends() {
    use skep_cluster_model::{EndpointMode, UpdateState, UpdateStatus};

    let is_named = |state: Option<UpdateState>| {
        let update_status = state.map(|state| UpdateStatus { state, ..UpdateStatus::default() });
        let mut service = Service { id: "db".into(), update_status, ..Service::default() };
        service.spec.endpoint.mode = EndpointMode::Dnsrr;
        let mut before = service.spec.clone();
        before.task.networks = vec![NetworkAttachmentSpec { target: "net".into(), ..Default::default() }];
        service.previous_spec = Some(before);
        let mut view = view(&[]);
        commit(&mut view, vec![create(service)]);
        all_of(&view, "n1").contains_key(&Key::Service("net".into(), "db".into()))
    };
    for state in [None, Some(UpdateState::Updating), Some(UpdateState::Paused), Some(UpdateState::Canary)] {
        assert!(is_named(state), "{state:?}");
    }
    assert!(!is_named(Some(UpdateState::Completed)));
}

#[test]
fn task_without_hostname_resolves_by_container_id() {
    use skep_cluster_model::ContainerStatus;

    let names = |state: TaskState, hostname: &str| {
        let mut view = view(&[("a", state, TaskState::Running)]);
        let mut task = Task::clone(&view.tasks()["a"]);
        task.annotations.name = "db.2.a".into();
        task.spec.container.hostname = hostname.into();
        let container_id = "0123456789abcdef".repeat(4);
        task.status.container = Some(ContainerStatus { container_id, ..ContainerStatus::default() });
        commit(&mut view, vec![update(task)]);
        match all_of(&view, "n1").remove(&Key::Endpoint("net".into(), "10.0.1.10".into())) {
            Some(Assignment::Endpoint(endpoint)) => endpoint.names.clone(),
            _ => Vec::new(),
        }
    };
    assert_eq!(names(TaskState::Running, ""), ["db.2.a", "0123456789ab"]);
    assert_eq!(names(TaskState::Running, "primary"), ["db.2.a", "primary"]);
    assert_eq!(names(TaskState::Starting, ""), ["db.2.a"], "no news before it serves");
}

#[test]
fn all_nodes_are_notified_when_node_joins_from_behind_nat() {
    // A node gets its certificate first, and sends its description in its first session.
    let joined = Node { id: "a".into(), ..Node::default() };
    let mut view = Arc::new(View::default());
    commit(&mut view, vec![create(joined.clone())]);
    let mut directory = Directory::new(view.clone());
    let description = Some(NodeDescription { keeps_source: true, ..NodeDescription::default() });
    let described = put(&view, Node { description, ..joined });
    commit(&mut view, vec![described]);
    assert_eq!(directory.advance_to_view(view), AffectedNodes::All);
    assert!(!directory.tables().cluster_settings().untranslated);
}
