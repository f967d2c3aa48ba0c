//! The repository format: restic accepts what skep writes, repairs and prunes.

use std::fs;
use std::io::Write;
use std::os::unix::fs::{FileExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Stdio;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use skep_tests::program::{self, Finished, tool};
use skep_tests::volumes::{path, write_random};
use skep_tests::{Lab, wait_until};

use crate::volume_moves::{LIMIT, skep};

const BACKUP: &str = "volume backup data --consistency=none";

/// A host with the volume `data`, and a repository in a directory.
struct Host {
    lab: Lab,
    volume: PathBuf,
    url: String,
}

impl Host {
    fn new() -> Self {
        let lab = Lab::without_images(1).unwrap();
        skep(lab.node(1), "volume create data").ok();
        let (volume, url) = (path(lab.node(1), "data"), lab.directory().join("repository").display().to_string());
        fs::write(format!("{url}.password"), "password").unwrap();
        write_random(&volume.join("first"), 1).unwrap();
        Self { lab, volume, url }
    }

    fn skep(&self, command: &str) -> Finished {
        skep(self.lab.node(1), &format!("{command} --url {0} --password-file {0}.password", self.url))
    }

    fn restic(&self, command: &str) -> String {
        let restic = self.lab.node(1).clone().with_binary("/usr/bin/restic".into());
        skep(&restic, &format!("--no-cache -r {0} -p {0}.password {command}", self.url)).ok()
    }

    /// The sizes and paths of the files in a directory of the repository, the largest first.
    fn objects(&self, directory: &str) -> Vec<(u64, String)> {
        let listed = tool(&["find", &format!("{}/{directory}", self.url), "-type", "f"]).unwrap();
        let mut objects = Vec::from_iter(listed.lines().map(|path| (fs::metadata(path).unwrap().len(), path.into())));
        objects.sort_by_key(|(size, _)| std::cmp::Reverse(*size));
        objects
    }

    fn damage(&self, directory: &str) {
        let file = fs::File::options().write(true).open(&self.objects(directory)[0].1).unwrap();
        file.write_all_at(b"damage", 40).unwrap();
    }

    fn stored_mib(&self) -> u64 {
        self.objects("data").iter().map(|(size, _)| size).sum::<u64>() >> 20
    }

    fn prune_after_a_day(&self) {
        tool(&["find", &self.url, "-exec", "touch", "-d", "2 days ago", "{}", "+"]).unwrap();
        self.skep("backup prune").ok();
        self.restic("check --read-data");
    }

    fn assert_restic_restores(&self, path_in_snapshot: &str) {
        let target = self.lab.directory().join("restic").display().to_string();
        self.restic(&format!("restore latest --path {path_in_snapshot} --target {target}"));
        tool(&["diff", "-r", self.volume.to_str().unwrap(), &(target + path_in_snapshot)]).unwrap();
    }

    fn assert_new_backup_restores(&self) {
        let id = self.skep(BACKUP).ok();
        self.skep(&format!("volume restore data --at {id} --as copy")).ok();
        let copy = path(self.lab.node(1), "copy");
        tool(&["diff", "-r", self.volume.to_str().unwrap(), copy.to_str().unwrap()]).unwrap();
    }
}

#[test]
fn repository_that_was_used_before_is_not_created_again() {
    let host = Host::new();
    host.skep(BACKUP).ok();
    fs::rename(&host.url, format!("{}.unmounted", host.url)).unwrap();
    fs::create_dir(&host.url).unwrap();
    host.skep(BACKUP).fails_saying(1, &["no backup repository", "is mounted", "restic init"]);
    assert_eq!(fs::read_dir(&host.url).unwrap().count(), 0);
    host.restic("init");
    host.assert_new_backup_restores();
}

#[test]
fn backup_says_that_a_volume_has_lost_its_content() {
    let host = Host::new();
    let first = host.skep(BACKUP).ok();
    fs::remove_file(host.volume.join("first")).unwrap();
    host.skep(BACKUP).fails_saying(0, &[&format!("volume data has lost its content since snapshot {first:.8}")]);
}

#[test]
fn skep_and_restic_honour_each_others_locks() {
    let host = Host::new();
    host.skep(BACKUP).ok();
    assert_eq!(host.objects("locks"), []);
    let node = host.lab.node(1);
    let (restic, password) = (node.clone().with_binary("/usr/bin/restic".into()), format!("{}.password", host.url));
    let restic_command =
        |words: &[&str]| restic.command(&[&["--no-cache", "-r", &host.url, "-p", &password], words].concat());
    // A lock is complete once it has its final name.
    let lock = || {
        host.objects("locks")
            .into_iter()
            .map(|(_, path)| path)
            .find(|path| path.rsplit('/').next().unwrap().len() == 64)
    };

    // restic holds a shared lock until its input ends.
    let mut backup = restic_command(&["backup", "-q", "--stdin"]).stdin(Stdio::piped()).spawn().unwrap();
    let restic_lock = wait_until(LIMIT, "restic's lock", || lock().ok_or(String::new()));
    let content = fs::read(&restic_lock).unwrap();
    host.skep("backup prune").fails_saying(1, &["restic has locked", "restic unlock"]);
    host.skep(BACKUP).ok();
    backup.stdin.take().unwrap().write_all(b"text").unwrap();
    assert!(backup.wait().unwrap().success());
    fs::write(&restic_lock, content).unwrap();
    tool(&["touch", "-d", "1 hour ago", &restic_lock]).unwrap();
    host.skep("backup prune").ok();
    fs::remove_file(&restic_lock).unwrap();

    // The upload of this file takes long enough to be stopped in.
    write_random(&host.volume.join("second"), 64).unwrap();
    let line = format!("{BACKUP} --url {} --password-file {password}", host.url);
    let mut backup = program::start(node.command(&Vec::from_iter(line.split(' '))).process_group(0)).unwrap();
    let group = Pid::from_raw(backup.pid().try_into().unwrap());
    loop {
        assert!(backup.is_running(), "the backup has written no lock");
        killpg(group, Signal::SIGSTOP).unwrap();
        if lock().is_some() {
            break;
        }
        killpg(group, Signal::SIGCONT).unwrap();
        std::thread::sleep(std::time::Duration::from_millis(2));
    }
    let pruned = program::run(&mut restic_command(&["prune"])).unwrap();
    killpg(group, Signal::SIGCONT).unwrap();
    pruned.fails_saying(1, &["already locked", "(skep)"]);
    backup.finish(LIMIT).unwrap().ok();
    host.restic("prune");
}

#[test]
fn backup_after_a_lost_pack_can_be_restored() {
    let host = Host::new();
    host.skep(BACKUP).ok();
    fs::remove_file(&host.objects("data")[0].1).unwrap();
    host.assert_new_backup_restores();
}

#[test]
fn restic_restores_the_backup_after_a_truncated_pack() {
    let host = Host::new();
    host.skep(BACKUP).ok();
    fs::File::options().write(true).open(&host.objects("data")[0].1).unwrap().set_len(100).unwrap();
    host.skep(BACKUP).ok();
    host.restic("check");
    host.assert_restic_restores("/volumes/data");
}

#[test]
fn new_backup_is_restorable_after_restore_detects_corruption() {
    let host = Host::new();
    host.skep(BACKUP).ok();
    host.damage("data");
    host.skep("volume restore data").fails_saying(1, &["damaged"]);
    host.assert_new_backup_restores();
}

#[test]
fn backup_check_detects_deleted_last_snapshot() {
    let host = Host::new();
    let id = host.skep(BACKUP).ok();
    fs::remove_file(&host.objects("snapshots")[0].1).unwrap();
    host.skep("backup check").fails_saying(1, &[&id, "missing"]);
    host.skep(BACKUP).ok();
    host.skep("backup check").ok();
}

#[test]
fn backup_rm_deletes_all_volumes_of_a_backup_and_needs_force_for_newest_intact_one() {
    let host = Host::new();
    skep(host.lab.node(1), "volume create wal").ok();
    let good = host.skep("volume backup data wal").ok();
    write_random(&host.volume.join("second"), 2).unwrap();
    let damaged = host.skep("volume backup data wal").ok();
    fs::remove_file(&host.objects("data")[0].1).unwrap();
    host.skep("backup check").fails_saying(1, &["skep backup rm"]);
    host.skep(&format!("backup rm {damaged:.8} {good:.8}")).fails_saying(1, &["newest good", "--force"]);
    host.skep(&format!("backup rm --force {good:.2}")).fails_saying(1, &["backup ls"]);
    assert_eq!(host.skep(&format!("backup rm {damaged:.8}")).ok(), damaged);
    host.skep("backup check").ok();
    assert_eq!(host.skep(&format!("backup rm --force {good:.8}")).ok(), good);
    assert!(host.objects("snapshots").is_empty());
}

#[test]
fn backup_rm_and_prune_free_a_full_disk_at_once() {
    let host = Host::new();
    tool(&["mount", "--mkdir", "-t", "tmpfs", "-o", "size=16m", "full", &host.url]).unwrap();
    write_random(&host.volume.join("first"), 6).unwrap();
    let old = host.skep(BACKUP).ok();
    write_random(&host.volume.join("first"), 1).unwrap();
    host.skep(BACKUP).ok();
    write_random(&PathBuf::from(&host.url).join("filler"), 16).unwrap_err();
    write_random(&host.volume.join("second"), 3).unwrap();
    host.skep(BACKUP).fails_saying(1, &["space"]);
    host.skep(&format!("backup rm {old}")).ok();
    host.skep("backup prune").ok();
    assert_eq!(host.stored_mib(), 1);
    host.assert_new_backup_restores();
    host.restic("check --read-data");
}

#[test]
fn backup_through_a_symbolic_link_is_refused() {
    let host = Host::new();
    host.skep(BACKUP).ok();
    let (data, moved) = (format!("{}/data", host.url), host.lab.directory().join("disk2"));
    fs::rename(&data, &moved).unwrap();
    symlink(moved, data).unwrap();
    host.skep("volume backup data").fails_saying(1, &["symbolic link", "bind-mount"]);
}

#[test]
fn restic_accepts_a_repository_after_repairs_and_prunes() {
    let host = Host::new();
    write_random(&host.volume.join("second"), 2).unwrap();
    host.skep(BACKUP).ok();
    host.damage("snapshots");
    host.skep(BACKUP).ok();
    host.damage("index");
    host.damage("data");
    assert_eq!(host.skep("backup check --read-data").code, 1);
    host.assert_new_backup_restores();
    host.restic("check --read-data");

    fs::remove_file(host.volume.join("second")).unwrap();
    host.skep(BACKUP).ok();
    host.restic("forget --keep-last 1");
    (0..2).for_each(|_| host.prune_after_a_day());
    host.assert_restic_restores("/volumes/data");
    assert_eq!(host.stored_mib(), 1);
    host.skep("backup check --read-data").ok();
}

#[test]
fn restic_shares_data_with_skep_in_format_version_1() {
    let host = Host::new();
    let (large, volume) = (host.volume.join("large"), host.volume.to_str().unwrap());
    host.restic("init --repository-version 1");
    write_random(&large, 20).unwrap();
    host.restic(&format!("backup {volume}"));
    host.assert_new_backup_restores();
    assert_eq!(host.stored_mib(), 21);

    // Only a snapshot of restic remains.
    write_random(&large, 1).unwrap();
    host.skep(BACKUP).ok();
    host.restic(&format!("backup {volume}"));
    host.restic("forget --keep-last 1 --group-by=");
    (0..2).for_each(|_| host.prune_after_a_day());
    assert_eq!(host.stored_mib(), 2);
    host.assert_restic_restores(volume);
}

mod upgrade {
    mod extended {
        use skep_tests::releases::{Earlier, PREVIOUS, THIRD};

        use super::super::*;

        #[test]
        fn previous_release_can_use_a_repository_of_0_2_0_after_repair_and_prune() {
            let host = Host::new();
            let node = host.lab.node(1);
            let earlier = |release: Earlier, command: &str| {
                let node = node.clone().with_binary(release.binary().unwrap());
                skep(&node, &format!("{command} --url {0} --password-file {0}.password", host.url)).ok()
            };
            write_random(&host.volume.join("second"), 2).unwrap();
            earlier(THIRD, BACKUP);
            host.skep("volume backup data").ok();
            assert_eq!(host.stored_mib(), 3);
            host.damage("data");
            assert_eq!(host.skep("backup check --read-data").code, 1);
            earlier(PREVIOUS, BACKUP);
            write_random(&host.volume.join("second"), 1).unwrap();
            let id = host.skep(BACKUP).ok();
            host.restic("forget --keep-last 1");
            host.prune_after_a_day();
            earlier(PREVIOUS, &format!("volume restore data --at {id} --as copy"));
            tool(&["diff", "-r", host.volume.to_str().unwrap(), path(node, "copy").to_str().unwrap()]).unwrap();
        }
    }
}
