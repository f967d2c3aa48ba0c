//! `swarm recover`: guided recovery from a loss of quorum.

use std::io::IsTerminal;

use anyhow::{Result, bail};
use jiff::Timestamp;
use skep_engine::docker::swarm::InitRequest;
use skep_engine::swarm::Role;
use skep_engine::swarm::membership::quorum::{Entry, Manager, Quorum};

use super::{agent_launch_settings, format_join_instructions};
use crate::args::swarm::Recover;
use crate::commands::container::prune::prompt_confirmation;
use crate::context::{self, Node};
use crate::format::{human, output, table};

pub(super) fn recover_from_quorum_loss(node: &Node, args: Recover) -> Result<i32> {
    let agent_settings = agent_launch_settings(node)?;
    let quorum = context::block_on(async { Ok(node.engine().quorum(&agent_settings).await?) })?;
    output::print(&format_managers(&quorum, Timestamp::now()))?;
    if !args.force {
        quorum.require_quorum_lost()?;
    }
    let warning = format_recovery_warning(&quorum);
    if args.dry_run || args.force {
        output::print_line(&warning)?;
    }
    if args.dry_run {
        return Ok(0);
    }
    if !args.force {
        if !std::io::stdin().is_terminal() {
            bail!(
                "cannot prompt for confirmation without a terminal: use --force to recover, or --dry-run to see the \
                 plan"
            );
        }
        if !prompt_confirmation(&warning)? {
            return Ok(0);
        }
    }
    let request = InitRequest {
        listen_addr: args.listen_addr.unwrap_or_default(),
        advertise_addr: args.advertise_addr.unwrap_or_default(),
        data_path_addr: args.data_path_addr.unwrap_or_default(),
        force_new_cluster: true,
        ..InitRequest::default()
    };
    let join_info = context::block_on(async {
        node.engine().swarm_init(&request, &agent_settings).await?;
        Ok(node.engine().swarm().await?.join_info(Role::Manager, false).await?)
    })?;
    output::print(&format_rejoin_instructions(
        &quorum,
        &format_join_instructions("manager", &join_info.token, &join_info.address),
    ))?;
    print_backup_advice(node);
    Ok(0)
}

pub(super) fn print_backup_advice(node: &Node) {
    let backup_targets = context::block_on(async { Ok(node.engine().swarm().await?.list_backup_targets().await?) });
    if backup_targets.is_ok_and(|backup_targets| !backup_targets.is_empty()) {
        eprintln!(
            "The backups from before this recovery do not expire until you run `skep backup resume --replace-original`. \
             If this is a copy of a swarm that still runs, run `skep backup resume --drill` instead."
        );
    }
}

/// The table of managers and their reachability.
fn format_managers(quorum: &Quorum, now: Timestamp) -> String {
    let to_row = |manager: &Manager| {
        let self_marker = if *manager == quorum.own { " *" } else { "" };
        let status = match &manager.silence {
            Some(_) if manager.refusal().is_some() => "Refused",
            Some(_) => "Unreachable",
            None if manager.leads => "Leader",
            None => "Reachable",
        };
        let newest_entry =
            manager.newest.as_ref().map(|entry| format_newest_raft_entry(entry, now)).unwrap_or_default();
        let error = manager.refusal().or(manager.silence.as_deref()).unwrap_or_default().to_owned();
        vec![format!("{}{self_marker}", manager.name), manager.address.clone(), status.to_owned(), newest_entry, error]
    };
    let header = ["HOSTNAME", "ADDRESS", "MANAGER STATUS", "NEWEST ENTRY", "ERROR"].map(str::to_owned).to_vec();
    let rows: Vec<_> = std::iter::once(header).chain(quorum.managers().map(to_row)).collect();
    let (responding_count, manager_count, majority) =
        (quorum.responding_count(), quorum.count(), quorum.majority_size());
    format!(
        "{}\nManagers that answer: {responding_count} of {manager_count} ({majority} needed)\n\n",
        table::format_aligned_rows(&rows)
    )
}

fn format_newest_raft_entry(entry: &Entry, now: Timestamp) -> String {
    let age = entry.changed_at.map(|change_time| format!(" ({})", human::format_time_ago(change_time, now)));
    format!("{}{}", entry.index, age.unwrap_or_default())
}

/// The warning shown before recovery, in Docker's style.
fn format_recovery_warning(quorum: &Quorum) -> String {
    let local_name = &quorum.own.name;
    let mut text = format!(
        "WARNING! This will make {local_name} the only manager of the swarm, with its current state:\n  - services, \
         networks, secrets and join tokens are kept, and running containers are not touched\n  - changes known only \
         to other managers are lost\n  - the other managers lose their role: each must leave and rejoin, or those \
         that return would form a separate swarm\nIf the other managers are healthy and only {local_name} cannot reach \
         them, repair the network instead. A manager that is locked, or whose agent is stopped, is unreachable too."
    );
    if let Some(newer_manager) = quorum.more_up_to_date_manager() {
        let raft_index = newer_manager.newest.as_ref().map_or(0, |entry| entry.index);
        text.push_str(&format!(
            "\n{} has a newer state (entry {raft_index}): run \"skep swarm recover\" there instead.",
            newer_manager.name
        ));
    }
    text
}

/// Instructions for adding managers again.
fn format_rejoin_instructions(quorum: &Quorum, join_instructions: &str) -> String {
    let manager_ids = |is_responding: bool| {
        let other_managers = quorum.others.iter().filter(|manager| manager.silence.is_none() == is_responding);
        other_managers.map(|manager| manager.node_id.as_str()).collect::<Vec<_>>().join(" ")
    };
    let mut text = format!("{} is now the only manager of the swarm.\n\n{join_instructions}\n", quorum.own.name);
    let (reachable_ids, unreachable_ids) = (manager_ids(true), manager_ids(false));
    if !unreachable_ids.is_empty() {
        text.push_str(&format!(
            "If a lost manager returns, it must first leave the swarm:\n\n    skep swarm leave --force\n\nTo remove \
             its old entry here, run the following command:\n\n    skep node rm {unreachable_ids}\n\n"
        ));
    }
    if !reachable_ids.is_empty() {
        text.push_str(&format!(
            "Reachable managers become workers. To promote them again, run the following command:\n\n    skep node \
             promote {reachable_ids}\n\n"
        ));
    }
    text
}
