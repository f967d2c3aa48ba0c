//! `compose up`, `compose create` and the preparation of `compose run`.

use std::collections::BTreeMap;

use serde_json::json;
use skep_common::blocking::try_blocking;
use skep_common::files::{FileLock, make_directory};
use skep_compose::{Project, Warning};

use super::fingerprint::hash_json;
use super::inline_files::collect_inline_secret_files;
use super::replace::Replacement;
use super::replicas::replicas;
use super::shared::{desired_replica_count, invalid_project_error};
use super::{AnonymousVolumes, Member, OnProgress, Start, report_progress, request};
use crate::docker::create::CreateResponse;
use crate::engine::Engine;
use crate::error::{Error, Result, chain_of};
use crate::host::containers::CreateContainer;

/// Which containers are recreated.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Recreate {
    /// The containers that differ from their definition.
    #[default]
    Changed,
    /// Recreate all containers of the named services. Their dependencies are recreated only if they have changed.
    Always,
    /// Never recreate a container.
    Never,
}

/// Options of the `compose up` command.
#[derive(Debug, Clone, Default)]
pub struct Up {
    /// The services to start; empty means all.
    pub services: Vec<String>,
    /// Do not start dependencies (`--no-deps`).
    pub no_deps: bool,
    /// Which containers are recreated.
    pub recreate: Recreate,
    /// Recreate the dependencies of the named services, even if they have not changed.
    pub recreates_dependencies: bool,
    /// Replica counts by service, overriding the Compose file.
    pub scale: BTreeMap<String, u64>,
    /// Remove the containers of services that are not in the Compose file, and the ended ones of `compose run`.
    pub remove_orphans: bool,
    /// What a recreated container gets in place of its anonymous volumes.
    pub volumes: AnonymousVolumes,
    /// Seconds until stopping containers are killed; `None` uses each container's own timeout.
    pub timeout: Option<i64>,
}

/// The services that a command is about.
pub(super) struct Selection<'a> {
    /// Those whose containers it may change.
    pub(super) services: Vec<&'a str>,
    /// Those whose networks and volumes it sets up. As in Docker Compose, these include the dependencies even with `--no-deps`.
    pub(super) resource_users: Vec<&'a str>,
}

impl<'a> Selection<'a> {
    fn new(project: &'a Project, names: &[String], with_dependencies: bool) -> Result<Self> {
        let select =
            |with_dependencies| project.select_services(names, with_dependencies).map_err(invalid_project_error);
        Ok(Self { services: select(with_dependencies)?, resource_users: select(true)? })
    }
}

impl Engine {
    /// Validates a project for a single host and returns its warnings.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid setting, with its line; existing resources cannot be read.
    pub fn check_project(&self, project: &Project) -> Result<Vec<String>> {
        let mut warnings = Vec::new();
        project.services.keys().try_for_each(|key| request::validate_service(project, key, &mut warnings))?;
        Ok(warnings.iter().map(Warning::to_string).chain(self.project_drift_warnings(project)?).collect())
    }

    /// Creates and replaces networks, volumes and containers so that they match the project's files, using local images. Returns the
    /// containers of the selected services, of which it starts none.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] or [`crate::ErrorKind::NotFound`] for an invalid project. If a new container is refused, the
    /// project keeps all of its containers. Networks and volumes that were already created remain.
    pub async fn compose_create(
        &self,
        project: &Project,
        options: &Up,
        progress: OnProgress<'_>,
    ) -> Result<Vec<Member>> {
        let selection = Selection::new(project, &options.services, !options.no_deps)?;
        if let Some(name) = options.scale.keys().find(|name| !selection.resource_users.contains(&name.as_str())) {
            return Err(Error::bad_argument(format!("cannot scale {name}: no such service among the selected ones")));
        }
        self.create_selection(project, &selection, options, progress).await
    }

    async fn create_selection(
        &self,
        project: &Project,
        selection: &Selection<'_>,
        options: &Up,
        progress: OnProgress<'_>,
    ) -> Result<Vec<Member>> {
        let services = &selection.services;
        let _lock = self.lock_project(project).await?;
        self.ensure_project_resources(project, &selection.resource_users, progress).await?;
        self.discard_unfinished_replacements(project).await?;
        let mut stopped = Vec::new();
        let result = self.recreate_changed_networks(project, selection, options, &mut stopped, progress).await;
        let existing = self.load_project_containers(project).await?;
        let replacement = Replacement { engine: self, project, services, options, existing: &existing, progress };
        let prepared = match result {
            Ok(()) => replacement.prepare(&mut stopped).await,
            Err(error) => Err(error),
        };
        if prepared.is_err()
            && let Err(error) = self.start_again(project, &stopped, progress).await
        {
            report_progress(progress, "Warning", &chain_of(&error), "");
        }
        replacement.commit(prepared?).await?;
        self.load_service_containers(project, services).await
    }

    /// Starts those of `containers` that have stopped.
    async fn start_again(&self, project: &Project, containers: &[Member], progress: OnProgress<'_>) -> Result<()> {
        let current = self.load_project_containers(project).await?;
        let was_stopped =
            |member: &&Member| member.has_ended() && containers.iter().any(|it| it.container.id == member.container.id);
        self.start_members(project, &current.iter().filter(was_stopped).collect::<Vec<_>>(), progress).await
    }

    /// Excludes other commands that create the project's containers. Each would take the other's new containers for leftovers.
    async fn lock_project(&self, project: &Project) -> Result<FileLock> {
        let (directory, name) = (self.roots().run_root.join("compose"), hash_json(&json!(project.name)));
        try_blocking(move || {
            make_directory(&directory)?;
            Ok(FileLock::exclusive(&directory.join(name))?)
        })
        .await
    }

    /// Removes the new containers of an `up` that ended before it had removed the old ones.
    async fn discard_unfinished_replacements(&self, project: &Project) -> Result<()> {
        let containers = self.load_project_containers(project).await?;
        for member in containers.iter().filter(|member| member.container.state == "created" && !member.is_one_off) {
            if !replicas(&containers, &member.service).contains(&member) {
                self.discard_new_container(&member.container.id).await;
            }
        }
        Ok(())
    }

    /// Prepares for `compose run`: creates networks and volumes and, unless `options.no_deps`, brings the dependencies up.
    ///
    /// # Errors
    /// Same errors as [`Self::compose_create`].
    pub async fn prepare_one_off(
        &self,
        project: &Project,
        service: &str,
        options: &Up,
        progress: OnProgress<'_>,
    ) -> Result<()> {
        let mut selection = Selection::new(project, &[service.to_owned()], !options.no_deps)?;
        selection.services.retain(|key| *key != service);
        let containers = self.create_selection(project, &selection, options, progress).await?;
        self.start_services(project, &containers, &Start::default(), progress).await?;
        self.wait_for_dependencies(project, service, &containers, progress).await
    }

    /// Creates a container from a [`Engine::one_off_container`] request.
    ///
    /// # Errors
    /// Same errors as [`Engine::create_container`].
    pub async fn create_one_off(
        &self,
        project: &Project,
        service: &str,
        mut request: CreateContainer,
    ) -> Result<CreateResponse> {
        super::request::create_missing_bind_sources(project, service, &mut request);
        self.create_with_inline_files(request, &collect_inline_secret_files(project, service)?).await
    }
}

/// How many containers `up` gives a service.
pub(super) fn replica_count(project: &Project, key: &str, options: &Up) -> u64 {
    options.scale.get(key).copied().or_else(|| project.services.get(key).map(desired_replica_count)).unwrap_or_default()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::host::compose::ContainerInstance;
    use crate::host::compose::fixture::{RecordedCall, dropped};
    use crate::host::compose::shared::to_network_request;

    /// Everything that a project requests of a single host.
    fn requests_for(project: &Project) -> Result<RecordedCall> {
        let referred = |key: &String| (key.clone(), vec![request::ContainerRef { id: key.clone(), name: key.clone() }]);
        let present = project.services.keys().map(referred).collect();
        let (mut requests, mut warnings) = (vec![format!("{:?}", project.volumes)], Vec::new());
        for (key, service) in &project.services {
            request::validate_service(project, key, &mut warnings)?;
            requests.push(format!(
                "{:?}",
                request::to_create_container(project, key, ContainerInstance::Number(1), &present)?
            ));
            let files = collect_inline_secret_files(project, key)?
                .into_iter()
                .map(|file| (file.path, file.text, file.mode, file.owner));
            requests.push(format!("{:?}", files.collect::<Vec<_>>()));
            // Settings that apply before the container exists or after it has started.
            requests.push(format!("{:?} {:?} {}", service.build, service.pull_policy, desired_replica_count(service)));
            requests.push(format!("{:?} {:?} {:?}", service.attach, service.post_start, service.pre_stop));
        }
        let networks = project.networks.values().map(|one| to_network_request(one, one.labels.clone(), "bridge"));
        requests.extend(networks.map(|network| format!("{network:?}")));
        Ok((requests.join("\n"), warnings.iter().map(Warning::to_string).collect()))
    }

    /// A stack applies all of them, as the tests of `stack config` show.
    #[test]
    fn single_host_compose_has_a_class_for_every_key_of_x_skep() {
        let schema: serde_json::Value =
            serde_json::from_str(include_str!("../../../../../docs/reference/x-skep.schema.json")).unwrap();
        let keys =
            |kind: &str| Vec::from_iter(schema["definitions"][kind]["properties"].as_object().unwrap().keys().cloned());
        // No route is served, and one container has no peers, updates or drains.
        let harmless = "affinity after anti_affinity autoscale cron endpoint_balance endpoint_idle_timeout max_unavailable rebalance \
            rebalance_parallelism restart_max_delay rollback_progress_deadline routes single stop_drain update_canary \
            update_progress_deadline volume_affinity volume_on_drain source on_change type";
        let (refused, all) = ("backup", ["service", "port", "secret", "config", "volume"].map(keys).concat());
        all.iter()
            .for_each(|key| assert!(key == refused || harmless.split(' ').any(|it| it == key), "{key} has no class"));
        let text = "services: {db: {image: i, volumes: ['data:/data']}}\nvolumes: {data: {x-skep: {backup: {target: t, schedule: '@daily'}}}}";
        let error = requests_for(&crate::host::compose::fixture::project(text)).unwrap_err().to_string();
        assert!(error.contains("x-skep.backup: only a swarm makes these backups"), "{error}");
    }

    #[test]
    fn single_host_compose_ignores_only_harmless_keys() {
        // The class of each key: `up` applies it, refuses it, or it is listed here, because ignoring it costs no protection.
        let harmless = "(ports.mode) (ports.name) configs.page.labels configs.page.name configs.page.template_driver \
            secrets.key.driver secrets.key.driver_opts secrets.word.labels secrets.word.name \
            secrets.word.template_driver cpu_count cpu_percent develop ports.app_protocol volumes.volume.labels \
            deploy.endpoint_mode deploy.labels deploy.mode deploy.placement deploy.resources.reservations.cpus \
            deploy.resources.reservations.generic_resources deploy.restart_policy.delay \
            deploy.restart_policy.window deploy.rollback_config deploy.update_config";
        assert_eq!(dropped(requests_for).join(" "), harmless);
    }
}
