//! Moves the proxy process to the ingress network, and drops its privileges and its access to the file system.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::mpsc;
use std::thread;

use caps::CapSet;
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{self, Gid, Uid};
use socket2::{Domain, Socket, Type};

/// The proxy's user and group ID. Not `nobody`, whose other processes could signal the proxy and be signalled by it.
const USER_ID: u32 = 65533;
/// The file size limit of the proxy process. It bounds the logs even if the proxy is compromised.
const MAX_FILE_BYTES: u64 = 64 << 20;
/// Tasks accept only this TTL at their route ports, because no routed packet has it.
const TASK_TTL: u32 = 255;
/// Sysctls that let the proxy reuse ports in `TIME_WAIT` and use more ephemeral ports. Without them, a node's proxy could open only 470
/// connections per second to a task that leaves closing them to the proxy.
const INGRESS_SYSCTLS: [(&str, &str); 2] = [("tcp_tw_reuse", "1"), ("ip_local_port_range", "1024 65535")];

/// Sets the proxy's file size, core dump and open file limits. Returns the open file limit.
pub(super) fn set_resource_limits() -> io::Result<u64> {
    SigSet::from(Signal::SIGXFSZ).thread_block()?;
    let file_bytes = getrlimit(Resource::RLIMIT_FSIZE)?.1.min(MAX_FILE_BYTES);
    setrlimit(Resource::RLIMIT_FSIZE, file_bytes, file_bytes)?;
    setrlimit(Resource::RLIMIT_CORE, 0, 0)?;
    let (soft_limit, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE)?;
    // Raising the soft limit can fail, because the hard limit may be above `fs.nr_open`.
    Ok(setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit).map_or(soft_limit, |()| hard_limit))
}

/// Sets `no_new_privs`, and clears the bounding and inheritable capability sets. These settings are per thread, so they must be applied
/// before any other thread starts.
pub(super) fn forbid_new_privileges() -> io::Result<()> {
    prctl::set_no_new_privs()?;
    for capability in caps::runtime::thread_all_supported() {
        caps::drop(None, CapSet::Bounding, capability).map_err(io::Error::other)?;
    }
    caps::clear(None, CapSet::Inheritable).map_err(io::Error::other)
}

/// Leaves a thread in the current network namespace, and returns a function that gets sockets from it.
pub(super) fn spawn_host_socket_thread() -> io::Result<impl Fn(Domain) -> io::Result<Socket> + Send + Sync> {
    let (request_sender, request_receiver) = mpsc::channel::<(Domain, mpsc::SyncSender<io::Result<Socket>>)>();
    thread::Builder::new().name("host-sockets".to_owned()).spawn(move || {
        for (domain, reply_sender) in request_receiver {
            reply_sender.send(Socket::new(domain, Type::STREAM, None)).ok();
        }
    })?;
    Ok(move |domain| {
        let (reply_sender, socket_receiver) = mpsc::sync_channel(1);
        request_sender.send((domain, reply_sender)).map_err(io::Error::other)?;
        socket_receiver.recv().map_err(io::Error::other)?
    })
}

/// Moves this thread, and the threads that it later starts, into the ingress network namespace.
pub(super) fn enter_ingress_namespace(path: &Path) -> io::Result<()> {
    setns(File::open(path)?, CloneFlags::CLONE_NEWNET)?;
    for (name, value) in INGRESS_SYSCTLS {
        if let Err(error) = fs::write(format!("/proc/sys/net/ipv4/{name}"), value) {
            tracing::warn!(%error, "cannot set net.ipv4.{name}; the proxy may run out of source ports under load");
        }
    }
    Ok(())
}

/// Changes the root directory to `empty_directory` and drops root's IDs. This applies to all threads, because they share the root directory
/// and libc changes the IDs of each.
pub(super) fn drop_privileges(empty_directory: &Path) -> io::Result<()> {
    skep_common::files::make_directory(empty_directory).map_err(|error| error.source)?;
    unistd::chroot(empty_directory)?;
    unistd::chdir("/")?;
    let (user, group) = (Uid::from_raw(USER_ID), Gid::from_raw(USER_ID));
    unistd::setgroups(&[])?;
    unistd::setresgid(group, group, group)?;
    unistd::setresuid(user, user, user)?;
    prctl::set_dumpable(false)?;
    match caps::read(None, CapSet::Permitted).map_err(io::Error::other)?.is_empty() {
        true => Ok(()),
        false => Err(io::Error::other("capabilities survive a change of user; start the agent without securebits")),
    }
}

/// Creates a TCP socket for connecting to a backend task, with its TTL set to `TASK_TTL`. A task's route ports accept only packets with
/// that TTL, which no routed packet has.
pub(super) fn task_socket(domain: Domain) -> io::Result<Socket> {
    let socket = Socket::new(domain, Type::STREAM, None)?;
    socket.set_ttl_v4(TASK_TTL)?;
    Ok(socket)
}
