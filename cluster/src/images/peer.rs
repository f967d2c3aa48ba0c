//! Client that fetches an image's blobs from another node.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::api::layers_client::LayersClient;
use crate::api::{FetchLayerRequest, LayerPart};
use crate::env::Clock;
use crate::executor::ImagePeer;
use crate::model::NodeId;
use crate::transport;

/// A connection to a node that the leader returned as a source for one image.
#[derive(Debug, Clone)]
pub(super) struct Peer {
    pub(super) node: NodeId,
    /// The image's manifest digest.
    pub(super) image: String,
    pub(super) channel: Channel,
    pub(super) clock: Arc<dyn Clock>,
    /// Idle timeout.
    pub(super) patience: Duration,
    /// Total bytes received for all blobs, which are multiplexed on one connection.
    pub(super) received: Arc<AtomicUsize>,
}

type Reading = (Peer, Streaming<LayerPart>);

impl Peer {
    async fn with_idle_timeout<T>(&self, answer: impl Future<Output = Result<T, Status>>) -> io::Result<T> {
        let mut answer = pin!(answer);
        loop {
            let before = self.received.load(Ordering::Relaxed);
            if let Ok(answer) = self.clock.timeout(self.patience, answer.as_mut()).await {
                return answer.map_err(|status| io::Error::other(transport::describe_status(&status)));
            }
            if self.received.load(Ordering::Relaxed) == before {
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
        let asking = async move {
            let pieces = peer.with_idle_timeout(client.fetch(request)).await?.into_inner();
            Ok::<_, io::Error>(stream::try_unfold((peer, pieces), next_chunk))
        };
        stream::once(asking).try_flatten().boxed()
    }
}

async fn next_chunk((peer, mut pieces): Reading) -> io::Result<Option<(Bytes, Reading)>> {
    let piece = peer.with_idle_timeout(pieces.message()).await?;
    peer.received.fetch_add(piece.as_ref().map_or(0, |piece| piece.data.len()), Ordering::Relaxed);
    Ok(piece.map(|piece| (piece.data, (peer, pieces))))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::env::ManualClock;

    #[tokio::test]
    async fn a_node_is_not_silent_while_it_sends_another_part() {
        let (hands, patience) = (ManualClock::starting_at(1), Duration::from_secs(10));
        let channel = Channel::from_static("http://node").connect_lazy();
        let clock = Arc::new(hands.clone());
        let peer = Peer { node: "n".into(), image: String::new(), channel, clock, patience, received: Arc::default() };
        let mut waiting = Box::pin(peer.with_idle_timeout(std::future::pending::<Result<(), Status>>()));
        assert!((&mut waiting).now_or_never().is_none());
        peer.received.fetch_add(1, Ordering::Relaxed);
        hands.advance(patience);
        assert!((&mut waiting).now_or_never().is_none());
        hands.advance(patience);
        assert_eq!(waiting.await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
