//! `compose stop` and `compose down`: stops containers in reverse dependency order, then removes networks, images and
//! volumes.

use futures::future::try_join_all;
use skep_compose::Project;
use skep_runtime::StopOptions;

use super::labels::is_from_labels;
use super::needs::service_mounts_volume;
use super::{INHERITED, Member, PROJECT, Tell, report_progress};
use crate::ErrorKind;
use crate::blocking::run_blocking;
use crate::containers::RemoveContainer;
use crate::engine::Engine;
use crate::error::Result;
use crate::filters::Filters;
use crate::images::PlatformChoice;
use crate::networks::ListNetworks;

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

impl Engine {
    /// Removes the containers and networks of a project's enabled services and, on request, their volumes. For a project from
    /// [`super::project_from_containers`], these are all networks and volumes with the project's label.
    ///
    /// # Errors
    /// A resource cannot be removed. The remaining resources are left in place, and a retry continues with them.
    pub async fn compose_down(&self, project: &Project, options: &Down, on_progress: Tell<'_>) -> Result<()> {
        let containers = self.load_project_containers(project).await?;
        let should_remove = |member: &&Member| {
            let is_orphan = member.is_one_off || !project.services.contains_key(&member.service);
            !project.inactive.contains_key(&member.service) && (options.remove_orphans || !is_orphan)
        };
        let to_remove: Vec<&Member> = containers.iter().filter(should_remove).collect();
        self.stop_members(project, &to_remove, options.timeout, on_progress).await?;
        for member in &to_remove {
            let volumes = options.volumes && project.services.contains_key(&member.service);
            self.remove_member(project, member, RemoveContainer { force: true, volumes }, on_progress).await?;
        }
        let mut networks = ListNetworks::default();
        networks.filters.add("label", format!("{PROJECT}={}", project.name));
        for network in self.list_networks(&networks).await?.networks {
            if removes_network(project, &network.name) {
                report_resource_removal(self.remove_network(&network.id).await, "Network", &network.name, on_progress)?;
            }
        }
        self.remove_project_images(&options.images, on_progress).await?;
        if options.volumes {
            self.remove_project_volumes(project, on_progress).await?;
        }
        Ok(())
    }

    /// The containers of a project.
    pub(super) async fn load_project_containers(&self, project: &Project) -> Result<Vec<Member>> {
        let (engine, name) = (self.clone(), project.name.clone());
        run_blocking(move || engine.list_project_containers(&name)).await
    }

    /// Stops containers in reverse dependency order, those of one service concurrently.
    ///
    /// # Errors
    /// A container cannot be stopped.
    pub async fn stop_members(
        &self,
        project: &Project,
        containers: &[&Member],
        timeout: Option<i64>,
        on_progress: Tell<'_>,
    ) -> Result<()> {
        for service_containers in group_containers_by_service(project, containers).into_iter().rev() {
            let containers_to_stop = service_containers.into_iter().filter(|member| member.container.state != "exited");
            try_join_all(
                containers_to_stop.map(|member| self.stop_project_container(project, member, timeout, on_progress)),
            )
            .await?;
        }
        Ok(())
    }

    async fn stop_project_container(
        &self,
        project: &Project,
        member: &Member,
        timeout: Option<i64>,
        progress: Tell<'_>,
    ) -> Result<()> {
        if member.is_running() {
            self.run_pre_stop_hooks(&member.container.id, project.services.get(&member.service), timeout).await;
        }
        let (engine, id) = (self.clone(), member.container.id.clone());
        let options = StopOptions { signal: None, timeout };
        match run_blocking(move || engine.stop_container(&id, &options)).await {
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
    pub async fn kill_members(&self, members: &[&Member], signal: &str, progress: Tell<'_>) -> Result<()> {
        let kill_futures = members.iter().map(async |member| {
            let (engine, id, signal) = (self.clone(), member.container.id.clone(), signal.to_owned());
            match run_blocking(move || engine.kill_container(&id, &signal)).await {
                Ok(()) => report_progress(progress, "Container", member.name(), "Killed"),
                // The container has already exited.
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Conflict) => {}
                Err(error) => return Err(error),
            }
            Ok(())
        });
        try_join_all(kill_futures).await?;
        Ok(())
    }

    /// Removes a project's container. Its anonymous volumes include those inherited from the container it replaced.
    ///
    /// # Errors
    /// As [`Engine::remove_container`], except that a missing container is not an error.
    pub async fn remove_member(
        &self,
        project: &Project,
        member: &Member,
        options: RemoveContainer,
        progress: Tell<'_>,
    ) -> Result<()> {
        let inherited_volumes = member.container.labels.get(INHERITED).filter(|_| options.volumes);
        // The inherited-volumes label alone does not make a volume removable. A committed image inherits its container's labels, and the
        // Compose file may have since declared the volume by name.
        let is_removable = |name: &&str| {
            member.container.mounts.iter().any(|mount| mount.name == *name)
                && project.volumes.values().all(|declared_volume| declared_volume.name != *name)
        };
        let anonymous_volumes: Vec<String> = inherited_volumes
            .into_iter()
            .flat_map(|names| names.split(','))
            .filter(is_removable)
            .map(str::to_owned)
            .collect();
        match self.remove_container(&member.container.id, options).await {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => report_progress(progress, "Container", member.name(), "Removed"),
        }
        for name in anonymous_volumes {
            let engine = self.clone();
            match run_blocking(move || engine.remove_volume(&name, true)).await {
                Err(error) if error.kind() != ErrorKind::InUse => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    async fn remove_project_images(&self, images: &[String], on_progress: Tell<'_>) -> Result<()> {
        for image in images {
            let (engine, name) = (self.clone(), image.clone());
            let remove_image = move || engine.remove_image(&name, false, &PlatformChoice::default()).map(drop);
            match run_blocking(remove_image).await {
                // Two services may share an image.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                result => report_resource_removal(result, "Image", image, on_progress)?,
            }
        }
        Ok(())
    }

    async fn remove_project_volumes(&self, project: &Project, on_progress: Tell<'_>) -> Result<()> {
        let mut filters = Filters::default();
        filters.add("label", format!("{PROJECT}={}", project.name));
        let engine = self.clone();
        let volume_list = run_blocking(move || engine.list_volumes(&filters)).await?;
        for volume in volume_list.volumes.iter().filter(|volume| removes_volume(project, &volume.name)) {
            let (engine, name) = (self.clone(), volume.name.clone());
            let result = run_blocking(move || engine.remove_volume(&name, true)).await;
            match result {
                // A file system is mounted inside the volume, which the user has to resolve.
                Err(error) if error.kind() == ErrorKind::Conflict => return Err(error),
                result => report_resource_removal(result, "Volume", &volume.name, on_progress)?,
            }
        }
        Ok(())
    }
}

/// Whether `down` removes a network that has the project's label. Other Compose files may share that label.
fn removes_network(project: &Project, name: &str) -> bool {
    let mut definitions = project.networks.iter().filter(|(_, network)| network.name == name);
    let is_used = |key: &str| project.services.values().any(|service| service.networks.contains_key(key));
    definitions.clone().all(|(_, network)| !network.external)
        && (is_from_labels(project) || definitions.any(|(key, _)| is_used(key)))
}

/// Whether `down --volumes` removes a volume that has the project's label.
fn removes_volume(project: &Project, name: &str) -> bool {
    let mut definitions = project.volumes.iter().filter(|(_, volume)| volume.name == name);
    let is_used = |key: &str| project.services.values().any(|service| service_mounts_volume(service, key));
    definitions.clone().all(|(_, volume)| !volume.external)
        && (is_from_labels(project) || definitions.any(|(key, _)| is_used(key)))
}

/// Reports the result of removing a resource. A resource that is still in use is kept, and does not stop the removal of the rest.
fn report_resource_removal(
    result: Result<()>,
    resource_kind: &'static str,
    name: &str,
    on_progress: Tell<'_>,
) -> Result<()> {
    let status_message = match result {
        Err(error) if matches!(error.kind(), ErrorKind::InUse | ErrorKind::Conflict) => "Resource is still in use",
        result => result.map(|()| "Removed")?,
    };
    report_progress(on_progress, resource_kind, name, status_message);
    Ok(())
}

/// Groups containers by service, dependencies first. Containers of unknown services come last.
pub(super) fn group_containers_by_service<'a>(project: &Project, containers: &[&'a Member]) -> Vec<Vec<&'a Member>> {
    let ordered_services = project.services_in_dependency_order();
    let select_containers = |predicate: &dyn Fn(&str) -> bool| -> Vec<&'a Member> {
        containers.iter().copied().filter(|member| predicate(&member.service)).collect()
    };
    let mut groups: Vec<Vec<&Member>> =
        ordered_services.iter().map(|key| select_containers(&|service| service == *key)).collect();
    groups.push(select_containers(&|service| !ordered_services.contains(&service)));
    groups
}
