//! The changes that the terminal UI offers with `--allow-changes`: their keys, confirmation text and execution.

use anyhow::Result;
use skep_common::blocking::run_blocking;
use skep_engine::host::containers::RemoveContainer;
use skep_engine::host::images::PlatformChoice;
use skep_engine::swarm::nodes::NodeChange;
use skep_engine::swarm::services::Step;
use skep_engine::swarm::services::edit::Edit;
use skep_engine::swarm::services::image::Pinning;
use skep_image::PullOptions;
use skep_runtime::StopOptions;

use super::view::{Object, View};
use crate::context::{self, Node};

/// An operation that the user can apply to an object in the terminal UI.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    /// Scale to this many replicas.
    Scale(u64),
    Restart,
    RollBack,
    Stop,
    Remove,
    Drain,
    Activate,
}

/// An operation and its target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Change {
    pub operation: Operation,
    pub object: Object,
}

/// The key bindings for operations in a view.
pub(super) fn operation_key_bindings(view: View) -> &'static [(char, Operation)] {
    match view {
        View::Services => &[
            ('c', Operation::Scale(0)),
            ('r', Operation::Restart),
            ('b', Operation::RollBack),
            ('x', Operation::Remove),
        ],
        View::Nodes => &[('d', Operation::Drain), ('a', Operation::Activate)],
        View::Containers => &[('t', Operation::Stop), ('r', Operation::Restart), ('x', Operation::Remove)],
        View::Stacks | View::Networks | View::Images | View::Volumes => &[('x', Operation::Remove)],
        View::Tasks | View::Events | View::Problems => &[],
    }
}

impl Operation {
    pub(super) fn verb(self) -> &'static str {
        match self {
            Self::Scale(_) => "scale",
            Self::Restart => "restart",
            Self::RollBack => "roll back",
            Self::Stop => "stop",
            Self::Remove => "remove",
            Self::Drain => "drain",
            Self::Activate => "activate",
        }
    }
}

impl Change {
    /// Describes the change for the confirmation prompt and the result message, as in `scale service web to 3`.
    pub(super) fn describe(&self) -> String {
        let (action, kind, name) = (self.operation.verb(), self.object.view.object_type_name(), &self.object.name);
        match self.operation {
            Operation::Scale(replicas) => format!("{action} {kind} {name} to {replicas}"),
            _ => format!("{action} {kind} {name}"),
        }
    }

    /// Applies the change, and returns its warnings.
    ///
    /// # Errors
    /// The managers or the local engine reject the change.
    pub(super) async fn apply(&self, node: &Node) -> Result<Vec<String>> {
        match self.object.view {
            View::Containers | View::Images | View::Volumes => self.apply_locally(node).await.map(|()| Vec::new()),
            View::Networks => Ok(node.engine().remove_network(&self.object.id).await.map(|()| Vec::new())?),
            View::Services | View::Nodes | View::Stacks | View::Tasks | View::Events | View::Problems => {
                self.apply_in_swarm(node).await
            }
        }
    }

    async fn apply_in_swarm(&self, node: &Node) -> Result<Vec<String>> {
        let (swarm, id) = (node.engine().swarm().await?, self.object.id.as_str());
        match (self.object.view, self.operation) {
            (_, Operation::Scale(replicas)) => return Ok(swarm.scale_service(id, replicas).await?.warnings),
            (_, Operation::RollBack) => return Ok(swarm.step_service(id, Step::RollBack).await?.warnings),
            (_, Operation::Restart) => {
                let force_update = Edit { force: true, ..Edit::default() };
                let build_pull_options = || PullOptions::for_environment(&context::registry_environment());
                swarm.edit_service(id, &force_update, build_pull_options, Pinning::default()).await?;
            }
            (_, Operation::Drain | Operation::Activate) => {
                let new_availability = if self.operation == Operation::Drain { "drain" } else { "active" };
                let node_change =
                    NodeChange { availability: Some(new_availability.to_owned()), ..NodeChange::default() };
                swarm.change_node(id, &node_change).await?;
            }
            (View::Stacks, _) => {
                let removed_stack = swarm.remove_stack(id, &mut |_| {}).await?;
                if let Some(failure) = removed_stack.failures.into_iter().next() {
                    return Err(failure.into());
                }
            }
            (_, Operation::Remove | Operation::Stop) => swarm.remove_service(id).await.map(drop)?,
        }
        Ok(Vec::new())
    }

    async fn apply_locally(&self, node: &Node) -> Result<()> {
        let (engine, id) = (node.engine().clone(), self.object.id.clone());
        if self.object.view == View::Containers && self.operation == Operation::Remove {
            return Ok(engine.remove_container(&id, RemoveContainer { force: true, volumes: false }).await?);
        }
        let (view, operation) = (self.object.view, self.operation);
        let run_operation = move || -> Result<()> {
            match (view, operation) {
                (View::Images, _) => drop(engine.remove_image(&id, false, &PlatformChoice::default())?),
                (View::Volumes, _) => engine.remove_volume(&id, false)?,
                (_, Operation::Restart) => drop(engine.restart_container(&id, &StopOptions::default())?),
                _ => engine.stop_container(&id, &StopOptions::default())?,
            }
            Ok(())
        };
        run_blocking(run_operation).await?
    }
}
