//! Streams the progress of pulls, pushes, loads and imports as Docker's progress lines.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::future::BoxFuture;
use futures::{FutureExt, Stream, stream};
use skep_common::human;
use skep_image::{Digest, LayerEvent, Progress};
use tokio::sync::Notify;

use crate::docker::progress::{Detail, Line};
use crate::host::images::words;

/// The queue length for a slow reader at which byte-count lines are dropped; later ones supersede them.
const COUNTS_MAX: usize = 256;
/// The bytes of a layer between two progress lines, as in Docker's engine.
const STEP_BYTES: u64 = 512 << 10;
/// The progress bar's width in characters.
const BAR_WIDTH: u64 = 50;

/// Runs `work` while the stream is polled and yields its progress. Dropping the stream cancels the work.
pub fn progress<F, W, E>(work: F) -> impl Stream<Item = Result<Line, E>> + Send
where
    F: FnOnce(Arc<ProgressReporter>) -> W,
    W: Future<Output = Result<(), E>> + Send + 'static,
    E: Send + 'static,
{
    let reporter = Arc::new(ProgressReporter::default());
    let work = work(Arc::clone(&reporter)).boxed();
    let state = ProgressStream { reporter, work: Some(work), failure: None };
    stream::try_unfold(state, async |mut state| state.next_line().await.map(|line| line.map(|line| (line, state))))
}

struct ProgressStream<E> {
    reporter: Arc<ProgressReporter>,
    /// The operation whose progress is streamed; `None` once it has finished.
    work: Option<BoxFuture<'static, Result<(), E>>>,
    failure: Option<E>,
}

impl<E> ProgressStream<E> {
    async fn next_line(&mut self) -> Result<Option<Line>, E> {
        loop {
            if let Some(line) = self.reporter.pop_line() {
                return Ok(Some(line));
            }
            let Some(work_future) = &mut self.work else { return self.failure.take().map_or(Ok(None), Err) };
            // Cancel safe: the operation's future is stored in the stream, and a notification that arrives without a waiter is stored too.
            tokio::select! {
                () = self.reporter.filled.notified() => {}
                done = work_future => {
                    self.work = None;
                    self.failure = done.err();
                }
            }
        }
    }
}

/// The sink to which a pull, push, load or import reports its progress.
#[derive(Debug, Default)]
pub struct ProgressReporter {
    waiting: Mutex<LineQueue>,
    filled: Notify,
}

#[derive(Debug, Default)]
struct LineQueue {
    heading: Option<Line>,
    lines: VecDeque<Line>,
    /// The last reported byte count of each layer.
    counted: HashMap<Digest, u64>,
}

impl ProgressReporter {
    /// Holds back `heading_line` until the next progress line is reported. The client must not see an image pull as started before the
    /// registry has responded.
    pub fn announce(&self, heading_line: Line) {
        self.lock_queue().heading = Some(heading_line);
    }

    /// Queues a progress line.
    pub fn report(&self, line: Line) {
        let mut queue = self.lock_queue();
        let heading_line = queue.heading.take();
        queue.lines.extend(heading_line);
        queue.lines.push_back(line);
        self.filled.notify_one();
    }

    fn pop_line(&self) -> Option<Line> {
        self.lock_queue().lines.pop_front()
    }

    fn lock_queue(&self) -> MutexGuard<'_, LineQueue> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Progress for ProgressReporter {
    fn layer(&self, digest: &Digest, event: LayerEvent) {
        if let Some((bytes_done, total_bytes)) = event.bytes_done_and_total()
            && !self.lock_queue().should_report_byte_count(digest, bytes_done, total_bytes)
        {
            return;
        }
        self.report(layer_progress_line(digest, &event));
    }

    fn message(&self, text: &str) {
        self.report(Line::status(text));
    }
}

impl LineQueue {
    /// Whether a layer's byte count warrants another progress line.
    fn should_report_byte_count(&mut self, digest: &Digest, bytes_done: u64, total_bytes: u64) -> bool {
        let last_reported_bytes = self.counted.get(digest);
        let has_advanced = bytes_done == total_bytes
            || last_reported_bytes
                .is_none_or(|last_reported_bytes| last_reported_bytes.abs_diff(bytes_done) >= STEP_BYTES);
        if !has_advanced || self.lines.len() >= COUNTS_MAX {
            return false;
        }
        self.counted.insert(*digest, bytes_done);
        true
    }
}

fn layer_progress_line(digest: &Digest, event: &LayerEvent) -> Line {
    let (bytes_done, total_bytes) = event.bytes_done_and_total().unwrap_or_default();
    Line {
        status: Some(words::layer_status(event)),
        progress_detail: Some(Detail { current: bytes_done, total: total_bytes }),
        progress: (total_bytes > 0).then(|| format_progress_bar(bytes_done, total_bytes)),
        id: Some(digest.hex().chars().take(12).collect()),
        ..Line::default()
    }
}

/// `[=====>          ]  1.2MB/12MB`
fn format_progress_bar(current_size: u64, total_size: u64) -> String {
    let filled_width =
        (u128::from(current_size) * u128::from(BAR_WIDTH) / u128::from(total_size)).min(u128::from(BAR_WIDTH)) as usize;
    let empty_width = BAR_WIDTH as usize - filled_width;
    let [current_size, total_size] = [current_size, total_size].map(|bytes| human::size(bytes as f64, 4));
    format!("[{}>{}] {current_size:>8}/{total_size}", "=".repeat(filled_width), " ".repeat(empty_width))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use futures::StreamExt;
    use serde_json::json;
    use skep_image::{PullOptions, Reference, RegistrySettings, Timeouts};
    use skep_runtime::Roots;
    use tempfile::TempDir;
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;
    use crate::engine::Engine;

    /// Pulls an image from the registry at this address, without retries.
    fn pulled_from(directory: &TempDir, registry: &str) -> impl Stream<Item = crate::Result<Line>> + Send + use<> {
        let roots =
            Roots { root: directory.path().join("root"), run_root: directory.path().join("run"), ..Roots::default() };
        let engine = Engine::new(roots);
        let settings =
            RegistrySettings { timeouts: Timeouts { attempts: 1, ..Timeouts::default() }, ..Default::default() };
        let reference: Reference = format!("{registry}/app:1").parse().unwrap();
        let options = PullOptions { settings, ..PullOptions::default() };
        progress(move |reporter| async move {
            reporter.announce(Line::status("it has begun"));
            engine.pull_image(&reference, &options, &*reporter).await.map(drop)
        })
    }

    #[tokio::test]
    async fn pull_from_unreachable_registry_yields_only_an_error() {
        let directory = tempfile::tempdir().unwrap();
        // Nothing listens on port 1, and the kernel never assigns it.
        let registry = "127.0.0.1:1";
        let mut lines = pin!(pulled_from(&directory, registry));
        let failure = lines.next().await.unwrap().unwrap_err();
        assert_eq!(failure.kind(), crate::ErrorKind::Unavailable);
        assert!(crate::error::chain_of(&failure).contains(registry), "{failure}");
        assert!(lines.next().await.is_none());
    }

    #[tokio::test]
    async fn dropping_pull_stream_closes_registry_connection() {
        let directory = tempfile::tempdir().unwrap();
        let registry = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut lines = Box::pin(pulled_from(&directory, &registry.local_addr().unwrap().to_string()));
        let accepted = async {
            let (mut connection, _) = registry.accept().await.unwrap();
            assert_ne!(connection.read_u8().await.unwrap(), 0);
            connection
        };
        let mut connection = tokio::select! {
            connection = accepted => connection,
            line = lines.next() => panic!("{line:?}"),
        };
        drop(lines);
        // Read the rest of the request, then EOF: the client no longer waits for a response.
        let mut request = Vec::new();
        let end = tokio::time::timeout(
            skep_test_support::slow(Duration::from_secs(20)),
            connection.read_to_end(&mut request),
        )
        .await;
        let end = end.expect("the connection is given up").map_err(|failure| failure.kind());
        assert!(matches!(end, Ok(_) | Err(std::io::ErrorKind::ConnectionReset)), "{end:?}");
    }

    #[tokio::test]
    async fn progress_stream_yields_queued_lines_before_error() {
        let lines = progress(|reporter| async move {
            reporter.announce(Line::status("heading"));
            reporter.message("one");
            reporter.message("two");
            Err("broken")
        });
        let items: Vec<_> = lines.collect().await;
        let status = |text: &str| Ok(Line::status(text));
        assert_eq!(items, [status("heading"), status("one"), status("two"), Err("broken")]);
    }

    #[test]
    fn progress_stream_drops_only_byte_counts_for_slow_reader() {
        let (reporter, digest) = (ProgressReporter::default(), Digest::of(b"layer"));
        let total = 1 << 30;
        for current in (0..total).step_by(1 << 14) {
            reporter.layer(&digest, LayerEvent::Downloading { current, total });
        }
        reporter.layer(&digest, LayerEvent::PullComplete);
        let lines: Vec<Line> = std::iter::from_fn(|| reporter.pop_line()).collect();
        assert_eq!(lines.len(), COUNTS_MAX + 1);
        assert_eq!(lines[1].progress_detail, Some(Detail { current: STEP_BYTES, total }));
        assert_eq!(lines.last().unwrap().status.as_deref(), Some("Pull complete"));
    }

    #[test]
    fn layer_progress_lines_match_docker_json() {
        let digest = Digest::of(b"");
        let written = |event| serde_json::to_value(layer_progress_line(&digest, &event)).unwrap();
        assert_eq!(
            written(LayerEvent::Downloading { current: 1_500_000, total: 3_000_000 }),
            json!({
                "status": "Downloading",
                "progressDetail": {"current": 1_500_000, "total": 3_000_000},
                "progress": format!("[{}>{}]    1.5MB/3MB", "=".repeat(25), " ".repeat(25)),
                "id": "e3b0c44298fc",
            })
        );
        let done = json!({"status": "Pull complete", "progressDetail": {}, "id": "e3b0c44298fc"});
        assert_eq!(written(LayerEvent::PullComplete), done);
    }
}
