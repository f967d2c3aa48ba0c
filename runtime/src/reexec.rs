//! Dispatches the hidden commands that this program runs when it re-executes itself.
//!
//! | argument | started by | does |
//! |---|---|---|
//! | `__shim ROOT RUN_ROOT CGROUP_PARENT ID` | `start` | [`crate::shim`] |
//! | `__exec ROOT RUN_ROOT CGROUP_PARENT ID` | `exec` | [`crate::streams::exec::helper`] |
//! | `__log ROOT RUN_ROOT CGROUP_PARENT ID first\|again` | a shim whose log may take its time | [`crate::logs::remote`] |
//! | `__ports ROOT RUN_ROOT CGROUP_PARENT ID` | a shim, for an ordinary user, or for clients over IPv6 | [`crate::shim::ports`] |
//! | `__socket ROOT RUN_ROOT CGROUP_PARENT ID` | `start`, if the API socket is mounted | [`crate::docker_paths::activator`] |
//! | `__keeper ROOT RUN_ROOT` | the first command of an ordinary user | [`crate::rootless`] |
//! | `__compress FILE` | the process that rotated it | [`crate::logs::file`] |
//! | `-- PROGRAM ARGUMENT…`, called `/sbin/docker-init` | a container's first process | [`crate::kernel::init`] |
//! | `__proxy ROOT RUN_ROOT NAMESPACE` | the agent | [`EngineHelper::Proxy`] |
//! | `__backup` | a backup, restore or prune | [`EngineHelper::Backup`] |
//! | `__watchdog MODE ROOT RUN_ROOT` | an agent that is being upgraded | [`EngineHelper::Watchdog`] |
//! | `FLAGS api --listen-stdin` | the socket activator | [`crate::docker_paths::installed_api`] |

use std::ffi::OsString;
use std::io::Write;
use std::path::PathBuf;
use std::sync::OnceLock;

use crate::docker_paths::{activator, installed_api};
use crate::kernel::{init, sys};
use crate::logs::{file, remote};
use crate::records::roots::Roots;
use crate::streams::exec::helper;
use crate::{rootless, shim};

/// A helper whose code is in `skep-engine`. Only for that crate.
#[doc(hidden)]
#[derive(Debug)]
pub enum EngineHelper<'a> {
    /// The HTTP proxy, with the arguments after its command.
    Proxy(&'a [OsString]),
    /// The helper process that runs a volume backup, restore or prune.
    Backup,
    /// The process that rolls back a failed agent upgrade. Holds the command-line arguments that follow the `__watchdog` subcommand.
    Watchdog(&'a [OsString]),
}

static RUN_ENGINE_HELPER: OnceLock<fn(EngineHelper<'_>) -> i32> = OnceLock::new();

/// Sets the function that runs the helpers of `skep-engine`. Only for that crate.
#[doc(hidden)]
pub fn register_engine_helpers(run_helper: fn(EngineHelper<'_>) -> i32) {
    RUN_ENGINE_HELPER.set(run_helper).ok();
}

/// If skep re-executed this binary as a helper process, such as a container shim, runs that helper and returns its exit code. The `agent`
/// subcommand is not handled here. A program that sets itself as the swarm agent's binary must handle it, or call `skep_engine::dispatch`
/// instead.
///
/// Must be called first in `main`: a shim forks, so no thread may have been started. From here on, child processes do
/// not inherit the caller's descriptors above the standard streams.
#[expect(clippy::disallowed_methods, reason = "the arguments of this process name the helper")]
pub fn dispatch() -> Option<i32> {
    if let Some(code) = dispatch_hidden_commands() {
        return Some(code);
    }
    installed_api::require();
    let arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    // Paths need not be UTF-8, and are taken from `arguments`.
    match arguments.iter().map(|argument| argument.to_str().unwrap_or_default()).collect::<Vec<_>>()[..] {
        ["--root", _, "--run-root", _, "--cgroup-parent", _, "--log-level", _, "api", "--listen-stdin"] => {
            Some(report_failure(&format!("cannot serve the Engine API: {}", installed_api::exec(&arguments))))
        }
        _ => None,
    }
}

/// Like [`dispatch`], for a binary that implements the command `api` itself, as `skep` does.
#[expect(
    clippy::disallowed_methods,
    reason = "hidden commands are arguments of this process, before any other is read"
)]
pub fn dispatch_hidden_commands() -> Option<i32> {
    // If this fails, the long-lived helpers still close the inherited descriptors.
    sys::set_close_on_exec_from(3).ok();
    sys::reset_sigchld();
    let mut arguments = std::env::args_os();
    if arguments.next().is_some_and(|name| name == init::NAME) {
        return Some(init::main(arguments));
    }
    let arguments: Vec<OsString> = arguments.take(7).collect();
    match arguments.first()?.to_str()? {
        "__shim" => Some(match parse_roots_and_id(&arguments) {
            Some((roots, id)) => shim::main(roots, id),
            None => 125,
        }),
        "__exec" => Some(match parse_roots_and_id(&arguments) {
            Some((roots, id)) => helper::main(&roots, &id),
            None => 125,
        }),
        "__log" => Some(match parse_roots_and_id(&arguments) {
            Some((roots, id)) => remote::main(&roots, &id, arguments.get(5).is_some_and(|arg| arg == "again")),
            None => 125,
        }),
        "__ports" => Some(match parse_roots_and_id(&arguments) {
            Some((roots, id)) => shim::ports::main(&roots, &id),
            None => 125,
        }),
        "__socket" => Some(parse_roots_and_id(&arguments).map_or(125, |(roots, id)| activator::main(&roots, &id))),
        "__keeper" => Some(match arguments.as_slice() {
            [_, root, run_root] => {
                rootless::main(&Roots { root: root.into(), run_root: run_root.into(), ..Roots::default() })
            }
            _ => 125,
        }),
        "__compress" => Some(match arguments.get(1).map(|path| file::compress_rotated_file(path.as_ref())) {
            Some(Ok(())) => 0,
            _ => 1,
        }),
        "__proxy" => Some(run_engine_helper(EngineHelper::Proxy(&arguments[1..]))),
        "__watchdog" => Some(run_engine_helper(EngineHelper::Watchdog(&arguments[1..]))),
        "__backup" => Some(run_engine_helper(EngineHelper::Backup)),
        _ => None,
    }
}

fn run_engine_helper(helper: EngineHelper<'_>) -> i32 {
    match RUN_ENGINE_HELPER.get() {
        Some(run_helper) => run_helper(helper),
        None => report_failure("this program cannot run the proxy or backups: link it with skep-engine"),
    }
}

/// Prints why a helper cannot run, and returns its exit code.
fn report_failure(message: &str) -> i32 {
    writeln!(std::io::stderr(), "{message}").ok();
    125
}

fn parse_roots_and_id(arguments: &[OsString]) -> Option<(Roots, String)> {
    let [_, root, run_root, cgroup_parent, id, ..] = arguments else { return None };
    let id = id.to_str().filter(|id| skep_common::names::is_id(id))?.to_owned();
    let cgroup_parent = cgroup_parent.to_str()?.to_owned();
    Some((Roots { root: PathBuf::from(root), run_root: PathBuf::from(run_root), cgroup_parent }, id))
}
