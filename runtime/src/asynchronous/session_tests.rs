//! Tests sessions against a fake shim that speaks the shim's wire protocol.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::*;
use crate::asynchronous::fixture::Container;
use crate::{Attach, FarEnd};

/// Long enough for any possible progress; a future that is still pending after this is blocked.
const A_WHILE: Duration = Duration::from_millis(50);

fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&[kind][..], &length, payload].concat()
}

async fn read_frame(shim: &mut UnixStream) -> (u8, Vec<u8>) {
    let kind = shim.read_u8().await.unwrap();
    let mut payload = vec![0; shim.read_u32().await.unwrap() as usize];
    shim.read_exact(&mut payload).await.unwrap();
    (kind, payload)
}

/// An attached client, and the shim's end of its connection.
async fn attached(container: &Container) -> (AsyncSession, UnixStream) {
    let listener = container.listen();
    let attach = Attach { stdin: true, stdout: true, stderr: true };
    let session = AsyncSession::new(container.runtime.attach(&container.id, attach).unwrap()).unwrap();
    let (mut shim, _) = listener.accept().await.unwrap();
    let (kind, request) = read_frame(&mut shim).await;
    assert_eq!((kind, request), (b'R', br#"{"attach":{"stdin":true,"stdout":true,"stderr":true}}"#.to_vec()));
    (session, shim)
}

#[tokio::test]
async fn session_reassembles_fragmented_shim_frames() {
    let container = Container::running();
    let (session, mut shim) = attached(&container).await;
    let frames = [
        frame(b'1', b"out"),
        frame(b'?', b"what a newer shim may say"),
        frame(b'2', b"error"),
        frame(b'1', &[7; 64 << 10]),
        frame(b'x', br#"{"exit_code":7}"#),
    ];
    let (small, large) = (frames[..3].concat(), frames[3..].concat());
    let speaker = tokio::spawn(async move {
        for byte in small {
            shim.write_all(&[byte]).await.unwrap();
            tokio::task::yield_now().await;
        }
        for part in large.chunks(1000) {
            shim.write_all(part).await.unwrap();
        }
        shim
    });
    let outputs: Vec<Output> = session.outputs().try_collect().await.unwrap();
    let expected = [
        Output::Stdout(b"out".to_vec()),
        Output::Stderr(b"error".to_vec()),
        Output::Stdout(vec![7; 64 << 10]),
        Output::Ended(7),
    ];
    assert!(outputs == expected, "{} messages", outputs.len());
    speaker.await.unwrap();
}

#[tokio::test]
async fn attach_session_read_future_does_not_contain_the_read_buffer() {
    let container = Container::running();
    let (mut session, _shim) = attached(&container).await;
    assert!(size_of_val(&session.next()) < READ_SIZE / 8);
}

/// A remote host that reports the process's exit only after the client has also closed the connection.
#[derive(Debug)]
struct Far(std::os::unix::net::UnixStream);

impl FarEnd for Far {
    fn signal(&self, _: i32) -> crate::Result<()> {
        Ok(())
    }

    fn after_hang_up(&self) -> crate::Result<i32> {
        let rest = std::io::copy(&mut &self.0, &mut std::io::sink());
        rest.map(|_| 9).map_err(|source| crate::Error::System { call: "read", source })
    }
}

#[tokio::test]
async fn remote_session_shuts_down_socket_on_eof_without_exit_frame() {
    let (local, remote) = std::os::unix::net::UnixStream::pair().unwrap();
    remote.shutdown(std::net::Shutdown::Write).unwrap();
    remote.set_read_timeout(Some(skep_test_support::slow(Duration::from_secs(10)))).unwrap();
    let session = Session::remote(local, Arc::new(Far(remote)), false, false).unwrap();
    assert_eq!(AsyncSession::new(session).unwrap().next().await.unwrap(), Some(Output::Ended(9)));
}

#[tokio::test]
async fn attach_session_loses_no_output_when_a_read_is_cancelled() {
    let container = Container::running();
    let (mut session, mut shim) = attached(&container).await;
    let message = frame(b'1', b"hello");
    let (first, rest) = message.split_at(7);
    shim.write_all(first).await.unwrap();
    assert!(timeout(A_WHILE, session.next()).await.is_err(), "half a message is none");
    shim.write_all(rest).await.unwrap();
    assert_eq!(session.next().await.unwrap(), Some(Output::Stdout(b"hello".to_vec())));
}

#[tokio::test]
async fn session_sends_stdin_resize_and_detach_frames_in_order() {
    let container = Container::running();
    let (session, mut shim) = attached(&container).await;
    let input = session.input();
    for message in [
        Input::Window { rows: 24, columns: 300 },
        Input::Stdin(b"ls\n"),
        // Empty input is not EOF.
        Input::Stdin(b""),
        Input::Window { rows: 50, columns: 80 },
        Input::EndOfOutput,
        Input::Leave,
        Input::EndOfStdin,
    ] {
        input.send(message).await.unwrap();
    }
    for expected in [
        (b'w', vec![0, 24, 1, 44]),
        (b'0', b"ls\n".to_vec()),
        (b'w', vec![0, 50, 0, 80]),
        (b'o', Vec::new()),
        (b'l', Vec::new()),
        (b'0', Vec::new()),
    ] {
        assert_eq!(read_frame(&mut shim).await, expected);
    }
}

#[tokio::test]
async fn cancelled_session_send_never_writes_partial_frame() {
    let container = Container::running();
    let (session, mut shim) = attached(&container).await;
    let input = session.input();
    let message = |number: usize| vec![u8::try_from(number % 251).unwrap(); 8192];
    let mut sent = 0;
    while timeout(A_WHILE, input.send(Input::Stdin(&message(sent)))).await.is_ok() {
        sent += 1;
    }
    // The last send was cancelled, but its frame may still arrive.
    let reader = tokio::spawn(async move {
        let mut got = Vec::new();
        loop {
            match read_frame(&mut shim).await {
                (b'0', payload) => got.push(payload),
                other => return (got, other),
            }
        }
    });
    input.send(Input::Leave).await.unwrap();
    let (got, last) = reader.await.unwrap();
    assert_eq!(last, (b'l', Vec::new()));
    assert!(got.len() == sent || got.len() == sent + 1, "{} of {sent}", got.len());
    assert!(got.iter().enumerate().all(|(number, payload)| *payload == message(number)));
}

#[tokio::test]
async fn attach_session_socket_stays_open_until_the_last_input_handle_is_dropped() {
    let container = Container::running();
    let (session, mut shim) = attached(&container).await;
    let (input, another) = (session.input(), session.input());
    drop(session.outputs());
    drop(another);
    input.send(Input::Stdin(b"x")).await.unwrap();
    assert_eq!(read_frame(&mut shim).await, (b'0', b"x".to_vec()));
    drop(input);
    let mut rest = Vec::new();
    assert_eq!(shim.read_to_end(&mut rest).await.unwrap(), 0);
}

#[tokio::test]
async fn attach_reports_stored_container_exit_code_when_shim_connection_closes() {
    let container = Container::running();
    let (session, mut shim) = attached(&container).await;
    shim.write_all(&frame(b'1', b"last words")).await.unwrap();
    // A truncated frame.
    shim.write_all(&frame(b'2', b"lost")[..6]).await.unwrap();
    container.end(3);
    drop(shim);
    let outputs: Vec<Output> = session.outputs().try_collect().await.unwrap();
    assert_eq!(outputs, [Output::Stdout(b"last words".to_vec()), Output::Ended(3)]);
}

#[tokio::test]
async fn shim_error_frame_ends_session_with_error() {
    let container = Container::running();
    let (session, mut shim) = attached(&container).await;
    shim.write_all(&frame(b'e', b"two clients have the input already")).await.unwrap();
    let mut outputs = std::pin::pin!(session.outputs());
    let refusal = outputs.next().await.unwrap().unwrap_err();
    assert!(refusal.to_string().contains("two clients have the input already"), "{refusal}");
    assert!(outputs.next().await.is_none());
}
