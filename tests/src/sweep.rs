//! Removes everything that a lab created, given only its directory name, so that it also works for a lab whose process was killed.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, Once, PoisonError};
use std::thread;
use std::time::Duration;

use nix::fcntl::{Flock, FlockArg};
use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::namespace::identity;

/// Where labs live. Not /tmp, which may be in memory.
pub const BASE: &str = "/var/tmp/skep-lab";

static LIVE: Mutex<Vec<(u32, PathBuf)>> = Mutex::new(Vec::new());
static WATCH: Once = Once::new();
static INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// The number of a lab, held until dropped: no other process uses it meanwhile.
pub struct Claim {
    /// The number, from 1 to 200.
    pub number: u32,
    /// The directory that holds everything of the lab.
    pub directory: PathBuf,
    _lock: Flock<File>,
}

impl Claim {
    /// Claims a free number, after removing any leftovers of a killed process that used it.
    ///
    /// # Errors
    /// When the directory cannot be made or all numbers are taken.
    pub fn take() -> anyhow::Result<Self> {
        // One directory for the whole host, regardless of TMPDIR, because the numbers also name cgroups.
        let base = PathBuf::from(BASE);
        for number in 1..=200 {
            let path = base.join(format!("{number}.lock"));
            let file = match fs::create_dir_all(&base).and_then(|()| File::create(&path)) {
                // The last lab of another process has just removed the directory.
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::AlreadyExists) => continue,
                file => file?,
            };
            let Ok(lock) = Flock::lock(file, FlockArg::LockExclusiveNonblock) else {
                continue;
            };
            // The previous holder unlinks the file before unlocking it, and a lock on an unlinked file excludes no other process.
            if identity(&path) != identity(&PathBuf::from(format!("/proc/self/fd/{}", lock.as_raw_fd()))) {
                continue;
            }
            let directory = base.join(number.to_string());
            sweep(number, &directory);
            fs::create_dir_all(&directory)?;
            watch_signals();
            live().push((number, directory.clone()));
            return Ok(Self { number, directory, _lock: lock });
        }
        anyhow::bail!("200 labs are running already");
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        // After an interrupt, the signal thread cleans up the lab and sets the exit code.
        stop_if_interrupted();
        sweep(self.number, &self.directory);
        live().retain(|(number, _)| *number != self.number);
        // Removing the base directory fails while another lab exists.
        if let Some(base) = self.directory.parent() {
            fs::remove_file(base.join(format!("{}.lock", self.number))).ok();
            fs::remove_dir(base).ok();
        }
    }
}

fn live() -> std::sync::MutexGuard<'static, Vec<(u32, PathBuf)>> {
    LIVE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Blocks forever once the process has been interrupted: nothing may be created during the cleanup.
pub fn stop_if_interrupted() {
    while INTERRUPTED.load(Ordering::SeqCst) {
        thread::park();
    }
}

fn watch_signals() {
    WATCH.call_once(|| {
        let Ok(mut signals) = Signals::new([SIGINT, SIGTERM, SIGHUP]) else {
            return;
        };
        thread::spawn(move || {
            if let Some(signal) = signals.forever().next() {
                INTERRUPTED.store(true, Ordering::SeqCst);
                // Repeat, in case a thread was in the middle of creating something.
                for _ in 0..100 {
                    for (number, directory) in live().iter() {
                        sweep(*number, directory);
                    }
                    thread::sleep(Duration::from_millis(100));
                    if live().iter().all(|(_, directory)| !directory.exists()) {
                        break;
                    }
                }
                std::process::exit(128 + signal);
            }
        });
    });
}

/// The cgroup that holds all cgroups of lab `number`, below the root of every hierarchy.
#[must_use]
pub fn cgroup_name(number: u32) -> String {
    format!("skep-lab{number}")
}

/// Ends all processes of the lab, then removes its mounts, cgroups and files.
pub fn sweep(number: u32, directory: &Path) {
    let namespaces: HashSet<(u64, u64)> = held_namespaces(directory);
    for _ in 0..50 {
        let processes = processes_of(number, directory, &namespaces);
        if processes.is_empty() {
            break;
        }
        for pid in processes {
            kill(Pid::from_raw(pid), Signal::SIGKILL).ok();
        }
        // Under cgroup v1, a frozen process dies only when it is thawed.
        for cgroup in cgroups_below(&Path::new("/sys/fs/cgroup/freezer").join(cgroup_name(number))) {
            fs::write(cgroup.join("freezer.state"), "THAWED").ok();
        }
        thread::sleep(Duration::from_millis(20));
    }
    for mount in mounts_below(directory).iter().rev() {
        umount2(mount, MntFlags::MNT_DETACH).ok();
    }
    for hierarchy in hierarchies() {
        remove_cgroup(&hierarchy.join(cgroup_name(number)));
    }
    fs::remove_dir_all(directory).ok();
}

/// The namespaces that files of the lab hold.
#[must_use]
pub fn held_namespaces(directory: &Path) -> HashSet<(u64, u64)> {
    mounts_below(directory)
        .iter()
        .filter(|path| matches!(path.file_name().and_then(|name| name.to_str()), Some("net" | "uts")))
        .filter_map(|path| identity(path))
        .collect()
}

/// Processes that run in a namespace or a cgroup of the lab, or name its directory in arguments or environment.
#[must_use]
pub fn processes_of(number: u32, directory: &Path, namespaces: &HashSet<(u64, u64)>) -> Vec<i32> {
    let name = cgroup_name(number);
    let inside = format!("/{name}/");
    let at = format!("/{name}");
    let dir_prefix = format!("{}/", directory.display());
    let self_pid = i32::try_from(std::process::id()).unwrap_or(0);
    pids()
        .into_iter()
        .filter(|pid| *pid != self_pid)
        .filter(|pid| {
            let process = PathBuf::from(format!("/proc/{pid}"));
            let text = |file: &str| {
                fs::read(process.join(file))
                    .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
                    .unwrap_or_default()
            };
            let namespace =
                |file: &str| identity(&process.join("ns").join(file)).is_some_and(|id| namespaces.contains(&id));
            text("cgroup").lines().any(|line| line.contains(&inside) || line.ends_with(&at))
                || namespace("net")
                || namespace("uts")
                || text("cmdline").contains(&dir_prefix)
                || text("environ").contains(&format!("SKEP_RUN_ROOT={dir_prefix}"))
        })
        .collect()
}

/// The PIDs of all processes.
#[must_use]
pub fn pids() -> Vec<i32> {
    let Ok(entries) = fs::read_dir("/proc") else {
        return Vec::new();
    };
    entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).collect()
}

/// Mount points at or below `directory`, outermost first.
#[must_use]
pub fn mounts_below(directory: &Path) -> Vec<PathBuf> {
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    table
        .lines()
        .filter_map(|line| line.split(' ').nth(4))
        .map(|path| PathBuf::from(path.replace("\\040", " ")))
        .filter(|path| path.starts_with(directory))
        .collect()
}

/// The roots of all cgroup hierarchies that are mounted.
#[must_use]
pub fn hierarchies() -> Vec<PathBuf> {
    let table = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    table
        .lines()
        .filter_map(|line| {
            let mut fields = line.split(' ');
            let (_, path, kind) = (fields.next()?, fields.next()?, fields.next()?);
            kind.starts_with("cgroup").then(|| PathBuf::from(path))
        })
        .collect()
}

/// Cgroups below `cgroup`, deepest first, itself included.
#[must_use]
pub fn cgroups_below(cgroup: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    if let Ok(entries) = fs::read_dir(cgroup) {
        for entry in entries.flatten() {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                found.extend(cgroups_below(&entry.path()));
            }
        }
        found.push(cgroup.to_owned());
    }
    found
}

fn remove_cgroup(cgroup: &Path) {
    for path in cgroups_below(cgroup) {
        // A cgroup stays busy for a moment after its last process has ended.
        for _ in 0..50 {
            if fs::remove_dir(&path).is_ok() || !path.exists() {
                break;
            }
            thread::sleep(Duration::from_millis(10));
        }
    }
}
