//! The backup helper: a re-executed process that does all repository work, so that its threads and memory stay out of the agent.
//!
//! The backup helper's standard input is a socket that carries one JSON message per line, in both directions. Secrets reach the helper only
//! through this socket.

use std::ffi::OsString;
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use std::{fs, thread};

use jiff::Timestamp;
use rustix::process::{Signal, set_parent_process_death_signal};
use serde::{Deserialize, Serialize};
use skep_image::Environment;
use skep_volumes::{Access, CheckOptions, CheckReport, NewSnapshot, Pass, Progress, Repository, Snapshot};

/// The first argument with which the engine re-executes the program. Its `main` must then call [`run_helper`].
pub(crate) const HELPER_COMMAND: &str = "__backup";

pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// A request to the backup helper. `Open` must be the first. Paths are `OsString`s, so that non-UTF-8 paths can be sent as JSON.
#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    Open { access: Access, create: bool },
    List,
    BackUp { source: OsString, is_live: bool, name: String, parent: Option<String>, tags: Vec<String>, time: Timestamp },
    Restore { id: String, target: OsString },
    FindDamaged { ids: Vec<String> },
    Remove { ids: Vec<String> },
    Check(CheckOptions),
    RepairNoticedDamage,
    Prune,
    PruneNow,
    PruneIfDue,
}

/// A message from the backup helper. Each request gets any number of `Progress` messages, followed by one of the other variants.
#[derive(Serialize, Deserialize)]
pub(super) enum Response {
    Progress(u64),
    Done(Outcome),
    Failed { message: String, is_retryable: bool },
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Outcome {
    pub(super) snapshots: Vec<Snapshot>,
    /// The IDs of damaged snapshots.
    pub(super) damaged: Vec<String>,
    pub(super) check: CheckReport,
}

pub(super) fn send_message(mut socket: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    socket.write_all(&line)
}

/// Runs the backup helper until its parent is gone, and returns the exit code. Call it before starting any thread.
pub fn run_helper(stdin: impl AsFd, environment: Environment) -> i32 {
    // Errors are ignored because these settings are optional. Even without the death signal, the parent's exit closes the socket.
    set_parent_process_death_signal(Some(Signal::KILL)).ok();
    nix::sys::prctl::set_name(c"skep-backup").ok();
    fs::write("/proc/self/oom_score_adj", "1000").ok();
    skep_runtime::lower_thread_priority();
    skep_runtime::kernel::share_heaps();
    i32::from(serve(stdin, environment).is_err())
}

fn serve(stdin: impl AsFd, environment: Environment) -> io::Result<()> {
    let socket = UnixStream::from(stdin.as_fd().try_clone_to_owned()?);
    let progress = Progress::default();
    let bytes = progress.bytes.clone();
    let (request_sender, request_rx) = mpsc::channel();
    let (response_sender, response_rx) = mpsc::channel();
    // The worker thread is not joined: the process must exit even if the worker is waiting for a server.
    thread::Builder::new().stack_size(8 << 20).spawn(move || {
        let mut opened_repository = None;
        for request in request_rx {
            let response = execute(request, &mut opened_repository, &environment, &progress).unwrap_or_else(|error| {
                Response::Failed { message: error.to_string(), is_retryable: error.is_retryable() }
            });
            response_sender.send(response).ok();
        }
    })?;
    // Once set, every request fails. Exiting would not tell the parent, because the hanging thread keeps the socket open.
    let mut has_hung = false;
    for line in BufReader::new(&socket).lines() {
        request_sender.send(serde_json::from_str(&line?)?).map_err(|_| io::ErrorKind::BrokenPipe)?;
        let response = loop {
            has_hung |= skep_volumes::is_directory_hanging();
            if has_hung {
                let message = "the file system of the backup repository does not respond: check its disk or its server";
                break Response::Failed { message: message.to_owned(), is_retryable: false };
            }
            let recv_result = response_rx.recv_timeout(PROGRESS_INTERVAL);
            send_message(&socket, &Response::Progress(bytes.load(Ordering::Relaxed)))?;
            if !matches!(recv_result, Err(RecvTimeoutError::Timeout)) {
                break recv_result.map_err(io::Error::other)?;
            }
        };
        send_message(&socket, &response)?;
    }
    Ok(())
}

fn execute(
    request: Request,
    open_repository: &mut Option<Repository>,
    environment: &Environment,
    progress: &Progress,
) -> skep_volumes::Result<Response> {
    let mut outcome = Outcome::default();
    match (request, open_repository.as_ref()) {
        (Request::Open { access, create }, _) => {
            *open_repository = Some(Repository::open(&access, environment, create)?)
        }
        (_, None) => {
            return Ok(Response::Failed { message: "the repository is not open".to_owned(), is_retryable: false });
        }
        (Request::List, Some(repository)) => {
            let snapshot_listing = repository.list()?;
            (outcome.snapshots, outcome.damaged) = (snapshot_listing.snapshots, snapshot_listing.unreadable);
        }
        (Request::BackUp { source, is_live, name, parent, tags, time }, Some(repository)) => {
            let copy_pass = if is_live { Pass::Live } else { Pass::Final };
            let new_snapshot = NewSnapshot { name, hostname: skep_common::procfs::hostname(), tags, time };
            outcome.snapshots.push(repository.back_up_after(
                parent.as_deref(),
                Path::new(&source),
                copy_pass,
                &new_snapshot,
                progress,
            )?);
        }
        (Request::Restore { id, target }, Some(repository)) => repository.restore(&id, Path::new(&target), progress)?,
        (Request::FindDamaged { ids }, Some(repository)) => {
            outcome.damaged = repository.damaged_among(&ids, progress)?
        }
        (Request::Remove { ids }, Some(repository)) => repository.remove_snapshots(&ids)?,
        (Request::Check(options), Some(repository)) => outcome.check = repository.check(&options, progress)?,
        (Request::RepairNoticedDamage, Some(repository)) => repository.repair_noticed_damage(progress)?,
        (Request::PruneNow, Some(repository)) => repository.prune_now()?,
        (Request::PruneIfDue, Some(repository)) if !repository.is_prune_due()? => {}
        (Request::Prune | Request::PruneIfDue, Some(repository)) => repository.prune()?,
    }
    Ok(Response::Done(outcome))
}
