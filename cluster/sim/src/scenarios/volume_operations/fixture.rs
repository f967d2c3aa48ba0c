//! A simulated swarm whose nodes execute the leader's steps at once, on identities and a listing instead of files.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use futures::FutureExt;
use skep_cluster_api::backup_control_server::BackupControl;
use skep_cluster_api::control_server::Control;
use skep_cluster_api::volume_control_server::VolumeControl;
use skep_cluster_api::*;
use skep_cluster_manager::control::ControlService;
use skep_cluster_manager::volumes::backup_health;
use skep_cluster_manager::volumes::driver::StepTransport;
use skep_cluster_manager::volumes::steps::{build_step, pending_jobs};
use skep_cluster_model::catalog::{self, BackupRequest, Snapshot};
use skep_cluster_model::{Cluster, ServiceSpec};
use skep_cluster_store::{Store, update};
use tonic::{Request, Response, Status};

use crate::scenarios::volumes::separate;
use crate::{SECOND, World};

pub(super) const TARGET: &str = "offsite";
pub(super) const HOUR: i64 = 3600 * SECOND;
pub(super) const DAY: i64 = 24 * HOUR;
/// A world begins at 00:16.
pub(super) const DAILY: &str = "0 1 * * *";

/// The snapshots in the target's repository.
#[derive(Default)]
pub(super) struct Listing(pub Mutex<Vec<CatalogEntry>>);

#[async_trait::async_trait]
impl StepTransport for Listing {
    async fn run_step(&self, _: &str, _: VolumeStep, _: &AtomicU64) -> VolumeStepResult {
        VolumeStepResult { entries: self.0.lock().unwrap().clone(), ..Default::default() }
    }
}

/// Calls the control API, and returns its response or the message of its error.
pub(super) fn call<T>(
    world: &mut World,
    method: impl AsyncFnOnce(&ControlService) -> Result<Response<T>, Status>,
) -> Result<T, String> {
    let response = method(&world.control).now_or_never().unwrap();
    world.view = world.store.view();
    response.map(Response::into_inner).map_err(|status| status.message().to_owned())
}

pub(super) fn add_target(world: &mut World) -> Arc<Listing> {
    let target = BackupTarget { name: TARGET.into(), password_secret: "password".into(), ..Default::default() };
    world
        .apply(vec![update(Cluster { backup_targets: vec![target], ..Cluster::clone(world.view.cluster().unwrap()) })]);
    let annotations = Some(Annotations { name: "password".into(), ..Default::default() });
    let secret =
        CreateBlobRequest { kind: BlobKind::Secret.into(), annotations, data: "x".into(), ..Default::default() };
    call(world, async |control| Control::create_blob(control, Request::new(secret)).await).unwrap();
    let listing = Arc::new(Listing::default());
    world.control = world.control.clone().with_volume_steps(listing.clone());
    listing
}

/// A snapshot of release 0.2.0.
pub(super) fn legacy_entry(id: &str, volume: &str, time_ns: i64) -> CatalogEntry {
    let tags = vec!["skep".into(), format!("volume={volume}"), "series=slot-1".into(), "manual".into()];
    CatalogEntry { id: id.into(), time_ns, hostname: "node0".into(), tags, bytes: 0 }
}

pub(super) fn policy(volume: &str, schedule: &str) -> BackupPolicy {
    let keep = Some(BackupRetention { last: 3, ..Default::default() });
    BackupPolicy { volume: volume.into(), target: TARGET.into(), schedule: schedule.into(), keep, ..Default::default() }
}

/// A service that mounts these volumes, with a daily backup policy for `data`.
pub(super) fn database(replicas: u64, volumes: &[&str]) -> ServiceSpec {
    let mut spec = ServiceSpec { backups: vec![policy("data", DAILY)], ..separate(replicas) };
    let data = spec.task.container.mounts[0].clone();
    let mount = |name: &&str| Mount { source: (*name).into(), target: format!("/{name}"), ..data.clone() };
    spec.task.container.mounts = volumes.iter().map(mount).collect();
    spec
}

pub(super) fn request(kind: VolumeOperationKind, from: &str, to: &str) -> StartOperationRequest {
    let backup = (kind != VolumeOperationKind::Move).then(|| policy("", ""));
    StartOperationRequest {
        kind: kind.into(),
        volume: "data".into(),
        from: from.into(),
        to: to.into(),
        backup,
        ..Default::default()
    }
}

pub(super) fn restore_request(from: &str, to: &str) -> StartRestoreRequest {
    StartRestoreRequest { restore: Some(request(VolumeOperationKind::Restore, from, to)), ..Default::default() }
}

pub(super) struct Site {
    pub world: World,
    pub listing: Arc<Listing>,
    /// What a check reports. A backup heals all of them.
    pub damaged: Vec<String>,
    pub failing: BTreeSet<VolumeAction>,
    /// By copy ID.
    identities: BTreeMap<String, DataIdentity>,
    sent: Vec<VolumeStep>,
}

impl Site {
    /// Three nodes, and the running service `s`.
    pub(super) fn new(spec: ServiceSpec) -> Self {
        let mut world = World::new(3, 0);
        let listing = add_target(&mut world);
        world.add_service("s", spec).unwrap();
        world.ticks(12);
        Self {
            world,
            listing,
            damaged: Vec::new(),
            failing: BTreeSet::new(),
            identities: BTreeMap::new(),
            sent: Vec::new(),
        }
    }

    /// Skips some time, and then runs for 20 seconds.
    pub(super) fn run_after(&mut self, pause_ns: i64) {
        self.world.pass(pause_ns);
        for _ in 0..20 {
            self.world.tick();
            self.drive();
        }
    }

    fn drive(&mut self) {
        let view = self.world.view.clone();
        for job in view.operations().flat_map(pending_jobs) {
            if job.steps.iter().any(|(node, _)| self.world.cut_off.contains(node)) {
                continue;
            }
            let mut result = VolumeStepResult::default();
            for (node, action) in &job.steps {
                result = self.execute(node, build_step(&view, job.operation(&view).unwrap(), *action).unwrap());
            }
            self.world.apply(job.record_result(&self.world.view, &result, 0, self.world.now_ns()));
        }
    }

    fn execute(&mut self, node: &str, step: VolumeStep) -> VolumeStepResult {
        self.sent.push(step.clone());
        let (operation, details) = (step.operation.clone().unwrap(), step.details.clone().unwrap_or_default());
        let (mut result, entries) = (VolumeStepResult::default(), self.listing.0.lock().unwrap().clone());
        match step.action() {
            action if self.failing.contains(&action) => {
                (result.error, result.output) = ("refused".into(), "output".into())
            }
            VolumeAction::BackUp => result = self.back_up(&operation, &details, step.writer.as_ref().unwrap()),
            VolumeAction::Install if operation.purpose() == OperationPurpose::Move => {
                for name in &operation.volumes {
                    result
                        .identities
                        .insert(name.clone(), catalog::moved_identity(&self.identity(name, &operation.source)));
                }
            }
            VolumeAction::Install => {
                for item in &details.items {
                    result
                        .identities
                        .insert(item.volume.clone(), catalog::restored_identity(item, &entries, None, &operation.id));
                }
            }
            VolumeAction::Check => {
                result.check = Some(CheckReport { damaged_snapshots: self.damaged.clone(), ..Default::default() });
                result.entries = entries;
            }
            _ => {}
        }
        self.identities
            .extend(result.identities.iter().map(|(name, data)| (VolumeCopy::id_of(name, node), data.clone())));
        result
    }

    fn identity(&self, volume: &str, node: &str) -> DataIdentity {
        let first = DataIdentity { id: format!("{node}{volume}"), ..Default::default() };
        self.identities.get(&VolumeCopy::id_of(volume, node)).cloned().unwrap_or(first)
    }

    fn back_up(
        &mut self,
        operation: &VolumeOperation,
        details: &OperationDetails,
        writer: &BackupWriter,
    ) -> VolumeStepResult {
        let now_ns = self.world.now_ns();
        let request = BackupRequest {
            writer,
            policy: operation.backup.as_ref().unwrap(),
            other_policies: &details.other_policies,
            volumes: &operation.volumes,
            slots: &details.slots,
            series: &operation.series,
            operation_id: &operation.id,
            set: &operation.id,
            now_ns,
        };
        let (mut result, mut entries) = (VolumeStepResult::default(), self.listing.0.lock().unwrap());
        for (index, name) in operation.volumes.iter().enumerate() {
            let mut identity = self.identity(name, &operation.source);
            catalog::check_expected(name, &identity, details.expected.get(name)).unwrap();
            let (id, tags) =
                (format!("{:06x}{index:02x}", self.sent.len()), request.plan(&entries, name, &mut identity).tags);
            let entry = CatalogEntry { id, time_ns: now_ns, hostname: operation.source.clone(), tags, bytes: 0 };
            request.record_saved(&mut identity, &entry);
            result.identities.insert(name.clone(), identity);
            result.snapshots.push(Snapshot::parse(&entry).to_api());
            result.entries.push(entry.clone());
            entries.push(entry);
        }
        self.damaged.clear();
        result
    }

    pub(super) fn steps(&self, action: VolumeAction) -> Vec<&VolumeStep> {
        self.sent.iter().filter(|step| step.action() == action).collect()
    }

    /// The backup operations that the leader sent to nodes.
    pub(super) fn backups(&self) -> Vec<&VolumeOperation> {
        self.steps(VolumeAction::BackUp).into_iter().flat_map(|step| &step.operation).collect()
    }

    /// Of the volumes with this name; for "", of the repository.
    pub(super) fn health(&self, volume: &str) -> Vec<BackupHealth> {
        backup_health(&self.world.view, self.world.now_ns()).into_iter().filter(|it| it.volume == volume).collect()
    }

    pub(super) fn problem(&self, volume: &str) -> String {
        self.health(volume).into_iter().map(|health| health.problem).collect()
    }

    pub(super) fn run(&mut self, request: StartOperationRequest) -> Result<VolumeOperation, String> {
        let started =
            call(&mut self.world, async |it| VolumeControl::start_operation(it, Request::new(request)).await)?;
        Ok(self.outcome(&started.ids[0]))
    }

    pub(super) fn back_up_by_hand(&mut self) -> Result<VolumeOperation, String> {
        self.run(request(VolumeOperationKind::Backup, "", ""))
    }

    pub(super) fn restore(&mut self, request: StartRestoreRequest) -> Result<StartRestoreResponse, String> {
        let plan = call(&mut self.world, async |it| BackupControl::start_restore(it, Request::new(request)).await)?;
        if !plan.id.is_empty() {
            let outcome = self.outcome(&plan.id);
            assert_eq!(outcome.phase(), VolumePhase::Complete, "{outcome:?}");
        }
        Ok(plan)
    }

    pub(super) fn check(&mut self) -> Result<VolumeOperation, String> {
        let request = Request::new(StartCheckRequest { target: TARGET.into(), ..Default::default() });
        let started = call(&mut self.world, async |it| BackupControl::start_check(it, request).await)?;
        Ok(self.outcome(&started.ids[0]))
    }

    pub(super) fn outcome(&mut self, id: &str) -> VolumeOperation {
        self.run_after(0);
        VolumeOperation::clone(&self.world.view.volume_operations()[id])
    }

    /// Changes the record of `data` on node0, as a probe would.
    pub(super) fn edit_data(&mut self, edit: impl FnOnce(&mut VolumeData)) {
        let mut data: VolumeData = self.world.view.record("data@node0").cloned().unwrap_or_default();
        edit(&mut data);
        self.world.apply(vec![self.world.view.put_record("data@node0", data)]);
    }
}
