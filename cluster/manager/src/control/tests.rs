//! Tests that every control API error has the kind that callers branch on, also after crossing gRPC.

use prost::Message;
use skep_cluster_api::{
    Annotations, Attachment, BlobKind, BlobReference, Cluster, ClusterSpec, ContainerSpec, EndpointSpec, GlobalService,
    IpamConfig, Network, NetworkAttachmentSpec, NetworkSpec, Node, NodeDescription, NodeSpec, NodeState, NodeStatus,
    Placement, PortConfig, PublishMode, ReplicatedService, Service, ServiceSpec, TaskSpec, object, service_spec,
};
use skep_cluster_model as model;
use skep_cluster_model::version::LEVEL;
use skep_cluster_store::testing::MemoryStore;
use skep_cluster_store::{ApplyError, create, update};
use skep_common::ErrorKind::{
    BadArgument, Conflict, Forbidden, InUse, NoQuorum, NotFound, NotSupported, OutOfSequence, Timeout,
};
use tonic::{Request, Status};

use super::*;

fn annotations(name: &str) -> Option<Annotations> {
    Some(Annotations { name: name.into(), ..Annotations::default() })
}

fn service(name: &str, networks: &[&str]) -> ServiceSpec {
    let container = ContainerSpec { image: "busybox".into(), ..ContainerSpec::default() };
    let networks =
        networks.iter().map(|target| NetworkAttachmentSpec { target: (*target).into(), ..Default::default() });
    ServiceSpec {
        annotations: annotations(name),
        task: Some(TaskSpec { container: Some(container), networks: networks.collect(), ..TaskSpec::default() }),
        mode: Some(service_spec::Mode::Replicated(ReplicatedService { replicas: 1 })),
        ..ServiceSpec::default()
    }
}

fn network(name: &str) -> NetworkSpec {
    NetworkSpec { annotations: annotations(name), ..NetworkSpec::default() }
}

/// A manager that is down, a worker that is ready, services `web` (on `back`) and `old`, networks `back` and `front`.
pub(crate) async fn control() -> (ControlService, Arc<MemoryStore>) {
    let store = Arc::new(MemoryStore::new());
    let node = |id: &str, role: i32, state: NodeState| {
        object::Object::Node(Node {
            id: id.into(),
            spec: Some(NodeSpec { desired_role: role, ..NodeSpec::default() }),
            role,
            status: Some(NodeStatus { state: state.into(), ..NodeStatus::default() }),
            description: Some(NodeDescription { hostname: format!("host-{id}"), ..NodeDescription::default() }),
            ..Node::default()
        })
    };
    let of_network = |id: &str, spec: NetworkSpec| {
        let ipam = vec![IpamConfig { subnet: "10.9.0.0/24".into(), ..IpamConfig::default() }];
        object::Object::Network(Network { id: id.into(), spec: Some(spec), ipam, vni: 1, ..Network::default() })
    };
    let of_service = |id: &str, spec: ServiceSpec| {
        object::Object::Service(Box::new(Service { id: id.into(), spec: Some(spec), ..Service::default() }))
    };
    let mut published = service("published", &[]);
    let port = PortConfig { target_port: 80, published_port: 80, ..PortConfig::default() };
    assert_eq!(port.publish_mode(), PublishMode::Ingress);
    published.endpoint = Some(EndpointSpec { ports: vec![port], ..EndpointSpec::default() });
    let attachment = Attachment { id: "a1".into(), network_id: "net2".into(), ..Attachment::default() };
    let objects = [
        object::Object::Cluster(Cluster { id: "c".into(), level: LEVEL, ..Cluster::default() }),
        node("m1", 1, NodeState::Down),
        node("w1", 0, NodeState::Ready),
        object::Object::Node(Node {
            id: "never-came".into(),
            spec: Some(NodeSpec { desired_role: 1, ..NodeSpec::default() }),
            ..Node::default()
        }),
        of_network("net1", network("back")),
        of_network("net2", NetworkSpec { attachable: true, ..network("front") }),
        of_network("net3", NetworkSpec { ingress: true, ..network("ingress") }),
        of_service("svc1", service("web", &["net1"])),
        of_service("svc2", service("old", &[])),
        of_service("svc3", published),
        object::Object::Attachment(attachment),
    ];
    store.propose(objects.into_iter().map(create).collect()).await.unwrap();
    let stop = CancellationToken::new();
    let logs = LogBroker::new(store.clone(), AgentEnv::system(), stop.clone());
    (ControlService::new(store.clone(), None, logs, Timing::scaled(0.01), AgentEnv::system(), stop), store)
}

#[tokio::test]
async fn service_create_response_includes_allocated_ports_and_vips() {
    let (control, _) = control().await;
    let port = PortConfig { target_port: 80, ..PortConfig::default() };
    let endpoint = Some(EndpointSpec { ports: vec![port], ..EndpointSpec::default() });
    let spec = Some(ServiceSpec { endpoint, ..service("new", &["back"]) });
    let created = control.create_service(Request::new(CreateServiceRequest { spec })).await.unwrap();
    let endpoint = created.service.unwrap().endpoint.unwrap();
    assert_eq!(endpoint.ports[0].published_port, 30000);
    let networks: Vec<_> = endpoint.virtual_ips.iter().map(|vip| vip.network_id.as_str()).collect();
    assert_eq!(networks, ["net3", "net1"]);
    assert!(endpoint.virtual_ips.iter().all(|vip| vip.address.starts_with("10.9.0.")), "{endpoint:?}");
}

/// The kind of a call's error, as a gRPC client decodes it.
fn kind<T>(result: Result<T, Error>) -> Option<ErrorKind> {
    let status = Status::from(result.err()?);
    let response: tonic::codegen::http::Response<tonic::body::Body> = status.into_http();
    Some(Error::from(Status::from_header_map(response.headers()).unwrap()).kind())
}

#[tokio::test]
async fn service_rpcs_fail_with_the_expected_error_kinds() {
    let (control, store) = control().await;
    let stored = store.view().services()["svc1"].clone();
    let (now, unchanged) = (stored.meta.version, ServiceSpec::from(stored.spec.clone()));
    let create = async |spec: Option<ServiceSpec>| {
        kind(control.create_service(Request::new(CreateServiceRequest { spec })).await)
    };
    let changed = |change: &dyn Fn(&mut ServiceSpec)| {
        let mut spec = service("new", &[]);
        change(&mut spec);
        Some(spec)
    };
    for (spec, expected) in [
        (None, BadArgument),
        (changed(&|spec| spec.annotations = annotations("-")), BadArgument),
        (changed(&|spec| spec.task = None), BadArgument),
        (changed(&|spec| spec.mode = None), BadArgument),
        (
            changed(&|spec| spec.endpoint = Some(store.view().services()["svc3"].spec.endpoint.clone().into())),
            BadArgument,
        ),
        (
            changed(&|spec| {
                let placement = Placement { constraints: vec!["node.id".into()], ..Placement::default() };
                spec.task.as_mut().unwrap().placement = Some(placement);
            }),
            BadArgument,
        ),
        (Some(service("web", &[])), Conflict),
        (Some(service("new", &["nowhere"])), NotFound),
        (Some(service("new", &["ingress"])), BadArgument),
    ] {
        assert_eq!(create(spec.clone()).await, Some(expected), "{spec:?}");
    }
    let update = async |reference: &str, version, spec: Option<ServiceSpec>, rollback| {
        let request = UpdateServiceRequest { r#ref: reference.into(), version, spec, rollback, ..Default::default() };
        kind(control.update_service(Request::new(request)).await)
    };
    let global = ServiceSpec { mode: Some(service_spec::Mode::Global(GlobalService {})), ..unchanged.clone() };
    let renamed = ServiceSpec { annotations: annotations("other"), ..unchanged.clone() };
    for (reference, at, spec, rollback, expected) in [
        ("nothing", now, None, false, NotFound),
        ("", now, None, false, BadArgument),
        ("svc", now, None, false, BadArgument),
        ("web", now + 1, Some(unchanged.clone()), false, OutOfSequence),
        ("web", now, None, false, BadArgument),
        ("web", now, Some(global), false, NotSupported),
        ("web", now, Some(renamed), false, NotSupported),
        ("web", now, None, true, Conflict),
    ] {
        assert_eq!(update(reference, at, spec, rollback).await, Some(expected), "{reference} {rollback}");
    }
    for (promote, abort) in [(true, false), (false, true)] {
        let request = UpdateServiceRequest {
            r#ref: "web".into(),
            version: now,
            promote,
            abort,
            ..UpdateServiceRequest::default()
        };
        assert_eq!(kind(control.update_service(Request::new(request)).await), Some(Conflict));
    }
    let r#ref = || "nothing".to_owned();
    assert_eq!(kind(control.get_service(Request::new(GetServiceRequest { r#ref: r#ref() })).await), Some(NotFound));
    assert_eq!(kind(control.get_task(Request::new(GetTaskRequest { r#ref: r#ref() })).await), Some(NotFound));
    assert_eq!(
        kind(control.watch_service(WatchServiceRequest { r#ref: r#ref(), ..Default::default() }).await),
        Some(NotFound)
    );
    let logs = |reference: &str| ServiceLogsRequest { r#ref: reference.into(), ..ServiceLogsRequest::default() };
    assert_eq!(kind(control.service_logs(logs("nothing")).await), Some(NotFound));
    assert_eq!(kind(control.service_logs(logs("svc")).await), Some(BadArgument));
    let request = Request::new(RemoveServiceRequest { r#ref: r#ref() });
    assert_eq!(kind(control.remove_service(request).await), Some(NotFound));
}

#[tokio::test]
async fn service_create_rejects_oversized_specs() {
    let (control, _) = control().await;
    let create = async |name: &str, replicas: u64, bytes: usize| {
        let mut spec = service(name, &[]);
        spec.mode = Some(service_spec::Mode::Replicated(ReplicatedService { replicas }));
        let container = spec.task.as_mut().unwrap().container.as_mut().unwrap();
        container.env = vec![format!("A={}", "x".repeat(bytes))];
        kind(control.create_service(Request::new(CreateServiceRequest { spec: Some(spec) })).await)
    };
    assert_eq!(create("fits", 1, 500 << 10).await, None);
    assert_eq!(create("large", 1, 512 << 10).await, Some(BadArgument));
    assert_eq!(create("small", 50_000, 10_000).await, None);
    assert_eq!(create("many", 50_000, 500 << 10).await, Some(BadArgument));
}

#[tokio::test]
async fn responses_with_large_tasks_are_split_below_the_message_limit() {
    let (control, store) = control().await;
    let task = |number: u8| {
        let mut task = model::Task { id: format!("t{number}").into(), service_id: "svc1".into(), ..Default::default() };
        task.networks = vec![model::NetworkAttachment { network_id: "net1".into(), ..Default::default() }];
        task.spec.container.env = vec!["x".repeat(400 << 10)];
        create(task)
    };
    store.propose((0..30).map(task).collect()).await.unwrap();
    let request = ListTasksRequest { after_id: Some(String::new()), ..ListTasksRequest::default() };
    let listed = control.list_tasks(Request::new(request)).await.unwrap();
    let request = WatchServiceRequest { r#ref: "web".into(), parts: true, ..WatchServiceRequest::default() };
    let service = control.watch_service(request).await.unwrap().next().await.unwrap().unwrap();
    let swarm = control.watch_swarm().await.unwrap().next().await.unwrap().unwrap();
    assert!(listed.more && service.more && swarm.more);
    let request = Request::new(GetNetworkRequest { r#ref: "back".into() });
    let network = control.get_network(request).await.unwrap();
    let sizes = [listed.encoded_len(), service.encoded_len(), swarm.encoded_len(), network.encoded_len()];
    assert!(sizes.iter().all(|size| *size < 5 << 20), "{sizes:?}");
}

fn blob(kind: BlobKind, name: &str, data: impl Into<Vec<u8>>) -> Request<CreateBlobRequest> {
    let data: Vec<u8> = data.into();
    let annotations = annotations(name);
    let kind = kind.into();
    Request::new(CreateBlobRequest { kind, annotations, data: data.into(), ..CreateBlobRequest::default() })
}

#[tokio::test]
async fn secret_and_config_creation_checks_names_and_sizes_and_hides_secret_data() {
    let (control, _) = control().await;
    let create = async |request| kind(control.create_blob(request).await);
    let (secret, config) = (BlobKind::Secret, BlobKind::Config);
    for (request, expected) in [
        (blob(secret, "db", "hunter2"), None),
        (blob(secret, "db", "other"), Some(Conflict)),
        (blob(config, "db", "a name of its own"), None),
        (blob(secret, "../db", "x"), Some(BadArgument)),
        (blob(secret, "empty", ""), Some(BadArgument)),
        (blob(secret, "long", vec![0; (500 << 10) - 1]), None),
        (blob(secret, "longer", vec![0; 500 << 10]), Some(BadArgument)),
        (blob(config, "long", vec![0; (1000 << 10) - 1]), None),
        (blob(config, "longer", vec![0; 1000 << 10]), Some(BadArgument)),
    ] {
        assert_eq!(create(request).await, expected);
    }
    let mut unknown = blob(config, "template", "{{.}}");
    unknown.get_mut().template_driver = "jinja".into();
    assert_eq!(create(unknown).await, Some(BadArgument));

    let get = async |kind: BlobKind| {
        let request = GetBlobRequest { kind: kind.into(), r#ref: "db".into() };
        control.get_blob(Request::new(request)).await.unwrap().blob.unwrap()
    };
    assert_eq!(get(config).await.versions[0].data, "a name of its own");
    assert!(get(secret).await.versions[0].data.is_empty());
    let request = ListBlobsRequest { kind: config.into() };
    let listed = control.list_blobs(Request::new(request)).await.unwrap().blobs;
    assert!(listed.len() == 2 && listed.iter().all(|blob| blob.versions[0].data.is_empty()));
    let debug_text = format!("{:?}", blob(secret, "db", "hunter2"));
    assert!(
        debug_text.contains("db") && !debug_text.contains("hunter2") && !debug_text.contains("104, 117"),
        "{debug_text}"
    );
}

#[tokio::test]
async fn secret_in_use_by_a_service_cannot_be_removed() {
    let (control, store) = control().await;
    control.create_blob(blob(BlobKind::Secret, "db", "hunter2")).await.unwrap();
    let request_with_secret = |name: &str, secret: &str| {
        let mut spec = service(name, &[]);
        let reference = BlobReference { name: secret.into(), target: secret.into(), ..BlobReference::default() };
        spec.task.as_mut().unwrap().container.as_mut().unwrap().secrets = vec![reference];
        CreateServiceRequest { spec: Some(spec) }
    };
    assert_eq!(kind(control.create_service(Request::new(request_with_secret("app", "other"))).await), Some(NotFound));
    let created =
        control.create_service(Request::new(request_with_secret("app", "db"))).await.unwrap().service.unwrap();
    let resolved = created.spec.unwrap().task.unwrap().container.unwrap().secrets.remove(0);
    assert_eq!((resolved.blob_id.is_empty(), resolved.version), (false, 1));
    let remove = async || {
        let request = RemoveBlobRequest { kind: BlobKind::Secret.into(), r#ref: "db".into() };
        control.remove_blob(Request::new(request)).await
    };
    let refused = remove().await.unwrap_err();
    assert!(refused.to_string().starts_with("secret 'db' is in use by the following service: app: free it by"));
    assert_eq!(refused.kind(), InUse);

    let version = store.view().services()[created.id.as_str()].meta.version;
    let spec = Some(service("app", &[]));
    let request = UpdateServiceRequest { r#ref: "app".into(), version, spec, ..UpdateServiceRequest::default() };
    control.update_service(Request::new(request)).await.unwrap();
    remove().await.unwrap();
    assert!(store.view().blobs().is_empty());
}

/// The secret `db`, a service that rolls when it changes, and one that is sent a signal.
pub(crate) async fn with_users_of_a_secret() -> (ControlService, Arc<MemoryStore>) {
    let (control, store) = control().await;
    control.create_blob(blob(BlobKind::Secret, "db", "1")).await.unwrap();
    for (name, on_change) in [("rolls", ""), ("follows", "signal=HUP")] {
        let mut spec = service(name, &[]);
        let reference =
            BlobReference { name: "db".into(), target: "db".into(), on_change: on_change.into(), ..Default::default() };
        spec.task.as_mut().unwrap().container.as_mut().unwrap().secrets = vec![reference];
        control.create_service(Request::new(CreateServiceRequest { spec: Some(spec) })).await.unwrap();
    }
    (control, store)
}

#[tokio::test]
async fn secret_update_without_restart_keeps_service_paused_and_updates_previous_spec() {
    let (control, store) = with_users_of_a_secret().await;
    let mut failed = model::Service::clone(&service_called(&store, "rolls"));
    failed.previous_spec = Some(failed.spec.clone());
    failed.spec.task.container.image = "bad".into();
    failed.update_status = Some(model::UpdateStatus { state: model::UpdateState::Paused, ..Default::default() });
    store.propose(vec![update(failed)]).await.unwrap();
    let (kind, on_change) = (BlobKind::Secret.into(), "none".into());
    let request = UpdateBlobRequest { kind, r#ref: "db".into(), data: "2".into(), on_change, ..Default::default() };
    control.update_blob(Request::new(request)).await.unwrap();
    let service = service_called(&store, "rolls");
    assert_eq!(service.update_state(), model::UpdateState::Paused);
    let rollback_container = &service.previous_spec.as_ref().unwrap().task.container;
    assert!(rollback_container.image != "bad" && rollback_container.secrets[0].version == 2, "{rollback_container:?}");
}

#[tokio::test]
async fn new_secret_version_updates_only_services_that_pin_a_version() {
    let (control, store) = with_users_of_a_secret().await;
    let version_of = |name: &str| {
        let view = store.view();
        let found = view.services().values().find(|service| service.name() == name).unwrap().clone();
        found.spec.task.container.secrets[0].version
    };
    let change = async |data: String| {
        let kind = BlobKind::Secret.into();
        let request = UpdateBlobRequest { kind, r#ref: "db".into(), data: data.into(), ..Default::default() };
        control.update_blob(Request::new(request)).await.unwrap()
    };
    let roll_back = async |version| {
        let kind = BlobKind::Secret.into();
        control.roll_back_blob(Request::new(RollBackBlobRequest { kind, r#ref: "db".into(), version })).await
    };
    let stored_versions =
        || store.view().blobs().values().next().unwrap().versions.iter().map(|v| v.number).collect::<Vec<_>>();
    assert_eq!(kind(roll_back(0).await), Some(Conflict));
    let unchanged = change("1".into()).await;
    assert_eq!((unchanged.version, unchanged.service_ids.len()), (1, 0));
    let changed = change("2".into()).await;
    assert_eq!((changed.version, changed.service_ids.len()), (2, 1));
    assert_eq!((version_of("rolls"), version_of("follows")), (2, 0));
    let version = store.view().services().get(changed.service_ids[0].as_str()).unwrap().meta.version;
    let rollback_request =
        UpdateServiceRequest { r#ref: "rolls".into(), version, rollback: true, ..Default::default() };
    assert_eq!(kind(control.update_service(Request::new(rollback_request)).await), Some(Conflict));
    assert_eq!(version_of("rolls"), 2);
    assert_eq!(roll_back(0).await.unwrap().version, 1);
    assert_eq!(version_of("rolls"), 1);
    assert_eq!(kind(roll_back(7).await), Some(NotFound));

    for number in 3..=8 {
        assert_eq!(change(number.to_string()).await.version, number);
    }
    assert_eq!(stored_versions(), [4, 5, 6, 7, 8]);
    assert_eq!(roll_back(4).await.unwrap().version, 4);
    assert_eq!(change("9".into()).await.version, 9);
    assert_eq!(stored_versions(), [4, 5, 6, 7, 8, 9], "what the service was before stays for its rollback");
}

#[tokio::test]
async fn on_change_option_of_secret_update_overrides_the_setting_of_each_service() {
    let (control, store) = with_users_of_a_secret().await;
    let change = async |data: &'static str, on_change: &str| {
        let (kind, data) = (BlobKind::Secret.into(), data.as_bytes().into());
        let on_change = on_change.into();
        let request = UpdateBlobRequest { kind, r#ref: "db".into(), data, on_change, ..Default::default() };
        control.update_blob(Request::new(request)).await.map(|response| response.service_ids.len())
    };
    // The fields that cause a task's replacement, and whether its secret file changes in place.
    let state = |name: &str| {
        let view = store.view();
        let task = view.services().values().find(|service| service.name() == name).unwrap().spec.task.clone();
        let secret = &task.container.secrets[0];
        (task.force_update, secret.version, secret.in_place)
    };
    assert_eq!(change("2", "signal=USR1").await.unwrap(), 1);
    assert_eq!((state("rolls"), state("follows")), ((0, 2, true), (0, 0, false)));
    assert_eq!(change("3", "restart").await.unwrap(), 2);
    assert_eq!((state("rolls"), state("follows")), ((0, 3, false), (1, 0, false)));
    assert_eq!(change("4", "").await.unwrap(), 1);
    assert_eq!((state("rolls"), state("follows")), ((0, 4, false), (1, 0, false)));
    assert_eq!(kind(change("5", "signal=LOUD").await), Some(BadArgument));
}

async fn change_secret(control: &ControlService, data: u8, on_change: &str) {
    let (kind, on_change) = (BlobKind::Secret.into(), on_change.into());
    let request =
        UpdateBlobRequest { kind, r#ref: "db".into(), data: vec![data].into(), on_change, ..Default::default() };
    control.update_blob(Request::new(request)).await.unwrap();
}

fn service_called(store: &MemoryStore, name: &str) -> Arc<skep_cluster_model::Service> {
    store.view().services_named(name).next().unwrap().clone()
}

#[tokio::test]
async fn secret_version_is_retained_while_a_task_uses_it() {
    let (control, store) = with_users_of_a_secret().await;
    let rolls = service_called(&store, "rolls");
    let (service_id, spec, desired_state) =
        (rolls.id.clone(), rolls.spec.task.clone(), skep_cluster_model::TaskState::Running);
    let task = skep_cluster_model::Task { id: "t".into(), service_id, spec, desired_state, ..Default::default() };
    store.propose(vec![create(task)]).await.unwrap();
    for data in 2..=9 {
        change_secret(&control, data, "").await;
    }
    let stored_versions: Vec<u64> =
        store.view().blobs().values().flat_map(|stored| &stored.versions).map(|it| it.number).collect();
    assert_eq!(stored_versions, [1, 5, 6, 7, 8, 9]);

    for name in ["rolls", "follows"] {
        let (version, spec) = (service_called(&store, name).meta.version, Some(service(name, &[])));
        let request = UpdateServiceRequest { r#ref: name.into(), version, spec, ..UpdateServiceRequest::default() };
        control.update_service(Request::new(request)).await.unwrap();
    }
    let request = RemoveBlobRequest { kind: BlobKind::Secret.into(), r#ref: "db".into() };
    let refused = control.remove_blob(Request::new(request)).await.unwrap_err();
    assert!(refused.to_string().starts_with("secret 'db' is in use by the following service: rolls: free it by"));
}

#[tokio::test]
async fn service_rollback_keeps_a_secret_that_has_changed_in_place() {
    let (control, store) = with_users_of_a_secret().await;
    for data in [2, 3] {
        change_secret(&control, data, "signal=HUP").await;
    }
    let version = service_called(&store, "rolls").meta.version;
    let request = UpdateServiceRequest { r#ref: "rolls".into(), version, rollback: true, ..Default::default() };
    assert_eq!(kind(control.update_service(Request::new(request)).await), Some(Conflict));
    assert_eq!(service_called(&store, "rolls").spec.task.container.secrets[0].version, 3);
}

#[tokio::test]
async fn changing_secret_labels_creates_no_new_version() {
    let (control, store) = with_users_of_a_secret().await;
    let stored = || store.view().blobs().values().next().unwrap().clone();
    let change = async |name: &str, data: &'static str, seen_version| {
        let annotations = Annotations { name: name.into(), labels: [("a".into(), "b".into())].into() };
        let (kind, data) = (BlobKind::Secret.into(), data.as_bytes().into());
        let request = UpdateBlobRequest {
            kind,
            r#ref: "db".into(),
            data,
            annotations: Some(annotations),
            seen_version,
            ..Default::default()
        };
        control.update_blob(Request::new(request)).await.map(|response| response.version)
    };
    let first = stored().meta.version;
    assert_eq!(kind(change("db", "", first + 1).await), Some(OutOfSequence));
    assert_eq!(kind(change("other", "", first).await), Some(BadArgument));
    assert_eq!(change("db", "", first).await.unwrap(), 1);
    assert_eq!((stored().annotations.labels.len(), stored().versions.len()), (1, 1));
    assert_eq!(kind(change("db", "", first).await), Some(OutOfSequence));
    let relabelled = stored().meta.version;
    assert_eq!(change("db", "1", 0).await.unwrap(), 1);
    assert_eq!(stored().meta.version, relabelled, "nothing is written for nothing");
    assert_eq!(change("db", "2", relabelled).await.unwrap(), 2);
}

/// Creates and updates a service `app` with registry credentials.
struct App<'a> {
    control: &'a ControlService,
    store: &'a MemoryStore,
}

impl App<'_> {
    fn header(account: &str) -> String {
        use base64::Engine;
        let json = format!(r#"{{"username":"{account}","password":"hunter2"}}"#);
        base64::engine::general_purpose::URL_SAFE.encode(json)
    }

    async fn create(&self, image: &str, account: &str) {
        let mut spec = service("app", &[]);
        let container = spec.task.as_mut().unwrap().container.as_mut().unwrap();
        (container.image, container.registry_auth) = (image.into(), Self::header(account));
        self.control.create_service(Request::new(CreateServiceRequest { spec: Some(spec) })).await.unwrap();
    }

    fn stored(&self) -> Arc<skep_cluster_model::Service> {
        self.store.view().services().values().find(|service| service.name() == "app").unwrap().clone()
    }

    /// The ID of the registry login with which the service's image is pulled.
    fn login(&self) -> String {
        self.stored().spec.task.container.registry_login.clone()
    }

    async fn update(&self, change: impl Fn(&mut ContainerSpec)) {
        let stored = self.stored();
        let mut spec = ServiceSpec::from(stored.spec.clone());
        change(spec.task.as_mut().unwrap().container.as_mut().unwrap());
        let (r#ref, version) = ("app".into(), stored.meta.version);
        let request = UpdateServiceRequest { r#ref, version, spec: Some(spec), ..UpdateServiceRequest::default() };
        self.control.update_service(Request::new(request)).await.unwrap();
    }
}

#[tokio::test]
async fn service_drops_its_registry_login_when_the_image_changes_registry() {
    let (control, store) = control().await;
    let app = App { control: &control, store: &store };
    app.create("one.example/app:1", "me").await;
    let login = app.login();
    app.update(|container| container.image = "one.example/app:2".into()).await;
    assert!(!login.is_empty() && app.login() == login);
    for image in ["other.example/app", "app"] {
        app.update(|container| (container.image, container.registry_login) = (image.into(), login.clone())).await;
        assert_eq!(app.login(), "", "{image}");
    }
}

#[tokio::test]
async fn rejected_registry_password_does_not_replace_the_shared_login() {
    use base64::Engine;
    let (control, store) = control().await;
    let app = App { control: &control, store: &store };
    app.create("one.example/app", "me").await;
    let shared = app.login();
    let stale =
        base64::engine::general_purpose::URL_SAFE.encode(r#"{"username":"me","password":"old","refused":true}"#);
    app.update(|container| container.registry_auth.clone_from(&stale)).await;
    assert!(app.login() != shared && store.view().blobs()[shared.as_str()].version == 1);
    let (kind, data) = (skep_cluster_api::BlobKind::Login.into(), b"new".to_vec().into());
    let renewal =
        skep_cluster_api::UpdateBlobRequest { kind, r#ref: "me@one.example".into(), data, ..Default::default() };
    control.update_blob(Request::new(renewal)).await.unwrap();
    let versions = [shared, app.login()].map(|login| store.view().blobs()[login.as_str()].version);
    assert_eq!(versions, [2, 2], "the next login mends it");
}

#[tokio::test]
async fn service_create_names_registry_login_after_service_for_json_key_username() {
    let (control, store) = control().await;
    let app = App { control: &control, store: &store };
    app.create("one.example/app", "_json_key").await;
    assert_eq!(store.view().blobs()[app.login().as_str()].name(), ":app@one.example", "no account is called so");
}

#[tokio::test]
async fn registry_login_is_retained_while_a_task_references_it() {
    let (control, store) = control().await;
    let app = App { control: &control, store: &store };
    app.create("one.example/app", "first").await;
    let (login, service) = (app.login(), app.stored());
    let running = skep_cluster_model::TaskState::Running;
    let mut task = skep_cluster_model::Task {
        id: "t".into(),
        service_id: service.id.clone(),
        spec: service.spec.task.clone(),
        desired_state: running,
        ..skep_cluster_model::Task::default()
    };
    store.propose(vec![create(task.clone())]).await.unwrap();
    for account in ["second", "third", "fourth"] {
        app.update(|container| container.registry_auth = App::header(account)).await;
        assert!(store.view().blobs().contains_key(login.as_str()), "{account}");
    }
    task.meta = store.view().tasks()["t"].meta;
    task.desired_state = skep_cluster_model::TaskState::Shutdown;
    store.propose(vec![skep_cluster_store::update(task)]).await.unwrap();
    app.update(|container| container.registry_auth = App::header("fifth")).await;
    assert!(!store.view().blobs().contains_key(login.as_str()));
}

#[tokio::test]
async fn removing_last_port_replaces_tasks_that_have_only_internal_networks() {
    let (control, store) = control().await;
    let (spec, ipam) =
        (NetworkSpec { internal: true, ..network("inner") }, store.view().networks()["net1"].ipam.clone());
    let inner = model::Network::from(Network { id: "net4".into(), spec: Some(spec), ..Network::default() });
    store.propose(vec![create(model::Network { ipam, vni: 4, ..inner })]).await.unwrap();
    for (name, networks, is_replaced) in [("shut", &["inner"][..], true), ("open", &["inner", "back"], false)] {
        let ports = vec![PortConfig { target_port: 80, ..PortConfig::default() }];
        let endpoint = Some(EndpointSpec { ports, ..EndpointSpec::default() });
        let spec = Some(ServiceSpec { endpoint, ..service(name, networks) });
        control.create_service(Request::new(CreateServiceRequest { spec })).await.unwrap();
        let before = service_called(&store, name);
        let mut new_spec = before.spec.clone();
        new_spec.endpoint.ports.clear();
        let (version, spec) = (before.meta.version, Some(new_spec.into()));
        let request = UpdateServiceRequest { r#ref: name.into(), version, spec, ..UpdateServiceRequest::default() };
        control.update_service(Request::new(request)).await.unwrap();
        assert_eq!(
            model::requires_replacement(&before.spec, &service_called(&store, name).spec),
            is_replaced,
            "{name}"
        );
    }
}

#[tokio::test]
async fn network_rpcs_fail_with_the_expected_error_kinds() {
    let (control, _) = control().await;
    let pool = IpamConfig { subnet: "10.9.0.0/28".into(), ..IpamConfig::default() };
    let encrypted = [("encrypted".to_owned(), "perhaps".to_owned())].into();
    let large = [("a".to_owned(), "x".repeat(1 << 20))].into();
    for (spec, expected) in [
        (None, BadArgument),
        (Some(network("a b")), BadArgument),
        (Some(NetworkSpec { driver: "bridge".into(), ..network("new") }), BadArgument),
        (Some(NetworkSpec { driver_options: encrypted, ..network("new") }), BadArgument),
        (Some(NetworkSpec { driver_options: large, ..network("new") }), BadArgument),
        (Some(NetworkSpec { ipam: vec![pool], ..network("new") }), Conflict),
        (Some(NetworkSpec { ingress: true, ..network("new") }), Conflict),
        (Some(network("back")), Conflict),
        (Some(network("host")), Forbidden),
    ] {
        let request = Request::new(CreateNetworkRequest { spec: spec.clone() });
        assert_eq!(kind(control.create_network(request).await), Some(expected), "{spec:?}");
    }
    for (reference, expected) in
        [("nothing", NotFound), ("net", BadArgument), ("back", InUse), ("front", InUse), ("ingress", InUse)]
    {
        let request = Request::new(RemoveNetworkRequest { r#ref: reference.into() });
        assert_eq!(kind(control.remove_network(request).await), Some(expected), "{reference}");
    }
    let request = Request::new(GetNetworkRequest { r#ref: "nothing".into() });
    assert_eq!(kind(control.get_network(request).await), Some(NotFound));
    // No allocator runs in this test, so a valid request times out waiting for an address.
    for (reference, expected) in [("nothing", NotFound), ("back", Forbidden), ("front", Timeout)] {
        let request = CreateAttachmentRequest { network_ref: reference.into(), ..CreateAttachmentRequest::default() };
        assert_eq!(kind(control.create_attachment(Request::new(request)).await), Some(expected), "{reference}");
    }
    let caller = skep_cluster_transport::Caller {
        node_id: "w1".into(),
        role: skep_cluster_api::NodeRole::Worker,
        cluster_id: "c".into(),
        addr: None,
    };
    let mut request =
        Request::new(CreateAttachmentRequest { node_id: "m1".into(), ..CreateAttachmentRequest::default() });
    request.extensions_mut().insert(caller);
    assert_eq!(kind(control.create_attachment(request).await), Some(Forbidden));
}

#[tokio::test]
async fn create_attachment_does_not_reuse_ip_of_same_container_id_on_another_node() {
    let (control, store) = control().await;
    let existing = Attachment {
        id: "lent".into(),
        network_id: "net2".into(),
        node_id: "m1".into(),
        container_id: "c".into(),
        address: "10.9.0.9/24".into(),
        ..Attachment::default()
    };
    store.propose(vec![create(object::Object::Attachment(existing))]).await.unwrap();
    let request = CreateAttachmentRequest {
        network_ref: "front".into(),
        node_id: "w1".into(),
        container_id: "c".into(),
        ..CreateAttachmentRequest::default()
    };
    assert_eq!(kind(control.create_attachment(Request::new(request)).await), Some(Timeout), "nobody gives any here");
    assert!(store.view().attachments().contains_key("lent"));
}

#[tokio::test]
async fn node_and_swarm_rpcs_fail_with_the_expected_error_kinds() {
    let (control, store) = control().await;
    // The join of m2 was interrupted, so m1 is still the last manager.
    let manager = Some(NodeSpec { desired_role: 1, ..NodeSpec::default() });
    let unseen = Node { id: "m2".into(), spec: manager, role: 1, ..Node::default() };
    store.propose(vec![create(object::Object::Node(unseen))]).await.unwrap();
    let now = store.view().nodes()["m1"].meta.version;
    let worker = Some(NodeSpec { desired_role: 0, ..NodeSpec::default() });
    let mut large = annotations("");
    large.get_or_insert_default().labels.insert("a".into(), "x".repeat(1 << 20));
    for (reference, at, spec, expected) in [
        ("host-m1", now, None, BadArgument),
        ("host-m1", now, Some(NodeSpec { annotations: large, ..NodeSpec::default() }), BadArgument),
        ("nothing", now, worker.clone(), NotFound),
        ("host-m1", now + 1, worker.clone(), OutOfSequence),
        ("host-m1", now, worker, Conflict),
    ] {
        let request = UpdateNodeRequest { r#ref: reference.into(), version: at, spec };
        assert_eq!(kind(control.update_node(Request::new(request)).await), Some(expected), "{reference} {at}");
    }
    let remove = async |reference: &str| {
        let request = RemoveNodeRequest { r#ref: reference.into(), force: false };
        kind(control.remove_node(Request::new(request)).await)
    };
    assert_eq!((remove("nothing").await, remove("w1").await), (Some(NotFound), Some(Conflict)));
    let mut waited_for = skep_cluster_model::Node::clone(&store.view().nodes()["w1"]);
    waited_for.status.state = skep_cluster_model::NodeState::Unknown;
    store.propose(vec![update(waited_for)]).await.unwrap();
    assert_eq!(remove("w1").await, Some(Conflict), "a new leader has not heard of it yet");
    assert_eq!(kind(control.get_node(Request::new(GetNodeRequest { r#ref: "x".into() })).await), Some(NotFound));
    let at = store.view().cluster().unwrap().meta.version;
    let spec = |expiry, heartbeat| {
        Some(ClusterSpec { node_cert_expiry_ns: expiry, dispatcher_heartbeat_ns: heartbeat, ..ClusterSpec::default() })
    };
    for (version, spec, expected) in [
        (at, spec(1, 0), BadArgument),
        (at, spec(0, -1), BadArgument),
        (at, spec(0, 10_000_000), BadArgument),
        (at + 1, spec(0, 0), OutOfSequence),
    ] {
        let request = UpdateClusterRequest { version, spec, ..UpdateClusterRequest::default() };
        assert_eq!(kind(control.update_cluster(Request::new(request)).await), Some(expected));
    }
}

/// A shorter validity does not affect issued certificates, and a clock that is ahead does not end a removed node's ban.
#[tokio::test]
async fn removed_node_stays_banned_for_the_longest_certificate_validity() {
    let (control, store) = control().await;
    let day = 24 * 3600;
    let change = async |days: i64| {
        let version = store.view().cluster().unwrap().meta.version;
        let spec = ClusterSpec { node_cert_expiry_ns: days * day * 1_000_000_000, ..ClusterSpec::default() };
        let request = UpdateClusterRequest { version, spec: Some(spec), ..UpdateClusterRequest::default() };
        control.update_cluster(Request::new(request)).await.unwrap();
    };
    change(100).await;
    change(1).await;
    let request = RemoveNodeRequest { r#ref: "w1".into(), force: true };
    control.remove_node(Request::new(request)).await.unwrap();
    let now = control.env.clock.now_ns() / 1_000_000_000;
    let until = store.view().cluster().unwrap().blacklisted_nodes["w1"];
    assert!((199 * day..=200 * day).contains(&(until - now)), "{}", until - now);
}

#[test]
fn store_errors_map_to_the_expected_kinds_and_messages() {
    let not_found = ApplyError::NotFound { kind: "service", id: "s".into() };
    for (error, expected, prefix) in [
        (ProposeError::Conflict(not_found), OutOfSequence, "update out of sequence: service s not found"),
        (ProposeError::TooLarge { bytes: 5 }, BadArgument, "a change of 5 bytes is too large"),
        (ProposeError::NoQuorum, NoQuorum, "The swarm does not have a leader."),
        (ProposeError::NotLeader { leader: None }, NoQuorum, "The swarm does not have a leader."),
        (ProposeError::Stopped("disk".into()), NoQuorum, "The swarm does not have a leader."),
    ] {
        let refused = propose_error_to_api(&error);
        assert_eq!(refused.kind(), expected, "{error}");
        assert!(refused.message().starts_with(prefix), "{refused}");
    }
}

#[tokio::test]
async fn secret_can_be_rolled_back_to_the_previously_active_version() {
    let (control, _) = with_users_of_a_secret().await;
    control.remove_service(Request::new(RemoveServiceRequest { r#ref: "rolls".into() })).await.unwrap();
    for data in 2..=7 {
        change_secret(&control, data, "").await;
        let rollback_request = RollBackBlobRequest { kind: BlobKind::Secret.into(), r#ref: "db".into(), version: 1 };
        control.roll_back_blob(Request::new(rollback_request)).await.unwrap();
    }
}

#[tokio::test]
async fn worker_cannot_remove_foreign_attachments_or_create_oversized_ones() {
    let (control, store) = control().await;
    for node in ["m1", "w1"] {
        let attachment =
            Attachment { id: node.into(), node_id: node.into(), container_id: "c".into(), ..Default::default() };
        store.propose(vec![create(object::Object::Attachment(attachment))]).await.unwrap();
    }
    for expected in [None, Some(Forbidden)] {
        let mut request = Request::new(RemoveAttachmentRequest { container_id: "c".into(), ..Default::default() });
        let (node_id, role) = ("w1".into(), model::NodeRole::Worker);
        request.extensions_mut().insert(skep_cluster_transport::Caller {
            node_id,
            role,
            cluster_id: String::new(),
            addr: None,
        });
        assert_eq!(kind(control.remove_attachment(request).await), expected);
        assert!(store.view().attachments().contains_key("m1"));
    }
    let large = CreateAttachmentRequest { aliases: vec!["x".repeat(1 << 20)], ..Default::default() };
    assert_eq!(kind(control.create_attachment(Request::new(large)).await), Some(BadArgument));
}
