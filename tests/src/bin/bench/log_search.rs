//! `service logs --grep` beside `grep` on the same files, in the page cache. `SKEP_BENCH_MIB` sets their size.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use skep_tests::{Lab, swarm};

use crate::measure::{median, ms, peak_of_tree};

/// The default size of a rotated file.
const FILE_MIB: usize = 20;
/// One line in so many is the error that every pattern finds.
const ERROR_EVERY: usize = 10_000;
/// The flags of both programs, with the pattern last.
const SEARCHES: [&[&str]; 4] = [&["deadlock"], &["-i", "DeadLock"], &["panic|deadlock|fatal"], &["status=5[0-9]{2}"]];

/// Prints medians of `rounds`.
pub(crate) fn measure(rounds: usize) -> Result<()> {
    let mebibytes = std::env::var("SKEP_BENCH_MIB").map_or(Ok(1024), |text| text.parse())?;
    let lab = Lab::new(1)?;
    let node = lab.node(1);
    swarm::init(node);
    node.skep(&["service", "create", "-d", "--name", "web", "busybox", "sleep", "100000"]).success()?;
    swarm::wait_running(node, "web", 1);
    let log = node.skep(&["inspect", "-f", "{{.LogPath}}", &swarm::container_of(node, "web")]).success()?;
    let (files, errors) = write_rotated_files(Path::new(&log), mebibytes)?;
    let agent = node.agents().first().context("the node has no agent")?.unsigned_abs();
    let before = peak_of_tree(agent);

    println!("\nsearching {mebibytes} MiB of logs for {errors} lines; target: at most twice the time of grep");
    for search in SEARCHES {
        let (flags, pattern) = search.split_at(search.len() - 1);
        let (mut skep_ms, mut grep_ms) = (Vec::new(), Vec::new());
        for _ in 0..rounds {
            skep_ms.push(time_search(
                node.command(&["service", "logs", "--grep"]).args(pattern).args(flags).arg("web"),
                errors,
            )?);
            grep_ms.push(time_search(
                Command::new("grep").env("LC_ALL", "C").arg("-E").args(search).args(&files),
                errors,
            )?);
        }
        let (skep_ms, grep_ms) = (median(&skep_ms), median(&grep_ms));
        println!(
            "  {:24} skep {skep_ms:6.0} ms   grep {grep_ms:6.0} ms   ratio {:.2}",
            search.join(" "),
            skep_ms / grep_ms
        );
    }
    println!("  the agent's peak memory: {} KiB before, {} KiB after", before >> 10, peak_of_tree(agent) >> 10);
    Ok(())
}

/// The duration of a search, in milliseconds.
fn time_search(command: &mut Command, expected: usize) -> Result<f64> {
    let start = Instant::now();
    let output = command.output()?;
    let elapsed = start.elapsed();
    let (found, errors) =
        (String::from_utf8_lossy(&output.stdout).lines().count(), String::from_utf8_lossy(&output.stderr));
    ensure!(output.status.success() && found == expected, "{command:?} found {found} of {expected} lines: {errors}");
    Ok(ms(elapsed))
}

/// Writes an access log as the rotated files of `log`. Returns them, and the number of errors in them.
fn write_rotated_files(log: &Path, mebibytes: usize) -> Result<(Vec<PathBuf>, usize)> {
    let (mut files, mut lines, mut bytes) = (Vec::new(), 0_usize, 0);
    for index in (1..=mebibytes.div_ceil(FILE_MIB)).rev() {
        let path = log.with_extension(format!("log.{index}"));
        let mut file = BufWriter::new(File::create(&path)?);
        files.push(path);
        while bytes < mebibytes.min(files.len() * FILE_MIB) << 20 {
            lines += 1;
            let outcome = if lines.is_multiple_of(ERROR_EVERY) { "503 deadlock detected" } else { "200 served" };
            let (trace, took) = (lines.wrapping_mul(0x9e37_79b9_7f4a_7c15), lines % 97);
            let text =
                format!(r#"\"GET /api/orders/{lines} HTTP/1.1\" trace={trace:x} took={took}ms status={outcome}"#);
            let entry = format!(r#"{{"log":"{text}\n","stream":"stdout","time":"2026-01-02T03:04:05.{lines:09}Z"}}"#);
            writeln!(file, "{entry}")?;
            bytes += entry.len() + 1;
        }
        file.into_inner()?.sync_all()?;
    }
    Ok((files, lines / ERROR_EVERY))
}
