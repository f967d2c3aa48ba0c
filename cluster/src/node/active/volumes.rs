//! The `NodeVolumes` gRPC service, which runs on each node. It passes the managers' volume move, backup and restore requests to the local
//! executor, and streams volume data between nodes.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::stream::{self, BoxStream, Stream, StreamExt};
use futures::{FutureExt, future};
use skep_cluster_api::node_volumes_client::NodeVolumesClient;
use skep_cluster_api::node_volumes_server::NodeVolumes;
use skep_cluster_api::{
    MaintenanceMessage, ReportVolumesRequest, TransferChunk, VolumeReport, VolumeStep, VolumeStepEvent,
    VolumeStepResult,
};
use skep_cluster_model::executor::{Duplex, ExecutorError, VolumeHost, VolumeSource};
use skep_cluster_transport::{Peer, describe_status};
use tokio::io::{AsyncRead, AsyncWriteExt};
use tokio_util::io::{ReaderStream, StreamReader};
use tonic::{Request, Response, Status, Streaming};

use super::ActiveNode;
use crate::node::node_link::NodeDialer;

/// The size of one chunk of volume data sent between nodes. It is chosen so that a chunk and its message header fit into a single HTTP/2
/// frame.
const CHUNK_BYTES: usize = 255 << 10;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

impl ActiveNode {
    fn volume_host(&self) -> Result<Arc<dyn VolumeHost>, Status> {
        self.config.executor.volume_host().ok_or_else(|| Status::unimplemented("this agent has no volumes"))
    }
}

#[tonic::async_trait]
impl NodeVolumes for ActiveNode {
    type RunStepStream = BoxStream<'static, Result<VolumeStepEvent, Status>>;
    type TransferStream = BoxStream<'static, Result<TransferChunk, Status>>;

    async fn run_step(&self, request: Request<VolumeStep>) -> Result<Response<Self::RunStepStream>, Status> {
        self.require_current_manager(&request)?;
        let (volume_host, volume_step, dialer) = (self.volume_host()?, request.into_inner(), self.node_dialer());
        let (operation, clock) = (volume_step.operation.clone().unwrap_or_default(), dialer.clock.clone());
        let source = SourceNode {
            dialer,
            id: operation.source,
            addr: volume_step.peer_addr.clone(),
            operation_id: operation.id,
        };
        let progress = Arc::new(AtomicU64::new(0));
        let progress_counter = progress.clone();
        let step_future = async move {
            volume_host.run_step(volume_step, Arc::new(source), progress_counter).await.unwrap_or_else(|error| {
                VolumeStepResult {
                    error: error.to_string(),
                    is_retryable: error.is_retryable(),
                    ..VolumeStepResult::default()
                }
            })
        };
        // The response stream owns the running step of the volume operation, so the step is cancelled if the manager disconnects.
        let events = stream::unfold(Some(step_future.boxed()), move |step_future| {
            let (clock, progress) = (clock.clone(), progress.clone());
            async move {
                let mut step_future = step_future?;
                let result = clock.timeout(PROGRESS_INTERVAL, &mut step_future).await.ok();
                let unfinished_step = result.is_none().then_some(step_future);
                Some((Ok(VolumeStepEvent { bytes: progress.load(Ordering::Relaxed), result }), unfinished_step))
            }
        });
        Ok(Response::new(events.take_until(self.stop.clone().cancelled_owned()).boxed()))
    }

    async fn transfer(
        &self,
        request: Request<Streaming<TransferChunk>>,
    ) -> Result<Response<Self::TransferStream>, Status> {
        let caller = request.extensions().get::<Peer>().and_then(|peer| peer.caller.clone());
        let caller = caller.ok_or_else(|| Status::unauthenticated("the caller has no certificate"))?;
        let mut chunks = request.into_inner();
        let first_chunk =
            chunks.message().await?.ok_or_else(|| Status::invalid_argument("the request names no volume"))?;
        let open_result =
            self.volume_host()?.open_transfer(&first_chunk.operation_id, &first_chunk.volume, &caller.node_id).await;
        let (output, mut input) =
            tokio::io::split(open_result.map_err(|error| Status::failed_precondition(error.to_string()))?);
        // Use a separate task, because the response stream is not polled while the peer's flow control window is full.
        self.tasks.spawn_finite(
            "volume step",
            self.stop.clone().run_until_cancelled_owned(async move {
                tokio::io::copy(&mut chunk_reader(chunks), &mut input).await?;
                input.shutdown().await
            }),
        );
        Ok(Response::new(chunk_stream(output).map(Ok).take_until(self.stop.clone().cancelled_owned()).boxed()))
    }

    async fn report_volumes(&self, request: Request<ReportVolumesRequest>) -> Result<Response<VolumeReport>, Status> {
        self.require_current_manager(&request)?;
        let volumes = self.volume_host()?.report_volumes(request.into_inner()).await;
        Ok(Response::new(VolumeReport { found: volumes.map_err(|error| Status::unavailable(error.to_string()))? }))
    }

    async fn maintain(&self, request: Request<MaintenanceMessage>) -> Result<Response<MaintenanceMessage>, Status> {
        self.require_current_manager(&request)?;
        let json = self.config.executor.maintain(request.into_inner().json).await;
        Ok(Response::new(MaintenanceMessage {
            json: json.map_err(|error| Status::failed_precondition(error.to_string()))?,
        }))
    }
}

struct SourceNode {
    dialer: NodeDialer,
    id: String,
    addr: String,
    operation_id: String,
}

#[tonic::async_trait]
impl VolumeSource for SourceNode {
    async fn connect(&self, volume: &str) -> Result<Box<dyn Duplex>, ExecutorError> {
        let read_error = |status| {
            ExecutorError::Temporary(format!("cannot read from the source node: {}", describe_status(&status)))
        };
        let channel = self.dialer.connect(&self.id, &self.addr).await.map_err(read_error)?;
        let first_chunk = TransferChunk {
            operation_id: self.operation_id.clone(),
            volume: volume.to_owned(),
            ..TransferChunk::default()
        };
        let (writer, reader) = tokio::io::duplex(CHUNK_BYTES);
        let outgoing_chunks = stream::iter([first_chunk]).chain(chunk_stream(reader));
        let incoming_chunks =
            NodeVolumesClient::new(channel).transfer(outgoing_chunks).await.map_err(read_error)?.into_inner();
        Ok(Box::new(tokio::io::join(chunk_reader(incoming_chunks), writer)))
    }
}

/// Streams the reader's data as chunks. A read error just ends the stream, and the transfer protocol detects the truncation.
fn chunk_stream(reader: impl AsyncRead + Send + 'static) -> impl Stream<Item = TransferChunk> + Send {
    let buffers = ReaderStream::with_capacity(reader, CHUNK_BYTES);
    buffers.filter_map(|data| future::ready(data.ok().map(|data| TransferChunk { data, ..TransferChunk::default() })))
}

fn chunk_reader(chunks: Streaming<TransferChunk>) -> impl AsyncRead + Send + Unpin {
    let buffers = stream::unfold(chunks, |mut chunks| async move {
        Some((io::Result::Ok(chunks.message().await.ok()??.data), chunks))
    });
    StreamReader::new(buffers.fuse().boxed())
}
