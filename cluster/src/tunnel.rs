//! One end of a tunnel: relays bytes between a local socket or a process's streams and a streaming gRPC call, with
//! window-based flow control. The client and the node use the same code.
//!
//! **Incoming messages are read from the call at once**, whether or not they can be written locally. So a signal
//! overtakes data that a process does not read, and other calls are not blocked. The window bounds the buffered data.

use std::future::{Future, pending, ready};
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::future::{join, maybe_done};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use skep_common::ErrorKind;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Notify, Semaphore, mpsc};
use tonic::Status;

use crate::api::tunnel_part::Part;
use crate::api::{TunnelFailed, TunnelOpened, TunnelPart};
use crate::error::Error;

/// The flow control window: maximum unacknowledged bytes per direction. Part of the protocol.
const WINDOW: usize = 1 << 20;
/// Bytes of one read.
const READ_SIZE: usize = 32 << 10;
/// Capacity of the outgoing message queue.
pub(crate) const SEND_QUEUE_DEPTH: usize = 8;

/// Why a tunnel could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The task's node or container could not fulfil the request.
    #[error("{message}")]
    Refused {
        /// The error message, worded as in Docker.
        message: String,
        /// Docker's exit code: 126 or 127 for a program that cannot be run or is not there.
        exit_code: i32,
    },
    /// The managers refused, or the node cannot be reached.
    #[error(transparent)]
    Swarm(#[from] Error),
}

/// The client side of a tunnel to a task's container. Dropping it closes the tunnel.
pub struct Tunnel {
    /// Information about the remote end.
    pub opened: TunnelOpened,
    pub(crate) parts: BoxStream<'static, Result<TunnelPart, Status>>,
    pub(crate) sender: mpsc::Sender<TunnelPart>,
}

impl std::fmt::Debug for Tunnel {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Tunnel").field("opened", &self.opened).finish_non_exhaustive()
    }
}

/// Sends signals to the program at the other end of a tunnel.
#[derive(Debug, Clone)]
pub struct Signals(mpsc::WeakSender<TunnelPart>);

impl Signals {
    /// Sends a signal by number, ahead of all data. Has no effect if the process has exited.
    ///
    /// # Panics
    /// If called within an async runtime, because it blocks until the signal is queued.
    pub fn send(&self, number: i32) {
        if let Some(sender) = self.0.upgrade() {
            // The tunnel has ended.
            let _ = sender.blocking_send(tunnel_message(Part::Signal(number)));
        }
    }
}

impl Tunnel {
    /// A handle for sending signals while the tunnel is relaying.
    pub fn signals(&self) -> Signals {
        Signals(self.sender.downgrade())
    }

    /// Carries bytes between the tunnel and `io`, until both directions have ended.
    ///
    /// # Errors
    /// The tunnel broke: the node or the leader is gone.
    pub async fn relay_bytes(self, io: impl AsyncRead + AsyncWrite + Send) -> Result<(), Error> {
        relay_bytes(io, self.parts, self.sender, |_| ready(()), &Notify::new(), pending()).await
    }

    /// As [`Tunnel::relay_bytes`], for an accepted connection. Once that stops reading, the tunnel is closed and the
    /// remaining data is not fetched.
    ///
    /// # Errors
    /// As [`Tunnel::relay_bytes`].
    pub async fn forward(self, io: impl AsyncRead + AsyncWrite + Send) -> Result<(), Error> {
        let unread = Notify::new();
        // Cancel safe: what is given up is the tunnel.
        tokio::select! {
            carried = relay_bytes(io, self.parts, self.sender, |_| ready(()), &unread, pending()) => carried,
            () = unread.notified() => Ok(()),
        }
    }
}

/// Wraps a payload in a tunnel message.
pub(crate) fn tunnel_message(part: Part) -> TunnelPart {
    TunnelPart { part: Some(part) }
}

/// Relays bytes until both directions have ended. Outgoing messages go to `sender`, `signalled` receives signals, and
/// `unread` is notified when `io` accepts no more. After the other side is gone, its buffered data is written until
/// `patience` completes.
///
/// # Errors
/// The other side disconnected before both directions had ended.
pub(crate) async fn relay_bytes<F: Future<Output = ()> + Send>(
    io: impl AsyncRead + AsyncWrite + Send,
    mut parts: impl Stream<Item = Result<TunnelPart, Status>> + Unpin + Send,
    sender: mpsc::Sender<TunnelPart>,
    signalled: impl Fn(i32) -> F + Send + Sync,
    unread: &Notify,
    patience: impl Future<Output = ()> + Send,
) -> Result<(), Error> {
    relay_both_ways(io, &mut parts, &sender, signalled, unread, patience).await?;
    drop(sender);
    // Closing before the other side does could cut off the last data sent.
    while parts.next().await.is_some_and(|part| part.is_ok()) {}
    Ok(())
}

async fn relay_both_ways<F: Future<Output = ()> + Send>(
    io: impl AsyncRead + AsyncWrite + Send,
    parts: &mut (impl Stream<Item = Result<TunnelPart, Status>> + Unpin + Send),
    sender: &mpsc::Sender<TunnelPart>,
    signalled: impl Fn(i32) -> F + Send + Sync,
    unread: &Notify,
    patience: impl Future<Output = ()> + Send,
) -> Result<(), Error> {
    let (reader, writer) = tokio::io::split(io);
    let window = Window::new();
    // Bounded by the window.
    let (queue, queued) = mpsc::unbounded_channel();
    let mut sending = pin!(maybe_done(send(reader, sender, &window)));
    let mut writing = pin!(maybe_done(write_remote_data(writer, queued, sender, &window, unread)));
    // Cancel safe: only what has ended is given up.
    let over = tokio::select! {
        _ = join(&mut sending, &mut writing) => return Ok(()),
        over = receive_messages(parts, queue, &window, signalled) => over,
    };
    over?;
    // The other side has sent all its data, which still has to be written.
    let forgotten = async {
        sender.closed().await;
        patience.await;
    };
    // Cancel safe: the dropped data was for a process that does not read it and that no client waits for.
    tokio::select! {
        () = writing => {}
        () = forgotten => {}
    }
    Ok(())
}

/// Flow control state for both directions, in bytes.
struct Window {
    /// Bytes that the other side can still accept.
    credit: Semaphore,
    /// Bytes sent but not yet acknowledged.
    lent: AtomicUsize,
    /// Bytes received but not yet consumed.
    waiting: AtomicUsize,
}

impl Window {
    fn new() -> Self {
        Self { credit: Semaphore::new(WINDOW), lent: AtomicUsize::new(0), waiting: AtomicUsize::new(0) }
    }

    /// Handles an acknowledgement of this many bytes, capped at the amount sent.
    fn acknowledge_bytes(&self, count: u64) {
        let count = usize::try_from(count).unwrap_or(usize::MAX).min(self.lent.load(Ordering::Relaxed));
        self.lent.fetch_sub(count, Ordering::Relaxed);
        self.credit.add_permits(count);
    }
}

/// Sends local input as the flow control window allows. An empty chunk marks EOF.
async fn send(mut reader: impl AsyncRead + Unpin, sender: &mpsc::Sender<TunnelPart>, window: &Window) {
    let mut buffer = vec![0; READ_SIZE];
    while let Ok(permits) = window.credit.acquire_many(READ_SIZE as u32).await {
        let count = match reader.read(&mut buffer).await {
            Ok(count) => count,
            // Not a stream that was cut off, which has ended, but something that could not be done.
            Err(error) if error.kind() == io::ErrorKind::Other => {
                let failed = TunnelFailed { message: error.to_string(), exit_code: 1 };
                // If the other side is gone, there is no one to report to.
                let _ = sender.send(tunnel_message(Part::Failed(failed))).await;
                return;
            }
            Err(_) => 0,
        };
        permits.forget();
        window.credit.add_permits(READ_SIZE - count);
        window.lent.fetch_add(count, Ordering::Relaxed);
        let data = buffer.get(..count).unwrap_or_default().to_vec();
        if sender.send(tunnel_message(Part::Data(data))).await.is_err() || count == 0 {
            return;
        }
    }
}

/// Writes received data locally, and acknowledges it to the other side.
async fn write_remote_data(
    mut writer: impl AsyncWrite + Unpin,
    mut queued: mpsc::UnboundedReceiver<Vec<u8>>,
    sender: &mpsc::Sender<TunnelPart>,
    window: &Window,
    unread: &Notify,
) {
    let mut takes = true;
    while let Some(data) = queued.recv().await.filter(|data| !data.is_empty()) {
        // Once the local side stops reading, the rest is discarded.
        if takes && writer.write_all(&data).await.is_err() {
            takes = false;
            unread.notify_one();
        }
        window.waiting.fetch_sub(data.len(), Ordering::Relaxed);
        // If the other side is gone, it needs no more credit.
        let _ = sender.send(tunnel_message(Part::Taken(data.len() as u64))).await;
    }
    // It may be closed already.
    let _ = writer.shutdown().await;
}

/// Receives the other side's messages until its stream ends.
async fn receive_messages<F: Future<Output = ()> + Send>(
    parts: &mut (impl Stream<Item = Result<TunnelPart, Status>> + Unpin + Send),
    queue: mpsc::UnboundedSender<Vec<u8>>,
    window: &Window,
    signalled: impl Fn(i32) -> F + Send + Sync,
) -> Result<(), Error> {
    let mut ended = false;
    loop {
        let next = match parts.next().await {
            Some(Ok(next)) => next.part,
            _ if ended => return Ok(()),
            // A local transport error, not a status from the peer.
            Some(Err(status)) if std::error::Error::source(&status).is_some() => {
                let reason = "the connection through a manager was lost: run the command again";
                return Err(Error::new(ErrorKind::Unavailable, reason));
            }
            Some(Err(status)) => return Err(Error::from(status)),
            None => return Err(Error::new(ErrorKind::Unavailable, "the other end of the connection is gone")),
        };
        match next {
            Some(Part::Data(data)) if !ended => {
                ended = data.is_empty();
                if window.waiting.fetch_add(data.len(), Ordering::Relaxed) + data.len() > WINDOW {
                    return Err(Error::new(
                        ErrorKind::Internal,
                        "the other end exceeded the tunnel's flow control window",
                    ));
                }
                // Read until an empty one.
                let _ = queue.send(data);
            }
            Some(Part::Taken(count)) => window.acknowledge_bytes(count),
            Some(Part::Signal(number)) => signalled(number).await,
            Some(Part::Failed(failed)) => return Err(Error::conflict(failed.message)),
            // A message type from a newer release.
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use tokio::io::{DuplexStream, duplex};
    use tokio_stream::wrappers::ReceiverStream;

    use super::*;

    /// A side over a pair of channels, as a call would join them.
    async fn side(
        io: DuplexStream,
        parts: mpsc::Receiver<TunnelPart>,
        sender: mpsc::Sender<TunnelPart>,
        signals: &Mutex<Vec<i32>>,
    ) -> Result<(), Error> {
        let noted = |number| {
            signals.lock().unwrap().push(number);
            ready(())
        };
        relay_bytes(io, ReceiverStream::new(parts).map(Ok), sender, noted, &Notify::new(), ready(())).await
    }

    #[tokio::test]
    async fn all_bytes_arrive_in_both_directions_and_each_ends_by_itself() {
        let (to_there, there) = mpsc::channel(SEND_QUEUE_DEPTH);
        let (to_here, here) = mpsc::channel(SEND_QUEUE_DEPTH);
        let ((mut client, near), (mut program, far)) = (duplex(1 << 12), duplex(1 << 12));
        let signals = Mutex::default();
        let sent: Vec<u8> = (0..3_u32 << 20).map(|number| (number % 251) as u8).collect();
        let asking = async {
            client.write_all(&sent).await.unwrap();
            client.shutdown().await.unwrap();
            let mut answer = Vec::new();
            client.read_to_end(&mut answer).await.unwrap();
            assert!(answer == sent);
        };
        let answering = async {
            let mut heard = Vec::new();
            program.read_to_end(&mut heard).await.unwrap();
            program.write_all(&heard).await.unwrap();
            program.shutdown().await.unwrap();
        };
        let carried = join(side(near, here, to_there, &signals), side(far, there, to_here, &signals));
        let ((), (), (one, other)) = tokio::join!(asking, answering, carried);
        assert_eq!((one, other), (Ok(()), Ok(())));
    }

    #[tokio::test]
    async fn a_signal_overtakes_what_the_program_does_not_read() {
        let (to_there, there) = mpsc::channel(SEND_QUEUE_DEPTH);
        let (to_here, mut here) = mpsc::channel(1 << 10);
        let (_program, far) = duplex(16);
        let signals = Mutex::default();
        let sending = async {
            for _ in 0..WINDOW / READ_SIZE {
                to_there.send(tunnel_message(Part::Data(vec![0; READ_SIZE]))).await.unwrap();
            }
            to_there.send(tunnel_message(Part::Signal(2))).await.unwrap();
            to_there.send(tunnel_message(Part::Data(vec![0]))).await.unwrap();
        };
        let ((), end) = tokio::join!(sending, side(far, there, to_here, &signals));
        assert_eq!(*signals.lock().unwrap(), [2]);
        // One more byte than the program's silence allows.
        assert_eq!(end.unwrap_err().kind(), ErrorKind::Internal);
        assert!(here.try_recv().is_err(), "nothing was taken");
    }

    #[tokio::test]
    async fn a_side_that_goes_without_a_word_is_missed_and_one_that_said_all_is_not() {
        for (last, ends_well) in [(b"x".to_vec(), false), (Vec::new(), true)] {
            let (to_there, there) = mpsc::channel(SEND_QUEUE_DEPTH);
            let (to_here, _here) = mpsc::channel(SEND_QUEUE_DEPTH);
            let (_program, far) = duplex(16);
            to_there.send(tunnel_message(Part::Data(last))).await.unwrap();
            drop(to_there);
            assert_eq!(side(far, there, to_here, &Mutex::default()).await.is_ok(), ends_well);
        }
    }

    #[tokio::test]
    async fn a_program_that_reads_nothing_does_not_outlive_its_client() {
        let (to_there, there) = mpsc::channel(SEND_QUEUE_DEPTH);
        let (to_here, here) = mpsc::channel(SEND_QUEUE_DEPTH);
        let (mut program, far) = duplex(16);
        for data in [vec![0; 100], Vec::new()] {
            to_there.send(tunnel_message(Part::Data(data))).await.unwrap();
        }
        drop((to_there, here));
        assert_eq!(side(far, there, to_here, &Mutex::default()).await, Ok(()));
        let mut left = Vec::new();
        program.read_to_end(&mut left).await.unwrap();
        assert!(left.len() <= 16, "it was hung up on");
    }

    #[tokio::test]
    async fn what_nobody_reads_any_more_is_not_fetched() {
        let (sender, _sent) = mpsc::channel(SEND_QUEUE_DEPTH);
        let first = futures::stream::iter([Ok(tunnel_message(Part::Data(vec![0])))]);
        let parts = first.chain(futures::stream::pending()).boxed();
        let (client, near) = duplex(16);
        drop(client);
        let tunnel = Tunnel { opened: TunnelOpened::default(), parts, sender };
        assert_eq!(tunnel.forward(near).await, Ok(()));
    }
}
