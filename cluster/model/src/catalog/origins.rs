//! Chooses the chain of backup snapshots (the *origin*) to restore a volume from. Each chain is represented by its newest snapshot, called
//! its *head*.

use itertools::Itertools;

use super::describe_volume;
use super::identity::is_ancestor;
use super::select::RestoreQuery;
use super::snapshot::{Snapshot, heads};
use crate::error::Error;

/// The maximum number of backup origins that an error message lists.
const LISTED_MAX: usize = 20;

impl RestoreQuery<'_> {
    /// Returns the newest snapshot of the origin that the restore refers to. Fails if that origin is ambiguous.
    pub(super) fn choose_origin<'s, 'a>(&self, snapshots: &'s [Snapshot<'a>]) -> Result<&'s Snapshot<'a>, Error> {
        let all_heads = Vec::from_iter(heads(snapshots).into_values());
        let candidate_heads = if self.origin.is_empty() { self.candidates(&all_heads) } else { all_heads.clone() };
        match candidate_heads[..] {
            [] if all_heads.is_empty() => Err(self.not_found_error("")),
            [chain_head] if !self.may_be_another_slots(chain_head) => {
                match all_heads.iter().find(|other_head| self.was_restored_after(other_head, chain_head)) {
                    Some(restore_source_head) => {
                        Err(self.choice_error("has backups of several origins", &[chain_head, restore_source_head]))
                    }
                    None => Ok(chain_head),
                }
            }
            [] | [_] => Err(self.choice_error("has no backup that is known to be of this data", &all_heads)),
            _ => Err(self.choice_error("has backups of several origins", &candidate_heads)),
        }
    }

    fn candidates<'s, 'a>(&self, all_heads: &[&'s Snapshot<'a>]) -> Vec<&'s Snapshot<'a>> {
        let mut origin_heads =
            Vec::from_iter(all_heads.iter().copied().filter(|chain_head| !self.is_excluded(chain_head)));
        let has_replaced_data = |chain_head: &Snapshot<'_>| {
            self.current.is_some_and(|current_identity| {
                current_identity.replaced_ids.iter().any(|id| id == chain_head.data_id())
            })
        };
        let has_lineage = origin_heads.iter().any(|chain_head| self.is_in_lineage(chain_head));
        if has_lineage {
            origin_heads.retain(|chain_head| self.is_in_lineage(chain_head) || !has_replaced_data(chain_head));
        }
        let possible_successors = Vec::from_iter(
            origin_heads.iter().copied().filter(|chain_head| !has_lineage || self.is_in_lineage(chain_head)),
        );
        origin_heads.retain(|chain_head| {
            !possible_successors.iter().any(|later_snapshot| self.continues(later_snapshot, chain_head))
        });
        let local_heads = Vec::from_iter(
            origin_heads
                .iter()
                .copied()
                .filter(|candidate_head| self.is_in_lineage(candidate_head) && self.has_written(candidate_head)),
        );
        origin_heads
            .retain(|chain_head| !local_heads.iter().any(|local_head| self.is_relative(local_head, chain_head)));
        origin_heads
    }

    /// Whether a restore should ignore the snapshot, because it holds the data of another service replica, or was saved by another swarm
    /// during a disaster recovery drill.
    pub(super) fn is_excluded(&self, snapshot: &Snapshot<'_>) -> bool {
        if snapshot.is_legacy() {
            return !self.series.is_empty() && snapshot.series() != self.series && !self.is_in_lineage(snapshot);
        }
        !self.is_current_data(snapshot) && self.others.iter().any(|other_data_id| other_data_id == snapshot.data_id())
            || snapshot.is_drill() && !self.has_written(snapshot) && !self.is_in_lineage(snapshot)
    }

    /// Whether the volume was restored from the backup chain of `source` after the snapshot `origin_head` was taken. If so, `origin_head`
    /// holds the volume's earlier data.
    fn was_restored_after(&self, source: &Snapshot<'_>, origin_head: &Snapshot<'_>) -> bool {
        let source_chain_position =
            self.current.and_then(|it| it.positions.iter().find(|it| it.origin == source.origin()));
        source.origin() != origin_head.origin()
            && source_chain_position
                .is_some_and(|it| it.sequence > origin_head.sequence() || !self.is_in_lineage(origin_head))
    }

    /// Whether the snapshot `origin_head` may hold the data of another service replica. Snapshots from skep 0.2.0 are ambiguous, because
    /// that version gave the same `series` name to the volumes of different services.
    fn may_be_another_slots(&self, origin_head: &Snapshot<'_>) -> bool {
        let is_chain_identified = !self.origin.is_empty() || !self.host.is_empty() || self.is_in_lineage(origin_head);
        origin_head.is_legacy()
            && !is_chain_identified
            && !self.others.is_empty()
            && origin_head.entry.hostname != self.current_host
    }

    /// Whether `snapshot` is part of the backup history of the volume's current data, meaning that the data was backed up to, or restored
    /// from, the same snapshot chain.
    pub(super) fn is_in_lineage(&self, snapshot: &Snapshot<'_>) -> bool {
        self.current.is_some_and(|current_identity| {
            current_identity.positions.iter().any(|chain_position| chain_position.origin == snapshot.origin())
        }) || self.is_current_data(snapshot) && (self.has_written(snapshot) || self.is_by_ancestor(snapshot))
    }

    /// Whether `snapshot` comes from a diverged copy of this volume. Such a snapshot has the same data ID, but an unrelated swarm or host
    /// saved it, and the local volume does not descend from it.
    pub(super) fn has_diverged_from(&self, snapshot: &Snapshot<'_>) -> bool {
        let mut chain_positions = self.current.iter().flat_map(|current_identity| &current_identity.positions);
        self.is_from_other_copy(snapshot)
            && !chain_positions.any(|chain_position| {
                chain_position.origin == snapshot.origin() && chain_position.sequence >= snapshot.sequence()
            })
    }

    pub(super) fn is_from_other_copy(&self, snapshot: &Snapshot<'_>) -> bool {
        self.is_current_data(snapshot) && !self.has_written(snapshot) && !self.is_by_ancestor(snapshot)
    }

    fn is_current_data(&self, snapshot: &Snapshot<'_>) -> bool {
        !snapshot.is_legacy() && self.current.is_some_and(|current_identity| current_identity.id == snapshot.data_id())
    }

    fn has_written(&self, snapshot: &Snapshot<'_>) -> bool {
        !snapshot.is_legacy() && self.writer.is_some_and(|writer| writer.id == snapshot.writer())
    }

    fn is_by_ancestor(&self, snapshot: &Snapshot<'_>) -> bool {
        self.writer.is_some_and(|writer| is_ancestor(writer, snapshot))
    }

    /// Whether the backup chain that contains `later_snapshot` is the continuation of the older chain whose last snapshot is `origin_head`.
    fn continues(&self, later_snapshot: &Snapshot<'_>, origin_head: &Snapshot<'_>) -> bool {
        if later_snapshot.sequence() <= origin_head.sequence() {
            return false;
        }
        if origin_head.is_legacy() && origin_head.is_swarm() {
            return later_snapshot.descends_from(origin_head)
                && later_snapshot.entry.time_ns > origin_head.entry.time_ns;
        }
        if origin_head.is_legacy() {
            let is_same_volume = later_snapshot.series() == origin_head.series()
                && later_snapshot.entry.hostname == origin_head.entry.hostname
                && self.current.is_none_or(|current_identity| !current_identity.predates_ids);
            return later_snapshot.has_tag("migrated")
                && (self.is_in_lineage(later_snapshot)
                    || is_same_volume && later_snapshot.entry.time_ns > origin_head.entry.time_ns);
        }
        let is_successor = later_snapshot.writer() == origin_head.writer()
            || later_snapshot.values("replaces").any(|replaced_writer_id| replaced_writer_id == origin_head.writer());
        later_snapshot.descends_from(origin_head)
            && (self.is_in_lineage(later_snapshot) || is_successor && later_snapshot.data_id() == origin_head.data_id())
    }

    /// Whether the snapshot `origin_head` was taken of another copy of the local volume, where one of the two copies was restored from a
    /// backup of the other.
    fn is_relative(&self, local_head: &Snapshot<'_>, origin_head: &Snapshot<'_>) -> bool {
        let shares_backup_history = origin_head.branches_from(local_head)
            || local_head.branches_from(origin_head)
            || self.is_in_lineage(origin_head);
        shares_backup_history
            && self.is_current_data(local_head)
            && (origin_head.writer(), origin_head.data_id()) != (local_head.writer(), local_head.data_id())
    }

    pub(super) fn choice_error(&self, problem: &str, origin_heads: &[&Snapshot<'_>]) -> Error {
        let newest_first = origin_heads.iter().sorted_by_key(|chain_head| chain_head.sequence()).rev();
        Error::bad_argument(format!(
            "{} {problem}: choose one with --origin ORIGIN or --at ID (see `skep backup ls`)\n{}",
            describe_volume(self.volume),
            newest_first.take(LISTED_MAX).map(|chain_head| self.describe_origin(chain_head)).join("\n")
        ))
    }

    fn describe_origin(&self, origin_head: &Snapshot<'_>) -> String {
        let remarks = [
            ("the data that the volume has now", self.is_current_data(origin_head)),
            (
                "by another swarm or host",
                self.writer.is_some() && !origin_head.is_legacy() && !self.has_written(origin_head),
            ),
            ("a drill", origin_head.is_drill()),
            ("by release 0.2.0", origin_head.is_legacy()),
        ];
        let remarks = remarks.into_iter().filter(|(_, applies)| *applies).map(|(remark, _)| remark);
        let chain_description =
            [origin_head.entry.hostname.as_str()].into_iter().chain(origin_head.slots()).chain(remarks).join(", ");
        let (origin, entry) = (origin_head.origin(), origin_head.entry);
        format!(
            "  {origin}: snapshot {:.8} of {:.0}, {} bytes, from {chain_description}",
            entry.id,
            origin_head.time(),
            entry.bytes
        )
        .replace(char::is_control, " ")
    }
}
