//! A connection that becomes the two ways to and from a program: after the answer's head, no more HTTP.
//!
//! As with docker, it does so whether or not the client asks for an upgrade: who does is answered 101, others are answered
//! 200, and all type what they have to say behind their request. The latter is no HTTP, so the server that has the
//! connection is told to let go of it ([`Claim`]).

use std::io::{self, Cursor};
use std::os::fd::OwnedFd;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequest, Request};
use axum::http::header;
use axum::response::Response;
use bytes::Bytes;
use futures::{Stream, StreamExt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, Interest};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::failure::{Failure, Result};
use crate::frames::RAW_STREAM;

/// How often it is looked whether a client is there that is shown nothing.
pub(crate) const LOOK_AGAIN: Duration = Duration::from_secs(5);
/// How long it is waited for a client to read the answer's head: one may type first.
const HEAD_PATIENCE: Duration = Duration::from_secs(1);

/// What a client types, as it comes.
pub(crate) type Typed = Box<dyn AsyncRead + Send + Unpin>;
/// What it is shown.
type Shown = Box<dyn AsyncWrite + Send + Unpin>;

/// A request that becomes a connection to a program.
pub(crate) struct Hijack {
    asks_for_upgrade: bool,
}

/// In an answer: it is none, and the connection is wanted instead.
#[derive(Debug, Clone, thiserror::Error)]
#[error("the connection is a program's from here on")]
pub(crate) struct Claim(mpsc::Sender<(Typed, Shown, Option<OwnedFd>)>);

impl Claim {
    /// Gives the connection away, with what has been read of it too far, and another descriptor if it is a unix socket.
    pub(crate) fn settle(
        &self,
        ahead: Bytes,
        local: Option<OwnedFd>,
        connection: impl AsyncRead + AsyncWrite + Send + 'static,
    ) {
        let (typed, shown) = tokio::io::split(connection);
        // Where nobody takes it, it is closed.
        self.0.try_send((Box::new(Cursor::new(ahead).chain(typed)), Box::new(shown), local)).ok();
    }
}

impl Hijack {
    /// Reads what the request says first, to its end.
    ///
    /// # Errors
    /// That cannot be read.
    pub(crate) async fn after<T: FromRequest<(), Rejection = Failure>>(request: Request) -> Result<(Self, T)> {
        let asks_for_upgrade = request.headers().contains_key(header::UPGRADE);
        Ok((Self { asks_for_upgrade }, T::from_request(request, &()).await?))
    }

    /// Answers, and connects. `session` is given what the client types; the result is what the client gets, whose end is the
    /// end of the connection. Dropping it, because the client has hung up, ends the session.
    #[allow(clippy::disallowed_methods, reason = "it ends with its connection, for which the server waits")]
    pub(crate) fn connect<S>(
        self,
        content_type: &'static str,
        session: impl FnOnce(Typed) -> S + Send + 'static,
    ) -> Response
    where
        S: Stream<Item = io::Result<Bytes>> + Send + 'static,
    {
        let head = self.head(content_type);
        let (claim, mut settled) = mpsc::channel(1);
        tokio::spawn(async move {
            let Some((typed, mut shown, local)) = settled.recv().await else {
                return tracing::debug!("a client left before it was connected");
            };
            let pieces = Box::pin(session(typed));
            let connected = async {
                hand_over(&head, &mut shown, local).await?;
                show(pieces, shown, LOOK_AGAIN).await
            };
            if let Err(error) = connected.await {
                tracing::debug!(%error, "a client is connected no more");
            }
        });
        let mut answer = Response::new(Body::empty());
        answer.extensions_mut().insert(Claim(claim));
        answer
    }

    /// The answer's head in docker's words. Who does not ask for an upgrade is not told of newer types either.
    fn head(&self, content_type: &str) -> String {
        match self.asks_for_upgrade {
            true => format!(
                "HTTP/1.1 101 UPGRADED\r\nContent-Type: {content_type}\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n"
            ),
            false => format!("HTTP/1.1 200 OK\r\nContent-Type: {RAW_STREAM}\r\n\r\n"),
        }
    }
}

/// Sends the answer's head, and over a unix socket waits until the client has read it. docker-py loses what it finds behind the
/// head, and a program may have said everything by then.
async fn hand_over(head: &str, shown: &mut Shown, local: Option<OwnedFd>) -> io::Result<()> {
    // Such a socket is said to have room anew whenever the other end has read (`EPOLLET` in epoll(7)).
    let room = local.and_then(|socket| UnixStream::from_std(socket.into()).ok());
    let next_room = async || {
        if let Some(room) = &room
            && timeout(HEAD_PATIENCE, room.writable()).await.is_ok()
        {
            // So that tokio forgets it, and waits for the next.
            room.try_io(Interest::WRITABLE, || Err::<(), _>(io::ErrorKind::WouldBlock.into())).ok();
        }
    };
    next_room().await;
    shown.write_all(head.as_bytes()).await?;
    shown.flush().await?;
    next_room().await;
    Ok(())
}

/// Passes on what comes, until its end or the client's.
pub(crate) async fn show<S>(mut pieces: S, mut shown: impl AsyncWrite + Unpin, look_again: Duration) -> io::Result<()>
where
    S: Stream<Item = io::Result<Bytes>> + Unpin,
{
    loop {
        // Cancel safe: a piece is taken as a whole, or left.
        match timeout(look_again, pieces.next()).await {
            Ok(Some(piece)) => shown.write_all(&piece?).await?,
            Ok(None) => return shown.shutdown().await,
            // Even nothing cannot be sent to who has hung up, unlike to who only says no more. Through TLS it is a flush that
            // comes to the connection.
            Err(_) => {
                shown.write(b"").await.map(drop)?;
                shown.flush().await?;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures::stream;

    use super::*;

    #[tokio::test]
    async fn who_says_no_more_is_shown_the_rest_and_who_hangs_up_is_noticed_in_silence() {
        let moment = Duration::from_millis(1);
        let (near, mut far) = UnixStream::pair().unwrap();
        far.shutdown().await.unwrap();
        let (said, mut heard) = (stream::iter([Ok(Bytes::from("rest"))]), String::new());
        let (shown, read) = tokio::join!(show(said, near, moment), far.read_to_string(&mut heard));
        shown.unwrap();
        read.unwrap();
        assert_eq!(heard, "rest");
        let (near, far) = UnixStream::pair().unwrap();
        drop(far);
        assert_eq!(show(stream::pending(), near, moment).await.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
