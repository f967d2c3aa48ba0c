//! Backup and restore of volumes under a database that keeps committing, checked with restic.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use skep_tests::database::Database;
use skep_tests::program::tool;
use skep_tests::s3::CREDENTIALS;
use skep_tests::volumes::{self, Sample, path, wait_names, wait_state, write_random};
use skep_tests::{Finished, Lab, Node, swarm, wait_until};

use crate::backup_origins::{read, write};
use crate::recovery::SmallDisk;
use crate::volume_moves::{LIMIT, Share, skep, sqlite_swarm, wait_output};

const DEBIAN_RESTIC: &str = "/usr/bin/restic";
pub(crate) const BACKUP: &str = "volume backup data --target offsite";
pub(crate) const RESTORE: &str = "volume restore data --target offsite";

/// A repository and the files with its secrets.
pub(crate) struct Repository {
    url: String,
    password: String,
    credentials: String,
}

impl Repository {
    pub(crate) fn at(lab: &Lab, url: &str) -> Self {
        let [password, credentials] =
            ["password", "credentials"].map(|name| lab.directory().join(name).display().to_string());
        fs::write(&password, "correct horse\n").unwrap();
        fs::write(&credentials, CREDENTIALS.map(|(name, value)| format!("{name}={value}\n")).concat()).unwrap();
        Self { url: url.to_owned(), password, credentials }
    }

    pub(crate) fn directory(lab: &Lab) -> Self {
        Self::at(lab, lab.directory().join("repository").to_str().unwrap())
    }

    /// Makes it the swarm's target `offsite`.
    pub(crate) fn registered(self, manager: &Node) -> Self {
        manager.skep(&["secret", "create", "password", &self.password]).ok();
        manager.skep(&["secret", "create", "credentials", &self.credentials]).ok();
        let credentials = if self.url.starts_with("s3:") { "--credentials credentials" } else { "" };
        skep(manager, &format!("backup target create offsite --url {} --password password {credentials}", self.url))
            .ok();
        self
    }

    /// The repository for the swarm's state, beside this one.
    pub(crate) fn for_state(&self) -> Self {
        let password = format!("{}-state", self.password);
        fs::write(&password, "battery staple\n").unwrap();
        Self { url: format!("{}-state", self.url), password, credentials: self.credentials.clone() }
    }

    /// Makes that the swarm's target `state`.
    pub(crate) fn register_for_state(&self, manager: &Node) {
        let Self { url, password, .. } = self.for_state();
        manager.skep(&["secret", "create", "state", &password]).ok();
        let credentials = if url.starts_with("s3:") { "--credentials credentials" } else { "" };
        skep(manager, &format!("backup target create state --url {url} --password state {credentials}")).ok();
    }

    /// The command with the flags that open the repository without a swarm.
    pub(crate) fn local(&self, command: &str) -> String {
        let line = format!("{command} --url {} --password-file {}", self.url, self.password);
        if self.url.starts_with("s3:") { format!("{line} --credentials-file {}", self.credentials) } else { line }
    }

    /// Makes `node` the manager of a swarm that is restored from the latest state in [`Self::for_state`].
    pub(crate) fn restore_swarm(&self, node: &Node) -> Finished {
        let file = node.home.join("swarm.snapshot").display().to_string();
        skep(node, &format!("{} {file}", self.for_state().local("swarm snapshot fetch"))).ok();
        skep(node, &format!("swarm snapshot restore --advertise-addr {} {file}", node.address))
    }

    /// Has restic check all data and restore the latest snapshot of `volume`. Returns the directory with its files.
    pub(crate) fn restore_with_restic(&self, node: &Node, restic: &Path, volume: &str) -> PathBuf {
        let target = node.home.join("restic");
        // A scheduled backup may hold the lock. Debian's restic cannot wait for it.
        let wait = if restic == Path::new(DEBIAN_RESTIC) { "" } else { " --retry-lock 5m" };
        self.restic(node, restic, &format!("check --read-data{wait}"));
        self.restic(node, restic, &format!("restore latest --tag volume={volume} --target {}", target.display()));
        target.join("volumes").join(volume)
    }

    /// Runs a restic command on the repository, and returns its output.
    pub(crate) fn restic(&self, node: &Node, restic: &Path, command: &str) -> String {
        let mut node = node.clone().with_binary(restic.to_owned());
        node.environment.extend(CREDENTIALS.map(|(name, value)| (name.to_owned(), value.to_owned())));
        skep(&node, &format!("--no-cache -r {} -p {} {command}", self.url, self.password)).ok()
    }

    /// Deletes an object of a repository on the lab's S3 server.
    pub(crate) fn delete_from_bucket(&self, lab: &Lab, key: &str) {
        let object = format!("{}/{key}", self.url.trim_start_matches("s3:"));
        let user = CREDENTIALS.map(|(_, value)| value).join(":");
        let sign = ["--aws-sigv4", "aws:amz:us-east-1:s3", "-u", &user, "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"];
        lab.switch.tool(&[&["curl", "-fsS", "--noproxy", "*", "-X", "DELETE", &object][..], &sign].concat()).unwrap();
    }

    /// The pack files of a directory repository, with their sizes.
    pub(crate) fn packs(&self) -> Vec<(u64, PathBuf)> {
        let listed = tool(&["find", &format!("{}/data", self.url), "-type", "f"]).unwrap();
        listed.lines().map(|pack| (fs::metadata(pack).unwrap().len(), pack.into())).collect()
    }
}

#[test]
fn volume_backup_is_restorable_in_each_consistency_mode() {
    let (lab, database) = sqlite_swarm();
    let (one, two) = (lab.node(1), lab.node(2));
    Repository::directory(&lab).registered(one);
    database.create_service(one, two, &[]);
    let sample = Sample::create(&path(two, "data")).unwrap();
    let dump = [
        "--pre-hook",
        "mkdir /data/dump && sqlite3 /data/db \"vacuum into '/data/dump/db'\"",
        "--post-hook",
        "rm -r /data/dump",
    ];
    let mut snapshots = Vec::new();
    for (mode, hooks, directory, writers) in
        [("pause", &[][..], "", 1), ("none", &dump, "dump", 1), ("stop", &[], "", 2)]
    {
        let committed = database.last_commit();
        let id =
            one.skep(&[&["volume", "backup", "data", "--target=offsite", "--consistency", mode], hooks].concat()).ok();
        assert!(!path(two, "data").join("dump").exists());
        skep(one, &format!("{RESTORE} --as {mode} --node node1")).ok();
        sample.assert_in(&path(one, mode));
        let saved = database.commits_in(one, path(one, mode).join(directory).to_str().unwrap());
        assert!(saved >= committed, "{mode}: {saved} of {committed} commits");
        database.assert_intact_on(two);
        assert_eq!(database.writers(), writers, "{mode}");
        snapshots.push((id, saved));
    }

    let ((first, saved), committed) = (&snapshots[0], database.last_commit());
    skep(one, &format!("{RESTORE} --at {first}")).ok();
    assert_eq!(database.resumed_from(two), *saved);
    assert!(database.commits_in(two, &volumes::find(two, "data.replaced-")) >= committed);
}

#[test]
fn backup_retention_and_failures_show_in_lists_and_metrics() {
    let lab = Lab::without_images(1).unwrap().patient();
    let node = lab.node(1);
    let _agent = node.spawn(&["agent", "--metrics", &node.at(9323).to_string()]).unwrap();
    wait_until(LIMIT, "the agent", || node.get(node.at(9323), "/health").map_err(|error| error.to_string()));
    let metric = |name: &str| {
        let page = node.get(node.at(9323), "/metrics").unwrap().text();
        let line = page.lines().find(|line| line.starts_with(name) && line.contains("volume=\"data\""))?;
        line.rsplit(' ').next()?.parse::<u64>().ok()
    };
    swarm::init(node);
    let repository = Repository::directory(&lab).registered(node);
    let database = Database::sqlite(&lab).unwrap();
    database.create_service(
        node,
        node,
        &["--volume-backup=volume=data,target=offsite,schedule=0 3 29 2 *,pre-hook=echo >>/data/runs"],
    );
    wait_output(node, "volume ps --format {{.Kind}},{{.Volume}},{{.State}}", "backup,data,scheduled");
    skep(node, "backup target rm offsite").fails_saying(1, &["in use by db"]);
    skep(node, "secret rm password").fails_saying(1, &["offsite"]);
    skep(node, &format!("secret update password {}", repository.credentials)).fails_saying(1, &["restic key add"]);
    assert_eq!(metric("skep_volume_backup_age_seconds"), None);

    let ids = [(); 3].map(|()| skep(node, &format!("{BACKUP} --keep-last 2 --consistency pause")).ok());
    assert_eq!(fs::read_to_string(path(node, "data").join("runs")).unwrap(), "\n\n\n", "the policy's hook runs");
    assert_eq!(metric("skep_volume_backup_failed"), Some(0));
    assert!(skep(node, "volume ls --all-nodes --format {{.LastBackup}}").ok().ends_with("ago"));

    let hooks = ["--pre-hook=echo no dump today; exit 3", "--post-hook=rm /data/runs"];
    node.skep(&[&["volume", "backup", "data", "--target=offsite", "--keep-last=1"], &hooks[..]].concat())
        .fails_saying(1, &["pre-hook", "exit code 3", "no dump today"]);
    assert!(!path(node, "data").join("runs").exists(), "the post-hook runs after a failure too");
    assert_eq!(skep(node, "backup ls -q offsite").ok(), ids[1..].join("\n"));
    assert_eq!(metric("skep_volume_backup_failed"), Some(1));
    assert!(metric("skep_volume_backup_age_seconds").is_some());
    wait_output(node, "volume ls --all-nodes --format {{.Problem}}", "pre-hook");

    // Simulate a repository on a network file system that is not mounted.
    fs::rename(&repository.url, lab.directory().join("unmounted")).unwrap();
    for command in [BACKUP, RESTORE] {
        skep(node, command).fails_saying(1, &[&repository.url]);
    }
    assert!(!Path::new(&repository.url).exists());
    database.assert_intact_on(node);
    assert_eq!(database.writers(), 1);
}

#[test]
fn secret_rollback_does_not_change_the_password_of_a_backup_target() {
    let lab = Lab::without_images(1).unwrap();
    let (node, repository) = (lab.node(1), Repository::directory(&lab));
    swarm::init(node);
    skep(node, &format!("secret create password {}", repository.credentials)).ok();
    skep(node, &format!("secret update password {}", repository.password)).ok();
    skep(node, &format!("backup target create offsite --url {} --password password", repository.url)).ok();
    skep(node, "secret rollback password").fails_saying(1, &["restic key add"]);
    skep(node, "backup ls offsite").ok();
}

#[test]
fn volume_restore_resumes_task_of_lost_node_on_another_node() {
    let lab = Lab::without_images(2).unwrap();
    swarm::form(&lab, 1);
    let (one, two, database) = (lab.node(1), lab.node(2), Database::sqlite(&lab).unwrap());
    Repository::directory(&lab).registered(one);
    database.create_service(one, two, &["--volume-affinity"]);
    let committed = database.last_commit();
    skep(one, BACKUP).ok();
    two.crash().unwrap();
    swarm::wait_status(one, "node2", "Down");
    skep(one, RESTORE).fails_saying(1, &["--node"]);
    wait_names(one, &[]);
    skep(one, &format!("{RESTORE} --node node1")).ok();
    assert!(database.resumed_from(one) >= committed);

    two.start_agent().unwrap();
    swarm::wait_status(one, "node2", "Ready");
    database.assert_intact_on(one);
    assert!(swarm::containers(two).is_empty());
    assert!(database.commits_in(two, "data") >= committed);
}

#[test]
fn backups_without_a_swarm_are_incremental_and_restic_reads_them() {
    let lab = Lab::without_images(1).unwrap();
    let (node, repository, database) = (lab.node(1), Repository::directory(&lab), Database::sqlite(&lab).unwrap());
    database.run_container(node);
    let data = path(node, "data");
    let sample = Sample::create(&data).unwrap();
    write_random(&data.join("ballast"), 8).unwrap();
    skep(node, &repository.local("volume backup data")).ok();
    let committed = database.last_commit();
    skep(node, &repository.local("volume backup data")).ok();
    let stored: u64 = repository.packs().iter().map(|(size, _)| size).sum();
    assert!((8 << 20..12 << 20).contains(&stored), "{stored}");
    assert_eq!(
        skep(node, &repository.local("backup ls --format {{.Volume}},{{.Node}}")).ok(),
        "data,node1\ndata,node1"
    );
    skep(node, &repository.local("volume restore data")).fails_saying(1, &["db.local", "stop it"]);
    database.assert_intact_on(node);
    skep(node, "stop db.local").ok();

    let restored = repository.restore_with_restic(node, DEBIAN_RESTIC.as_ref(), "data").display().to_string();
    tool(&["diff", "-r", "--no-dereference", "-x", "fifo", "-x", "db*", data.to_str().unwrap(), &restored]).unwrap();
    let metadata = |root: &str| {
        tool(&["stat", "-c", "%a %u %g %h %y", &format!("{root}/sample/owned"), &format!("{root}/sample/first")])
            .unwrap()
    };
    assert_eq!(metadata(&restored), metadata(data.to_str().unwrap()));
    let saved = database.commits_in(node, &restored);
    assert!(saved >= committed);
    skep(node, &repository.local("volume restore data")).ok();
    sample.assert_in(&data);
    assert_eq!(database.commits_in(node, "data"), saved);
}

#[test]
fn mount_inside_volume_is_backed_up_and_never_deleted() {
    let lab = Lab::new(1).unwrap();
    let (node, repository) = (lab.node(1), Repository::directory(&lab));
    let [archive, project] = ["data.tar", "compose.yaml"].map(|name| lab.directory().join(name).display().to_string());
    fs::write(&project, "{name: shop, services: {app: {image: busybox, network_mode: none, volumes: ['data:/data']}}, volumes: {data: {name: data}}}").unwrap();
    skep(node, &format!("compose -f {project} create")).ok();
    fs::write(path(node, "data").join("file"), "").unwrap();
    for below in ["media", ""] {
        let share = Share::mount(&node.root, path(node, "data").join(below));
        skep(node, &repository.local("volume backup data")).ok();
        skep(node, &repository.local("volume restore data --as restored")).ok();
        skep(node, &format!("volume export data -o {archive}")).ok();
        skep(node, &format!("volume import imported {archive}")).ok();
        assert!(["restored", "imported"].iter().all(|name| path(node, name).join(below).join("shared").exists()));
        for (line, code) in [
            (format!("compose -f {project} down -v"), 1),
            ("volume rm -f data".to_owned(), 1),
            (repository.local("volume restore data"), 1),
            (format!("volume import --replace data {archive}"), 1),
            ("volume prune -af".to_owned(), 0),
        ] {
            let finished = skep(node, &line);
            share.assert_intact();
            finished.fails_saying(code, &["volume data", "is a mount point"]);
        }
        wait_names(node, &["data"]);
        fs::remove_file(&archive).unwrap();
    }
    assert!(path(node, "data").join("file").exists());
    skep(node, "volume rm data").ok();

    for flag in ["--rm", ""] {
        skep(node, &format!("create {flag} --name app --network none -v /data busybox true")).ok();
        let anonymous = skep(node, "volume ls -q").ok();
        let share = Share::mount(&node.root, path(node, &anonymous).join("media"));
        if flag.is_empty() {
            skep(node, "rm -v app").fails_saying(1, &["removed the container", &anonymous, "is a mount point"]);
        } else {
            skep(node, "start -a app").ok();
        }
        wait_until(LIMIT, "the removal", || skep(node, "ps -aq").ok().is_empty().then_some(()).ok_or(String::new()));
        share.assert_intact();
        drop(share);
        skep(node, &format!("volume rm {anonymous}")).ok();
    }
}

#[test]
fn backup_retention_keeps_the_newest_backup_despite_a_future_dated_snapshot() {
    let lab = Lab::without_images(1).unwrap();
    let (node, repository) = (lab.node(1), Repository::directory(&lab));
    skep(node, "volume create data").ok();
    let file = path(node, "data").join("file");
    let back_up = |content: &str| {
        fs::write(&file, content).unwrap();
        skep(node, &repository.local("volume backup data --keep-daily 1"))
    };
    let old = back_up("old").ok();
    let restic = |command: &str| repository.restic(node, DEBIAN_RESTIC.as_ref(), command);
    let snapshot: serde_json::Value = serde_json::from_str(&restic(&format!("-q cat snapshot {old}"))).unwrap();
    let tags: Vec<String> = serde_json::from_value(snapshot["tags"].clone()).unwrap();
    restic(&format!("forget {old}"));
    // restic saves the snapshot again with another date. In a chroot, it records the same path as skep.
    let script = "cd $0 && mkdir -p volumes/data tmp && echo old >volumes/data/file && \
                  cp --parents $1 $(ldd $1 | grep -o '/[^ ]*') . && \
                  TMPDIR=/tmp TZ=UTC /usr/sbin/chroot . $1 --no-cache -r repository -p password backup /volumes/data \
                  --time '2200-01-01 00:00:00' --tag $2";
    tool(&["sh", "-c", script, lab.directory().to_str().unwrap(), DEBIAN_RESTIC, &tags.join(",")]).unwrap();

    let saved = back_up("new");
    skep(node, &repository.local("volume restore data")).ok();
    assert_eq!(fs::read_to_string(&file).unwrap(), "new");
    saved.fails_saying(0, &["2200-01-01", "check the clock"]);
    skep(node, &repository.local("volume restore data --at 2020-01-01")).fails_saying(1, &["in the future", "--at ID"]);
}

#[test]
fn failed_backups_and_restores_leave_the_volume_as_it_was() {
    let lab = Lab::without_images(1).unwrap();
    let (node, repository) = (lab.node(1), Repository::directory(&lab));
    let _disk = SmallDisk::under(node);
    skep(node, "volume create data").ok();
    let data = path(node, "data");
    let sample = Sample::create(&data).unwrap();
    let fails = |repository: &Repository, verb: &str, expected: &[&str]| {
        skep(node, &repository.local(&format!("volume {verb} data"))).fails_saying(1, expected);
        assert_eq!(volumes::names(node), ["data"]);
        sample.assert_in(&data);
    };

    // The disk has no room for a second copy.
    write_random(&data.join("ballast"), 26).unwrap();
    fails(&repository, "backup", &["space"]);
    skep(node, &repository.local("volume backup --consistency none data")).ok();
    fails(&repository, "restore", &["space"]);
    write_random(&data.join("ballast"), 36).expect("the partial copies are deleted");
    fs::write(data.join("ballast"), "newer").unwrap();

    let full = lab.directory().join("full").display().to_string();
    tool(&["mount", "--mkdir", "-t", "tmpfs", "-o", "size=1m", "full", &full]).unwrap();
    write_random(&data.join("more"), 2).unwrap();
    fails(&Repository::at(&lab, &full), "backup", &["space"]);

    fails(&repository, "restore --at 2001-01-01T00:00:00Z", &["no snapshot"]);
    let (_, pack) = repository.packs().into_iter().max().unwrap();
    let mut bytes = fs::read(&pack).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&pack, bytes).unwrap();
    fails(&repository, "restore", &["damaged"]);
    fs::remove_file(&pack).unwrap();
    fails(&repository, "restore", &["damaged"]);

    let closed_port = format!("{}:9000", lab.gateway());
    fails(&Repository::at(&lab, &format!("s3:http://{closed_port}/backups")), "restore", &[&closed_port, "refused"]);
    fs::write(&repository.password, "wrong").unwrap();
    for verb in ["backup", "restore"] {
        fails(&repository, verb, &["password"]);
    }
    assert_eq!(fs::read_to_string(data.join("ballast")).unwrap(), "newer");
}

#[test]
fn volume_backup_does_not_follow_directory_swapped_for_symlink() {
    let lab = Lab::without_images(1).unwrap();
    let (node, repository) = (lab.node(1), Repository::directory(&lab));
    skep(node, "volume create data").ok();
    fs::write(node.home.join("file"), "outside").unwrap();
    let pair = |number| ["directory", "link"].map(|name| path(node, "data").join(format!("{number}-{name}")));
    let pairs: Vec<_> = (0..200).map(pair).collect();
    for [directory, link] in &pairs {
        fs::create_dir(directory).unwrap();
        fs::write(directory.join("file"), "inside").unwrap();
        std::os::unix::fs::symlink(&node.home, link).unwrap();
    }
    let line = repository.local("volume backup --consistency none data");
    let mut backup = node.spawn(&line.split(' ').collect::<Vec<_>>()).unwrap();
    let deadline = Instant::now() + skep_tests::slow(LIMIT);
    while backup.is_running() && Instant::now() < deadline {
        pairs.iter().for_each(|[a, b]| renameat_with(CWD, a, CWD, b, RenameFlags::EXCHANGE).unwrap());
        std::thread::sleep(Duration::from_millis(1));
    }
    backup.finish(LIMIT).unwrap().ok();
    skep(node, &repository.local("volume restore data --as copy")).ok();
    skep(node, &repository.local("volume restore data --as copy")).fails_saying(1, &["already exists"]);
    let contents = tool(&["grep", "-rh", "", path(node, "copy").to_str().unwrap()]).unwrap();
    assert!(contents.lines().all(|line| line == "inside"), "{contents}");
}

#[test]
fn export_of_a_volume_in_use_has_the_files_of_one_instant() {
    let lab = Lab::new(1).unwrap();
    let (node, archive) = (lab.node(1), lab.directory().join("data.tar").display().to_string());
    let count = "cd /data; while :; do echo >>a; echo >>z; usleep 1000; done";
    node.skep(&["run", "-d", "--init", "--network", "none", "-v", "data:/data", "busybox", "sh", "-c", count]).ok();
    write_random(&path(node, "data").join("middle"), 32).unwrap();
    wait_until(LIMIT, "the writer", || path(node, "data").join("z").exists().then_some(()).ok_or(String::new()));
    skep(node, &format!("volume export data -o {archive}")).ok();
    skep(node, &format!("volume import copy {archive}")).ok();
    let [a, z] = ["a", "z"].map(|name| fs::metadata(path(node, "copy").join(name)).unwrap().len());
    assert!(a == z || a == z + 1, "{a} and {z}");
    assert_eq!(skep(node, "ps --format {{.State}}").ok(), "running");
}

#[test]
fn hanging_target_delays_no_restore_and_a_queued_operation_ends_with_its_command() {
    struct Frozen<'a>(&'a str);
    impl Drop for Frozen<'_> {
        fn drop(&mut self) {
            tool(&["fsfreeze", "--unfreeze", self.0]).ok();
        }
    }
    let lab = Lab::new(1).unwrap().patient();
    let node = lab.node(1);
    swarm::init(node);
    Repository::directory(&lab).registered(node);
    let [image, share] = ["share.img", "share"].map(|name| lab.directory().join(name).display().to_string());
    fs::File::create(&image).unwrap().set_len(64 << 20).unwrap();
    tool(&["mkfs.ext4", "-q", &image]).unwrap();
    tool(&["mount", "--mkdir", "-o", "loop", &image, &share]).unwrap();
    skep(node, &format!("backup target create share --url {share}/repository --password password")).ok();
    skep(node, "service create --no-resolve-image --name db --init --mount src=data,dst=/data busybox sleep 1000").ok();
    write(node, "data", "saved");
    skep(node, BACKUP).ok();
    write(node, "data", "live");

    tool(&["fsfreeze", "--freeze", &share]).unwrap();
    let _frozen = Frozen(&share);
    let hang = || {
        let id = skep(node, "volume backup data --target share -d").ok();
        wait_state(node, &id, &["uploading"]);
        id
    };
    let backup = hang();
    let queued = node.spawn(&Vec::from_iter(BACKUP.split(' '))).unwrap();
    let states = "volume ps --format {{.State}},{{.Message}}";
    wait_output(node, states, "waits for the backup");
    // The command polls every 100 ms.
    std::thread::sleep(skep_tests::slow(Duration::from_secs(1)));
    kill(Pid::from_raw(queued.pid().try_into().unwrap()), Signal::SIGKILL).unwrap();
    queued.finish(LIMIT).unwrap();
    skep(node, &format!("volume cancel {backup}")).ok();
    wait_output(node, states, "its command");

    let backup = hang();
    skep(node, RESTORE).ok();
    assert!(wait_state(node, &backup, &["failed"]).1.contains("cancelled for the restore"));
    assert_eq!(read(node, "data"), "saved");

    let backup = hang();
    let queued = skep(node, &format!("{BACKUP} -d")).ok();
    assert!(wait_state(node, &backup, &["failed"]).1.contains("does not respond"));
    wait_state(node, &queued, &["complete"]);
}

#[test]
fn killing_agent_during_backup_freeze_thaws_task() {
    let (lab, database) = sqlite_swarm();
    let (one, two) = (lab.node(1), lab.node(2));
    Repository::directory(&lab).registered(one);
    database.create_service(one, two, &["--volume-affinity"]);
    // These make the freeze long enough to be seen.
    (0..2000).for_each(|number| fs::write(path(two, "data").join(number.to_string()), "").unwrap());
    let state = two.root.join("containers").join(skep(two, "ps -q --no-trunc").ok()).join("state.json");
    let is_paused = || fs::read_to_string(&state).unwrap().to_lowercase().contains("\"paused\"");
    let (agent, committed) = (Pid::from_raw(two.agents()[0]), database.last_commit());
    let id = wait_until(LIMIT, "a backup to be caught in its freeze", || {
        let id = skep(one, &format!("{BACKUP} -d")).ok();
        let deadline = Instant::now() + skep_tests::slow(Duration::from_secs(20));
        while !is_paused() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
        kill(agent, Signal::SIGSTOP).unwrap();
        if skep(two, "ps --format {{.State}}").ok() == "paused" {
            return Ok(id);
        }
        kill(agent, Signal::SIGCONT).unwrap();
        Err("the task was not frozen".to_owned())
    });
    two.kill_agent();
    database.assert_intact_on(two);
    two.start_agent().unwrap();
    wait_state(one, &id, &["complete"]);
    skep(one, &format!("{RESTORE} --as copy --node node2")).ok();
    skep(one, &format!("{RESTORE} --as copy --node node2")).fails_saying(1, &["already exists"]);
    assert!(database.commits_in(two, "copy") >= committed);
}

mod extended {
    use skep_tests::api::client;
    use skep_tests::s3::S3Server;
    use skep_tests::volumes::Stall;

    use super::*;

    #[test]
    fn postgres_survives_kills_during_backups_and_restores_on_s3() {
        let lab = Lab::without_images(2).unwrap().patient();
        swarm::form(&lab, 1);
        let (one, two, server) = (lab.node(1), lab.node(2), S3Server::start(&lab).unwrap());
        let repository = Repository::at(&lab, &server.url).registered(one);
        let database = Database::postgres(&lab).unwrap();
        database.create_service(one, two, &["--single", "--volume-affinity"]);
        let restart = |node: &Node| {
            node.crash().unwrap();
            node.start_agent().unwrap();
            swarm::wait_leader(&lab);
        };
        for victim in [two, one] {
            let interrupt_transfer = |command: &str, receiver| {
                let stall = Stall::new(receiver, server.port).unwrap();
                let id = skep(one, &format!("{command} -d")).ok();
                stall.wait();
                restart(victim);
                database.assert_intact_on(two);
                id
            };
            write_random(&path(two, "data").join("ballast"), 4).unwrap();
            let committed = database.last_commit();
            wait_state(one, &interrupt_transfer(BACKUP, &lab.switch), &["complete"]);
            let after_backup = database.last_commit() + 1;

            let id = interrupt_transfer(RESTORE, &two.namespace);
            wait_state(one, &id, &["complete"]);
            let saved = database.resumed_from(two);
            assert!((committed..=after_backup).contains(&saved), "{saved} is not in {committed}..={after_backup}");

            database.hold_shutdown(true).unwrap();
            let id = skep(one, &format!("{RESTORE} -d")).ok();
            wait_state(one, &id, &["stopping"]);
            restart(victim);
            database.hold_shutdown(false).unwrap();
            wait_state(one, &id, &["complete"]);
            assert_eq!(database.resumed_from(two), saved);
        }
        assert_eq!(skep(one, "backup ls -q offsite").ok().lines().count(), 2);
        let restic = client("storage/bin/restic").unwrap();
        // The killed backups have left their locks.
        repository.restic(one, &restic, "unlock --remove-all");
        let restored = repository.restore_with_restic(one, &restic, "data");
        assert!(fs::read(restored.join("ballast")).unwrap() == fs::read(path(two, "data").join("ballast")).unwrap());

        fs::write(&repository.credentials, "AWS_ACCESS_KEY_ID=lab\nAWS_SECRET_ACCESS_KEY=wrong\n").unwrap();
        skep(one, &repository.local("backup ls")).fails_saying(1, &["credentials"]);
        drop(server);
        skep(one, RESTORE).fails_saying(1, &["refused"]);
        database.assert_intact_on(two);
    }

    #[test]
    fn volumes_move_and_restore_on_ext4_xfs_and_btrfs() {
        let lab = Lab::without_images(3).unwrap().patient();
        for (node, file_system) in lab.nodes.iter().zip(["ext4", "xfs", "btrfs"]) {
            volumes::format_root(node, file_system).unwrap();
        }
        swarm::form(&lab, 1);
        let (manager, database) = (lab.node(1), Database::sqlite(&lab).unwrap());
        Repository::directory(&lab).registered(manager);
        database.create_service(manager, lab.node(3), &["--update-monitor=500ms"]);
        let sample = Sample::create(&path(lab.node(3), "data")).unwrap();
        for (node, has_reflinks) in lab.nodes.iter().zip([false, true, true]) {
            skep(manager, &format!("volume move data --to {}", node.name)).ok();
            database.assert_intact_on(node);
            let (data, committed) = (path(node, "data"), database.last_commit());
            sample.assert_in(&data);
            skep(manager, BACKUP).ok();
            skep(manager, RESTORE).ok();
            assert!(database.resumed_from(node) >= committed);
            sample.assert_in(&data);

            // Only reflinks can copy a file that takes more than half of the disk.
            let ballast = data.join("ballast");
            tool(&["sh", "-c", "yes | head -c 520M >$0", ballast.to_str().unwrap()]).unwrap();
            let backup = skep(manager, BACKUP);
            if has_reflinks {
                backup.ok()
            } else {
                backup.fails_saying(1, &["space"])
            };
            fs::remove_file(ballast).unwrap();
            database.assert_intact_on(node);
            assert_eq!(database.writers(), 1, "the backup must not take the database's disk space");
        }
    }

    #[test]
    fn scheduled_backups_restore_a_whole_swarm_on_empty_nodes() {
        let lab = Lab::without_images(4).unwrap().patient();
        let [one, two, three, four] = [1, 2, 3, 4].map(|number| lab.node(number));
        swarm::init(one);
        swarm::join(one, two, "worker").ok();
        let (server, database) = (S3Server::start(&lab).unwrap(), Database::postgres(&lab).unwrap());
        let repository = Repository::at(&lab, &server.url).registered(one);
        let deploy = |volume: &str| {
            let file = one.home.join("stack.yaml");
            let placement = "    deploy: {placement: {constraints: [node.role==worker]}}\n";
            fs::write(&file, format!("{}{placement}volumes:\n  data: {volume}\n", database.stack_services())).unwrap();
            skep(one, &format!("stack deploy -d -c {} shop", file.display())).ok();
        };
        deploy("{}");
        database.assert_intact_on(two);
        let (sample, committed) = (Sample::create(&path(two, "shop_data")).unwrap(), database.last_commit());
        deploy("{x-skep: {backup: {target: offsite, schedule: '* * * * *', keep: {daily: 7}, consistency: pause}}}");
        repository.register_for_state(one);
        one.skep(&["backup", "target", "update", "state", "--swarm-schedule", "* * * * *", "--keep-daily", "7"]).ok();
        for row in ["[backup,complete]", "[swarm backup,complete]", "[backup,scheduled]", "[prune,scheduled]"] {
            wait_output(one, "volume ps --format [{{.Kind}},{{.State}}]", row);
        }
        assert_eq!(database.writers(), 1, "a new backup policy does not restart the task");
        for node in [one, two] {
            node.partition().unwrap();
            node.crash().unwrap();
        }

        let printed = repository.restore_swarm(three).ok();
        let join = printed.lines().find(|line| line.contains("swarm join --token")).expect(&printed);
        skep(four, join.trim().trim_start_matches("skep ")).ok();
        swarm::wait_status(three, "node4", "Ready");
        skep(three, "backup resume --replace-original").ok();
        let listed = skep(three, "backup ls offsite").ok() + &skep(three, "backup ls state").ok();
        assert!(listed.contains("shop_data") && listed.contains("<swarm>"), "{listed}");
        assert!(volumes::names(four).is_empty(), "the service waits for its data");
        skep(three, "volume restore shop_data --target offsite --node node4").ok();
        assert!(database.resumed_from(four) >= committed);
        sample.assert_in(&path(four, "shop_data"));
        for old in ["node1", "node2"] {
            swarm::wait_status(three, old, "Down");
            skep(three, &format!("node rm {old}")).ok();
        }
        wait_output(three, "volume ps --format {{.Node}},{{.State}}", "node4,scheduled");
        skep(three, "swarm snapshot save --target state").ok();
        database.assert_intact_on(four);
        repository.restore_with_restic(three, &client("storage/bin/restic").unwrap(), "shop_data");
    }
}
