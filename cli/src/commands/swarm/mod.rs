//! `skep swarm …`: creates, joins, leaves and configures a swarm.

mod ca;
mod join;
mod lock;
mod proxy;
mod recover;
mod snapshot;
mod tokens;
mod upgrade;

use anyhow::{Context, Result, anyhow};
use skep_engine::docker::mount::Driver;
use skep_engine::docker::swarm::{
    CaConfig, Dispatcher, ExternalCa, InitRequest, Orchestration, Raft, SwarmSpec, TaskDefaults,
};
use skep_engine::swarm::membership::start::AgentProgram;
use skep_engine::swarm::{Founded, PlacementStrategy, SwarmChange};

use crate::args::swarm::{Command, Init, Leave, Settings, Update};
use crate::commands::service::spec;
use crate::context::{self, Node};
use crate::format::output;

/// Runs a `swarm` subcommand.
pub(super) fn dispatch(node: &Node, command: Command) -> Result<i32> {
    match command {
        Command::Ca(args) => ca::show_or_rotate_ca(node, &args),
        Command::Check(args) => join::check_swarm(node, &args),
        Command::Init(args) => init_swarm(node, &args),
        Command::Join(args) => join::join_swarm(node, args),
        Command::JoinToken(args) => tokens::run_join_token_command(node, &args),
        Command::Leave(args) => leave_swarm(node, &args),
        Command::Recover(args) => recover::recover_from_quorum_loss(node, args),
        Command::Snapshot(command) => snapshot::dispatch(node, command),
        Command::Unlock(_) => lock::unlock_swarm(node),
        Command::UnlockKey(args) => lock::show_or_rotate_unlock_key(node, &args),
        Command::Update(args) => update_swarm(node, &args),
        Command::Upgrade(args) => upgrade::upgrade_swarm(node, &args),
    }
}

/// How to start an agent if none is running.
pub(super) fn agent_launch_settings(node: &Node) -> Result<AgentProgram> {
    Ok(AgentProgram { path: context::current_binary()?, log_level: node.log_level.clone() })
}

fn init_swarm(node: &Node, args: &Init) -> Result<i32> {
    let spec = SwarmSpec {
        orchestration: Orchestration {
            task_history_retention_limit: args.settings.task_history_limit,
            placement_strategy: args.settings.placement_strategy.clone(),
            default_volume_affinity: args.settings.default_volume_affinity,
        },
        task_defaults: TaskDefaults { log_driver: default_task_log_driver(&args.settings) },
        raft: Raft {
            snapshot_interval: args.settings.snapshot_interval,
            keep_old_snapshots: args.settings.max_snapshots,
            ..Raft::default()
        },
        dispatcher: Dispatcher { heartbeat_period: args.settings.dispatcher_heartbeat },
        ca_config: CaConfig {
            node_cert_expiry: args.settings.cert_expiry,
            external_cas: external_cas_from_flags(&args.settings),
            ..CaConfig::default()
        },
        proxy: proxy::proxy_config_from_flags(&args.settings.proxy)?,
        ..SwarmSpec::default()
    };
    let request = InitRequest {
        listen_addr: args.listen_addr.clone(),
        advertise_addr: args.advertise_addr.clone().unwrap_or_default(),
        data_path_addr: args.data_path_addr.clone().unwrap_or_default(),
        data_path_port: args.data_path_port.unwrap_or(0),
        force_new_cluster: args.force_new_cluster,
        spec,
        auto_lock_managers: args.autolock,
        availability: args.availability.clone().unwrap_or_default(),
        default_addr_pool: Some(args.default_addr_pool.iter().map(ToString::to_string).collect()),
        subnet_size: args.default_addr_pool_mask_length,
        encrypt: args.settings.encrypt,
        advertised: args.advertised.parse_labels_and_resources().map_err(|error| anyhow!(error))?,
        ..InitRequest::default()
    };
    let is_recovery = args.force_new_cluster && node.engine().is_in_swarm();
    let options = proxy::initial_proxy_options(&args.settings.proxy)?;
    if is_recovery {
        warn_ignored_flags(args);
    }
    let agent_settings = agent_launch_settings(node)?;
    let init_result = context::block_on(async { Ok(node.engine().swarm_init(&request, &agent_settings).await?) })?;
    if is_recovery {
        recover::print_backup_advice(node);
    }
    join::print_warnings(&node.engine().diagnose_firewall());
    // Print the result first, because it may contain the unlock key.
    let status = print_init_result(&init_result)?;
    if options.is_some() {
        let apply_proxy_options = async { node.engine().swarm().await?.change(SwarmChange::default(), options).await };
        context::block_on(async { Ok(apply_proxy_options.await?) })
            .context("the swarm exists, but lacks its settings for fronts: set them with `skep swarm update`")?;
    }
    Ok(status)
}

/// Warns of flags that `--force-new-cluster` ignores. They are not errors: after losing quorum, users may repeat the
/// original `swarm init` command.
fn warn_ignored_flags(args: &Init) {
    let flags = [
        ("--availability", args.availability.is_some()),
        ("--data-path-port", args.data_path_port.is_some()),
        ("--default-addr-pool", !args.default_addr_pool.is_empty()),
    ];
    for (flag, _) in flags.into_iter().filter(|(_, is_set)| *is_set) {
        eprintln!("WARNING: with --force-new-cluster, {flag} stays as it was");
    }
}

/// The external CAs to set; `None` if no flag was given.
fn external_cas_from_flags(flags: &Settings) -> Option<Vec<ExternalCa>> {
    (!flags.external_ca.is_empty()).then(|| flags.external_ca.iter().flatten().cloned().collect())
}

fn default_task_log_driver(flags: &Settings) -> Option<Driver> {
    spec::log_driver_from_flags(flags.log_driver.as_ref(), &flags.log_opt)
}

fn print_init_result(new_swarm: &Founded) -> Result<i32> {
    output::print(&format!(
        "Swarm initialized: current node ({}) is now a manager.\n\n{}\nTo add a manager to this swarm, run 'skep swarm \
         join-token manager' and follow the instructions.\n\n",
        new_swarm.node_id,
        format_join_instructions("worker", &new_swarm.worker_token, &new_swarm.manager_address)
    ))?;
    if let Some(key) = &new_swarm.unlock_key {
        output::print(&lock::format_unlock_instructions(key))?;
    }
    Ok(0)
}

fn format_join_instructions(role: &str, token: &str, address: &str) -> String {
    format!(
        "To add a {role} to this swarm, run the following command:\n\n    skep swarm join --token {token} {address}\n"
    )
}

fn leave_swarm(node: &Node, args: &Leave) -> Result<i32> {
    let agent_settings = agent_launch_settings(node)?;
    let warning = context::block_on(async {
        // A forced leave must work on a damaged node too.
        for data in node.engine().service_data_here().await.unwrap_or_default().iter().filter(|_| args.force) {
            eprintln!("WARNING: this node takes the data of {data} out of the swarm");
        }
        Ok(node.engine().swarm_leave(args.force, &agent_settings).await?)
    })?;
    if let Some(warning) = warning {
        eprintln!("WARNING: {warning}");
    }
    output::print_line("Node left the swarm.")?;
    Ok(0)
}

fn update_swarm(node: &Node, args: &Update) -> Result<i32> {
    let swarm_change = SwarmChange {
        node_cert_expiry_ns: args.settings.cert_expiry,
        dispatcher_heartbeat_ns: args.settings.dispatcher_heartbeat,
        task_history_limit: args.settings.task_history_limit,
        max_snapshots: args.settings.max_snapshots,
        snapshot_interval: args.settings.snapshot_interval,
        placement_strategy: args
            .settings
            .placement_strategy
            .as_deref()
            .map(PlacementStrategy::from_name)
            .transpose()?,
        autolock: args.autolock,
        default_volume_affinity: args.settings.default_volume_affinity,
        external_cas: external_cas_from_flags(&args.settings),
        log_driver: default_task_log_driver(&args.settings),
        proxy: proxy::proxy_config_from_flags(&args.settings.proxy)?,
    };
    swarm_change.check()?;
    let options = proxy::proxy_options_from_flags(&args.settings.proxy);
    let new_key = context::block_on(async {
        let swarm = node.engine().swarm().await?;
        if let Some(is_on) = args.settings.encrypt {
            swarm.set_encryption(is_on).await?;
        }
        let changed = swarm.change(swarm_change, options).await?;
        changed.warnings.iter().for_each(|warning| eprintln!("WARNING: {warning}"));
        Ok(changed.unlock_key)
    })?;
    output::print_line("Swarm updated.")?;
    if let Some(key) = new_key {
        output::print(&lock::format_unlock_instructions(&key))?;
    }
    Ok(0)
}
