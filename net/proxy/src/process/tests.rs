//! Tests of the control protocol, the listeners and the logs.
#![allow(clippy::unwrap_used, clippy::panic)]

use std::io::ErrorKind;

use nix::sched::{CloneFlags, unshare};
use skep_routes::config::Entry;

use super::*;
use crate::Update;

const TIMEOUT: Duration = Duration::from_secs(120);

fn connect_to_control(runtime: &Runtime, listeners: Vec<TcpListener>) -> UnixStream {
    let options = Options {
        access_log: Box::new(io::sink()),
        host_socket: Box::new(confine::task_socket),
        task_socket: Box::new(confine::task_socket),
        limits: Limits::default(),
    };
    let control = Control::new(Proxy::new(options).unwrap(), runtime.handle().clone(), Status::default(), listeners);
    let (near, far) = UnixStream::pair().unwrap();
    Arc::new(control).serve_in_background(Connection::new(far)).unwrap();
    near
}

#[test]
fn proxy_hands_over_its_listening_sockets_until_it_is_told_to_shut_down() {
    let test = || {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        let runtime = Runtime::new().unwrap();
        let mut client =
            Client::new(connect_to_control(&runtime, listen(80, &[]).unwrap()), skep_test_support::slow(TIMEOUT))
                .unwrap();
        assert_eq!(listen(80, &[]).unwrap_err().kind(), ErrorKind::AddrInUse);
        listen(80, &client.listeners().unwrap()).unwrap();
        assert!(!client.status().unwrap().retired);
        client.retire().unwrap();
        assert!(client.status().unwrap().retired && client.listeners().unwrap().is_empty());
        let large = Update { remove: vec!["x".repeat(1 << 20)], ..Update::default() };
        assert!(client.update(&large).unwrap().is_empty());
    };
    thread::spawn(test).join().unwrap();
}

#[test]
fn unknown_proxy_control_request_keeps_connection_open() {
    let runtime = Runtime::new().unwrap();
    let mut connection = Connection::new(connect_to_control(&runtime, Vec::new()));
    for (request, response) in [(Kind(200), Kind::ERROR), (Kind::STATUS, Kind::OK)] {
        connection.send(request, &(), &[]).unwrap();
        assert_eq!(connection.receive(1000).unwrap().kind, response);
    }
}

#[test]
fn proxy_control_responses_are_bounded_in_size_and_time() {
    for (response, timeout, expected) in [
        ([1, 0, 255, 0, 0, 0], skep_test_support::slow(TIMEOUT), ErrorKind::InvalidData),
        ([2, 0, 0, 0, 0, 0], skep_test_support::slow(TIMEOUT), ErrorKind::InvalidData),
        ([1, 0, 0, 0, 0, 9], Duration::from_millis(10), ErrorKind::TimedOut),
    ] {
        let (near, mut far) = UnixStream::pair().unwrap();
        far.write_all(&response).unwrap();
        assert_eq!(Client::new(near, timeout).unwrap().status().unwrap_err().kind(), expected);
    }
}

#[test]
fn proxy_update_rejects_only_routes_with_unknown_middleware() {
    let body =
        br#"{"later": 1, "put": [{"Later": {}}, {"Settings": {}}, {"Routes": {"service_id": "a", "service_name": "a",
        "routes": [{"matcher": {}, "middlewares": ["Later"]}, {"matcher": {}}]}}]}"#;
    let (update, problems) = control::parse_update(body).unwrap();
    assert_eq!((update.put.len(), problems.len()), (2, 1));
    let Entry::Routes(service) = &*update.put[1] else { panic!("no routes") };
    assert_eq!(service.routes.iter().map(|route| route.error.is_some()).collect::<Vec<_>>(), [true, false]);
}

#[test]
fn access_log_with_two_writers_is_bounded_and_followed_across_rotations() {
    let directory = tempfile::tempdir().unwrap();
    let path = access_log_path(directory.path());
    let writers = [(); 2].map(|()| LogFile::open(&path, 100).unwrap());
    let (mut reader, mut written, mut read) = (LogReader::new(path.clone()), Vec::new(), Vec::new());
    for number in 0..=210 {
        let line = format!("line {number}\n");
        writers[number % 2].append(line.as_bytes()).unwrap();
        written.extend(line.bytes());
        if number % 7 == 0 {
            read.extend(reader.read_new_lines().unwrap());
        }
    }
    assert_eq!(read, written);
    let stored = LogReader::new(path).read_new_lines().unwrap();
    assert!((100..=200).contains(&stored.len()) && written.ends_with(&stored));
}
