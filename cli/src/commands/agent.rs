//! `agent`: this node's part in the swarm, in the foreground.
//!
//! `swarm init` and `swarm join` start it detached; systemd or a person starts it after a reboot. Containers do not
//! depend on it: it may end at any time, and the next one adopts them.

mod api_child;

use std::ffi::OsStr;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use skep_engine::swarm::serve::{AgentExit, Serving};
use skep_image::PullOptions;

use crate::args::system::Agent;
use crate::context::{self, Node};

/// How often what a burst of tasks took is given back.
const PAUSE: Duration = Duration::from_secs(60);

/// `agent`. `log` is dropped, which flushes it, before the agent exits or restarts.
pub(super) fn run<L>(node: &Node, args: &Agent, log: L) -> Result<i32> {
    node.engine().require_root()?;
    let binary = context::own_program()?;
    // Out of the session of whoever started it: a terminal that closes takes its session with it.
    nix::unistd::setsid().ok();
    if args.exit_when_idle {
        // A command has started it, and is soon over.
        skep_runtime::kernel::cgroup::leave_callers_unit();
    }
    skep_net::have_descriptors();
    keep_memory_small(PAUSE);
    if args.api {
        api_child::serve(node, args)?;
    } else if args.api_group.is_some() || args.api_mode.is_some() {
        bail!("--api-group and --api-mode say who may use the API: ask for it with --api");
    }
    // One that a command has started has only inherited it.
    let systemd = std::env::var_os("NOTIFY_SOCKET").filter(|_| !args.exit_when_idle);
    let serving = Serving {
        registries: Box::new(|| PullOptions::for_environment(&context::environment())),
        time_scale: time_scale(),
        advertised: args.advertised.request().map_err(|error| anyhow!(error))?,
        exit_when_idle: args.exit_when_idle,
        // The API ends with it. And before systemd has started the next, a `swarm join` would start one of its own.
        stays: args.api || systemd.is_some(),
        metrics: args.metrics.clone(),
        started: Box::new(move || {
            if let Some(Err(error)) = systemd.as_deref().map(say_ready) {
                tracing::warn!(%error, "systemd is not told that the agent has started");
            }
        }),
    };
    let exit = context::serve(async { Ok(node.engine().serve_swarm_from(serving, binary.clone()).await?) })?;
    drop(log);
    match exit {
        AgentExit::Stopped => Ok(0),
        // The process id stays, so this works with and without a service manager.
        AgentExit::Restart => Err(Command::new(&binary).args(std::env::args_os().skip(1)).exec())
            .with_context(|| format!("cannot execute the upgraded binary {}", binary.display())),
    }
}

/// As sd_notify(3).
fn say_ready(socket: &OsStr) -> std::io::Result<()> {
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(b"READY=1", &address).map(drop)
}

/// Gives the machine back what reading the command line took, and from time to time what a burst of work did.
pub(super) fn keep_memory_small(pause: Duration) {
    const FIRST: Duration = Duration::from_secs(3);
    skep_runtime::kernel::share_heaps();
    let trim = move || {
        thread::sleep(FIRST);
        loop {
            skep_runtime::kernel::trim_memory();
            thread::sleep(pause);
        }
    };
    if let Err(error) = thread::Builder::new().name("memory".to_owned()).spawn(trim) {
        tracing::warn!(%error, "memory that is not used is kept");
    }
}

/// By how much `SKEP_TIME_SCALE` stretches the swarm's time limits, for slow (emulated) machines.
fn time_scale() -> Option<f64> {
    std::env::var("SKEP_TIME_SCALE").ok().and_then(|text| text.parse().ok())
}
