//! Runs this node's swarm agent: the executor for this host, and the janitor that releases swarm addresses leased to
//! standalone containers.
//!
//! Called once by the agent process. Containers do not depend on it: it may exit at any time, and the next agent adopts
//! them.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use skep_cluster::node::{self, NodeConfig, Vitals};
use skep_cluster_model::env::AgentEnv;
use skep_cluster_model::liveness::step;
use skep_cluster_model::metrics::AgentMetrics;
use skep_cluster_model::timing::Timing;
use skep_common::blocking::try_blocking;
use skep_runtime::Runtime;
pub use skep_worker::Registries;
use skep_worker::{AgentBinary, NodeExecutor};

use crate::agent::liveness;
use crate::docker::swarm::Advertised;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::host::advertised::AdvertisedState;
use crate::host::containers::leases::run_lease_reconciler;
use crate::host::firewall::monitor::FirewallMonitor;
use crate::swarm::maintenance::ImageGcPolicy;
use crate::swarm::membership::engine_hooks::AgentEngine;
use crate::swarm::membership::log;
use crate::swarm::membership::metrics::{self, Metrics, MetricsAddress};

/// How often to check whether a swarm network has become available on this node.
const NETWORK_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How often a node outside a swarm checks its firewall rules.
const RULES_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Every Nth firewall rule check also checks and repairs all of the node's networks.
const FULL_CHECK_EVERY: u32 = 4;

/// How often the async runtime signals that it is still running tasks and timers.
const PULSE_INTERVAL: Duration = Duration::from_secs(1);
/// How soon the restart of containers after a reboot is tried again.
const RECOVERY_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The options of the swarm agent.
pub struct AgentOptions {
    /// Provides fresh registry options for each pull.
    pub registries: Registries,
    /// The multiplier for the swarm's timeouts; `None` or anything but a positive number leaves them unchanged.
    pub time_scale: Option<f64>,
    /// The settings that this host advertises while this agent runs, overriding those given at join time.
    pub advertised: Advertised,
    /// Exit if no swarm is created or joined within 15 seconds.
    pub exit_when_idle: bool,
    /// Keep running after leaving a swarm, ready for the next one.
    pub stays: bool,
    /// Where the agent serves metrics; `None` disables them.
    pub metrics: Option<MetricsAddress>,
    /// The file from which the agent was started, if `swarm upgrade` may replace it.
    pub binary: Option<PathBuf>,
    /// When the agent removes unused images; `None` keeps them.
    pub image_gc: Option<ImageGcPolicy>,
    /// Called once the agent accepts commands.
    pub started: Box<dyn FnOnce() + Send>,
}

/// Why the agent has stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AgentExit {
    /// The agent received a signal, left its swarm, or was idle.
    Stopped,
    /// A manager has asked for a restart: the caller is to execute the binary again.
    Restart,
}

impl Engine {
    /// Runs this node's agent until SIGTERM, SIGINT or, unless `stays` is set, until the node leaves its swarm. After a
    /// reboot, first starts the containers that should always run.
    ///
    /// # Errors
    /// [`crate::ErrorKind::Forbidden`] for non-root callers, [`crate::ErrorKind::Conflict`] if another agent runs;
    /// this host's containers cannot be read or watched, or the node's files cannot be used.
    pub async fn serve_swarm(&self, options: AgentOptions) -> Result<AgentExit> {
        let binary = options.binary.clone().map(|path| Arc::new(AgentBinary::for_node(path, self.roots().clone())));
        self.run_swarm_agent(options, binary.clone()).await?;
        Ok(if binary.is_some_and(|binary| binary.restart.is_cancelled()) {
            AgentExit::Restart
        } else {
            AgentExit::Stopped
        })
    }

    async fn run_swarm_agent(&self, options: AgentOptions, agent_binary: Option<Arc<AgentBinary>>) -> Result<()> {
        let image_gc = options.image_gc;
        // Validate now, so that the error reaches the caller instead of the log.
        AdvertisedState::default().apply_changes(&options.advertised)?;
        let agent_metrics = match &options.metrics {
            Some(_) => AgentMetrics::with_container_metrics(),
            None => AgentMetrics::default(),
        };
        let engine = self.clone();
        let (runtime, executor) = try_blocking(move || {
            engine.check_containers_not_too_old()?;
            let runtime = engine.runtime()?;
            restart_containers_after_reboot(&runtime);
            let executor = NodeExecutor::new(runtime.clone(), options.registries)
                .map_err(|error| Error::wrap(crate::ErrorKind::Internal, error).because("cannot watch containers"))?;
            Ok((runtime, executor))
        })
        .await?;
        let (pull_metrics, container_changed) = (executor.pull_metrics(), executor.container_change_notifier());
        let stop_token =
            agent_binary.as_ref().map(|agent_binary| agent_binary.restart.child_token()).unwrap_or_default();
        let firewall_monitor = FirewallMonitor::default();
        let engine =
            AgentEngine { engine: self.clone(), advertised: options.advertised, firewall: firewall_monitor.clone() };
        let executor = executor
            .with_upgrader(agent_binary.clone().map(|agent_binary| agent_binary as _))
            .with_engine(Arc::new(engine));
        let image_collector = image_gc.map(|policy| executor.collect_images(policy));
        let proxy = executor.proxy();
        proxy.scale_timeout(options.time_scale.unwrap_or(1.0));
        let config = NodeConfig {
            root: self.roots().root.clone(),
            run_root: self.roots().run_root.clone(),
            executor: Arc::new(executor),
            idle_exit: options.exit_when_idle,
            stays: options.stays,
            timing: options.time_scale.map_or_else(Timing::default, Timing::scaled),
            env: AgentEnv { measures: agent_metrics.clone(), ..AgentEnv::system() }.with_liveness(liveness().clone()),
            vitals: Vitals::default(),
        };
        let mut background_tasks = tokio::task::JoinSet::new();
        if let Some(agent_binary) = agent_binary {
            let vitals = config.vitals.clone();
            background_tasks.spawn(agent_binary.confirm_upgrade(move || vitals.unready_reason()));
        }
        let (health, on_started) = (config.vitals.clone(), options.started);
        background_tasks.spawn(async move {
            health.wait_until_started().await;
            on_started();
        });
        background_tasks.spawn(log::rotate_periodically(log::agent_log_path(self)));
        background_tasks.spawn(liveness().watch("async runtime", pulse()));
        background_tasks
            .spawn(liveness().watch("firewall monitor", firewall_monitor.run(self.clone(), config.vitals.clone())));
        background_tasks.spawn(crate::swarm::maintenance::log_archive::sweep_periodically(runtime.log_archive()));
        background_tasks.spawn(crate::swarm::usage_history::record_periodically(runtime.clone()));
        background_tasks
            .spawn(crate::swarm::usage_history::record_requests_periodically(self.roots().root.clone(), proxy.clone()));
        background_tasks.spawn(start_waiting_containers(runtime.clone()));
        background_tasks.spawn(repair_networks_periodically(self.clone()));
        background_tasks.spawn(
            liveness()
                .watch("address lease reconciler", run_lease_reconciler(self.clone(), runtime, container_changed)),
        );
        if let Some(image_collector) = image_collector {
            background_tasks.spawn(liveness().watch("image collector", image_collector));
        }
        if let Some(address) = options.metrics {
            background_tasks.spawn(metrics::serve_metrics(
                address,
                Metrics { health: config.vitals.clone(), agent_metrics, pulled: pull_metrics, proxy: Some(proxy) },
            ));
        }
        let run_result = node::run_until_signal(config, stop_token).await;
        background_tasks.shutdown().await;
        Ok(run_result?)
    }
}

async fn pulse() {
    loop {
        step("a timer", tokio::time::sleep(PULSE_INTERVAL)).await;
    }
}

/// Restarts containers after a reboot, and returns whether the restart is complete for this boot. The swarm does not depend on it.
fn restart_containers_after_reboot(runtime: &Runtime) -> bool {
    let result = runtime.restart_containers_after_reboot();
    for (container, error) in result.iter().flatten() {
        tracing::warn!(container, %error, "cannot restart the container after the reboot");
    }
    let error = result.as_ref().err().map(|error| crate::error::chain_of(error));
    liveness().set_feature_error("restart after reboot", error);
    result.is_ok()
}

/// After a reboot, starts containers on swarm networks as those networks become available.
async fn start_waiting_containers(runtime: Runtime) {
    let restart_containers =
        |runtime: Runtime| crate::spawn_blocking(move || restart_containers_after_reboot(&runtime));
    while restart_containers(runtime.clone()).await != Ok(true) {
        tokio::time::sleep(RECOVERY_RETRY_DELAY).await;
    }
    loop {
        let runtime = runtime.clone();
        match try_blocking(move || Ok(runtime.start_containers_awaiting_overlay()?)).await {
            Ok(0) => return,
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "cannot start the containers that wait for swarm networks; retrying"),
        }
        tokio::time::sleep(NETWORK_POLL_INTERVAL).await;
    }
}

/// Repairs container networks after external changes while the node is not in a swarm. In a swarm, the task executor repairs them.
async fn repair_networks_periodically(engine: Engine) {
    for iteration in (0..FULL_CHECK_EVERY).cycle() {
        tokio::time::sleep(RULES_POLL_INTERVAL).await;
        if engine.is_in_swarm() {
            continue;
        }
        let engine = engine.clone();
        let check_networks = move || {
            // Opening the runtime checks and restores the network rules, as it does for every command.
            let runtime = engine.runtime()?;
            if iteration == 0 {
                runtime.restore_namespaces();
                runtime.net().repair_if_damaged()?;
            }
            Ok(())
        };
        if let Err(error) = try_blocking(check_networks).await {
            tracing::debug!(%error, "cannot check the networks of containers");
        }
    }
}
