//! What `--progress` and `--ansi` ask for, and the progress lines.

use std::io::IsTerminal;
use std::sync::OnceLock;

use skep_engine::host::compose::ProgressEvent;

use crate::args::compose::{Command, Compose};

/// Set once, because it concerns the process's own output.
static STYLE: OnceLock<Style> = OnceLock::new();

struct Style {
    progress: Option<String>,
    is_coloured: bool,
}

pub(super) fn configure(args: &Compose) {
    let after_build = if let Command::Build(build) = &args.command { build.progress.progress.as_ref() } else { None };
    let is_coloured = match args.ansi.as_str() {
        "auto" => std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none(),
        when => when == "always",
    };
    STYLE.get_or_init(|| Style { progress: after_build.or(args.progress.progress.as_ref()).cloned(), is_coloured });
}

/// The value of `--progress`.
pub(super) fn progress_mode() -> Option<&'static str> {
    STYLE.get()?.progress.as_deref()
}

pub(super) fn is_quiet() -> bool {
    progress_mode() == Some("quiet")
}

pub(super) fn is_coloured() -> bool {
    STYLE.get().is_some_and(|style| style.is_coloured)
}

/// Prints a progress event to stderr; stdout is reserved for container output.
pub(super) fn print_progress(event: ProgressEvent) {
    if !is_quiet() || event.kind == "Warning" {
        eprintln!(" {event}");
    }
}
