//! Listening Unix and TCP sockets, either bound here or inherited through socket activation.

use std::fs::{self, File, Permissions};
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::net::{AddressFamily, sockopt};
use skep_common::files::make_directory_for_all;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixSocket, UnixStream};
use tokio_rustls::TlsAcceptor;

use super::connection::Stream;
use super::tcp::ProbingTcpStream;
use super::{Identity, Listening, ServeError, ServeOptions, TcpClients};

/// Maximum number of connections waiting to be accepted.
const LISTEN_BACKLOG: u32 = 1024;
/// Time limit for a client's TLS handshake.
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// TCP keepalive: idle time, probe interval and probe count.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_PROBES: u32 = 3;
/// How long sent data may remain unacknowledged.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(60);

/// A listening socket.
pub(super) enum ListeningSocket {
    /// A Unix socket. Its file is dropped before the listener, because the file's inode number cannot be reused while the socket is open.
    Unix {
        _name: Option<SocketFile>,
        listener: UnixListener,
    },
    Tcp {
        listener: TcpListener,
        tls: Option<TlsAcceptor>,
    },
}

/// An accepted connection, before any TLS handshake.
pub(super) struct AcceptedConnection {
    stream: Box<dyn Stream>,
    tls: Option<TlsAcceptor>,
}

impl ListeningSocket {
    /// Opens a listening socket. If it is created under `run_root`, skep's runtime state directory, that directory is
    /// made traversable for the socket's clients.
    ///
    /// # Errors
    /// The socket cannot be opened, or TCP has no access policy.
    pub(super) async fn open(
        listen_endpoint: Listening,
        options: &ServeOptions,
        run_root: &Path,
    ) -> Result<Self, ServeError> {
        match listen_endpoint {
            Listening::Unix(path) => {
                let bind_result = bind_unix_socket(&path, options, run_root).await;
                let (listener, name) = bind_result.map_err(listen_error(format!("unix://{}", path.display())))?;
                Ok(Self::Unix { _name: Some(name), listener })
            }
            Listening::Tcp(address) => {
                let tls = options.tcp.tls_acceptor(address)?;
                let listener = TcpListener::bind(address).await.map_err(listen_error(format!("tcp://{address}")))?;
                Ok(Self::Tcp { listener, tls })
            }
            Listening::Open(socket) => {
                let inherited_socket_error = || listen_error("an inherited socket".to_owned());
                match sockopt::socket_domain(&socket).map_err(io::Error::from).map_err(inherited_socket_error())? {
                    AddressFamily::UNIX => {
                        let listener = unix_listener_from_fd(socket).map_err(inherited_socket_error())?;
                        Ok(Self::Unix { _name: None, listener })
                    }
                    _ => {
                        let (listener, address) = tcp_listener_from_fd(socket).map_err(inherited_socket_error())?;
                        Ok(Self::Tcp { listener, tls: options.tcp.tls_acceptor(address)? })
                    }
                }
            }
        }
    }

    /// Accepts a connection. Cancel safe.
    ///
    /// # Errors
    /// The host is out of resources, or the connection is already broken.
    pub(super) async fn accept(&self) -> io::Result<AcceptedConnection> {
        match self {
            Self::Unix { listener, .. } => {
                let (stream, _) = listener.accept().await?;
                Ok(AcceptedConnection { stream: Box::new(stream), tls: None })
            }
            Self::Tcp { listener, tls } => {
                let (stream, address) = listener.accept().await?;
                if let Err(error) = enable_keepalive(&stream) {
                    tracing::debug!(%address, %error, "cannot enable TCP keepalive; a dead client will be detected late");
                }
                Ok(AcceptedConnection { stream: Box::new(ProbingTcpStream(stream)), tls: tls.clone() })
            }
        }
    }
}

impl AcceptedConnection {
    /// Performs the TLS handshake, if any, and returns the stream.
    ///
    /// # Errors
    /// The client is rejected, or the handshake times out.
    pub(super) async fn perform_tls_handshake(self) -> io::Result<Box<dyn Stream>> {
        match self.tls {
            None => Ok(self.stream),
            Some(tls) => Ok(Box::new(tokio::time::timeout(TLS_HANDSHAKE_TIMEOUT, tls.accept(self.stream)).await??)),
        }
    }
}

impl TcpClients {
    fn tls_acceptor(&self, address: SocketAddr) -> Result<Option<TlsAcceptor>, ServeError> {
        match self {
            Self::Nobody => Err(ServeError::Unprotected(address)),
            Self::Certified(files) => files.build_tls_acceptor().map(Some),
            Self::Everybody => {
                tracing::warn!(%address, "any client that can reach this address has full control of this host");
                Ok(None)
            }
            Self::Asked(identity) => identity.as_ref().map(Identity::build_tls_acceptor).transpose(),
        }
    }
}

fn listen_error(address: String) -> impl FnOnce(io::Error) -> ServeError {
    move |source| ServeError::Listen { place: address, source }
}

fn unix_listener_from_fd(socket: OwnedFd) -> io::Result<UnixListener> {
    let listener = std::os::unix::net::UnixListener::from(socket);
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

fn tcp_listener_from_fd(socket: OwnedFd) -> io::Result<(TcpListener, SocketAddr)> {
    let listener = std::net::TcpListener::from(socket);
    listener.set_nonblocking(true)?;
    let address = listener.local_addr()?;
    Ok((TcpListener::from_std(listener)?, address))
}

/// Enables TCP keepalive, so that the kernel closes a connection to a dead peer. Nothing else would detect it: a
/// process may write no output for days.
fn enable_keepalive(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)?;
    let timeout_ms = u32::try_from(TCP_USER_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
    Ok(sockopt::set_tcp_user_timeout(stream, timeout_ms)?)
}

/// A Unix socket's file, removed on drop unless another socket has replaced it.
#[derive(Debug)]
pub(super) struct SocketFile {
    path: PathBuf,
    file: (u64, u64),
}

impl SocketFile {
    fn from_path(path: &Path) -> io::Result<Self> {
        Ok(Self { path: path.to_owned(), file: device_and_inode(path)? })
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if device_and_inode(&self.path).is_ok_and(|file| file == self.file)
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::warn!(path = %self.path.display(), %error, "cannot remove the socket file; the next server will replace it");
        }
    }
}

fn device_and_inode(path: &Path) -> io::Result<(u64, u64)> {
    fs::symlink_metadata(path).map(|metadata| (metadata.dev(), metadata.ino()))
}

/// Binds a Unix socket, replacing a stale one.
async fn bind_unix_socket(
    path: &Path,
    options: &ServeOptions,
    run_root: &Path,
) -> io::Result<(UnixListener, SocketFile)> {
    let path = &std::path::absolute(path)?;
    let directory = path.parent().unwrap_or(path);
    make_directory_for_all(directory).map_err(|error| error.source)?;
    if path.starts_with(run_root) {
        let mode = fs::metadata(run_root)?.mode();
        fs::set_permissions(run_root, Permissions::from_mode(mode | 0o011))?;
    }
    // Without the lock, two servers starting at once would each consider the other's socket stale.
    let _lock = lock_directory(directory).await?;
    remove_stale_socket(path).await?;
    let socket = UnixSocket::new_stream()?;
    socket.bind(path)?;
    let name = SocketFile::from_path(path)?;
    // Setting the group and mode after `bind` is not a race, because no client can connect before `listen`.
    chown(path, None, options.group)?;
    fs::set_permissions(path, Permissions::from_mode(options.mode))?;
    Ok((socket.listen(LISTEN_BACKLOG)?, name))
}

/// Locks the directory, but continues without the lock after two seconds. A server holds the lock only briefly, but any user can lock a
/// directory such as `/run`.
async fn lock_directory(directory: &Path) -> io::Result<File> {
    let file = File::open(directory)?;
    for _ in 0..200 {
        match file.try_lock() {
            Ok(()) => break,
            Err(fs::TryLockError::WouldBlock) => tokio::time::sleep(Duration::from_millis(10)).await,
            Err(fs::TryLockError::Error(error)) => return Err(error),
        }
    }
    Ok(file)
}

async fn remove_stale_socket(path: &Path) -> io::Result<()> {
    let fail_with = |kind, message: &str| Err(io::Error::new(kind, message));
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Ok(metadata) if metadata.file_type().is_socket() => {}
        // Docker, and skep 0.1.0, create a directory for a bind mount of a missing socket.
        Ok(metadata) if metadata.is_dir() && fs::remove_dir(path).is_ok() => return Ok(()),
        Ok(_) => {
            return fail_with(io::ErrorKind::AlreadyExists, "the path exists and is not a socket: remove it first");
        }
        Err(error) => return Err(error),
    }
    match UnixStream::connect(path).await {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        _ => fail_with(io::ErrorKind::AddrInUse, "another process is listening on it: stop that process first"),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    async fn open(path: &Path) -> Result<ListeningSocket, ServeError> {
        let terms = ServeOptions { mode: 0o640, ..ServeOptions::default() };
        ListeningSocket::open(Listening::Unix(path.to_owned()), &terms, Path::new("/nowhere")).await
    }

    #[tokio::test]
    async fn existing_api_socket_is_replaced_only_if_stale() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("below/docker.sock");
        let first = open(&path).await.unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o640);
        let refused = open(&path).await.map(drop).unwrap_err();
        assert!(matches!(&refused, ServeError::Listen { source, .. } if source.kind() == io::ErrorKind::AddrInUse));
        drop(first);
        assert!(!path.exists());
        // A stale socket file, as left by a killed server.
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        let next = open(&path).await.unwrap();
        fs::remove_file(&path).unwrap();
        let other = std::os::unix::net::UnixListener::bind(&path).unwrap();
        drop(next);
        assert!(path.exists(), "it is another one's by now");
        drop(other);
    }

    #[tokio::test]
    async fn regular_file_at_api_socket_path_is_not_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        fs::write(&path, "text").unwrap();
        assert!(open(&path).await.is_err());
        assert_eq!(fs::read_to_string(&path).unwrap(), "text");
    }

    #[tokio::test]
    async fn inherited_api_socket_accepts_connections_and_is_not_unlinked() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("docker.sock");
        let listener = std::os::unix::net::UnixListener::bind(&path).unwrap();
        let socket =
            ListeningSocket::open(Listening::Open(listener.into()), &ServeOptions::default(), directory.path())
                .await
                .unwrap();
        let (arrived, connected) = tokio::join!(socket.accept(), UnixStream::connect(&path));
        assert!(arrived.is_ok() && connected.is_ok());
        drop(socket);
        assert!(path.exists(), "it belongs to whoever made it");
    }
}
