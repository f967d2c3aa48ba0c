//! `StartRelease`: checks the request, and commits its networks, secrets and configs together with the release.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message;
use skep_cluster_api::trial::Change;
use skep_cluster_api::{
    self as api, CreateNetworkRequest, Release, ReleaseAction, ReleaseBlob, ReleaseState, StartReleaseRequest,
    StoreAction, UpdateBlobRequest,
};
use skep_cluster_model::ServiceSpec;
use skep_cluster_model::error::Error;
use skep_cluster_store::{View, create};

use super::find_release;
use crate::allocator;
use crate::control::services::check_spec_is_current;
use crate::control::{ControlService, idempotency, logins, networks, refs, secrets, spec};
use crate::releases::pages::Pages;
use crate::releases::{self, Draft, Monitor, Refusal, ServiceChange, Start, Validator};
use crate::volumes::inventory::Inventory;

pub(super) const CHANGES_MAX: usize = 10_000;
const STACK_NAME_BYTES_MAX: usize = 255;
const MESSAGE_BYTES_MAX: usize = 64 << 10;
/// If a release's secrets and configs, including their stored versions, exceed this size in total, they are committed before the release.
const BLOB_BYTES_MAX: usize = 2 << 20;

/// A change of a secret or config.
#[derive(Clone, Copy)]
enum BlobChange<'a> {
    Restore(&'a ReleaseBlob),
    Create(&'a api::CreateBlobRequest),
    Update(&'a UpdateBlobRequest),
}

fn changes(request: &StartReleaseRequest) -> impl Iterator<Item = &Change> {
    request.changes.iter().filter_map(|proposed_change| proposed_change.change.as_ref())
}

/// The changes of secrets and configs, each with its index among the request's changes.
fn blob_changes(request: &StartReleaseRequest) -> Vec<(Option<usize>, BlobChange<'_>)> {
    let selected_changes = request.changes.iter().enumerate().filter_map(|(position, trial)| match &trial.change {
        Some(Change::CreateBlob(request)) => Some((Some(position), BlobChange::Create(request))),
        Some(Change::UpdateBlob(request)) => Some((Some(position), BlobChange::Update(request))),
        _ => None,
    });
    request.restored_blobs.iter().map(|blob| (None, BlobChange::Restore(blob))).chain(selected_changes).collect()
}

/// The state with a release's networks, secrets and configs, and the changes of its services.
pub(super) struct Proposal {
    pub draft: Draft,
    pub services: Vec<ServiceChange>,
    pub refusals: Vec<Refusal>,
}

pub(super) fn check_request(request: &StartReleaseRequest) -> Result<(), Error> {
    let (stack, options) = (&request.stack, request.options.clone().unwrap_or_default());
    let has_flags = |change: &Change| matches!(change, Change::UpdateService(it) if it.rollback || it.promote || it.abort || it.scales || it.is_login_only);
    let reason = if stack.is_empty() || stack.len() > STACK_NAME_BYTES_MAX || stack.contains('/') {
        format!("a stack's name must have 1 to {STACK_NAME_BYTES_MAX} bytes, and no slash")
    } else if request.changes.len() + request.unchanged_service_ids.len() + request.restored_blobs.len() > CHANGES_MAX {
        format!("a release may have at most {CHANGES_MAX} objects: split the stack")
    } else if options.message.len() + options.account.len() > MESSAGE_BYTES_MAX {
        format!("a release's message may have at most {MESSAGE_BYTES_MAX} bytes")
    } else if options.timeout_ns < 0 || options.progress_timeout_ns < 0 {
        "a release's timeouts cannot be negative".to_owned()
    } else if changes(request).any(has_flags) {
        "a release can update a service only by giving it a specification".to_owned()
    } else {
        return Ok(());
    };
    Err(Error::bad_argument(reason))
}

impl ControlService {
    pub(super) async fn start_release(&self, request: StartReleaseRequest) -> Result<Release, Error> {
        check_request(&request)?;
        let view = self.read_linearizable_view().await?;
        let inventory = &self.inventory_for_release(&request).await?;
        let mut previous_view = None;
        let working_pages = &self.list_working_pages(&view, &request).await;
        if !idempotency::was_committed(&view) {
            self.wait_for_subnets(&request).await?;
            self.wait_for_ports(&request).await;
            previous_view = idempotency::without_key(self.commit_large_blobs(&request, inventory)).await?;
        }
        let cause = releases::cause_of(request.options.as_ref(), ReleaseState::Running);
        let build_actions = |view: &View| {
            let (transaction_draft, release_number) =
                self.draft_release(view, &request, inventory, previous_view.as_deref(), working_pages)?;
            let is_draft_full = transaction_draft.is_full();
            Ok((transaction_draft.into_actions(), (release_number, is_draft_full)))
        };
        let (release_number, mut has_more_steps) =
            self.with_cause(cause).commit_with_allocation_lock(build_actions).await?;
        while has_more_steps {
            let mut release_monitor =
                Monitor::new(&find_release(&self.store.view(), &request.stack, release_number)?, 0, true);
            has_more_steps =
                idempotency::without_key(self.commit_release_pass(&request.stack, &mut release_monitor)).await?;
        }
        find_release(&self.store.view(), &request.stack, release_number)
    }

    /// A release that changes nothing cannot break a page, and a rollback must not fail for one that only the newer version has.
    async fn list_working_pages(&self, view: &View, request: &StartReleaseRequest) -> BTreeMap<String, u32> {
        let is_rollback = request.options.as_ref().is_some_and(|options| options.rollback_to != 0);
        if request.changes.is_empty() || is_rollback || !self.probes_routes {
            return BTreeMap::new();
        }
        let (clock, routes) = (self.env.clock.as_ref(), &self.route_resolver().resolve(view));
        Box::pin(Pages { broker: &self.logs, clock, view, routes, stack: &request.stack }.list_working()).await
    }

    pub(super) async fn inventory_for_release(&self, request: &StartReleaseRequest) -> Result<Inventory, Error> {
        let specs = changes(request).filter_map(|change| match change {
            Change::CreateService(request) => request.spec.clone(),
            Change::UpdateService(request) => request.spec.clone(),
            _ => None,
        });
        self.inventory_for(&Vec::from_iter(specs.map(ServiceSpec::from))).await
    }

    /// Advances the active release (deployment) of `stack` by committing its next steps in one transaction. Returns true if steps remain
    /// that need another transaction.
    pub(crate) async fn commit_release_pass(&self, stack: &str, monitor: &mut Monitor) -> Result<bool, Error> {
        self.with_cause(monitor.cause)
            .commit_with_allocation_lock(|view| Ok(self.decide_release_pass(view, stack, monitor)))
            .await
    }

    pub(crate) fn decide_release_pass(
        &self,
        view: &View,
        stack: &str,
        release_monitor: &mut Monitor,
    ) -> (Vec<StoreAction>, bool) {
        let mut transaction_draft = Draft::new(view, self.env.clock.now_ns());
        releases::advance(self, &mut transaction_draft, stack, release_monitor);
        let is_draft_full = transaction_draft.is_full();
        (transaction_draft.into_actions(), is_draft_full)
    }

    async fn wait_for_subnets(&self, request: &StartReleaseRequest) -> Result<(), Error> {
        for change in changes(request) {
            if let Change::CreateNetwork(request) = change {
                self.wait_for_conflicting_removals(&request.spec.clone().unwrap_or_default().into()).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn wait_for_ports(&self, request: &StartReleaseRequest) {
        for change in changes(request) {
            let (spec, id) = match change {
                Change::CreateService(request) => (&request.spec, None),
                Change::UpdateService(request) => (&request.spec, Some(request.r#ref.as_str())),
                _ => continue,
            };
            self.wait_for_free_ports(&ServiceSpec::from(spec.clone().unwrap_or_default()).endpoint.ports, id).await;
        }
    }

    /// Commits a stack release's secrets and configs one at a time if they are too large for the transaction that starts the release. The
    /// whole release is validated first. Returns the cluster state from before these commits, or `None` if they were not needed.
    async fn commit_large_blobs(
        &self,
        request: &StartReleaseRequest,
        inventory: &Inventory,
    ) -> Result<Option<Arc<View>>, Error> {
        let view = self.store.view();
        let content_changes = blob_changes(request);
        let store_actions = content_changes
            .iter()
            .flat_map(|(position, change)| self.decide_blob_change(&view, request, *position, *change))
            .flatten();
        if store_actions.map(|action| action.encoded_len()).sum::<usize>() <= BLOB_BYTES_MAX {
            return Ok(None);
        }
        self.draft_release(&view, request, inventory, None, &BTreeMap::new())?;
        for (position, change) in content_changes {
            self.decide_and_commit(|view| Ok((self.decide_blob_change(view, request, position, change)?, ()))).await?;
        }
        Ok(Some(view))
    }

    /// Builds the transaction that starts a stack release, without committing it, and returns it with the release number. If the release's
    /// secrets and configs were committed separately, `previous_view` is the cluster state from before those commits.
    fn draft_release(
        &self,
        view: &View,
        request: &StartReleaseRequest,
        inventory: &Inventory,
        previous_view: Option<&View>,
        working_pages: &BTreeMap<String, u32>,
    ) -> Result<(Draft, u64), Error> {
        let Proposal { mut draft, services, refusals } = self.read_proposal(view, request, previous_view.is_none())?;
        if let Some(refusal) = refusals.into_iter().next() {
            return Err(refusal.into());
        }
        let release_start = Start {
            validator: self,
            request,
            data_rules: inventory,
            before: previous_view.unwrap_or(view),
            changes: services,
            are_blobs_committed: previous_view.is_some(),
            working_pages,
        };
        release_start.store(&mut draft).map(|release_number| (draft, release_number))
    }

    /// Reads a release's request. It goes on after a refusal, so that a plan can show all of them.
    pub(super) fn read_proposal(
        &self,
        view: &View,
        request: &StartReleaseRequest,
        with_blobs: bool,
    ) -> Result<Proposal, Error> {
        let (mut draft, mut services, mut refusals) =
            (Draft::new(view, self.env.clock.now_ns()), Vec::new(), Vec::new());
        for (position, trial) in request.changes.iter().enumerate() {
            match &trial.change {
                Some(Change::CreateNetwork(request)) => {
                    let name = name_of(request.spec.as_ref().and_then(|spec| spec.annotations.as_ref()));
                    let refusal =
                        |error| Refusal { position: Some(position), step: format!("create network {name}"), error };
                    refusals.extend(self.draft_network(&mut draft, request).err().map(refusal));
                }
                Some(change) => match self.read_service_change(&mut draft, position, change) {
                    Ok(service) => services.extend(service),
                    Err(refusal) => refusals.push(refusal),
                },
                None => {}
            }
        }
        for id in &request.unchanged_service_ids {
            let service = refs::resolve_service(view, id)?;
            request.unchanged_versions.get(id).map_or(Ok(()), |version| check_spec_is_current(&service, *version))?;
            let (id, spec) = (service.id.to_string(), service.spec.clone());
            services.push(ServiceChange { position: None, id, action: ReleaseAction::Keep, spec });
        }
        for (position, change) in blob_changes(request).into_iter().filter(|_| with_blobs) {
            match self.decide_blob_change(draft.view(), request, position, change) {
                Ok(actions) => draft.apply(actions),
                Err(refusal) => refusals.push(refusal),
            }
        }
        Ok(Proposal { draft, services, refusals })
    }

    /// Adds the creation of a network to the uncommitted transaction `draft`. The subnet is allocated immediately, so that the stack
    /// deployment is rejected up front if the address pool is exhausted.
    fn draft_network(&self, draft: &mut Draft, request: &CreateNetworkRequest) -> Result<(), Error> {
        let network_id = self.new_id();
        draft.apply([create(networks::new_network(draft.view(), &network_id, request)?)]);
        draft.apply(allocator::allocate_networks(draft.view()));
        let failed_network =
            draft.view().networks().get(network_id.as_str()).filter(|network| !network.allocation_error.is_empty());
        failed_network.map_or(Ok(()), |network| Err(Error::conflict(network.allocation_error.clone())))
    }

    fn decide_blob_change(
        &self,
        view: &View,
        request: &StartReleaseRequest,
        position: Option<usize>,
        change: BlobChange<'_>,
    ) -> Result<Vec<StoreAction>, Refusal> {
        // Do not roll out the new secret or config version now to services that this stack release updates or removes. An updated service
        // gets the version when the release updates it; a removed service never does.
        let staged_services = changes(request).filter_map(|change| match change {
            Change::UpdateService(request) => refs::resolve_service(view, &request.r#ref).ok(),
            Change::RemoveService(request) => refs::resolve_service(view, &request.r#ref).ok(),
            _ => None,
        });
        let staged_services = staged_services.map(|service| service.id.to_string());
        let (step, decision) = match change {
            BlobChange::Restore(blob) => {
                (format!("restore {}", blob.name), self.restore_blob(view, blob, &Vec::from_iter(staged_services)))
            }
            BlobChange::Create(blob) => (
                format!("create {} {}", blob.kind(), name_of(blob.annotations.as_ref())),
                self.new_blob(blob.clone()).and_then(|blob| secrets::create_unique_blob(view, &blob)),
            ),
            BlobChange::Update(blob) => {
                let mut blob = blob.clone();
                blob.except_service_ids.extend(staged_services);
                let name = view.blobs().get(blob.r#ref.as_str()).map_or(blob.r#ref.as_str(), |stored| stored.name());
                (
                    format!("update {} {name}", blob.kind()),
                    self.decide_blob_update(view, &blob).map(|(actions, _)| actions),
                )
            }
        };
        decision.map_err(|error| Refusal { position, step, error })
    }

    /// Parses a change of a service, and moves its registry password into the store's logins.
    fn read_service_change(
        &self,
        draft: &mut Draft,
        position: usize,
        change: &Change,
    ) -> Result<Option<ServiceChange>, Refusal> {
        let position = Some(position);
        let (step, action, spec, service_id) = match change {
            Change::CreateService(request) => {
                ("create service", ReleaseAction::Create, &request.spec, Ok(self.new_id()))
            }
            Change::UpdateService(request) => {
                let stored_service = refs::resolve_service(draft.view(), &request.r#ref);
                let service_id = stored_service
                    .and_then(|it| check_spec_is_current(&it, request.version).map(|()| it.id.to_string()));
                ("update service", ReleaseAction::Update, &request.spec, service_id)
            }
            Change::RemoveService(request) => {
                // Another client may have removed the service meanwhile.
                let (stored_service, action) =
                    (refs::resolve_service(draft.view(), &request.r#ref), ReleaseAction::Remove);
                return Ok(stored_service.ok().map(|it| ServiceChange {
                    position,
                    id: it.id.to_string(),
                    action,
                    spec: it.spec.clone(),
                }));
            }
            _ => return Ok(None),
        };
        let parsed_change = service_id.and_then(|service_id| {
            let mut spec = spec::parse_service_spec(spec.clone().unwrap_or_default())?;
            draft.apply(logins::store_credentials(draft.view(), &mut spec, || self.new_id(), draft.now_ns())?);
            Ok(Some(ServiceChange { position, id: service_id, action, spec }))
        });
        let name = name_of(spec.as_ref().and_then(|it| it.annotations.as_ref()));
        parsed_change.map_err(|error| Refusal { position, step: format!("{step} {name}"), error })
    }
}

fn name_of(annotations: Option<&api::Annotations>) -> &str {
    annotations.map_or("", |annotations| &annotations.name)
}
