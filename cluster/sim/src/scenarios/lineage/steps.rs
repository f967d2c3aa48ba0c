//! What simulated nodes do with their disks and the repository: the engine's guard, probes and steps, without the I/O.

use std::collections::BTreeMap;

use skep_cluster_api::{
    CatalogEntry, CheckReport, DataFinding, DataIdentity, DataProbeResult, FoundMount, FoundVolume, KeptVolumes,
    RestoreItem, VolumeAction, VolumeOperation, VolumeOperationKind, VolumeStep, VolumeStepResult,
};
use skep_cluster_manager::volumes::inventory::Volumes;
use skep_cluster_manager::volumes::probes::Probe;
use skep_cluster_model::catalog::{self, BackupRequest, Snapshot};
use skep_cluster_model::data_guard::{self, LocalData};
use skep_cluster_model::env::Random;
use skep_cluster_model::{Task, TaskCause, TaskReport};

use super::Release;
use super::oracle::{Files, Oracle};
use super::repository::Saved;
use super::swarm::Swarm;

#[derive(Clone, Default)]
pub(super) struct Volume {
    pub files: Files,
    pub data: LocalData,
    /// Why a prune keeps it; empty if it does not.
    pub keep_reason: String,
    /// An operator has created or chosen it, and no task has used it yet.
    pub is_imported: bool,
}

impl Volume {
    pub(super) fn new(files: Files, identity: DataIdentity) -> Self {
        Self { files, data: LocalData::new(identity, false), keep_reason: String::new(), is_imported: false }
    }
}

/// Volumes, by name.
pub(super) type Disk = BTreeMap<String, Volume>;

#[derive(Default)]
pub(super) struct Host {
    pub disk: Disk,
    /// Earlier states of the disk, as a hypervisor keeps them.
    pub images: Vec<Disk>,
    pub clock_offset_ns: i64,
    pub kept: KeptVolumes,
    /// Whether the host's next backup fails after the first snapshot.
    pub interrupts_backup: bool,
    /// By operation.
    staged: BTreeMap<String, Disk>,
}

impl Swarm {
    /// Checks and creates a task's volumes. The error is why it waits.
    pub(super) fn admit(&mut self, task: &Task) -> Result<(), Box<TaskReport>> {
        let rng = self.world.rng.clone();
        let disk = &mut self.host(&task.node_id).disk;
        for (name, expected) in data_guard::expectations(task).unwrap() {
            let problem = data_guard::inspect(&expected, disk.get_mut(&name).map(|it| &mut it.data), &rng.id());
            if data_guard::blocks(expected.rule(), problem) {
                let text = data_guard::describe(problem, &name, &task.node_id).unwrap();
                return Err(task.clone().with_error(TaskCause::data_unavailable(&name), &text).to_report().into());
            }
        }
        for name in task.volume_names(None) {
            let identity = DataIdentity { id: rng.id(), ..DataIdentity::default() };
            disk.entry(name).or_insert(Volume::new(Files::default(), identity));
        }
        Ok(())
    }

    pub(super) fn report_volumes(&mut self, node: &str, kept: Option<KeptVolumes>) -> Option<Volumes> {
        if self.release != Release::Current {
            return None;
        }
        if let Some(kept) = kept {
            self.host(node).kept = kept;
        }
        let describe = |(name, volume): (&String, &Volume)| {
            let (identity, has_files) = (Some(volume.data.identity.clone()), !volume.files.writes.is_empty());
            (name.clone(), FoundVolume { identity, has_files, ..FoundVolume::default() })
        };
        let mut volumes: Volumes = self.hosts[node].disk.iter().map(describe).collect();
        for task in self.running_tasks(node) {
            let mount = FoundMount { task_id: task.id.to_string(), is_writable: true, ..FoundMount::default() };
            for name in task.volume_names(None) {
                volumes.entry(name).or_default().mounts.push(mount.clone());
            }
        }
        Some(volumes)
    }

    pub(super) fn answer_probe(&mut self, probe: &Probe) -> VolumeStepResult {
        let rng = self.world.rng.clone();
        let disk = &mut self.host(&probe.node_id).disk;
        let mut findings = DataProbeResult::default();
        for (name, request) in &probe.volumes {
            let problem = data_guard::probe(request, disk.get_mut(name).map(|it| &mut it.data), &rng.id()).into();
            disk.entry(name.clone()).and_modify(|volume| volume.keep_reason.clone_from(&request.kept_for));
            let identity = disk.get(name).map(|volume| volume.data.identity.clone());
            findings.volumes.insert(name.clone(), DataFinding { identity, problem });
        }
        VolumeStepResult { probe: Some(findings), ..VolumeStepResult::default() }
    }

    /// `operation` is as the store has it.
    pub(super) fn execute(
        &mut self,
        oracle: &mut Oracle,
        node: &str,
        operation: &VolumeOperation,
        step: &VolumeStep,
    ) -> Result<VolumeStepResult, String> {
        use VolumeAction::*;
        let mut result = VolumeStepResult::default();
        match step.action() {
            Offer | Lock => _ = self.read_volumes(node, step)?,
            Stage => {
                let volumes = self.read_volumes(node, step)?;
                self.host(node).staged.insert(operation.id.clone(), volumes);
            }
            Receive => {
                let moved = |it: Volume| Volume::new(it.files, catalog::moved_identity(&it.data.identity));
                let volumes = self.read_volumes(&operation.source, step)?.into_iter();
                self.stage(node, operation, volumes.map(|(name, volume)| (name, moved(volume))).collect())?;
            }
            Download => result.entries = self.download(node, operation, step)?,
            Install => self.install(oracle, node, operation),
            BackUp => result.entries = self.back_up(oracle, node, operation, step)?,
            DeleteSource | KeepSource => self.host(node).disk.retain(|name, _| !operation.volumes.contains(name)),
            Release | Discard => _ = self.host(node).staged.remove(&operation.id),
            Prune => oracle.check_repository_write(self.index),
            Check => {
                let damaged_snapshots = self.repository.damaged_ids();
                let problems = damaged_snapshots.iter().map(|id| format!("a pack of {id} is missing")).collect();
                result.check = Some(CheckReport { problems, damaged_snapshots, ..CheckReport::default() });
                result.entries = self.repository.entries();
            }
            other => panic!("no action leads to the step {other:?}"),
        }
        if matches!(step.action(), Download | BackUp) {
            result.snapshots = result.entries.iter().map(|entry| Snapshot::parse(entry).to_api()).collect();
        }
        if matches!(step.action(), Install | BackUp) {
            let disk = &self.hosts[node].disk;
            result
                .identities
                .extend(operation.volumes.iter().map(|name| (name.clone(), disk[name].data.identity.clone())));
        }
        Ok(result)
    }

    /// The step's volumes, if they have the data that it expects.
    fn read_volumes(&self, node: &str, step: &VolumeStep) -> Result<Disk, String> {
        let read = |name: &String| -> Result<_, String> {
            let volume = self.hosts[node].disk.get(name).ok_or(format!("no such volume: {name}"))?;
            let expected = step.details.as_ref().and_then(|details| details.expected.get(name));
            catalog::check_expected(name, &volume.data.identity, expected).map_err(|error| error.to_string())?;
            Ok((name.clone(), volume.clone()))
        };
        step.operation.iter().flat_map(|operation| &operation.volumes).map(read).collect()
    }

    fn stage(&mut self, node: &str, operation: &VolumeOperation, volumes: Disk) -> Result<(), String> {
        let host = self.host(node);
        let has_files = |name: &String| host.disk.get(name).is_some_and(|volume| !volume.files.writes.is_empty());
        if !operation.replace && volumes.keys().any(has_files) {
            return Err("the volume already exists and has files".to_owned());
        }
        host.staged.insert(operation.id.clone(), volumes);
        Ok(())
    }

    fn download(
        &mut self,
        node: &str,
        operation: &VolumeOperation,
        step: &VolumeStep,
    ) -> Result<Vec<CatalogEntry>, String> {
        let items = step.details.clone().map(|details| details.items).unwrap_or_else(|| {
            let snapshot = self.repository.find(&operation.snapshot).map(|saved| saved.entry);
            vec![RestoreItem { volume: operation.volumes[0].clone(), snapshot, ..RestoreItem::default() }]
        });
        let (entries, mut volumes) = (self.repository.entries(), Disk::new());
        for item in &items {
            let saved = item.snapshot.as_ref().and_then(|entry| self.repository.find(&entry.id));
            let saved = saved.filter(|saved| !saved.is_damaged).ok_or("the snapshot is damaged or missing")?;
            let local = self.hosts[node].disk.get(&item.volume).map(|volume| &volume.data.identity);
            let identity = catalog::restored_identity(item, &entries, local, &self.world.rng.id());
            let files = Oracle::rewind(&saved, &self.repository.snapshots());
            volumes.insert(item.volume.clone(), Volume::new(files, identity));
        }
        self.stage(node, operation, volumes)?;
        Ok(items.into_iter().filter_map(|item| item.snapshot).collect())
    }

    fn install(&mut self, oracle: &mut Oracle, node: &str, operation: &VolumeOperation) {
        for (name, mut volume) in self.host(node).staged.remove(&operation.id).unwrap() {
            assert!(!self.is_mounted(node, &name), "{name} is replaced under a running task");
            if let Some(previous) = self.hosts[node].disk.get(&name) {
                let floor = catalog::moved_identity(&previous.data.identity).generation;
                volume.data.identity.generation = volume.data.identity.generation.max(floor);
            }
            let destination = self.location(node, &name);
            oracle.note(format!("{node} installs {name} {:?}", volume.files.writes));
            oracle.replace(&destination, &volume.files);
            oracle.relocate(&self.location(&operation.source, &name), &destination);
            if operation.kind() == VolumeOperationKind::Restore {
                oracle.replace(&destination, &volume.files);
            }
            self.host(node).disk.insert(name, volume);
        }
    }

    fn back_up(
        &mut self,
        oracle: &mut Oracle,
        node: &str,
        operation: &VolumeOperation,
        step: &VolumeStep,
    ) -> Result<Vec<CatalogEntry>, String> {
        let (live, details) = (self.read_volumes(node, step)?, step.details.as_ref().unwrap());
        let request = BackupRequest {
            writer: step.writer.as_ref().unwrap(),
            policy: step.operation.as_ref().and_then(|sent| sent.backup.as_ref()).unwrap(),
            other_policies: &details.other_policies,
            volumes: &operation.volumes,
            slots: &details.slots,
            series: &operation.series,
            operation_id: &operation.id,
            set: &self.world.rng.id(),
            now_ns: self.world.now_ns() + self.hosts[node].clock_offset_ns,
        };
        let saved = match request.find_saved(&self.repository.entries(), &live[&operation.volumes[0]].data.identity) {
            Some(saved) => saved,
            None => {
                let volumes = self.host(node).staged.remove(&operation.id).unwrap_or(live);
                self.upload(oracle, node, operation, &request, volumes)?
            }
        };
        for entry in &saved {
            request.record_saved(self.identity(node, Snapshot::parse(entry).volume()), entry);
        }
        let entries = self.repository.entries();
        let expired = request.expired(&entries, &saved, &self.repository.damaged_ids()).unwrap();
        for removed in self.repository.remove(&expired) {
            oracle.note(format!("{} expires", removed.entry.id));
            oracle.check_expiry(self.index, &removed, &self.repository.snapshots());
        }
        Ok(saved)
    }

    fn upload(
        &mut self,
        oracle: &mut Oracle,
        node: &str,
        operation: &VolumeOperation,
        request: &BackupRequest<'_>,
        volumes: Disk,
    ) -> Result<Vec<CatalogEntry>, String> {
        oracle.check_repository_write(self.index);
        let (entries, instant, mut saved) = (self.repository.entries(), oracle.next_number(), Vec::new());
        let is_interrupted = std::mem::take(&mut self.host(node).interrupts_backup);
        let is_good = !is_interrupted || volumes.len() == 1;
        for (name, Volume { files, .. }) in volumes {
            let tags = request.plan(&entries, &name, self.identity(node, &name)).tags;
            let (id, bytes) = (format!("{:08}", oracle.next_number()), files.writes.len() as u64);
            oracle.note(format!("{node} saves {name} {:?} as {id}", files.writes));
            let entry = CatalogEntry { id, time_ns: request.now_ns, hostname: node.to_owned(), bytes, tags };
            saved.push(entry.clone());
            let (source, started_ns) = (self.location(node, &name), operation.started_ns);
            self.repository.snapshots().push(Saved {
                entry,
                files,
                source,
                instant,
                started_ns,
                is_damaged: false,
                is_good,
            });
            if is_interrupted {
                return Err("the connection to the repository was lost".to_owned());
            }
        }
        Ok(saved)
    }

    fn identity(&mut self, node: &str, volume: &str) -> &mut DataIdentity {
        &mut self.host(node).disk.get_mut(volume).unwrap().data.identity
    }
}
