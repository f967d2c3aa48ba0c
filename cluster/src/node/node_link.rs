//! Opens direct gRPC connections to other swarm nodes. The leader uses them to run the steps of volume moves, backups and restores on those
//! nodes.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use skep_cluster_api::node_volumes_client::NodeVolumesClient;
use skep_cluster_api::{ReportVolumesRequest, VolumeStep, VolumeStepResult};
use skep_cluster_manager::volumes::driver::StepTransport;
use skep_cluster_manager::volumes::inventory::Volumes;
use skep_cluster_manager::volumes::steps::LEADER;
use skep_cluster_model::NODE_PORT;
use skep_cluster_model::env::Clock;
use skep_cluster_model::error::{Error, format_error_chain};
use skep_cluster_model::timing::Timing;
use skep_cluster_store::{Store, View};
use skep_cluster_transport::{self as transport, Tls};
use tonic::transport::Channel;
use tonic::{Code, Status};

/// The size limit for the result of a volume step. It is large because a whole list of snapshots is sent as one message.
const RESULT_BYTES_MAX: usize = 64 << 20;
/// The size limit for a node's list of volumes, which is enough for 20,000 of them.
const REPORT_BYTES_MAX: usize = 8 << 20;

#[derive(Clone)]
pub(super) struct NodeDialer {
    pub tls: Arc<Tls>,
    pub timing: Timing,
    pub clock: Arc<dyn Clock>,
}

impl NodeDialer {
    pub(super) async fn connect_by_id(&self, view: &View, id: &str) -> Result<Channel, Status> {
        let node = view.node(id).ok_or_else(|| Status::not_found(format!("node {id} not found")))?;
        self.connect(id, node.data_path().unwrap_or_default()).await
    }

    /// Connects to the node at `ip`, accepting only the certificate of the node with this ID.
    pub(super) async fn connect(&self, id: &str, ip: &str) -> Result<Channel, Status> {
        let ip: IpAddr =
            ip.parse().map_err(|_| Status::unavailable(format!("node {id} has not reported an address")))?;
        let (addr, id) = (SocketAddr::new(ip, NODE_PORT), id.into());
        let connect_error = |reason: String| Status::unavailable(format!("cannot connect to {addr}: {reason}"));
        let connect_future = transport::channel_to_node(addr, &id, &self.tls, self.timing);
        let connect_result = self.clock.timeout(self.timing.connect_timeout(), connect_future).await;
        connect_result
            .map_err(|timeout| connect_error(timeout.to_string()))?
            .map_err(|error| connect_error(format_error_chain(&error)))
    }
}

pub(super) struct GrpcStepTransport {
    pub dialer: NodeDialer,
    pub store: Arc<dyn Store>,
    pub local_node_id: String,
}

impl GrpcStepTransport {
    async fn call(&self, node_id: &str, step: VolumeStep, progress: &AtomicU64) -> Result<VolumeStepResult, Status> {
        let channel = self.dialer.connect_by_id(&self.store.view(), node_id).await?;
        let mut client = NodeVolumesClient::new(channel).max_decoding_message_size(RESULT_BYTES_MAX);
        let mut events = client.run_step(step).await?.into_inner();
        while let Some(event) = events.message().await? {
            progress.fetch_max(event.bytes, Ordering::Relaxed);
            if let Some(result) = event.result {
                return Ok(result);
            }
        }
        Err(Status::unavailable("the agent has stopped"))
    }
}

#[async_trait]
impl StepTransport for GrpcStepTransport {
    async fn run_step(&self, node_id: &str, step: VolumeStep, progress: &AtomicU64) -> VolumeStepResult {
        let id = if node_id == LEADER { &self.local_node_id } else { node_id };
        let mut step_result = self.call(id, step, progress).await.unwrap_or_else(|status| {
            let is_retryable = status.code() != Code::Unimplemented;
            let error = transport::describe_status(&status);
            VolumeStepResult { error: format!("request failed: {error}"), is_retryable, ..VolumeStepResult::default() }
        });
        for text in [&mut step_result.error, &mut step_result.note].into_iter().filter(|text| !text.is_empty()) {
            *text = format!("{}: {}", self.store.view().node_name(id), skep_common::human::ellipsis(text, 2000));
        }
        step_result
    }

    async fn report_volumes(&self, node_id: &str, request: ReportVolumesRequest) -> Result<Volumes, Error> {
        let channel = self.dialer.connect_by_id(&self.store.view(), node_id).await?;
        let mut client = NodeVolumesClient::new(channel).max_decoding_message_size(REPORT_BYTES_MAX);
        Ok(client.report_volumes(request).await?.into_inner().found)
    }
}
