//! Reserves a container's published ports on the host and supervises their userland proxy.
//!
//! For rootful containers, DNAT rules forward the ports, and the shim only reserves them so that no other program binds
//! them. For rootless ones, a proxy process, `skep __ports`, listens and forwards connections; it exits with the shim
//! and is restarted if it exits earlier. Rootful containers also get the proxy once an IPv6 client arrives that no rule
//! forwards.

use std::io::{self, BufRead, BufReader};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns};
use skep_net::{HeldPorts, HostPort, Ipv6Listeners, Net, NetPaths, SandboxId};

use super::ShimContext;
use crate::error::{Error, Result};
use crate::error_chain::DisplayChain;
use crate::kernel::descriptors;
use crate::kernel::helper::Helper;
use crate::records::restart_policy::Backoff;
use crate::records::roots::Roots;
use crate::shim_log;

/// A container's published ports, held until this is dropped.
#[derive(Debug, Default)]
pub(super) struct Ports {
    held: HeldPorts,
    /// Listeners for IPv6 clients that no DNAT rule forwards.
    ipv6_listeners: Option<Ipv6Listeners>,
    /// The socket to the proxy process, and when it started.
    listening: Option<(UnixStream, Instant)>,
    /// When to restart the proxy.
    next: Option<Instant>,
    backoff: Backoff,
}

impl Ports {
    /// Reserves a container's published ports. Those in `ipv4_only_ports` get no IPv6 listener.
    ///
    /// # Errors
    /// The ports cannot be bound in rootless mode.
    pub(super) fn reserve(
        &mut self,
        context: &ShimContext,
        published_ports: &[HostPort],
        ipv4_only_ports: &[HostPort],
    ) -> Result<()> {
        if !skep_net::lacks_network_admin_rights() {
            self.ipv6_listeners = Ipv6Listeners::open(
                &published_ports.iter().filter(|port| !ipv4_only_ports.contains(port)).copied().collect::<Vec<_>>(),
            );
            self.held.reserve_ports(published_ports);
        } else if !published_ports.is_empty() {
            self.listening = Some((spawn_proxy(context, None)?, Instant::now()));
        }
        Ok(())
    }

    /// Releases all ports.
    pub(super) fn release(&mut self) {
        self.held.retain(&[]);
        self.ipv6_listeners = None;
        self.listening = None;
        self.next = None;
    }

    /// Returns a descriptor to poll for incoming IPv6 connections on published ports, so that the userland proxy can be started on demand.
    /// Returns `None` if the proxy is running or its restart is scheduled.
    pub(super) fn pending_client_fd(&self) -> Option<BorrowedFd<'_>> {
        let has_no_proxy = self.listening.is_none() && self.next.is_none();
        self.ipv6_listeners.as_ref().filter(|_| has_no_proxy).map(AsFd::as_fd)
    }

    /// Becomes readable when the proxy process has exited: it sends nothing else.
    pub(super) fn proxy_exit_fd(&self) -> Option<BorrowedFd<'_>> {
        self.listening.as_ref().map(|(stream, _)| stream.as_fd())
    }

    /// When [`Self::restart_proxy_if_due`] should next be called.
    pub(super) fn proxy_restart_deadline(&self) -> Option<Instant> {
        self.next
    }

    /// Handles the exit of the proxy process.
    pub(super) fn on_proxy_exit(&mut self, context: &ShimContext) {
        let Some((_, started_at)) = self.listening.take() else { return };
        tracing::warn!(container.id = %context.id, "the port proxy exited and will be restarted");
        self.next = Some(Instant::now() + self.backoff.next_delay(started_at.elapsed()));
    }

    /// Restarts the proxy if that is due.
    pub(super) fn restart_proxy_if_due(&mut self, context: &ShimContext, now: Instant) {
        if self.next.is_none_or(|restart_at| now < restart_at) {
            return;
        }
        self.next = None;
        // If the shim holds the IPv6 listening sockets, do not restart the userland proxy now. It is started on demand when the next client
        // connects.
        if self.ipv6_listeners.is_none() {
            self.start_proxy(context);
        }
    }

    /// Starts the proxy process.
    pub(super) fn start_proxy(&mut self, context: &ShimContext) {
        match spawn_proxy(context, self.ipv6_listeners.as_ref()) {
            Ok(stream) => self.listening = Some((stream, Instant::now())),
            Err(error) => {
                self.next = Some(Instant::now() + self.backoff.next_delay(Duration::ZERO));
                tracing::warn!(container.id = %context.id, error = %DisplayChain(&error), "cannot start the proxy for the published ports");
            }
        }
    }
}

/// Starts the proxy for a container's ports, or only for `listeners`, and waits until it listens.
fn spawn_proxy(context: &ShimContext, listeners: Option<&Ipv6Listeners>) -> Result<UnixStream> {
    let spawn_helper = || -> io::Result<UnixStream> {
        let (shim_end, helper_end) = UnixStream::pair()?;
        let helper = Helper::new("skep-ports").args(["__ports"]).args(context.roots.helper_arguments(&context.id));
        helper.spawn_detached(Some(context.mounts.as_fd()), Some(helper_end.as_fd()))?;
        drop(helper_end);
        listeners.map_or(Ok(()), |listeners| send_listeners(&shim_end, listeners))?;
        Ok(shim_end)
    };
    let shim_end = spawn_helper().map_err(Error::syscall_error("start the proxy for the published ports"))?;
    let mut response = String::new();
    let read_result = BufReader::new(&shim_end).read_line(&mut response);
    match (read_result, response.trim_end()) {
        (Ok(1..), "") => Ok(shim_end),
        (Ok(1..), error_message) => Err(Error::Refused(error_message.to_owned())),
        (Ok(0), _) => Err(Error::Refused("the proxy for the published ports was killed: see shims.log".to_owned())),
        (Err(error), _) => Err(Error::syscall_error("read (from the port proxy)")(error)),
    }
}

/// Maximum number of sockets per message.
const SOCKETS_MAX: usize = 8;

/// Passes the IPv6 listening sockets of the published ports to the userland proxy over `stream`, in batches. Each message has the payload
/// `more`, except the last, whose payload is empty.
fn send_listeners(stream: &UnixStream, listeners: &Ipv6Listeners) -> io::Result<()> {
    let sockets = listeners.sockets();
    let count = sockets.chunks(SOCKETS_MAX).len();
    let mut messages = (1..).zip(sockets.chunks(SOCKETS_MAX));
    messages.try_for_each(|(message_number, chunk)| {
        let continuation_marker: &[u8] = if message_number < count { b"more" } else { b"" };
        descriptors::send_with_fds(stream, continuation_marker, chunk)
    })
}

/// Receives what [`send_listeners`] sent.
fn receive_listeners(stream: &UnixStream) -> io::Result<Vec<OwnedFd>> {
    let mut sockets = Vec::new();
    loop {
        let (continuation_marker, fds) = descriptors::receive_with_fds(stream)?;
        sockets.extend(fds);
        if continuation_marker.is_empty() {
            return Ok(sockets);
        }
    }
}

/// The proxy's entry point; returns its exit code. Its standard input is the mount namespace that has the user's
/// network, and its standard output is the socket to the shim.
pub(crate) fn main(roots: &Roots, container_id: &str) -> i32 {
    shim_log::init(&roots.root);
    nix::sys::prctl::set_name(c"skep-ports").ok();
    let run_proxy = || -> Result<()> {
        setns(io::stdin(), CloneFlags::CLONE_NEWNS).map_err(|errno| Error::syscall_error("setns")(errno.into()))?;
        let shim_socket = io::stdout().as_fd().try_clone_to_owned().map_err(Error::syscall_error("dup"))?;
        let shim_socket = UnixStream::from(shim_socket);
        let inherited_listeners =
            if skep_net::lacks_network_admin_rights() { Ok(Vec::new()) } else { receive_listeners(&shim_socket) };
        let inherited_listeners = inherited_listeners.map_err(Error::syscall_error("take over the published ports"))?;
        let net = Net::open(NetPaths::new(&roots.root, &roots.run_root))?;
        Ok(skep_net::run_userland_proxy(net, SandboxId::new(container_id)?, inherited_listeners, shim_socket)?)
    };
    match run_proxy() {
        Ok(()) => 0,
        Err(error) => {
            tracing::error!(container.id = %container_id, error = %DisplayChain(&error), "the proxy for the published ports failed");
            1
        }
    }
}
