//! `agent`: runs this node's swarm agent in the foreground.
//!
//! `swarm init` and `swarm join` start the agent in the background; after a reboot, systemd or the user starts it. Containers keep running
//! whenever the agent exits, and the next agent process resumes managing them.

mod api_child;
mod systemd;

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use skep_common::{duration, waiting};
use skep_engine::agent::{WATCHDOG_TIMEOUT, liveness};
use skep_engine::swarm::maintenance::ImageGcPolicy;
use skep_engine::swarm::membership::serve::{AgentExit, AgentOptions};
use skep_image::PullOptions;

use self::systemd::Systemd;
use crate::args::system::Agent;
use crate::context::{self, Node};
use crate::install::servers;

/// How often freed heap memory is returned to the kernel.
const TRIM_INTERVAL: Duration = Duration::from_secs(60);
/// The minimum watchdog timeout. With a shorter one, a healthy agent loop would count as stalled.
const WATCHDOG_TIMEOUT_MIN: Duration = Duration::from_secs(3);

/// Implements `skep agent`. Drops `log_flush_guard` to flush the log before the agent exits or restarts.
pub(super) fn run_agent<L>(node: &Node, args: &Agent, log_flush_guard: L) -> Result<i32> {
    node.engine().require_root()?;
    let min_age = Duration::from_nanos(args.image_gc_min_age.unsigned_abs());
    let image_gc = ImageGcPolicy::new(args.image_gc_high, args.image_gc_low, min_age)
        .context("invalid --image-gc-low or --image-gc-high (SKEP_IMAGE_GC_LOW, SKEP_IMAGE_GC_HIGH)");
    let image_gc = if args.no_image_gc { None } else { optional("image collection", image_gc) };
    let binary_path = context::current_binary()?;
    // Leave the caller's session, so that closing the terminal does not kill the agent.
    nix::unistd::setsid().ok();
    if args.exit_when_idle {
        // A short-lived command started the agent, so the agent leaves that command's systemd unit.
        skep_runtime::kernel::cgroup::leave_callers_unit();
    }
    skep_net::raise_open_file_limit();
    spawn_memory_trimmer(TRIM_INTERVAL);
    // An agent started by a skep command, not by systemd, has merely inherited `NOTIFY_SOCKET` and must not use it.
    let notify_socket = std::env::var_os("NOTIFY_SOCKET").filter(|_| !args.exit_when_idle);
    let systemd_notifier = notify_socket
        .as_deref()
        .and_then(|path| optional("systemd", Systemd::open(path).map(Arc::new).context("cannot use NOTIFY_SOCKET")));
    let watchdog_timeout = start_watchdog(node, args, systemd_notifier.clone());
    optional("API server upgrade", spawn_server_restart(binary_path.clone()));
    if args.api {
        optional(api_child::FEATURE, api_child::spawn_api_supervisor(node, args));
    } else if args.api_group.is_some() || args.api_mode.is_some() {
        bail!("--api-group and --api-mode require --api");
    }
    let ready_notifier = systemd_notifier.clone();
    let agent_options = AgentOptions {
        registries: Box::new(|| PullOptions::for_environment(&context::registry_environment())),
        time_scale: time_scale_from_env(),
        advertised: args.advertised.parse_labels_and_resources().map_err(|error| anyhow!(error))?,
        exit_when_idle: args.exit_when_idle,
        // Keep running with `--api`, because the API would exit with the agent. Do the same under systemd, because `swarm join` would start
        // another agent before systemd restarted this one.
        stays: args.api || notify_socket.is_some(),
        metrics: args.metrics.clone(),
        binary: Some(binary_path.clone()),
        image_gc,
        started: Box::new(move || {
            if let Some(systemd_notifier) = ready_notifier {
                systemd_notifier.notify_ready(watchdog_timeout);
            }
        }),
    };
    let exit_reason = context::run_on_agent_runtime(async { Ok(node.engine().serve_swarm(agent_options).await?) })?;
    if let Some(systemd_notifier) = systemd_notifier {
        systemd_notifier.stop_watchdog();
    }
    drop(log_flush_guard);
    let binary_path = skep_engine::installation::release::installed_binary(&binary_path);
    match exit_reason {
        AgentExit::Stopped => Ok(0),
        // `exec` keeps the process ID, so this works with and without a service manager.
        AgentExit::Restart => Err(Command::new(&binary_path).args(std::env::args_os().skip(1)).exec())
            .with_context(|| format!("cannot execute the upgraded binary {}", binary_path.display())),
    }
}

/// Completes an upgrade by restarting outdated API servers on a background thread. The new agent does this, because the agent that carried
/// out `swarm upgrade` is of the previous release.
fn spawn_server_restart(binary: PathBuf) -> Result<()> {
    let restart_servers = move || match servers::restart_outdated(&binary) {
        Ok(warnings) => warnings.iter().for_each(|warning| tracing::warn!("{warning}")),
        Err(error) => tracing::warn!(%error, "cannot look for outdated API servers"),
    };
    thread::Builder::new().name("upgrade".to_owned()).spawn(restart_servers).map(drop).context("cannot start a thread")
}

/// Reports the failure of a feature without which the agent can run.
fn optional<T>(feature: &'static str, result: Result<T>) -> Option<T> {
    result.inspect_err(|error| liveness().set_feature_error(feature, Some(format!("{error:#}")))).ok()
}

/// Starts the agent's watchdog thread. Returns the watchdog timeout to give systemd, or `None` if systemd must not restart a stalled agent.
fn start_watchdog(node: &Node, args: &Agent, systemd: Option<Arc<Systemd>>) -> Option<Duration> {
    let default_timeout = systemd::unit_watchdog_timeout().unwrap_or_else(|| waiting::scaled(WATCHDOG_TIMEOUT));
    let configured_timeout =
        args.watchdog_timeout.as_deref().and_then(|text| optional("watchdog", parse_watchdog_timeout(text)));
    let watchdog_timeout = configured_timeout
        .filter(|watchdog_timeout| !watchdog_timeout.is_zero())
        .unwrap_or(default_timeout)
        .max(WATCHDOG_TIMEOUT_MIN);
    let feed_watchdog = move || systemd.iter().for_each(|systemd| systemd.feed_watchdog());
    optional(
        "watchdog",
        node.engine().start_agent_watchdog(watchdog_timeout, feed_watchdog).context("cannot start its thread"),
    )?;
    (configured_timeout != Some(Duration::ZERO)).then_some(watchdog_timeout)
}

fn parse_watchdog_timeout(text: &str) -> Result<Duration> {
    let timeout = duration::parse_nanoseconds(text).ok().and_then(|ns| ns.try_into().ok()).map(Duration::from_nanos);
    timeout.filter(|timeout| timeout.is_zero() || *timeout >= WATCHDOG_TIMEOUT_MIN).with_context(|| {
        format!(
            "--watchdog-timeout (SKEP_WATCHDOG_TIMEOUT) must be 0 or at least 3s, not {text:?}; the default is used"
        )
    })
}

/// Starts a thread that returns freed heap memory to the kernel: once shortly after startup, then every `interval`.
pub(super) fn spawn_memory_trimmer(interval: Duration) {
    const FIRST_TRIM_DELAY: Duration = Duration::from_secs(3);
    skep_runtime::kernel::share_heaps();
    let trim_loop = move || {
        thread::sleep(FIRST_TRIM_DELAY);
        loop {
            skep_runtime::kernel::trim_memory();
            thread::sleep(interval);
        }
    };
    if let Err(error) = thread::Builder::new().name("memory".to_owned()).spawn(trim_loop) {
        tracing::warn!(%error, "cannot start the memory trimming thread; unused memory will not be released");
    }
}

/// By how much `SKEP_TIME_SCALE` stretches the swarm's time limits, for slow (emulated) machines.
pub(super) fn time_scale_from_env() -> Option<f64> {
    std::env::var("SKEP_TIME_SCALE").ok().and_then(|text| text.parse().ok())
}
