//! Starts a project's containers, each once its conditions of `depends_on` are met, and runs the `post_start` hooks.

use std::time::Duration;

use skep_common::blocking::try_blocking;
use skep_compose::model::{Condition, Hook, Service};
use skep_compose::{Project, restarts_with};
use skep_runtime::StopOptions;
use tokio_util::sync::CancellationToken;

use super::conditions::Requirement;
use super::graph::{Order, finish_all, visit_services};
use super::inline_files::collect_inline_secret_files;
use super::replicas::replicas;
use super::shared::desired_replica_count;
use super::{Member, OnProgress, report_progress, service_keys};
use crate::engine::Engine;
use crate::error::{Error, Result, chain_of};

/// Options for starting a project's containers.
#[derive(Debug, Clone, Default)]
pub struct Start {
    /// What to wait for afterwards.
    pub wait: Wait,
    /// The limit for that wait, and for each service's wait for its dependencies.
    pub wait_timeout: Option<Duration>,
    /// Cancelling it fails the waits and hooks that have not finished. The containers that need no wait still start.
    pub interrupt: CancellationToken,
}

/// What a start waits for before it succeeds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Wait {
    /// Nothing.
    #[default]
    Nothing,
    /// None of the containers that were started fails at once.
    Survival,
    /// All containers stay up and are healthy, or have completed if a service waits for that.
    Readiness,
}

/// What happens to a service's containers when their turn comes.
#[derive(Clone, Copy)]
enum Turn {
    /// Those that do not run get their secrets and configs, and start. The service waits for all of its dependencies.
    Start,
    /// They start again after the caller has stopped them. The service waits for the dependencies that have `restart: true`.
    Resume,
    /// They stop with this timeout, and resume.
    Restart(Option<i64>),
}

/// One walk of the dependency graph.
struct Startup<'a> {
    engine: &'a Engine,
    project: &'a Project,
    containers: &'a [&'a Member],
    options: &'a Start,
    /// Also cancelled by the first failure, so that the command does not hang in an unrelated wait.
    abandoned: CancellationToken,
    progress: OnProgress<'a>,
}

fn post_start_hooks<'a>(project: &'a Project, service: &str) -> &'a [Hook] {
    project.services.get(service).map_or(&[], |service| &service.post_start)
}

impl Engine {
    /// Starts containers that the caller has stopped, in the order and with the waits of [`Self::restart_members`].
    ///
    /// # Errors
    /// A container does not start, or a `post_start` hook or a dependency fails.
    pub(crate) async fn start_members(
        &self,
        project: &Project,
        containers: &[&Member],
        on_progress: OnProgress<'_>,
    ) -> Result<()> {
        Startup::new(self, project, containers, &Start::default(), on_progress).run(Turn::Resume).await
    }

    /// `compose restart`: restarts containers, dependencies first. A service waits for the conditions that have `restart: true`, if the
    /// dependency is among `containers`, and keeps running if one fails.
    ///
    /// # Errors
    /// A container does not stop or start, or fails at once; or a `post_start` hook or a dependency fails.
    pub async fn restart_members(
        &self,
        project: &Project,
        containers: &[&Member],
        timeout: Option<i64>,
        on_progress: OnProgress<'_>,
    ) -> Result<()> {
        let options = Start::default();
        let startup = Startup::new(self, project, containers, &options, on_progress);
        startup.run(Turn::Restart(timeout)).await?;
        startup.wait_for_early_failures(containers).await
    }

    /// `compose start`: starts the stopped containers of these services.
    ///
    /// # Errors
    /// Same errors as [`Self::start_services`], or a service waits for one that has no container.
    pub async fn compose_start(
        &self,
        project: &Project,
        services: &[&str],
        options: &Start,
        on_progress: OnProgress<'_>,
    ) -> Result<()> {
        let containers = self.load_service_containers(project, services).await?;
        for (key, service) in project.services.iter().filter(|(key, _)| services.contains(&key.as_str())) {
            for (name, dependency) in &service.depends_on {
                let is_missing = project.services.get(name).is_some_and(|it| desired_replica_count(it) > 0)
                    && services.contains(&name.as_str())
                    && !containers.iter().any(|member| member.service == *name);
                if is_missing && dependency.required && dependency.condition != Condition::Started {
                    return Err(Error::not_found(format!("{key} is missing dependency {name}: run `skep compose up`")));
                }
            }
        }
        self.start_services(project, &containers, options, on_progress).await
    }

    /// Starts those of `containers` that do not run. A service waits for its dependencies among `containers`, and for no other.
    ///
    /// # Errors
    /// A container does not start, or a `post_start` hook or a wait fails. Services that need neither it nor a wait still start.
    pub async fn start_services(
        &self,
        project: &Project,
        containers: &[Member],
        options: &Start,
        on_progress: OnProgress<'_>,
    ) -> Result<()> {
        let containers: Vec<&Member> = containers.iter().collect();
        let startup = Startup::new(self, project, &containers, options, on_progress);
        startup.run(Turn::Start).await?;
        match options.wait {
            Wait::Nothing => Ok(()),
            Wait::Survival => {
                let started = Vec::from_iter(containers.iter().copied().filter(|member| !member.is_running()));
                startup.wait_for_early_failures(&started).await
            }
            Wait::Readiness => startup.wait_until_all_are_up().await,
        }
    }

    /// Waits until `containers` meet the conditions of a service's `depends_on`.
    pub(super) async fn wait_for_dependencies(
        &self,
        project: &Project,
        service: &str,
        containers: &[Member],
        on_progress: OnProgress<'_>,
    ) -> Result<()> {
        let containers: Vec<&Member> = containers.iter().collect();
        Startup::new(self, project, &containers, &Start::default(), on_progress)
            .wait_for_dependencies(service, Turn::Start)
            .await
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
        progress: OnProgress<'_>,
    ) -> Result<()> {
        let hooks = post_start_hooks(project, service);
        let Err(error) = self.run_container_hooks(container_id, "post_start", hooks).await else { return Ok(()) };
        if self.is_exiting(container_id).await {
            let warning = format!("the command ended, and its hooks did not complete: {}", chain_of(&error));
            report_progress(progress, "Warning", &warning, "");
            return Ok(());
        }
        let (engine, container_id) = (self.clone(), container_id.to_owned());
        try_blocking(move || engine.stop_container(&container_id, &StopOptions::default())).await.ok();
        Err(error)
    }
}

impl<'a> Startup<'a> {
    fn new(
        engine: &'a Engine,
        project: &'a Project,
        containers: &'a [&'a Member],
        options: &'a Start,
        progress: OnProgress<'a>,
    ) -> Self {
        Self { engine, project, containers, options, abandoned: options.interrupt.child_token(), progress }
    }

    async fn run(&self, turn: Turn) -> Result<()> {
        let services = service_keys(self.project, self.containers);
        visit_services(self.project, &services, Order::DependenciesFirst, |key| async move {
            self.start_service(key, turn).await.inspect_err(|_| self.abandoned.cancel())
        })
        .await
    }

    async fn start_service(&self, key: &str, turn: Turn) -> Result<()> {
        let mut containers = replicas(self.containers.iter().copied(), key);
        if containers.is_empty() {
            return Ok(());
        }
        self.wait_for_dependencies(key, turn).await?;
        match turn {
            Turn::Start => {
                containers.retain(|member| !member.is_running());
                self.write_inline_files(key, &containers).await?;
            }
            Turn::Resume => {}
            Turn::Restart(timeout) => {
                self.engine.stop_members(self.project, &containers, timeout, self.progress).await?
            }
        }
        finish_all(containers.iter().map(|member| self.start_container(member)).collect()).await
    }

    async fn write_inline_files(&self, key: &str, containers: &[&Member]) -> Result<()> {
        for member in containers {
            match collect_inline_secret_files(self.project, key) {
                Ok(files) => self.engine.copy_inline_files(&member.container.id, &files).await?,
                Err(error) => self.warn(&format!("{} keeps its secrets and configs: {error}", member.name())),
            }
        }
        Ok(())
    }

    async fn start_container(&self, member: &Member) -> Result<()> {
        let (engine, id, name) = (self.engine.clone(), member.container.id.clone(), member.name());
        for warning in try_blocking(move || engine.start_container(&id)).await? {
            self.warn(&format!("{name}: {warning}"));
        }
        report_progress(self.progress, "Container", name, "Started");
        let hooks = post_start_hooks(self.project, &member.service);
        let hook_result = tokio::select! {
            biased;
            result = self.engine.run_container_hooks(name, "post_start", hooks) => result,
            () = self.options.interrupt.cancelled() => Err(Error::conflict(format!("the hooks of {name} were interrupted"))),
        };
        if hook_result.is_err() {
            // Stop the container, or the next Compose command would assume that its hooks have run.
            let (engine, id) = (self.engine.clone(), member.container.id.clone());
            try_blocking(move || engine.stop_container(&id, &StopOptions::default())).await.ok();
        }
        hook_result
    }

    async fn wait_for_dependencies(&self, key: &str, turn: Turn) -> Result<()> {
        let Some(service) = self.project.services.get(key) else { return Ok(()) };
        let mut requirements = Vec::new();
        for (name, dependency) in &service.depends_on {
            if dependency.condition == Condition::Started
                || !(matches!(turn, Turn::Start) || restarts_with(service, name))
            {
                continue;
            }
            for member in replicas(self.containers.iter().copied(), name) {
                let mut requirement = Requirement::new(member, dependency.condition);
                requirement.optional_for = (!dependency.required).then_some(key);
                requirements.push(requirement);
            }
        }
        self.wait(requirements).await.map_err(|error| error.because("dependency failed to start"))
    }

    async fn wait_until_all_are_up(&self) -> Result<()> {
        let services = self.containers.iter().filter_map(|member| self.project.services.get(&member.service));
        let jobs: Vec<&String> = services
            .flat_map(|service| &service.depends_on)
            .filter_map(|(name, dependency)| (dependency.condition == Condition::Completed).then_some(name))
            .collect();
        let mut requirements = Vec::new();
        for member in self.containers {
            let condition = if jobs.contains(&&member.service) { Condition::Completed } else { Condition::Started };
            requirements.push(Requirement::new(member, condition));
        }
        self.wait(requirements).await
    }

    async fn wait_for_early_failures(&self, started: &[&'a Member]) -> Result<()> {
        let requirement = |member: &&'a Member| {
            let starts_with_others = started.iter().any(|other| other.service != member.service);
            let mut requirement = Requirement::survival(member, starts_with_others);
            let mut services = self.project.services.iter();
            let is_optional =
                |service: &Service| service.depends_on.get(&member.service).is_some_and(|it| !it.required);
            requirement.optional_for = services.find(|(_, service)| is_optional(service)).map(|(key, _)| key.as_str());
            requirement
        };
        let result = self.wait(started.iter().map(requirement).collect()).await;
        result.map_err(|error| error.because("a service has failed at its start (see `skep compose logs`)"))
    }

    async fn wait(&self, requirements: Vec<Requirement<'_>>) -> Result<()> {
        self.engine.wait_for_requirements(requirements, self.options.wait_timeout, &self.abandoned, self.progress).await
    }

    fn warn(&self, text: &str) {
        report_progress(self.progress, "Warning", text, "");
    }
}
