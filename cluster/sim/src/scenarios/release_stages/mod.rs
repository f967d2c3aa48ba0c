//! Scenario tests of stack releases, and their fixture.

mod crashes;
mod handover;
mod history;
mod needs;
mod stages;

use futures::FutureExt;
use skep_cluster_api::release_control_server::ReleaseControl;
use skep_cluster_api::trial::Change;
use skep_cluster_api::{
    CreateBlobRequest, CreateServiceRequest, Release, ReleaseFailureKind, ReleaseOptions, ReleaseStage, ReleaseState,
    RemoveServiceRequest, StartReleaseRequest, Trial, UpdateBlobRequest, UpdateServiceRequest,
};
use skep_cluster_manager::releases::driver::ReleaseDriver;
use skep_cluster_model::DependencyCondition::{Completed, Healthy};
use skep_cluster_model::error::Error;
use skep_cluster_model::testing::{Fate, replicated};
use skep_cluster_model::version::LEVEL;
use skep_cluster_model::{Annotations, BlobKind, BlobReference, Service, ServiceSpec};
use skep_cluster_store::Store;
use skep_cluster_store::releases::{STACK_LABEL, is_active};
use tonic::Request;

use super::admission::{cron, job, with_policy};
use super::order::after;
use crate::*;

const STACK: &str = "shop";

struct Site {
    world: World,
    driver: ReleaseDriver,
    options: ReleaseOptions,
    /// Changes that the next request makes before those of its services.
    resources: Vec<Change>,
}

fn annotations(name: &str) -> Annotations {
    Annotations { name: name.into(), labels: [(STACK_LABEL.into(), STACK.into())].into() }
}

fn one(image: &str) -> ServiceSpec {
    replicated(1, image)
}

/// The job "migrate", and the service "app" that waits for it.
fn shop(migration: &str, app: ServiceSpec) -> Vec<(&'static str, ServiceSpec)> {
    vec![("migrate", job(migration)), ("app", after(app, "migrate", Completed))]
}

fn with_config(mut spec: ServiceSpec) -> ServiceSpec {
    spec.task.container.configs.push(BlobReference { name: "conf".into(), target: "/c".into(), ..Default::default() });
    spec
}

impl Site {
    /// The images m1 and m2 complete, "bad" fails, and "missing" cannot be pulled.
    fn new() -> Self {
        let mut world = World::at_level(2, 0, LEVEL);
        let behaviours =
            [("m1", Fate::Completes), ("m2", Fate::Completes), ("bad", Fate::Fails), ("missing", Fate::IsRejected)];
        behaviours.into_iter().for_each(|(image, behaviour)| world.set_fate(image, behaviour));
        world.ticks(2);
        let options = ReleaseOptions { progress_timeout_ns: 20 * SECOND, ..ReleaseOptions::default() };
        Self { driver: world.control.release_driver(), world, options, resources: Vec::new() }
    }

    fn with(file: &[(&str, ServiceSpec)]) -> Self {
        let mut site = Self::new();
        assert_eq!(site.deploy(file), ReleaseState::Succeeded);
        site
    }

    fn service(&self, name: &str) -> Option<&Service> {
        self.world.view.services_named(name).map(AsRef::as_ref).find(|service| !service.pending_delete)
    }

    fn id(&self, name: &str) -> String {
        self.service(name).unwrap().id.to_string()
    }

    /// The images of a service's running tasks.
    fn running(&self, name: &str) -> Vec<&str> {
        self.world.up(&self.id(name)).iter().map(|task| task.spec.container.image.as_str()).collect()
    }

    fn put_blob(&mut self, kind: BlobKind, name: &str, data: impl Into<Vec<u8>>) {
        let (kind, data, annotations) = (kind.into(), data.into().into(), Some(annotations(name)));
        self.resources.push(match self.world.view.blobs_named(name).next() {
            Some(_) => Change::UpdateBlob(UpdateBlobRequest { kind, r#ref: name.into(), data, ..Default::default() }),
            None => Change::CreateBlob(CreateBlobRequest { kind, annotations, data, ..Default::default() }),
        });
    }

    /// Plans as `stack deploy --prune` does.
    fn plan(&mut self, file: &[(&str, ServiceSpec)]) -> StartReleaseRequest {
        let (options, document) = (Some(self.options.clone()), format!("{file:?}").into_bytes());
        let mut request = StartReleaseRequest { stack: STACK.into(), options, document, ..Default::default() };
        let mut changes = std::mem::take(&mut self.resources);
        let pruned = self.world.view.services().values().filter(|it| file.iter().all(|(name, _)| *name != it.name()));
        changes.extend(pruned.map(|it| Change::RemoveService(RemoveServiceRequest { r#ref: it.id.to_string() })));
        for (name, spec) in file {
            let mut spec = ServiceSpec { annotations: annotations(name), ..spec.clone() };
            spec.task.restart.get_or_insert_default().delay_max_ns = Some(5 * SECOND);
            match self.service(name).map(|it| (it.id.to_string(), it.meta.version, it.spec == spec)) {
                None => changes.push(Change::CreateService(CreateServiceRequest { spec: Some(spec.into()) })),
                Some((id, version, true)) => {
                    request.unchanged_service_ids.push(id.clone());
                    request.unchanged_versions.insert(id, version);
                }
                Some((r#ref, version, false)) => {
                    let spec = Some(spec.into());
                    changes.push(Change::UpdateService(UpdateServiceRequest {
                        r#ref,
                        version,
                        spec,
                        ..Default::default()
                    }));
                }
            }
        }
        request.changes = changes.into_iter().map(|change| Trial { change: Some(change) }).collect();
        request
    }

    fn submit(&mut self, request: Request<StartReleaseRequest>) -> Result<Release, Error> {
        let response = ReleaseControl::start_release(&self.world.control, request).now_or_never().unwrap();
        self.world.view = self.world.store.view();
        Ok(response?.into_inner())
    }

    fn start(&mut self, file: &[(&str, ServiceSpec)]) -> Result<Release, Error> {
        let request = self.plan(file);
        self.submit(Request::new(request))
    }

    fn ticks(&mut self, count: usize) {
        for _ in 0..count {
            self.world.tick();
            self.driver.step().now_or_never().unwrap();
            self.world.view = self.world.store.view();
        }
    }

    fn release(&self) -> &Release {
        self.world.view.latest_release(STACK).unwrap()
    }

    fn stage(&self, name: &str) -> ReleaseStage {
        self.release().services.iter().find(|entry| entry.name == name).unwrap().stage()
    }

    fn failure(&self) -> (&str, ReleaseFailureKind) {
        self.release().failure.as_ref().map(|failure| (failure.service.as_str(), failure.kind())).unwrap()
    }

    /// Runs until the release ends, and calls `check` in every round.
    fn finish_checking(&mut self, check: impl Fn(&Self)) -> ReleaseState {
        for _ in 0..300 {
            check(self);
            if !is_active(self.release()) {
                return self.release().state();
            }
            self.ticks(1);
        }
        panic!("the release does not end: {:#?}", self.release());
    }

    fn finish(&mut self) -> ReleaseState {
        self.finish_checking(|_| {})
    }

    fn deploy(&mut self, file: &[(&str, ServiceSpec)]) -> ReleaseState {
        self.start(file).unwrap();
        self.finish()
    }
}
