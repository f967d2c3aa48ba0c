//! Dry runs: a release's checks run on a draft, which is then dropped.

use std::collections::{BTreeMap, BTreeSet};

use skep_cluster_api::trial::Change;
use skep_cluster_api::{
    ObjectKind, ReleaseState, SetBlobVersionResponse, StartReleaseRequest, Trial, TryChangesRequest, TryChangesResponse,
};
use skep_cluster_model::error::Error;
use skep_cluster_store::releases::STACK_LABEL;
use skep_cluster_store::{View, check_actions_fit_level, remove};
use skep_cluster_transport::client::ROLLBACK_METADATA;
use tonic::Request;

use super::start::{CHANGES_MAX, Proposal, check_request};
use crate::control::{ControlService, propose_error_to_api, refs};
use crate::releases::{Start, cause_of};
use crate::routes::RouteResolver;
use crate::routes::protection::{Cause, Comparison};

impl ControlService {
    pub(super) async fn try_release(&self, request: StartReleaseRequest) -> Result<TryChangesResponse, Error> {
        check_request(&request)?;
        self.dry_run(cause_of(request.options.as_ref(), ReleaseState::Running), request).await
    }

    /// Tries changes that are no release, as if the other services of their stacks stayed.
    pub(crate) async fn try_changes(&self, request: Request<TryChangesRequest>) -> Result<TryChangesResponse, Error> {
        let cause = if request.metadata().contains_key(ROLLBACK_METADATA) { Cause::SideEffect } else { Cause::Edit };
        let changes = request.into_inner().trials;
        if changes.len() > CHANGES_MAX {
            return Err(Error::bad_argument(format!("at most {CHANGES_MAX} changes can be tried at once")));
        }
        let unchanged_service_ids = services_in_same_stacks(&self.store.view(), &changes);
        self.dry_run(cause, StartReleaseRequest { changes, unchanged_service_ids, ..Default::default() }).await
    }

    async fn dry_run(&self, cause: Cause, mut request: StartReleaseRequest) -> Result<TryChangesResponse, Error> {
        let inventory = &self.inventory_for_release(&request).await?;
        self.wait_for_ports(&request).await;
        let mut view = View::clone(&*self.read_linearizable_view().await?);
        // A release waits for the subnets that are about to be free.
        let networks = view
            .networks()
            .values()
            .filter(|it| it.pending_delete)
            .map(|it| remove(ObjectKind::Network, it.id.as_str()));
        view.apply_speculatively(&Vec::from_iter(networks), self.env.clock.now_ns());
        // The client reads each service again before it sends the real update.
        for trial in &mut request.changes {
            if let Some(Change::UpdateService(update)) = &mut trial.change {
                update.version = refs::resolve_service(&view, &update.r#ref).map_or(0, |it| it.meta.version);
            }
        }
        let Proposal { draft, services, refusals } = self.read_proposal(&view, &request, true)?;
        let start = Start {
            validator: self,
            request: &request,
            data_rules: inventory,
            before: &view,
            changes: services,
            are_blobs_committed: false,
            working_pages: &BTreeMap::new(),
        };
        let outcome = start.try_out(&draft)?;
        let (before, after) = (&view, outcome.draft.view());
        let mut response = TryChangesResponse {
            refusals: vec![String::new(); request.changes.len()],
            blobs: request.changes.iter().map(|trial| self.try_blob_update(&view, trial)).collect(),
            warnings: Comparison::new(&mut RouteResolver::default(), before, after).protect(before, after, cause).1,
        };
        // The first refusal of a change is the one that a release would report.
        for refusal in refusals.into_iter().chain(outcome.refusals).rev() {
            match refusal.position.and_then(|position| response.refusals.get_mut(position)) {
                Some(reason) => *reason = refusal.error.to_string(),
                None => return Err(refusal.into()),
            }
        }
        check_actions_fit_level(self.store.level(), &outcome.draft.into_actions())
            .map_err(|error| propose_error_to_api(&error.into()))?;
        Ok(response)
    }

    /// The version that a secret or config would get, and the services that it would restart. This leaks nothing: a caller that may try the
    /// change may also make it.
    fn try_blob_update(&self, view: &View, trial: &Trial) -> SetBlobVersionResponse {
        let Some(Change::UpdateBlob(request)) = &trial.change else { return SetBlobVersionResponse::default() };
        self.decide_blob_update(view, request).map(|(_, result)| result.into()).unwrap_or_default()
    }
}

fn services_in_same_stacks(view: &View, changes: &[Trial]) -> Vec<String> {
    let stack_of = |trial: &'_ Trial| match &trial.change {
        Some(Change::CreateService(request)) => {
            request.spec.as_ref()?.annotations.as_ref()?.labels.get(STACK_LABEL).cloned()
        }
        Some(Change::UpdateService(request)) => {
            request.spec.as_ref()?.annotations.as_ref()?.labels.get(STACK_LABEL).cloned()
        }
        _ => None,
    };
    let stacks = BTreeSet::from_iter(changes.iter().filter_map(stack_of));
    let services = view.services().values().filter(|it| !it.pending_delete);
    let members =
        services.filter(|it| it.spec.annotations.labels.get(STACK_LABEL).is_some_and(|it| stacks.contains(it)));
    members.map(|it| it.id.to_string()).collect()
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::{
        Annotations, BlobKind, ContainerSpec, CreateNetworkRequest, CreateServiceRequest, EndpointSpec,
        NetworkAttachmentSpec, NetworkSpec, PortConfig, RemoveServiceRequest, ServiceSpec, TaskSpec, UpdateBlobRequest,
        service_spec,
    };
    use skep_cluster_store::Store;

    use super::*;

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
        let (control, store) = crate::control::tests::control().await;
        let before = store.view().version();
        let network = NetworkSpec { annotations: annotations("new"), ..NetworkSpec::default() };
        let changes = [
            service("lost", "other", 8081),
            Change::CreateNetwork(CreateNetworkRequest { spec: Some(network) }),
            service("app", "new", 8080),
            service("other", "new", 8080),
            service("heir", "new", 80),
            Change::RemoveService(RemoveServiceRequest { r#ref: "published".into() }),
        ];
        let trials = changes.into_iter().map(|change| Trial { change: Some(change) }).collect();
        let errors = control.try_changes(Request::new(TryChangesRequest { trials })).await.unwrap().refusals;
        let expected = ["network other not found", "", "", "port '8080' is already in use by service 'app'", "", ""];
        assert_eq!(errors.len(), expected.len());
        for (errors, expected) in errors.iter().zip(expected) {
            assert!(errors.starts_with(expected) && errors.is_empty() == expected.is_empty(), "{errors}: {expected}");
        }
        assert_eq!(store.view().version(), before);
    }

    #[tokio::test]
    async fn secret_update_dry_run_reports_version_and_affected_services() {
        let (control, store) = crate::control::tests::with_users_of_a_secret().await;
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
