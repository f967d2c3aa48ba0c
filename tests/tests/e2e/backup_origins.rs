//! Backups belong to the data and the swarm that wrote them, whatever the names of volumes, services and nodes are.

use std::fs;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use skep_tests::volumes::{path, wait_names, write_random};
use skep_tests::{Lab, Node, swarm, wait_until};

use crate::volume_backups::{BACKUP, RESTORE, Repository};
use crate::volume_moves::{LIMIT, skep, wait_output};

/// A policy that is never due during a test.
const POLICY: &str = "--volume-backup=volume=data,target=offsite,schedule=0 3 29 2 *";
const PROBLEMS: &str = "volume ls --all-nodes --format {{.Problem}}";

/// Creates a service with the volume `data`. Its tasks run `script`, and then sleep.
fn create_service(manager: &Node, name: &str, flags: &[&str], script: &str) {
    let create = ["service", "create", "-d", "--name", name, "--mount=src=data,dst=/data"];
    let times = ["--stop-grace-period=0s", "--update-monitor=500ms", "--restart-delay=100ms"];
    let script = format!("{script}\nexec sleep 100000");
    manager.skep(&[&create[..], &times, flags, &["busybox", "sh", "-c", &script]].concat()).ok();
}

#[track_caller]
pub(crate) fn write(node: &Node, volume: &str, content: &str) {
    fs::write(path(node, volume).join("file"), content).unwrap();
}

#[track_caller]
pub(crate) fn read(node: &Node, volume: &str) -> String {
    fs::read_to_string(path(node, volume).join("file")).unwrap()
}

/// A field of a snapshot's row in `backup ls`.
#[track_caller]
fn field(manager: &Node, snapshot: &str, name: &str) -> String {
    let rows = skep(manager, &format!("backup ls offsite --format {{{{.ID}}}}{{{{.{name}}}}}")).ok();
    let found = rows.lines().find_map(|row| row.strip_prefix(snapshot));
    found.unwrap_or_else(|| panic!("snapshot {snapshot} is gone:\n{rows}")).to_owned()
}

#[track_caller]
fn back_up_keeping_one(manager: &Node, node: &Node) -> String {
    skep(manager, &format!("{BACKUP} --keep-last 1 --from {}", node.name)).ok()
}

#[test]
fn restored_or_rebuilt_swarm_does_not_remove_the_backups_of_the_original_swarm() {
    let lab = Lab::new(3).unwrap().patient();
    let [production, drill, rebuilt] = [1, 2, 3].map(|number| lab.node(number));
    let deploy = |node: &Node| {
        swarm::init(node);
        let repository = Repository::directory(&lab).registered(node);
        create_service(node, "db", &[POLICY], "");
        swarm::wait_running(node, "db", 1);
        repository
    };
    let repository = deploy(production);
    write(production, "data", "orders");
    let original = back_up_keeping_one(production, production);
    skep(production, "swarm snapshot save --target offsite").fails_saying(1, &["a password of its own"]);
    repository.register_for_state(production);
    skep(production, "swarm snapshot save --target state").ok();
    skep(production, "volume backup data --target state").fails_saying(1, &["a password of its own"]);

    let restored = repository.restore_swarm(drill);
    swarm::wait_status(drill, "node2", "Ready");
    skep(drill, &format!("{RESTORE} --node node2")).ok();
    assert_eq!(read(drill, "data"), "orders");
    let remove = format!("backup rm --force offsite {original}");
    for line in [BACKUP, "swarm snapshot save --target state", "backup prune offsite", &remove] {
        skep(drill, line).fails_saying(1, &["backup resume"]);
    }
    restored.fails_saying(0, &["backup resume"]);
    for line in [PROBLEMS, "volume ps"] {
        wait_output(drill, line, "backup resume");
    }
    skep(drill, "backup resume --drill").ok();
    wait_output(drill, "service ps --no-trunc db", "this swarm was restored");
    assert_eq!(skep(drill, "ps -q").ok(), "");
    skep(drill, "backup resume --drill nothing").fails_saying(1, &["nothing"]);
    skep(drill, "backup resume --drill db").ok();
    wait_output(drill, "ps --format {{.Names}}", "db.1.");
    write(drill, "data", "exercise");
    let [first, second] = [(); 2].map(|()| back_up_keeping_one(drill, drill));
    assert!(!skep(drill, "backup ls -q offsite").ok().contains(&first), "a drill's retention applies to the drill");
    let origin = field(production, &original, "Origin");
    assert_ne!(field(production, &second, "Origin"), origin);
    skep(production, RESTORE).fails_saying(0, &[&original, &origin]);
    assert_eq!(read(production, "data"), "orders");
    skep(drill, &remove).fails_saying(1, &["is a drill"]);
    skep(production, &format!("backup rm offsite {second}")).fails_saying(1, &["another swarm", "--force"]);
    assert_eq!(skep(production, &format!("backup rm --force offsite {second}")).ok(), second);

    deploy(rebuilt);
    let empty = back_up_keeping_one(rebuilt, rebuilt);
    skep(rebuilt, RESTORE).fails_saying(1, &["--origin", &origin, &field(rebuilt, &empty, "Origin")]);
    skep(rebuilt, &format!("{RESTORE} --origin {origin} --dry-run")).ok();
    wait_names(rebuilt, &["data"]);
    assert!(!path(rebuilt, "data").join("file").exists());
    skep(rebuilt, &format!("{RESTORE} --origin {origin}")).ok();
    assert_eq!(read(rebuilt, "data"), "orders");
    let newest = back_up_keeping_one(rebuilt, rebuilt);
    assert_eq!(field(rebuilt, &original, "Service"), "db.1");
    skep(rebuilt, RESTORE).fails_saying(0, &[&newest]);
}

fn start_swarm_with_data(lab: &Lab) -> (&Node, Repository) {
    let node = lab.node(1);
    swarm::init(node);
    let repository = Repository::directory(lab).registered(node);
    create_service(node, "db", &["--volume-affinity"], "");
    swarm::wait_running(node, "db", 1);
    write_random(&path(node, "data").join("file"), 1).unwrap();
    (node, repository)
}

#[test]
fn recovered_swarm_does_not_expire_pre_recovery_backups_until_backup_resume() {
    let lab = Lab::new(1).unwrap().patient();
    let (node, repository) = start_swarm_with_data(&lab);
    repository.register_for_state(node);
    let state_origin = || {
        let snapshot = skep(node, "swarm snapshot save --target state").ok();
        let rows = skep(node, "backup ls state --format {{.ID}}{{.Origin}}").ok();
        rows.lines().find_map(|row| row.strip_prefix(&snapshot)).unwrap().to_owned()
    };
    let count = || skep(node, "backup ls offsite --format {{.Volume}}").ok().matches("data").count();
    back_up_keeping_one(node, node);
    let original = state_origin();
    for (command, expected) in [("swarm recover --force", 2), ("swarm init --force-new-cluster", 3)] {
        let recovered = skep(node, command);
        swarm::wait_status(node, "node1", "Ready");
        let latest = back_up_keeping_one(node, node);
        assert_eq!(count(), expected);
        recovered.fails_saying(0, &["backup resume"]);
        assert!(skep(node, &format!("{RESTORE} --dry-run")).ok().contains(&latest));
    }
    assert_ne!(state_origin(), original);
    skep(node, "backup resume --replace-original").ok();
    back_up_keeping_one(node, node);
    assert_eq!(count(), 1);
}

#[test]
fn damage_found_by_restore_or_verify_marks_backup_failed_until_next_backup() {
    let lab = Lab::new(1).unwrap().patient();
    let (node, repository) = start_swarm_with_data(&lab);
    for (command, mebibytes) in [(RESTORE, 1), ("backup verify data --target offsite -- true", 2)] {
        write_random(&path(node, "data").join("file"), mebibytes).unwrap();
        back_up_keeping_one(node, node);
        let pack = repository.packs().into_iter().max().unwrap().1;
        fs::File::options().write(true).open(pack).unwrap().write_all_at(b"damage", 40).unwrap();
        skep(node, command).fails_saying(1, &["damaged"]);
        wait_output(node, PROBLEMS, "backup failed");
        back_up_keeping_one(node, node);
        skep(node, command).ok();
    }
    skep(node, &format!("backup rm --force offsite {}", skep(node, "backup ls -q offsite").ok())).ok();
    wait_output(node, PROBLEMS, "backup failed");
}

#[test]
fn same_named_volumes_on_two_nodes_are_backed_up_and_restored_independently() {
    let lab = Lab::new(2).unwrap().patient();
    swarm::form(&lab, 1);
    let manager = lab.node(1);
    Repository::directory(&lab).registered(manager);
    let assert_separate = |round: &str| {
        for node in &lab.nodes {
            write(node, "data", &format!("{round} {}", node.name));
            back_up_keeping_one(manager, node);
            write(node, "data", "changed");
        }
        for node in &lab.nodes {
            skep(manager, &format!("{RESTORE} --from {}", node.name)).ok();
            assert_eq!(read(node, "data"), format!("{round} {}", node.name));
        }
        assert_eq!(skep(manager, "backup ls -q offsite").ok().lines().count(), 2);
    };
    for (service, node) in [("orders", "node1"), ("cache", "node2")] {
        create_service(
            manager,
            service,
            &[POLICY, "--label=skep.data=separate", &format!("--constraint=node.hostname=={node}")],
            "",
        );
        swarm::wait_running(manager, service, 1);
    }
    assert_separate("services");

    // Each copy has now been the first slot of some service.
    skep(manager, "service rm orders cache").ok();
    create_service(manager, "renamed", &[POLICY, "--replicas=2", "--replicas-max-per-node=1"], "");
    wait_output(manager, "service ps --no-trunc renamed", "skep volume use-existing data --from NODE");
    skep(manager, "volume use-existing data --from node1").ok();
    swarm::wait_running(manager, "renamed", 2);
    for row in ["backup,node1,scheduled", "backup,node2,scheduled"] {
        wait_output(manager, "volume ps --format {{.Kind}},{{.Node}},{{.State}}", row);
    }
    assert_separate("replicas");
}

#[test]
fn multi_volume_restore_restarts_task_once_and_damaged_backup_is_repaired() {
    let lab = Lab::new(2).unwrap().patient();
    let (one, two) = (lab.node(1), lab.node(2));
    swarm::init(one);
    let repository = Repository::directory(&lab).registered(one);
    let witness = format!("--mount=type=bind,src={},dst=/witness", one.home.display());
    let flags = ["--volume-affinity", "--mount=src=wal,dst=/wal", &witness];
    create_service(one, "db", &flags, "echo $(cat /data/file /wal/file) >>/witness/starts");
    let mut starts = String::new();
    let mut assert_next_start = |files: &str| {
        starts += &format!("{files}\n");
        wait_until(LIMIT, &format!("tasks that started on {starts:?}"), || {
            let seen = fs::read_to_string(one.home.join("starts")).unwrap_or_default();
            (seen == starts).then_some(()).ok_or(seen)
        });
        swarm::wait_running(one, "db", 1);
    };
    assert_next_start("");
    swarm::join(one, two, "worker").ok();
    swarm::wait_status(one, "node2", "Ready");
    write_random(&path(one, "data").join("ballast"), 1).unwrap();
    let back_up = |node: &Node, content: &str| {
        for volume in ["data", "wal"] {
            write(node, volume, content);
        }
        skep(one, "volume backup wal --target offsite").ok()
    };
    let first = back_up(one, "1");
    assert_eq!(field(one, &first, "Volume"), "wal", "the command prints the snapshot of the volume that it names");
    skep(one, "volume move data --to node2").ok();
    assert_next_start("11");
    // `backup ls` prints whole seconds, and the two backups need different times.
    std::thread::sleep(Duration::from_secs(1));
    back_up(two, "2");
    skep(one, "volume move data --to node1").ok();
    assert_next_start("22");

    let time = field(one, &first, "Time");
    skep(one, &format!("volume restore wal --target offsite --at {time}")).fails_saying(0, &[&first, &time]);
    assert_next_start("11");
    skep(one, &format!("{RESTORE} --only --from node1")).ok();
    assert_next_start("21");
    assert_eq!(skep(one, &format!("{RESTORE} --from node1")).ok(), "data");
    assert_next_start("22");

    let verify = |script: &str| one.skep(&["backup", "verify", "data", "--target=offsite", "--", "sh", "-c", script]);
    let failed = verify("echo bad page; rm /data/file; exit 3");
    assert_eq!(failed.stdout, "bad page\n");
    failed.fails_saying(1, &["exit code 3"]);
    wait_output(one, PROBLEMS, "verif");
    assert_eq!(verify("cat /data/file /wal/file; test ! -e /witness").ok(), "22");
    assert_eq!(read(one, "data"), "2");

    fs::remove_file(repository.packs().into_iter().max().unwrap().1).unwrap();
    skep(one, "backup check offsite").fails_saying(1, &["missing"]);
    wait_output(one, "backup ls offsite", "damaged");
    wait_output(one, PROBLEMS, "backup failed");
    // The lost pack had the ballast and this content, so the new backup also heals the old ones.
    back_up(one, "1");
    write(one, "data", "changed");
    skep(one, RESTORE).ok();
    assert_next_start("11");
    skep(one, "backup check offsite --read-data").ok();
    assert_eq!(skep(one, PROBLEMS).ok().trim(), "");
}

mod extended {
    use skep_tests::api::client;
    use skep_tests::database::Database;
    use skep_tests::s3::S3Server;

    use super::*;

    /// Recovers the database, and prints its last commit.
    const RECOVER: &str = "rm /data/pg/postmaster.pid && start-stop-daemon -S -c someone -p /nonexistent -x /bin/sh -- \
        -c 'pg_ctl start -s -D /data/pg -l /tmp/log -o \"-k /tmp -c listen_addresses=\"' && \
        psql -h /tmp -U postgres -Atc 'select max(id) from commits'";

    fn deploy(manager: &Node, database: &Database, service: &str) {
        let services = database.stack_services().replace("  db:", &format!("  {service}:"));
        let services = services.replace("['data:/data'", "['data:/data', 'wal:/wal'");
        let backup = "x-skep: {backup: {target: offsite, schedule: '0 3 29 2 *'}}";
        let volumes = format!("volumes: {{data: {{name: data, {backup}}}, wal: {{name: wal, {backup}}}}}");
        let file = manager.home.join("stack.yaml");
        fs::write(&file, format!("{services}{volumes}\n")).unwrap();
        skep(manager, &format!("stack deploy -d --prune -c {} shop", file.display())).ok();
    }

    #[track_caller]
    fn verified_commits(manager: &Node) -> u64 {
        let output = manager.skep(&["backup", "verify", "data", "--target=offsite", "--", "sh", "-c", RECOVER]).ok();
        output.parse().expect(&output)
    }

    #[test]
    fn postgres_backups_survive_a_service_rename_a_test_restore_and_storage_loss() {
        let lab = Lab::without_images(4).unwrap().patient();
        let [one, two, drill, replacement] = [1, 2, 3, 4].map(|number| lab.node(number));
        let (server, database) = (S3Server::start(&lab).unwrap(), Database::postgres(&lab).unwrap());
        let restic = client("storage/bin/restic").unwrap();
        swarm::init(one);
        let repository = Repository::at(&lab, &server.url).registered(one);
        deploy(one, &database, "db");
        database.assert_intact_on(one);
        back_up_keeping_one(one, one);

        swarm::join(one, two, "worker").ok();
        swarm::wait_status(one, "node2", "Ready");
        skep(one, "volume move data --to node2").ok();
        deploy(one, &database, "orders");
        swarm::wait_running(one, "shop_orders", 1);
        database.assert_intact_on(two);
        let committed = database.last_commit();
        let snapshot = back_up_keeping_one(one, two);
        assert_eq!(skep(one, "backup ls offsite --format {{.Service}}").ok(), "shop_orders.1\nshop_orders.1");
        let saved = verified_commits(one);
        assert!(saved >= committed);
        repository.register_for_state(one);
        skep(one, "swarm snapshot save --target state").ok();

        repository.restore_swarm(drill).ok();
        swarm::wait_status(drill, "node3", "Ready");
        skep(drill, "backup resume --drill").ok();
        // The drill must not write to production's log of commits.
        drill.skep(&["service", "update", "-d", "--args", "sleep 100000", "shop_orders"]).ok();
        skep(drill, "backup resume --drill shop_orders").ok();
        skep(drill, &format!("{RESTORE} --node node3")).ok();
        assert_eq!(verified_commits(drill), saved);
        fs::remove_dir_all(path(drill, "wal").join("pg/archive_status")).unwrap();
        back_up_keeping_one(drill, drill);
        skep(drill, "swarm snapshot save --target state").ok();
        skep(one, RESTORE).fails_saying(0, &[&snapshot]);
        assert_eq!(database.resumed_from(two), saved);

        // The node returns without its volumes.
        two.crash().unwrap();
        fs::remove_dir_all(two.root.join("volumes")).unwrap();
        two.start_agent().unwrap();
        wait_output(one, "service ps --no-trunc shop_orders", "accept-loss");
        skep(one, BACKUP).fails(1);
        skep(one, RESTORE).ok();
        assert_eq!(database.resumed_from(two), saved);

        // A lifecycle rule deletes an object of the newest backup.
        let older = repository.restic(one, &restic, "list packs");
        back_up_keeping_one(one, two);
        let packs = repository.restic(one, &restic, "list packs");
        let pack = packs.lines().find(|pack| !older.contains(pack)).unwrap();
        repository.delete_from_bucket(&lab, &format!("data/{pack:.2}/{pack}"));
        skep(one, "backup check offsite").fails_saying(1, &["missing"]);
        let committed = database.last_commit();
        back_up_keeping_one(one, two);

        for node in [one, two] {
            node.partition().unwrap();
            node.crash().unwrap();
        }
        repository.restore_swarm(replacement).ok();
        swarm::wait_status(replacement, "node4", "Ready");
        skep(replacement, "backup resume --replace-original").ok();
        skep(replacement, &format!("{RESTORE} --node node4")).ok();
        assert!(database.resumed_from(replacement) >= committed);
        back_up_keeping_one(replacement, replacement);
        skep(replacement, "backup prune offsite").ok();
        skep(replacement, "backup check offsite --read-data").ok();
        assert!(repository.restore_with_restic(replacement, &restic, "wal").join("pg/archive_status").exists());
    }
}
