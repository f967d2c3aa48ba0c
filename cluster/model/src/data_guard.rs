//! Decides whether a node's volume has the data that the swarm expects. Pure.
//!
//! The scheduler records in each task which data its volumes should hold. The node checks each volume with [`inspect`] before it creates
//! the task's container, and again before it starts the container. Volume checks that the leader requests (probes) use the same rules, so
//! the results agree.

use std::collections::BTreeMap;

use skep_cluster_api::{DataExpectation, DataIdentity, DataProblem, DataRule, VolumeProbe};

use crate::catalog::replacement_identity;
use crate::error::Error;
use crate::{Task, TaskReason, TaskState, is_directory};

/// The amount added to a volume's generation counter when the leader probes the volume. Each local backup adds only one, so this large step
/// keeps a stale copy from catching up and appearing current.
const GENERATION_STEP: u64 = 256;

/// An existing volume on a node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LocalData {
    /// The identity of the volume's data. The node persists any change to it before it responds or starts the task.
    pub identity: DataIdentity,
    /// Whether the volume had files that vanished while no container ran on it.
    pub is_emptied: bool,
}

impl LocalData {
    /// Describes a local volume whose data has the given identity.
    pub fn new(data_identity: DataIdentity, is_volume_emptied: bool) -> Self {
        Self { identity: data_identity, is_emptied: is_volume_emptied }
    }
}

/// Checks that a local volume holds the data described by `expected_data`, and returns any mismatch that its rule does not tolerate. If the
/// rule accepts different data, that data may be assigned `new_id`, so that its backups never displace the backups of the expected data.
pub fn inspect(expected_data: &DataExpectation, local_data: Option<&mut LocalData>, new_id: &str) -> DataProblem {
    let Some(local_data) = local_data else { return DataProblem::Missing };
    let problem = find_problem(expected_data, local_data);
    if problem == DataProblem::None || blocks(expected_data.rule(), problem) {
        return problem;
    }
    if expected_data.rule() == DataRule::Replace {
        local_data.identity =
            replacement_identity(new_id, expected_data.identity.as_ref().unwrap_or(&local_data.identity));
    } else if problem != DataProblem::OtherData || local_data.is_emptied {
        local_data.identity = DataIdentity { id: new_id.to_owned(), ..DataIdentity::default() };
    }
    // A new volume continues the count, so that a later restore is newer than every earlier state on this disk.
    if local_data.identity.generation == 0 {
        local_data.identity.generation = expected_data.identity.as_ref().map_or(0, |expected| expected.generation);
    }
    local_data.is_emptied = false;
    DataProblem::None
}

/// Runs [`inspect`] on a volume. If its data is intact and the request asks for it, also increases the data's generation number.
pub fn probe(request: &VolumeProbe, mut local_data: Option<&mut LocalData>, new_id: &str) -> DataProblem {
    let problem = inspect(&request.expected.clone().unwrap_or_default(), local_data.as_deref_mut(), new_id);
    if let Some(local_data) = local_data.filter(|_| request.raises_generation && problem == DataProblem::None) {
        local_data.identity.generation = local_data.identity.generation.saturating_add(GENERATION_STEP);
    }
    problem
}

fn find_problem(expected_data: &DataExpectation, local_data: &LocalData) -> DataProblem {
    let actual_identity = &local_data.identity;
    let expected_identity = expected_data.identity.as_ref().unwrap_or(actual_identity);
    if actual_identity.id != expected_identity.id && !replaces(actual_identity, expected_identity) {
        DataProblem::OtherData
    } else if actual_identity.id == expected_identity.id
        && (expected_data.is_superseded || actual_identity.generation < expected_identity.generation)
    {
        DataProblem::Outdated
    } else if local_data.is_emptied {
        DataProblem::Emptied
    } else {
        DataProblem::None
    }
}

/// Whether an operator has replaced the volume data `old` with `new`, and has not undone that.
pub fn replaces(new: &DataIdentity, old: &DataIdentity) -> bool {
    new.replaced_ids.contains(&old.id) && (!old.replaced_ids.contains(&new.id) || new.generation > old.generation)
}

/// Whether this problem with a volume's data keeps a task from starting under `rule`.
pub fn blocks(rule: DataRule, problem: DataProblem) -> bool {
    match rule {
        DataRule::Require => problem != DataProblem::None,
        DataRule::RefuseOutdated => problem == DataProblem::Outdated,
        DataRule::Adopt | DataRule::Replace => false,
    }
}

/// A message for users that describes a volume's data problem and how to fix it; `None` if there is no problem.
pub fn describe(problem: DataProblem, volume: &str, host: &str) -> Option<String> {
    let cause = match problem {
        DataProblem::None => return None,
        DataProblem::Missing => format!("was not found on {host}"),
        DataProblem::Emptied => format!("on {host} has lost its files"),
        DataProblem::OtherData => format!("on {host} has other data than before"),
        DataProblem::Outdated => format!("on {host} is an outdated copy"),
    };
    let remedy = match problem {
        DataProblem::OtherData | DataProblem::Outdated => format!("{} to use it as it is", use_command(volume, host)),
        _ => format!("{} to start empty", accept_command(volume, host)),
    };
    Some(format!("{} {cause}: {}, or run {remedy}", subject(volume), restore_advice(volume, Some(host))))
}

/// Such as "volume data" or "directory /srv/pg".
pub fn subject(name: &str) -> String {
    format!("{} {name}", if is_directory(name) { "directory" } else { "volume" })
}

/// How to get lost data back. `host` is its node, unless that was removed.
pub fn restore_advice(name: &str, host: Option<&str>) -> String {
    match (is_directory(name), host) {
        (true, Some(_)) => "mount its disk or put its files back".to_owned(),
        (true, None) => format!("put its files on another node and run {}", use_command(name, "NODE")),
        (false, _) => format!(
            "use `skep volume restore {name} --target TARGET{}`",
            if host.is_some() { "" } else { " --node NODE" }
        ),
    }
}

pub fn use_command(volume: &str, host: &str) -> String {
    format!("`skep volume use-existing {volume} --from {host}`")
}

/// Formats the `skep volume accept-loss` command for `volume` on `host`, in backticks, for use in a message to the user.
pub fn accept_command(volume: &str, host: &str) -> String {
    format!("`skep volume accept-loss {volume} --from {host}`")
}

/// Whether the scheduler or the node keeps the task from starting because of its volume data.
pub fn waits_for_data(task: &Task) -> bool {
    task.is_desired_to_run()
        && task.state() < TaskState::Running
        && task.error_reason() == Some(TaskReason::DataUnavailable)
}

/// Which data each of the task's volumes must hold, keyed by volume name. A volume without an entry has no such requirement and may be
/// created.
///
/// # Errors
/// Fails if the task arrived with an expectation that cannot be decoded.
pub fn expectations(task: &Task) -> Result<BTreeMap<String, DataExpectation>, Error> {
    if let Some(volume) = crate::migrate::views::unreadable_expectation(task) {
        return Err(Error::bad_argument(format!(
            "cannot read which data volume {volume} must have: upgrade this node"
        )));
    }
    Ok(task.status.details.expected_data.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data(id: &str, generation: u64, replaced: &[&str]) -> DataIdentity {
        let replaced_ids = replaced.iter().map(|id| (*id).to_owned()).collect();
        DataIdentity { id: id.into(), generation, replaced_ids, ..DataIdentity::default() }
    }

    #[test]
    fn volume_check_blocks_mismatched_data_or_assigns_new_id_depending_on_rule() {
        for (identity, is_emptied, problem) in [
            (data("a", 5, &[]), false, DataProblem::None),
            (data("imported", 0, &["a"]), false, DataProblem::None),
            (data("a", 4, &[]), false, DataProblem::Outdated),
            (data("a", 5, &[]), true, DataProblem::Emptied),
            (data("b", 9, &[]), false, DataProblem::OtherData),
            (data("undone", 4, &["a"]), false, DataProblem::OtherData),
        ] {
            let before = LocalData::new(identity, is_emptied);
            for rule in [DataRule::Require, DataRule::RefuseOutdated, DataRule::Adopt, DataRule::Replace] {
                let identity = Some(data("a", 5, &["undone"]));
                let expected = DataExpectation { identity, rule: rule.into(), is_superseded: false };
                let mut local = before.clone();
                let found = inspect(&expected, Some(&mut local), "new");
                if problem == DataProblem::None || blocks(rule, problem) {
                    assert_eq!((found, &local), (problem, &before));
                } else {
                    assert!(found == DataProblem::None && local.identity.id != "a", "{local:?}");
                }
                let settled = local.identity.clone();
                let request = VolumeProbe { expected: Some(expected), raises_generation: true, ..Default::default() };
                assert_eq!(probe(&request, Some(&mut local), "newer"), found);
                assert_eq!(local.identity.id, settled.id);
                assert_eq!(local.identity.generation > settled.generation, found == DataProblem::None);
            }
        }
    }
}
