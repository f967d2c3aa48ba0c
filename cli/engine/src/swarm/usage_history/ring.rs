//! A node's samples on disk: numbered JSON Lines files of one hour each. Retention does not depend on any clock.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The number of hourly files retained: a full day, plus the hour that is being written.
pub(super) const FILES_MAX: usize = 25;
const FILE_SPAN_MS: u64 = 3_600_000;
const FILE_BYTES_MAX: u64 = 1 << 20;
/// The maximum number of services recorded in one usage sample. With this limit, an hour of samples fits into one history file of
/// `FILE_BYTES_MAX` bytes.
pub(super) const SERVICES_MAX: usize = 300;

/// Thousandths of a CPU, and KiB of memory. For a route, requests and errors per minute.
pub(super) type Usage = (u64, u64);

/// A point in time, by both the host's wall clock and its uptime.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Moment {
    pub boot_id: String,
    pub uptime_ms: i64,
    pub wall_ms: i64,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Sample {
    pub end: Moment,
    pub span_ms: u32,
    pub machine: Usage,
    /// The services with running tasks, by ID; `None` if a task could not be measured.
    pub services: BTreeMap<String, Option<Usage>>,
    /// Whether more services were running than the sample lists.
    pub is_truncated: bool,
}

/// The ring of sample files on disk. Only the agent writes to it.
pub(super) struct Ring {
    pub directory: PathBuf,
}

impl Ring {
    pub(super) fn in_root(data_root: &Path) -> Self {
        Self { directory: data_root.join("swarm/usage") }
    }

    pub(super) fn of_requests(data_root: &Path) -> Self {
        Self { directory: data_root.join("swarm/requests") }
    }

    pub(super) fn append(&self, sample: &Sample) -> io::Result<()> {
        // Do not create the parent directory: it must not reappear after the node has left its swarm.
        if !self.directory.is_dir() {
            fs::create_dir(&self.directory)?;
        }
        // The line break comes first, to end a line that a crash or a full disk has cut short.
        let mut line = vec![b'\n'];
        serde_json::to_writer(&mut line, sample)?;
        let file_numbers = self.file_numbers()?;
        let number = match file_numbers.last() {
            Some(&last_number) if self.has_capacity(last_number, line.len() as u64)? => last_number,
            last_number => {
                file_numbers
                    .iter()
                    .rev()
                    .skip(FILES_MAX - 1)
                    .try_for_each(|old_number| fs::remove_file(self.path(*old_number)))?;
                last_number.map_or(0, |last_number| last_number.saturating_add(1))
            }
        };
        File::options().create(true).append(true).open(self.path(number))?.write_all(&line)
    }

    /// Visits the intact samples, the oldest first.
    pub(super) fn read(&self, mut visit: impl FnMut(Sample)) -> io::Result<()> {
        self.file_numbers()?.into_iter().try_for_each(|file_number| self.read_file(file_number, &mut visit))
    }

    fn has_capacity(&self, file_number: u64, added_bytes: u64) -> io::Result<bool> {
        let mut span_ms = 0;
        self.read_file(file_number, |sample| span_ms += u64::from(sample.span_ms))?;
        Ok(span_ms < FILE_SPAN_MS && fs::metadata(self.path(file_number))?.len() + added_bytes <= FILE_BYTES_MAX)
    }

    fn read_file(&self, file_number: u64, mut visit: impl FnMut(Sample)) -> io::Result<()> {
        let file = match File::open(self.path(file_number)) {
            // The file was the oldest, and has just been deleted.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            file => file?,
        };
        for line in BufReader::new(file.take(FILE_BYTES_MAX)).split(b'\n') {
            if let Ok(sample) = serde_json::from_slice(&line?) {
                visit(sample);
            }
        }
        Ok(())
    }

    fn file_numbers(&self) -> io::Result<Vec<u64>> {
        let entries = match fs::read_dir(&self.directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut file_numbers = Vec::new();
        for entry in entries {
            file_numbers
                .extend(entry?.file_name().to_str().and_then(|it| it.strip_suffix(".jsonl")?.parse::<u64>().ok()));
        }
        file_numbers.sort_unstable();
        Ok(file_numbers)
    }

    fn path(&self, number: u64) -> PathBuf {
        self.directory.join(format!("{number}.jsonl"))
    }
}
