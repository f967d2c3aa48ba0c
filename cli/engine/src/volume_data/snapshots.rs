//! The tags of skep's snapshots in a repository, and the choice of a snapshot to restore.

use std::collections::BTreeSet;

use jiff::tz::Offset;
use jiff::{SignedDuration, Timestamp};
use skep_cluster::api::{BackupPolicy, BackupSnapshot};
use skep_volumes::Snapshot;

use crate::error::{Error, Result};

pub(super) const SKEP_TAG: &str = "skep";
const SWARM_TAG: &str = "swarm";
/// Clocks that differ by less than this are not reported.
const CLOCK_TOLERANCE: SignedDuration = SignedDuration::from_mins(1);

/// The path and the tags of a new snapshot.
pub(crate) struct SnapshotIdentity {
    pub(super) path: String,
    /// Retention applies among the snapshots that have all of these.
    pub(super) group_tags: Vec<String>,
    /// Lets a repeated step find the snapshot. Local commands have none.
    pub(super) operation_tag: Option<String>,
}

impl SnapshotIdentity {
    pub(crate) fn for_volume(name: &str, series: &str, policy: &BackupPolicy, operation_id: &str) -> Self {
        Self::new(
            format!("/volumes/{name}"),
            &[&format!("volume={name}"), &format!("series={series}")],
            policy,
            operation_id,
        )
    }

    pub(super) fn for_swarm(policy: &BackupPolicy, operation_id: &str) -> Self {
        Self::new("/swarm".to_owned(), &[SWARM_TAG], policy, operation_id)
    }

    fn new(path: String, tags: &[&str], policy: &BackupPolicy, operation_id: &str) -> Self {
        let trigger = if policy.schedule.is_empty() { "manual" } else { "scheduled" };
        let group_tags = [&[SKEP_TAG], tags, &[trigger]].concat().into_iter().map(str::to_owned).collect();
        Self {
            path,
            group_tags,
            operation_tag: (!operation_id.is_empty()).then(|| format!("operation={operation_id}")),
        }
    }
}

pub(super) fn has_tag(snapshot: &Snapshot, tag: &str) -> bool {
    snapshot.tags.iter().any(|other| other == tag)
}

/// The value of the tag `KEY=VALUE`; empty if there is none.
fn tag_value<'a>(snapshot: &'a Snapshot, key: &str) -> &'a str {
    snapshot.tags.iter().find_map(|tag| tag.strip_prefix(key)?.strip_prefix('=')).unwrap_or_default()
}

pub(crate) fn to_api_snapshot(snapshot: &Snapshot) -> BackupSnapshot {
    BackupSnapshot {
        id: snapshot.id.clone(),
        time_ns: i64::try_from(snapshot.time.as_nanosecond()).unwrap_or_default(),
        volume: tag_value(snapshot, "volume").to_owned(),
        hostname: snapshot.hostname.clone(),
        bytes: snapshot.bytes,
    }
}

/// A note for the user if the date of a new snapshot shows that a clock is or was wrong; otherwise "".
pub(crate) fn clock_note(saved: &Snapshot) -> String {
    let other = saved.contradicting_time().filter(|other| other.duration_since(saved.time) > CLOCK_TOLERANCE);
    other.map_or_else(String::new, |other| {
        format!(
            "this snapshot is dated {:.0}, but an older one {other:.0}: check the clock of {}",
            saved.time, saved.hostname
        )
    })
}

/// Which snapshot to restore.
#[derive(Default)]
pub(crate) struct SnapshotQuery<'a> {
    /// `None` for the swarm's state.
    pub(crate) volume: Option<&'a str>,
    /// "latest" or empty, an ID prefix, or a time or date (UTC without an offset) for the last snapshot up to then.
    pub(crate) at: &'a str,
    /// Empty for any.
    pub(crate) host: &'a str,
    /// Empty for any.
    pub(crate) series: &'a str,
}

impl SnapshotQuery<'_> {
    /// `snapshots` are in the order in which they were saved.
    pub(super) fn select(&self, mut snapshots: Vec<Snapshot>, now: Timestamp) -> Result<Snapshot> {
        snapshots.retain(|snapshot| {
            self.volume
                .map_or_else(|| has_tag(snapshot, SWARM_TAG), |name| has_tag(snapshot, &format!("volume={name}")))
                && (self.host.is_empty() || snapshot.hostname == self.host)
                && (self.series.is_empty() || tag_value(snapshot, "series") == self.series)
        });
        let at = self.at;
        let condition = if matches!(at, "" | "latest") {
            self.check_single_replica(&snapshots)?;
            // Release 0.2.0 does not record the order, so it may have saved another snapshot after this one.
            if let [_, .., last] = snapshots.as_slice()
                && last.time.duration_since(now) > CLOCK_TOLERANCE
            {
                return Err(self.wrong_date_error(last, "which is in the future by this host's clock"));
            }
            String::new()
        } else if at.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            snapshots.retain(|snapshot| snapshot.id.starts_with(&at.to_ascii_lowercase()));
            if snapshots.len() > 1 {
                return Err(Error::bad_argument(format!("several snapshot IDs start with {at}: give more digits")));
            }
            format!(" with ID {at}")
        } else {
            let time = parse_time(at)?;
            self.check_single_replica(&snapshots)?;
            let count = snapshots.iter().rposition(|snapshot| snapshot.time <= time).map_or(0, |index| index + 1);
            self.check_dates_around(&snapshots, count, now)?;
            snapshots.truncate(count);
            format!(" before {time}")
        };
        snapshots.pop().ok_or_else(|| {
            Error::not_found(format!(
                "no snapshot of {}{condition}: `skep backup ls` lists the snapshots",
                self.describe()
            ))
        })
    }

    /// Refuses to choose the last of the first `count` snapshots if its date, or that of the next one, contradicts the order.
    fn check_dates_around(&self, snapshots: &[Snapshot], count: usize, now: Timestamp) -> Result<()> {
        let is_later = |time: Timestamp, other| time.duration_since(other) > CLOCK_TOLERANCE;
        let (before, after) = snapshots.split_at(count);
        // A date in the future is certainly wrong, so it casts no doubt on another.
        if let Some(chosen) = before.last()
            && before
                .iter()
                .map(|other| other.time)
                .chain(chosen.contradicting_time())
                .any(|other| is_later(other, chosen.time) && !is_later(other, now))
        {
            return Err(self.wrong_date_error(chosen, "but was saved after one with a later date"));
        }
        match after.first() {
            Some(next) if is_later(next.time, now) => {
                Err(self.wrong_date_error(next, "which is in the future by this host's clock"))
            }
            Some(next) if after.iter().any(|other| is_later(next.time, other.time)) => {
                Err(self.wrong_date_error(next, "but was saved before one with an earlier date"))
            }
            _ => Ok(()),
        }
    }

    fn wrong_date_error(&self, snapshot: &Snapshot, problem: &str) -> Error {
        Error::conflict(format!(
            "snapshot {:.8} of {} is dated {:.0}, {problem}: choose one from `skep backup ls` with --at ID",
            snapshot.id,
            self.describe(),
            snapshot.time
        ))
    }

    /// Refuses to guess among replicas whose volumes have the same name.
    fn check_single_replica(&self, snapshots: &[Snapshot]) -> Result<()> {
        let series = snapshots.iter().map(|snapshot| tag_value(snapshot, "series"));
        let replicas: BTreeSet<_> = series.filter(|it| it.starts_with("slot-") || it.starts_with("node-")).collect();
        if replicas.len() <= 1 || !self.host.is_empty() {
            return Ok(());
        }
        let hosts: BTreeSet<_> = snapshots.iter().map(|snapshot| snapshot.hostname.as_str()).collect();
        Err(Error::bad_argument(format!(
            "{} has backups of several replicas, made on {}: choose one with --from HOSTNAME or --at ID",
            self.describe(),
            Vec::from_iter(hosts).join(", ")
        )))
    }

    fn describe(&self) -> String {
        let mut text = self.volume.map_or_else(|| "the swarm".to_owned(), |name| format!("volume {name}"));
        for (label, value) in [("from host", self.host), ("in series", self.series)] {
            if !value.is_empty() {
                text = format!("{text} {label} {value}");
            }
        }
        text
    }
}

fn parse_time(text: &str) -> Result<Timestamp> {
    text.parse::<Timestamp>().or_else(|_| Offset::UTC.to_timestamp(text.parse()?)).map_err(|_| {
        Error::bad_argument(format!(
            "invalid snapshot {text:?}: use \"latest\", a snapshot ID, or a time such as 2026-03-01T12:00:00Z"
        ))
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn select(query: SnapshotQuery<'_>) -> Result<String, String> {
        let policy = BackupPolicy::default();
        let volume = |name, series| SnapshotIdentity::for_volume(name, series, &policy, "");
        let rows = [
            ("aa01", "node1", volume("data", "slot-1")),
            ("aa02", "node2", volume("data", "slot-1")),
            ("bb03", "node1", volume("shard", "slot-1")),
            ("bb04", "node2", volume("shard", "slot-2")),
            ("cc05", "node1", SnapshotIdentity::for_swarm(&policy, "")),
        ];
        let snapshots = rows.map(|(id, host, identity)| Snapshot {
            id: id.to_owned(),
            time: format!("2026-03-{}T12:00:00Z", &id[2..]).parse().unwrap(),
            hostname: host.to_owned(),
            tags: identity.group_tags,
            bytes: 0,
        });
        query.select(snapshots.into(), Timestamp::MAX).map(|snapshot| snapshot.id).map_err(|error| error.to_string())
    }

    #[test]
    fn snapshot_is_selected_by_id_or_time() {
        let at = |at| select(SnapshotQuery { volume: Some("data"), at, ..SnapshotQuery::default() });
        for (text, id) in
            [("latest", "aa02"), ("AA01", "aa01"), ("2026-03-02", "aa01"), ("2026-03-02T13:00:00+01:00", "aa02")]
        {
            assert_eq!(at(text).unwrap(), id);
        }
        for (text, error) in
            [("aa", "several"), ("bb03", "no snapshot"), ("2026-01-01", "no snapshot"), ("now", "invalid")]
        {
            assert!(at(text).unwrap_err().contains(error), "{text}");
        }
        assert_eq!(select(SnapshotQuery::default()).unwrap(), "cc05");
    }

    #[test]
    fn wrong_dates_never_select_old_data_silently() {
        let time = |day: &str| format!("2026-03-{day}T12:00:00Z").parse().unwrap();
        let select = |days: &[&str], at| {
            let snapshots = days.iter().map(|&day| Snapshot {
                id: day.to_owned(),
                time: time(day),
                hostname: String::new(),
                tags: vec![SWARM_TAG.to_owned()],
                bytes: 0,
            });
            let selected = SnapshotQuery { at, ..SnapshotQuery::default() }.select(snapshots.collect(), time("15"));
            selected.map_or_else(|error| error.to_string(), |snapshot| snapshot.id)
        };
        assert_eq!(select(&["20", "10"], "latest"), "10");
        assert_eq!(select(&["10", "01"], "latest"), "01");
        assert_eq!(select(&["10", "20"], "20"), "20");
        assert!(select(&["10", "20"], "latest").contains("in the future"));
        assert!(select(&["10", "01"], "2026-03-11").contains("--at ID"));
        for days in [["01", "20", "14"], ["01", "14", "12"], ["01", "13", "09"]] {
            assert!(select(&days, "2026-03-11").contains("--at ID"), "{days:?}");
        }
        assert_eq!(select(&["20", "10", "14"], "2026-03-11"), "10");

        // The snapshot that contradicted its date has expired.
        let tags = vec![SWARM_TAG.to_owned(), "after=2026-03-14T12:00:00Z".to_owned()];
        let backdated = Snapshot { id: "01".to_owned(), time: time("01"), hostname: String::new(), tags, bytes: 0 };
        let query = SnapshotQuery { at: "2026-03-11", ..SnapshotQuery::default() };
        assert!(query.select(vec![backdated], time("15")).is_err_and(|error| error.to_string().contains("--at ID")));
    }

    #[test]
    fn one_of_several_replicas_must_be_named() {
        let shard = |at, host, series| select(SnapshotQuery { volume: Some("shard"), at, host, series });
        assert!(shard("latest", "", "").unwrap_err().contains("--from"));
        for found in [shard("latest", "node1", ""), shard("latest", "", "slot-1"), shard("bb03", "", "")] {
            assert_eq!(found.unwrap(), "bb03");
        }
    }
}
