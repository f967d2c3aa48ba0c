//! Starts a project's containers: waits for the conditions of `depends_on`, and runs the `post_start` hooks.

use std::time::Duration;

use futures::future::try_join_all;
use skep_compose::Project;
use skep_compose::model::{Condition, Hook};
use skep_runtime::StopOptions;

use super::stop::group_containers_by_service;
use super::up::collect_inline_secret_files;
use super::{Member, Tell, report_progress};
use crate::blocking::{blocking_read, run_blocking};
use crate::docker::container::State;
use crate::engine::Engine;
use crate::error::{Error, Result, chain_of};
use crate::streams::WaitCondition;

/// How often a container's state is polled.
const HEALTH_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The longest expected delay between a container's exit, which also kills its hooks, and the recording of that exit.
const EXIT_RECORD_DELAY: Duration = Duration::from_secs(3);

pub(super) fn post_start_hooks<'a>(project: &'a Project, service: &str) -> &'a [Hook] {
    project.services.get(service).map_or(&[], |service| &service.post_start)
}

impl Engine {
    /// Starts containers again in dependency order, those of one service concurrently. A service waits for the conditions that have
    /// `restart: true`, if the dependency is among `containers`.
    ///
    /// # Errors
    /// A container does not start, or a `post_start` hook or a dependency fails.
    pub async fn start_members(&self, project: &Project, containers: &[&Member], on_progress: Tell<'_>) -> Result<()> {
        for service_containers in group_containers_by_service(project, containers) {
            let Some(service_key) = service_containers.first().map(|member| &member.service) else { continue };
            let should_wait_for = |dependency: &str| {
                project
                    .services
                    .get(service_key)
                    .is_some_and(|service| skep_compose::restarts_with(service, dependency))
                    && containers.iter().any(|member| member.service == dependency)
            };
            self.wait_for_dependencies(project, service_key, &should_wait_for, on_progress).await?;
            self.start_replicas(project, &service_containers, on_progress).await?;
        }
        Ok(())
    }

    /// `compose start`: starts the stopped containers of these services, which are in dependency order.
    ///
    /// # Errors
    /// Same errors as [`Self::start_members`].
    pub async fn compose_start(&self, project: &Project, services: &[&str], on_progress: Tell<'_>) -> Result<()> {
        let containers = self.load_project_containers(project).await?;
        for key in services {
            let stopped_containers: Vec<&Member> =
                containers.iter().filter(|it| it.service == *key && !it.is_one_off && !it.is_running()).collect();
            if stopped_containers.is_empty() {
                continue;
            }
            self.wait_for_dependencies(project, key, &|_| true, on_progress).await?;
            let files = collect_inline_secret_files(project, key).unwrap_or_else(|error| {
                report_progress(on_progress, "Warning", &format!("{key} keeps its secrets and configs: {error}"), "");
                Vec::new()
            });
            for member in &stopped_containers {
                self.copy_inline_files(&member.container.id, &files).await?;
            }
            self.start_replicas(project, &stopped_containers, on_progress).await?;
        }
        Ok(())
    }

    /// Runs the `post_start` hooks in a container of `compose run` that has just started. If its command ends before they do, their
    /// failure is only a warning.
    ///
    /// # Errors
    /// A hook fails. The container is then stopped.
    pub async fn run_one_off_hooks(
        &self,
        project: &Project,
        service: &str,
        container_id: &str,
        progress: Tell<'_>,
    ) -> Result<()> {
        let hooks = post_start_hooks(project, service);
        let Err(error) = self.run_container_hooks(container_id, "post_start", hooks).await else { return Ok(()) };
        let wait_for_exit = async { self.wait(container_id, WaitCondition::NotRunning).await?.await };
        if tokio::time::timeout(EXIT_RECORD_DELAY, wait_for_exit).await.is_ok() {
            let warning = format!("the command ended, and its hooks did not complete: {}", chain_of(&error));
            report_progress(progress, "Warning", &warning, "");
            return Ok(());
        }
        let (engine, container_id) = (self.clone(), container_id.to_owned());
        run_blocking(move || engine.stop_container(&container_id, &StopOptions::default())).await.ok();
        Err(error)
    }

    async fn start_replicas(&self, project: &Project, members: &[&Member], progress: Tell<'_>) -> Result<()> {
        let start_futures = members
            .iter()
            .map(|it| self.start_project_container(it.name(), post_start_hooks(project, &it.service), progress));
        try_join_all(start_futures).await.map(drop)
    }

    /// Waits for the `depends_on` conditions of those dependencies of a service that `should_wait_for` selects.
    pub(super) async fn wait_for_dependencies(
        &self,
        project: &Project,
        service_key: &str,
        should_wait_for: &(dyn Fn(&str) -> bool + Sync),
        on_progress: Tell<'_>,
    ) -> Result<()> {
        let Some(service) = project.services.get(service_key) else { return Ok(()) };
        for (dependency_name, dependency) in &service.depends_on {
            if dependency.condition == Condition::Started || !should_wait_for(dependency_name) {
                continue;
            }
            match self.wait_for_service_condition(project, dependency_name, dependency.condition).await {
                Err(error) if !dependency.required => {
                    report_progress(
                        on_progress,
                        "Warning",
                        &format!("{service_key} starts without {dependency_name}: {error}"),
                        "",
                    );
                }
                wait_result => wait_result?,
            }
        }
        Ok(())
    }

    pub(super) async fn start_project_container(&self, name: &str, hooks: &[Hook], progress: Tell<'_>) -> Result<()> {
        let (engine, name_to_start) = (self.clone(), name.to_owned());
        for warning in run_blocking(move || engine.start_container(&name_to_start)).await? {
            report_progress(progress, "Warning", &format!("{name}: {warning}"), "");
        }
        report_progress(progress, "Container", name, "Started");
        let hook_result = self.run_container_hooks(name, "post_start", hooks).await;
        if hook_result.is_err() {
            // Stop the container, or the next Compose command would assume that its hooks have run.
            let (engine, failed_name) = (self.clone(), name.to_owned());
            run_blocking(move || engine.stop_container(&failed_name, &StopOptions::default())).await.ok();
        }
        hook_result
    }

    /// Waits until every container of a service meets `condition`. [`Condition::Started`] waits for health if there is
    /// a health check.
    pub(super) async fn wait_for_service_condition(
        &self,
        project: &Project,
        service_key: &str,
        condition: Condition,
    ) -> Result<()> {
        let containers = self.load_project_containers(project).await?;
        let replicas = containers.iter().filter(|member| member.service == service_key && !member.is_one_off);
        try_join_all(replicas.map(|member| self.wait_for_container_condition(member, condition))).await?;
        Ok(())
    }

    async fn wait_for_container_condition(&self, project_container: &Member, condition: Condition) -> Result<()> {
        let name = project_container.name();
        let dependency_error =
            |reason: String| Error::conflict(format!("dependency failed to start: container {name} {reason}"));
        if condition == Condition::Completed {
            return match self.wait(&project_container.container.id, WaitCondition::NotRunning).await?.await? {
                0 => Ok(()),
                code => Err(dependency_error(format!("didn't complete successfully: exit {code}"))),
            };
        }
        loop {
            let (engine, id) = (self.clone(), project_container.container.id.clone());
            let state: State = blocking_read(move || Ok(engine.inspect_container(&id, false)?.state)).await?;
            let health = state.health.as_ref().map(|health| health.status.as_str());
            match (health, condition) {
                (Some("healthy"), _) => return Ok(()),
                (Some("unhealthy"), _) => return Err(dependency_error("is unhealthy".to_owned())),
                _ if !state.running || state.restarting => {
                    return Err(dependency_error(format!("exited ({})", state.exit_code)));
                }
                (None | Some("none"), Condition::Healthy) => {
                    return Err(dependency_error("has no healthcheck configured".to_owned()));
                }
                (None | Some("none"), _) => return Ok(()),
                _ => tokio::time::sleep(HEALTH_POLL_INTERVAL).await,
            }
        }
    }
}
