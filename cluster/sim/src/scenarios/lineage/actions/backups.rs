//! Moves, backups, restores and checks.

use itertools::Itertools;
use skep_cluster_api::backup_control_server::BackupControl;
use skep_cluster_api::volume_control_server::VolumeControl;
use skep_cluster_api::{
    BackupConsistency, BackupPolicy, BackupRetention, StartCheckRequest, StartOperationRequest, StartRestoreRequest,
    StartRestoreResponse, VolumeCopy, VolumeOperationKind, VolumePhase,
};
use tonic::Request;

use super::{Operator, Outcome};
use crate::scenarios::lineage::oracle::Invariant;
use crate::scenarios::lineage::swarm::{DAY, TARGET};

fn request(kind: VolumeOperationKind, copy: &VolumeCopy) -> StartOperationRequest {
    StartOperationRequest {
        kind: kind.into(),
        volume: copy.name.clone(),
        from: copy.hostname.clone(),
        ..Default::default()
    }
}

impl Operator {
    /// The rows of `volume ls --all-nodes` that name a service.
    pub(super) fn copies_in_use(&mut self) -> Vec<VolumeCopy> {
        self.swarm
            .list_volumes()
            .volumes
            .into_iter()
            .filter(|it| !it.users.is_empty())
            .filter_map(|it| it.copy)
            .collect()
    }

    fn pick_copy(&mut self) -> Outcome<VolumeCopy> {
        let copies = self.copies_in_use();
        self.choices.pick(copies)
    }

    pub(super) fn pick_policy(&mut self) -> BackupPolicy {
        let (last, daily) = [(1, 0), (1, 0), (2, 0), (0, 2)][self.choices.below(4)];
        let consistency = if self.choices.one_in(6) { BackupConsistency::Stop } else { BackupConsistency::Pause };
        let keep = Some(BackupRetention { last, daily, ..BackupRetention::default() });
        BackupPolicy { target: TARGET.into(), consistency: consistency.into(), keep, ..BackupPolicy::default() }
    }

    fn run_operation(&mut self, request: StartOperationRequest) -> Outcome {
        let started =
            self.swarm.call(async |control| VolumeControl::start_operation(control, Request::new(request)).await)?;
        self.await_operation(&started.ids[0])
    }

    fn await_operation(&mut self, id: &str) -> Outcome {
        self.settle();
        let operation = self.swarm.world.view.operations().find(|operation| operation.id == id).unwrap();
        match operation.phase() {
            VolumePhase::Complete => Ok(()),
            phase => Err(format!("{phase:?}: {}", operation.error)),
        }
    }

    pub(super) fn move_volume(&mut self) -> Outcome {
        let (copy, replace) = (self.pick_copy()?, self.choices.one_in(3));
        let to = self.choices.pick(self.swarm.nodes_up().into_iter().filter(|node| *node != copy.node_id))?;
        self.oracle.note(format!("{} from {} to {to}, replace: {replace}", copy.name, copy.hostname));
        self.run_operation(StartOperationRequest { to, replace, ..request(VolumeOperationKind::Move, &copy) })
    }

    pub(super) fn back_up(&mut self) -> Outcome {
        let (copy, backup) = (self.pick_copy()?, Some(self.pick_policy()));
        if self.choices.one_in(8) && self.swarm.is_up(&copy.node_id) {
            self.swarm.host(&copy.node_id).interrupts_backup = true;
        }
        self.run_operation(StartOperationRequest { backup, ..request(VolumeOperationKind::Backup, &copy) })
    }

    pub(super) fn await_schedules(&mut self) -> Outcome {
        let before = self.swarm.repository.entries();
        self.swarm.world.pass(DAY);
        self.settle();
        if self.swarm.repository.entries() == before { Err("nothing was saved".to_owned()) } else { Ok(()) }
    }

    pub(super) fn restore_latest(&mut self) -> Outcome {
        let copy = self.pick_copy()?;
        self.restore(&copy, None)
    }

    /// The operator may take any snapshot on purpose, also that of another service or swarm.
    pub(super) fn restore_by_id(&mut self) -> Outcome {
        let (copy, snapshots) = (self.pick_copy()?, self.swarm.repository.snapshots().clone());
        let saved = self.choices.pick(snapshots.into_iter().filter(|saved| saved.source.volume == copy.name))?;
        self.restore(&copy, Some(saved.entry.id))
    }

    /// Restores in place, or on another node if that of the copy is down.
    pub(super) fn restore(&mut self, copy: &VolumeCopy, id: Option<String>) -> Outcome {
        let to =
            if self.swarm.is_up(&copy.node_id) { String::new() } else { self.choices.pick(self.swarm.nodes_up())? };
        self.oracle
            .note(format!("restore {} of {:?} from {} to {to:?} at {id:?}", copy.name, copy.slots, copy.hostname));
        let at = id.clone().unwrap_or_else(|| "latest".to_owned());
        let plan = self.start_restore(copy, to, at, false)?;
        plan.notes.iter().for_each(|note| self.oracle.note(note.clone()));
        let entries = plan.items.iter().filter_map(|item| item.snapshot.as_ref());
        let set = entries.map(|entry| self.swarm.repository.find(&entry.id).unwrap()).collect_vec();
        assert!(set.iter().map(|saved| saved.instant).all_equal(), "the volumes were not saved together");
        match id {
            Some(id) => assert_eq!(set[0].entry.id, id),
            None => {
                let is_announced = plan.notes.iter().any(|note| note.contains("other data"));
                let earlier_slots = self.oracle.slots_last_at(&self.swarm.location(&copy.node_id, &copy.name));
                self.oracle.check_latest(
                    &[self.swarm.slots_of(copy), earlier_slots].concat(),
                    &set[0],
                    &self.swarm.repository.snapshots(),
                    is_announced,
                );
            }
        }
        self.await_operation(&plan.id)
    }

    fn start_restore(
        &mut self,
        copy: &VolumeCopy,
        to: String,
        snapshot: String,
        is_dry_run: bool,
    ) -> Outcome<StartRestoreResponse> {
        let backup = Some(BackupPolicy { target: TARGET.into(), ..BackupPolicy::default() });
        let restore =
            Some(StartOperationRequest { to, snapshot, backup, ..request(VolumeOperationKind::Restore, copy) });
        let request = Request::new(StartRestoreRequest { restore, is_dry_run, ..Default::default() });
        self.swarm.call(async |control| BackupControl::start_restore(control, request).await)
    }

    /// A recent snapshot loses a pack, or vanishes.
    pub(super) fn damage_and_check(&mut self) -> Outcome {
        let repository = self.swarm.repository.clone();
        let victim = self.choices.pick(repository.snapshots().iter().rev().take(4))?.clone();
        let vanishes = self.choices.one_in(3);
        self.oracle.note(format!("{}, vanishes: {vanishes}", victim.entry.id));
        repository.damage(&victim);
        if vanishes {
            repository.remove(&[victim.entry.id]);
        }
        let mut outcome = Ok(());
        self.in_each_swarm(|operator| {
            let request = Request::new(StartCheckRequest { target: TARGET.into(), ..Default::default() });
            outcome = operator.swarm.call(async |control| BackupControl::start_check(control, request).await).map(drop);
            operator.settle();
        });
        outcome
    }

    /// Each volume of a service with a `LAST BACKUP` and no `PROBLEM` has a snapshot, and the leader would restore it.
    pub(super) fn check_shown_backups(&mut self) {
        let listing = self.swarm.list_volumes();
        let is_idle = listing.operations.iter().all(|operation| operation.has_ended() || operation.is_recurring());
        for copy in listing.volumes.iter().filter(|it| !it.users.is_empty()).filter_map(|it| it.copy.as_ref()) {
            let health = listing.health.iter().find(|health| health.copy_id == copy.id);
            let Some(shown) = health.filter(|health| health.last_good_ns != 0 && health.problem.is_empty()) else {
                continue;
            };
            let slots = self.swarm.slots_of(copy);
            let id = self.oracle.check_shown_backup(&slots, shown.last_good_ns, &self.swarm.repository.snapshots());
            if let Some(id) = id.filter(|_| is_idle && self.swarm.is_up(&copy.node_id))
                && let Err(error) = self.start_restore(copy, String::new(), id, true)
            {
                self.oracle.violate(Invariant::ShownBackupIsRestorable, format!("{slots:?}: {error}"));
            }
        }
    }
}
