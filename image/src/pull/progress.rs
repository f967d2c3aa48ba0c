//! Progress reporting for pull, push and load. The command line displays it; libraries pass [`NoProgress`].

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval};

use crate::digest::Digest;

const PROGRESS_PERIOD: Duration = Duration::from_millis(100);

/// Receives layer progress events. Called often and from several threads, so it must be fast.
pub trait Progress: Send + Sync {
    /// Reports a layer event; layers are identified by the digest of their compressed blob.
    fn layer(&self, digest: &Digest, event: LayerEvent);

    /// A line that is not about a layer, such as that a mirror could not be used.
    fn message(&self, _text: &str) {}
}

/// A layer progress event. Sizes are in bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LayerEvent {
    /// The layer is not stored locally and will be pulled.
    Pulling,
    /// The layer is waiting for other downloads, in this pull or another process.
    Waiting,
    /// The layer is being downloaded.
    Downloading {
        /// Bytes downloaded so far.
        current: u64,
        /// Total bytes.
        total: u64,
    },
    /// The download was interrupted and will be retried.
    Retrying {
        /// The delay before the retry.
        seconds: u64,
    },
    /// The layer's digest is being verified.
    Verifying,
    /// The layer has been downloaded.
    DownloadComplete,
    /// The layer is being unpacked.
    Extracting {
        /// How much of the compressed blob is unpacked.
        current: u64,
        /// Total bytes.
        total: u64,
    },
    /// The layer is being loaded from an image archive.
    Loading {
        /// Bytes read so far.
        current: u64,
        /// Total bytes.
        total: u64,
    },
    /// The layer is stored and unpacked.
    PullComplete,
    /// The layer was already stored locally.
    AlreadyExists,
    /// A push has listed the layer, but has not started to upload it.
    Preparing,
    /// The layer is being uploaded.
    Pushing {
        /// Bytes uploaded so far.
        current: u64,
        /// Total bytes.
        total: u64,
    },
    /// The layer has been uploaded.
    Pushed,
    /// The registry already has the layer.
    LayerExists,
    /// The layer was mounted from another repository of the registry.
    Mounted {
        /// The source repository.
        from: String,
    },
}

impl LayerEvent {
    /// The current and total bytes, if this is a pure progress update that later ones supersede.
    #[must_use]
    pub fn bytes_done_and_total(&self) -> Option<(u64, u64)> {
        match self {
            LayerEvent::Downloading { current, total }
            | LayerEvent::Extracting { current, total }
            | LayerEvent::Loading { current, total }
            | LayerEvent::Pushing { current, total } => Some((*current, *total)),
            _ => None,
        }
    }
}

/// Awaits `work`, and meanwhile calls `report_progress` periodically when the counter `transferred_bytes` has changed.
pub(crate) async fn with_progress<T>(
    work: impl Future<Output = T>,
    transferred_bytes: &AtomicU64,
    report_progress: impl Fn(u64),
) -> T {
    tokio::pin!(work);
    let mut ticker = interval(PROGRESS_PERIOD);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_reported = 0;
    loop {
        // Both arms are cancel-safe: `work` is pinned outside the loop, and the other arm is a ticker.
        tokio::select! {
            result = &mut work => return result,
            _ = ticker.tick() => {
                let current_bytes = transferred_bytes.load(Ordering::Relaxed);
                if current_bytes != std::mem::replace(&mut last_reported, current_bytes) {
                    report_progress(current_bytes);
                }
            }
        }
    }
}

/// Discards all progress events.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoProgress;

impl Progress for NoProgress {
    fn layer(&self, _digest: &Digest, _event: LayerEvent) {}
}
