//! /etc/skep/skep.env, which systemd reads for the units, and skep for root's commands. See `EnvironmentFile=` in systemd.exec(5).

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::iter::Peekable;
use std::path::{Path, PathBuf};
use std::str::Chars;

use anyhow::{Context, Result, ensure};
use skep_common::input::{self, NotText};
use skep_runtime::Roots;

pub(crate) const FILE: &str = "/etc/skep/skep.env";
const ROOT: &str = "SKEP_ROOT";
const RUN_ROOT: &str = "SKEP_RUN_ROOT";

/// Sets the `SKEP_` variables from `/etc/skep/skep.env` that are not already in the environment, and returns warnings. Must be called
/// before any thread is started.
///
/// Other variables apply only to the systemd units, because Compose files and builds can read a command's environment, and a proxy's
/// address may hold a password. `SKEP_LOG` also applies only to the units, because it would add log lines to each command's output.
pub(crate) fn apply() -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    for (name, value) in load()? {
        if name.starts_with("export SKEP_") {
            warnings.push(format!("`{name}` in {FILE} has no effect: remove the word `export`"));
        } else if name == skep_client::HOST_VARIABLE {
            warnings.push(format!("{name} in {FILE} has no effect: set it in your shell"));
        } else if name.starts_with("SKEP_") && name != "SKEP_LOG" && std::env::var_os(&name).is_none() {
            let is_directory_setting = name == ROOT || name == RUN_ROOT;
            ensure!(
                !is_directory_setting || value.starts_with('/'),
                "{name} in {FILE} must be an absolute path, not {value:?}"
            );
            #[allow(unsafe_code, reason = "clap and child processes read the environment")]
            // SAFETY: `main` calls this while the process has one thread.
            unsafe {
                std::env::set_var(name, value);
            }
        }
    }
    Ok(warnings)
}

/// The root directories that the systemd units use, regardless of this command's flags and environment.
pub(crate) fn configured_roots() -> Result<Roots> {
    let (mut variables, default_roots) = (load()?, Roots::default());
    Ok(Roots {
        root: variables.remove(ROOT).map_or(default_roots.root, PathBuf::from),
        run_root: variables.remove(RUN_ROOT).map_or(default_roots.run_root, PathBuf::from),
        cgroup_parent: variables.remove("SKEP_CGROUP_PARENT").unwrap_or(default_roots.cgroup_parent),
    })
}

/// Whether this process runs as the host's real root user. A rootless user's processes have user ID 0 too, but do not own `/etc`.
pub(crate) fn is_host_root() -> bool {
    nix::unistd::geteuid().is_root() && skep_common::files::is_own(Path::new("/etc"))
}

fn load() -> Result<BTreeMap<String, String>> {
    if !is_host_root() {
        return Ok(BTreeMap::new());
    }
    let bytes = match input::read_file(FILE) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        read_result => read_result.with_context(|| format!("cannot read {FILE}"))?,
    };
    // systemd reads the same file, and accepts no NUL byte, so no UTF-16 either.
    ensure!(!bytes.contains(&0), "cannot read {FILE}: {NotText}");
    Ok(parse(&input::decode_lossy(&bytes).0))
}

/// Parses an environment file. The last assignment to a name wins, and lines without `=` are ignored.
fn parse(text: &str) -> BTreeMap<String, String> {
    let mut variables = BTreeMap::new();
    let mut input = text.chars().peekable();
    while let Some(first_char) = input.find(|c| !c.is_ascii_whitespace()) {
        if matches!(first_char, '#' | ';') {
            input.find(is_newline);
            continue;
        }
        let mut name = String::from(first_char);
        name.extend(std::iter::from_fn(|| input.next_if(|c| *c != '=' && !is_newline(c))));
        if input.next() == Some('=') {
            variables.insert(name.trim_end().to_owned(), parse_value(&mut input));
        }
    }
    variables
}

/// Parses a value, which is any number of quoted parts followed by unquoted text up to the end of the line.
fn parse_value(input: &mut Peekable<Chars<'_>>) -> String {
    let mut value = String::new();
    while let Some(c) = input.next_if(|c| matches!(c, ' ' | '\t' | '\'' | '"')) {
        match c {
            '\'' => value.extend(input.by_ref().take_while(|c| *c != '\'')),
            '"' => parse_double_quoted(input, &mut value),
            _ => {}
        }
    }
    let mut trimmed_length = value.len();
    while let Some(c) = input.next().filter(|c| !is_newline(c)) {
        value.extend(if c == '\\' { input.next().filter(|c| !is_newline(c)) } else { Some(c) });
        if !matches!(c, ' ' | '\t') {
            trimmed_length = value.len();
        }
    }
    value.truncate(trimmed_length);
    value
}

fn parse_double_quoted(input: &mut Peekable<Chars<'_>>, value: &mut String) {
    while let Some(c) = input.next().filter(|c| *c != '"') {
        match input.next_if(|next| c == '\\' && "\"\\`$\n".contains(*next)) {
            Some('\n') => {}
            escaped_char => value.push(escaped_char.unwrap_or(c)),
        }
    }
}

fn is_newline(c: &char) -> bool {
    matches!(c, '\n' | '\r')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skep_env_file_values_are_parsed_like_systemd() {
        for (text, value) in [
            ("A=/data\r\n", "/data"),
            ("A=1\n  A = two words \t\n#A=3\n;A=4\nA\nexport A=5", "two words"),
            ("A=/data # no comment", "/data # no comment"),
            ("A='a \\ $b\n' \"c\" d\"e\"", "a \\ $b\ncd\"e\""),
            ("A=\"a\\\"\\$\\n\\\nb \" ", "a\"$\\nb "),
            ("A=a\\\nb\\ ", "ab "),
            ("B='\nA=1\n'\nA=", ""),
            ("A=\"open", "open"),
        ] {
            assert_eq!(parse(text)["A"], value, "{text:?}");
        }
    }
}
