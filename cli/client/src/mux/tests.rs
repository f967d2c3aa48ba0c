//! Tests of flow control, cuts, heartbeats and invalid frames.
#![allow(clippy::unwrap_used)]

use super::*;

fn pair() -> (Connection, Connection) {
    let (up, down) = (io::pipe().unwrap(), io::pipe().unwrap());
    (Connection::new(up.0, down.1), Connection::new(down.0, up.1))
}

#[test]
fn mux_unread_stream_is_bounded_and_does_not_block_other_streams() {
    let (manager, client) = pair();
    let (mut large, mut small) = (manager.open().unwrap(), manager.open().unwrap());
    let text = "0123456".repeat(WINDOW / 2);
    large.write_all(&text.as_bytes()[..WINDOW]).unwrap();
    let rest = text.as_bytes()[WINDOW..].to_vec();
    thread::spawn(move || large.write_all(&rest).unwrap());
    small.write_all(b"small").unwrap();
    small.finish();
    let unread = client.accept().unwrap();
    assert_eq!(io::read_to_string(client.accept().unwrap()).unwrap(), "small");
    assert_eq!(client.lock().streams[&1].received.len(), WINDOW);
    assert!(io::read_to_string(unread).unwrap() == text);
    assert_eq!(copy(io::repeat(0), small).unwrap_err().kind(), io::ErrorKind::BrokenPipe);
}

#[test]
fn mux_connection_loss_is_a_read_error_not_eof() {
    let (manager, client) = pair();
    let (reader, mut writer) = (manager.open().unwrap(), client.accept().unwrap());
    writer.write_all(b"half").unwrap();
    client.close("cut");
    drop(writer);
    assert_eq!(io::read_to_string(reader).unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
}

#[test]
fn mux_idle_connection_sends_heartbeats_and_times_out_on_silence() {
    let (mut up, down) = (io::pipe().unwrap(), io::pipe().unwrap());
    let connection = Connection::with_heartbeat(down.0, up.1, Duration::from_millis(50));
    let mut frame = [1; 9];
    up.0.read_exact(&mut frame).unwrap();
    assert_eq!(frame[0], PING);
    assert!(connection.accept().err().unwrap().to_string().contains("no answer"));
}

#[test]
fn mux_invalid_frames_close_the_connection() {
    let overrun = encode_frame(DATA, 1, FRAME_BYTES_MAX, &[0; FRAME_BYTES_MAX]).repeat(WINDOW / FRAME_BYTES_MAX + 1);
    let headers = [(DATA, 1 << 31), (CREDIT, 1), (OPEN, 0), (b'W', 0)];
    for bytes in headers.map(|(kind, number)| encode_frame(kind, 1, number, &[])).into_iter().chain([overrun]) {
        let (input, mut peer) = io::pipe().unwrap();
        let connection = Connection::new(input, io::sink());
        let _stream = connection.open().unwrap();
        peer.write_all(&bytes).unwrap();
        assert!(connection.accept().err().unwrap().to_string().contains("invalid frame"));
    }
}
