//! Implements `skep version` and `skep -v`.

use std::ffi::OsString;

use anyhow::Result;
use serde_json::json;
use skep_engine::host::info;
use skep_engine::{COMPOSE_VERSION, DOCKER_VERSION, VERSION};

use crate::args::compose;
use crate::args::system::Version;
use crate::format::output;

/// The Git commit that this binary was built from.
const COMMIT: &str = env!("SKEP_BUILD_COMMIT");

/// Whether the command line is only `--version`. Scripts run that often, and building the command tree would take
/// longer than all the rest.
pub(crate) fn is_version_only(args: &[OsString]) -> bool {
    matches!(args, [_, word] if word == "--version" || word == "-v")
}

/// Prints the output of `skep -v`. Scripts parse the third word as the version.
pub(crate) fn print_short_version() -> Result<i32> {
    output::print_line(format!("skep version {VERSION} (commit {COMMIT})"))?;
    Ok(0)
}

/// Runs `skep version`.
pub(crate) fn print_version_details(args: &Version) -> Result<i32> {
    let version = info::version();
    if let Some(format) = output::non_empty_format(args.format.as_deref()) {
        output::print_single_object(json!({"Client": version, "Server": version}), format)?;
        return Ok(0);
    }
    output::print(&format!(
        "Client: skep\n Version:           {VERSION}\n OS/Arch:           linux/{arch}\n\n\
         Server: skep (no daemon: this program)\n Engine:\n  Version:          {VERSION}\n  Compatible with:  Docker {DOCKER_VERSION}\n  OS/Arch:          \
         linux/{arch}\n  Kernel Version:   {kernel}\n",
        arch = version.arch,
        kernel = version.kernel_version,
    ))?;
    Ok(0)
}

/// Runs `compose version`. It prints the version of Docker Compose that skep follows, because tools choose their flags by that version.
pub(crate) fn run_compose_version(args: &compose::Version) -> Result<i32> {
    output::print_line(match args.format.as_str() {
        _ if args.short => COMPOSE_VERSION.to_owned(),
        "json" => json!({"version": format!("v{COMPOSE_VERSION}")}).to_string(),
        _ => format!("Docker Compose version v{COMPOSE_VERSION} (skep {VERSION})"),
    })?;
    Ok(0)
}
