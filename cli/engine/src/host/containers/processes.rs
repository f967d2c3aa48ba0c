//! `GET /containers/ID/top`: a container's processes, as ps(1) would show them.

use std::cell::OnceCell;
use std::fs;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use skep_common::procfs::memory_total_bytes;
use skep_runtime::TopRow;

use crate::docker::container::Top;
use crate::engine::Engine;
use crate::error::{Error, Result};

/// The columns that `ps -ef` shows.
const PS_EF_COLUMNS: [&str; 8] = ["uid", "pid", "ppid", "c", "stime", "tname", "time", "cmd"];
/// The columns that `ps aux` shows.
const PS_AUX_COLUMNS: [&str; 11] =
    ["user", "pid", "%cpu", "%mem", "vsz", "rss", "tname", "stat", "bsdstart", "bsdtime", "args"];

type Cell = fn(&Process) -> String;

/// The columns by their ps names, with their headers.
const COLUMNS: [(&[&str], &str, Cell); 22] = [
    (&["%cpu", "pcpu"], "%CPU", |process| format_percentage(process.row.cpu_seconds, process.age_seconds())),
    (&["%mem", "pmem"], "%MEM", |process| {
        format_percentage(process.status_field_kib("VmRSS"), memory_total_bytes() / 1024)
    }),
    (&["args", "command"], "COMMAND", |process| process.row.command.clone()),
    (&["bsdstart"], "START", Process::format_start_time),
    (&["bsdtime"], "TIME", |process| {
        let seconds = process.row.cpu_seconds;
        format!("{}:{:02}", seconds / 60, seconds % 60)
    }),
    (&["c"], "C", |process| (process.row.cpu_seconds * 100 / process.age_seconds()).to_string()),
    (&["cmd"], "CMD", |process| process.row.command.clone()),
    (&["comm", "ucmd", "ucomm"], "COMMAND", |process| process.status_field("Name").to_owned()),
    (&["etime"], "ELAPSED", |process| format_elapsed_time(process.age_seconds())),
    (&["etimes"], "ELAPSED", |process| process.age_seconds().to_string()),
    (&["nlwp", "thcount"], "NLWP", |process| process.status_field("Threads").to_owned()),
    (&["pid"], "PID", |process| process.row.pid.to_string()),
    (&["ppid"], "PPID", |process| process.row.ppid.to_string()),
    (&["rss", "rssize", "rsz"], "RSS", |process| process.status_field_kib("VmRSS").to_string()),
    (&["s", "state"], "S", |process| process.status_field("State").chars().take(1).collect()),
    (&["start_time", "stime"], "STIME", Process::format_start_time),
    (&["stat"], "STAT", Process::format_stat_column),
    (&["cputime", "time"], "TIME", |process| format_hms(process.row.cpu_seconds)),
    (&["tname", "tt", "tty"], "TTY", |process| process.row.terminal.clone()),
    (&["euid", "uid"], "UID", |process| process.row.uid.to_string()),
    (&["euser", "uname", "user"], "USER", |process| lookup_host_user_name(process.row.uid)),
    (&["vsize", "vsz"], "VSZ", |process| process.status_field_kib("VmSize").to_string()),
];

impl Engine {
    /// Lists a container's processes, with the columns selected by ps(1) options.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`], [`crate::ErrorKind::Conflict`] if the container is not running, or [`crate::ErrorKind::BadArgument`]
    /// for an unknown option.
    pub fn top_container(&self, name_or_id: &str, options: &[String]) -> Result<Top> {
        let columns = parse_ps_options(options)?;
        Ok(build_process_table(&columns, self.runtime()?.top(name_or_id)?))
    }
}

/// Processes as `ps -ef` would show them.
pub fn to_ps_ef_table(processes: Vec<TopRow>) -> Top {
    build_process_table(&columns_by_name(&PS_EF_COLUMNS), processes)
}

/// A column's header and cell formatter.
type Column = (String, Cell);

fn find_column(name: &str) -> Option<Column> {
    let column = COLUMNS.iter().find(|(names, ..)| names.contains(&name));
    column.map(|(_, title, format_cell)| ((*title).to_owned(), *format_cell))
}

fn columns_by_name(names: &[&str]) -> Vec<Column> {
    names.iter().filter_map(|name| find_column(name)).collect()
}

fn build_process_table(columns: &[Column], processes: Vec<TopRow>) -> Top {
    let now = Timestamp::now();
    let rows = processes.into_iter().map(|row| {
        let process = Process { row, now, status: OnceCell::new() };
        columns.iter().map(|(_, format_cell)| format_cell(&process)).collect()
    });
    Top { titles: columns.iter().map(|(title, _)| title.clone()).collect(), processes: rows.collect() }
}

/// The columns that ps options select. Options that select processes are ignored: all of the container's are listed.
fn parse_ps_options(options: &[String]) -> Result<Vec<Column>> {
    let mut selected_columns = Vec::new();
    let mut column_names: &[&str] = &PS_EF_COLUMNS;
    let mut args = options.iter();
    while let Some(arg) = args.next() {
        let mut option_letters = arg.strip_prefix('-').unwrap_or(arg).chars();
        while let Some(letter) = option_letters.next() {
            match letter {
                'A' | 'a' | 'e' | 'w' | 'x' => {}
                'f' if arg.starts_with('-') => column_names = &PS_EF_COLUMNS,
                'u' => column_names = &PS_AUX_COLUMNS,
                'o' => {
                    let inline_value = Some(option_letters.as_str()).filter(|inline_value| !inline_value.is_empty());
                    let Some(column_list) = inline_value.or_else(|| args.next().map(String::as_str)) else {
                        return Err(Error::bad_argument(
                            "option -o of ps needs the names of columns, as in: -o pid,cmd",
                        ));
                    };
                    selected_columns
                        .extend(column_list.split([',', ' ']).map(parse_column_spec).collect::<Result<Vec<_>>>()?);
                    break;
                }
                _ => {
                    return Err(Error::bad_argument(format!(
                        "ps option {arg} is not supported: use aux, -ef, or -o with column names"
                    )));
                }
            }
        }
    }
    Ok(if selected_columns.is_empty() { columns_by_name(column_names) } else { selected_columns })
}

/// Parses a ps column specification, `NAME[:WIDTH][=TITLE]`.
fn parse_column_spec(text: &str) -> Result<Column> {
    let (name, title) = text.split_once('=').map_or((text, None), |(name, title)| (name, Some(title)));
    let name = name.split(':').next().unwrap_or_default();
    let Some((default_title, format_cell)) = find_column(name) else {
        let names: Vec<&str> = COLUMNS.iter().flat_map(|(names, ..)| names.iter().copied()).collect();
        let names = names.join(", ");
        return Err(Error::bad_argument(format!("ps column {name:?} is not supported: use one of {names}")));
    };
    Ok((title.map_or(default_title, str::to_owned), format_cell))
}

struct Process {
    row: TopRow,
    now: Timestamp,
    status: OnceCell<String>,
}

impl Process {
    /// A field of `/proc/PID/status`; empty once the process has exited.
    fn status_field(&self, field: &str) -> &str {
        let read_status = || fs::read_to_string(format!("/proc/{}/status", self.row.pid)).unwrap_or_default();
        let status = self.status.get_or_init(read_status);
        let mut fields = status.lines().filter_map(|line| line.split_once(':'));
        fields.find(|(name, _)| *name == field).map_or("", |(_, value)| value.trim())
    }

    fn status_field_kib(&self, field: &str) -> u64 {
        self.status_field(field).trim_end_matches(" kB").parse().unwrap_or(0)
    }

    fn age_seconds(&self) -> u64 {
        u64::try_from(self.now.as_second() - self.row.start.as_second()).unwrap_or(0).max(1)
    }

    fn format_start_time(&self) -> String {
        let start_time = self.row.start.to_zoned(TimeZone::system());
        start_time.strftime(if self.age_seconds() < 86_400 { "%H:%M" } else { "%b%d" }).to_string()
    }

    /// The process state, with flags for a session leader and a multithreaded process.
    fn format_stat_column(&self) -> String {
        let mut status: String = self.status_field("State").chars().take(1).collect();
        if self.status_field("NSsid").split_whitespace().next().is_some_and(|id| id.parse() == Ok(self.row.pid)) {
            status.push('s');
        }
        if self.status_field("Threads") != "1" {
            status.push('l');
        }
        status
    }
}

fn format_percentage(part: u64, total: u64) -> String {
    let tenths_of_percent = part.saturating_mul(1000) / total.max(1);
    format!("{}.{}", tenths_of_percent / 10, tenths_of_percent % 10)
}

fn format_hms(seconds: u64) -> String {
    format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

/// Formats a duration as `[[DAYS-]HOURS:]MINUTES:SECONDS`.
fn format_elapsed_time(seconds: u64) -> String {
    match seconds {
        0..3_600 => format!("{:02}:{:02}", seconds / 60, seconds % 60),
        3_600..86_400 => format_hms(seconds),
        _ => format!("{}-{}", seconds / 86_400, format_hms(seconds % 86_400)),
    }
}

/// The host's user name for `uid`, or else the number.
fn lookup_host_user_name(uid: u32) -> String {
    let passwd = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let uid_string = uid.to_string();
    let name = passwd.lines().find_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        (fields.nth(1)? == uid_string).then(|| name.to_owned())
    });
    name.unwrap_or(uid_string)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn titles(options: &str) -> String {
        let args: Vec<String> = options.split_whitespace().map(str::to_owned).collect();
        match parse_ps_options(&args) {
            Ok(columns) => columns.into_iter().map(|(title, _)| title).collect::<Vec<_>>().join(" "),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn top_ps_options_select_columns() {
        let full = "UID PID PPID C STIME TTY TIME CMD";
        for options in ["", "-ef", "-e -f", "-A", "ax"] {
            assert_eq!(titles(options), full, "{options}");
        }
        for options in ["aux", "-aux", "auxww", "u"] {
            assert_eq!(titles(options), "USER PID %CPU %MEM VSZ RSS TTY STAT START TIME COMMAND", "{options}");
        }
        for options in ["-o pid,cmd", "-opid,cmd", "-o pid -o cmd", "-eo pid,cmd:20", "axo pid,cmd"] {
            assert_eq!(titles(options), "PID CMD", "{options}");
        }
        assert_eq!(titles("-o pid=ID,comm="), "ID ");
        assert!(titles("-o").contains("needs the names"));
        assert!(titles("-o pid,wchan").starts_with("ps column \"wchan\" is not supported: use one of %cpu, "));
        assert!(titles("--sort=pid").starts_with("ps option --sort=pid is not supported"));
        assert!(titles("axf").starts_with("ps option axf"));
    }

    #[test]
    fn top_renders_a_value_for_every_column() {
        let row = TopRow {
            uid: 0,
            pid: std::process::id().cast_signed(),
            ppid: 1,
            start: Timestamp::UNIX_EPOCH,
            cpu_seconds: 3_725,
            terminal: "?".to_owned(),
            command: "a program".to_owned(),
        };
        let cells = |options: &str| {
            let columns = parse_ps_options(&["-o".to_owned(), options.to_owned()]).unwrap();
            build_process_table(&columns, vec![row.clone()]).processes.remove(0)
        };
        for (names, ..) in COLUMNS {
            assert!(!cells(names[0])[0].is_empty(), "{names:?}");
        }
        assert_eq!(cells("bsdtime,time,args"), ["62:05", "01:02:05", "a program"]);
        assert_eq!(
            (format_elapsed_time(59), format_elapsed_time(3_725), format_elapsed_time(90_061)),
            ("00:59".into(), "01:02:05".into(), "1-01:01:01".into())
        );
        assert_eq!(
            (lookup_host_user_name(0), lookup_host_user_name(u32::MAX - 7)),
            ("root".to_owned(), (u32::MAX - 7).to_string())
        );
        assert_eq!((format_percentage(1, 8), format_percentage(1, 0)), ("12.5".to_owned(), "100.0".to_owned()));
    }
}
