//! Client that fetches an image's blobs from another node.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use skep_cluster_api::layers_client::LayersClient;
use skep_cluster_api::{FetchLayerRequest, LayerPart};
use skep_cluster_model::NodeId;
use skep_cluster_model::env::Clock;
use skep_cluster_model::executor::ImagePeer;
use skep_cluster_transport as transport;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

/// A connection to a node that the leader returned as a source for one image.
#[derive(Debug, Clone)]
pub(super) struct Peer {
    pub(super) node: NodeId,
    /// The image's manifest digest.
    pub(super) image: String,
    pub(super) channel: Channel,
    pub(super) clock: Arc<dyn Clock>,
    /// Idle timeout.
    pub(super) idle_timeout: Duration,
    /// Total bytes received for all blobs, which are multiplexed on one connection.
    pub(super) received: Arc<AtomicUsize>,
}

type Reading = (Peer, Streaming<LayerPart>);

impl Peer {
    async fn with_idle_timeout<T>(&self, response: impl Future<Output = Result<T, Status>>) -> io::Result<T> {
        let mut response = pin!(response);
        loop {
            let received_before = self.received.load(Ordering::Relaxed);
            if let Ok(response) = self.clock.timeout(self.idle_timeout, response.as_mut()).await {
                return response.map_err(|status| io::Error::other(transport::describe_status(&status)));
            }
            if self.received.load(Ordering::Relaxed) == received_before {
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    format!("timed out waiting for data from node {}", self.node),
                ));
            }
        }
    }
}

impl ImagePeer for Peer {
    fn part(&self, digest: &str) -> BoxStream<'static, io::Result<Bytes>> {
        let request = FetchLayerRequest { image: self.image.clone(), digest: digest.to_owned() };
        let (peer, mut client) = (self.clone(), LayersClient::new(self.channel.clone()));
        let open_stream = async move {
            let chunks = peer.with_idle_timeout(client.fetch(request)).await?.into_inner();
            Ok::<_, io::Error>(stream::try_unfold((peer, chunks), next_chunk))
        };
        stream::once(open_stream).try_flatten().boxed()
    }
}

async fn next_chunk((peer, mut chunks): Reading) -> io::Result<Option<(Bytes, Reading)>> {
    let chunk = peer.with_idle_timeout(chunks.message()).await?;
    peer.received.fetch_add(chunk.as_ref().map_or(0, |chunk| chunk.data.len()), Ordering::Relaxed);
    Ok(chunk.map(|chunk| (chunk.data, (peer, chunks))))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use skep_cluster_model::env::ManualClock;

    use super::*;

    #[tokio::test]
    async fn peer_blob_download_does_not_time_out_while_other_blobs_receive_data() {
        let (manual_clock, idle_timeout) = (ManualClock::starting_at(1), Duration::from_secs(10));
        let channel = Channel::from_static("http://node").connect_lazy();
        let clock = Arc::new(manual_clock.clone());
        let peer =
            Peer { node: "n".into(), image: String::new(), channel, clock, idle_timeout, received: Arc::default() };
        let mut waiting = Box::pin(peer.with_idle_timeout(std::future::pending::<Result<(), Status>>()));
        assert!((&mut waiting).now_or_never().is_none());
        peer.received.fetch_add(1, Ordering::Relaxed);
        manual_clock.advance(idle_timeout);
        assert!((&mut waiting).now_or_never().is_none());
        manual_clock.advance(idle_timeout);
        assert_eq!(waiting.await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
