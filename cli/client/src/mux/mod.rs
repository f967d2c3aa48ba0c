//! Multiplexes many streams over one connection, with flow control and heartbeats.
//!
//! A frame has a kind (one byte), a stream ID and a number (four bytes each). A sender may have at most [`WINDOW`] unread bytes
//! in a stream, so the thread that reads the connection never waits for a consumer. Only the manager opens streams.

mod stream;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Read, Write};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

pub use stream::{Stream, copy, relay};

const WINDOW: usize = 1 << 20;
const FRAME_BYTES_MAX: usize = 32 << 10;
const STREAMS_MAX: usize = 1024;
const HEARTBEAT: Duration = Duration::from_secs(2);
/// The limit on missed heartbeats. They are counted instead of measuring elapsed time, so that a process that was suspended does not
/// consider its peer dead.
const MISSED_HEARTBEATS_MAX: u32 = 15;

const PING: u8 = 0;
const OPEN: u8 = 1;
/// A data frame. The header's number is the length of the payload that follows.
const DATA: u8 = 2;
/// A flow control frame. The header's number is how many more bytes the peer may send.
const CREDIT: u8 = 3;
/// The frame kind that says that its sender will write no more to the stream.
const FINISH: u8 = 4;
/// The frame kind that says that its sender will neither write to nor read from the stream any more.
const CLOSE: u8 = 5;

/// One end of a connection.
#[derive(Clone)]
pub struct Connection(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// The queue of the writing thread, until the connection ends.
    outgoing: Option<Sender<Vec<u8>>>,
    streams: BTreeMap<u32, StreamState>,
    unaccepted: VecDeque<u32>,
    last_id: u32,
    missed_heartbeats: u32,
    /// Why the connection has ended.
    failure: Option<String>,
}

#[derive(Default)]
struct StreamState {
    received: VecDeque<u8>,
    /// Bytes that were read, and not yet returned to the peer as flow control credit.
    consumed: usize,
    /// Bytes that were sent, and for which the peer has not yet returned flow control credit.
    in_flight: usize,
    peer_finished: bool,
    peer_closed: bool,
    changed: Arc<Condvar>,
}

impl State {
    fn send(&self, frame_type: u8, stream_id: u32, number: usize, data: &[u8]) {
        if let Some(frame_sender) = &self.outgoing {
            // Ignore the error: if the writer thread has exited, it has also closed the connection.
            frame_sender.send(encode_frame(frame_type, stream_id, number, data)).ok();
        }
    }

    fn check_open(&self) -> io::Result<()> {
        self.failure.clone().map_or(Ok(()), |cause| Err(io::Error::new(io::ErrorKind::ConnectionAborted, cause)))
    }

    fn add_stream(&mut self) -> io::Result<u32> {
        let id = self.last_id.checked_add(1).filter(|_| self.streams.len() < STREAMS_MAX);
        self.last_id =
            id.ok_or_else(|| io::Error::other("too many streams are open: close some connections or forwarded ports"))?;
        self.streams.insert(self.last_id, StreamState::default());
        Ok(self.last_id)
    }
}

fn encode_frame(frame_type: u8, stream_id: u32, length_or_credit: usize, data: &[u8]) -> Vec<u8> {
    [&[frame_type][..], &stream_id.to_be_bytes(), &(length_or_credit as u32).to_be_bytes(), data].concat()
}

impl Connection {
    /// Starts the threads that serve a connection.
    pub fn new(input: impl Read + Send + 'static, output: impl Write + Send + 'static) -> Self {
        Self::with_heartbeat(input, output, HEARTBEAT)
    }

    fn with_heartbeat(
        input: impl Read + Send + 'static,
        output: impl Write + Send + 'static,
        heartbeat_interval: Duration,
    ) -> Self {
        let (frame_sender, frame_receiver) = mpsc::channel();
        let state = Mutex::new(State { outgoing: Some(frame_sender), ..State::default() });
        let connection = Self(Arc::new(Shared { state, changed: Condvar::new() }));
        connection.spawn(move |connection| connection.read_frames(input));
        connection.spawn(move |_| write_frames(&frame_receiver, output, heartbeat_interval));
        connection.spawn(move |connection| connection.watch_heartbeats(heartbeat_interval));
        connection
    }

    fn spawn(&self, work: impl FnOnce(&Self) -> io::Result<()> + Send + 'static) {
        let connection = self.clone();
        thread::spawn(move || match work(&connection) {
            Err(error) if !matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::BrokenPipe) => {
                connection.close(&error.to_string());
            }
            _ => connection.close("the other end closed the connection"),
        });
    }

    /// Opens a stream.
    ///
    /// # Errors
    /// The connection has ended, or has too many streams.
    pub fn open(&self) -> io::Result<Stream> {
        let mut connection_state = self.lock();
        connection_state.check_open()?;
        let id = connection_state.add_stream()?;
        connection_state.send(OPEN, id, 0, &[]);
        Ok(Stream::new(self.clone(), id))
    }

    /// Waits for the next stream that the peer opens.
    ///
    /// # Errors
    /// The connection has ended.
    pub fn accept(&self) -> io::Result<Stream> {
        let mut connection_state = self.lock();
        loop {
            connection_state.check_open()?;
            if let Some(stream_id) = connection_state.unaccepted.pop_front() {
                return Ok(Stream::new(self.clone(), stream_id));
            }
            connection_state = self.0.changed.wait(connection_state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Closes the connection. On both ends, unfinished streams return an error instead of EOF.
    pub(crate) fn close(&self, cause: &str) {
        let mut connection_state = self.lock();
        connection_state.failure.get_or_insert_with(|| cause.to_owned());
        connection_state.outgoing = None;
        connection_state.streams.values().for_each(|stream| stream.changed.notify_all());
        self.0.changed.notify_all();
    }

    /// Whether the peer's heartbeat is overdue.
    pub(crate) fn is_stalled(&self) -> bool {
        self.lock().missed_heartbeats > 2
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn watch_heartbeats(&self, heartbeat_interval: Duration) -> io::Result<()> {
        loop {
            thread::sleep(heartbeat_interval);
            let mut connection_state = self.lock();
            connection_state.check_open()?;
            connection_state.missed_heartbeats += 1;
            if connection_state.missed_heartbeats > MISSED_HEARTBEATS_MAX {
                return Err(io::Error::other(format!(
                    "no answer for {:?}",
                    heartbeat_interval * MISSED_HEARTBEATS_MAX
                )));
            }
        }
    }

    fn read_frames(&self, mut input: impl Read) -> io::Result<()> {
        let mut buffer = vec![0; FRAME_BYTES_MAX];
        loop {
            let mut header = [0; 9];
            input.read_exact(&mut header)?;
            let read_u32 = |offset: usize| u32::from_be_bytes(std::array::from_fn(|index| header[offset + index]));
            let (frame_type, stream_id, length_or_credit) = (header[0], read_u32(1), read_u32(5) as usize);
            let data =
                buffer.get_mut(..if frame_type == DATA { length_or_credit } else { 0 }).ok_or_else(invalid_frame)?;
            input.read_exact(data)?;
            self.apply_frame(frame_type, stream_id, length_or_credit, data)?;
        }
    }

    fn apply_frame(&self, frame_type: u8, stream_id: u32, length_or_credit: usize, data: &[u8]) -> io::Result<()> {
        let mut connection_state = self.lock();
        connection_state.missed_heartbeats = 0;
        if frame_type > CLOSE || frame_type == OPEN && connection_state.add_stream()? != stream_id {
            return Err(invalid_frame());
        }
        if frame_type == OPEN {
            connection_state.unaccepted.push_back(stream_id);
            self.0.changed.notify_all();
        }
        // Frames may still arrive for a stream that this end has closed.
        let Some(stream) = connection_state.streams.get_mut(&stream_id) else { return Ok(()) };
        match frame_type {
            DATA if stream.received.len() + data.len() > WINDOW => return Err(invalid_frame()),
            DATA => stream.received.extend(data),
            CREDIT => stream.in_flight = stream.in_flight.checked_sub(length_or_credit).ok_or_else(invalid_frame)?,
            FINISH => stream.peer_finished = true,
            CLOSE => (stream.peer_finished, stream.peer_closed) = (true, true),
            _ => {}
        }
        stream.changed.notify_all();
        Ok(())
    }
}

fn write_frames(frames: &Receiver<Vec<u8>>, mut output: impl Write, heartbeat_interval: Duration) -> io::Result<()> {
    loop {
        match frames.recv_timeout(heartbeat_interval) {
            Ok(frame) => output.write_all(&frame)?,
            Err(RecvTimeoutError::Timeout) => output.write_all(&encode_frame(PING, 0, 0, &[]))?,
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
    }
}

fn invalid_frame() -> io::Error {
    io::Error::other(
        "the other end sent an invalid frame: check that the login shell prints nothing, and that both ends run skep",
    )
}
