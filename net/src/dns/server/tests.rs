//! Tests of the DNS server over real sockets.

use skep_test_support::slow;

use super::super::records::{self, RecordFile};
use super::super::stream::OUTGOING_MAX;
use super::*;
use crate::ports::reservation::tests::sockets;
use hickory_proto::op::Query;
use hickory_proto::rr::{Name, RecordType};
use nix::poll::{PollFd, PollFlags, poll};
use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

struct Running {
    address: SocketAddr,
    is_stopped: Arc<AtomicBool>,
    thread: Option<std::thread::JoinHandle<()>>,
    _directory: tempfile::TempDir,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.thread.take().unwrap().join().unwrap();
    }
}

fn start(upstream: Upstream) -> Running {
    start_with(upstream, Instant::now)
}

fn start_with(upstream: Upstream, clock: impl Fn() -> Instant + Send + 'static) -> Running {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("n.json");
    let mut file = RecordFile::new("app");
    (0..200).for_each(|last| file.add_address("tasks.web", Ipv4Addr::new(10, 0, 2, last)));
    file.add_address("web", Ipv4Addr::new(10, 0, 1, 2));
    (0..2).for_each(|last| file.add_address("two", Ipv4Addr::new(10, 0, 2, last)));
    file.add_address("example.com", Ipv4Addr::new(10, 0, 1, 2));
    records::store(&path, &file).unwrap();
    let (listener, udp) = sockets();
    let address = listener.local_addr().unwrap();
    let mut server =
        Server::new(Config { record_files: vec![path], links: BTreeMap::new(), upstream }, udp, listener).unwrap();
    let is_stopped = Arc::new(AtomicBool::new(false));
    let stop = is_stopped.clone();
    let thread = std::thread::spawn(move || {
        while !stop.load(Ordering::Relaxed) {
            let mut fds = [PollFd::new(server.as_fd(), PollFlags::POLLIN)];
            poll(&mut fds, 20_u16).unwrap();
            server.process_ready_events(clock());
        }
    });
    Running { address, is_stopped, thread: Some(thread), _directory: directory }
}

fn question(name: &str) -> Vec<u8> {
    question_for(name, RecordType::A)
}

fn question_for(name: &str, kind: RecordType) -> Vec<u8> {
    let mut message = Message::query();
    message.metadata.id = 4242;
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    message.to_vec().unwrap()
}

fn ask_udp(to: SocketAddr, name: &str) -> Message {
    ask_udp_for(to, name, RecordType::A)
}

fn ask_udp_for(to: SocketAddr, name: &str, kind: RecordType) -> Message {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(slow(Duration::from_secs(20)))).unwrap();
    socket.send_to(&question_for(name, kind), to).unwrap();
    let mut buffer = [0; 4096];
    let length = socket.recv(&mut buffer).unwrap();
    Message::from_vec(&buffer[..length]).unwrap()
}

fn ask_tcp(to: SocketAddr, name: &str) -> Message {
    let mut stream = TcpStream::connect(to).unwrap();
    let bytes = question(name);
    let mut framed = u16::try_from(bytes.len()).unwrap().to_be_bytes().to_vec();
    framed.extend(bytes);
    // Send in two pieces: a message may arrive in any number of segments.
    stream.write_all(&framed[..5]).unwrap();
    stream.flush().unwrap();
    stream.write_all(&framed[5..]).unwrap();
    let mut length = [0; 2];
    stream.read_exact(&mut length).unwrap();
    let mut response = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut response).unwrap();
    Message::from_vec(&response).unwrap()
}

#[test]
fn dns_server_truncates_over_udp_and_answers_fully_over_tcp() {
    let server = start(Upstream::None);
    assert_eq!(ask_udp(server.address, "web.").answers.len(), 1);
    assert!(ask_udp(server.address, "tasks.web.").metadata.truncation);
    assert_eq!(ask_tcp(server.address, "tasks.web.").answers.len(), 200);
}

#[test]
fn dns_server_answers_ten_thousand_queries_sent_in_bursts() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("n.json");
    let mut file = RecordFile::new("app");
    file.add_address("web", Ipv4Addr::new(10, 0, 1, 2));
    records::store(&path, &file).unwrap();
    let (listener, udp) = sockets();
    let address = listener.local_addr().unwrap();
    let config = Config { record_files: vec![path], links: BTreeMap::new(), upstream: Upstream::None };
    let mut server = Server::new(config, udp, listener).unwrap();
    let client = UdpSocket::bind("127.0.0.1:0").unwrap();
    client.connect(address).unwrap();
    client.set_nonblocking(true).unwrap();
    // The answers may come all at once, too.
    socket::setsockopt(&client, sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES).ok();
    let (question, mut buffer) = (question("web."), [0; 512]);
    // Keep each burst below the kernel's queue limit (`netdev_max_backlog`).
    for burst in 0..20 {
        for _ in 0..500 {
            client.send(&question).unwrap();
        }
        let mut answers = 0;
        while answers < 500 {
            let mut either = [server.as_fd(), client.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
            assert!(poll(&mut either, 60_000_u16).unwrap() > 0, "{answers} answers in burst {burst}");
            server.process_ready_events(Instant::now());
            while client.recv(&mut buffer).is_ok() {
                answers += 1;
            }
        }
    }
}

/// The client sends TCP queries as fast as it can, and reads no answers until its writes block.
#[test]
fn dns_server_bounds_buffer_for_tcp_client_that_does_not_read() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("n.json");
    let mut file = RecordFile::new("app");
    (0..200).for_each(|last| file.add_address("tasks.web", Ipv4Addr::new(10, 0, 2, last)));
    records::store(&path, &file).unwrap();
    let (listener, udp) = sockets();
    // Use small socket buffers, so that the kernel queues little data.
    socket2::SockRef::from(&listener).set_recv_buffer_size(64 << 10).unwrap();
    socket2::SockRef::from(&listener).set_send_buffer_size(64 << 10).unwrap();
    let address = listener.local_addr().unwrap();
    let config = Config { record_files: vec![path], links: BTreeMap::new(), upstream: Upstream::None };
    let mut server = Server::new(config, udp, listener).unwrap();
    let mut client = TcpStream::connect(address).unwrap();
    socket2::SockRef::from(&client).set_recv_buffer_size(64 << 10).unwrap();
    socket2::SockRef::from(&client).set_send_buffer_size(64 << 10).unwrap();
    client.set_nonblocking(true).unwrap();
    let bytes = question("tasks.web.");
    let framed = [u16::try_from(bytes.len()).unwrap().to_be_bytes().to_vec(), bytes].concat();
    // Freeze time, so that the idle timeout does not close the connection.
    let now = Instant::now();
    let (mut sent_bytes, mut refused) = (0, 0);
    while refused < 200 {
        match client.write(&framed[sent_bytes % framed.len()..]) {
            Ok(sent) => (sent_bytes, refused) = (sent_bytes + sent, 0),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => refused += 1,
            Err(error) => panic!("{error}"),
        }
        server.process_ready_events(now);
        let buffered = server.clients.values().map(|client| client.stream.buffered_bytes()).max().unwrap_or_default();
        assert!(
            buffered < (OUTGOING_MAX + 3 * 65_536),
            "{buffered} octets wait after {sent_bytes} octets of questions"
        );
    }
    // The client starts reading, and receives every answer.
    let (mut received_bytes, mut buffer) = (0, [0; 65_536]);
    let expected = sent_bytes / framed.len();
    let length = usize::from(ask_length(&server, &framed[2..])) + 2;
    while received_bytes / length < expected {
        match client.read(&mut buffer) {
            Ok(count) => {
                assert!(count > 0, "hung up on after {received_bytes} octets of answers");
                received_bytes += count;
            }
            Err(error) => assert_eq!(error.kind(), io::ErrorKind::WouldBlock),
        }
        server.process_ready_events(now);
    }
}

/// The length of the answer to a question over TCP.
fn ask_length(server: &Server, raw_query: &[u8]) -> u16 {
    match answer::handle_query(raw_query, &server.zones, 0, Transport::Tcp) {
        Outcome::Reply(bytes) => u16::try_from(bytes.len()).unwrap(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn dns_server_answers_tcp_client_after_half_close() {
    let other = start(Upstream::None);
    let server = start(Upstream::Servers(vec![other.address]));
    let mut stream = TcpStream::connect(server.address).unwrap();
    for name in ["web.other.", "web."] {
        let bytes = question(name);
        stream.write_all(&u16::try_from(bytes.len()).unwrap().to_be_bytes()).unwrap();
        stream.write_all(&bytes).unwrap();
    }
    stream.shutdown(std::net::Shutdown::Write).unwrap();
    stream.set_read_timeout(Some(slow(Duration::from_secs(20)))).unwrap();
    let mut responses = Vec::new();
    stream.read_to_end(&mut responses).unwrap();
    let first = usize::from(u16::from_be_bytes([responses[0], responses[1]])) + 2;
    let second = usize::from(u16::from_be_bytes([responses[first], responses[first + 1]])) + 2;
    assert_eq!(responses.len(), first + second);
}

#[test]
fn dns_round_robin_is_independent_per_name() {
    let server = start(Upstream::None);
    let first = |_| {
        ask_udp(server.address, "web.");
        ask_udp(server.address, "two.").answers[0].data.clone()
    };
    let [one, other, third] = [0; 3].map(first);
    assert!(one != other && one == third);
}

#[test]
fn dns_server_without_upstream_returns_nxdomain_for_external_name() {
    let server = start(Upstream::None);
    assert_eq!(ask_udp(server.address, "example.org.").metadata.response_code, ResponseCode::NXDomain);
}

#[test]
fn unknown_dns_names_are_forwarded_over_udp_and_tcp() {
    // The second upstream is another embedded server; the first never responds.
    let other = start(Upstream::None);
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let servers = vec![silent.local_addr().unwrap(), other.address];
    let directory = start(Upstream::Servers(servers));
    // `web.other` is not local, since no network has that name. NXDOMAIN instead of SERVFAIL shows that the upstream answered.
    let response = ask_udp(directory.address, "web.other.");
    assert_eq!((response.metadata.id, response.metadata.response_code), (4242, ResponseCode::NXDomain));
    let response = ask_tcp(directory.address, "web.other.");
    assert_eq!((response.metadata.id, response.metadata.response_code), (4242, ResponseCode::NXDomain));
}

#[test]
fn dns_server_tries_next_upstream_after_refused() {
    let refusing = UdpSocket::bind("127.0.0.1:0").unwrap();
    let other = start(Upstream::None);
    let server = start(Upstream::Servers(vec![refusing.local_addr().unwrap(), other.address]));
    let refuser = std::thread::spawn(move || {
        let mut buffer = [0; 512];
        let (length, from) = refusing.recv_from(&mut buffer).unwrap();
        (buffer[2], buffer[3]) = (0x81, 5);
        refusing.send_to(&buffer[..length], from).unwrap();
    });
    assert_eq!(ask_udp(server.address, "example.org.").metadata.response_code, ResponseCode::NXDomain);
    refuser.join().unwrap();
}

#[test]
fn mx_query_for_container_alias_uses_upstream_reply_only_if_it_succeeds() {
    // NOERROR, NXDOMAIN, REFUSED: only the first is passed on to the client.
    for (code, is_passed_on) in [(0, true), (3, false), (5, false)] {
        let other = UdpSocket::bind("127.0.0.1:0").unwrap();
        // Freeze time, so that the upstream cannot time out.
        let now = Instant::now();
        let server = start_with(Upstream::Servers(vec![other.local_addr().unwrap()]), move || now);
        let responder = std::thread::spawn(move || {
            let mut buffer = [0; 512];
            let (length, from) = other.recv_from(&mut buffer).unwrap();
            // Set the authoritative flag, which the embedded server never sets.
            (buffer[2], buffer[3]) = (0x85, code);
            other.send_to(&buffer[..length], from).unwrap();
        });
        let response = ask_udp_for(server.address, "example.com.", RecordType::MX);
        assert_eq!((response.metadata.id, response.metadata.response_code), (4242, ResponseCode::NoError), "{code}");
        assert_eq!(response.metadata.authoritative, is_passed_on, "{code}");
        responder.join().unwrap();
    }
    let no_upstream = start(Upstream::None);
    let response = ask_udp_for(no_upstream.address, "example.com.", RecordType::MX);
    assert_eq!(response.metadata.response_code, ResponseCode::NoError);
}

#[test]
fn missing_or_unreachable_dns_upstreams_cause_servfail() {
    let unconfigured = start(Upstream::ResolvConf("/dev/null".into()));
    assert_eq!(ask_udp(unconfigured.address, "example.org.").metadata.response_code, ResponseCode::ServFail);
    let server = start(Upstream::Servers(vec!["127.0.0.1:1".parse().unwrap()]));
    assert_eq!(ask_udp(server.address, "example.org.").metadata.response_code, ResponseCode::ServFail);
    assert_eq!(ask_tcp(server.address, "example.org.").metadata.response_code, ResponseCode::ServFail);
}
