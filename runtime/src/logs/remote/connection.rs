//! Connections to a log collector over UDP, TCP, TLS or a Unix socket. Every call may block, but has a timeout.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::ServerName;
use rustls::{ClientConnection, StreamOwned};
use serde::{Deserialize, Serialize};

use super::address::{Address, Host};

/// The read and write timeout.
const IO_TIMEOUT: Duration = Duration::from_secs(10);

/// TLS settings: the trusted authorities and the client certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tls {
    /// Certificate authorities in addition to the system's.
    pub(super) authorities: Option<PathBuf>,
    pub(super) certificate: Option<PathBuf>,
    pub(super) key: Option<PathBuf>,
    /// Skip verification of the server's certificate.
    pub(super) is_blind: bool,
}

/// An open connection.
pub(super) enum Connection {
    Udp(UdpSocket, SocketAddr),
    Datagrams(UnixDatagram),
    Tcp(TcpStream),
    Unix(UnixStream),
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
}

fn dial_error(network: &str, target: &dyn std::fmt::Display) -> impl Fn(io::Error) -> io::Error {
    let target = format!("dial {network} {target}");
    move |error| io::Error::new(error.kind(), format!("{target}: {error}"))
}

impl Host {
    fn resolve_socket_addresses(&self) -> io::Result<Vec<SocketAddr>> {
        let addresses = match self.name.parse::<IpAddr>() {
            Ok(address) => vec![address],
            Err(_) => skep_http::resolve_blocking(&self.name).map_err(io::Error::other)?,
        };
        Ok(addresses.into_iter().map(|address| SocketAddr::new(address, self.port)).collect())
    }

    fn connect_tcp(&self) -> io::Result<TcpStream> {
        let mut last_error = io::Error::from(io::ErrorKind::NotFound);
        for address in self.resolve_socket_addresses()? {
            match TcpStream::connect_timeout(&address, IO_TIMEOUT) {
                Ok(stream) => {
                    stream.set_write_timeout(Some(IO_TIMEOUT))?;
                    stream.set_read_timeout(Some(IO_TIMEOUT))?;
                    stream.set_nodelay(true)?;
                    return Ok(stream);
                }
                Err(error) => last_error = dial_error("tcp", &address)(error),
            }
        }
        Err(last_error)
    }
}

impl Connection {
    /// Connects to an address.
    ///
    /// # Errors
    /// The connection or the TLS verification fails.
    pub(super) fn open(address: &Address, tls: &Tls) -> io::Result<Self> {
        match address {
            Address::Udp(host) => {
                let destination = host.resolve_socket_addresses()?.into_iter().next().ok_or(io::ErrorKind::NotFound)?;
                let bind_ip: IpAddr =
                    if destination.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
                // The socket stays unconnected, so that a collector that is briefly down causes no error.
                Ok(Self::Udp(UdpSocket::bind((bind_ip, 0))?, destination))
            }
            Address::Tcp(host) => host.connect_tcp().map(Self::Tcp),
            Address::Tls(host) => connect_tls(host, tls).map_err(dial_error("tcp+tls", &host.name)),
            Address::Unix(path) => Self::connect_unix_stream(path),
            Address::Unixgram(path) => Self::connect_unix_datagram(path),
        }
    }

    /// Connects to a Unix stream socket.
    ///
    /// # Errors
    /// Nothing listens there.
    pub(super) fn connect_unix_stream(path: &Path) -> io::Result<Self> {
        let stream = UnixStream::connect(path).map_err(dial_error("unix", &path.display()))?;
        stream.set_write_timeout(Some(IO_TIMEOUT))?;
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        Ok(Self::Unix(stream))
    }

    /// Connects to a Unix datagram socket.
    ///
    /// # Errors
    /// Nothing listens there.
    pub(super) fn connect_unix_datagram(path: &Path) -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        socket.connect(path).map_err(dial_error("unixgram", &path.display()))?;
        socket.set_write_timeout(Some(IO_TIMEOUT))?;
        Ok(Self::Datagrams(socket))
    }

    /// Overrides the read and write timeouts.
    ///
    /// # Errors
    /// The socket's timeouts cannot be set.
    pub(super) fn set_timeouts(
        &self,
        read_timeout: Option<Duration>,
        write_timeout: Option<Duration>,
    ) -> io::Result<()> {
        let [read_timeout, write_timeout] = [read_timeout, write_timeout].map(|time| time.or(Some(IO_TIMEOUT)));
        let set_on_tcp = |stream: &TcpStream| {
            stream.set_read_timeout(read_timeout).and_then(|()| stream.set_write_timeout(write_timeout))
        };
        match self {
            Self::Udp(..) | Self::Datagrams(_) => Ok(()),
            Self::Tcp(stream) => set_on_tcp(stream),
            Self::Unix(stream) => {
                stream.set_read_timeout(read_timeout).and_then(|()| stream.set_write_timeout(write_timeout))
            }
            Self::Tls(stream) => set_on_tcp(&stream.sock),
        }
    }

    /// Sends one message.
    ///
    /// # Errors
    /// The peer disconnected, or the write timed out.
    pub(super) fn send(&mut self, message: &[u8]) -> io::Result<()> {
        match self {
            Self::Udp(socket, destination) => socket.send_to(message, *destination).map(|_| ()),
            Self::Datagrams(socket) => socket.send(message).map(|_| ()),
            Self::Tcp(stream) => stream.write_all(message),
            Self::Unix(stream) => stream.write_all(message),
            Self::Tls(stream) => stream.write_all(message).and_then(|()| stream.flush()),
        }
    }

    /// Reads the collector's response; datagram connections return nothing.
    ///
    /// # Errors
    /// As [`Self::send`].
    pub(super) fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Udp(..) | Self::Datagrams(_) => Ok(0),
            Self::Tcp(stream) => stream.read(buffer),
            Self::Unix(stream) => stream.read(buffer),
            Self::Tls(stream) => stream.read(buffer),
        }
    }

    fn set_nonblocking(&self, is_nonblocking: bool) -> io::Result<()> {
        match self {
            Self::Udp(..) | Self::Datagrams(_) => Ok(()),
            Self::Tcp(stream) => stream.set_nonblocking(is_nonblocking),
            Self::Unix(stream) => stream.set_nonblocking(is_nonblocking),
            Self::Tls(stream) => stream.sock.set_nonblocking(is_nonblocking),
        }
    }

    /// Whether the peer has not closed the connection; data written after a close is lost without an error.
    pub(super) fn is_open(&mut self) -> bool {
        if matches!(self, Self::Udp(..) | Self::Datagrams(_)) {
            return true;
        }
        let read_result = self.set_nonblocking(true).and_then(|()| self.read(&mut [0; 64]));
        let is_connected = match read_result {
            Ok(count) => count > 0,
            Err(error) => error.kind() == io::ErrorKind::WouldBlock,
        };
        is_connected && self.set_nonblocking(false).is_ok()
    }
}

/// Connects and completes the TLS handshake, so that a verification failure is reported at once.
fn connect_tls(host: &Host, tls: &Tls) -> io::Result<Connection> {
    let identity = tls.certificate.as_deref().zip(tls.key.as_deref());
    let ca_paths: Vec<PathBuf> = tls.authorities.iter().cloned().collect();
    let config = skep_http::tls_client(&ca_paths, identity, !tls.is_blind).map_err(io::Error::other)?;
    let name = ServerName::try_from(host.name.clone()).map_err(io::Error::other)?;
    let mut session = ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;
    let mut stream = host.connect_tcp()?;
    while session.is_handshaking() {
        session.complete_io(&mut stream)?;
    }
    Ok(Connection::Tls(Box::new(StreamOwned::new(session, stream))))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::TcpListener;

    use rustls::crypto::ring;
    use rustls::pki_types::PrivateKeyDer;
    use rustls::{ServerConfig, ServerConnection};

    use super::*;

    #[test]
    fn tls_log_connection_sends_only_to_a_trusted_collector() {
        let directory = tempfile::tempdir().unwrap();
        let authority = directory.path().join("ca.pem");
        let key = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        std::fs::write(&authority, key.cert.pem()).unwrap();
        let private = PrivateKeyDer::Pkcs8(key.signing_key.serialize_der().into());
        let config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![key.cert.der().clone()], private)
            .unwrap();
        let config = Arc::new(config);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let address = Address::Tls(Host { name: "127.0.0.1".to_owned(), port });
        for (tls, is_believed) in [
            (Tls::default(), false),
            (Tls { authorities: Some(authority), ..Tls::default() }, true),
            (Tls { is_blind: true, ..Tls::default() }, true),
        ] {
            std::thread::scope(|scope| {
                let server = scope.spawn(|| {
                    let session = ServerConnection::new(Arc::clone(&config)).unwrap();
                    let mut stream = StreamOwned::new(session, listener.accept().unwrap().0);
                    let mut received = [0; 5];
                    stream.read_exact(&mut received).map(|()| received).ok()
                });
                let sent = Connection::open(&address, &tls).and_then(|mut connection| {
                    assert!(connection.is_open());
                    connection.send(b"hello")
                });
                assert_eq!(sent.is_ok(), is_believed, "{sent:?}");
                assert_eq!(server.join().unwrap(), is_believed.then_some(*b"hello"));
            });
        }
    }

    #[test]
    fn closed_collector_connection_is_detected_before_sending() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let host = Host { name: "127.0.0.1".to_owned(), port: listener.local_addr().unwrap().port() };
        let mut connection = Connection::open(&Address::Tcp(host), &Tls::default()).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        assert!(connection.is_open());
        connection.send(b"hello").unwrap();
        server.read_exact(&mut [0; 5]).unwrap();
        drop(server);
        // Blocks until EOF arrives.
        assert_eq!(connection.read(&mut [0; 1]).unwrap(), 0);
        assert!(!connection.is_open());
    }
}
