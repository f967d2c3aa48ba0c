//! The model of who wrote what. Files are the set of writes that made them. It reads no data ID, generation or tag.

use std::collections::{BTreeMap, BTreeSet};

use super::repository::Saved;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Invariant {
    RestoreReturnsLineage,
    NewestSnapshotStays,
    ShownBackupIsRestorable,
    NoStartOnOtherData,
    PruneKeepsCurrentCopy,
    PruneKeepsNamedVolume,
    RunsWhereDataIs,
    OneWriterPerSlot,
    UndecidedSwarmWritesNothing,
    SwarmSettles,
    WaitHasReason,
}

const EXPIRY: &str = "expire a snapshot";
const SHOWN_BACKUP: &str = "show a backup";
const QUIET_RESTART: &str = "restart on the same data";
pub(super) const FOUND_DATA: &str = "start on data that the service has not created";
pub(super) const REFUSAL: &str = "refuse a change";
pub(super) const WAIT: &str = "wait with a reason";
/// What has to happen often, besides the actions.
pub(super) const OUTCOMES: [&str; 4] = [EXPIRY, SHOWN_BACKUP, QUIET_RESTART, FOUND_DATA];

#[derive(Debug, Clone, Default)]
pub(super) struct Files {
    pub writes: BTreeSet<u64>,
    /// The writes that an operator has given up by restoring an earlier state.
    undone: BTreeSet<u64>,
}

impl Files {
    fn includes(&self, earlier: &Self) -> bool {
        earlier.writes.is_subset(&self.writes)
    }

    fn succeeds(&self, earlier: &Self) -> bool {
        earlier.writes.difference(&self.writes).all(|write| self.undone.contains(write))
    }

    pub(super) fn is_related(&self, other: &Self) -> bool {
        self.writes.first() == other.writes.first()
    }
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Location {
    pub swarm: usize,
    pub node: String,
    pub volume: String,
}

/// One volume of one replica. An application is a service under all its names, which start with its letter.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Slot {
    swarm: usize,
    application: char,
    number: u64,
    volume: String,
}

impl Slot {
    pub(super) fn new(at: &Location, service: &str, number: u64) -> Self {
        Self { swarm: at.swarm, application: service.chars().next().unwrap(), number, volume: at.volume.clone() }
    }
}

#[derive(Clone, Default)]
pub(super) struct SlotData {
    /// What its next task must find.
    expected: Files,
    /// Every write that its volume has ever had.
    lineage: BTreeSet<u64>,
    home: Location,
    /// The name under which it last ran.
    service: String,
}

pub(super) type Slots = BTreeMap<Slot, SlotData>;

#[derive(Default)]
pub(super) struct Oracle {
    pub slots: Slots,
    pub violated: BTreeSet<Invariant>,
    pub successes: Vec<&'static str>,
    pub log: Vec<String>,
    /// The swarm that each restored swarm comes from.
    originals: BTreeMap<usize, usize>,
    /// Restored swarms: `true` for a replacement and `false` for a drill, once the operator has decided.
    pub decisions: BTreeMap<usize, bool>,
    /// By swarm and node, the node that its host has become.
    new_names: BTreeMap<(usize, String), String>,
    counter: u64,
}

impl Drop for Oracle {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{}", self.log.join("\n"));
        }
    }
}

impl Oracle {
    pub(super) fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    pub(super) fn note(&mut self, event: String) {
        self.log.push(format!("      {event}"));
    }

    pub(super) fn violate(&mut self, invariant: Invariant, detail: String) {
        self.log.push(format!("VIOLATED {invariant:?}: {detail}"));
        self.violated.insert(invariant);
    }

    fn slots_at<'a>(&'a mut self, at: &'a Location) -> impl Iterator<Item = &'a mut SlotData> {
        self.slots.values_mut().filter(move |data| data.home == *at)
    }

    /// Whether any replica of the slot's application has used a volume of that name.
    pub(super) fn has_run(&self, slot: &Slot) -> bool {
        self.slots.keys().any(|other| *other == Slot { number: other.number, ..slot.clone() })
    }

    /// A host's volumes are now those of another node.
    pub(super) fn rename_node(&mut self, swarm: usize, old: &str, new: &str, has_volume: impl Fn(&str) -> bool) {
        let homes = self.slots.values_mut().map(|data| &mut data.home);
        let homes = homes.filter(|home| home.swarm == swarm && home.node == old && has_volume(&home.volume));
        homes.for_each(|home| new.clone_into(&mut home.node));
        self.new_names.insert((swarm, old.to_owned()), new.to_owned());
    }

    /// The location under each name that its host has had since. An operator may still name the first.
    fn under_later_names(&self, at: &Location) -> Vec<Location> {
        let next = |at: &Location| {
            Some(Location { node: self.new_names.get(&(at.swarm, at.node.clone()))?.clone(), ..at.clone() })
        };
        std::iter::successors(Some(at.clone()), next).collect()
    }

    /// Expects nothing of a slot that last ran under another name, on a node that `is_excluded`.
    pub(super) fn forget_if_renamed(&mut self, slot: &Slot, service: &str, is_excluded: impl Fn(&str) -> bool) {
        if let Some(data) = self.slots.get_mut(slot).filter(|it| it.service != service && is_excluded(&it.home.node)) {
            data.expected = Files::default();
        }
    }

    pub(super) fn check_start(&mut self, slot: &Slot, found: &Files) {
        let Some(data) = self.slots.get(slot) else { return };
        if !found.includes(&data.expected) {
            let detail =
                format!("{slot:?} had {:?} on {}, and finds {:?}", data.expected.writes, data.home.node, found.writes);
            self.violate(Invariant::NoStartOnOtherData, detail);
        } else {
            self.successes.push(QUIET_RESTART);
        }
    }

    pub(super) fn write(&mut self, at: &Location, service: &str, number: u64, files: &mut Files) {
        files.writes.insert(self.next_number());
        let data = self.slots.entry(Slot::new(at, service, number)).or_default();
        (data.expected, data.home, data.service) = (files.clone(), at.clone(), service.to_owned());
        // Slots that share a copy have each other's writes.
        for data in self.slots_at(at).filter(|data| files.includes(&data.expected)) {
            data.lineage.extend(&files.writes);
        }
    }

    /// The slots of `from` follow their volume.
    pub(super) fn relocate(&mut self, from: &Location, to: &Location) {
        for from in self.under_later_names(from) {
            self.slots_at(&from).for_each(|data| data.home = to.clone());
        }
    }

    /// The operator has put these files in a volume.
    pub(super) fn replace(&mut self, at: &Location, files: &Files) {
        for data in self.slots_at(at) {
            data.expected = files.clone();
            data.lineage.extend(&files.writes);
        }
    }

    /// The files of a restored snapshot. Going back gives up the other saved states of the same data.
    pub(super) fn rewind(restored: &Saved, snapshots: &[Saved]) -> Files {
        let mut files = restored.files.clone();
        let related = snapshots.iter().filter(|saved| saved.files.is_related(&restored.files));
        files.undone.extend(related.flat_map(|saved| &saved.files.writes));
        files
    }

    /// The operator has accepted that a copy has lost its data. That holds for all slots that share it.
    pub(super) fn accept_loss(&mut self, at: &Location, listed: &[Slot]) {
        let places = self.under_later_names(at);
        for (_, data) in
            self.slots.iter_mut().filter(|(slot, data)| places.contains(&data.home) || listed.contains(slot))
        {
            data.expected = Files::default();
        }
    }

    /// A volume is gone. Removing a service and then its volume is how one starts afresh. Returns a service that still needed it.
    pub(super) fn remove_volume(
        &mut self,
        at: &Location,
        files: &Files,
        mounts: impl Fn(&str) -> bool,
    ) -> Option<String> {
        let mut deprived = None;
        for data in self.slots_at(at) {
            if !mounts(&data.service) {
                (data.expected, data.home) = Default::default();
            } else if !data.expected.writes.is_empty() && files.includes(&data.expected) {
                deprived = Some(data.service.clone());
            }
        }
        deprived
    }

    /// What can be known after the managers are lost. Only the `saved` state tells which data a slot had, and of writes that no disk has.
    pub(super) fn knowable_slots(&self, saved: &Slots, disks: &[&Files]) -> Slots {
        let mut slots = saved.clone();
        for (slot, data) in &mut slots {
            let Some(later) = self.slots.get(slot) else { continue };
            let is_on_disk = disks.iter().any(|it| it.includes(&later.expected));
            if later.expected.writes.is_empty() || is_on_disk && later.expected.is_related(&data.expected) {
                data.clone_from(later);
            } else {
                let is_related = later.expected.is_related(&data.expected);
                data.expected.writes.retain(|write| !is_related || later.expected.writes.contains(write));
                data.lineage.extend(&later.lineage);
            }
        }
        slots
    }

    /// `saved` are the slots as they were when the original's state was saved.
    pub(super) fn restore_swarm(&mut self, swarm: usize, original: usize, saved: &Slots) {
        self.originals.insert(swarm, original);
        let names = self.new_names.iter().filter(|((index, _), _)| *index == original);
        let names = Vec::from_iter(names.map(|((_, old), new)| ((swarm, old.clone()), new.clone())));
        self.new_names.extend(names);
        for (slot, data) in saved.iter().filter(|(slot, _)| slot.swarm == original) {
            let home = Location { swarm, ..data.home.clone() };
            self.slots.insert(Slot { swarm, ..slot.clone() }, SlotData { home, ..data.clone() });
        }
    }

    pub(super) fn check_repository_write(&mut self, swarm: usize) {
        if self.originals.contains_key(&swarm) && !self.decisions.contains_key(&swarm) {
            self.violate(Invariant::UndecidedSwarmWritesNothing, format!("swarm {swarm}"));
        }
    }

    /// Whether the slot has had these files, or the same slot of the swarm that it was restored from.
    fn is_in_lineage(&self, slot: &Slot, saved: &Saved) -> bool {
        let is_inherited = |swarm: &usize| self.is_in_lineage(&Slot { swarm: *swarm, ..slot.clone() }, saved);
        let has_had = |data: &SlotData| saved.files.writes.is_subset(&data.lineage);
        slot.volume == saved.source.volume
            && (self.slots.get(slot).is_some_and(has_had) || self.originals.get(&slot.swarm).is_some_and(is_inherited))
    }

    fn is_or_replaces(&self, swarm: usize, other: usize) -> bool {
        swarm == other
            || self.decisions.get(&swarm) == Some(&true) && self.is_or_replaces(self.originals[&swarm], other)
    }

    /// A good snapshot may go only if its swarm, or the replacement of that, keeps a later one that succeeds it.
    pub(super) fn check_expiry(&mut self, swarm: usize, removed: &Saved, remaining: &[Saved]) {
        let succeeds = |later: &Saved| {
            later.is_good
                && later.instant > removed.instant
                && later.source.swarm == swarm
                && later.files.succeeds(&removed.files)
        };
        if !self.is_or_replaces(swarm, removed.source.swarm) || removed.is_good && !remaining.iter().any(succeeds) {
            let detail = format!("swarm {swarm} removes {} of {:?}", removed.entry.id, removed.source);
            self.violate(Invariant::NewestSnapshotStays, detail);
        }
        self.successes.push(EXPIRY);
    }

    /// The slots that last wrote to a copy, also those of removed services.
    pub(super) fn slots_last_at(&self, at: &Location) -> Vec<Slot> {
        self.slots.iter().filter(|(_, data)| data.home == *at).map(|(slot, _)| slot.clone()).collect()
    }

    /// Judges the snapshot that `latest` means for the slots of a copy.
    pub(super) fn check_latest(&mut self, slots: &[Slot], chosen: &Saved, snapshots: &[Saved], is_announced: bool) {
        // A drill may get what its original has made of the same data.
        let continues_in_drill = |slot: &Slot| {
            self.decisions.get(&slot.swarm) == Some(&false)
                && self.slots.get(slot).is_some_and(|it| it.expected.is_related(&chosen.files))
        };
        let is_theirs = slots.iter().any(|slot| self.is_in_lineage(slot, chosen) || continues_in_drill(slot));
        let is_current = |saved: &&Saved| {
            let mut known = slots.iter().filter_map(|slot| self.slots.get(slot));
            saved.is_good && !saved.files.writes.is_empty() && known.any(|data| data.expected.includes(&saved.files))
        };
        let mut current = snapshots.iter().filter(is_current);
        let problem = if is_theirs {
            let newer = current.find(|saved| saved.instant > chosen.instant && !chosen.files.includes(&saved.files));
            newer.map(|newer| format!("although {} is newer", newer.entry.id))
        } else {
            // A swarm that is rebuilt from its stack file has no backup of its new volumes, and needs that of the lost ones.
            (!is_announced || current.next().is_some()).then(|| format!("which is the data of {:?}", chosen.source))
        };
        if let Some(problem) = problem {
            self.violate(Invariant::RestoreReturnsLineage, format!("{slots:?} get {}, {problem}", chosen.entry.id));
        }
    }

    /// The ID of a good snapshot that justifies the time of the last backup that is shown for the slots of a copy.
    pub(super) fn check_shown_backup(&mut self, slots: &[Slot], shown_ns: i64, snapshots: &[Saved]) -> Option<String> {
        let known = slots.iter().filter_map(|slot| Some((slot, self.slots.get(slot)?)));
        let (slot, data) = known.max_by_key(|(_, data)| data.expected.writes.last())?;
        data.expected.writes.first()?;
        let justifies = |saved: &&Saved| {
            let is_recent = saved.source.swarm != slot.swarm || saved.started_ns >= shown_ns;
            let is_theirs = self.is_in_lineage(slot, saved) || data.expected.succeeds(&saved.files);
            saved.is_good && is_recent && is_theirs && saved.files.is_related(&data.expected)
        };
        let id = snapshots.iter().rfind(justifies).map(|saved| saved.entry.id.clone());
        match id {
            Some(_) => self.successes.push(SHOWN_BACKUP),
            None => self.violate(Invariant::ShownBackupIsRestorable, format!("{slot:?} has no such snapshot")),
        }
        id
    }
}
