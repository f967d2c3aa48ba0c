//! `skep node …`: lists, inspects and manages swarm nodes.

mod add;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use skep_common::duration::positive_duration;
use skep_engine::docker;
use skep_engine::docker::node::Node as SwarmNode;
use skep_engine::swarm::Role;
use skep_engine::swarm::nodes::{DrainMode, ListNodes, NodeChange};
use skep_engine::swarm::root::tls_status;
use skep_engine::swarm::services::tasks::ListTasks;

use super::service::tasks::{self, capitalize};
use super::{events, top};
use crate::args::node::{Command, Inspect, List as ListFlags, Names, Remove, Tasks, Update};
use crate::context::{self, Node};
use crate::failure;
use crate::format::human;
use crate::format::output::{self, List};
use crate::parse::placement::format_generic_resources;
use crate::parse::{env, filter};

/// Runs a `node` subcommand.
pub(crate) fn dispatch(node: &Node, command: Command) -> Result<i32> {
    match command {
        Command::Add(args) => add::add_node_over_ssh(node, &args),
        Command::Demote(args) => set_node_roles(node, &args, Role::Worker),
        Command::Events(args) => events::run_node_events(node, &args),
        Command::Inspect(args) => inspect_nodes(node, &args),
        Command::Ls(args) => list_nodes(node, &args),
        Command::Promote(args) => set_node_roles(node, &args, Role::Manager),
        Command::Ps(args) => list_node_tasks(node, &args),
        Command::Rm(args) => remove_nodes(node, &args),
        Command::Top(args) => top::run_node_top(node, &args),
        Command::Update(args) => update_node(node, &args),
    }
}

fn format_state(node: &SwarmNode) -> String {
    match node.unready_reason() {
        Some(_) => "Unready".to_owned(),
        None => capitalize(node.status.state.as_deref().unwrap_or_default()),
    }
}

fn format_manager_status(node: &SwarmNode) -> String {
    let Some(status) = &node.manager_status else { return String::new() };
    let label = match status.leader {
        Some(true) => "Leader".to_owned(),
        _ => capitalize(status.reachability.as_deref().unwrap_or_default()),
    };
    status.trouble.as_ref().map_or(label.clone(), |problem| format!("{label} ({problem})"))
}

fn list_nodes(node: &Node, args: &ListFlags) -> Result<i32> {
    let request = ListNodes { filters: filter::to_filters(&args.list.filter) };
    request.check()?;
    let (nodes, local_id, desired_tls_info) = context::block_on(async {
        let swarm = node.engine().swarm().await?;
        Ok((swarm.list_nodes(&request).await?, swarm.info().await?.node_id, swarm.wanted_tls_info().await?))
    })?;
    let is_default_table = matches!(output::non_empty_format(args.list.format.as_deref()), None | Some("table"));
    let rows = nodes
        .iter()
        .map(|node| node_table_row(node, &local_id, tls_status(node, &desired_tls_info), is_default_table))
        .collect();
    let table = List {
        columns: &[
            ("ID", "IDAndSelf"),
            ("HOSTNAME", "Hostname"),
            ("STATUS", "Status"),
            ("AVAILABILITY", "Availability"),
            ("MANAGER STATUS", "ManagerStatus"),
            ("ENGINE VERSION", "EngineVersion"),
        ],
        extra_columns: &[
            ("ID", "ID"),
            ("TLS STATUS", "TLSStatus"),
            ("SELF", "Self"),
            ("RESTART PENDING", "RestartPending"),
        ],
        rows,
    };
    table.print(args.list.format.as_deref(), args.list.quiet.then_some("ID"))?;
    if args.list.format.is_none() && !args.list.quiet {
        for node in nodes.iter().filter(|node| node.status.state.as_deref() == Some("ready")) {
            if let Some(message) = node.status.message.as_ref().filter(|message| !message.is_empty()) {
                eprintln!("WARNING: {}: {message}", node.hostname());
            }
        }
    }
    Ok(0)
}

fn node_table_row(node: &SwarmNode, local_id: &str, tls_status: &str, is_default_table: bool) -> Value {
    let is_self = node.id == local_id;
    let restart_suffix = if is_default_table && node.is_restart_pending() { " (restart pending)" } else { "" };
    json!({
        "ID": node.id,
        "IDAndSelf": format!("{} {}", node.id, if is_self { "*" } else { " " }),
        "Self": is_self,
        "Hostname": node.hostname(),
        "Status": format_state(node),
        "Availability": capitalize(node.spec.availability.as_deref().unwrap_or_default()),
        "ManagerStatus": format_manager_status(node),
        "TLSStatus": tls_status,
        "EngineVersion": node.description.engine.engine_version.as_ref().map(|version| format!("{version}{restart_suffix}")),
        "RestartPending": node.is_restart_pending(),
        "Label": node.spec.labels,
    })
}

/// A node as Docker's inspect JSON.
pub(crate) fn inspect_json(node: &Node, name: &str) -> Result<Value> {
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        Ok(serde_json::to_value(swarm.node(name).await?)?)
    })
}

fn inspect_nodes(node: &Node, args: &Inspect) -> Result<i32> {
    let mut exit_code = 0;
    let mut swarm_nodes = Vec::new();
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        for name in &args.nodes {
            match swarm.node(name).await {
                Ok(swarm_node) => swarm_nodes.push(swarm_node),
                Err(error) => {
                    eprintln!("{}", failure::to_printable_failure(&error.into()).message);
                    exit_code = 1;
                }
            }
        }
        Ok(())
    })?;
    if args.pretty {
        let formatted_nodes: Vec<String> = swarm_nodes.iter().map(format_node_pretty).collect();
        output::print(&formatted_nodes.join("\n"))?;
    } else {
        output::print_inspect_output(
            &swarm_nodes.iter().map(serde_json::to_value).collect::<Result<Vec<_>, _>>()?,
            args.format.as_deref(),
        )?;
    }
    Ok(exit_code)
}

fn format_node_pretty(node: &SwarmNode) -> String {
    fn or_empty(field: &Option<String>) -> &str {
        field.as_deref().unwrap_or_default()
    }
    let created_text = docker::parse_json_time(&node.created_at).map(human::format_local_time).unwrap_or_default();
    let mut pretty_text = format!("ID:\t\t\t{}\n", node.id);
    let labels = node.spec.labels.as_ref().filter(|labels| !labels.is_empty());
    if let Some(labels) = labels {
        pretty_text.push_str("Labels:\n");
        for (key, value) in labels {
            pretty_text.push_str(&format!(" - {key}={value}\n"));
        }
    }
    pretty_text
        .push_str(&format!("Hostname:              \t{}\nJoined at:             \t{created_text}\n", node.hostname()));
    let message = node.status.message.as_ref().filter(|message| !message.is_empty());
    pretty_text.push_str(&format!(
        "Status:\n State:\t\t\t{}\n{} Availability:         \t{}\n Address:\t\t{}\n",
        format_state(node),
        message.map(|message| format!(" Message:\t\t{message}\n")).unwrap_or_default(),
        capitalize(or_empty(&node.spec.availability)),
        or_empty(&node.status.addr)
    ));
    if let Some(manager) = &node.manager_status {
        let leader_text = if manager.leader == Some(true) { "Yes" } else { "No" };
        let is_reachable = manager.reachability.as_deref() == Some("reachable");
        let reachability_text = if is_reachable { "Reachable" } else { "Unreachable" };
        pretty_text.push_str(&format!(
            "Manager Status:\n Address:\t\t{}\n Raft Status:\t\t{reachability_text}\n Leader:\t\t{leader_text}\n",
            or_empty(&manager.addr)
        ));
    }
    let (platform, resources) = (&node.description.platform, &node.description.resources);
    pretty_text.push_str(&format!(
        "Platform:\n Operating System:\t{}\n Architecture:\t\t{}\nResources:\n CPUs:\t\t\t{}\n Memory:\t\t{}\n",
        or_empty(&platform.os),
        or_empty(&platform.architecture),
        resources.nano_cpus.unwrap_or_default() / 1_000_000_000,
        human::binary_size(resources.memory_bytes.unwrap_or_default() as f64)
    ));
    if let Some(generic_resources) = &resources.generic_resources {
        pretty_text.push_str(&format!(" Generic:\t\t{}\n", format_generic_resources(generic_resources)));
    }
    let engine = &node.description.engine;
    pretty_text.push_str(&format!("Engine Version:\t\t{}\n", or_empty(&engine.engine_version)));
    // The heading matches Docker's.
    for (index, (key, value)) in engine.labels.iter().flatten().enumerate() {
        let heading = if index == 0 { "Engine Labels:\n" } else { "" };
        pretty_text.push_str(&format!("{heading} - {key}={value}\n"));
    }
    pretty_text
}

fn update_node(node: &Node, args: &Update) -> Result<i32> {
    let change = NodeChange {
        availability: args.availability.clone(),
        drain_mode: match (args.move_volumes, args.stop_tasks) {
            (true, _) => DrainMode::MoveVolumes,
            (_, true) => DrainMode::Stop,
            _ => DrainMode::Keep,
        },
        role: args.role.clone(),
        labels_added: env::key_values_to_map(&args.label_add),
        labels_removed: args.label_rm.clone(),
    };
    change.check()?;
    let is_drain = args.availability.as_ref().is_some_and(|availability| availability.eq_ignore_ascii_case("drain"));
    // A demoted manager may no longer answer.
    let should_wait = args.wait.unwrap_or(is_drain && args.role.is_none())
        || args.timeout.is_some()
        || change.drain_mode != DrainMode::Keep;
    ensure!(
        is_drain || !should_wait,
        "--wait, --timeout, --move-volumes and --stop-tasks require --availability drain"
    );
    ensure!(
        args.role.is_none() || !should_wait,
        "--wait cannot be combined with --role: drain first, then change the role"
    );
    context::block_on_current_thread(async {
        let swarm = node.engine().swarm().await?;
        let drain_watch = if should_wait { Some(swarm.watch_drain(&args.node).await?) } else { None };
        swarm.change_node(&args.node, &change).await?;
        match drain_watch {
            Some(watch) => Ok(swarm
                .wait_for_drain(watch, args.timeout.and_then(positive_duration), &mut |line| eprintln!("{line}"))
                .await?),
            None => anyhow::Ok(()),
        }
    })?;
    output::print_line(&args.node)?;
    Ok(0)
}

fn set_node_roles(node: &Node, args: &Names, new_role: Role) -> Result<i32> {
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        for name in &args.nodes {
            let role_changed = swarm.set_role(name, new_role).await?;
            output::print_line(match (role_changed, new_role) {
                (true, Role::Manager) => format!("Node {name} promoted to a manager in the swarm."),
                (true, Role::Worker) => format!("Manager {name} demoted in the swarm."),
                (false, role) => format!("Node {name} is already a {}.", role.word()),
            })?;
        }
        Ok(0)
    })
}

fn remove_nodes(node: &Node, args: &Remove) -> Result<i32> {
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        failure::for_each_name_async(&args.nodes, async |name| {
            swarm.data_left_on_node(name).await?.iter().for_each(|warning| eprintln!("WARNING: {warning}"));
            swarm.remove_node(name, args.force).await
        })
        .await
    })
}

fn list_node_tasks(node: &Node, args: &Tasks) -> Result<i32> {
    let names = if args.nodes.is_empty() { vec!["self".to_owned()] } else { args.nodes.clone() };
    let listed_tasks = context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let mut node_ids = Vec::new();
        for name in &names {
            node_ids.push(swarm.node(name).await?.id);
        }
        let filters = filter::to_filters(&args.shown.list.filter);
        Ok(swarm.list_tasks(&ListTasks { node_ids, filters, ..ListTasks::default() }).await?)
    })?;
    tasks::print_task_table(listed_tasks, &args.shown)?;
    Ok(0)
}
