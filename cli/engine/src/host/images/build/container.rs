//! Converts the flags of a build to the settings of its steps' containers.

use std::str::FromStr;

use skep_common::human::parse_binary_size;
use skep_runtime::config::{ContainerConfig, EndpointConfig, Ulimit};

use super::BuildImage;
use crate::convert::container::config::parse_security_option;
use crate::error::{Error, Result};

/// The flags that do not concern containers. `--isolation` has no effect: every step runs in a container.
const OTHER_FLAGS: [&str; 9] =
    ["build-arg", "build-context", "cache-from", "cache-to", "file", "isolation", "label", "platform", "target"];

pub(super) fn settings(request: &BuildImage) -> Result<ContainerConfig> {
    let mut config = ContainerConfig::default();
    for (name, value) in &request.options {
        let invalid = || Error::bad_argument(format!("invalid value {value:?} for --{name}"));
        let size = || if value == "-1" { Ok(-1) } else { parse_binary_size(value).map_err(|_| invalid()) };
        let number = || u64::from_str(value).map_err(|_| invalid());
        let limits = &mut config.limits.cgroup;
        match name.as_str() {
            "add-host" => config.extra_hosts.push(value.clone()),
            "cpu-period" => limits.cpu_period = Some(number()?),
            "cpu-quota" => limits.cpu_quota = Some(value.parse().map_err(|_| invalid())?),
            "cpu-shares" => limits.cpu_shares = Some(number()?),
            "cpuset-cpus" => limits.cpuset_cpus = Some(value.clone()),
            "cpuset-mems" => limits.cpuset_mems = Some(value.clone()),
            "memory" => limits.memory = Some(size()?),
            "memory-swap" => limits.memory_swap = Some(size()?),
            "network" => {
                config.endpoints = vec![EndpointConfig { network: value.clone(), ..EndpointConfig::default() }]
            }
            "security-opt" => config.security_opt.push(parse_security_option(value)?),
            "shm-size" => config.shm_size = Some(size()?.try_into().map_err(|_| invalid())?),
            "ulimit" => config.ulimits.push(parse_ulimit(value).ok_or_else(invalid)?),
            _ if OTHER_FLAGS.contains(&name.as_str()) => {}
            _ => return Err(Error::bad_argument(format!("unknown flag of a build: --{name}"))),
        }
    }
    Ok(config)
}

/// Parses `NAME=SOFT[:HARD]`, in which -1 is unlimited.
fn parse_ulimit(text: &str) -> Option<Ulimit> {
    let (name, limits) = text.split_once('=')?;
    let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
    let [soft, hard] = [soft, hard].map(|limit| i64::from_str(limit).ok().map(i64::cast_unsigned));
    Some(Ulimit { name: name.to_owned(), soft: soft?, hard: hard? })
}
