//! Tests of the redirect from 127.0.0.11:53 to the ports of a container's embedded DNS server.

use std::fs::File;
use std::io::Read;
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use skep_net::{DnsPorts, in_namespace};
use skep_test_support::slow;
use socket2::SockRef;

use crate::common::{Machine, container, id, inside, on_a_host};

const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
const PORTS: DnsPorts = DnsPorts { udp: 5301, tcp: 5302 };
const LIMIT: Duration = Duration::from_secs(30);

/// The namespace of a container whose DNS queries are redirected.
fn redirected(host: &Machine) -> PathBuf {
    host.net.connect(&container(host, 1, "bridge"), &[]).unwrap();
    host.net.redirect_dns(&id(1), PORTS).unwrap();
    // Reconnecting without DNS ports keeps the redirect.
    let sandbox = host.net.connect(&container(host, 1, "bridge"), &[]).unwrap();
    assert_eq!(sandbox.dns, Some(PORTS));
    sandbox.namespace
}

/// Queries over UDP and TCP, while the container runs its own name server on port 53.
fn exchange(namespace: &Path) {
    in_namespace(namespace, || {
        let _container_server = (UdpSocket::bind("0.0.0.0:53").unwrap(), TcpListener::bind("0.0.0.0:53").unwrap());
        let [server, client] =
            [(RESOLVER, PORTS.udp), (Ipv4Addr::UNSPECIFIED, 0)].map(|at| UdpSocket::bind(at).unwrap());
        client.connect((RESOLVER, 53)).unwrap();
        for socket in [&server, &client] {
            socket.set_read_timeout(Some(slow(LIMIT))).unwrap();
        }
        // The checksum is computed and verified only for a datagram that is sent in parts.
        SockRef::from(&client).send_with_flags(b"in parts: ", nix::libc::MSG_MORE).unwrap();
        for query in ["in parts: who?", "who?"] {
            let mut octets = [0; 16];
            client.send(b"who?").unwrap();
            let (length, peer) = server.recv_from(&mut octets).unwrap();
            assert_eq!(&octets[..length], query.as_bytes());
            server.send_to(b"answer", peer).unwrap();
            assert_eq!(client.recv(&mut octets).unwrap(), 6);
        }
        let listener = TcpListener::bind((RESOLVER, PORTS.tcp)).unwrap();
        let _stream = TcpStream::connect_timeout(&(RESOLVER, 53).into(), slow(LIMIT)).unwrap();
        SockRef::from(&listener).set_read_timeout(Some(slow(LIMIT))).unwrap();
        listener.accept().unwrap();
    })
    .unwrap();
}

#[test]
fn dns_redirect_creates_no_conntrack_entries() {
    on_a_host(|| {
        let host = Machine::new();
        let namespace = redirected(&host);
        exchange(&namespace);
        assert_eq!(inside(&namespace, "conntrack", &["--count"]).trim(), "0");
    });
}

#[test]
fn redirected_dns_replies_pass_stateful_firewall_in_container() {
    on_a_host(|| {
        let host = Machine::new();
        let namespace = redirected(&host);
        for hook in ["input", "output"] {
            let rules = "ct state established accept; ct state new ip daddr 127.0.0.11 th dport != 53 accept; drop";
            let table =
                format!("table ip own {{ chain on-{hook} {{ type filter hook {hook} priority 0; {rules}; }}; }}");
            inside(&namespace, "nft", &[&table]);
        }
        exchange(&namespace);
    });
}

#[test]
fn dns_redirect_works_in_user_namespace() {
    on_a_host(|| {
        let (host, mut unshare) = (Machine::new(), Command::new("unshare"));
        unshare.args(["-U", "-n", "sh", "-c", "echo; cat"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut holder = unshare.spawn().unwrap();
        holder.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let namespace = File::open(format!("/proc/{}/ns/net", holder.id())).unwrap();
        for map in ["uid_map", "gid_map"] {
            std::fs::write(format!("/proc/{}/{map}", holder.id()), "0 0 4294967295").unwrap();
        }
        holder.wait().unwrap();
        host.net.provide_namespace(&id(1), || Ok(namespace.into())).unwrap();
        exchange(&redirected(&host));
    });
}
