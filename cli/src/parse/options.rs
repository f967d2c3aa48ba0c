//! Small value syntaxes: ulimits, restart policies, signals, security options, hosts.

use skep_common::human::{self, SizeError};
use skep_common::names;
use skep_common::signal::{self, SignalError};
use skep_engine::docker::create::{RestartPolicy, Ulimit};

const ULIMITS: [&str; 16] = [
    "as",
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nice",
    "nofile",
    "nproc",
    "rss",
    "rtprio",
    "rttime",
    "sigpending",
    "stack",
];

/// One `--ulimit`: `NAME=SOFT[:HARD]`.
pub(crate) fn parse_ulimit(text: &str) -> Result<Ulimit, String> {
    let (name, limits) = text.split_once('=').ok_or_else(|| format!("invalid ulimit argument: {text}"))?;
    if !ULIMITS.contains(&name) {
        return Err(format!("invalid ulimit type: {name}"));
    }
    let parse_limit = |text: &str| match text.parse::<i64>() {
        Ok(value) if value >= -1 => Ok(value),
        _ => Err(format!("invalid ulimit argument: {text}")),
    };
    let (soft_limit, hard_limit) = limits.split_once(':').unwrap_or((limits, limits));
    let (soft_limit, hard_limit) = (parse_limit(soft_limit)?, parse_limit(hard_limit)?);
    if hard_limit != -1 && (soft_limit == -1 || soft_limit > hard_limit) {
        return Err(format!("ulimit soft limit must be less than or equal to hard limit: {soft_limit} > {hard_limit}"));
    }
    Ok(Ulimit { name: name.to_owned(), soft: soft_limit, hard: hard_limit })
}

/// One `--storage-opt`: `NAME=VALUE`.
pub(crate) fn parse_storage_option(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("invalid storage option")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Bytes in binary units, or -1 for unlimited.
pub(crate) fn parse_bytes_or_unlimited(text: &str) -> Result<i64, SizeError> {
    if text == "-1" { Ok(-1) } else { human::parse_binary_size(text) }
}

/// A service's `--memory-swap`. Zero means no swap, so the empty string means unset.
pub(crate) fn parse_memory_swap(text: &str) -> Result<Option<i64>, SizeError> {
    (!text.is_empty()).then(|| parse_bytes_or_unlimited(text)).transpose()
}

/// `--restart`: `NAME[:COUNT]`.
pub(crate) fn parse_restart_policy(text: &str) -> Result<RestartPolicy, String> {
    let (name, count) = match text.split_once(':') {
        Some((name, count)) => (name, Some(count)),
        None => (text, None),
    };
    let maximum_retry_count = match (name, count) {
        ("" | "no" | "always" | "unless-stopped" | "on-failure", None) => 0,
        ("on-failure", Some(count)) => {
            count.parse().map_err(|_| "maximum retry count must be an integer".to_owned())?
        }
        ("no" | "always" | "unless-stopped", Some(_)) => {
            return Err("invalid restart policy: maximum retry count can only be used with 'on-failure'".to_owned());
        }
        _ => {
            return Err(format!(
                "invalid restart policy: unknown policy '{name}'; use one of 'no', 'always', 'on-failure', or 'unless-stopped'"
            ));
        }
    };
    let name = if name.is_empty() { "no" } else { name };
    Ok(RestartPolicy { name: name.to_owned(), maximum_retry_count })
}

/// Validates `--stop-signal` and returns it unchanged.
pub(crate) fn parse_signal_name(text: &str) -> Result<String, SignalError> {
    signal::parse(text).map(|_| text.to_owned())
}

/// `--stop-signal` of a service; an empty value restores the image's.
pub(crate) fn parse_optional_signal_name(text: &str) -> Result<String, SignalError> {
    if text.is_empty() { Ok(String::new()) } else { parse_signal_name(text) }
}

/// A command name that is safe to put unquoted into any shell's script.
pub(crate) fn parse_program_name(text: &str) -> Result<String, String> {
    match names::is_restricted(text) {
        true => Ok(text.to_owned()),
        false => Err("only letters, digits, '_', '.' and '-' are allowed".to_owned()),
    }
}

/// `NAME:IP` or `NAME=IP`, as `--add-host` and `--host` take it.
pub(crate) fn parse_extra_host(text: &str) -> Result<(String, String), String> {
    let format_error = || format!("bad format for add-host: {text:?}");
    let (name, address) = text.split_once('=').or_else(|| text.split_once(':')).ok_or_else(format_error)?;
    if name.is_empty() {
        return Err(format_error());
    }
    if address != "host-gateway" && address.trim_matches(['[', ']']).parse::<std::net::IpAddr>().is_err() {
        return Err(format!("invalid IP address in add-host: {address:?}"));
    }
    Ok((name.to_owned(), address.to_owned()))
}

/// Parses an IP address, as `--dns` takes it.
pub(crate) fn parse_ip_address(text: &str) -> Result<std::net::IpAddr, String> {
    text.trim().parse().map_err(|_| format!("{text} is not an ip address"))
}

/// A container's or service's name.
pub(crate) fn parse_container_name(text: &str) -> Result<String, String> {
    let text = text.strip_prefix('/').unwrap_or(text);
    if names::is_object_name(text) {
        return Ok(text.to_owned());
    }
    Err(format!("Invalid container name ({text}), only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed"))
}

/// Detach keys: `ctrl-p,ctrl-q`, as bytes.
pub(crate) fn parse_detach_keys(text: &str) -> Result<Vec<u8>, String> {
    skep_engine::host::streams::parse_detach_keys(text).map_err(|error| error.to_string())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn program_name_rejects_shell_metacharacters() {
        assert_eq!(parse_program_name("docker-1.2").unwrap(), "docker-1.2");
        for text in ["", "-x", "a b", "a;b", "$(a)"] {
            assert!(parse_program_name(text).is_err(), "{text}");
        }
    }

    #[test]
    fn ulimit_flag_is_parsed_and_validated() {
        assert_eq!(parse_ulimit("nofile=1024:2048").unwrap().hard, 2048);
        assert_eq!(parse_ulimit("core=-1").unwrap().soft, -1);
        assert_eq!(parse_ulimit("foo").unwrap_err(), "invalid ulimit argument: foo");
        assert_eq!(parse_ulimit("foo=1").unwrap_err(), "invalid ulimit type: foo");
        assert!(parse_ulimit("nofile=3:2").is_err());
    }

    #[test]
    fn memory_size_accepts_minus_one_as_unlimited() {
        assert_eq!(parse_bytes_or_unlimited("-1"), Ok(-1));
        assert_eq!(parse_bytes_or_unlimited("6m"), Ok(6 << 20));
        assert!(parse_bytes_or_unlimited("-2").is_err());
    }

    #[test]
    fn restart_flag_is_parsed_and_validated() {
        let policy =
            |text: &str| parse_restart_policy(text).map(|policy| (policy.name, policy.maximum_retry_count)).unwrap();
        assert_eq!(policy("on-failure:3"), ("on-failure".to_owned(), 3));
        assert_eq!(policy("unless-stopped"), ("unless-stopped".to_owned(), 0));
        assert_eq!(policy(""), ("no".to_owned(), 0));
        assert!(parse_restart_policy("foo").unwrap_err().contains("unknown policy 'foo'"));
        assert!(parse_restart_policy("always:3").unwrap_err().contains("can only be used with 'on-failure'"));
        assert_eq!(parse_restart_policy("on-failure:x").unwrap_err(), "maximum retry count must be an integer");
    }

    #[test]
    fn add_host_and_container_name_are_parsed_and_validated() {
        assert_eq!(parse_extra_host("db:10.0.0.1").unwrap(), ("db".to_owned(), "10.0.0.1".to_owned()));
        assert_eq!(parse_extra_host("db=host-gateway").unwrap().1, "host-gateway");
        assert!(parse_extra_host("db").is_err());
        assert!(parse_extra_host("db:foo").is_err());
        assert!(parse_container_name("a/b").is_err());
        assert_eq!(parse_container_name("/web").unwrap(), "web");
    }
}
