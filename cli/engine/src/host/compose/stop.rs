//! `compose stop` and `compose down`: stops containers in reverse dependency order, then removes networks, images and
//! volumes.

use skep_common::blocking::try_blocking;
use skep_compose::Project;
use skep_compose::model::Service;
use skep_runtime::StopOptions;

use super::graph::{Order, finish_all, visit_services};
use super::labels::is_from_labels;
use super::needs::service_mounts_volume;
use super::{Member, OnProgress, PROJECT, report_progress, service_keys};
use crate::ErrorKind;
use crate::engine::Engine;
use crate::error::{Result, chain_of};
use crate::filters::Filters;
use crate::host::containers::RemoveContainer;
use crate::host::images::PlatformChoice;
use crate::host::networks::ListNetworks;

/// What `compose down` removes.
#[derive(Debug, Clone, Default)]
pub struct Down {
    /// Names of the images to remove.
    pub images: Vec<String>,
    /// Also remove the volumes of the enabled services.
    pub volumes: bool,
    /// Also remove the containers of `compose run`, and of services that are not in the Compose file.
    pub remove_orphans: bool,
    /// Seconds until containers are killed; `None` uses each container's own timeout.
    pub timeout: Option<i64>,
}

/// What a failed `pre_stop` hook does to the stop.
#[derive(Clone, Copy)]
pub(super) enum FailedHook {
    Fails,
    /// For a container that is being replaced. The hook is the new definition's, and may need a program that only the new image has.
    Warns,
}

impl Engine {
    /// Removes the containers and networks of a project's enabled services and, on request, their volumes. For a project from
    /// [`super::project_from_containers`], these are all networks and volumes with the project's label. If `services` is not empty, it
    /// removes only their containers, and the networks and volumes that the files give them.
    ///
    /// # Errors
    /// A resource cannot be removed. The remaining resources are left in place, and a retry continues with them.
    pub async fn compose_down(
        &self,
        project: &Project,
        services: &[String],
        options: &Down,
        on_progress: OnProgress<'_>,
    ) -> Result<()> {
        let scope = Scope { project, services };
        let containers = self.load_project_containers(project).await?;
        let should_remove = |member: &&Member| match options.remove_orphans {
            true => scope.has_service(&member.service) || member.is_orphan(project),
            false => scope.has_service(&member.service) && !member.is_one_off,
        };
        let to_remove: Vec<&Member> = containers.iter().filter(should_remove).collect();
        self.stop_members(project, &to_remove, options.timeout, on_progress).await?;
        let mut removals = Vec::new();
        for member in to_remove {
            let volumes = options.volumes && scope.has_service(&member.service);
            removals.push(self.remove_member(project, member, RemoveContainer { force: true, volumes }, on_progress));
        }
        finish_all(removals).await?;
        let mut networks = ListNetworks::default();
        networks.filters.add("label", format!("{PROJECT}={}", project.name));
        for network in self.list_networks(&networks).await?.networks {
            if scope.has_network(&network.name) {
                report_resource_removal(self.remove_network(&network.id).await, "Network", &network.name, on_progress)?;
            }
        }
        self.remove_project_images(&options.images, on_progress).await?;
        if options.volumes {
            self.remove_project_volumes(&scope, on_progress).await?;
        }
        Ok(())
    }

    /// Stops containers concurrently, each after those that depend on it.
    ///
    /// # Errors
    /// A container cannot be stopped, or its `pre_stop` hook fails. It keeps running then, and so do its dependencies.
    pub async fn stop_members(
        &self,
        project: &Project,
        containers: &[&Member],
        timeout: Option<i64>,
        on_progress: OnProgress<'_>,
    ) -> Result<()> {
        self.stop_containers(project, containers, timeout, FailedHook::Fails, on_progress).await
    }

    pub(super) async fn stop_containers(
        &self,
        project: &Project,
        containers: &[&Member],
        timeout: Option<i64>,
        failed_hook: FailedHook,
        progress: OnProgress<'_>,
    ) -> Result<()> {
        visit_services(project, &service_keys(project, containers), Order::DependentsFirst, |key| {
            let active = containers.iter().filter(|member| member.service == key && !member.has_ended());
            finish_all(
                active
                    .map(|member| self.stop_project_container(project, member, timeout, failed_hook, progress))
                    .collect(),
            )
        })
        .await
    }

    async fn stop_project_container(
        &self,
        project: &Project,
        member: &Member,
        timeout: Option<i64>,
        failed_hook: FailedHook,
        progress: OnProgress<'_>,
    ) -> Result<()> {
        let service = project.services.get(&member.service).filter(|_| member.is_running());
        match (self.run_pre_stop_hooks(member.name(), service, timeout).await, failed_hook) {
            (Ok(()), _) => {}
            (Err(error), FailedHook::Warns) => report_progress(progress, "Warning", &chain_of(&error), ""),
            (Err(error), FailedHook::Fails) => {
                return Err(error.because("the container keeps running (correct the hook, or use `skep compose kill`)"));
            }
        }
        let (engine, id) = (self.clone(), member.container.id.clone());
        let options = StopOptions { signal: None, timeout };
        match try_blocking(move || engine.stop_container(&id, &options)).await {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => {
                report_progress(progress, "Container", member.name(), "Stopped");
                Ok(())
            }
        }
    }

    /// Signals containers immediately, including those that are being stopped.
    ///
    /// # Errors
    /// A container cannot be killed.
    pub async fn kill_members(&self, members: &[&Member], signal: &str, progress: OnProgress<'_>) -> Result<()> {
        let kill_futures = members.iter().map(async |member| {
            let (engine, id, signal) = (self.clone(), member.container.id.clone(), signal.to_owned());
            match try_blocking(move || engine.kill_container(&id, &signal)).await {
                Ok(()) => report_progress(progress, "Container", member.name(), "Killed"),
                // The container has already exited.
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Conflict) => {}
                Err(error) => return Err(error),
            }
            Ok(())
        });
        finish_all(kill_futures.collect()).await
    }

    /// Removes a project's container. Its anonymous volumes go to the service's next container, unless `options` removes them.
    ///
    /// # Errors
    /// As [`Engine::remove_container`], except that a missing container is not an error.
    pub async fn remove_member(
        &self,
        _project: &Project,
        member: &Member,
        options: RemoveContainer,
        progress: OnProgress<'_>,
    ) -> Result<()> {
        let (id, owner, removes_volumes) = (&member.container.id, member.volume_owner(), options.volumes);
        // A removal must work on a full disk, and a container that this release has created has left its volumes already.
        if let Err(error) = self.keep_anonymous_volumes(id, owner.clone()).await
            && error.kind() != ErrorKind::NotFound
        {
            report_progress(
                progress,
                "Warning",
                &format!(
                    "{}: the next container does not get its anonymous volumes: {}",
                    member.name(),
                    chain_of(&error)
                ),
                "",
            );
        }
        match self.remove_container(id, options).await {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => report_progress(progress, "Container", member.name(), "Removed"),
        }
        let Some(owner) = owner.filter(|_| removes_volumes) else { return Ok(()) };
        self.remove_volumes(self.runtime()?.volumes().release_owned(|it| it == owner)?, progress).await
    }

    async fn remove_project_images(&self, images: &[String], on_progress: OnProgress<'_>) -> Result<()> {
        for image in images {
            let (engine, name) = (self.clone(), image.clone());
            let remove_image = move || engine.remove_image(&name, false, &PlatformChoice::default()).map(drop);
            match try_blocking(remove_image).await {
                // Two services may share an image.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                result => report_resource_removal(result, "Image", image, on_progress)?,
            }
        }
        Ok(())
    }

    async fn remove_project_volumes(&self, scope: &Scope<'_>, on_progress: OnProgress<'_>) -> Result<()> {
        let mut filters = Filters::default();
        filters.add("label", format!("{PROJECT}={}", scope.project.name));
        let engine = self.clone();
        let volumes = try_blocking(move || engine.list_volumes(&filters)).await?.volumes.into_iter();
        let named = volumes.map(|volume| volume.name).filter(|name| scope.has_volume(name));
        let names = named.chain(self.runtime()?.volumes().release_owned(|owner| scope.has_owner(owner))?).collect();
        self.remove_volumes(names, on_progress).await
    }

    async fn remove_volumes(&self, names: Vec<String>, on_progress: OnProgress<'_>) -> Result<()> {
        for name in names {
            let (engine, volume) = (self.clone(), name.clone());
            match try_blocking(move || engine.remove_volume(&volume, true)).await {
                // A file system is mounted inside the volume, which the user has to resolve.
                Err(error) if error.kind() == ErrorKind::Conflict => return Err(error),
                result => report_resource_removal(result, "Volume", &name, on_progress)?,
            }
        }
        Ok(())
    }
}

/// What `down` may remove, among the objects that have the project's label. Other Compose files may share that label.
struct Scope<'a> {
    project: &'a Project,
    /// Empty for all enabled services.
    services: &'a [String],
}

impl Scope<'_> {
    fn has_service(&self, key: &String) -> bool {
        self.project.services.contains_key(key) && (self.services.is_empty() || self.services.contains(key))
    }

    fn has_network(&self, name: &str) -> bool {
        let mut definitions = self.project.networks.iter().filter(|(_, network)| network.name == name);
        definitions.clone().all(|(_, network)| !network.external)
            && (self.is_whole_label()
                || definitions.any(|(key, _)| self.any_service(|it| it.networks.contains_key(key))))
    }

    fn has_volume(&self, name: &str) -> bool {
        let mut definitions = self.project.volumes.iter().filter(|(_, volume)| volume.name == name);
        definitions.clone().all(|(_, volume)| !volume.external)
            && (self.is_whole_label()
                || definitions.any(|(key, _)| self.any_service(|it| service_mounts_volume(it, key))))
    }

    fn has_owner(&self, owner: &str) -> bool {
        let [project, service, _] = Vec::from_iter(owner.split('/'))[..] else { return false };
        project == self.project.name && (self.is_whole_label() || self.has_service(&service.to_owned()))
    }

    fn is_whole_label(&self) -> bool {
        self.services.is_empty() && is_from_labels(self.project)
    }

    fn any_service(&self, uses: impl Fn(&Service) -> bool) -> bool {
        self.project.services.iter().any(|(key, service)| self.has_service(key) && uses(service))
    }
}

/// Reports the result of removing a resource. A resource that is still in use is kept, and does not stop the removal of the rest.
fn report_resource_removal(
    result: Result<()>,
    resource_kind: &'static str,
    name: &str,
    on_progress: OnProgress<'_>,
) -> Result<()> {
    let status_message = match result {
        Err(error) if matches!(error.kind(), ErrorKind::InUse | ErrorKind::Conflict) => "Resource is still in use",
        result => result.map(|()| "Removed")?,
    };
    report_progress(on_progress, resource_kind, name, status_message);
    Ok(())
}
