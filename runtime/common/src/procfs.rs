//! Reads process, host and boot information from /proc. See proc(5).

use std::fs::{self, File};
use std::io::Read;
use std::ops::Range;
use std::sync::OnceLock;

/// Clock ticks per second as Linux reports them to user space (`USER_HZ`): the same on every architecture.
pub const TICKS_PER_SECOND: u64 = 100;

/// A memory mapping of a process: a line of proc_pid_maps(5).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mapping<'a> {
    /// The address range.
    pub range: Range<usize>,
    /// The permissions, such as `r-xp`.
    pub permissions: &'a str,
    /// The offset in the file, in bytes.
    pub offset: u64,
    /// The path of the memory-mapped file, or a pseudo-path such as `[heap]`. Empty for an anonymous mapping.
    pub path: &'a str,
}

impl<'a> Mapping<'a> {
    /// Reads "start-end permissions offset device inode path".
    pub fn parse(line: &'a str) -> Option<Self> {
        let mut fields = line.split_ascii_whitespace();
        let (start_address, end_address) = fields.next()?.split_once('-')?;
        let parse_address = |text| usize::from_str_radix(text, 16).ok();
        Some(Self {
            range: parse_address(start_address)?..parse_address(end_address)?,
            permissions: fields.next()?,
            offset: u64::from_str_radix(fields.next()?, 16).ok()?,
            path: fields.nth(2).unwrap_or_default(),
        })
    }
}

/// Selected fields of `/proc/PID/stat`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessStat {
    /// The process state as one letter, such as `R`, `S`, `D` or `Z`.
    pub state: char,
    /// The parent's process id.
    pub parent: i32,
    /// Device number of the controlling terminal; 0 for none.
    pub terminal: u32,
    /// CPU time in user mode, in clock ticks.
    pub user_ticks: u64,
    /// CPU time in kernel mode, in clock ticks.
    pub system_ticks: u64,
    /// The start time, in clock ticks since boot: with the PID it identifies a process uniquely.
    pub start_ticks: u64,
}

impl ProcessStat {
    /// Reads the current status of a process; `None` if it does not exist.
    pub fn of(pid: i32) -> Option<Self> {
        // One read is enough: the needed fields come first. The process name may contain any bytes.
        let mut text = [0; 1024];
        let length = File::open(format!("/proc/{pid}/stat")).ok()?.read(&mut text).ok()?;
        Self::parse(&String::from_utf8_lossy(&text[..length]))
    }

    /// Whether the process has exited and only waits to be reaped.
    pub(crate) fn has_ended(&self) -> bool {
        matches!(self.state, 'Z' | 'X' | 'x')
    }

    /// Parses the `stat` file of a process or a thread.
    pub fn parse(text: &str) -> Option<Self> {
        // The name may contain spaces and parentheses, so the fields start after the last `)`.
        let (_, after_comm) = text.rsplit_once(')')?;
        let fields: Vec<&str> = after_comm.split_ascii_whitespace().collect();
        // Index 0 here is field 3 (the process state) in the numbering of proc(5).
        let numeric_field = |index: usize| fields.get(index)?.parse::<u64>().ok();
        Some(Self {
            state: fields.first()?.chars().next()?,
            parent: fields.get(1)?.parse().ok()?,
            // The kernel prints the terminal's device number as a signed integer.
            terminal: fields.get(4)?.parse::<i32>().ok()?.cast_unsigned(),
            user_ticks: numeric_field(11)?,
            system_ticks: numeric_field(12)?,
            start_ticks: numeric_field(19)?,
        })
    }
}

/// A process's start time, in clock ticks since boot; `None` if it does not exist or is a zombie.
pub fn start_ticks(pid: i32) -> Option<u64> {
    ProcessStat::of(pid).filter(|stat| !stat.has_ended()).map(|stat| stat.start_ticks)
}

/// The host's total memory in bytes; 0 if the kernel does not report it.
pub fn memory_total_bytes() -> u64 {
    parse_memory_total(&fs::read_to_string("/proc/meminfo").unwrap_or_default())
}

fn parse_memory_total(text: &str) -> u64 {
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kibibytes = line.and_then(|line| line.split_ascii_whitespace().next()?.parse::<u64>().ok());
    kibibytes.unwrap_or(0).saturating_mul(1024)
}

/// The number of online CPUs; at least 1.
pub fn processor_count() -> usize {
    let text = fs::read_to_string("/proc/stat").unwrap_or_default();
    text.lines().filter(|line| line.starts_with("cpu") && !line.starts_with("cpu ")).count().max(1)
}

/// The one-minute load average per CPU, in units of 0.25.
pub fn busy_quarters() -> u32 {
    parse_load_quarters(&fs::read_to_string("/proc/loadavg").unwrap_or_default(), processor_count())
}

fn parse_load_quarters(text: &str, cpus: usize) -> u32 {
    // The load average has two decimal places.
    let load_hundredths =
        text.split_ascii_whitespace().next().and_then(|load| load.replace('.', "").parse::<usize>().ok());
    u32::try_from(load_hundredths.unwrap_or(0) / (25 * cpus)).unwrap_or(u32::MAX)
}

/// The host's total CPU time, busy or idle, summed over all CPUs, in nanoseconds.
pub fn processor_nanoseconds() -> u64 {
    parse_cpu_time(&fs::read_to_string("/proc/stat").unwrap_or_default())
}

fn parse_cpu_time(text: &str) -> u64 {
    let counters = text.lines().find_map(|line| line.strip_prefix("cpu ")).unwrap_or_default();
    // Guest times are already included in the earlier counters.
    let ticks = counters.split_ascii_whitespace().take(7).filter_map(|ticks| ticks.parse::<u64>().ok());
    ticks.sum::<u64>().saturating_mul(1_000_000_000 / TICKS_PER_SECOND)
}

/// The host's boot time in seconds since 1970; 0 if the kernel does not report it.
pub fn boot_seconds() -> i64 {
    let text = fs::read_to_string("/proc/stat").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("btime "));
    line.and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}

/// The boot ID; empty if unavailable.
pub fn boot_id() -> String {
    static KNOWN: OnceLock<String> = OnceLock::new();
    if let Some(cached_id) = KNOWN.get() {
        return cached_id.clone();
    }
    match fs::read_to_string("/proc/sys/kernel/random/boot_id") {
        Ok(text) => KNOWN.get_or_init(|| text.trim().to_owned()).clone(),
        // A failure is not cached: the cause may be temporary, such as running out of descriptors.
        Err(_) => String::new(),
    }
}

/// The hostname in this process's UTS namespace.
pub fn hostname() -> String {
    nix::unistd::gethostname().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;
    use std::os::unix::fs::symlink;
    use std::process::Command;

    use super::*;

    #[test]
    fn proc_stat_parses_process_name_with_parentheses() {
        let text = "7 (a) b (c)) Z 1 7 7 -34816 -1 4228356 0 0 0 0 31 32 0 0 20 0 1 0 12345 0 0\n";
        let stat = ProcessStat::parse(text).unwrap();
        assert!(stat.has_ended());
        assert_eq!((stat.parent, stat.terminal & 0xff), (1, 0));
        assert_eq!((stat.user_ticks, stat.system_ticks, stat.start_ticks), (31, 32, 12345));
        assert_eq!(ProcessStat::parse("7 (x) S 1"), None);
        assert_eq!(ProcessStat::parse(""), None);
    }

    #[test]
    fn proc_stat_finds_current_process_but_not_pid_0() {
        let current = ProcessStat::of(std::process::id().cast_signed()).unwrap();
        assert!(!current.has_ended() && current.start_ticks > 0);
        assert_eq!(start_ticks(std::process::id().cast_signed()), Some(current.start_ticks));
        assert_eq!(ProcessStat::of(0), None);
    }

    #[test]
    fn proc_stat_handles_non_utf8_process_name() {
        let directory = tempfile::tempdir().unwrap();
        let program = directory.path().join(OsStr::from_bytes(b"\xff"));
        symlink("/bin/sleep", &program).unwrap();
        let mut child = Command::new(&program).arg("1000").spawn().unwrap();
        let found = ProcessStat::of(child.id().cast_signed());
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(found.is_some());
    }

    #[test]
    #[allow(clippy::zombie_processes, reason = "the remains are what is looked at")]
    fn zombie_process_has_no_start_time() {
        let mut child = Command::new("true").spawn().unwrap();
        let pid = child.id().cast_signed();
        while !ProcessStat::of(pid).unwrap().has_ended() {
            std::thread::yield_now();
        }
        assert_eq!(start_ticks(pid), None);
        child.wait().unwrap();
    }

    #[test]
    fn host_memory_cpu_load_and_boot_info_are_read_from_procfs() {
        assert_eq!(parse_memory_total("MemFree: 1 kB\nMemTotal:       16384 kB\n"), 16 << 20);
        assert_eq!(parse_memory_total(""), 0);
        assert!(memory_total_bytes() > 0);
        assert!(processor_count() >= 1);
        assert_eq!(
            (
                parse_load_quarters("1.07 0.50 0.1 1/9 9", 2),
                parse_load_quarters("0.49 0", 2),
                parse_load_quarters("", 2)
            ),
            (2, 0, 0)
        );
        assert_eq!(parse_cpu_time("cpu  1 2 3 4 5 6 7 100 100 0\ncpu0 9 9\n"), 280_000_000);
        assert!(boot_seconds() > 0);
        assert_eq!(boot_id().len(), 36);
    }
}
