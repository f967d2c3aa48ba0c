//! One stream of a connection, and copying to and from it.

use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::sync::{Arc, PoisonError};

use super::{CLOSE, CREDIT, Connection, DATA, FINISH, FRAME_BYTES_MAX, WINDOW};

/// A blocking stream in both directions. It closes when its last clone is dropped.
#[derive(Clone)]
pub struct Stream(Arc<Handle>);

struct Handle {
    connection: Connection,
    id: u32,
}

impl Stream {
    pub(super) fn new(connection: Connection, stream_id: u32) -> Self {
        Self(Arc::new(Handle { connection, id: stream_id }))
    }

    /// Shuts down the write half of the stream. The peer then reads EOF.
    pub fn finish(&self) {
        self.0.connection.lock().send(FINISH, self.0.id, 0, &[]);
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        let mut state = self.connection.lock();
        state.streams.remove(&self.id);
        state.send(CLOSE, self.id, 0, &[]);
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut state = self.0.connection.lock();
        loop {
            let stream = state.streams.get_mut(&self.0.id).ok_or(ErrorKind::NotConnected)?;
            if !stream.received.is_empty() || stream.peer_finished || buffer.is_empty() {
                let count = stream.received.read(buffer)?;
                stream.consumed += count;
                if stream.consumed >= WINDOW / 4 {
                    let credit_bytes = std::mem::take(&mut stream.consumed);
                    state.send(CREDIT, self.0.id, credit_bytes, &[]);
                }
                return Ok(count);
            }
            let condvar = Arc::clone(&stream.changed);
            state.check_open()?;
            state = condvar.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

impl Write for Stream {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let mut state = self.0.connection.lock();
        loop {
            state.check_open()?;
            let stream = state.streams.get_mut(&self.0.id).filter(|stream| !stream.peer_closed);
            let stream = stream.ok_or(ErrorKind::BrokenPipe)?;
            if stream.in_flight < WINDOW {
                let count = data.len().min(FRAME_BYTES_MAX).min(WINDOW - stream.in_flight);
                stream.in_flight += count;
                state.send(DATA, self.0.id, count, &data[..count]);
                return Ok(count);
            }
            let condvar = Arc::clone(&stream.changed);
            state = condvar.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Like [`io::copy`], in pieces of a frame's size.
///
/// # Errors
/// Reading from `reader` or writing to `writer` fails.
pub fn copy(reader: impl Read, mut writer: impl Write) -> io::Result<()> {
    io::copy(&mut io::BufReader::with_capacity(FRAME_BYTES_MAX, reader), &mut writer).map(drop)
}

/// Copies between a stream and a socket, until both directions have ended.
pub fn relay<S: Sync>(stream: &Stream, socket: &S, shutdown: fn(&S, Shutdown) -> io::Result<()>)
where
    for<'a> &'a S: Read + Write,
{
    // Errors are not reported, because each peer notices a failure when its connection closes.
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let copy_result = copy(stream.clone(), socket);
            shutdown(socket, if copy_result.is_ok() { Shutdown::Write } else { Shutdown::Both }).ok();
        });
        if copy(socket, stream.clone()).is_err() {
            shutdown(socket, Shutdown::Read).ok();
        }
        stream.finish();
    });
}
