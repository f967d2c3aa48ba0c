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

use std::ffi::OsString;
use std::path::PathBuf;

use crate::docker_paths::activator;
use crate::kernel::{init, sys};
use crate::logs::{file, remote};
use crate::records::roots::Roots;
use crate::streams::exec::helper;
use crate::{rootless, shim};

/// Runs a hidden command, if the arguments of this process name one; the result is the exit code.
///
/// Must be called first in `main`: a shim forks, so no thread may have been started. From here on, child processes do
/// not inherit the caller's descriptors above the standard streams.
#[expect(
    clippy::disallowed_methods,
    reason = "hidden commands are arguments of this process, before any other is read"
)]
pub fn dispatch() -> Option<i32> {
    // If this fails, the long-lived helpers still close them.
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
            Some((roots, id)) => remote::main(&roots, &id, arguments.get(5).is_some_and(|word| word == "again")),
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
        _ => None,
    }
}

fn parse_roots_and_id(arguments: &[OsString]) -> Option<(Roots, String)> {
    let [_, root, run_root, cgroup_parent, id, ..] = arguments else { return None };
    let id = id.to_str().filter(|id| skep_common::names::is_id(id))?.to_owned();
    let cgroup_parent = cgroup_parent.to_str()?.to_owned();
    Some((Roots { root: PathBuf::from(root), run_root: PathBuf::from(run_root), cgroup_parent }, id))
}
