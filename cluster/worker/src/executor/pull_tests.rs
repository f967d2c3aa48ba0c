//! Tests of pulls by tasks that share an image, against a registry that counts requests.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::response::Response;
use futures::StreamExt;
use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;
use serde_json::json;
use skep_cluster_model::executor::{Executor, ExecutorError, ImageShelf};
use skep_cluster_model::{Annotations, ContainerSpec, Task, TaskSpec};
use skep_image::{Digest, PullOptions, RegistrySettings, Timeouts};
use skep_runtime::{Roots, Runtime};
use tempfile::TempDir;

use super::NodeExecutor;

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

/// An image with one empty layer, and its request count.
struct Image {
    layer: Vec<u8>,
    config: Vec<u8>,
    manifest: Vec<u8>,
    manifest_requests: AtomicUsize,
    down: AtomicBool,
}

impl Image {
    fn new() -> Self {
        // Two blocks of zeros end an archive.
        let layer = vec![0; 1024];
        let host = PullOptions::default().platform;
        let config = json!({
            "architecture": host.architecture.to_string(), "os": "linux", "config": {"Cmd": ["/x"]},
            "rootfs": {"type": "layers", "diff_ids": [Digest::of(&layer)]},
        });
        let config = serde_json::to_vec(&config).unwrap();
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST,
            "config": {
                "mediaType": "application/vnd.oci.image.config.v1+json",
                "digest": Digest::of(&config), "size": config.len(),
            },
            "layers": [{
                "mediaType": "application/vnd.oci.image.layer.v1.tar",
                "digest": Digest::of(&layer), "size": layer.len(),
            }],
        });
        let manifest = serde_json::to_vec(&manifest).unwrap();
        Self { layer, config, manifest, manifest_requests: AtomicUsize::new(0), down: AtomicBool::new(false) }
    }

    fn manifest_request_count(&self) -> usize {
        self.manifest_requests.load(Ordering::SeqCst)
    }

    fn set_down(&self, down: bool) {
        self.down.store(down, Ordering::SeqCst);
    }
}

async fn handle_request(State(image): State<Arc<Image>>, request: Request) -> Response {
    let path = request.uri().path().to_owned();
    let is_manifest = path.contains("/manifests/");
    if is_manifest {
        image.manifest_requests.fetch_add(1, Ordering::SeqCst);
        // Long enough for the other tasks to request the image too.
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let status = |status| Response::builder().status(status).body(Body::empty()).unwrap();
    if image.down.load(Ordering::SeqCst) {
        return status(StatusCode::SERVICE_UNAVAILABLE);
    }
    let (media_type, bytes) = match path {
        path if is_manifest && !path.contains("/unknown/") => (MANIFEST, &image.manifest),
        path if path.ends_with(&Digest::of(&image.config).to_string()) => ("application/octet-stream", &image.config),
        path if path.ends_with(&Digest::of(&image.layer).to_string()) => ("application/octet-stream", &image.layer),
        path if path.ends_with("/v2/") => return status(StatusCode::OK),
        _ => return status(StatusCode::NOT_FOUND),
    };
    Response::builder().header(header::CONTENT_TYPE, media_type).body(Body::from(bytes.clone())).unwrap()
}

/// A node, and the registry it pulls from.
pub(super) struct World {
    image: Arc<Image>,
    pub(super) executor: Arc<NodeExecutor>,
    registry: String,
    _directory: TempDir,
}

impl World {
    pub(super) async fn new() -> Self {
        let image = Arc::new(Image::new());
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let registry = listener.local_addr().unwrap().to_string();
        let router = axum::Router::new().fallback(handle_request).with_state(Arc::clone(&image));
        tokio::spawn(async move { axum::serve(listener, router).await });
        let directory = tempfile::tempdir().unwrap();
        let roots = Roots {
            root: directory.path().join("root"),
            run_root: directory.path().join("run"),
            cgroup_parent: "/skep-pull-tests".to_owned(),
        };
        let options = || {
            // No retries, so that the request count equals the lookup count.
            let timeouts = Timeouts { attempts: 1, ..Timeouts::default() };
            let settings = RegistrySettings { timeouts, ..RegistrySettings::default() };
            Ok(PullOptions { settings, ..PullOptions::default() })
        };
        let executor = NodeExecutor::new(Runtime::open(roots).unwrap(), Box::new(options)).unwrap();
        Self { image, executor: Arc::new(executor), registry, _directory: directory }
    }

    pub(super) fn task(&self, slot: u64, image: &str) -> Task {
        Task {
            id: format!("task{slot}").into(),
            slot,
            service_annotations: Annotations { name: "web".to_owned(), ..Annotations::default() },
            spec: TaskSpec {
                container: ContainerSpec { image: format!("{}/{image}", self.registry), ..ContainerSpec::default() },
                ..TaskSpec::default()
            },
            ..Task::default()
        }
    }

    /// The value of the image pull failure metric.
    fn failures(&self) -> String {
        let (mut registry, mut exposition) = (Registry::default(), String::new());
        self.executor.state.pulls.metrics().register(&mut registry);
        encode(&mut exposition, &registry).unwrap();
        let line = exposition.lines().find_map(|line| line.strip_prefix("skep_image_pull_failures_total "));
        line.unwrap().to_owned()
    }

    async fn prepare(&self, slot: u64, image: &str) -> Result<(), ExecutorError> {
        self.executor.controller(&Arc::new(self.task(slot, image))).prepare("").await
    }

    /// Prepares several tasks at once.
    async fn prepare_all(&self, slots: std::ops::Range<u64>, image: &str) -> Vec<Result<(), ExecutorError>> {
        futures::future::join_all(slots.map(|slot| self.prepare(slot, image))).await
    }
}

#[tokio::test]
async fn concurrent_tasks_share_single_manifest_request() {
    let world = World::new().await;
    let outcomes = world.prepare_all(1..11, "app:1").await;
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    assert_eq!(world.image.manifest_request_count(), 1);
}

#[tokio::test]
async fn tasks_use_local_image_after_single_failed_registry_lookup() {
    let world = World::new().await;
    world.prepare(1, "app:1").await.unwrap();
    world.image.set_down(true);
    let before = world.image.manifest_request_count();
    let outcomes = world.prepare_all(2..12, "app:1").await;
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    assert_eq!(world.image.manifest_request_count() - before, 1, "one look-up for all of them");
    world.prepare(12, "app:1").await.unwrap();
    assert_eq!(world.image.manifest_request_count() - before, 1, "its failure is remembered");
    assert_eq!(world.failures(), "0", "all of them have their image");
}

#[tokio::test]
async fn task_pull_from_unavailable_registry_is_retryable() {
    let world = World::new().await;
    world.image.set_down(true);
    let outcomes = world.prepare_all(1..4, "app:1").await;
    for outcome in outcomes {
        let error = outcome.unwrap_err();
        assert!(error.is_retryable(), "{error}");
        assert!(error.to_string().contains(&world.registry), "it is said which registry does not answer: {error}");
    }
    assert_eq!(world.image.manifest_request_count(), 1);
}

#[tokio::test]
async fn task_pull_of_missing_image_is_not_retryable() {
    let world = World::new().await;
    let error = world.prepare(1, "unknown/app:1").await.unwrap_err();
    assert!(!error.is_retryable(), "{error}");
    assert_eq!(world.failures(), "1");
}

#[tokio::test]
async fn peers_are_served_only_blobs_of_requested_image() {
    let world = World::new().await;
    world.prepare(1, "app:1").await.unwrap();
    let pulls = &world.executor.state.pulls;
    let (image, other) = (Digest::of(&world.image.manifest), Digest::of(b"other"));
    let reported = pulls.images().await;
    assert_eq!((reported.images, reported.tagged.len()), (vec![image.to_string()], 0), "its registry has it");
    let read = async |image: &Digest, part: &Digest| {
        let pieces: Vec<_> = pulls.part(&image.to_string(), &part.to_string()).collect().await;
        pieces.into_iter().collect::<Result<Vec<_>, _>>().map(|pieces| pieces.concat())
    };
    for part in [&world.image.manifest, &world.image.config, &world.image.layer] {
        assert_eq!(read(&image, &Digest::of(part)).await.unwrap(), *part);
    }
    assert!(read(&image, &other).await.is_err());
    assert!(read(&other, &Digest::of(&world.image.layer)).await.is_err(), "it is another image's");
    let pull = pulls.sharing.register_pull(&other);
    let (waited, ()) = tokio::join!(read(&other, &other), async { drop(pull) });
    assert!(waited.is_err(), "the pull has ended without it");
}

#[tokio::test]
async fn preparing_removed_task_is_rejected() {
    let world = World::new().await;
    let task: Arc<Task> = Arc::new(world.task(1, "app:1"));
    let controller = world.executor.controller(&task);
    controller.remove().await.unwrap();
    let refused = controller.prepare("").await.unwrap_err();
    assert!(matches!(&refused, ExecutorError::Temporary(why) if why.contains("removed from this node")), "{refused}");
}
