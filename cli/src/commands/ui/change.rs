//! The changes that the terminal UI offers with `--allow-changes`: their keys, confirmation text and execution.

use anyhow::Result;
use skep_engine::containers::RemoveContainer;
use skep_engine::images::PlatformChoice;
use skep_engine::nodes::NodeChange;
use skep_engine::services::Step;
use skep_engine::services::edit::Edit;
use skep_engine::services::image::Pinning;
use skep_image::PullOptions;
use skep_runtime::StopOptions;

use super::feed::aside;
use super::view::{Object, View};
use crate::context::{self, Node};

/// An operation on an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Deed {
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
    pub deed: Deed,
    pub object: Object,
}

/// The key bindings for operations in a view.
pub(super) fn keys(view: View) -> &'static [(char, Deed)] {
    match view {
        View::Services => &[('c', Deed::Scale(0)), ('r', Deed::Restart), ('b', Deed::RollBack), ('x', Deed::Remove)],
        View::Nodes => &[('d', Deed::Drain), ('a', Deed::Activate)],
        View::Containers => &[('t', Deed::Stop), ('r', Deed::Restart), ('x', Deed::Remove)],
        View::Stacks | View::Networks | View::Images | View::Volumes => &[('x', Deed::Remove)],
        View::Tasks | View::Events => &[],
    }
}

impl Deed {
    pub(super) fn word(self) -> &'static str {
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
    /// Describes the change, for the confirmation prompt and the result message.
    pub(super) fn words(&self) -> String {
        let (word, kind, name) = (self.deed.word(), self.object.view.kind(), &self.object.name);
        match self.deed {
            Deed::Scale(replicas) => format!("{word} {kind} {name} to {replicas}"),
            _ => format!("{word} {kind} {name}"),
        }
    }

    /// Applies the change.
    ///
    /// # Errors
    /// The managers or the local engine reject it.
    pub(super) async fn make(&self, node: &Node) -> Result<()> {
        match self.object.view {
            View::Containers | View::Images | View::Volumes => self.here(node).await,
            View::Networks => Ok(node.engine().remove_network(&self.object.id).await?),
            View::Services | View::Nodes | View::Stacks | View::Tasks | View::Events => self.in_swarm(node).await,
        }
    }

    async fn in_swarm(&self, node: &Node) -> Result<()> {
        let (swarm, id) = (node.engine().swarm().await?, self.object.id.as_str());
        match (self.object.view, self.deed) {
            (_, Deed::Scale(replicas)) => drop(swarm.scale_service(id, replicas).await?),
            (_, Deed::RollBack) => drop(swarm.step_service(id, Step::RollBack).await?),
            (_, Deed::Restart) => {
                let again = Edit { force: true, ..Edit::default() };
                let registries = || PullOptions::for_environment(&context::environment());
                swarm.edit_service(id, &again, registries, Pinning::default()).await?;
            }
            (_, Deed::Drain | Deed::Activate) => {
                let word = if self.deed == Deed::Drain { "drain" } else { "active" };
                let change = NodeChange { availability: Some(word.to_owned()), ..NodeChange::default() };
                swarm.change_node(id, &change).await?;
            }
            (View::Stacks, _) => {
                let removed = swarm.remove_stack(id, &mut |_| {}).await?;
                if let Some(failure) = removed.failures.into_iter().next() {
                    return Err(failure.into());
                }
            }
            (_, Deed::Remove | Deed::Stop) => swarm.remove_service(id).await?,
        }
        Ok(())
    }

    async fn here(&self, node: &Node) -> Result<()> {
        let (engine, id) = (node.engine().clone(), self.object.id.clone());
        if self.object.view == View::Containers && self.deed == Deed::Remove {
            return Ok(engine.remove_container(&id, RemoveContainer { force: true, volumes: false }).await?);
        }
        let (view, deed) = (self.object.view, self.deed);
        let work = move || -> Result<()> {
            match (view, deed) {
                (View::Images, _) => drop(engine.remove_image(&id, false, &PlatformChoice::default())?),
                (View::Volumes, _) => engine.remove_volume(&id, false)?,
                (_, Deed::Restart) => drop(engine.restart_container(&id, &StopOptions::default())?),
                _ => engine.stop_container(&id, &StopOptions::default())?,
            }
            Ok(())
        };
        aside(work).await
    }
}
