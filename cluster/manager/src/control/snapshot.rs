//! Streams an encrypted backup of the whole state, for `swarm snapshot save`.

use futures::StreamExt;
use skep_cluster_api::{SaveSnapshotRequest, SaveSnapshotResponse};
use skep_cluster_model::error::Error;

use super::{ControlService, Stream};

/// The maximum number of snapshot bytes in one streamed message.
const PART_BYTES: usize = 1 << 20;

impl ControlService {
    /// Streams a snapshot of all state committed before the call. The snapshot includes the swarm's keys, so it is encrypted with a key
    /// that the caller provides.
    pub(super) async fn save_snapshot(
        &self,
        request: SaveSnapshotRequest,
    ) -> Result<Stream<SaveSnapshotResponse>, Error> {
        let view = self.read_linearizable_view().await?;
        let file = skep_cluster_store::backup::encode_encrypted_snapshot(&view, &request.key, self.env.clock.now_ns())?;
        let chunks: Vec<_> = file
            .chunks(PART_BYTES)
            .map(|snapshot_chunk| Ok(SaveSnapshotResponse { data: snapshot_chunk.to_vec() }))
            .collect();
        Ok(futures::stream::iter(chunks).boxed())
    }
}
