//! One proxy process as the agent sees it: starting, finding, updating and killing it.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use skep_cluster_model::executor::ProxyEntries;
use skep_common::procfs::{self, ProcessStat};
use skep_proxy::process::{COMMAND, Client, Status, socket_directory, socket_path};
use skep_runtime::Roots;

use super::configuration::update_between;

/// The agent's binary, even after its file was replaced.
pub(super) const OWN_BINARY: &str = "/proc/self/exe";
/// How long a killed process is waited for.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A device and an inode.
pub(super) type FileId = (u64, u64);

pub(super) fn file_id(path: impl AsRef<Path>) -> Option<FileId> {
    fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

/// A proxy process. Dropping this leaves it running.
pub(super) struct Process {
    pub(super) id: ProcessId,
    pub(super) client: Client,
    pub(super) status: Status,
    /// The executable that the process runs, as reported by the kernel rather than by the proxy.
    pub(super) binary: Option<FileId>,
    pub(super) namespace: Option<FileId>,
    /// When this agent started or adopted the proxy process.
    pub(super) known_since: Instant,
    /// When the process is killed, even if it still has connections.
    pub(super) deadline: Option<Instant>,
    /// The reasons why the proxy cannot use some of its configuration entries.
    pub(super) problems: Vec<String>,
    entries: Option<ProxyEntries>,
    is_watched: bool,
}

impl Process {
    fn new(id: ProcessId, client: Client) -> Self {
        Self {
            binary: file_id(format!("/proc/{}/exe", id.pid)),
            namespace: file_id(format!("/proc/{}/ns/net", id.pid)),
            id,
            client,
            status: Status::default(),
            known_since: Instant::now(),
            deadline: None,
            problems: Vec::new(),
            entries: None,
            is_watched: false,
        }
    }

    /// Starts a process, which waits for [`Client::start`].
    pub(super) fn spawn(roots: &Roots, namespace: &Path, timeout: Duration) -> io::Result<Self> {
        let (agent_end, proxy_end) = UnixStream::pair()?;
        let client = Client::new(agent_end, timeout)?;
        let mut command = Command::new(OWN_BINARY);
        command.arg0("skep").arg(COMMAND).arg(&roots.root).arg(&roots.run_root).arg(namespace).env_clear();
        command.stdin(OwnedFd::from(proxy_end)).stdout(Stdio::null()).stderr(Stdio::null());
        let id = ProcessId::new(&roots.run_root, command.spawn()?.id().cast_signed());
        Ok(Self { binary: file_id(OWN_BINARY), namespace: file_id(namespace), ..Self::new(id, client) })
    }

    /// Connects to the running processes, and removes the sockets of dead ones.
    pub(super) fn find_all(run_root: &Path, timeout: Duration) -> io::Result<Vec<Self>> {
        let mut processes = Vec::new();
        for pid in list_sockets(run_root)? {
            let id = ProcessId::new(run_root, pid);
            match Client::connect(&id.socket, timeout) {
                Ok(client) => processes.push(Self::new(id, client)),
                Err(error) => match error.kind() {
                    ErrorKind::ConnectionRefused | ErrorKind::NotFound => _ = fs::remove_file(&id.socket),
                    ErrorKind::WouldBlock => id.kill(),
                    _ => return Err(error),
                },
            }
        }
        Ok(processes)
    }

    /// Sends the process the changes that bring its configuration to `entries`.
    pub(super) fn configure(&mut self, entries: &ProxyEntries) -> io::Result<()> {
        if self.entries.as_ref() != Some(entries) {
            // If the proxy has reported problems, send all entries instead of a diff, because only a complete update shows which problems
            // remain.
            let base_entries = self.entries.as_ref().filter(|_| self.problems.is_empty());
            self.problems = self.client.update(&update_between(base_entries, entries))?;
        }
        self.entries = Some(entries.clone());
        Ok(())
    }

    /// Unparks `monitor` when the process exits. If that cannot be arranged, the periodic check notices the exit.
    pub(super) fn notify_on_exit(&mut self, monitor: &Thread) {
        if self.is_watched {
            return;
        }
        let (Ok(socket), monitor) = (self.client.as_fd().try_clone_to_owned(), monitor.clone()) else { return };
        let wait_for_hangup = move || {
            let mut poll_fds = [PollFd::new(socket.as_fd(), PollFlags::empty())];
            while poll(&mut poll_fds, PollTimeout::NONE) == Err(Errno::EINTR) {}
            monitor.unpark();
        };
        self.is_watched = thread::Builder::new().name("proxy-exit".to_owned()).spawn(wait_for_hangup).is_ok();
    }
}

/// Identifies a process although process IDs are reused.
pub(super) struct ProcessId {
    pub(super) pid: i32,
    start_ticks: Option<u64>,
    socket: PathBuf,
}

impl ProcessId {
    fn new(run_root: &Path, pid: i32) -> Self {
        Self { pid, start_ticks: ProcessStat::of(pid).map(|stat| stat.start_ticks), socket: socket_path(run_root, pid) }
    }

    /// Kills the process if it still runs, reaps it if it is a child, and removes its socket.
    pub(super) fn kill(&self) {
        let (pid, start_time) = (Pid::from_raw(self.pid), Instant::now());
        let process_exists =
            || ProcessStat::of(self.pid).is_some_and(|stat| Some(stat.start_ticks) == self.start_ticks);
        while process_exists() && start_time.elapsed() < EXIT_TIMEOUT {
            kill(pid, Signal::SIGKILL).ok();
            // A proxy process found through its control socket can also be a child of the agent, if the agent has since executed a new
            // binary.
            if waitpid(pid, Some(WaitPidFlag::WNOHANG)).is_err() && procfs::start_ticks(self.pid).is_none() {
                break;
            }
            thread::sleep(EXIT_POLL_INTERVAL);
        }
        fs::remove_file(&self.socket).ok();
    }
}

/// The process IDs for which there is a control socket.
pub(super) fn list_sockets(run_root: &Path) -> io::Result<Vec<i32>> {
    let entries = match fs::read_dir(socket_directory(run_root)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let parse_pid = |entry: fs::DirEntry| entry.file_name().to_str()?.strip_suffix(".sock")?.parse().ok();
    Ok(entries.flatten().filter_map(parse_pid).collect())
}

/// Kills all proxy processes of a node.
pub fn kill_all(run_root: &Path) -> io::Result<()> {
    Process::find_all(run_root, Duration::ZERO)?.iter().for_each(|process| process.id.kill());
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn stale_proxy_socket_does_not_get_unrelated_process_killed() {
        let directory = tempfile::tempdir().unwrap();
        let run_root = directory.path();
        fs::create_dir(socket_directory(run_root)).unwrap();
        let pid = Command::new("sleep").arg("600").spawn().map(|child| child.id().cast_signed()).unwrap();
        let socket = socket_path(run_root, pid);
        tokio::net::UnixSocket::new_stream().unwrap().bind(&socket).unwrap();
        kill_all(run_root).unwrap();
        assert!(procfs::start_ticks(pid).is_some() && !socket.exists());

        let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        kill_all(run_root).unwrap();
        assert!(ProcessStat::of(pid).is_none() && !socket.exists());
    }
}
