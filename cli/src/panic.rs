//! The panic hook: prints the message and a backtrace, then aborts.
//!
//! `RUST_BACKTRACE` is not normally set for an agent or a shim before it crashes, so the backtrace is always printed.
//! It has function names and lines if the release's symbol file is installed, and addresses for `addr2line` otherwise.

use std::backtrace::Backtrace;
use std::io::{self, Write};

/// Installs the panic hook. It aborts in every build profile, so that tests behave like release builds.
pub(crate) fn install_hook() {
    std::panic::set_hook(Box::new(|info| {
        let (version, backtrace) = (skep_engine::VERSION, Backtrace::force_capture());
        writeln!(io::stderr(), "skep {version} {info}\nstack backtrace:\n{backtrace:#}").ok();
        #[expect(clippy::disallowed_methods, reason = "state may be inconsistent; every process recovers from a kill")]
        std::process::abort();
    }));
}
