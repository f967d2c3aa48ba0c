//! Waits for what a migration has started, and fails unless it runs.

use std::time::Duration;

use skep_common::blocking::try_blocking;
use tokio::time::{Instant, sleep};

use super::plan::{Item, MigrationWork, Plan};
use crate::docker::container::State;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::swarm::services::ListServices;
use crate::swarm::services::tasks::{ListTasks, ListedTask};

/// How long the services, or a container that another depends on, may take.
const LIMIT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A program that cannot open its files usually ends within this time.
const SETTLE_TIME: Duration = Duration::from_secs(1);

impl Engine {
    async fn container_state(&self, name: &str) -> Result<State> {
        let (engine, name) = (self.clone(), name.to_owned());
        try_blocking(move || Ok(engine.inspect_container(&name, false)?.state)).await
    }

    /// Waits until a container that has a health check is healthy.
    pub(super) async fn await_health(&self, name: &str) -> Result<()> {
        let deadline = Instant::now() + LIMIT;
        loop {
            let state = self.container_state(name).await?;
            match state.health.as_ref().map_or("healthy", |health| &health.status) {
                "healthy" if state.running => return Ok(()),
                "starting" if state.running && Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                _ => {
                    return Err(Error::conflict(format!(
                        "it depends on {name}, which is not healthy: see `skep logs {name}`"
                    )));
                }
            }
        }
    }

    /// Returns notes on the services that wait for another node's switch. While one does, others may fail for lack of it.
    pub(super) async fn await_workload(&self, plan: &Plan) -> Result<Vec<String>> {
        let is_started = |item: &&Item| match &item.work {
            Some(MigrationWork::Container(creation)) => creation.start.is_some(),
            work => matches!(work, Some(MigrationWork::Start(_))),
        };
        let (mut failures, mut settled) = (Vec::new(), Some(SETTLE_TIME));
        for Item { name, .. } in plan.items.iter().filter(is_started) {
            sleep(settled.take().unwrap_or_default()).await;
            let state = self.container_state(name).await?;
            if state.restarting || !state.running && state.exit_code != 0 {
                failures.push(format!("container {name} has exited with {}: see `skep logs {name}`", state.exit_code));
            }
        }
        let services = plan.items.iter().filter(|item| item.is_awaited);
        let (names, deadline) = (Vec::from_iter(services.map(|item| item.name.as_str())), Instant::now() + LIMIT);
        let notes = loop {
            let (waits, problems) =
                if names.is_empty() { Default::default() } else { self.find_missing_tasks(&names).await? };
            if problems.is_empty() || !waits.is_empty() {
                break waits;
            } else if Instant::now() > deadline {
                failures.extend(problems);
                break waits;
            }
            sleep(POLL_INTERVAL).await;
        };
        if failures.is_empty() { Ok(notes) } else { Err(Error::conflict(failures.join("; "))) }
    }

    /// Describes the tasks that wait for another node's data, and the services that lack tasks.
    async fn find_missing_tasks(&self, names: &[&str]) -> Result<(Vec<String>, Vec<String>)> {
        let (swarm, own_id) = (self.swarm().await?, self.swarm_info().await.node_id);
        let tasks = swarm.list_tasks(&ListTasks::default()).await?;
        let (mut waits, mut problems) = (Vec::new(), Vec::new());
        for service in
            swarm.list_services(&ListServices::default()).await?.iter().filter(|it| names.contains(&it.name()))
        {
            let (name, own_tasks) = (service.name(), tasks.iter().filter(|it| it.service == service.name()));
            let current = own_tasks.clone().filter(|it| it.task.desired_state.as_deref() == Some("running"));
            let has_state = |task: &ListedTask, state| task.task.status.state.as_deref() == Some(state);
            let running = current.clone().filter(|it| has_state(it, "running")).count();
            let has_ended = own_tasks.clone().any(|it| has_state(it, "complete"))
                && own_tasks.clone().all(|it| it.task.desired_state.as_deref() == Some("shutdown"));
            let replicas = service.spec.mode.replicated.as_ref().and_then(|mode| usize::try_from(mode.replicas?).ok());
            let waits_for_node = |it: &&ListedTask| {
                it.task.reason() == Some("data-unavailable") && it.task.node_id.as_ref().is_some_and(|id| *id != own_id)
            };
            if let Some(ListedTask { node, .. }) = current.clone().find(waits_for_node) {
                waits.push(format!(
                    "service {name} waits for its data: run `skep migrate docker --switch` on {node}, and then check `skep status`"
                ));
            }
            let is_expected = |it: &&ListedTask| it.task.desired_state.as_deref() != Some("shutdown");
            if !has_ended && running < replicas.unwrap_or_else(|| own_tasks.clone().filter(is_expected).count()) {
                let errors = own_tasks.filter_map(|it| Some((&it.task.updated_at, it.task.status.err.as_deref()?)));
                let cause = errors.max().map_or("see `skep service ps`", |(_, error)| error);
                problems.push(format!("service {name} is created, but lacks tasks: {cause}"));
            }
        }
        Ok((waits, problems))
    }
}
