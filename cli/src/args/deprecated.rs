//! Deprecated flags that Docker still accepts. They have no effect and print a warning.

use clap::Args;
use skep_common::human;

/// The flag of Docker Content Trust, Docker's former image signature verification.
#[derive(Debug, Clone, Args)]
pub(crate) struct ContentTrust {
    /// Skip image verification (deprecated)
    #[arg(long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub disable_content_trust: Option<bool>,
}

/// The kernel memory limit, which kernels no longer enforce separately.
#[derive(Debug, Clone, Args)]
pub(crate) struct KernelMemory {
    /// Kernel memory limit (deprecated)
    #[arg(long, hide = true, value_name = "bytes", value_parser = human::parse_binary_size)]
    pub kernel_memory: Option<i64>,
}

impl ContentTrust {
    /// Prints a deprecation warning if the flag is set.
    pub(crate) fn warn_if_flag_set(&self) {
        if self.disable_content_trust.is_some() {
            eprintln!("Flag --disable-content-trust has been deprecated, support for docker content trust was removed");
        }
    }
}

impl KernelMemory {
    /// Prints a deprecation warning if the flag is set.
    pub(crate) fn warn_if_flag_set(&self) {
        if self.kernel_memory.is_some() {
            eprintln!("Flag --kernel-memory has been deprecated, and no longer supported by the kernel");
        }
    }
}
