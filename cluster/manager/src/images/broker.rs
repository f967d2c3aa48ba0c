//! The leader's image broker: tracks which node has which image, and authorizes transfers between nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use skep_cluster_api::{
    AuthorizeImageRequest, AuthorizeImageResponse, ImagePlaces, ImageSource, ListImagesRequest, ListImagesResponse,
    MountType, SeekImageRequest, SeekImageResponse, ServiceImages, TellImagesRequest, TellImagesResponse,
    images_server,
};
use skep_cluster_model::constraints::normalize_architecture;
use skep_cluster_model::env::Clock;
use skep_cluster_model::{ContainerSpec, Node, NodeId, NodeRole};
use skep_cluster_store::raft::RaftNode;
use skep_cluster_store::{Store, View};
use skep_cluster_transport::Caller;
use tonic::{Request, Response, Status};

use super::locations::{IMAGES_MAX, ImageLocations};
use super::pinned_image_digest;

/// How long a new leader waits for the managers' first reports, before which it cannot know that an image has no registry.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The `Images` gRPC service; cheap to clone. Created each time this manager becomes leader: nodes report again to
/// every new leader.
#[derive(Clone)]
pub struct Broker {
    store: Arc<dyn Store>,
    clock: Arc<dyn Clock>,
    locations: Arc<Mutex<ImageLocations>>,
    created_at: Instant,
    /// This manager's Raft node, or `None` if the store is not replicated.
    raft: Option<Arc<RaftNode>>,
}

impl Broker {
    /// Creates a broker backed by the leader's store.
    pub fn new(store: Arc<dyn Store>, clock: Arc<dyn Clock>) -> Self {
        Self { store, created_at: clock.instant(), clock, locations: Arc::default(), raft: None }
    }

    /// Makes the broker confirm Raft leadership before each response that lets a node remove images, because a deposed leader may not know
    /// all services.
    pub fn with_read_barrier(self, raft: Arc<RaftNode>) -> Self {
        Self { raft: Some(raft), ..self }
    }

    /// The images that nodes must keep. They include every image that a node may be serving to another.
    async fn list_service_images(&self, caller: &NodeId) -> Result<ServiceImages, Status> {
        if let Some(raft) = &self.raft {
            raft.read_barrier().await.map_err(|error| Status::unavailable(error.to_string()))?;
        }
        let view = self.store.view();
        let (names, locations) = (needed_images(&view), self.lock_image_locations());
        let is_missing =
            |name: &&String| view.nodes().get(caller).is_some_and(|it| must_fetch(&view, &locations, it, name));
        let missing = names.iter().filter(is_missing).cloned().collect();
        Ok(ServiceImages { names, missing })
    }

    /// The host names of the reachable managers that lack an image which no registry has.
    pub(crate) fn managers_without(&self, view: &View, image: &str) -> Vec<String> {
        let Some(digest) = pinned_image_digest(image) else { return Vec::new() };
        let locations = self.lock_image_locations();
        let awaits_reports = self.clock.instant().saturating_duration_since(self.created_at) < FIRST_REPORT_TIMEOUT;
        let managers = Vec::from_iter(view.nodes().values().filter(|node| is_reachable_manager(node)));
        let may_lack = |node: &Node| {
            must_fetch(view, &locations, node, image)
                || awaits_reports && managers.len() > 1 && locations.has_image(&node.id, digest).is_none()
        };
        managers.iter().filter(|node| may_lack(node)).map(|node| node_display_name(node).to_owned()).collect()
    }

    /// The nodes that have reported having a task's image.
    pub fn nodes_with_image(&self, image: &str) -> BTreeSet<NodeId> {
        let Some(digest) = pinned_image_digest(image) else { return BTreeSet::new() };
        self.lock_image_locations().holders_and_downloaders(digest).0.into_iter().cloned().collect()
    }

    fn lock_image_locations(&self) -> MutexGuard<'_, ImageLocations> {
        self.locations.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The images that no prune or collection removes: those of the services' current and previous specs, of tasks, and of recent releases.
pub(crate) fn needed_images(view: &View) -> Vec<String> {
    let specs = view.services().values().flat_map(|service| service.previous_spec.iter().chain([&service.spec]));
    let tasks = view.tasks().values().filter(|task| task.is_desired_to_run());
    let containers = specs.map(|spec| &spec.task.container).chain(tasks.map(|task| &task.spec.container));
    let names: BTreeSet<&String> = containers.flat_map(container_image_names).chain(view.release_images()).collect();
    names.into_iter().cloned().collect()
}

fn container_image_names(container: &ContainerSpec) -> impl Iterator<Item = &String> {
    let image_mounts = container.mounts.iter().filter(|mount| mount.r#type() == MountType::Image);
    image_mounts.map(|mount| &mount.source).chain([&container.image])
}

/// The digests of those images of a container that are pinned.
fn container_image_digests(container: &ContainerSpec) -> impl Iterator<Item = &str> {
    container_image_names(container).filter_map(|name| pinned_image_digest(name))
}

fn is_reachable_manager(node: &Node) -> bool {
    node.role == NodeRole::Manager && reachable_node_address(node).is_some()
}

/// Whether a node is a manager that lacks an image which no registry has, and which another manager of its platform can give it.
fn must_fetch(view: &View, locations: &ImageLocations, node: &Node, image: &str) -> bool {
    let Some(digest) = pinned_image_digest(image) else { return false };
    let mut keepers = locations.keepers_of(digest).filter_map(|id| view.nodes().get(id));
    is_reachable_manager(node)
        && locations.has_image(&node.id, digest) != Some(true)
        && keepers.any(|it| it.id != node.id && reachable_node_address(it).is_some() && have_same_platform(it, node))
}

/// Whether a node is a manager, has a task that needs the image, or is receiving the volumes of such a task.
fn node_needs_image(view: &View, node: &str, image: &str) -> bool {
    if view.node(node).is_some_and(|node| node.role == NodeRole::Manager) {
        return true;
    }
    let incoming_operations =
        view.operations().filter(|operation| operation.is_running() && operation.destination == node);
    let incoming_tasks =
        incoming_operations.flat_map(|operation| view.tasks_using_volumes(&operation.volumes, &operation.source));
    view.tasks_of_node(node)
        .map(AsRef::as_ref)
        .chain(incoming_tasks)
        .any(|task| task.is_desired_to_run() && container_image_digests(&task.spec.container).any(|it| it == image))
}

/// If the report has more images than can be tracked, sorts it so that the images that services use, or may roll back to, come first.
fn sort_used_images_first(view: &View, mut report: TellImagesRequest) -> TellImagesRequest {
    if report.images.len().max(report.tagged.len()) > IMAGES_MAX {
        let specs = view.services().values().flat_map(|service| service.previous_spec.iter().chain([&service.spec]));
        let mut used_digests: BTreeSet<&str> =
            specs.flat_map(|spec| container_image_digests(&spec.task.container)).collect();
        used_digests.extend(view.release_images().into_iter().filter_map(|name| pinned_image_digest(name)));
        report.images.sort_by_key(|image| !used_digests.contains(image.as_str()));
        report.unpublished.sort_by_key(|image| !used_digests.contains(image.as_str()));
        report.tagged.sort_by_key(|image| !used_digests.contains(image.digest.as_str()));
    }
    report
}

/// The address at which other nodes reach a node; `None` while it is down.
fn reachable_node_address(node: &Node) -> Option<&str> {
    node.data_path().filter(|_| !node.is_down())
}

/// Whether two nodes select the same variant of a multi-platform image, as far as is known.
fn have_same_platform(first: &Node, second: &Node) -> bool {
    let (Some(first), Some(second)) = (first.platform(), second.platform()) else { return true };
    first.os.eq_ignore_ascii_case(&second.os)
        && normalize_architecture(&first.architecture) == normalize_architecture(&second.architecture)
}

/// The node's host name, or its ID if it has reported none.
fn node_display_name(node: &Node) -> &str {
    if node.hostname().is_empty() { node.id.as_str() } else { node.hostname() }
}

/// The nodes that have the image with this full name, by digest. Platforms are taken from managers only: a worker's
/// claim could keep a service off all nodes.
fn locate_image(view: &View, locations: &ImageLocations, reference: &str) -> Vec<ImagePlaces> {
    let mut by_digest: BTreeMap<&str, ImagePlaces> = BTreeMap::new();
    for node in view.nodes().values().filter(|node| reachable_node_address(node).is_some()) {
        let Some((digest, platforms)) = locations.find_image_on_node(&node.id, reference) else { continue };
        let image = by_digest.entry(digest).or_default();
        image.here.push(node_display_name(node).to_owned());
        if node.role == NodeRole::Manager {
            image.managers.push(node_display_name(node).to_owned());
            // A node that has the image only by digest reports no platforms.
            if !platforms.is_empty() {
                image.platforms = platforms.to_vec();
            }
        }
    }
    let with_name =
        |(digest, image)| ImagePlaces { name: reference.to_owned(), digest: str::to_owned(digest), ..image };
    by_digest.into_iter().map(with_name).collect()
}

fn authenticated_caller<T>(request: &Request<T>) -> Result<Caller, Status> {
    let caller = request.extensions().get::<Caller>().cloned();
    caller.ok_or_else(|| Status::unauthenticated("a client certificate issued by this swarm is required"))
}

#[tonic::async_trait]
impl images_server::Images for Broker {
    async fn tell(&self, request: Request<TellImagesRequest>) -> Result<Response<TellImagesResponse>, Status> {
        let caller = authenticated_caller(&request)?;
        let (view, now) = (self.store.view(), self.clock.instant());
        let TellImagesRequest { images, more: is_incremental, tagged: tagged_images, unpublished } =
            sort_used_images_first(&view, request.into_inner());
        // A worker could fill the leader's memory with images that do not exist.
        if is_incremental && !caller.is_manager() {
            return Err(Status::permission_denied("only a manager may offer an image outside of a full image report"));
        }
        let mut locations = self.lock_image_locations();
        locations.retain_nodes(|id| view.nodes().contains_key(id));
        match (is_incremental, images.as_slice()) {
            (false, _) => {
                locations.set_images(&caller.node_id, images.into_iter());
                locations.set_tags(&caller.node_id, tagged_images);
                // A worker's claim would make the other nodes collect an image without asking its registry.
                let unpublished = unpublished.into_iter().take(IMAGES_MAX).filter(|_| caller.is_manager());
                *locations.unpublished_of(&caller.node_id) = unpublished.collect();
            }
            (true, [image]) => {
                locations.unpublished_of(&caller.node_id).insert(image.clone());
                let caller_has_image = locations.holders_and_downloaders(image).0.contains(&&caller.node_id);
                if !caller_has_image {
                    locations.record_download_start(&caller.node_id, image, now);
                }
            }
            (true, _) => return Err(Status::invalid_argument("an image offer must name exactly one image")),
        }
        Ok(Response::new(TellImagesResponse {}))
    }

    async fn seek(&self, request: Request<SeekImageRequest>) -> Result<Response<SeekImageResponse>, Status> {
        let node = authenticated_caller(&request)?.node_id;
        if request.get_ref().list_service_images {
            let service_images = Some(self.list_service_images(&node).await?);
            return Ok(Response::new(SeekImageResponse { service_images, ..SeekImageResponse::default() }));
        }
        let (view, image) = (self.store.view(), request.into_inner().image);
        if !node_needs_image(&view, &node, &image) {
            return Err(Status::permission_denied(format!("no task of node {node} needs image {image}")));
        }
        let address_of =
            |id: &NodeId| view.nodes().get(id).and_then(|node| reachable_node_address(node).map(str::to_owned));
        let requesting_node = view.nodes().get(&node);
        let has_same_platform = |id: &NodeId| {
            requesting_node
                .zip(view.nodes().get(id))
                .is_none_or(|(requesting_node, other_node)| have_same_platform(requesting_node, other_node))
        };
        let is_usable_source = |id: &NodeId| address_of(id).is_some() && has_same_platform(id);
        let source_ids =
            self.lock_image_locations().choose_sources(&node, &image, is_usable_source, self.clock.instant());
        let to_source = |id: NodeId| {
            let hostname = view.nodes().get(&id)?.hostname().to_owned();
            Some(ImageSource { addr: address_of(&id)?, hostname, node_id: id.into() })
        };
        let sources = source_ids.into_iter().filter_map(to_source).collect();
        let is_unpublished = self.lock_image_locations().keepers_of(&image).next().is_some();
        Ok(Response::new(SeekImageResponse { sources, service_images: None, is_unpublished }))
    }

    async fn authorize(
        &self,
        request: Request<AuthorizeImageRequest>,
    ) -> Result<Response<AuthorizeImageResponse>, Status> {
        let AuthorizeImageRequest { node_id, image } = request.into_inner();
        let is_authorized = node_needs_image(&self.store.view(), &node_id, &image);
        Ok(Response::new(AuthorizeImageResponse { allowed: is_authorized }))
    }

    async fn list(&self, request: Request<ListImagesRequest>) -> Result<Response<ListImagesResponse>, Status> {
        let (view, reference) = (self.store.view(), request.into_inner().sought);
        if !reference.is_empty() {
            let matching_images = locate_image(&view, &self.lock_image_locations(), &reference);
            return Ok(Response::new(ListImagesResponse { found: matching_images, ..ListImagesResponse::default() }));
        }
        let images = view.services().values().map(|service| service.spec.task.container.image.rsplit_once('@'));
        let pinned_images: BTreeSet<(&str, &str)> = images.flatten().collect();
        let hostname_of = |id: &&NodeId| Some(node_display_name(view.nodes().get(*id)?).to_owned());
        let locations = self.lock_image_locations();
        let locations_of = |(name, digest): &(&str, &str)| {
            let (holders, downloaders) = locations.holders_and_downloaders(digest);
            let format_hostnames = |nodes: Vec<&NodeId>| {
                let mut names: Vec<String> = nodes.iter().filter_map(hostname_of).collect();
                names.sort();
                names
            };
            ImagePlaces {
                name: (*name).to_owned(),
                digest: (*digest).to_owned(),
                here: format_hostnames(holders),
                coming: format_hostnames(downloaders),
                ..ImagePlaces::default()
            }
        };
        let images = pinned_images.iter().map(locations_of).collect();
        Ok(Response::new(ListImagesResponse { images, ..ListImagesResponse::default() }))
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_model::env::SystemClock;
    use skep_cluster_model::{
        Mount, NodeDescription, NodeState, Platform, Service, ServiceSpec, Task, TaskSpec, TaskState,
    };
    use skep_cluster_store::testing::MemoryStore;
    use skep_cluster_store::{create, update};

    use super::images_server::Images as _;
    use super::*;

    fn from<T>(node: &str, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let cluster_id = "cluster".into();
        request.extensions_mut().insert(Caller {
            node_id: node.into(),
            role: NodeRole::Worker,
            cluster_id,
            addr: None,
        });
        request
    }

    fn needing(image: &str) -> TaskSpec {
        TaskSpec { container: ContainerSpec { image: image.into(), ..ContainerSpec::default() }, ..TaskSpec::default() }
    }

    fn seeking(image: &str) -> SeekImageRequest {
        SeekImageRequest { image: image.into(), ..SeekImageRequest::default() }
    }

    fn image_report(images: &[&str]) -> TellImagesRequest {
        let images = images.iter().map(|image| (*image).to_owned()).collect();
        TellImagesRequest { images, ..TellImagesRequest::default() }
    }

    /// Three nodes, of which the first two have a task of `app:1@sha256:a`.
    async fn swarm() -> Broker {
        let store = Arc::new(MemoryStore::new());
        let spec = ServiceSpec { task: needing("app:1@sha256:a"), ..ServiceSpec::default() };
        store.propose(vec![create(Service { id: "s".into(), spec, ..Service::default() })]).await.unwrap();
        for number in 1..=3 {
            let node =
                Node { id: format!("n{number}").into(), data_path_addr: format!("10.0.0.{number}"), ..Node::default() };
            store.propose(vec![create(node)]).await.unwrap();
        }
        for number in 1..=2 {
            let task = Task {
                id: format!("t{number}").into(),
                node_id: format!("n{number}").into(),
                desired_state: TaskState::Running,
                spec: needing("app:1@sha256:a"),
                ..Task::default()
            };
            store.propose(vec![create(task)]).await.unwrap();
        }
        Broker::new(store, Arc::new(SystemClock))
    }

    #[tokio::test]
    async fn peer_image_download_is_allowed_only_for_nodes_whose_tasks_use_the_image() {
        let broker = swarm().await;
        let seek = async |node: &str, image: &str| {
            let found = broker.seek(from(node, seeking(image))).await;
            found.map(|found| found.into_inner().sources.into_iter().map(|source| source.addr).collect::<Vec<_>>())
        };
        let report = image_report(&["sha256:a", "sha256:b"]);
        broker.tell(from("n3", report)).await.unwrap();
        assert_eq!(seek("n1", "sha256:a").await.unwrap(), ["10.0.0.3"]);
        assert_eq!(seek("n2", "sha256:a").await.unwrap(), ["10.0.0.3", "10.0.0.1"], "the one has it, the other will");
        assert_eq!(seek("n1", "sha256:b").await.unwrap_err().code(), tonic::Code::PermissionDenied);
        for (node, image, allowed) in [("n1", "sha256:a", true), ("n1", "sha256:b", false), ("n3", "sha256:a", false)] {
            let request = AuthorizeImageRequest { node_id: node.into(), image: image.into() };
            assert_eq!(broker.authorize(from("n3", request)).await.unwrap().into_inner().allowed, allowed, "{node}");
        }
        let listed = broker.list(from("n1", ListImagesRequest::default())).await.unwrap().into_inner().images;
        assert_eq!(broker.nodes_with_image("app:1@sha256:a"), BTreeSet::from(["n3".into()]));
        let expected = ImagePlaces {
            name: "app:1".into(),
            digest: "sha256:a".into(),
            here: vec!["n3".into()],
            coming: vec!["n1".into(), "n2".into()],
            ..ImagePlaces::default()
        };
        assert_eq!(listed, [expected]);
    }

    #[tokio::test]
    async fn service_images_include_rollback_images_mounts_and_those_of_older_tasks() {
        let broker = swarm().await;
        let mut tools = Mount { source: "tools".into(), ..Mount::default() };
        tools.set_type(MountType::Image);
        let mut service = Service::clone(&broker.store.view().services()["s"]);
        service.previous_spec = Some(ServiceSpec { task: needing("app:2"), ..ServiceSpec::default() });
        service.spec.task = needing("app:3");
        service.spec.task.container.mounts.push(tools);
        broker.store.propose(vec![update(service)]).await.unwrap();
        let request = SeekImageRequest { list_service_images: true, ..seeking("") };
        let response = broker.seek(from("n3", request)).await.unwrap().into_inner();
        assert_eq!(response.service_images.unwrap().names, ["app:1@sha256:a", "app:2", "app:3", "tools"]);
    }

    #[tokio::test]
    async fn peer_image_download_is_allowed_for_node_whose_task_mounts_the_image() {
        let broker = swarm().await;
        let mut tools = Mount { source: "tools:1@sha256:t".into(), ..Mount::default() };
        tools.set_type(MountType::Image);
        let mut task = Task::clone(&broker.store.view().tasks()["t1"]);
        task.spec.container.mounts.push(tools);
        broker.store.propose(vec![update(task)]).await.unwrap();
        for (node, allowed) in [("n1", true), ("n2", false)] {
            let request = AuthorizeImageRequest { node_id: node.into(), image: "sha256:t".into() };
            assert_eq!(broker.authorize(from("n3", request)).await.unwrap().into_inner().allowed, allowed, "{node}");
        }
    }

    #[tokio::test]
    async fn announcing_image_load_is_rejected_from_workers_or_for_multiple_images() {
        let broker = swarm().await;
        let offer = async |role: NodeRole, images: &[&str]| {
            let mut request = from("n3", TellImagesRequest { more: true, ..image_report(images) });
            request.extensions_mut().get_mut::<Caller>().unwrap().role = role;
            broker.tell(request).await.map_or_else(|status| status.code(), |_| tonic::Code::Ok)
        };
        assert_eq!(offer(NodeRole::Worker, &["sha256:a"]).await, tonic::Code::PermissionDenied);
        assert_eq!(offer(NodeRole::Manager, &["sha256:a", "sha256:b"]).await, tonic::Code::InvalidArgument);
        assert_eq!(broker.lock_image_locations().holders_and_downloaders("sha256:a"), (vec![], vec![]));
        assert_eq!(offer(NodeRole::Manager, &["sha256:a"]).await, tonic::Code::Ok);
        assert_eq!(broker.lock_image_locations().holders_and_downloaders("sha256:a"), (vec![], vec![&"n3".into()]));
        broker.tell(from("n3", image_report(&["sha256:a"]))).await.unwrap();
        assert_eq!(offer(NodeRole::Manager, &["sha256:a"]).await, tonic::Code::Ok);
        assert_eq!(
            broker.lock_image_locations().holders_and_downloaders("sha256:a"),
            (vec![&"n3".into()], vec![]),
            "who has it does not get it"
        );
    }

    #[tokio::test]
    async fn local_only_image_is_located_by_tag_and_by_digest() {
        let broker = swarm().await;
        let mut manager = Node::clone(&broker.store.view().nodes()["n3"]);
        manager.role = NodeRole::Manager;
        broker.store.propose(vec![update(manager)]).await.unwrap();
        for (node, digest) in [("n1", "sha256:a"), ("n2", "sha256:b"), ("n3", "sha256:b")] {
            let platforms = vec![Platform { architecture: node.into(), os: "linux".into() }];
            let called =
                ImagePlaces { name: "app:1".into(), digest: digest.into(), platforms, ..ImagePlaces::default() };
            let report = TellImagesRequest { tagged: vec![called], ..image_report(&[digest]) };
            broker.tell(from(node, report)).await.unwrap();
        }
        let seek = async |reference: &str| {
            let response = broker.list(from("n3", ListImagesRequest { sought: reference.into() })).await.unwrap();
            let report = |image: ImagePlaces| {
                let platforms: Vec<String> = image.platforms.into_iter().map(|one| one.architecture).collect();
                [image.digest, image.here.join(" "), image.managers.join(" "), platforms.join(" ")].join("|")
            };
            response.into_inner().found.into_iter().map(report).collect::<Vec<_>>()
        };
        assert_eq!(seek("app:1").await, ["sha256:a|n1||", "sha256:b|n2 n3|n3|n3"]);
        assert_eq!(seek("other@sha256:a").await, ["sha256:a|n1||"]);
        assert!(seek("app:2").await.is_empty());
        let mut down = Node::clone(&broker.store.view().nodes()["n1"]);
        down.status.state = NodeState::Down;
        broker.store.propose(vec![update(down)]).await.unwrap();
        assert_eq!(seek("app:1").await, ["sha256:b|n2 n3|n3|n3"], "nobody gets it from who is down");
    }

    #[tokio::test]
    async fn image_sources_exclude_nodes_of_other_architecture() {
        let broker = swarm().await;
        for (id, architecture) in [("n1", "x86_64"), ("n2", "amd64"), ("n3", "aarch64")] {
            let platform = Some(Platform { architecture: architecture.into(), os: "linux".into() });
            let mut node = Node::clone(&broker.store.view().nodes()[id]);
            node.description = Some(NodeDescription { platform, ..NodeDescription::default() });
            broker.store.propose(vec![update(node)]).await.unwrap();
        }
        for node in ["n2", "n3"] {
            broker.tell(from(node, image_report(&["sha256:a"]))).await.unwrap();
        }
        let found = broker.seek(from("n1", seeking("sha256:a"))).await.unwrap().into_inner();
        assert_eq!(found.sources.into_iter().map(|source| source.node_id).collect::<Vec<_>>(), ["n2"]);
    }

    #[tokio::test]
    async fn oversized_image_report_keeps_service_images() {
        let broker = swarm().await;
        let mut report = image_report(&["sha256:a"]);
        report.images.splice(..0, (0..2000).map(|number| format!("sha256:{number}")));
        broker.tell(from("n3", report)).await.unwrap();
        for (image, nodes) in [("app@sha256:a", 1), ("app@sha256:0", 1), ("app@sha256:1999", 0)] {
            assert_eq!(broker.nodes_with_image(image).len(), nodes, "{image}");
        }
    }
}
