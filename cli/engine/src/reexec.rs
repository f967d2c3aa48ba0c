//! The engine's helper processes, which [`crate::dispatch`] runs: the HTTP proxy, the backup helper, the upgrade watchdog and the agent.
#![expect(clippy::disallowed_methods, reason = "a helper process owns its arguments and standard streams")]

use std::ffi::OsString;

use skep_image::{Environment, PullOptions};
use skep_runtime::kernel::cgroup;
use skep_runtime::{EngineHelper, Roots};
use tracing_subscriber::EnvFilter;

use crate::docker::swarm::Advertised;
use crate::engine::Engine;
use crate::host::{proxy, volume_data};
use crate::swarm::membership::serve::AgentOptions;

/// Registers the entry points of the engine's helper processes with `skep_runtime` before `main` runs. Later would be too late, because
/// programs call `skep_runtime::dispatch` before any engine function. The runtime cannot call the helpers directly, because it cannot
/// depend on this crate.
// SAFETY: the C library calls each entry of this section as a C function. This one ignores its arguments, only stores a
// function pointer, and cannot unwind.
#[expect(unsafe_code, reason = "Rust has no safe way to run code before main")]
#[unsafe(link_section = ".init_array")]
#[used]
static REGISTER: extern "C" fn() = register;

extern "C" fn register() {
    skep_runtime::register_engine_helpers(run_helper);
}

/// Runs a helper or the agent, and returns its exit code, if skep has started this process as one.
///
/// Must be called first in `main`, before any thread is started. A program that implements the command `agent` itself calls
/// [`skep_runtime::dispatch`], which runs everything else.
pub fn dispatch() -> Option<i32> {
    skep_runtime::dispatch().or_else(|| {
        let arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
        // Paths need not be UTF-8, and are taken from `arguments`.
        let utf8_args: Vec<&str> = arguments.iter().map(|argument| argument.to_str().unwrap_or_default()).collect();
        let [
            "--log-level",
            log_level,
            "--root",
            _,
            "--run-root",
            _,
            "--cgroup-parent",
            parent,
            "agent",
            "--exit-when-idle",
        ] = utf8_args[..]
        else {
            return None;
        };
        let (root, run_root) = (arguments[3].clone().into(), arguments[5].clone().into());
        Some(exit_code(run_agent(Roots { root, run_root, cgroup_parent: parent.to_owned() }, log_level)))
    })
}

fn run_helper(helper: EngineHelper<'_>) -> i32 {
    match helper {
        EngineHelper::Backup => volume_data::run_helper(std::io::stdin(), Environment::of_current_process()),
        EngineHelper::Proxy(arguments) => exit_code(run_proxy(arguments)),
        EngineHelper::Watchdog(arguments) => exit_code(run_watchdog(arguments)),
    }
}

fn exit_code(result: Result<(), String>) -> i32 {
    i32::from(result.inspect_err(|message| tracing::error!("{message}")).is_err())
}

/// Logs to the standard error, which is the helper's log file.
fn init_logging(level: &str) {
    let filter = EnvFilter::new(format!("error,{level},h2=warn,hyper=warn,tower=warn,rustls=warn,openraft=off"));
    // Do not report failed log writes. The report would go to the same full disk, and its failure would abort the process.
    let log = tracing_subscriber::fmt().log_internal_errors(false).with_env_filter(filter);
    // This fails only if the program has already installed a subscriber.
    log.with_ansi(false).with_writer(std::io::stderr).try_init().ok();
}

fn run_proxy(arguments: &[OsString]) -> Result<(), String> {
    init_logging("warn");
    cgroup::leave_callers_unit();
    proxy::run_process(arguments).map_err(|error| format!("the proxy exits: {error}"))
}

fn run_watchdog(arguments: &[OsString]) -> Result<(), String> {
    init_logging("warn");
    skep_worker::run_upgrade_watchdog(arguments)
        .map_err(|error| format!("the watchdog exits: {}", crate::error::chain_of(&error)))
}

fn run_agent(roots: Roots, log_level: &str) -> Result<(), String> {
    init_logging(log_level);
    nix::unistd::setsid().ok();
    cgroup::leave_callers_unit();
    skep_net::raise_open_file_limit();
    skep_http::install_crypto_provider();
    let options = AgentOptions {
        registries: Box::new(|| PullOptions::for_environment(&Environment::of_current_process())),
        time_scale: None,
        advertised: Advertised::default(),
        exit_when_idle: true,
        stays: false,
        metrics: None,
        binary: None,
        image_gc: None,
        started: Box::new(|| ()),
    };
    let runtime = tokio::runtime::Runtime::new().map_err(|error| format!("cannot start the async runtime: {error}"))?;
    let engine = Engine::new(roots);
    let watchdog_result = engine.start_agent_watchdog(crate::agent::WATCHDOG_TIMEOUT, || ());
    crate::agent::liveness().set_feature_error("watchdog", watchdog_result.err().map(|error| error.to_string()));
    let result = runtime.block_on(engine.serve_swarm(options));
    runtime.shutdown_background();
    result.map(drop).map_err(|error| format!("the agent exits: {}", crate::error::chain_of(&error)))
}
