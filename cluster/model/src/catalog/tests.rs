//! Hosts that back up to, and restore from, one repository in memory.

use proptest::prelude::*;
use skep_cluster_api::{BackupPolicy, BackupRetention, BackupWriter, CatalogEntry, DataIdentity, RestoreItem};

use super::*;

const DAY_NS: i64 = 86_400 * SECOND_NS;

#[derive(Clone)]
struct Host {
    writer: BackupWriter,
    volumes: Vec<String>,
    identities: Vec<DataIdentity>,
    policy: BackupPolicy,
    other_policies: Vec<BackupPolicy>,
}

fn keep_last(last: u32, schedule: &str) -> BackupPolicy {
    let keep = Some(BackupRetention { last, ..BackupRetention::default() });
    BackupPolicy { keep, schedule: schedule.to_owned(), ..BackupPolicy::default() }
}

impl Host {
    fn new(writer: &str, data: &str) -> Self {
        Self::with_volumes(writer, data, &["data"])
    }

    fn with_volumes(writer: &str, data: &str, volumes: &[&str]) -> Self {
        let identity = |volume| DataIdentity { id: format!("{data}-{volume}"), ..DataIdentity::default() };
        Self {
            writer: BackupWriter { id: writer.to_owned(), ..BackupWriter::default() },
            volumes: volumes.iter().map(ToString::to_string).collect(),
            identities: volumes.iter().map(identity).collect(),
            policy: keep_last(1, ""),
            other_policies: Vec::new(),
        }
    }

    fn restored_swarm(&self, id: &str, is_drill: bool) -> Self {
        let ancestors = vec![self.writer.id.clone()];
        let predecessors = if is_drill { Vec::new() } else { ancestors.clone() };
        Self { writer: BackupWriter { id: id.to_owned(), predecessors, ancestors, is_drill }, ..self.clone() }
    }

    fn query<'a>(&'a self, at: &'a str) -> RestoreQuery<'a> {
        let (current, writer) = (self.identities.first(), Some(&self.writer));
        RestoreQuery { volume: &self.volumes[0], at, current, writer, now_ns: 15 * DAY_NS, ..RestoreQuery::default() }
    }

    fn request<'a>(&'a self, set: &'a str, now_ns: i64) -> BackupRequest<'a> {
        let Self { writer, volumes, policy, other_policies, .. } = self;
        BackupRequest {
            writer,
            policy,
            other_policies,
            volumes,
            slots: &[],
            series: "slot-1",
            operation_id: "op",
            set,
            now_ns,
        }
    }
}

#[derive(Default)]
struct Repository {
    entries: Vec<CatalogEntry>,
    damaged: Vec<String>,
    notes: String,
    count: i64,
    now_ns: i64,
}

impl Repository {
    fn add(&mut self, hostname: &str, tags: Vec<String>) -> CatalogEntry {
        self.count += 1;
        let (id, time_ns) = (format!("a{:07}", self.count), self.now_ns + self.count);
        self.entries.push(CatalogEntry { id, time_ns, hostname: hostname.to_owned(), bytes: 0, tags });
        self.entries.last().unwrap().clone()
    }

    fn add_legacy(&mut self, hostname: &str, series: &str) -> String {
        self.add(hostname, ["skep", "manual", "volume=data", &format!("series={series}")].map(String::from).into()).id
    }

    /// A backup that is killed after this many snapshots.
    fn upload(&mut self, host: &mut Host, count: usize) -> Vec<CatalogEntry> {
        self.count += 1;
        if host.volumes == [""] {
            host.identities = vec![swarm_identity(&self.entries, &host.writer)];
        }
        let (settings, set) = (host.clone(), format!("set{}", self.count));
        let request = settings.request(&set, self.now_ns + self.count);
        let volumes = host.volumes.iter().zip(&mut host.identities);
        let plans = Vec::from_iter(volumes.map(|(volume, identity)| request.plan(&self.entries, volume, identity)));
        self.notes = plans[0].notes.join("; ");
        plans.into_iter().take(count).map(|plan| self.add("node1", plan.tags)).collect()
    }

    fn back_up(&mut self, host: &mut Host) -> String {
        let (saved, settings) = (self.upload(host, usize::MAX), host.clone());
        let request = settings.request("", 0);
        host.identities.iter_mut().zip(&saved).for_each(|(identity, entry)| request.record_saved(identity, entry));
        let expired = request.expired(&self.entries, &saved, &self.damaged).unwrap();
        self.entries.retain(|entry| !expired.contains(&entry.id));
        saved[0].id.clone()
    }

    fn restore(&self, host: &mut Host, at: &str) {
        let selection = select(&self.entries, &host.query(at)).unwrap();
        for (identity, entry) in host.identities.iter_mut().zip(selection.entries) {
            let item = RestoreItem { snapshot: Some(entry), ..RestoreItem::default() };
            let restored = restored_identity(&item, &self.entries, Some(identity), "restored");
            assert!(restored.generation > identity.generation);
            *identity = restored;
        }
    }

    /// The ID of the chosen snapshot, or the error.
    fn choose(&self, query: RestoreQuery<'_>) -> String {
        let selected = select(&self.entries, &RestoreQuery { damaged: &self.damaged, ..query });
        selected.map_or_else(|error| error.to_string(), |selection| selection.entries[0].id.clone())
    }

    fn ids(&self) -> Vec<&str> {
        self.entries.iter().map(|entry| entry.id.as_str()).collect()
    }

    fn back_up_on_days(host: &mut Host, days: &[i64], daily: u32) -> Self {
        let mut repository = Self::default();
        host.policy.keep = Some(BackupRetention { daily, ..BackupRetention::default() });
        for day in days {
            repository.now_ns = day * DAY_NS;
            repository.back_up(host);
        }
        repository
    }
}

#[test]
fn backup_of_a_recreated_volume_neither_removes_nor_hides_backups_of_the_old_data() {
    for writer in ["production", "rebuilt"] {
        let (mut repository, mut empty) = (Repository::default(), Host::new(writer, "empty"));
        let real = repository.back_up(&mut Host::new("production", "real"));
        assert_eq!(repository.choose(empty.query("")), real);
        repository.back_up(&mut empty);
        assert!(repository.notes.contains("other data"));
        let origin = Snapshot::parse(&repository.entries[0]).origin().to_owned();
        let error = repository.choose(empty.query(""));
        assert!(error.contains("several origins") && error.contains(&origin), "{error}");
        assert_eq!(repository.choose(RestoreQuery { origin: &origin[..5], ..empty.query("") }), real);
        repository.restore(&mut empty, &real);
        assert_eq!(repository.choose(empty.query("")), real);
        let next = repository.back_up(&mut empty);
        assert_eq!(repository.choose(empty.query("")), next);
        assert_eq!(repository.ids().contains(&real.as_str()), writer == "rebuilt");
    }
}

#[test]
fn restore_never_selects_backup_of_another_slot() {
    let (mut repository, mut orders) = (Repository::default(), Host::new("swarm", "orders"));
    let (mut cache, others) = (Host::new("swarm", "cache"), &["cache-data".to_owned()]);
    repository.back_up(&mut cache);
    assert!(repository.choose(RestoreQuery { others, ..orders.query("") }).contains("no backup that is known"));
    let saved = repository.back_up(&mut orders);
    repository.back_up(&mut cache);
    assert_eq!(repository.choose(RestoreQuery { others, ..orders.query("") }), saved);
}

#[test]
fn restored_swarm_takes_over_existing_backups_unless_in_drill_mode() {
    for volume in ["data", ""] {
        let (mut repository, mut production) =
            (Repository::default(), Host::with_volumes("production", "a", &[volume]));
        let anonymous_query = RestoreQuery { volume, ..RestoreQuery::default() };
        let first = repository.back_up(&mut production);
        let [mut drill, mut replacement] =
            [("drill", true), ("next", false)].map(|it| production.restored_swarm(it.0, it.1));
        repository.restore(&mut drill, "");
        let drilled = repository.back_up(&mut drill);
        assert_eq!([production.query(""), anonymous_query].map(|query| repository.choose(query)), [first.as_str(); 2]);
        repository.back_up(&mut production);
        assert_eq!(repository.choose(drill.query("")), drilled);

        repository.restore(&mut replacement, "");
        replacement.policy = keep_last(2, "");
        let taken_over = repository.back_up(&mut replacement);
        assert_eq!(repository.choose(anonymous_query), taken_over);
        let last = repository.back_up(&mut replacement);
        assert_eq!(repository.ids(), [drilled, taken_over, last]);
    }
}

#[test]
fn restore_picks_snapshot_saved_by_requesting_swarm_when_two_swarms_share_a_repository() {
    let (mut repository, mut original) = (Repository::default(), Host::new("original", "a"));
    repository.back_up(&mut original);
    let mut replacement = original.restored_swarm("next", false);
    let ids = [repository.back_up(&mut original), repository.back_up(&mut replacement)];
    assert_eq!([&original, &replacement].map(|host| repository.choose(host.query(""))), ids);
}

#[test]
fn backup_starts_new_chain_after_disk_rollback_but_not_after_volume_restore() {
    let (mut repository, mut host) = (Repository::default(), Host::new("host", "a"));
    host.policy = keep_last(2, "");
    let first = repository.back_up(&mut host);
    let mut reverted = host.clone();
    let second = repository.back_up(&mut host);
    assert_eq!(repository.choose(reverted.query("")), second);
    repository.back_up(&mut reverted);
    assert!(repository.notes.contains("reverted or cloned"));
    let branch = [(); 2].map(|()| repository.back_up(&mut reverted));
    assert!(repository.choose(reverted.query("")).contains("several origins"));
    repository.restore(&mut host, &first);
    let third = repository.back_up(&mut host);
    assert_eq!(repository.ids(), [&second, &branch[0], &branch[1], &third]);
}

#[test]
fn backup_extends_same_snapshot_chain_after_interruption_or_use_of_second_repository() {
    let (mut near, mut far) = (Repository::default(), Repository { count: 1000, ..Repository::default() });
    let mut host = Host::new("host", "a");
    let clone = host.clone();
    let saved = near.upload(&mut host, 1);
    let found = |host: &Host| host.request("", 0).find_saved(&near.entries, &host.identities[0]);
    assert_eq!((found(&host), found(&clone)), (Some(saved), None));
    near.back_up(&mut host);
    (0..40).for_each(|_| drop(far.upload(&mut host, 0)));
    for _ in 0..2 {
        let ids = [far.back_up(&mut host), near.back_up(&mut host)];
        assert_eq!([far.ids(), near.ids()].concat(), ids);
    }
}

#[test]
fn incomplete_or_damaged_backup_sets_do_not_displace_good_sets() {
    let (mut repository, mut host) = (Repository::default(), Host::with_volumes("host", "a", &["data", "wal"]));
    host.policy = keep_last(2, "");
    let good = repository.back_up(&mut host);
    let partial = repository.upload(&mut host, 1).remove(0).id;
    let selection = select(&repository.entries, &host.query("")).unwrap();
    assert!(selection.entries == repository.entries[..2] && selection.notes[0].contains("incomplete"));
    assert!(repository.choose(host.query(&partial)).contains("lacks volume wal"));
    assert_eq!(repository.choose(RestoreQuery { is_single_volume: true, ..host.query(&partial) }), partial);

    repository.back_up(&mut host);
    repository.damaged.push(repository.entries.last().unwrap().id.clone());
    assert!(repository.choose(host.query("")).contains(&format!("damaged: pass --at {good}")));
    repository.back_up(&mut host);
    assert_eq!(repository.choose(host.query(&good)), good);
    repository.back_up(&mut host);
    assert_eq!(repository.entries.len(), 4);

    host.volumes.pop();
    (0..3).for_each(|_| drop(repository.back_up(&mut host)));
    assert_eq!(repository.entries.len(), 6, "backups of one member do not take sets apart");
}

#[test]
fn retention_keeps_last_nonempty_snapshot_of_emptied_volume() {
    let (mut repository, mut host) = (Repository::default(), Host::new("host", "a"));
    let filled = repository.back_up(&mut host);
    repository.entries[0].bytes = 1;
    let [_, empty] = [(); 2].map(|()| repository.back_up(&mut host));
    assert_eq!(repository.ids(), [filled, empty]);
}

#[test]
fn restore_reports_snapshot_missing_from_repository() {
    let mut host = Host::new("host", "a");
    let repository = Repository::back_up_on_days(&mut host, &[1, 2], 0);
    let notes = |count: usize| select(&repository.entries[..count], &host.query("")).unwrap().notes.concat();
    assert!(notes(2).is_empty() && notes(1).contains("no longer in the repository"));
}

#[test]
fn backup_policy_does_not_expire_snapshots_retained_by_another_policy() {
    let (mut repository, mut host) = (Repository::default(), Host::new("host", "a"));
    let mut run = |schedule, other| {
        (host.policy, host.other_policies) = (keep_last(1, schedule), vec![keep_last(1, other)]);
        repository.back_up(&mut host)
    };
    let [manual, weekly, _, _] =
        [run("", "weekly"), run("weekly", "hourly"), run("hourly", "weekly"), run("hourly", "weekly")];
    let last = run("hourly", "weekly");
    assert_eq!(repository.ids(), [&manual, &weekly, &last]);
    (host.policy, host.other_policies) = (keep_last(1, "edited"), Vec::new());
    let last = repository.back_up(&mut host);
    assert_eq!(repository.ids(), [manual, last]);
}

#[test]
fn backup_retention_periods_use_policy_time_zone() {
    for (zone, retained_index) in [("", 1), ("Europe/Berlin", 0)] {
        let (mut repository, mut host) = (Repository::default(), Host::new("host", "a"));
        host.policy.keep = Some(BackupRetention { monthly: 2, ..BackupRetention::default() });
        host.policy.time_zone = zone.to_owned();
        let ids = [30, 31, 32].map(|day| {
            repository.now_ns = day * DAY_NS - 1800 * SECOND_NS;
            repository.back_up(&mut host)
        });
        assert_eq!(repository.ids(), [&ids[retained_index], &ids[2]]);
    }
}

#[test]
fn backup_retention_keeps_correctly_dated_snapshots_after_clock_jumps() {
    let remaining = |days: &[i64], daily| {
        let repository = Repository::back_up_on_days(&mut Host::new("host", "a"), days, daily);
        Vec::from_iter(repository.entries.iter().map(|entry| entry.time_ns / DAY_NS))
    };
    assert_eq!(remaining(&[90, 91, 50, 51, 52], 2), [90, 91, 51, 52]);
    assert_eq!(remaining(&[50, 51, 1, 2, 3, 55], 2), [51, 3, 55]);
    assert_eq!(remaining(&[90, 50, 51, 1], 2), [90, 50, 51, 1]);
    assert_eq!(remaining(&[90, 50, 51, 1, 91, 92, 93], 2), [92, 93]);
    assert_eq!(remaining(&[27, 28, 31, 28, 31, 31], 7), [27, 28, 28, 31]);
}

#[test]
fn restore_selects_snapshot_by_id_or_time_unless_dates_are_wrong() {
    let choose = |days: &[i64], at| {
        let mut host = Host::new("host", "a");
        Repository::back_up_on_days(&mut host, days, 0).choose(host.query(at))
    };
    for at in ["A0000004", "1970-01-04T00:00:00Z", "1970-01-04T01:00:00+01:00", "1970-01-05"] {
        assert_eq!(choose(&[1, 3, 5], at), "a0000004", "{at}");
    }
    for (at, error) in [("a", "several"), ("b", "no snapshot"), ("1970-01-01", "no snapshot"), ("now", "invalid")] {
        assert!(choose(&[1, 3, 5], at).contains(error), "{at}");
    }
    for days in [[1, 20, 14], [1, 14, 12], [1, 13, 9], [2, 9, 1]] {
        assert!(choose(&days, "1970-01-11").contains("--at ID"), "{days:?}");
    }
    assert_eq!(choose(&[20, 9, 14], "1970-01-11"), "a0000004");
}

#[test]
fn backups_from_0_2_0_are_retained_and_selected_only_if_unambiguous() {
    let (mut repository, mut host) = (Repository::default(), Host::new("host", "a"));
    host.identities[0].predates_ids = true;
    let old = repository.add_legacy("node1", "slot-1");
    assert_eq!(repository.choose(host.query("")), old);
    let others = &["other".to_owned()];
    assert!(repository.choose(RestoreQuery { others, current_host: "node2", ..host.query("") }).contains("--origin"));

    repository.now_ns = 2 * DAY_NS;
    let new = repository.back_up(&mut host);
    assert!(!repository.entries[1].tags.contains(&"manual".to_owned()), "the retention of 0.2.0 would match");
    let anonymous_query = RestoreQuery { volume: "data", ..RestoreQuery::default() };
    assert_eq!(repository.choose(anonymous_query), new);
    let current = Some(&DataIdentity { id: "namesake".to_owned(), predates_ids: true, ..DataIdentity::default() });
    assert!(repository.choose(RestoreQuery { current, ..anonymous_query }).contains("several origins"));
    assert_eq!(repository.choose(host.query("1970-01-02")), old);
    repository.restore(&mut host, &old);
    assert_eq!(repository.choose(host.query("")), new);

    repository.entries.pop();
    repository.add_legacy("node2", "slot-2");
    assert!(repository.choose(anonymous_query).contains("several origins"));
    assert_eq!(repository.choose(RestoreQuery { series: "slot-1", ..anonymous_query }), old);
    repository.add_legacy("node3", "slot-1");
    assert!(repository.choose(RestoreQuery { series: "slot-1", ..anonymous_query }).contains("several origins"));
    assert_eq!(repository.choose(RestoreQuery { host: "node1", ..anonymous_query }), old);
    repository.add_legacy("node1", "slot-1");
    assert!(repository.choose(RestoreQuery { host: "node1", ..anonymous_query }).contains("in the future"));
}

#[test]
fn swarm_inherits_v0_2_state_backups_only_if_saved_by_a_member_node_after_joining() {
    for (node, joined_ns, expected) in
        [("node1", 0, "a0000002"), ("node1", 5, "several origins"), ("node2", 0, "several origins")]
    {
        let (mut repository, host) = (Repository::default(), Host::new("swarm", ""));
        repository.add("node1", vec!["swarm".to_owned()]);
        let mut identity = swarm_identity(&repository.entries, &host.writer);
        adopt_legacy_states(&mut identity, &repository.entries, &[(node.to_owned(), joined_ns)]);
        let plan =
            BackupRequest { volumes: &[], ..host.request("set", 0) }.plan(&repository.entries, "", &mut identity);
        repository.add(node, plan.tags);
        assert!(repository.choose(RestoreQuery::default()).lines().next().unwrap().contains(expected), "{node}");
    }
}

proptest! {
    /// Three writers back up, are killed, restore any snapshot, lose their data and are reverted, with arbitrary clocks.
    #[test]
    fn backup_prunes_only_snapshots_of_same_volume_history_and_is_chosen_by_next_restore(
        actions in prop::collection::vec((0..3_usize, 0..9, 0..9_u8), 1..40),
    ) {
        let new_host = |index: usize, data: usize| Host::with_volumes(&format!("w{index}"), &format!("{index}.{data}"), &["data", "wal"]);
        let (mut repository, mut hosts) = (Repository::default(), [0, 1, 2].map(|index| new_host(index, 0)));
        let mut images = hosts.clone();
        // The model: the snapshots that each copy has saved, or that existed when it was restored on purpose.
        let (mut known, mut known_to_images) = <([Vec<CatalogEntry>; 3], [Vec<CatalogEntry>; 3])>::default();
        for (step, (index, action, number)) in (1..).zip(actions) {
            let (host, before) = (&mut hosts[index], repository.entries.clone());
            repository.now_ns = i64::from(number) * DAY_NS;
            match action {
                0 => known[index].extend(repository.upload(host, usize::from(number % 3))),
                1 => (*host, known[index]) = (new_host(index, step), Vec::new()),
                2 => (images[index], known_to_images[index]) = (host.clone(), known[index].clone()),
                3 => (*host, known[index]) = (images[index].clone(), known_to_images[index].clone()),
                4 => if let Some(entry) = before.get(usize::from(number)).filter(|it| repository.choose(host.query(&it.id)) == it.id) {
                    repository.restore(host, &entry.id);
                    known[index] = before;
                },
                _ => {
                    host.policy.keep = Some(BackupRetention { last: 1, daily: u32::from(number % 2), ..BackupRetention::default() });
                    let saved = repository.back_up(host);
                    known[index].extend(repository.entries.iter().rev().take(2).cloned());
                    for removed in before.iter().filter(|it| !repository.entries.contains(it)).map(Snapshot::parse) {
                        prop_assert!(known[index].contains(removed.entry) && removed.writer() == host.writer.id);
                        prop_assert!(host.identities.iter().any(|identity| identity.id == removed.data_id()));
                        prop_assert!(repository.entries.iter().all(|it| Snapshot::parse(it).set() != removed.set()));
                    }
                    let latest = repository.choose(host.query(""));
                    prop_assert!(latest == saved || latest.contains("several origins") && latest.contains(&saved), "{}", latest);
                }
            }
        }
    }

    #[test]
    fn snapshots_with_foreign_tags_neither_expire_nor_prevent_backup(
        snapshots in prop::collection::vec(prop::collection::vec("(sequence|from|member|behind|generation)=(|x|x:1|1|-1|18446744073709551615)", 0..5), 0..4),
    ) {
        let (mut repository, mut host) = (Repository::default(), Host::new("host", "a"));
        for tags in &snapshots {
            let owner = ["volume=data", "data=x", "writer=x", "origin=x", "set=x"].map(String::from);
            repository.add("other", [tags, &owner[..]].concat());
        }
        let [_, saved] = [(); 2].map(|()| repository.back_up(&mut host));
        prop_assert_eq!(repository.entries.len(), snapshots.len() + 1);
        prop_assert!(repository.choose(host.query("")).contains(&saved));
    }
}
