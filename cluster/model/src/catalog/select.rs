//! Chooses the snapshots that a restore takes.

use jiff::Timestamp;
use jiff::tz::Offset;
use skep_cluster_api::{BackupWriter, CatalogEntry, DataIdentity};

use super::snapshot::{Sets, Snapshot, snapshots_of};
use super::{describe_volume, is_clearly_later};
use crate::error::Error;

const IN_THE_FUTURE: &str = "which is in the future by this host's clock";

/// The criteria for choosing the backup snapshot to restore: the user's options, and information about the existing volume. An empty field
/// matches any snapshot.
#[derive(Debug, Clone, Copy, Default)]
pub struct RestoreQuery<'a> {
    /// The name of the volume in the snapshots; empty for the swarm's state.
    pub volume: &'a str,
    /// Selects the snapshot: "latest" or empty for the newest, an ID prefix, or a time or date for the last snapshot up to then. A time
    /// without an offset is UTC.
    pub at: &'a str,
    /// A prefix of the name of the origin (chain of snapshots) to restore from.
    pub origin: &'a str,
    /// The host that made the snapshot.
    pub host: &'a str,
    /// The identity of the data that the volume currently has, or has lost.
    pub current: Option<&'a DataIdentity>,
    /// The host name of the node that holds, or last held, the volume data identified by the `current` field.
    pub current_host: &'a str,
    /// The data IDs of the volumes with the same name that belong to other service replicas. Their snapshots are not chosen automatically.
    pub others: &'a [String],
    /// The identity of the swarm or standalone host that performs the restore.
    pub writer: Option<&'a BackupWriter>,
    /// The name of the replica, used to choose among the snapshots of release 0.2.0.
    pub series: &'a str,
    /// The IDs of the snapshots that are known to be damaged.
    pub damaged: &'a [String],
    /// Restore only this volume, without the others that were saved in the same backup.
    pub is_single_volume: bool,
    /// The current time.
    pub now_ns: i64,
}

/// The snapshots chosen for a restore, which one backup saved together.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Selection {
    /// The selected snapshots, with the named volume's snapshot first.
    pub entries: Vec<CatalogEntry>,
    /// Notes to show to the user.
    pub notes: Vec<String>,
}

/// Chooses the set of snapshots to restore.
///
/// # Errors
/// No snapshot matches, the query matches backups of several origins (copies of the volume), or the backup set is damaged or incomplete.
pub fn select(entries: &[CatalogEntry], query: &RestoreQuery<'_>) -> Result<Selection, Error> {
    let mut snapshots = snapshots_of(entries, query.volume);
    snapshots.retain(|it| it.origin().starts_with(query.origin) && ["", &it.entry.hostname].contains(&query.host));
    let mut selector = Selector { query, sets: Sets::new(entries), notes: Vec::new() };
    let chosen_snapshot = match query.at {
        "" | "latest" => selector.by_time(&snapshots, None)?,
        id if id.bytes().all(|byte| byte.is_ascii_hexdigit()) => selector.by_id(&snapshots, id)?,
        time => selector.by_time(&snapshots, Some(parse_time(time)?))?,
    };
    if !chosen_snapshot.is_legacy()
        && query.current.is_some_and(|current_data| current_data.id != chosen_snapshot.data_id())
    {
        selector.notes.push(format!(
            "origin {} is of other data than volume {} has now",
            chosen_snapshot.origin(),
            query.volume
        ));
    } else if query.has_diverged_from(&chosen_snapshot) {
        selector.notes.push(format!(
            "another swarm or host has saved snapshot {:.8} from its copy, which may have other data than volume {} ever had here",
            chosen_snapshot.entry.id, query.volume
        ));
    }
    Ok(Selection { entries: selector.entries(&chosen_snapshot).into_iter().cloned().collect(), notes: selector.notes })
}

struct Selector<'a> {
    query: &'a RestoreQuery<'a>,
    sets: Sets<'a>,
    notes: Vec<String>,
}

impl<'a> Selector<'a> {
    fn by_id(&mut self, snapshots: &[Snapshot<'a>], id: &str) -> Result<Snapshot<'a>, Error> {
        let prefix = id.to_ascii_lowercase();
        let mut matching_snapshots = snapshots.iter().filter(|snapshot| snapshot.entry.id.starts_with(&prefix));
        let chosen_snapshot =
            matching_snapshots.next().ok_or_else(|| self.query.not_found_error(&format!(" with ID {id}")))?;
        if matching_snapshots.next().is_some() {
            return Err(Error::bad_argument(format!("several snapshot IDs start with {id}: give more digits")));
        }
        self.check_complete(chosen_snapshot)?;
        // A snapshot marked as damaged only gets a warning, because it may have been repaired since, and the download verifies everything.
        if self.is_damaged(chosen_snapshot) {
            self.notes.push(format!("the last check found the backup {:.8} damaged", chosen_snapshot.entry.id));
        }
        Ok(chosen_snapshot.clone())
    }

    fn by_time(&mut self, snapshots: &[Snapshot<'a>], time: Option<Timestamp>) -> Result<Snapshot<'a>, Error> {
        let query = self.query;
        let origin_head = query.choose_origin(snapshots)?;
        let (mut lineage, mut other_snapshots): (Vec<_>, Vec<_>) = snapshots
            .iter()
            .cloned()
            .partition(|candidate| candidate.origin() == origin_head.origin() || origin_head.descends_from(candidate));
        other_snapshots.retain(|snapshot| !query.is_excluded(snapshot));
        let Some(time) = time else {
            // Fail if the apparently newest snapshot is from skep 0.2.0 and is dated in the future. That version records no sequence
            // numbers, so another snapshot may really be the newest.
            if origin_head.is_legacy() && lineage.len() > 1 && is_clearly_later(origin_head.entry.time_ns, query.now_ns)
            {
                return Err(query.wrong_date_error(origin_head, IN_THE_FUTURE));
            }
            self.note_newer_backups(origin_head, &other_snapshots);
            return self.last_usable(&lineage);
        };
        // Also match snapshot times truncated to whole seconds, because the user may have copied the time from `backup ls`, which prints no
        // fractions.
        let has_requested_time = |candidate: &Snapshot<'_>| {
            candidate.time() == time || Timestamp::from_second(candidate.time().as_second()).ok() == Some(time)
        };
        if let Some(index) = lineage.iter().rposition(has_requested_time) {
            self.check_complete(&lineage[index])?;
            return self.last_usable(&lineage[..=index]);
        }
        let count = lineage.iter().rposition(|snapshot| snapshot.time() <= time).map_or(0, |index| index + 1);
        if count == 0
            && origin_head.has_tag("migrated")
            && !origin_head.is_legacy()
            && other_snapshots.iter().any(Snapshot::is_legacy)
        {
            other_snapshots.retain(Snapshot::is_legacy);
            return self.by_time(&other_snapshots, Some(time));
        }
        if let Some(exact_match) = other_snapshots.iter().rfind(|snapshot| has_requested_time(snapshot)) {
            return Err(
                query.choice_error(&format!("has a snapshot of {time} in another origin"), &[origin_head, exact_match])
            );
        }
        query.check_dates_around(&lineage, count)?;
        lineage.truncate(count);
        self.last_usable(&lineage)
    }

    fn note_newer_backups(&mut self, origin_head: &Snapshot<'_>, other_snapshots: &[Snapshot<'_>]) {
        let is_newer = |snapshot: &&Snapshot<'_>| {
            snapshot.sequence() > origin_head.sequence() || snapshot.is_legacy() && snapshot.time() > origin_head.time()
        };
        self.notes.extend(other_snapshots.iter().rfind(is_newer).map(|newer_snapshot| {
            format!("another copy has a newer backup: pass --origin {} to take that one", newer_snapshot.origin())
        }));
        let mut positions = self.query.current.iter().flat_map(|current_data| &current_data.positions);
        if self.query.host.is_empty()
            && positions
                .any(|position| position.origin == origin_head.origin() && position.sequence > origin_head.sequence())
        {
            self.notes.push("a newer backup of this data is no longer in the repository".to_owned());
        }
    }

    /// Returns the newest snapshot whose backup includes all its volumes. Incomplete backups are skipped, because they were never reported
    /// as successful. If the chosen backup is damaged, fails instead of falling back: it was reported as successful, so the user must
    /// choose an older one explicitly.
    fn last_usable(&mut self, lineage: &[Snapshot<'a>]) -> Result<Snapshot<'a>, Error> {
        let newest_snapshot =
            lineage.last().ok_or_else(|| self.query.not_found_error(&format!(" before {}", self.query.at)))?;
        let complete_snapshots = || lineage.iter().filter(|snapshot| self.check_complete(snapshot).is_ok());
        let chosen_snapshot = complete_snapshots().next_back().unwrap_or(newest_snapshot);
        self.check_complete(chosen_snapshot)?;
        if self.is_damaged(chosen_snapshot) {
            let remedy = match complete_snapshots().rfind(|snapshot| !self.is_damaged(snapshot)) {
                Some(intact_snapshot) => {
                    format!(
                        "pass --at {:.8} for the last good one, of {:.0}",
                        intact_snapshot.entry.id,
                        intact_snapshot.time()
                    )
                }
                None => "no earlier one is intact: see `skep backup check`".to_owned(),
            };
            let volume = describe_volume(self.query.volume);
            return Err(Error::conflict(format!(
                "the backup {:.8} of {volume} is damaged: {remedy}",
                chosen_snapshot.entry.id
            )));
        }
        if chosen_snapshot.entry.id != newest_snapshot.entry.id {
            self.notes.push(format!("the newer backup {:.8} is incomplete, and was skipped", newest_snapshot.entry.id));
        }
        Ok(chosen_snapshot.clone())
    }

    fn check_complete(&self, snapshot: &Snapshot<'a>) -> Result<(), Error> {
        match self.sets.missing_member(snapshot).filter(|_| !self.query.is_single_volume) {
            None => Ok(()),
            Some(volume) => Err(Error::conflict(format!(
                "the backup {:.8} is incomplete, because it lacks volume {volume}: choose another with --at, or pass --only",
                snapshot.entry.id
            ))),
        }
    }

    fn is_damaged(&self, snapshot: &Snapshot<'a>) -> bool {
        self.entries(snapshot).iter().any(|entry| self.query.damaged.contains(&entry.id))
    }

    fn entries(&self, snapshot: &Snapshot<'a>) -> Vec<&'a CatalogEntry> {
        if self.query.is_single_volume { vec![snapshot.entry] } else { self.sets.entries(snapshot) }
    }
}

impl RestoreQuery<'_> {
    /// Fails if `chosen` was not asked for by name, and another swarm has saved it from its own copy after the state that the volume has.
    pub fn check_not_diverged(&self, entries: &[CatalogEntry], chosen: &CatalogEntry) -> Result<(), Error> {
        let is_named =
            !self.origin.is_empty() || !self.host.is_empty() || !self.at.is_empty() && chosen.id.starts_with(self.at);
        let snapshot = Snapshot::parse(chosen);
        let parent = entries.iter().find(|entry| self.current.is_some_and(|data| data.parent_snapshot == entry.id));
        let is_ahead = parent.is_some_and(|parent| Snapshot::parse(parent).sequence() < snapshot.sequence());
        if !is_named && (self.has_diverged_from(&snapshot) || is_ahead && self.is_from_other_copy(&snapshot)) {
            return Err(self.choice_error("was last saved from another copy, which may have other data", &[&snapshot]));
        }
        Ok(())
    }

    /// Checks the timestamps around the snapshot chosen for a restore, `snapshots[split_index - 1]`. Fails if its timestamp, or that of the
    /// next snapshot, contradicts the order in which the snapshots were saved.
    fn check_dates_around(&self, snapshots: &[Snapshot<'_>], split_index: usize) -> Result<(), Error> {
        let date_of = |snapshot: &Snapshot<'_>| snapshot.entry.time_ns;
        let (earlier_snapshots, later_snapshots) = snapshots.split_at(split_index);
        // Fail if a snapshot saved before the chosen one has a later timestamp. Ignore timestamps in the future, which are certainly wrong
        // and so prove nothing about the chosen snapshot.
        if let Some(chosen_snapshot) = earlier_snapshots.last()
            && (earlier_snapshots.iter().map(date_of).chain(chosen_snapshot.contradicting_time_ns())).any(|time_ns| {
                is_clearly_later(time_ns, date_of(chosen_snapshot)) && !is_clearly_later(time_ns, self.now_ns)
            })
        {
            return Err(self.wrong_date_error(chosen_snapshot, "but was saved after one with a later date"));
        }
        match later_snapshots.first() {
            Some(next_snapshot) if is_clearly_later(date_of(next_snapshot), self.now_ns) => {
                Err(self.wrong_date_error(next_snapshot, IN_THE_FUTURE))
            }
            Some(next_snapshot)
                if later_snapshots
                    .iter()
                    .any(|later_snapshot| is_clearly_later(date_of(next_snapshot), date_of(later_snapshot))) =>
            {
                Err(self.wrong_date_error(next_snapshot, "but was saved before one with an earlier date"))
            }
            _ => Ok(()),
        }
    }

    fn wrong_date_error(&self, snapshot: &Snapshot<'_>, problem: &str) -> Error {
        Error::conflict(format!(
            "snapshot {:.8} of {} is dated {:.0}, {problem}: choose one from `skep backup ls` with --at ID",
            snapshot.entry.id,
            describe_volume(self.volume),
            snapshot.time()
        ))
    }

    pub(super) fn not_found_error(&self, condition: &str) -> Error {
        let mut text = describe_volume(self.volume);
        for (label, value) in [("from host", self.host), ("in origin", self.origin)] {
            if !value.is_empty() {
                text = format!("{text} {label} {value}");
            }
        }
        Error::not_found(format!("no snapshot of {text}{condition}: `skep backup ls` lists the snapshots"))
    }
}

fn parse_time(text: &str) -> Result<Timestamp, Error> {
    text.parse::<Timestamp>().or_else(|_| Offset::UTC.to_timestamp(text.parse()?)).map_err(|_| {
        Error::bad_argument(format!(
            "invalid snapshot {text:?}: use \"latest\", a snapshot ID, or a time such as 2026-03-01T12:00:00Z"
        ))
    })
}
