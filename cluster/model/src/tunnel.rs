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
use skep_cluster_api::tunnel_part::Part;
use skep_cluster_api::{TunnelFailed, TunnelOpened, TunnelPart};
use skep_common::ErrorKind;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Notify, Semaphore, mpsc};
use tonic::Status;

use crate::error::Error;

/// The flow control window: maximum unacknowledged bytes per direction. Part of the protocol.
const WINDOW: usize = 1 << 20;
/// The maximum size of one read, in bytes.
const READ_SIZE: usize = 32 << 10;
/// Capacity of the outgoing message queue.
pub const SEND_QUEUE_DEPTH: usize = 8;

/// Why a tunnel could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The task's node or container could not fulfil the request.
    #[error("{message}")]
    Refused {
        /// The error message, worded as in Docker.
        message: String,
        /// Docker's exit code: 126 or 127 for a command that cannot be run or is not found.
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
    pub parts: BoxStream<'static, Result<TunnelPart, Status>>,
    pub sender: mpsc::Sender<TunnelPart>,
}

impl std::fmt::Debug for Tunnel {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Tunnel").field("opened", &self.opened).finish_non_exhaustive()
    }
}

/// Sends signals to the process at the other end of a tunnel.
#[derive(Debug, Clone)]
pub struct Signals(mpsc::WeakSender<TunnelPart>);

impl Signals {
    /// Sends a signal by number, ahead of all data. Has no effect if the process has exited.
    ///
    /// # Panics
    /// If called within an async runtime, because it blocks until the signal is queued.
    pub fn send(&self, number: i32) {
        if let Some(sender) = self.0.upgrade() {
            // The send fails only if the tunnel has ended.
            let _ = sender.blocking_send(tunnel_message(Part::Signal(number)));
        }
    }
}

impl Tunnel {
    /// A handle for sending signals while the tunnel is relaying.
    pub fn signals(&self) -> Signals {
        Signals(self.sender.downgrade())
    }

    /// Completes when the node has passed on the first bytes that are relayed to it, or when the tunnel has ended.
    pub fn first_delivery(&mut self) -> impl Future<Output = ()> + Send + use<> {
        let (sender, receiver) = tokio::sync::oneshot::channel::<()>();
        let mut sender = Some(sender);
        let parts = std::mem::replace(&mut self.parts, futures::stream::empty().boxed());
        self.parts = Box::pin(parts.inspect(move |message| {
            sender.take_if(|_| matches!(message, Ok(TunnelPart { part: Some(Part::Taken(_)) })));
        }));
        async { _ = receiver.await }
    }

    /// Carries bytes between the tunnel and `io`, until both directions have ended.
    ///
    /// # Errors
    /// The tunnel broke: the node or the leader is gone.
    pub async fn relay_bytes(self, io: impl AsyncRead + AsyncWrite + Send) -> Result<(), Error> {
        relay_bytes(io, self.parts, self.sender, |_| ready(()), &Notify::new(), pending()).await
    }

    /// Like [`Tunnel::relay_bytes`], but for an accepted connection. Once that connection's peer stops reading, the tunnel is closed and
    /// the remaining data is not fetched.
    ///
    /// # Errors
    /// Same errors as [`Tunnel::relay_bytes`].
    pub async fn forward(self, io: impl AsyncRead + AsyncWrite + Send) -> Result<(), Error> {
        let reader_closed = Notify::new();
        // Cancel safe: cancelling the relay drops the whole tunnel.
        tokio::select! {
            carried = relay_bytes(io, self.parts, self.sender, |_| ready(()), &reader_closed, pending()) => carried,
            () = reader_closed.notified() => Ok(()),
        }
    }
}

/// Wraps a payload in a tunnel message.
pub fn tunnel_message(part: Part) -> TunnelPart {
    TunnelPart { part: Some(part) }
}

/// Relays bytes until both directions have ended. Outgoing messages go to `sender`, `on_signal` receives signals, and `reader_closed` is
/// notified when `io` accepts no more. After the other side is gone, its buffered data is written until `drain_timeout` completes.
///
/// # Errors
/// The other side disconnected before both directions had ended.
pub async fn relay_bytes<F: Future<Output = ()> + Send>(
    io: impl AsyncRead + AsyncWrite + Send,
    mut parts: impl Stream<Item = Result<TunnelPart, Status>> + Unpin + Send,
    sender: mpsc::Sender<TunnelPart>,
    on_signal: impl Fn(i32) -> F + Send + Sync,
    reader_closed: &Notify,
    drain_timeout: impl Future<Output = ()> + Send,
) -> Result<(), Error> {
    relay_both_ways(io, &mut parts, &sender, on_signal, reader_closed, drain_timeout).await?;
    drop(sender);
    // Wait for the remote end to close its stream. Closing this end first could cut off the last data sent.
    while parts.next().await.is_some_and(|part| part.is_ok()) {}
    Ok(())
}

async fn relay_both_ways<F: Future<Output = ()> + Send>(
    io: impl AsyncRead + AsyncWrite + Send,
    parts: &mut (impl Stream<Item = Result<TunnelPart, Status>> + Unpin + Send),
    sender: &mpsc::Sender<TunnelPart>,
    on_signal: impl Fn(i32) -> F + Send + Sync,
    reader_closed: &Notify,
    drain_timeout: impl Future<Output = ()> + Send,
) -> Result<(), Error> {
    let (reader, writer) = tokio::io::split(io);
    let flow_window = Window::new();
    // The flow control window bounds this channel.
    let (data_sender, data_receiver) = mpsc::unbounded_channel();
    let mut send_future = pin!(maybe_done(send(reader, sender, &flow_window)));
    let mut write_future =
        pin!(maybe_done(write_remote_data(writer, data_receiver, sender, &flow_window, reader_closed)));
    // Cancel safe: only finished work is dropped.
    let receive_result = tokio::select! {
        _ = join(&mut send_future, &mut write_future) => return Ok(()),
        receive_result = receive_messages(parts, data_sender, &flow_window, on_signal) => receive_result,
    };
    receive_result?;
    // The other side has sent all its data, which still has to be written.
    let drain_expired = async {
        sender.closed().await;
        drain_timeout.await;
    };
    // Cancelling `write_future` on timeout discards the unwritten data. This is safe because the receiving process is not reading that
    // data, and the client has disconnected.
    tokio::select! {
        () = write_future => {}
        () = drain_expired => {}
    }
    Ok(())
}

/// Flow control state for both directions, in bytes.
struct Window {
    /// Bytes that the other side can still accept.
    credit: Semaphore,
    /// Bytes sent but not yet acknowledged.
    in_flight: AtomicUsize,
    /// Bytes received but not yet consumed.
    waiting: AtomicUsize,
}

impl Window {
    fn new() -> Self {
        Self { credit: Semaphore::new(WINDOW), in_flight: AtomicUsize::new(0), waiting: AtomicUsize::new(0) }
    }

    /// Handles an acknowledgement of this many bytes, capped at the amount sent.
    fn acknowledge_bytes(&self, count: u64) {
        let count = usize::try_from(count).unwrap_or(usize::MAX).min(self.in_flight.load(Ordering::Relaxed));
        self.in_flight.fetch_sub(count, Ordering::Relaxed);
        self.credit.add_permits(count);
    }
}

/// Sends local input as the flow control window allows. An empty chunk marks EOF.
async fn send(mut reader: impl AsyncRead + Unpin, sender: &mpsc::Sender<TunnelPart>, window: &Window) {
    let mut buffer = vec![0; READ_SIZE];
    while let Ok(permits) = window.credit.acquire_many(READ_SIZE as u32).await {
        let bytes_read = match reader.read(&mut buffer).await {
            Ok(bytes_read) => bytes_read,
            // A failed operation is reported, unlike a broken stream, which simply ends.
            Err(error) if error.kind() == io::ErrorKind::Other => {
                let failure = TunnelFailed { message: error.to_string(), exit_code: 1 };
                // If the other side is gone, there is no one to report to.
                let _ = sender.send(tunnel_message(Part::Failed(failure))).await;
                return;
            }
            Err(_) => 0,
        };
        permits.forget();
        window.credit.add_permits(READ_SIZE - bytes_read);
        window.in_flight.fetch_add(bytes_read, Ordering::Relaxed);
        let data = buffer.get(..bytes_read).unwrap_or_default().to_vec();
        if sender.send(tunnel_message(Part::Data(data))).await.is_err() || bytes_read == 0 {
            return;
        }
    }
}

/// Writes received data locally, and acknowledges it to the other side.
async fn write_remote_data(
    mut writer: impl AsyncWrite + Unpin,
    mut data_receiver: mpsc::UnboundedReceiver<Vec<u8>>,
    sender: &mpsc::Sender<TunnelPart>,
    flow_control_window: &Window,
    reader_closed: &Notify,
) {
    let mut is_writable = true;
    while let Some(data) = data_receiver.recv().await.filter(|data| !data.is_empty()) {
        // Once the local side stops reading, the rest is discarded.
        if is_writable && writer.write_all(&data).await.is_err() {
            is_writable = false;
            reader_closed.notify_one();
        }
        flow_control_window.waiting.fetch_sub(data.len(), Ordering::Relaxed);
        // Acknowledge the data, so that the remote end of the tunnel may send more. Ignore a send error, which means that the remote end
        // has disconnected.
        let _ = sender.send(tunnel_message(Part::Taken(data.len() as u64))).await;
    }
    // The writer may already be closed.
    let _ = writer.shutdown().await;
}

/// Receives the other side's messages until its stream ends.
async fn receive_messages<F: Future<Output = ()> + Send>(
    parts: &mut (impl Stream<Item = Result<TunnelPart, Status>> + Unpin + Send),
    data_sender: mpsc::UnboundedSender<Vec<u8>>,
    flow_control_window: &Window,
    on_signal: impl Fn(i32) -> F + Send + Sync,
) -> Result<(), Error> {
    let mut remote_has_ended = false;
    loop {
        let next_message = match parts.next().await {
            Some(Ok(next_message)) => next_message.part,
            _ if remote_has_ended => return Ok(()),
            // A local transport error, not a status from the peer.
            Some(Err(status)) if std::error::Error::source(&status).is_some() => {
                let reason = "the connection through a manager was lost: run the command again";
                return Err(Error::new(ErrorKind::Unavailable, reason));
            }
            Some(Err(status)) => return Err(Error::from(status)),
            None => return Err(Error::new(ErrorKind::Unavailable, "the other end of the connection is gone")),
        };
        match next_message {
            Some(Part::Data(data)) if !remote_has_ended => {
                remote_has_ended = data.is_empty();
                if flow_control_window.waiting.fetch_add(data.len(), Ordering::Relaxed) + data.len() > WINDOW {
                    return Err(Error::new(
                        ErrorKind::Internal,
                        "the other end exceeded the tunnel's flow control window",
                    ));
                }
                // The writer reads the queue until it gets an empty chunk.
                let _ = data_sender.send(data);
            }
            Some(Part::Taken(count)) => flow_control_window.acknowledge_bytes(count),
            Some(Part::Signal(number)) => on_signal(number).await,
            Some(Part::Failed(failure)) => return Err(Error::conflict(failure.message)),
            // A message type from a newer release.
            _ => {}
        }
    }
}

impl From<OpenError> for skep_common::error::Error {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::Refused { exit_code, .. } => Self::wrap(ErrorKind::Conflict, error).with_exit_code(exit_code),
            OpenError::Swarm(error) => error.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use tokio::io::{DuplexStream, duplex};
    use tokio_stream::wrappers::ReceiverStream;

    use super::*;

    #[tokio::test]
    async fn first_delivery_waits_for_an_acknowledgement_and_not_for_output() {
        let parts = [Part::Data(b"ready".into()), Part::Taken(5)].map(tunnel_message).map(Ok);
        let (parts, sender) = (futures::stream::iter(parts).boxed(), mpsc::channel(1).0);
        let mut tunnel = Tunnel { opened: Default::default(), parts, sender };
        let mut delivery = pin!(tunnel.first_delivery());
        for is_delivered in [false, true] {
            tunnel.parts.next().await.unwrap().unwrap();
            assert_eq!(futures::poll!(&mut delivery).is_ready(), is_delivered);
        }
    }

    /// Runs one end of a tunnel over a pair of channels, which stand in for the gRPC call.
    async fn side(
        io: DuplexStream,
        parts: mpsc::Receiver<TunnelPart>,
        sender: mpsc::Sender<TunnelPart>,
        signals: &Mutex<Vec<i32>>,
    ) -> Result<(), Error> {
        let record_signal = |number| {
            signals.lock().unwrap().push(number);
            ready(())
        };
        relay_bytes(io, ReceiverStream::new(parts).map(Ok), sender, record_signal, &Notify::new(), ready(())).await
    }

    #[tokio::test]
    async fn tunnel_relays_all_bytes_in_both_directions_with_half_close() {
        let (remote_tx, remote_rx) = mpsc::channel(SEND_QUEUE_DEPTH);
        let (local_tx, local_rx) = mpsc::channel(SEND_QUEUE_DEPTH);
        let ((mut client, local_io), (mut process, remote_io)) = (duplex(1 << 12), duplex(1 << 12));
        let signals = Mutex::default();
        let sent: Vec<u8> = (0..3_u32 << 20).map(|number| (number % 251) as u8).collect();
        let client_task = async {
            client.write_all(&sent).await.unwrap();
            client.shutdown().await.unwrap();
            let mut echoed = Vec::new();
            client.read_to_end(&mut echoed).await.unwrap();
            assert!(echoed == sent);
        };
        let echo_task = async {
            let mut received = Vec::new();
            process.read_to_end(&mut received).await.unwrap();
            process.write_all(&received).await.unwrap();
            process.shutdown().await.unwrap();
        };
        let relays =
            join(side(local_io, local_rx, remote_tx, &signals), side(remote_io, remote_rx, local_tx, &signals));
        let ((), (), (one, other)) = tokio::join!(client_task, echo_task, relays);
        assert_eq!((one, other), (Ok(()), Ok(())));
    }

    #[tokio::test]
    async fn tunnel_delivers_signal_while_process_is_not_reading_its_input() {
        let (remote_tx, remote_rx) = mpsc::channel(SEND_QUEUE_DEPTH);
        let (local_tx, mut local_rx) = mpsc::channel(1 << 10);
        let (_process, remote_io) = duplex(16);
        let signals = Mutex::default();
        let sending = async {
            for _ in 0..WINDOW / READ_SIZE {
                remote_tx.send(tunnel_message(Part::Data(vec![0; READ_SIZE]))).await.unwrap();
            }
            remote_tx.send(tunnel_message(Part::Signal(2))).await.unwrap();
            remote_tx.send(tunnel_message(Part::Data(vec![0]))).await.unwrap();
        };
        let ((), end) = tokio::join!(sending, side(remote_io, remote_rx, local_tx, &signals));
        assert_eq!(*signals.lock().unwrap(), [2]);
        // The sender exceeded the window by one byte, since the process read nothing.
        assert_eq!(end.unwrap_err().kind(), ErrorKind::Internal);
        assert!(local_rx.try_recv().is_err(), "nothing was taken");
    }

    #[tokio::test]
    async fn tunnel_disconnect_is_error_unless_eof_was_sent() {
        for (last, ends_well) in [(b"x".to_vec(), false), (Vec::new(), true)] {
            let (remote_tx, remote_rx) = mpsc::channel(SEND_QUEUE_DEPTH);
            let (local_tx, _local_rx) = mpsc::channel(SEND_QUEUE_DEPTH);
            let (_process, remote_io) = duplex(16);
            remote_tx.send(tunnel_message(Part::Data(last))).await.unwrap();
            drop(remote_tx);
            assert_eq!(side(remote_io, remote_rx, local_tx, &Mutex::default()).await.is_ok(), ends_well);
        }
    }

    #[tokio::test]
    async fn tunnel_to_non_reading_process_closes_when_client_disconnects() {
        let (remote_tx, remote_rx) = mpsc::channel(SEND_QUEUE_DEPTH);
        let (local_tx, local_rx) = mpsc::channel(SEND_QUEUE_DEPTH);
        let (mut process, remote_io) = duplex(16);
        for data in [vec![0; 100], Vec::new()] {
            remote_tx.send(tunnel_message(Part::Data(data))).await.unwrap();
        }
        drop((remote_tx, local_rx));
        assert_eq!(side(remote_io, remote_rx, local_tx, &Mutex::default()).await, Ok(()));
        let mut remaining = Vec::new();
        process.read_to_end(&mut remaining).await.unwrap();
        assert!(remaining.len() <= 16, "it was hung up on");
    }

    #[tokio::test]
    async fn tunnel_forward_ends_when_local_reader_closes() {
        let (sender, _sent) = mpsc::channel(SEND_QUEUE_DEPTH);
        let first = futures::stream::iter([Ok(tunnel_message(Part::Data(vec![0])))]);
        let parts = first.chain(futures::stream::pending()).boxed();
        let (client, local_io) = duplex(16);
        drop(client);
        let tunnel = Tunnel { opened: TunnelOpened::default(), parts, sender };
        assert_eq!(tunnel.forward(local_io).await, Ok(()));
    }
}
