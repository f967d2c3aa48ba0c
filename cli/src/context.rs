//! The context shared by all commands: the node's directories, its engine, and the async runtimes.

use std::ffi::OsString;
use std::future::Future;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use skep_engine::Engine;
use skep_net::Backend;
use skep_runtime::{Roots, Runtime};

use crate::args::Global;
use crate::remote;

/// The node that a command works on.
#[derive(Debug, Clone)]
pub(crate) struct Node {
    engine: Engine,
    /// The log level from `-D` and `-l`, which is passed to any agent that the command starts.
    pub log_level: String,
}

impl Node {
    /// Creates the context from the global flags.
    pub(crate) fn new(global_flags: &Global, log_level: String) -> Result<Self> {
        let to_absolute = |path: &PathBuf| {
            std::path::absolute(path).with_context(|| format!("{} cannot be made an absolute path", path.display()))
        };
        let cgroup_parent = match global_flags.cgroup_parent.starts_with('/') {
            true => global_flags.cgroup_parent.clone(),
            false => format!("/{}", global_flags.cgroup_parent),
        };
        if cgroup_parent.split('/').any(|part| part == "..") {
            bail!("invalid cgroup parent {cgroup_parent}: it must not lead out of the cgroup tree");
        }
        let root_dirs = Roots {
            root: to_absolute(&global_flags.root)?,
            run_root: to_absolute(&global_flags.run_root)?,
            cgroup_parent,
        };
        let engine = Engine::new(root_dirs).with_load_balancer(load_balancer_from_env());
        Ok(Self { engine: engine.with_installation_check(crate::install::data_root::diagnose), log_level })
    }

    /// The global flags that make a child process of this binary use the same node.
    pub(crate) fn child_process_flags(&self) -> Vec<OsString> {
        let roots = self.engine.roots();
        let flags: [(&str, OsString); 4] = [
            ("--log-level", self.log_level.clone().into()),
            ("--root", roots.root.clone().into()),
            ("--run-root", roots.run_root.clone().into()),
            ("--cgroup-parent", roots.cgroup_parent.clone().into()),
        ];
        flags.into_iter().flat_map(|(name, value)| [name.into(), value]).collect()
    }

    /// The node's engine.
    pub(crate) fn engine(&self) -> &Engine {
        &self.engine
    }

    /// The node's container runtime.
    pub(crate) fn runtime(&self) -> Result<Runtime> {
        Ok(self.engine.runtime()?)
    }
}

/// `SKEP_LOAD_BALANCER`: `ipvs` or `nftables`, overriding the choice made from the kernel's features.
fn load_balancer_from_env() -> Option<Backend> {
    match std::env::var("SKEP_LOAD_BALANCER").as_deref() {
        Ok("ipvs") => Some(Backend::Ipvs),
        Ok("nftables") => Some(Backend::Nftables),
        _ => None,
    }
}

/// The path of this binary, for running it again.
pub(crate) fn current_binary() -> Result<PathBuf> {
    let path = std::env::current_exe().context("cannot find the path of the skep binary")?;
    // After an upgrade, the kernel appends ` (deleted)` to the path of the old binary.
    Ok(path.to_str().and_then(|path| path.strip_suffix(" (deleted)")).map(PathBuf::from).unwrap_or(path))
}

/// The number of sockets passed by socket activation; see sd_listen_fds(3).
pub(crate) fn listen_fds_count() -> u32 {
    let read_env_number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u32>().ok());
    match read_env_number("LISTEN_PID") {
        Some(pid) if pid == std::process::id() => read_env_number("LISTEN_FDS").unwrap_or(0),
        _ => 0,
    }
}

/// Runs a future, such as a pull or a request to the swarm agent, to completion. Local operations avoid this function, because starting the
/// async runtime's threads would be a large part of a container's start time.
pub(crate) fn block_on<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    run_on_runtime(tokio::runtime::Builder::new_multi_thread().worker_threads(2), future)
}

/// Like [`block_on`], but single-threaded, for sequential work.
pub(crate) fn block_on_current_thread<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    run_on_runtime(&mut tokio::runtime::Builder::new_current_thread(), future)
}

/// Runs the agent to completion. CPU-bound and blocking work runs on separate threads, on all CPUs. The async workers
/// only pass messages, and are few because each is woken for every message.
pub(crate) fn run_on_agent_runtime<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    const THREADS_MAX: usize = 4;
    let thread_count = std::thread::available_parallelism().map_or(1, |cpus| (cpus.get() / 2).clamp(1, THREADS_MAX));
    run_on_runtime(
        tokio::runtime::Builder::new_multi_thread().worker_threads(thread_count).thread_name("agent"),
        future,
    )
}

fn run_on_runtime<T>(runtime: &mut tokio::runtime::Builder, future: impl Future<Output = Result<T>>) -> Result<T> {
    install_tls_provider();
    let runtime = runtime.enable_all().build().context("cannot start the async runtime")?;
    let result = runtime.block_on(future);
    // Abandoned blocking reads must not delay the command's exit.
    runtime.shutdown_background();
    result
}

/// Installs ring as the process-wide TLS crypto provider.
pub(crate) fn install_tls_provider() {
    // This fails only if a provider is already installed.
    rustls::crypto::ring::default_provider().install_default().ok();
}

/// Registry options from the host's configuration and the user's environment.
pub(crate) fn registry_options() -> Result<skep_image::PullOptions> {
    install_tls_provider();
    Ok(pull_options()?)
}

/// Like [`registry_options`], within an async runtime. With `--host` and `--with-registry-auth`, the credentials are the client's.
pub(crate) fn pull_options() -> Result<skep_image::PullOptions, skep_image::PullError> {
    let mut options = skep_image::PullOptions::for_environment(&registry_environment())?;
    if remote::uses_client_credentials() {
        options.credential_files = skep_image::CredentialFiles::from_lookup(remote::find_credentials);
    }
    Ok(options)
}

/// The user's environment for registry access.
pub(crate) fn registry_environment() -> skep_image::Environment {
    skep_image::Environment::of_current_process()
}
