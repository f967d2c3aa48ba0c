//! Runs the leader's step sequences, with repeated and late steps, against two nodes in this process.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use skep_cluster_api::VolumeAction::{DeleteSource, Discard, Install, Lock, Probe, Receive, Release, Stage};
use skep_cluster_api::VolumePhase::{Complete, Copying, Failed, Finalizing};
use skep_cluster_api::{DataIdentity, OperationDetails, VolumePhase};
use skep_image::PullOptions;
use skep_runtime::{Roots, Runtime, Volumes};
use tempfile::TempDir;

use super::*;
use crate::executor::NodeExecutor;
use crate::volume_data::identity;

const ID: &str = "operation1";

struct Node {
    host: Arc<NodeVolumes>,
    volumes: Volumes,
    source: Arc<dyn VolumeSource>,
    _directory: TempDir,
}

/// A source that never answers.
#[derive(Default)]
struct SilentSource {
    connections: Mutex<Vec<tokio::io::DuplexStream>>,
    connected: tokio::sync::Notify,
}

#[async_trait]
impl VolumeSource for SilentSource {
    async fn connect(&self, _volume: &str) -> Result<Box<dyn Duplex>, ExecutorError> {
        let (near, far) = tokio::io::duplex(64);
        self.connections.lock().unwrap().push(far);
        self.connected.notify_one();
        Ok(Box::new(near))
    }
}

#[async_trait]
impl VolumeSource for Node {
    async fn connect(&self, volume: &str) -> Result<Box<dyn Duplex>, ExecutorError> {
        self.host.open_transfer(ID, volume, "node2").await
    }
}

impl Node {
    fn new(source: Arc<dyn VolumeSource>) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (root, run_root) = (directory.path().join("root"), directory.path().join("run"));
        let runtime = Runtime::open(Roots { root, run_root, cgroup_parent: "/skep-volume-tests".to_owned() }).unwrap();
        let volumes = runtime.volumes();
        let executor = NodeExecutor::new(runtime, Box::new(|| Ok(PullOptions::default()))).unwrap();
        Self { host: Arc::clone(&executor.volumes), volumes, source, _directory: directory }
    }

    fn with_volume() -> Arc<Self> {
        let node = Self::new(Arc::new(SilentSource::default()));
        let labels = BTreeMap::from([("team".to_owned(), "shop".to_owned())]);
        node.volumes.create(Some("data"), &labels, &BTreeMap::new()).unwrap();
        fs::write(node.file(), "first").unwrap();
        Arc::new(node)
    }

    fn file(&self) -> PathBuf {
        self.volumes.data("data").join("file")
    }

    async fn run(&self, action: VolumeAction, phase: VolumePhase) -> Result<VolumeStepResult, ExecutorError> {
        let operation = VolumeOperation {
            id: ID.to_owned(),
            phase: phase.into(),
            volumes: vec!["data".to_owned()],
            destination: "node2".to_owned(),
            ..VolumeOperation::default()
        };
        let step = VolumeStep { action: action.into(), operation: Some(operation), ..VolumeStep::default() };
        self.host.run_step(step, Arc::clone(&self.source), Arc::default()).await
    }
}

#[tokio::test]
async fn volume_move_tolerates_requests_that_arrive_early_late_or_twice() {
    let source = Node::with_volume();
    let destination = Node::new(source.clone());
    assert!(destination.run(Receive, Copying).await.unwrap_err().is_retryable());
    source.run(VolumeAction::Offer, Copying).await.unwrap();
    assert!(source.host.open_transfer(ID, "data", "node3").await.is_err());
    destination.run(Receive, Copying).await.unwrap();
    for action in [Receive, Install] {
        assert!(destination.run(action, Finalizing).await.unwrap_err().is_retryable());
    }

    fs::write(source.file(), "second").unwrap();
    source.run(Lock, Finalizing).await.unwrap();
    for expected in ["second", "third"] {
        for (action, phase) in [(Receive, Finalizing), (Receive, Copying), (Install, Finalizing)] {
            destination.run(action, phase).await.unwrap();
        }
        assert_eq!(fs::read_to_string(destination.file()).unwrap(), expected);
        fs::write(destination.file(), "third").unwrap();
    }

    let original = identity::get(&source.volumes, "data").unwrap();
    let moved = &destination.run(Install, Finalizing).await.unwrap().identities["data"];
    assert!(moved.id == original.id && moved.generation > original.generation);

    source.run(DeleteSource, Complete).await.unwrap();
    destination.run(Release, Complete).await.unwrap();
    destination.run(Discard, Failed).await.unwrap();
    assert!(!destination.run(Receive, Finalizing).await.unwrap_err().is_retryable());
    assert!(source.run(Probe, Complete).await.unwrap().volumes.is_empty());
    assert_eq!(destination.volumes.get("data").unwrap().labels["team"], "shop");
}

#[tokio::test]
async fn discarding_a_volume_move_aborts_a_transfer_whose_source_sends_nothing() {
    let source = Arc::new(SilentSource::default());
    let node = Node::new(source.clone());
    let discard = async {
        source.connected.notified().await;
        node.run(Discard, Failed).await.unwrap();
    };
    let (received, ()) = tokio::join!(node.run(Receive, Copying), discard);
    assert!(!received.unwrap_err().is_retryable());
    assert!(node.volumes.unfinished_operations().unwrap().is_empty());
}

#[tokio::test]
async fn repeated_volume_staging_request_does_not_overwrite_the_finalized_copy() {
    let node = Node::with_volume();
    for _ in 0..2 {
        node.run(Stage, Copying).await.unwrap();
        node.run(Stage, Finalizing).await.unwrap();
        fs::write(node.file(), "second").unwrap();
    }
    let copy = node.volumes.operation(ID).unwrap().staging("data").unwrap().data();
    assert_eq!(fs::read_to_string(copy.join("file")).unwrap(), "first");
}

#[tokio::test]
async fn leaving_the_swarm_unlocks_volumes_and_stops_serving_volume_transfers() {
    let node = Node::with_volume();
    node.run(Lock, Finalizing).await.unwrap();
    node.run(VolumeAction::Offer, Finalizing).await.unwrap();
    node.host.release_all().await;
    assert!(node.connect("data").await.is_err());
    assert!(!node.run(Lock, Finalizing).await.unwrap_err().is_retryable());
    node.volumes.remove("data", false).unwrap();
}

#[tokio::test]
async fn volume_backup_fails_if_volume_data_is_different_or_older_than_expected() {
    let node = Node::with_volume();
    let found = identity::update(&node.volumes, "data", |identity| identity.generation = 5).unwrap();
    for (id, generation, error) in
        [("other", 5, Some("other data")), (&found.id, 6, Some("older data")), (&found.id, 4, None)]
    {
        let expected = [("data".to_owned(), DataIdentity { id: id.to_owned(), generation, ..found.clone() })].into();
        let step = VolumeStep {
            action: Stage.into(),
            operation: Some(VolumeOperation {
                id: ID.to_owned(),
                volumes: vec!["data".to_owned()],
                ..Default::default()
            }),
            details: Some(OperationDetails { expected, ..OperationDetails::default() }),
            ..VolumeStep::default()
        };
        let result = node.host.run_step(step, Arc::clone(&node.source), Arc::default()).await;
        match error {
            Some(error) => assert!(result.unwrap_err().to_string().contains(error)),
            None => assert_eq!(result.unwrap().error, ""),
        }
    }
}
