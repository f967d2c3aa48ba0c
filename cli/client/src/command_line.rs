//! Finds `--host` on the command line. The manager parses the rest.

use std::ffi::OsString;

use anyhow::{Context, Result, anyhow};

use crate::destination::{Destination, parse_ssh_destination};

/// The environment variable that provides the default for `--host`.
pub const HOST_VARIABLE: &str = "SKEP_HOST";
/// The flags that may precede the command and take a value.
const FLAGS_WITH_VALUE: [&str; 5] = ["-l", "--log-level", "--root", "--run-root", "--cgroup-parent"];

/// A command line that is to be run on a remote swarm manager.
#[derive(Debug)]
pub struct Invocation {
    hosts: OsString,
    arguments: Vec<OsString>,
    command_index: usize,
    has_host_flag: bool,
}

impl Invocation {
    /// Reads the arguments after the program's name, and the value of [`HOST_VARIABLE`]. `None` if neither names a host.
    #[must_use]
    pub fn detect(arguments: &[OsString], host_env_value: Option<OsString>) -> Option<Self> {
        let (mut host_flag_values, mut forwarded_args) = (Vec::new(), Vec::new());
        let mut remaining_args = arguments.iter().peekable();
        while let Some(argument) = remaining_args.next_if(|argument| argument.as_encoded_bytes().starts_with(b"-")) {
            let text = argument.to_string_lossy();
            if text == "-H" || text == "--host" {
                host_flag_values.push(remaining_args.next().cloned().unwrap_or_default());
            } else if let Some(value) = ["--host=", "-H=", "-H"].iter().find_map(|flag| text.strip_prefix(flag)) {
                host_flag_values.push(value.into());
            } else {
                forwarded_args.push(argument.clone());
                forwarded_args.extend(remaining_args.next_if(|_| FLAGS_WITH_VALUE.contains(&&*text)).cloned());
            }
        }
        let (has_host_flag, command_index) = (!host_flag_values.is_empty(), forwarded_args.len());
        let hosts = if has_host_flag {
            host_flag_values.join(",".as_ref())
        } else {
            host_env_value.filter(|hosts| !hosts.is_empty())?
        };
        forwarded_args.extend(remaining_args.cloned());
        Some(Self { hosts, arguments: forwarded_args, command_index, has_host_flag })
    }

    /// Whether the hosts come from `--host` rather than from the environment variable.
    #[must_use]
    pub fn has_host_flag(&self) -> bool {
        self.has_host_flag
    }

    /// The command's name and what follows it.
    #[must_use]
    pub fn command(&self) -> &[OsString] {
        &self.arguments[self.command_index..]
    }

    pub(crate) fn destinations(&self) -> Result<Vec<Destination>> {
        let setting_name = if self.has_host_flag { "--host" } else { HOST_VARIABLE };
        let parse_destination = |text: &str| {
            parse_ssh_destination(text.trim()).map_err(|error| anyhow!("invalid {setting_name} {text:?}: {error}"))
        };
        self.hosts.to_string_lossy().split(',').map(parse_destination).collect()
    }

    pub(crate) fn arguments(&self) -> Result<Vec<String>> {
        let to_text = |argument: &OsString| {
            argument
                .to_str()
                .map(str::to_owned)
                .with_context(|| format!("the argument {argument:?} is not valid UTF-8"))
        };
        self.arguments.iter().map(to_text).collect()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn detect(line: &str, variable: &str) -> Option<Invocation> {
        Invocation::detect(&line.split(' ').map(OsString::from).collect::<Vec<_>>(), Some(variable.into()))
    }

    #[test]
    fn host_flag_applies_only_before_subcommand_and_overrides_env_var() {
        for flags in ["-H ssh://a,ssh://b", "--host=ssh://a -Hssh://b", "--host ssh://a -H=ssh://b"] {
            let invocation = detect(&format!("-l debug {flags} service create --host x:1"), "ssh://c").unwrap();
            let hosts: Vec<_> = invocation.destinations().unwrap().into_iter().map(|to| to.host).collect();
            assert_eq!(hosts, ["a", "b"]);
            assert_eq!(invocation.arguments().unwrap().join(" "), "-l debug service create --host x:1");
            assert_eq!(invocation.command()[0], "service");
        }
        assert!(detect("run curl -H x", "").is_none());
        assert!(!detect("node ls", "ssh://c").unwrap().has_host_flag());
    }

    #[test]
    fn empty_or_invalid_host_flag_never_selects_local_host() {
        for line in ["-H  stack rm a", "--host= stack rm a", "-H tcp://a ps", "-H"] {
            assert!(detect(line, "").unwrap().destinations().is_err(), "{line}");
        }
    }
}
