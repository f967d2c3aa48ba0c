//! Test harness: each test gets its own host, a thread in a fresh network and mount namespace.

pub(crate) mod udp;

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use skep_net::{
    EndpointIntent, Net, NetPaths, NetworkRef, PortMapping, PortProtocol, Sandbox, SandboxId, SandboxIntent,
    in_namespace,
};
use skep_test_support::slow;

/// Runs a test body on an isolated host.
pub(crate) fn on_a_host(body: impl FnOnce() + Send + 'static) {
    let thread = std::thread::Builder::new().spawn(move || {
        isolate();
        body();
    });
    if let Err(panic) = thread.unwrap().join() {
        std::panic::resume_unwind(panic);
    }
}

fn isolate() {
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).unwrap();
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>).unwrap();
    run("ip", &["link", "set", "lo", "up"]);
}

/// Sets whether bridged frames pass the rules for routed packets, if the kernel supports that.
pub(crate) fn filter_bridged(value: &str) {
    for calls in ["bridge-nf-call-iptables", "bridge-nf-call-ip6tables"] {
        let path = Path::new("/proc/sys/net/bridge").join(calls);
        if path.exists() {
            std::fs::write(path, value).unwrap();
        }
    }
}

/// For test setup only: the product runs no external commands.
pub(crate) fn run(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output().unwrap();
    assert!(
        output.status.success(),
        "{program} {arguments:?}: {}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

/// Networks in a temporary directory.
pub(crate) struct Machine {
    pub net: Net,
    pub directory: tempfile::TempDir,
}

impl Machine {
    pub(crate) fn new() -> Self {
        let directory = tempfile::Builder::new().prefix("skep-net-test-").tempdir().unwrap();
        // Use a separate mount, so that the namespaces bound in it are released with it.
        mount(Some("tmpfs"), directory.path(), Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
        let net = Net::open(NetPaths::new(directory.path().join("root"), directory.path().join("run"))).unwrap();
        Self { net, directory }
    }

    pub(crate) fn namespaces(&self) -> Vec<String> {
        let mut names: Vec<String> = std::fs::read_dir(self.net.paths().namespaces_directory())
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = nix::mount::umount2(self.directory.path(), nix::mount::MntFlags::MNT_DETACH);
    }
}

/// A container's id from a number.
pub(crate) fn id(number: u32) -> SandboxId {
    SandboxId::new(format!("{number:012x}{:052x}", 0)).unwrap()
}

/// A container's endpoint on one of the host's networks.
pub(crate) fn endpoint_on(host: &Machine, network: &str) -> EndpointIntent {
    EndpointIntent::new(NetworkRef::Local(host.net.networks().get(network).unwrap().id))
}

/// A container on one of the host's networks.
pub(crate) fn container(host: &Machine, number: u32, network: &str) -> SandboxIntent {
    let mut intent = SandboxIntent::new(id(number), format!("c{number}"));
    intent.endpoints.push(endpoint_on(host, network));
    intent
}

pub(crate) fn published(host_ip: Option<Ipv4Addr>, host_port: Option<u16>, container_port: u16) -> PortMapping {
    let host_ip = host_ip.map(IpAddr::from);
    PortMapping { host_ip, host_port, container_port, protocol: PortProtocol::Tcp }
}

/// Connects the first container, whose port 80 is published as 8080.
pub(crate) fn connect_web(host: &Machine, network: &str, host_ip: Option<Ipv4Addr>) -> Sandbox {
    let mut web = container(host, 1, network);
    web.ports.push(published(host_ip, Some(8080), 80));
    host.net.connect(&web, &[]).unwrap()
}

/// A TCP server that responds to each connection with its name and the peer's address, until it is dropped. Its socket keeps its namespace
/// alive.
pub(crate) struct Server {
    listener: TcpListener,
}

impl Drop for Server {
    fn drop(&mut self) {
        // Shutting down the listener ends its thread.
        nix::sys::socket::shutdown(self.listener.as_raw_fd(), nix::sys::socket::Shutdown::Both).ok();
    }
}

impl Server {
    /// Listens in the namespace at `path`.
    pub(crate) fn start(path: &Path, port: u16, name: &str) -> Self {
        let listener = in_namespace(path, || TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).unwrap()).unwrap();
        Self::serve(listener, name)
    }

    /// Like `start`, over IPv6.
    pub(crate) fn start_ipv6(path: &Path, port: u16, name: &str) -> Self {
        let listener = in_namespace(path, || TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).unwrap()).unwrap();
        Self::serve(listener, name)
    }

    /// Listens in the namespace of the calling thread.
    pub(crate) fn start_here(address: Ipv4Addr, port: u16, name: &str) -> Self {
        Self::serve(TcpListener::bind((address, port)).unwrap(), name)
    }

    fn serve(listener: TcpListener, name: &str) -> Self {
        let name = name.to_owned();
        let handle = listener.try_clone().unwrap();
        std::thread::spawn(move || {
            let mut open = Vec::new();
            for stream in listener.incoming().map_while(Result::ok).map(Arc::new) {
                open.push(Arc::downgrade(&stream));
                let name = name.clone();
                std::thread::spawn(move || {
                    let (peer, mut stream) = (stream.peer_addr().unwrap(), &*stream);
                    let _ = write!(stream, "{name} {}", peer.ip());
                    let _ = stream.shutdown(std::net::Shutdown::Write);
                    let _ = stream.read(&mut [0; 16]);
                });
            }
            // A thread that waits for a client to close holds the namespace, forever if the link is removed first.
            for stream in open.iter().filter_map(std::sync::Weak::upgrade) {
                let _ = stream.shutdown(std::net::Shutdown::Both);
            }
        });
        Self { listener: handle }
    }
}

/// The response of the server at this address, or the error. A server that accepts gets ample time to respond.
pub(crate) fn tcp_request(address: impl Into<IpAddr>, port: u16) -> std::io::Result<String> {
    let target = SocketAddr::new(address.into(), port);
    let mut stream = TcpStream::connect_timeout(&target, Duration::from_secs(3))?;
    stream.set_read_timeout(Some(slow(Duration::from_secs(30))))?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

/// Like `ask`, from inside a namespace.
pub(crate) fn tcp_request_in(path: &Path, address: impl Into<IpAddr>, port: u16) -> std::io::Result<String> {
    let address = address.into();
    in_namespace(path, || tcp_request(address, port)).unwrap()
}

/// Retries until there is a response: a link's carrier and a bridge's port take a moment to come up.
pub(crate) fn tcp_request_with_retries(path: Option<&Path>, address: impl Into<IpAddr>, port: u16) -> String {
    let address = address.into();
    let end = Instant::now() + slow(Duration::from_secs(60));
    loop {
        let response = match path {
            Some(path) => tcp_request_in(path, address, port),
            None => tcp_request(address, port),
        };
        match response {
            Ok(response) => return response,
            Err(failure) if Instant::now() > end => panic!("{address}:{port} {path:?}: {failure}"),
            Err(_) => std::thread::sleep(Duration::from_millis(50)),
        }
    }
}

/// Waits until no container link is left in the calling thread's namespace. The kernel removes them asynchronously with their namespaces.
#[track_caller]
pub(crate) fn until_links_are_gone() {
    let end = Instant::now() + slow(Duration::from_secs(60));
    loop {
        let links = run("ip", &["-br", "link"]);
        if !links.contains("skv") {
            return;
        }
        assert!(Instant::now() < end, "{links}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// A second host, linked to this one: a namespace with only an address.
pub(crate) struct Outside {
    pub path: PathBuf,
}

impl Outside {
    /// The link's local end is `up0` with `local_address`; its remote end is `eth0` with `remote_address`.
    pub(crate) fn new(host: &Machine, local_address: &str, remote_address: &str) -> Self {
        let path = host.directory.path().join("outside");
        make_namespace(&path);
        run("ip", &["link", "add", "up0", "type", "veth", "peer", "name", "far0"]);
        move_link("far0", &path);
        run("ip", &["addr", "add", local_address, "dev", "up0"]);
        run("ip", &["link", "set", "up0", "up"]);
        inside(&path, "ip", &["link", "set", "lo", "up"]);
        inside(&path, "ip", &["link", "set", "far0", "name", "eth0"]);
        inside(&path, "ip", &["addr", "add", remote_address, "dev", "eth0"]);
        inside(&path, "ip", &["link", "set", "eth0", "up"]);
        Self { path }
    }
}

pub(crate) fn make_namespace(path: &Path) {
    std::fs::File::create(path).unwrap();
    let path = path.to_owned();
    std::thread::spawn(move || {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        mount(Some("/proc/thread-self/ns/net"), &path, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
    })
    .join()
    .unwrap();
}

/// Runs a program in a namespace.
pub(crate) fn inside(path: &Path, program: &str, arguments: &[&str]) -> String {
    in_namespace(path, || run(program, arguments)).unwrap()
}

/// Moves a link of this namespace into another.
pub(crate) fn move_link(link: &str, path: &Path) {
    run("ip", &["link", "set", link, "netns", path.to_str().unwrap()]);
}

/// Sends a datagram from one of the addresses of a namespace.
pub(crate) fn send(path: &Path, source: impl Into<IpAddr>, target: impl Into<IpAddr>, text: &str) {
    let (source, target) = (SocketAddr::new(source.into(), 0), SocketAddr::new(target.into(), LISTENER));
    let sent = in_namespace(path, || UdpSocket::bind(source)?.send_to(text.as_bytes(), target)).unwrap();
    assert_eq!(sent.unwrap(), text.len());
}

const LISTENER: u16 = 9000;

/// Receives the datagrams that reach a namespace.
pub(crate) struct Listener(UdpSocket);

impl Listener {
    pub(crate) fn start(path: &Path) -> Self {
        let socket = in_namespace(path, || UdpSocket::bind((Ipv6Addr::UNSPECIFIED, LISTENER)).unwrap()).unwrap();
        socket.set_read_timeout(Some(slow(Duration::from_secs(30)))).unwrap();
        Self(socket)
    }

    /// Receives the next datagram.
    pub(crate) fn receive_text(&self) -> String {
        let mut buffer = [0; 64];
        let length = self.0.recv(&mut buffer).unwrap();
        String::from_utf8(buffer[..length].to_vec()).unwrap()
    }
}
