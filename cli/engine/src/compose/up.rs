//! `compose up`: reconciles services in dependency order, each after its `depends_on` conditions are met.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use skep_common::mount_point::same_place;
use skep_common::names;
use skep_compose::model::{Condition, FileMount};
use skep_compose::{Project, Source, Warning, restarts_with};
use skep_runtime::Owner;
use skep_runtime::config::{ContainerRecord, MountType};

use super::fingerprint::Fingerprint;
use super::request::{self, ContainerInstance, file_mount_target};
use super::shared::{DEFAULT_FILE_MODE, desired_replica_count, invalid_project_error};
use super::start::post_start_hooks;
use super::{INHERITED, Member, Tell, containers_by_service, report_progress};
use crate::blocking::run_blocking;
use crate::containers::{CreateContainer, RemoveContainer};
use crate::convert::container::mounts::parse_bind;
use crate::docker::Named;
use crate::docker::create::CreateResponse;
use crate::docker::mount::Mount;
use crate::engine::Engine;
use crate::error::{Error, Result, chain_of};

/// Removal options for a container that may be replaced.
const REMOVE_KEEPING_VOLUMES: RemoveContainer = RemoveContainer { force: true, volumes: false };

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
    pub is_alone: bool,
    /// Which containers are recreated.
    pub recreate: Recreate,
    /// Replica counts by service, overriding the Compose file.
    pub scale: BTreeMap<String, u64>,
    /// Remove containers of services that are not in the Compose file.
    pub remove_orphans: bool,
    /// Create the containers without starting them.
    pub is_only_made: bool,
    /// Wait until containers are healthy, or running if they have no health check.
    pub waits: bool,
    /// Seconds until stopping containers are killed; `None` uses each container's own timeout.
    pub timeout: Option<i64>,
}

/// A file that is copied into a container before it starts.
pub(super) struct InlineFile {
    pub(super) path: String,
    pub(super) text: String,
    pub(super) mode: u32,
    pub(super) owner: (u64, u64),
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

    /// Reconciles a project with its files, using local images. Returns the containers of the selected services.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] or [`crate::ErrorKind::NotFound`] for an invalid project; a container does not
    /// start, or a dependency fails. Objects already created remain.
    pub async fn compose_up(&self, project: &Project, options: &Up, on_progress: Tell<'_>) -> Result<Vec<Member>> {
        let services = project.select_services(&options.services, !options.is_alone).map_err(invalid_project_error)?;
        // Check the secrets first, so that no container is stopped if one of them is missing.
        services.iter().try_for_each(|key| collect_inline_secret_files(project, key).map(drop))?;
        self.ensure_project_resources(project, &services, on_progress).await?;
        if options.remove_orphans {
            let containers = self.load_project_containers(project).await?;
            let is_orphan = |member: &&Member| {
                let is_defined_service = [&project.services, &project.inactive]
                    .iter()
                    .any(|definitions| definitions.contains_key(&member.service));
                !is_defined_service && !member.is_one_off
            };
            let orphan_containers: Vec<&Member> = containers.iter().filter(is_orphan).collect();
            self.stop_and_remove_containers(project, &orphan_containers, options.timeout, on_progress).await?;
        }
        self.recreate_changed_networks(project, &services, options, on_progress).await?;
        for key in &services {
            if !options.is_only_made {
                self.wait_for_dependencies(
                    project,
                    key,
                    &|other_service| services.contains(&other_service),
                    on_progress,
                )
                .await?;
            }
            let was_recreated = self.reconcile_compose_service(project, key, options, on_progress).await?;
            if was_recreated && !options.is_only_made {
                self.stop_dependent_services(project, key, &services, options.timeout, on_progress).await?;
            }
        }
        if options.waits {
            for key in &services {
                let is_job = services.iter().any(|other_service| {
                    let dependency = project
                        .services
                        .get(*other_service)
                        .and_then(|other_service| other_service.depends_on.get(*key));
                    dependency.is_some_and(|dependency| dependency.condition == Condition::Completed)
                });
                let condition = if is_job { Condition::Completed } else { Condition::Started };
                self.wait_for_service_condition(project, key, condition).await?;
            }
        }
        let containers = self.load_project_containers(project).await?.into_iter();
        Ok(containers.filter(|member| services.contains(&member.service.as_str()) && !member.is_one_off).collect())
    }

    /// Prepares for `compose run`: creates networks and volumes and, unless `no_deps`, starts the dependencies.
    /// Running containers are not recreated.
    ///
    /// # Errors
    /// Same errors as [`Self::compose_up`].
    pub async fn prepare_one_off(
        &self,
        project: &Project,
        service: &str,
        no_deps: bool,
        progress: Tell<'_>,
    ) -> Result<()> {
        self.ensure_project_resources(project, &[service], progress).await?;
        let dependencies =
            project.services.get(service).map(|definition| definition.depends_on.clone()).unwrap_or_default();
        if !no_deps && !dependencies.is_empty() {
            let services = dependencies.keys().cloned().collect();
            let options = Up { services, recreate: Recreate::Never, ..Up::default() };
            self.compose_up(project, &options, progress).await?;
            self.wait_for_dependencies(project, service, &|_| true, progress).await?;
        }
        Ok(())
    }

    /// Creates a container from a [`Engine::one_off_container`] request.
    ///
    /// # Errors
    /// Same errors as [`Engine::create_container`].
    pub async fn create_one_off(
        &self,
        project: &Project,
        service: &str,
        request: CreateContainer,
    ) -> Result<CreateResponse> {
        self.create_with_inline_files(request, &collect_inline_secret_files(project, service)?).await
    }

    /// Creates a container and copies files into it.
    async fn create_with_inline_files(&self, request: CreateContainer, files: &[InlineFile]) -> Result<CreateResponse> {
        let create_response = self.create_container(request).await?;
        if let Err(error) = self.copy_inline_files(&create_response.id, files).await {
            // Copying the secrets and configs failed, so remove the container; otherwise the next `compose up` would treat it as fully
            // created. Keep its volumes, because they may be inherited from the container that it replaces.
            let options = RemoveContainer { force: true, volumes: false };
            if let Err(failure) = self.remove_container(&create_response.id, options).await {
                tracing::warn!(
                    container = create_response.id,
                    error = chain_of(&failure),
                    "cannot remove a container after copying its secrets and configs failed"
                );
            }
            return Err(error);
        }
        Ok(create_response)
    }

    pub(super) async fn copy_inline_files(&self, container: &str, files: &[InlineFile]) -> Result<()> {
        for file in files {
            let (engine, id, archive) = (self.clone(), container.to_owned(), to_tar_archive(file)?);
            run_blocking(move || {
                engine.copy_into_container(&id, "/", Owner::OfArchive, false, &mut archive.as_slice())
            })
            .await?;
        }
        Ok(())
    }

    /// Stops the dependent services that must restart when a service is recreated. `up` starts them again when it reaches them in
    /// dependency order.
    async fn stop_dependent_services(
        &self,
        project: &Project,
        dependency_service: &str,
        services: &[&str],
        timeout: Option<i64>,
        progress: Tell<'_>,
    ) -> Result<()> {
        let containers = self.load_project_containers(project).await?;
        let is_dependent = |member: &&Member| {
            let service = project.services.get(&member.service).filter(|_| services.contains(&member.service.as_str()));
            member.is_running()
                && !member.is_one_off
                && service.is_some_and(|service| restarts_with(service, dependency_service))
        };
        self.stop_members(project, &containers.iter().filter(is_dependent).collect::<Vec<_>>(), timeout, progress).await
    }

    /// Brings a service to the requested number of up-to-date containers. Returns whether any was recreated.
    async fn reconcile_compose_service(
        &self,
        project: &Project,
        service_key: &str,
        options: &Up,
        on_progress: Tell<'_>,
    ) -> Result<bool> {
        let Some(service) = project.services.get(service_key) else { return Ok(false) };
        let count = options.scale.get(service_key).copied().unwrap_or_else(|| desired_replica_count(service));
        let containers =
            self.remove_surplus_project_containers(project, service_key, count, options.timeout, on_progress).await?;
        let (mut names_to_start, mut was_recreated) = (Vec::new(), false);
        for number in 1..=count {
            let mut request = request::to_create_container(
                project,
                service_key,
                ContainerInstance::Number(number),
                &containers_by_service(&containers),
            )?;
            let files = collect_inline_secret_files(project, service_key)?;
            let fingerprint = self.container_fingerprint(project, service_key, &request, &files).await?;
            request.body.config.labels.get_or_insert_default().extend(fingerprint.labels());
            let matches_replica_number =
                |member: &&Member| member.service == service_key && !member.is_one_off && member.number == number;
            let existing_container = containers.iter().find(matches_replica_number);
            let name = match existing_container {
                Some(member) if is_container_up_to_date(member, &fingerprint, options) => {
                    if member.is_running() {
                        continue;
                    }
                    self.copy_inline_files(&member.container.id, &files).await?;
                    member.name().to_owned()
                }
                member => {
                    was_recreated |= member.is_some();
                    self.create_or_recreate_container(project, request, &files, member, options.timeout, on_progress)
                        .await?
                }
            };
            names_to_start.push(name);
        }
        if !options.is_only_made {
            let start_futures =
                names_to_start.iter().map(|name| self.start_project_container(name, &service.post_start, on_progress));
            try_join_all(start_futures).await?;
        }
        Ok(was_recreated)
    }

    /// Removes a service's surplus containers and restores the names of the others. Returns the project's remaining
    /// containers.
    async fn remove_surplus_project_containers(
        &self,
        project: &Project,
        service_key: &str,
        replica_count: u64,
        timeout: Option<i64>,
        on_progress: Tell<'_>,
    ) -> Result<Vec<Member>> {
        let containers = self.load_project_containers(project).await?;
        let replicas: Vec<&Member> =
            containers.iter().filter(|member| member.service == service_key && !member.is_one_off).collect();
        let is_surplus_replica = |member: &&Member| {
            !(1..=replica_count).contains(&member.number) || has_replacement_container(member, &replicas)
        };
        let (surplus_containers, retained_containers): (Vec<&Member>, Vec<&Member>) =
            replicas.iter().copied().partition(is_surplus_replica);
        self.stop_and_remove_containers(project, &surplus_containers, timeout, on_progress).await?;
        for member in retained_containers {
            // An earlier `up` renamed this container and was killed before creating its replacement.
            if let Some(name) = name_before_replacement(member) {
                let (engine, id, name) = (self.clone(), member.container.id.clone(), name.to_owned());
                run_blocking(move || engine.rename_container(&id, &name)).await?;
            }
        }
        self.load_project_containers(project).await
    }

    /// Creates a container, replacing `old_container` if given. Anonymous volumes are carried over.
    async fn create_or_recreate_container(
        &self,
        project: &Project,
        request: CreateContainer,
        files: &[InlineFile],
        old_container: Option<&Member>,
        timeout: Option<i64>,
        on_progress: Tell<'_>,
    ) -> Result<String> {
        let (engine, to_check) = (self.clone(), request.clone());
        run_blocking(move || engine.check_container(&to_check)).await?;
        let name = request.name.clone().unwrap_or_default();
        if let Some(old_container) = old_container {
            let (engine, id) = (self.clone(), old_container.container.id.clone());
            let request = run_blocking(move || engine.with_inherited_volumes(&id, request)).await?;
            if old_container.is_running() {
                // A failed replacement restarts the old container, so refuse now if that would not work.
                let (engine, id) = (self.clone(), old_container.container.id.clone());
                run_blocking(move || engine.lock_container_for_restart(&id).map(drop)).await?;
            }
            // Stop the old container first, to free its ports and addresses.
            self.stop_members(project, &[old_container], timeout, on_progress).await?;
            self.create_replacement_container(project, old_container, request, files, on_progress).await?;
            report_progress(on_progress, "Container", &name, "Recreated");
        } else {
            self.create_with_inline_files(request, files).await?;
            report_progress(on_progress, "Container", &name, "Created");
        }
        Ok(name)
    }

    /// Adds the old container's anonymous volumes to the request, at the paths where the new container would otherwise get new anonymous
    /// volumes.
    fn with_inherited_volumes(&self, old_container: &str, mut request: CreateContainer) -> Result<CreateContainer> {
        let old_mounts = self.inspect_container(old_container, false)?.mounts;
        let image = self.runtime()?.images().resolve(&request.body.config.image)?;
        let host = request.body.host_config.get_or_insert_default();
        let mut mounted_targets: Vec<String> =
            host.tmpfs.iter().flat_map(|tmpfs| tmpfs.names()).map(str::to_owned).collect();
        for text in host.binds.iter().flatten().flatten() {
            mounted_targets.push(parse_bind(text).map_err(Error::bad_argument)?.target);
        }
        for text in host.volumes_from.iter().flatten().flatten() {
            let source_container = text.split_once(':').map_or(text.as_str(), |(source_container, _)| source_container);
            mounted_targets.extend(
                self.inspect_container(source_container, false)?.mounts.into_iter().map(|mount| mount.destination),
            );
        }
        let mounts = host.mounts.get_or_insert_default();
        for volume in old_mounts.iter().filter(|mount| mount.kind == "volume" && names::is_id(&mount.name)) {
            let contains_destination =
                |paths: &[String]| paths.iter().any(|path| same_place(path, &volume.destination));
            let is_image_volume =
                contains_destination(&image.config.volumes) && !contains_destination(&mounted_targets);
            inherit_anonymous_volume(mounts, &volume.name, &volume.destination, is_image_volume);
        }
        let mut inherited_volumes = owned_anonymous_volumes(&self.runtime()?.record(old_container)?.0);
        inherited_volumes.retain(|name| mounts.iter().any(|mount| mount.source == *name));
        if !inherited_volumes.is_empty() {
            request
                .body
                .config
                .labels
                .get_or_insert_default()
                .insert(INHERITED.to_owned(), inherited_volumes.join(","));
        }
        Ok(request)
    }

    /// Creates the replacement for a stopped container. On failure, the old one is restored.
    async fn create_replacement_container(
        &self,
        project: &Project,
        old_container: &Member,
        request: CreateContainer,
        files: &[InlineFile],
        progress: Tell<'_>,
    ) -> Result<()> {
        let (engine, id) = (self.clone(), old_container.container.id.clone());
        if requests_static_address(&request)
            && !run_blocking(move || engine.container_address_leases(&id)).await?.is_empty()
        {
            // Remove the old container first, because an overlay network leases an address to one container at a time, until that container
            // is removed.
            self.remove_member(project, old_container, REMOVE_KEEPING_VOLUMES, progress).await?;
            return self.create_with_inline_files(request, files).await.map(drop);
        }
        let (engine, id) = (self.clone(), old_container.container.id.clone());
        // The old container's temporary name includes the new container's name, which marks the old one as being replaced.
        let name = format!("{}_{}", names::short_id(&id), request.name.as_deref().unwrap_or(old_container.name()));
        run_blocking(move || engine.rename_container(&id, &name)).await?;
        if let Err(error) = self.create_with_inline_files(request, files).await {
            if let Err(failure) = self.restore_replaced_container(project, old_container).await {
                tracing::warn!(
                    container = old_container.container.id,
                    error = chain_of(&failure),
                    "cannot restore the old container after a failed recreate"
                );
            }
            return Err(error);
        }
        self.remove_member(project, old_container, REMOVE_KEEPING_VOLUMES, progress).await
    }

    /// Restores a container's name, and starts it again if it was running.
    async fn restore_replaced_container(&self, project: &Project, member: &Member) -> Result<()> {
        let (engine, id, name) = (self.clone(), member.container.id.clone(), member.name().to_owned());
        let was_running = member.is_running();
        run_blocking(move || {
            engine.rename_container(&id, &name)?;
            if was_running {
                engine.start_container(&id)?;
            }
            Ok(())
        })
        .await?;
        let hooks = if was_running { post_start_hooks(project, &member.service) } else { &[] };
        self.run_container_hooks(&member.container.id, "post_start", hooks).await
    }

    /// Stops and removes containers, keeping their volumes.
    async fn stop_and_remove_containers(
        &self,
        project: &Project,
        members: &[&Member],
        timeout: Option<i64>,
        progress: Tell<'_>,
    ) -> Result<()> {
        self.stop_members(project, members, timeout, progress).await?;
        for member in members {
            self.remove_member(project, member, REMOVE_KEEPING_VOLUMES, progress).await?;
        }
        Ok(())
    }
}

fn is_container_up_to_date(container: &Member, fingerprint: &Fingerprint, options: &Up) -> bool {
    match options.recreate {
        Recreate::Never => true,
        Recreate::Always if options.services.is_empty() || options.services.contains(&container.service) => false,
        Recreate::Always | Recreate::Changed => fingerprint.matches(container),
    }
}

/// Returns whether a replacement for `member` exists: a container with the same replica number and the name that `member` had before it was
/// renamed. This happens if an earlier `compose up` was killed between creating the new container and removing the old one.
fn has_replacement_container(member: &Member, replicas: &[&Member]) -> bool {
    let has_original_name =
        |other_replica: &Member| member.name().strip_suffix(other_replica.name()).is_some_and(|id| id.ends_with('_'));
    replicas.iter().any(|other_replica| other_replica.number == member.number && has_original_name(other_replica))
}

/// The original name of a container that was renamed for replacement.
fn name_before_replacement(member: &Member) -> Option<&str> {
    member.name().strip_prefix(names::short_id(&member.container.id))?.strip_prefix('_')
}

/// Whether the Compose file gives the container a static address.
fn requests_static_address(request: &CreateContainer) -> bool {
    let endpoints = request.body.networking_config.iter().flat_map(|config| &config.endpoints_config);
    let mut addresses = endpoints.flat_map(Named::iter).filter_map(|(_, endpoint)| endpoint.ipam_config.as_ref());
    addresses.any(|config| config.ipv4_address.is_some() || config.ipv6_address.is_some())
}

/// The anonymous volumes created for a container or its predecessors. A volume that the container mounts by ID is not included.
fn owned_anonymous_volumes(record: &ContainerRecord) -> Vec<String> {
    let anonymous_volumes =
        record.mounts.iter().filter(|mount_point| mount_point.anonymous).filter_map(|mount_point| {
            match &mount_point.kind {
                MountType::Volume { name, .. } => Some(name.as_str()),
                _ => None,
            }
        });
    let inherited_volumes = record.resolved.labels.get(INHERITED).into_iter().flat_map(|names| names.split(','));
    anonymous_volumes.chain(inherited_volumes).map(str::to_owned).collect()
}

/// Reuses the previous container's volume for an anonymous mount at `target`, including one that only the image
/// declares.
fn inherit_anonymous_volume(mounts: &mut Vec<Mount>, volume: &str, target: &str, is_image_volume: bool) {
    match mounts.iter_mut().find(|mount| same_place(&mount.target, target)) {
        Some(mount) if mount.kind == "volume" && mount.source.is_empty() => volume.clone_into(&mut mount.source),
        None if is_image_volume => mounts.push(Mount {
            kind: "volume".to_owned(),
            source: volume.to_owned(),
            target: target.to_owned(),
            ..Mount::default()
        }),
        _ => {}
    }
}

/// The secrets and configs of a service that are not host files and must be copied in.
pub(super) fn collect_inline_secret_files(project: &Project, service_key: &str) -> Result<Vec<InlineFile>> {
    let Some(service) = project.services.get(service_key) else { return Ok(Vec::new()) };
    let mut files = Vec::new();
    for (section, references, definitions, directory) in [
        ("secrets", &service.secrets, &project.secrets, "/run/secrets/"),
        ("configs", &service.configs, &project.configs, "/"),
    ] {
        for file_mount in references {
            let Some(definition) = definitions.get(&file_mount.source) else { continue };
            match project
                .secret_or_config_source(section, &file_mount.source, definition)
                .map_err(invalid_project_error)?
            {
                Source::File(_) => {}
                Source::Text(text) => files.push(InlineFile {
                    path: file_mount_target(file_mount, directory),
                    text,
                    mode: file_mount.mode.map_or(DEFAULT_FILE_MODE, |mode| mode.0),
                    owner: parse_file_uid_and_gid(project, service_key, section, file_mount)?,
                }),
                Source::External => {
                    let message = "external secrets and configs exist only in a swarm: specify a file, a variable or, \
                         for a config, its content";
                    return Err(invalid_project_error(
                        project.key_error(&[section, &file_mount.source, "external"], message),
                    ));
                }
            }
        }
    }
    Ok(files)
}

fn parse_file_uid_and_gid(project: &Project, service_key: &str, section: &str, file: &FileMount) -> Result<(u64, u64)> {
    let parse_id = |uid_or_gid: &Option<String>| match uid_or_gid.as_deref() {
        None | Some("") => Ok(0),
        Some(uid_or_gid) => uid_or_gid.parse::<u64>().map_err(|_| {
            invalid_project_error(project.key_error(
                &["services", service_key, section],
                format!("{uid_or_gid:?} is not a numeric user or group ID"),
            ))
        }),
    };
    Ok((parse_id(&file.uid)?, parse_id(&file.gid)?))
}

/// The file as a tar archive to extract at a container's root.
fn to_tar_archive(file: &InlineFile) -> Result<Vec<u8>> {
    let mut header = tar::Header::new_gnu();
    header.set_size(file.text.len() as u64);
    header.set_mode(file.mode);
    header.set_uid(file.owner.0);
    header.set_gid(file.owner.1);
    let mut archive = tar::Builder::new(Vec::new());
    let path = file.path.trim_start_matches('/');
    archive.append_data(&mut header, path, file.text.as_bytes()).map_err(Error::Pipe)?;
    archive.into_inner().map_err(Error::Pipe)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::compose::fixture::{RecordedCall, dropped, project};
    use crate::compose::shared::to_network_request;
    use crate::docker::container::Summary;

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

    #[test]
    fn single_host_compose_ignores_no_key_silently() {
        // A single host has only one publish mode, and port names are informational.
        assert_eq!(dropped(requests_for), ["services.web.ports.mode", "services.web.ports.name"]);
    }

    #[test]
    fn compose_recreate_inherits_anonymous_volumes() {
        let volume = |source: &str, target: &str| Mount {
            kind: "volume".to_owned(),
            source: source.to_owned(),
            target: target.to_owned(),
            ..Mount::default()
        };
        let mut mounts = vec![volume("", "/a"), volume("data", "/b")];
        for (target, is_of_image) in [("/a/", false), ("/b", true), ("/c", false), ("/d", true)] {
            inherit_anonymous_volume(&mut mounts, "old", target, is_of_image);
        }
        assert_eq!(mounts, [volume("old", "/a"), volume("data", "/b"), volume("old", "/d")]);
    }

    #[test]
    fn compose_detects_leftover_container_that_has_a_replacement() {
        let member = |name: &str, number: u64| {
            let container = Summary { names: vec![format!("/{name}")], ..Summary::default() };
            Member { service: "web".to_owned(), number, is_one_off: false, container }
        };
        let (old, new, other) = (member("0a1b_app-web-1", 1), member("app-web-1", 1), member("app-web-2", 2));
        assert!(has_replacement_container(&old, &[&old, &new, &other]));
        assert!(!has_replacement_container(&old, &[&old, &other]), "nothing is in its place");
        assert!(!has_replacement_container(&new, &[&old, &new, &other]));
    }

    #[test]
    fn compose_recovers_original_name_from_id_prefixed_container_name() {
        let member = |name: &str| {
            let container = Summary { id: "0a1b".to_owned(), names: vec![format!("/{name}")], ..Summary::default() };
            Member { service: "web".to_owned(), number: 1, is_one_off: false, container }
        };
        assert_eq!(name_before_replacement(&member("0a1b_app-web-1")), Some("app-web-1"));
        assert_eq!(name_before_replacement(&member("app-web-1")), None);
        assert_eq!(name_before_replacement(&member("2c3d_app-web-1")), None, "somebody calls it so");
    }

    #[test]
    fn compose_ipv4_address_counts_as_static_address_but_alias_does_not() {
        let is_static = |attachment: &str| {
            let text = format!("services:\n  web:\n    image: a\n    networks: {{default: {attachment}}}\n");
            let request = request::to_create_container(
                &project(&text),
                "web",
                ContainerInstance::Number(1),
                &containers_by_service(&[]),
            );
            requests_static_address(&request.unwrap())
        };
        assert!(is_static("{ipv4_address: 10.0.0.5}"));
        assert!(!is_static("{aliases: [other]}"));
    }

    #[test]
    fn compose_inline_config_is_archived_and_external_secret_is_rejected() {
        let text = "services:\n  web:\n    image: a\n    configs: [{source: page, target: /srv/page, mode: 0400, uid: \"7\"}]\n    \
                    secrets: [s]\nconfigs:\n  page: {content: hello}\nsecrets:\n  s: {external: true}\n";
        let error = collect_inline_secret_files(&project(text), "web").map(drop).unwrap_err().to_string();
        assert!(
            error.starts_with(
                "/p/compose.yaml:9: secrets.s.external: external secrets and configs exist only in a swarm"
            ),
            "{error}"
        );
        let files = collect_inline_secret_files(&project(&text.replace("secrets: [s]\n", "\n")), "web").unwrap();
        let file = &files[0];
        assert_eq!(
            (file.path.as_str(), file.text.as_str(), file.mode, file.owner),
            ("/srv/page", "hello", 0o400, (7, 0))
        );
        let packed = to_tar_archive(file).unwrap();
        let mut archive = tar::Archive::new(packed.as_slice());
        assert_eq!(archive.entries().unwrap().next().unwrap().unwrap().path().unwrap().to_str(), Some("srv/page"));
    }
}
