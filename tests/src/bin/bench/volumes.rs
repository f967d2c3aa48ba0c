//! The downtime of a move, the freeze of a backup, and backup and restore beside restic: for one large file, and for many small ones.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use skep_tests::api::client;
use skep_tests::database::Database;
use skep_tests::{Lab, Node, program, swarm, volumes};

use crate::files;
use crate::measure::{Table, Target, peak_of_tree, timed};

/// The size of the large file, unless `SKEP_BENCH_MIB` sets another.
const MIB: usize = 1024;
/// The smaller set of small files has this many for each MiB of the large file.
const FILES_PER_MIB: usize = 5;
/// PostgreSQL's.
const PAGE: usize = 8192;
const EXT4_MAGIC: rustix::fs::FsWord = 0xef53;
const POLL: Duration = Duration::from_millis(10);
const LIMIT: Duration = Duration::from_secs(600);
const DOWNTIME: &str = "move, downtime";
/// The rows of an operation: its time and its memory.
type Rows = [&'static str; 2];
const BACKUP: Rows = ["backup", "backup, memory"];
const UNCHANGED: Rows = ["unchanged backup", "unchanged backup, memory"];
const RESTORE: Rows = ["restore", "restore, memory"];
const TARGETS: [(&str, Target); 4] = [
    (BACKUP[0], Target::Part("restic", 1.25)),
    (RESTORE[0], Target::Part("restic", 1.25)),
    (BACKUP[1], Target::Most(256.0 * 1024.0)),
    (RESTORE[1], Target::Most(256.0 * 1024.0)),
];

/// Prints medians of `rounds`.
pub(crate) fn measure(rounds: usize) -> Result<()> {
    let mib = match std::env::var("SKEP_BENCH_MIB") {
        Ok(text) => text.parse().with_context(|| format!("SKEP_BENCH_MIB: {text} is not a number of MiB"))?,
        Err(_) => MIB,
    };
    println!("\nmoving a database and a file of {mib} MiB, of which every 100th page changes after the live copy:");
    moves(mib, rounds)?.print(&[(DOWNTIME, Target::Most(5000.0))]);
    println!("\na backup with `pause` on ext4, while a container rewrites four pages of a file of {mib} MiB:");
    freezes(mib, rounds)?.print(&[]);
    println!("\na file of {mib} MiB and a repository in a directory; every time includes a final syncfs:");
    backups(rounds, |volume| files::file(&volume.join("large"), mib))?.print(&TARGETS);
    let small = |count: usize| {
        println!("\n{count} files of 1 KiB:");
        backups(rounds, |volume| write_small_files(volume, count)).inspect(|table| table.print(&TARGETS))
    };
    let (few, many) = (small(mib * FILES_PER_MIB)?, small(10 * mib * FILES_PER_MIB)?);
    println!("\nat ten times the files:");
    for row in [BACKUP, UNCHANGED, RESTORE].concat() {
        if let Some((few, many)) = few.median(row, "skep").zip(many.median(row, "skep")) {
            println!("{row}: {:.1} times as much", many / few);
        }
    }
    Ok(())
}

/// The downtime runs from the moment that the old task may exit to the first commit of the new one.
fn moves(mib: usize, rounds: usize) -> Result<Table> {
    let lab = Lab::without_images(2)?.patient();
    swarm::form(&lab, 1);
    let (manager, database) = (lab.node(1), Database::sqlite(&lab)?);
    database.create_service(manager, manager, &["--volume-affinity", "--update-monitor=1s"]);
    files::file(&volumes::path(manager, "data").join("large"), mib)?;
    sync(manager)?;
    let mut table = Table::with_columns(vec!["skep"]);
    for round in 0..rounds {
        let (source, destination) = (&lab.nodes[round % 2], &lab.nodes[(round + 1) % 2]);
        database.hold_shutdown(true)?;
        let started_at = Instant::now();
        let id = manager.try_skep(&["volume", "move", "--detach", "data", "--to", &destination.name])?.success()?;
        volumes::wait_state(manager, &id, &["stopping"]);
        table.add("move, live copy", "skep", started_at.elapsed());
        let file = File::options().write(true).open(volumes::path(source, "data").join("large"))?;
        for offset in (0..mib << 20).step_by(100 * PAGE) {
            file.write_all_at(format!("{round:08}").repeat(PAGE / 8).as_bytes(), offset as u64)?;
        }
        file.sync_all()?;
        let (writers, stopped) = (database.writers(), Instant::now());
        database.hold_shutdown(false)?;
        while database.writers() == writers {
            ensure!(stopped.elapsed() < LIMIT, "the task did not start on {}", destination.name);
            thread::sleep(5 * POLL);
        }
        table.add(DOWNTIME, "skep", stopped.elapsed());
        volumes::wait_state(manager, &id, &["complete"]);
        volumes::wait_names(source, &[]);
        database.assert_intact_on(destination);
    }
    Ok(table)
}

/// The freeze is the longest time between two writes of the container.
fn freezes(mib: usize, rounds: usize) -> Result<Table> {
    const WRITER: &str =
        "while sleep 0.02; do dd if=/dev/urandom of=/data/large bs=8k count=4 conv=notrunc 2>/dev/null; done";
    let lab = Lab::new(1)?;
    let node = lab.node(1);
    let [disk, password, repository] =
        ["disk", "password", "repository"].map(|name| node.home.join(name).display().to_string());
    fs::create_dir_all(&node.root)?;
    if rustix::fs::statfs(&node.root)?.f_type != EXT4_MAGIC {
        File::create(&disk)?.set_len((3 * mib as u64 + 512) << 20)?;
        program::tool(&["mkfs.ext4", "-q", &disk])?;
        program::tool(&["mount", "-o", "loop", &disk, &node.root.to_string_lossy()])?;
    }
    fs::write(&password, "benchmark")?;
    node.try_skep(&["volume", "create", "data"])?.success()?;
    let large = volumes::path(node, "data").join("large");
    files::file(&large, mib)?;
    node.try_skep(&["run", "-d", "--name", "writer", "-v", "data:/data", "busybox", "sh", "-c", WRITER])?.success()?;
    let mut table = Table::with_columns(vec!["skep"]);
    for _ in 0..rounds {
        sync(node)?;
        let (started_at, mut written, mut longest) = (Instant::now(), large.metadata()?.modified()?, Duration::ZERO);
        let mut backup = node.spawn(&[
            "volume",
            "backup",
            "data",
            "--consistency=pause",
            "--url",
            &repository,
            "--password-file",
            &password,
        ])?;
        while backup.is_running() && started_at.elapsed() < LIMIT {
            thread::sleep(POLL);
            let previous = std::mem::replace(&mut written, large.metadata()?.modified()?);
            longest = longest.max(written.duration_since(previous)?);
        }
        backup.finish(Duration::ZERO)?.success()?;
        ensure!(!longest.is_zero(), "the container did not write during the backup");
        table.add("backup, freeze", "skep", longest);
    }
    node.try_skep(&["rm", "-f", "writer"])?.success()?;
    Ok(table)
}

fn write_small_files(volume: &Path, count: usize) -> Result<()> {
    for number in 0..count {
        let directory = volume.join((number / 500).to_string());
        fs::create_dir_all(&directory)?;
        fs::write(directory.join(number.to_string()), format!("{number:016}").repeat(64))?;
    }
    Ok(())
}

/// Both programs start from copies of one empty repository, so they have the same key derivation cost and chunk boundaries.
fn backups(rounds: usize, fill: impl Fn(&Path) -> Result<()>) -> Result<Table> {
    let lab = Lab::without_images(1)?;
    let node = lab.node(1);
    node.try_skep(&["volume", "create", "data"])?.success()?;
    let source = volumes::path(node, "data");
    fill(&source)?;
    let [password, empty, repository, restored] =
        ["password", "empty", "repository", "restored"].map(|name| node.home.join(name).display().to_string());
    fs::write(&password, "benchmark")?;
    let restic = node.clone().with_binary(client("storage/bin/restic")?);
    let access = ["--password-file", &password];
    let restic = |argv: &[&str]| restic.command(&[argv, &access, &["--no-cache", "-q", "-r", &repository]].concat());
    let skep = |argv: &[&str]| node.command(&[&["volume"], argv, &access, &["--url", &repository]].concat());
    timed(&mut restic(&["init"]))?;
    fs::rename(&repository, &empty)?;
    let mut table = Table::with_columns(vec!["skep", "restic"]);
    for round in 0..rounds {
        let mut contenders = [
            ("skep", skep(&["backup", "data", "--consistency=none"]), skep(&["restore", "data", "--as", "restored"])),
            ("restic", restic(&["backup", &source.to_string_lossy()]), restic(&["restore", "latest", "-t", &restored])),
        ];
        contenders.rotate_left(round % 2);
        for (name, mut backup, mut restore) in contenders {
            program::tool(&["cp", "-a", &empty, &repository])?;
            sync(node)?;
            for rows in [BACKUP, UNCHANGED, RESTORE] {
                let (took, peak) = profile(node, if rows == RESTORE { &mut restore } else { &mut backup })?;
                table.add(rows[0], name, took);
                table.add_bytes(rows[1], name, peak);
            }
            fs::remove_dir_all(&repository)?;
        }
        timed(Command::new("diff").arg("-rq").arg(&source).arg(volumes::path(node, "restored")))?;
        node.try_skep(&["volume", "rm", "restored"])?.success()?;
        fs::remove_dir_all(&restored)?;
    }
    Ok(table)
}

/// The time until the command's writes are durable, and the peak memory of the command and its helpers.
fn profile(node: &Node, command: &mut Command) -> Result<(Duration, u64)> {
    let started_at = Instant::now();
    let (mut running, mut peak) = (program::start(command)?, 0);
    while running.is_running() && started_at.elapsed() < LIMIT {
        peak = peak.max(peak_of_tree(running.pid()));
        thread::sleep(POLL);
    }
    running.finish(Duration::ZERO)?.success()?;
    sync(node)?;
    Ok((started_at.elapsed(), peak))
}

fn sync(node: &Node) -> Result<()> {
    Ok(rustix::fs::syncfs(File::open(&node.root)?)?)
}
