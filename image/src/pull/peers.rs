//! Others than registries who may have what an image consists of, and are asked first.
//!
//! They are believed as little as a registry is: what they send is verified by its digest. **Whoever lies, stalls or leaves
//! costs time, and once only**: the same pull asks him no more.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::PullOptions;
use crate::digest::Digest;
use crate::manifest::Descriptor;
use crate::registry::RegistryError;

/// What errors call him; they are seen in the log alone.
const HOST: &str = "a neighbour";
/// He may take so long for a blob, beside what its size takes: he may have to wait for it himself.
const WAIT: Duration = Duration::from_secs(60);
/// Bytes in a second. Whoever gets on more slowly is no help.
const SLOWEST: u64 = 1 << 20;

/// Somebody who may have an image.
pub trait Neighbour: Debug + Send + Sync {
    /// A blob as it comes from there. It ends with an error where it is not whole, **and where nothing has come for too
    /// long**. Empty pieces say that it is being waited for.
    fn blob(&self, digest: &Digest) -> BoxStream<'static, io::Result<Bytes>>;
}

/// Those whom one pull asks.
#[derive(Debug, Default)]
pub(super) struct Neighbours(Vec<Asked>);

/// One of them.
#[derive(Debug)]
pub(super) struct Asked {
    neighbour: Arc<dyn Neighbour>,
    given_up: AtomicBool,
}

impl Neighbours {
    pub(super) fn of(options: &PullOptions) -> Neighbours {
        let asked = |neighbour: &Arc<dyn Neighbour>| Asked {
            neighbour: Arc::clone(neighbour),
            given_up: AtomicBool::new(false),
        };
        Neighbours(options.neighbours.iter().map(asked).collect())
    }

    /// All of them, the best first.
    pub(super) fn all(&self) -> &[Asked] {
        &self.0
    }

    /// A manifest or a configuration, verified; `None` where the registry has to be asked.
    pub(super) async fn document(&self, digest: &Digest, bytes_max: u64) -> Option<Vec<u8>> {
        for asked in &self.0 {
            if asked.is_given_up() {
                continue;
            }
            match in_time(bytes_max, asked.read(digest, bytes_max)).await {
                Ok(bytes) => return Some(bytes),
                Err(error) => asked.give_up(&error),
            }
        }
        None
    }
}

impl Asked {
    /// Whether he has failed this pull before.
    pub(super) fn is_given_up(&self) -> bool {
        self.given_up.load(Ordering::Relaxed)
    }

    /// Asks him no more.
    pub(super) fn give_up(&self, error: &RegistryError) {
        tracing::debug!(neighbour = ?self.neighbour, %error, "asked no more");
        self.given_up.store(true, Ordering::Relaxed);
    }

    async fn read(&self, digest: &Digest, bytes_max: u64) -> Result<Vec<u8>, RegistryError> {
        let what = "document";
        let (mut pieces, mut bytes) = (self.neighbour.blob(digest), Vec::new());
        while let Some(piece) = pieces.next().await {
            bytes.extend_from_slice(&piece.map_err(broken)?);
            if bytes.len() as u64 > bytes_max {
                return Err(RegistryError::TooLarge { host: HOST.into(), what, bytes_max });
            }
        }
        match digest.of_same_kind(&bytes) {
            actual if actual == *digest => Ok(bytes),
            actual => Err(RegistryError::WrongDigest { host: HOST.into(), what, expected: *digest, actual }),
        }
    }

    /// Streams a blob into a channel; the receiver verifies the digest. Returns who sent it.
    ///
    /// If the receiver goes away, this stops without an error: the receiver has one.
    pub(super) async fn stream(
        &self,
        blob: &Descriptor,
        sender: mpsc::Sender<Bytes>,
        progress: impl Fn(u64),
    ) -> Result<String, RegistryError> {
        in_time(blob.size, self.receive(blob, sender, progress)).await
    }

    async fn receive(
        &self,
        blob: &Descriptor,
        sender: mpsc::Sender<Bytes>,
        progress: impl Fn(u64),
    ) -> Result<String, RegistryError> {
        let (mut pieces, mut received) = (self.neighbour.blob(&blob.digest), 0);
        while let Some(piece) = pieces.next().await {
            let piece = piece.map_err(broken)?;
            received += piece.len() as u64;
            if received > blob.size {
                break;
            }
            progress(received);
            // An empty piece would be the end to whoever reads.
            if !piece.is_empty() && sender.send(piece).await.is_err() || received == blob.size {
                return Ok(HOST.to_owned());
            }
        }
        Err(RegistryError::WrongSize { host: HOST.into(), digest: blob.digest, expected: blob.size, received })
    }
}

/// Ends what takes too long altogether, however often somebody says that it gets on: he may be waiting for this very pull.
async fn in_time<T>(bytes: u64, work: impl Future<Output = Result<T, RegistryError>>) -> Result<T, RegistryError> {
    let limit = WAIT + Duration::from_secs(bytes / SLOWEST);
    timeout(limit, work).await.unwrap_or_else(|_| Err(broken(io::ErrorKind::TimedOut.into())))
}

fn broken(error: io::Error) -> RegistryError {
    RegistryError::Broken { host: HOST.into(), reason: error.to_string() }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use futures::stream;
    use tokio::time::sleep;

    use super::*;

    /// Says every second that it gets on.
    #[derive(Debug)]
    struct Promising;

    impl Neighbour for Promising {
        fn blob(&self, _: &Digest) -> BoxStream<'static, io::Result<Bytes>> {
            let promises = stream::repeat(()).then(|()| sleep(Duration::from_secs(1)));
            promises.map(|()| Ok(Bytes::new())).boxed()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn who_only_promises_is_given_up() {
        let options = PullOptions { neighbours: vec![Arc::new(Promising)], ..PullOptions::default() };
        let (neighbours, digest) = (Neighbours::of(&options), Digest::of(b"blob"));
        let (sender, _receiver) = mpsc::channel(1);
        let blob = Descriptor::plain("", digest, 4);
        let asked = neighbours.all().first().unwrap();
        assert!(matches!(asked.stream(&blob, sender, |_| ()).await, Err(RegistryError::Broken { .. })));
        assert_eq!(neighbours.document(&digest, 4).await, None);
        assert!(asked.is_given_up());
    }
}
