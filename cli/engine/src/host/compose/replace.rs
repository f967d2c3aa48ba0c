//! Brings a project's containers in line with its files, in two steps. First all new containers are created beside the old ones, which
//! validates them. Only then are the old ones stopped and removed. So a definition that the engine refuses changes no container.

use futures::lock::Mutex;
use skep_common::blocking::try_blocking;
use skep_common::files::FileLock;
use skep_compose::{Project, restarts_with};
use skep_runtime::config::ContainerRecord;

use super::anonymous_volumes::owner_name;
use super::fingerprint::Fingerprint;
use super::graph::{Order, visit_services};
use super::inline_files::{InlineFile, collect_inline_secret_files};
use super::replicas::{has_temporary_name, replicas, temporary_name};
use super::request::{self, ContainerInstance, ContainerRef, ContainersByService};
use super::shared::invalid_project_error;
use super::stop::FailedHook;
use super::up::replica_count;
use super::{
    AnonymousVolumes, Member, OnProgress, PROJECT, Recreate, SERVICE, Up, containers_by_service, report_progress,
};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::host::containers::leases::AddressTransfer;
use crate::host::containers::{CreateContainer, RemoveContainer};

/// The changes that one `up` makes to a project's containers.
pub(super) struct Replacement<'a> {
    pub(super) engine: &'a Engine,
    pub(super) project: &'a Project,
    pub(super) services: &'a [&'a str],
    pub(super) options: &'a Up,
    /// The project's containers before the changes.
    pub(super) existing: &'a [Member],
    pub(super) progress: OnProgress<'a>,
}

/// The outcome of the first step.
#[derive(Default)]
pub(super) struct Prepared<'a> {
    /// The containers that each service will have, for the services that refer to it.
    references: ContainersByService,
    created: Vec<NewContainer<'a>>,
    /// The containers that are replaced, surplus or orphans.
    retired: Vec<&'a Member>,
}

struct NewContainer<'a> {
    /// With its final name.
    container: ContainerRef,
    needs_rename: bool,
    replaces: Option<&'a Member>,
    transfers: Vec<AddressTransfer>,
    /// Keeps a prune from removing the container just before its predecessor goes.
    lock: Option<FileLock>,
}

/// What one replica should be.
struct Definition {
    request: CreateContainer,
    files: Vec<InlineFile>,
    fingerprint: Fingerprint,
}

impl<'a> Replacement<'a> {
    /// Creates the new containers, and then stops the old ones, which it adds to `stopped`. After a failure, the new ones are removed again.
    pub(super) async fn prepare(&self, stopped: &mut Vec<Member>) -> Result<Prepared<'a>> {
        let is_removed_orphan = |member: &&Member| self.options.remove_orphans && member.is_orphan(self.project);
        let prepared = Mutex::new(Prepared {
            references: containers_by_service(self.existing),
            retired: self.existing.iter().filter(is_removed_orphan).collect(),
            ..Prepared::default()
        });
        let order = Order::DependenciesFirst;
        let mut result =
            visit_services(self.project, self.services, order, |key| self.prepare_service(key, &prepared)).await;
        let prepared = prepared.into_inner();
        if result.is_ok() {
            result = self.check_data(&prepared).await;
        }
        if result.is_ok() {
            let to_stop = self.containers_to_stop(&prepared);
            stopped.extend(to_stop.iter().copied().cloned());
            result = self
                .engine
                .stop_containers(self.project, &to_stop, self.options.timeout, FailedHook::Warns, self.progress)
                .await;
        }
        if let Err(error) = result {
            for new in prepared.created.iter().rev() {
                self.engine.discard_new_container(&new.container.id).await;
            }
            return Err(error);
        }
        Ok(prepared)
    }

    /// Refuses a new container that would start without its predecessor's files, or write to them beside a renamed service.
    async fn check_data(&self, prepared: &Prepared<'_>) -> Result<()> {
        let stays = |it: &&Member| !self.options.remove_orphans && it.is_orphan(self.project) && it.is_running();
        let orphans = Vec::from_iter(self.existing.iter().filter(stays).map(|it| it.name().to_owned()));
        let ids = |new: &NewContainer<'_>| (new.container.id.clone(), new.replaces.map(|it| it.container.id.clone()));
        let (runtime, created) = (self.engine.runtime()?, Vec::from_iter(prepared.created.iter().map(ids)));
        let renews_volumes = self.options.volumes == AnonymousVolumes::Renew;
        // Several replicas that run already are meant to share.
        let lone_replicas =
            self.existing.iter().filter(|it| !it.is_one_off && replicas(self.existing, &it.service).len() == 1);
        let lone_ids = Vec::from_iter(lone_replicas.map(|it| it.container.id.clone()));
        try_blocking(move || {
            for (id, previous) in &created {
                match previous {
                    Some(previous) if renews_volumes => runtime.check_mounts_keep_data(previous, id, true)?,
                    Some(previous) => {
                        runtime.check_mounts_keep_data(previous, id, false)?;
                        runtime.check_image_keeps_data(previous, id)?;
                    }
                    None if renews_volumes => {}
                    None => runtime.check_owner_keeps_data(id)?,
                }
                if previous.is_none() {
                    let (record, _) = runtime.record(id)?;
                    let labels_of = |it: &ContainerRecord| [PROJECT, SERVICE].map(|key| it.config.labels.get(key).cloned());
                    runtime.check_sole_writer(&record, |it| labels_of(it) == labels_of(&record) && lone_ids.contains(&it.id))?;
                }
                for orphan in orphans.iter().filter(|_| previous.is_none()) {
                    if let Some(name) = runtime.find_contested_volume([orphan, id])? {
                        return Err(Error::conflict(format!(
                            "container {orphan}, whose service is no longer in the file, still writes to volume {name}: replace it with \
                             --remove-orphans, or stop it"
                        )));
                    }
                }
            }
            Ok(())
        })
        .await
    }

    async fn prepare_service(&self, key: &str, prepared: &Mutex<Prepared<'a>>) -> Result<()> {
        let count = replica_count(self.project, key, self.options);
        if count > 1 && self.project.services.get(key).is_some_and(|service| service.container_name.is_some()) {
            let message = "only one container can have the name: remove container_name to run several replicas";
            return Err(invalid_project_error(self.project.key_error(&["services", key, "container_name"], message)));
        }
        let references = prepared.lock().await.references.clone();
        let mut candidates = Vec::new();
        for member in replicas(self.existing, key) {
            let definition = self.define(key, member.number, &references).await?;
            candidates.push((self.is_outdated(member, &definition)?, member, definition));
        }
        let last_number = candidates.last().map_or(0, |(_, member, _)| member.number);
        // Scaling down removes the outdated containers first, and then those with the highest numbers.
        candidates.sort_by_key(|(is_outdated, ..)| *is_outdated);
        let mut containers = Vec::new();
        for (is_outdated, member, definition) in candidates {
            let is_surplus = containers.len() as u64 >= count;
            if is_surplus || is_outdated {
                prepared.lock().await.retired.push(member);
            }
            match (is_surplus, is_outdated) {
                (true, _) => {}
                (false, true) => containers.push(self.create(definition, Some(member), prepared).await?),
                (false, false) if member.container.state == "paused" => {
                    return Err(Error::conflict(format!(
                        "container {} is paused: run `skep compose unpause`",
                        member.name()
                    )));
                }
                (false, false) => {
                    containers.push(ContainerRef { id: member.container.id.clone(), name: member.name().to_owned() })
                }
            }
        }
        for offset in 1..=count - containers.len() as u64 {
            let definition = self.define(key, last_number.saturating_add(offset), &references).await?;
            containers.push(self.create(definition, None, prepared).await?);
        }
        prepared.lock().await.references.insert(key.to_owned(), containers);
        Ok(())
    }

    async fn define(&self, key: &str, number: u64, references: &ContainersByService) -> Result<Definition> {
        let mut request =
            request::to_create_container(self.project, key, ContainerInstance::Number(number), references)?;
        request.volume_owner = Some(owner_name(&self.project.name, key, number));
        request.renews_volumes = self.options.volumes == AnonymousVolumes::Renew;
        let files = collect_inline_secret_files(self.project, key)?;
        let fingerprint = self.engine.container_fingerprint(self.project, key, &request, &files).await?;
        request.body.config.labels.get_or_insert_default().extend(fingerprint.labels());
        request::create_missing_bind_sources(self.project, key, &mut request);
        Ok(Definition { request, files, fingerprint })
    }

    fn is_outdated(&self, member: &Member, definition: &Definition) -> Result<bool> {
        let is_named = self.options.services.is_empty() || self.options.services.contains(&member.service);
        Ok(match self.options.recreate {
            // An `up` was killed before this container was complete.
            _ if has_temporary_name(member) && definition.request.name.as_deref() != Some(member.name()) => true,
            Recreate::Never => false,
            Recreate::Always if is_named => true,
            _ if self.options.recreates_dependencies && !is_named => true,
            Recreate::Always | Recreate::Changed => {
                !definition.fingerprint.matches(member)
                    && !self.engine.matches_as_adopted(member, &definition.request, &definition.files)?
            }
        })
    }

    /// Creates a container, without the name and the overlay addresses that a retired container still has.
    async fn create(
        &self,
        Definition { mut request, files, .. }: Definition,
        replaces: Option<&'a Member>,
        prepared: &Mutex<Prepared<'a>>,
    ) -> Result<ContainerRef> {
        let name = request.name.clone().unwrap_or_default();
        let retired = prepared.lock().await.retired.clone();
        let retired_ids: Vec<String> = retired.iter().map(|member| member.container.id.clone()).collect();
        if let Some(old) = replaces {
            // Docker Compose or an earlier release may have created it.
            self.engine.keep_anonymous_volumes(&old.container.id, old.volume_owner()).await?;
        }
        let (engine, owner) = (self.engine.clone(), request.volume_owner.clone());
        let (transfers, mut request) =
            try_blocking(move || engine.defer_held_addresses(&retired_ids, &mut request).map(|it| (it, request)))
                .await?;
        let needs_rename = match self.find_name_holder(&name).await? {
            // Any other holder makes the creation fail, which has to happen now.
            Some(id) => retired.iter().any(|member| member.container.id == id),
            None => !transfers.is_empty(),
        };
        if needs_rename {
            request.name = Some(temporary_name(&name));
        }
        let response = self.engine.create_with_inline_files(request, &files).await?;
        for warning in &response.warnings {
            report_progress(self.progress, "Warning", &format!("{name}: {warning}"), "");
        }
        let container = ContainerRef { id: response.id, name };
        let (engine, id, needs_lock) = (self.engine.clone(), container.id.clone(), replaces.is_some());
        let lock = try_blocking(move || needs_lock.then(|| engine.lock_container_for_restart(&id)).transpose()).await;
        let mut prepared = prepared.lock().await;
        let mut new = NewContainer { container: container.clone(), needs_rename, replaces, transfers, lock: None };
        let result = lock.map(|lock| new.lock = lock);
        prepared.created.push(new);
        result?;
        self.engine.keep_anonymous_volumes(&container.id, owner).await.map(|()| container)
    }

    /// The ID of the container that has exactly this name.
    async fn find_name_holder(&self, name: &str) -> Result<Option<String>> {
        let (engine, name) = (self.engine.clone(), name.to_owned());
        try_blocking(move || match engine.runtime()?.record(&name) {
            Ok((record, _)) => Ok((record.name == name).then_some(record.id)),
            Err(skep_runtime::Error::NoSuchContainer(_) | skep_runtime::Error::AmbiguousId(_)) => Ok(None),
            Err(error) => Err(error.into()),
        })
        .await
    }

    /// The running containers that are retired, or that restart with a replaced one.
    fn containers_to_stop(&self, prepared: &Prepared<'a>) -> Vec<&'a Member> {
        let replaced: Vec<&Member> = prepared.created.iter().filter_map(|new| new.replaces).collect();
        let restarts_too = |member: &Member| {
            let service =
                self.project.services.get(&member.service).filter(|_| self.services.contains(&member.service.as_str()));
            !member.is_one_off
                && service.is_some_and(|service| replaced.iter().any(|old| restarts_with(service, &old.service)))
        };
        let is_retired =
            |member: &Member| prepared.retired.iter().any(|retired| retired.container.id == member.container.id);
        self.existing
            .iter()
            .filter(|member| !member.has_ended() && (is_retired(member) || restarts_too(member)))
            .collect()
    }

    /// Removes the retired containers, and gives their names and addresses to the new ones. If this fails or is killed, the next `up`
    /// completes it: each replica keeps its old container or its new one.
    pub(super) async fn commit(&self, prepared: Prepared<'a>) -> Result<()> {
        let Self { engine, project, progress, .. } = *self;
        for new in &prepared.created {
            for transfer in &new.transfers {
                engine.transfer_address(transfer, &new.container.id).await?;
            }
        }
        let keep_volumes = RemoveContainer { force: true, volumes: false };
        for member in &prepared.retired {
            engine.remove_member(project, member, keep_volumes, progress).await?;
        }
        for new in &prepared.created {
            if new.needs_rename {
                let (engine, ContainerRef { id, name }) = (engine.clone(), new.container.clone());
                try_blocking(move || engine.rename_container(&id, &name)).await?;
            }
            let state = if new.replaces.is_some() { "Recreated" } else { "Created" };
            report_progress(progress, "Container", &new.container.name, state);
        }
        Ok(())
    }
}
