//! Dry run of changes: the normal handlers apply them in order to a private copy of the state.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use tonic::Request;

use super::{ControlService, refs};
use crate::api::trial::Change;
use crate::api::{SetBlobVersionResponse, Trial, TryChangesRequest, TryChangesResponse, UpdateServiceRequest};
use crate::error::Error;
use crate::inventory::Admission;
use crate::model::ServiceSpec;
use crate::routes::protection::{Cause, Comparison};
use crate::store::releases::STACK_LABEL;
use crate::store::{AllocationLock, MemoryStore, View};

/// The metadata entry that marks the changes of a dry run as those of `stack rollback`.
pub(crate) const ROLLBACK_METADATA: &str = "skep-rollback";

/// Maximum number of changes in a dry run; more than any plan has.
const TRIALS_MAX: usize = 10_000;

impl ControlService {
    pub(super) async fn try_changes(&self, request: Request<TryChangesRequest>) -> Result<TryChangesResponse, Error> {
        let cause = if request.metadata().contains_key(ROLLBACK_METADATA) { Cause::SideEffect } else { Cause::Edit };
        let proposed_changes = request.into_inner().trials;
        if proposed_changes.len() > TRIALS_MAX {
            let message =
                format!("{} changes are too many to be tried at once: {TRIALS_MAX} at most", proposed_changes.len());
            return Err(Error::bad_argument(message));
        }
        let spec_of = |trial: &Trial| match &trial.change {
            Some(Change::CreateService(request)) => request.spec.clone().map(ServiceSpec::from),
            Some(Change::UpdateService(request)) => request.spec.clone().map(ServiceSpec::from),
            _ => None,
        };
        let specs = Vec::from_iter(proposed_changes.iter().map(spec_of));
        let inventory = self.inventory_for(&Vec::from_iter(specs.iter().flatten().cloned())).await?;
        let view = self.read_linearizable_view().await?;
        let store = MemoryStore::with_view(View::clone(&view)).with_clock(self.env.clock.clone());
        store.enforce_schema_level();
        let mut dry_run_service = Self {
            store: Arc::new(store),
            raft: None,
            writing: Arc::default(),
            abandoned: Arc::default(),
            allocation_lock: AllocationLock::default(),
            trial_addresses: Some(Arc::default()),
            routes: Arc::default(),
            // Give the dry run a cancellation token that is not cancelled when this manager loses Raft leadership. Otherwise the remaining
            // changes would be reported as rejected even if they are valid.
            stop: CancellationToken::new(),
            ..self.clone()
        };
        let mut response = TryChangesResponse::default();
        for proposed_change in proposed_changes {
            // Nothing here blocks, so yield to other tasks on this thread.
            tokio::task::yield_now().await;
            let creates_service = matches!(proposed_change.change, Some(Change::CreateService(_)));
            let trial_result = dry_run_service.dry_run_change(proposed_change).await;
            if !creates_service || trial_result.is_err() {
                dry_run_service.trial_addresses = Some(Arc::default());
            }
            response.refusals.push(trial_result.as_ref().err().map(ToString::to_string).unwrap_or_default());
            response.blobs.push(trial_result.unwrap_or_default());
        }
        let final_view = dry_run_service.store.view();
        let services =
            specs.iter().map(|spec| final_view.existing_service(&spec.as_ref()?.annotations.name)).collect::<Vec<_>>();
        // The trials omit the unchanged services, so only the release can tell which of the stack's services the file no longer has.
        let stacks =
            BTreeSet::from_iter(services.iter().flatten().filter_map(|it| it.spec.annotations.labels.get(STACK_LABEL)));
        let peers = final_view
            .services()
            .values()
            .filter(|it| it.spec.annotations.labels.get(STACK_LABEL).is_some_and(|it| stacks.contains(it)));
        let peers = peers.map(|it| it.id.to_string()).collect();
        let admission = Admission::new([&view, &final_view], &inventory, Some(&peers), self.env.clock.now_ns());
        for (refusal, service) in response.refusals.iter_mut().zip(services).filter(|(refusal, _)| refusal.is_empty()) {
            *refusal = service.and_then(|service| admission.refusal(&service.id)).unwrap_or_default();
        }
        let comparison = Comparison::new(&mut dry_run_service.route_resolver(), &view, &final_view);
        response.warnings = comparison.protect(&view, &final_view, cause).1;
        Ok(response)
    }

    /// Applies one change in a dry run, and returns the resulting version if the change updates a secret or config. This leaks nothing: a
    /// caller that may dry-run the change may also apply it.
    async fn dry_run_change(&self, proposed_change: Trial) -> Result<SetBlobVersionResponse, Error> {
        let result = match proposed_change.change {
            Some(Change::UpdateBlob(request)) => return self.update_blob(Request::new(request)).await,
            Some(Change::CreateNetwork(request)) => self.store_new_network(request).await.map(drop),
            Some(Change::CreateBlob(request)) => self.create_blob(Request::new(request)).await.map(drop),
            Some(Change::CreateService(request)) => self.create_service(Request::new(request)).await.map(drop),
            Some(Change::UpdateService(request)) => {
                // Bypass the version conflict check in a dry run by using the service's current version. The client reads the service again
                // before it sends the real update.
                let version = refs::resolve_service(&self.store.view(), &request.r#ref)?.meta.version;
                self.update_service(Request::new(UpdateServiceRequest { version, ..request })).await.map(drop)
            }
            Some(Change::RemoveService(request)) => self.remove_service(Request::new(request)).await.map(drop),
            None => Ok(()),
        };
        result.map(|()| SetBlobVersionResponse::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{
        Annotations, BlobKind, ContainerSpec, CreateNetworkRequest, CreateServiceRequest, EndpointSpec,
        NetworkAttachmentSpec, NetworkSpec, PortConfig, RemoveServiceRequest, ServiceSpec, TaskSpec, UpdateBlobRequest,
        service_spec,
    };
    use crate::store::Store;

    fn annotations(name: &str) -> Option<Annotations> {
        Some(Annotations { name: name.into(), ..Annotations::default() })
    }

    fn service(name: &str, network: &str, port: u32) -> Change {
        let container = ContainerSpec { image: "busybox".into(), ..ContainerSpec::default() };
        let network = NetworkAttachmentSpec { target: network.into(), ..NetworkAttachmentSpec::default() };
        let port = PortConfig { target_port: 80, published_port: port, ..PortConfig::default() };
        let spec = ServiceSpec {
            annotations: annotations(name),
            task: Some(TaskSpec { container: Some(container), networks: vec![network], ..TaskSpec::default() }),
            mode: Some(service_spec::Mode::Global(Default::default())),
            endpoint: Some(EndpointSpec { ports: vec![port], ..EndpointSpec::default() }),
            ..ServiceSpec::default()
        };
        Change::CreateService(CreateServiceRequest { spec: Some(spec) })
    }

    #[tokio::test]
    async fn dry_run_reports_rejections_without_changing_state() {
        let (control, store) = super::super::tests::control().await;
        let before = store.view().version();
        let network = NetworkSpec { annotations: annotations("new"), ..NetworkSpec::default() };
        let changes = [
            service("early", "new", 8080),
            Change::CreateNetwork(CreateNetworkRequest { spec: Some(network) }),
            service("app", "new", 8080),
            service("other", "new", 8080),
            service("taken", "new", 80),
            Change::RemoveService(RemoveServiceRequest { r#ref: "published".into() }),
        ];
        let trials = changes.into_iter().map(|change| Trial { change: Some(change) }).collect();
        let errors = control.try_changes(Request::new(TryChangesRequest { trials })).await.unwrap().refusals;
        let expected = [
            "network new not found",
            "",
            "",
            "port '8080' is already in use by service 'app'",
            "port '80' is already in use by service 'published'",
            "",
        ];
        assert_eq!(errors.len(), expected.len());
        for (errors, expected) in errors.iter().zip(expected) {
            assert!(errors.starts_with(expected) && errors.is_empty() == expected.is_empty(), "{errors}: {expected}");
        }
        assert_eq!(store.view().version(), before);
    }

    #[tokio::test]
    async fn secret_update_dry_run_reports_version_and_affected_services() {
        let (control, store) = super::super::tests::with_users_of_a_secret().await;
        let view = store.view();
        let rolls = view.services().values().find(|service| service.name() == "rolls").unwrap();
        let holding = |data: &'static str| {
            let (kind, data) = (BlobKind::Secret.into(), data.as_bytes().into());
            let change = Change::UpdateBlob(UpdateBlobRequest { kind, r#ref: "db".into(), data, ..Default::default() });
            Trial { change: Some(change) }
        };
        let trials = vec![Trial::default(), holding("1"), holding(""), holding("2")];
        let response = control.try_changes(Request::new(TryChangesRequest { trials })).await.unwrap();
        let results: Vec<_> = response.blobs.iter().map(|result| (result.version, result.service_ids.len())).collect();
        assert_eq!(results, [(0, 0), (1, 0), (0, 0), (2, 1)], "{:?}", response.refusals);
        assert_eq!(response.blobs[3].service_ids, [rolls.id.to_string()]);
        assert!(response.refusals[2].contains("larger than 0"), "{:?}", response.refusals);
        assert!(response.refusals[2].contains("' would be empty"), "{:?}", response.refusals);
        assert_eq!(store.view().version(), view.version());
    }
}
