//! One run: the operator's deploys, the faults, and a log that is printed if the run fails.

use std::collections::BTreeMap;

use futures::FutureExt;
use skep_cluster_api::control_server::Control;
use skep_cluster_api::release_control_server::ReleaseControl;
use skep_cluster_api::trial::Change;
use skep_cluster_api::{
    Admission, CreateBlobRequest, CreateServiceRequest, Release, ReleaseOptions, ReleaseStage, ReleaseState,
    RemoveServiceRequest, StartReleaseRequest, Trial, UpdateBlobRequest, UpdateServiceRequest,
};
use skep_cluster_manager::control::ControlService;
use skep_cluster_manager::releases::driver::ReleaseDriver;
use skep_cluster_model::testing::{Fate, scale};
use skep_cluster_model::{Annotations, BlobKind, Mode, NodeAvailability, Phase, Service, ServiceSpec};
use skep_cluster_store::Store;
use skep_cluster_store::releases::STACK_LABEL;
use tonic::Request;

use super::oracle::{Oracle, Serving};
use super::stack::{CONFIG, FAILURES, File, SECRET, SERVICES, STACK, good_fate, random_spec};
use crate::{SECOND, World};

/// Faults spare the third node.
const FAULTY_NODES: [&str; 2] = ["node0", "node1"];
const TIMEOUT_SECONDS: usize = 150;

/// How a file is deployed.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Method {
    Release,
    /// A release without time limits, which may never end.
    PlainRelease,
    AtomicRelease,
    /// `stack rollback` to the release with this number.
    Rollback(u64),
    /// One request for each service, as through Docker's API.
    Updates,
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    KillTasks(&'static str),
    LoseNode(&'static str),
    Drain(&'static str),
    Pause(&'static str),
    ChangeLeader,
    ScaleApi(u64),
    UpdateSecret,
}

pub(super) struct Scenario {
    world: World,
    driver: ReleaseDriver,
    oracle: Oracle,
    specs: BTreeMap<&'static str, ServiceSpec>,
    last_good: File,
    last_deployed: File,
    /// The files of the releases that have succeeded, by number.
    good_files: BTreeMap<u64, File>,
    method: Method,
    /// What served when the last deploy began, unless tasks were being replaced then.
    served_before: Serving,
    is_steady: bool,
    log: Vec<String>,
}

impl Scenario {
    /// A swarm in which the first file runs.
    pub(super) fn new(seed: u64, level: u32, method: Method) -> Self {
        let world = World::at_level(3, seed, level);
        let mut scenario = Self {
            driver: world.control.release_driver(),
            oracle: Oracle::default(),
            specs: SERVICES.into_iter().map(|name| (name, random_spec(&world, name))).collect(),
            last_good: File::new(),
            last_deployed: File::new(),
            good_files: BTreeMap::new(),
            method,
            served_before: Serving::new(),
            is_steady: false,
            log: vec![format!("seed {seed}, level {level}")],
            world,
        };
        let annotations = Some(Annotations { name: SECRET.into(), ..Annotations::default() });
        let (kind, data) = (BlobKind::Secret.into(), SECRET.as_bytes().into());
        scenario.apply(Change::CreateBlob(CreateBlobRequest { kind, annotations, data, ..Default::default() }));
        scenario.oracle.secret = SECRET.into();
        scenario.deploy_good_file(method);
        scenario
    }

    pub(super) fn pick<T: Copy>(&self, choices: &[T]) -> T {
        choices[self.world.below(choices.len())]
    }

    fn note(&mut self, event: &str) {
        self.log.push(format!("{} s: {event}", self.world.now_ns() / SECOND));
    }

    pub(super) fn set_fate(&mut self, image: &str, behaviour: Fate) {
        self.world.set_fate(image, behaviour);
        self.oracle.behaviours.insert(image.to_owned(), behaviour);
    }

    /// The last good file with new, good images for these services.
    pub(super) fn new_file(&mut self, changed: &[&'static str]) -> File {
        let mut file = self.last_good.clone();
        for name in changed {
            let image = format!("{name}:{}", self.oracle.files.len() + 1);
            self.set_fate(&image, good_fate(name));
            file.insert(name, image);
        }
        file
    }

    /// The last file again, or a new one, which usually has a bad image.
    pub(super) fn random_file(&mut self) -> File {
        if self.world.below(6) == 0 {
            return self.last_deployed.clone();
        }
        let changed = Vec::from_iter(SERVICES.into_iter().filter(|_| self.world.below(4) > 0));
        let mut file = self.new_file(&changed);
        let bad = self.pick(&["migrate", self.pick(&SERVICES), self.pick(&SERVICES)]);
        if changed.contains(&bad) {
            self.set_fate(&file[bad], self.pick(&FAILURES));
        }
        if self.world.below(3) == 0 {
            file.remove("worker");
        }
        file
    }

    /// Whatever happened before, a good file without faults must succeed.
    pub(super) fn deploy_good_file(&mut self, method: Method) {
        let mut file = self.new_file(&SERVICES);
        if self.world.below(2) == 0 {
            file.remove("worker");
        }
        self.deploy(file.clone(), method);
        assert_eq!(self.settle(), (method != Method::Updates).then_some(ReleaseState::Succeeded));
        self.oracle.expect_running(&self.world, &file);
        self.last_good = file;
    }

    fn service(&self, name: &str) -> Option<&Service> {
        self.world.view.services_named(name).find(|service| !service.pending_delete).map(AsRef::as_ref)
    }

    /// The change that `stack deploy --prune` plans for a service.
    fn plan(&self, name: &str, file: &File) -> Option<Change> {
        let Some(image) = file.get(name) else {
            return Some(Change::RemoveService(RemoveServiceRequest { r#ref: self.service(name)?.id.to_string() }));
        };
        let mut spec = self.specs[name].clone();
        spec.task.container.image.clone_from(image);
        let spec = Some(spec.into());
        let Some(stored) = self.service(name) else {
            return Some(Change::CreateService(CreateServiceRequest { spec }));
        };
        let view = &self.world.view;
        let mut run = view.tasks_of_service(&stored.id).filter(|task| task.job_iteration == stored.job_iteration());
        let is_restored = view.current_admission(stored).is_some_and(|record| record.is_data_restored);
        let is_retried = is_restored && !matches!(self.method, Method::Rollback(_))
            || stored.phase() == Phase::Paused
            || stored.is_one_time_job() && !view.is_job_run_skipped(stored) && !run.any(|task| task.has_completed());
        let (r#ref, version) = (stored.id.to_string(), stored.meta.version);
        (is_retried || stored.spec.task.container.image != *image)
            .then(|| Change::UpdateService(UpdateServiceRequest { r#ref, version, spec, ..Default::default() }))
    }

    fn plan_config(&self, file: &File) -> Change {
        let (kind, data) = (BlobKind::Config.into(), file["api"].clone().into_bytes().into());
        let annotations =
            Some(Annotations { name: CONFIG.into(), labels: [(STACK_LABEL.into(), STACK.into())].into() });
        match self.world.view.blobs_named(CONFIG).next() {
            Some(_) => Change::UpdateBlob(UpdateBlobRequest { kind, r#ref: CONFIG.into(), data, ..Default::default() }),
            None => Change::CreateBlob(CreateBlobRequest { kind, annotations, data, ..Default::default() }),
        }
    }

    /// Gives the cache another good image with `service update`.
    pub(super) fn maybe_edit_by_hand(&mut self) {
        if self.world.below(3) == 0 && self.state() != Some(ReleaseState::Running) {
            let file = File::from_iter(self.new_file(&["cache"]).into_iter().filter(|(name, _)| *name == "cache"));
            self.note(&format!("service update to {}", file["cache"]));
            let id = self.service("cache").unwrap().id.clone();
            self.oracle
                .files
                .push(File::from_iter(self.oracle.files.last().unwrap().clone().into_iter().chain(file.clone())));
            self.world.update_service(&id, |spec| spec.task.container.image.clone_from(&file["cache"])).unwrap();
            self.last_good.extend(file);
            self.ticks(40);
        }
    }

    /// Marks the migration as the end of a restore of the database does.
    pub(super) fn maybe_restore_database(&mut self) {
        if self.world.below(4) == 0 && self.state() == Some(ReleaseState::Succeeded) {
            self.note("restore");
            let (view, job) = (&self.world.view, self.service("migrate").unwrap());
            let record = Admission { is_data_restored: true, ..*view.current_admission(job).unwrap() };
            self.world.commit(vec![view.put_record(&job.id, record)]);
            self.oracle.has_old_schema = true;
        }
    }

    pub(super) fn maybe_roll_back(&mut self) {
        if self.world.below(3) == 0 && !self.good_files.is_empty() && self.state() != Some(ReleaseState::Running) {
            let number = self.pick(&Vec::from_iter(self.good_files.keys().copied()));
            self.deploy(self.good_files[&number].clone(), Method::Rollback(number));
            self.ticks(self.pick(&[0, 2, 5]));
            self.inject_fault();
            self.settle();
        }
    }

    pub(super) fn deploy(&mut self, file: File, method: Method) {
        let images = Vec::from_iter(file.values().map(|image| format!("{image} {:?}", self.oracle.behaviours[image])));
        self.note(&format!("{method:?} of {}", images.join(", ")));
        let options = ReleaseOptions {
            atomic: method == Method::AtomicRelease,
            timeout_ns: i64::try_from(TIMEOUT_SECONDS).unwrap() * SECOND,
            progress_timeout_ns: 40 * SECOND,
            rollback_to: if let Method::Rollback(number) = method { number } else { 0 },
            ..ReleaseOptions::default()
        };
        let options = Some(if method == Method::PlainRelease { ReleaseOptions::default() } else { options });
        let mut request = StartReleaseRequest { stack: STACK.into(), options, ..Default::default() };
        self.served_before =
            if std::mem::take(&mut self.is_steady) { self.oracle.serving(&self.world) } else { Serving::new() };
        self.method = method;
        match self.plan_config(&file) {
            change if method == Method::Updates => self.apply(change),
            change => request.changes.push(Trial { change: Some(change) }),
        }
        for name in SERVICES {
            match self.plan(name, &file) {
                Some(change) if method == Method::Updates => self.apply(change),
                Some(change) => request.changes.push(Trial { change: Some(change) }),
                None => request.unchanged_service_ids.extend(self.service(name).map(|it| it.id.to_string())),
            }
        }
        if method != Method::Updates {
            self.world
                .call_control(|it| ReleaseControl::start_release(it, Request::new(request)).now_or_never())
                .unwrap();
        }
        self.oracle.add_file(file.clone());
        self.oracle.note_fault();
        if self.state() == Some(ReleaseState::Succeeded) {
            self.last_good.clone_from(&file);
        }
        self.last_deployed = file;
    }

    fn apply(&mut self, change: Change) {
        let call = async |control: &ControlService| match change {
            Change::CreateService(request) => Control::create_service(control, Request::new(request)).await.map(drop),
            Change::UpdateService(request) => Control::update_service(control, Request::new(request)).await.map(drop),
            Change::RemoveService(request) => Control::remove_service(control, Request::new(request)).await.map(drop),
            Change::CreateBlob(request) => Control::create_blob(control, Request::new(request)).await.map(drop),
            Change::UpdateBlob(request) => Control::update_blob(control, Request::new(request)).await.map(drop),
            other => unreachable!("{other:?}"),
        };
        self.world.call_control(|control| call(control).now_or_never()).unwrap();
    }

    pub(super) fn inject_fault(&mut self) {
        let (kill, node) = (Fault::KillTasks(self.pick(&SERVICES)), self.pick(&FAULTY_NODES));
        let scaling = Fault::ScaleApi(self.pick(&[1, 2, 3]));
        let fault = self.pick(&[
            kill,
            kill,
            kill,
            Fault::LoseNode(node),
            Fault::Drain(node),
            Fault::Pause(node),
            Fault::ChangeLeader,
            scaling,
            Fault::UpdateSecret,
        ]);
        self.note(&format!("{fault:?}"));
        self.oracle.note_fault();
        match fault {
            Fault::KillTasks(name) => {
                for machine in self.world.machines.values() {
                    for (task, _) in
                        machine.containers().iter().filter(|(_, it)| it.running && it.image.starts_with(name))
                    {
                        machine.with(task, |container| (container.running, container.exit_code) = (false, 137));
                    }
                }
            }
            Fault::LoseNode(node) => self.world.cut(node),
            Fault::Drain(node) => self.world.set_availability(node, NodeAvailability::Drain).unwrap(),
            Fault::Pause(node) => self.world.set_availability(node, NodeAvailability::Pause).unwrap(),
            Fault::ChangeLeader => {
                self.world.change_leader(self.pick(&[0, 3600 * SECOND]));
                self.driver = self.world.control.release_driver();
            }
            Fault::UpdateSecret => {
                self.oracle.secret = format!("{SECRET} {}", self.log.len());
                let (kind, data) = (BlobKind::Secret.into(), self.oracle.secret.clone().into_bytes().into());
                self.apply(Change::UpdateBlob(UpdateBlobRequest {
                    kind,
                    r#ref: SECRET.into(),
                    data,
                    ..Default::default()
                }));
            }
            Fault::ScaleApi(replicas) => {
                let id = self.service("api").unwrap().id.clone();
                // Without a change it would be a request to resume a paused update.
                if self.service("api").unwrap().spec.mode != Mode::Replicated(replicas) {
                    self.world.update_service(&id, scale(replicas)).unwrap();
                }
            }
        }
    }

    fn release(&self) -> Option<&Release> {
        self.world.view.records::<Release>().map(|(_, release)| release).max_by_key(|release| release.number)
    }

    fn state(&self) -> Option<ReleaseState> {
        self.release().map(Release::state)
    }

    pub(super) fn ticks(&mut self, count: usize) {
        for _ in 0..count {
            let before = self.state();
            let _ = self.driver.step().now_or_never().expect("the driver waits");
            self.world.view = self.world.store.view();
            if self.state() != before {
                self.note(&format!("{:?}: {:?}", self.state(), self.release().unwrap().failure));
            }
            match self.state() {
                Some(ReleaseState::Succeeded) if self.state() != before => {
                    let entries = self.release().unwrap().services.iter().filter(|entry| !entry.message.is_empty());
                    let named = Vec::from_iter(entries.map(|entry| entry.name.as_str()));
                    self.oracle.expect_named_exceptions(&self.world, &self.last_deployed, &named);
                    self.last_good.clone_from(&self.last_deployed);
                    let is_rollback = matches!(self.method, Method::Rollback(_));
                    assert!(is_rollback || !self.oracle.has_old_schema, "new code runs on the restored schema");
                    self.good_files.insert(self.release().unwrap().number, self.last_deployed.clone());
                }
                Some(ReleaseState::RollingBack | ReleaseState::RolledBack) if self.state() != before => {
                    self.oracle.add_file(self.last_good.clone());
                }
                _ => {}
            }
            self.world.tick();
            self.oracle.observe(&self.world);
        }
    }

    /// Waits for the deploy's end, brings the nodes back, and checks that the reported result is true.
    pub(super) fn settle(&mut self) -> Option<ReleaseState> {
        let mut seconds = 0;
        while matches!(self.state(), Some(ReleaseState::Running | ReleaseState::RollingBack)) {
            if self.method == Method::PlainRelease && seconds == TIMEOUT_SECONDS {
                break;
            }
            assert!(seconds < 3 * TIMEOUT_SECONDS, "the release does not end");
            self.ticks(1);
            seconds += 1;
        }
        let was_cut_short = self.state() == Some(ReleaseState::Running);
        for node in FAULTY_NODES {
            self.world.heal(node);
            self.world.set_availability(node, NodeAvailability::Active).unwrap();
        }
        self.ticks(if self.state().is_some() { 35 } else { 100 });
        match self.state() {
            Some(ReleaseState::Succeeded) if !was_cut_short => {
                self.oracle.expect_running(&self.world, &self.last_good);
                self.oracle.expect_current_secret(&self.world);
            }
            Some(ReleaseState::RolledBack) => {
                self.oracle.expect_restored(&self.world, &std::mem::take(&mut self.served_before));
                self.oracle.expect_current_secret(&self.world);
            }
            Some(ReleaseState::Failed) => {
                let release = self.release().unwrap();
                assert!(
                    release.failure.as_ref().is_some_and(|it| !it.cause.is_empty()),
                    "it has failed without a cause"
                );
                let is_atomic = release.options.as_ref().is_some_and(|it| it.atomic);
                let is_late =
                    release.services.iter().any(|it| it.stage() == ReleaseStage::Failed && it.failure_kind.is_none());
                assert!(
                    !is_atomic || is_late || release.rollback_failure.is_some(),
                    "it was not undone, and does not say why"
                );
            }
            _ => {}
        }
        self.is_steady = self.world.view.services().values().all(|service| !service.phase().is_active());
        self.state()
    }
}

impl Drop for Scenario {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        eprintln!("{}\n{} s: {:?}", self.log.join("\n"), self.world.now_ns() / SECOND, self.release());
        for service in self.world.view.services().values() {
            let policy = service.spec.update.map(|config| (config.order, config.failure_action));
            let status = service.update_status.as_ref().map(|status| &status.message);
            eprintln!("{} {policy:?} {status:?}", service.spec.task.container.image);
            for task in self.world.view.tasks_of_service(&service.id).filter(|task| task.is_desired_to_run()) {
                eprintln!("  {} {:?} {}", task.spec.container.image, task.state(), task.waits_for);
            }
        }
    }
}
