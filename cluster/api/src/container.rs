//! Methods of the secrets, configs and devices that a container's spec refers to.

use std::fmt;

use skep_common::names;

use crate::{AssignedBlob, BlobKind, BlobReference, Device};

impl fmt::Display for BlobKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Secret => "secret",
            Self::Config => "config",
            Self::Login => "registry login",
        })
    }
}

impl BlobKind {
    /// Exclusive upper limit on the size of a secret or config, in bytes.
    pub fn bytes_max(self) -> usize {
        match self {
            Self::Secret | Self::Login => 500 << 10,
            Self::Config => 1000 << 10,
        }
    }
}

impl BlobReference {
    /// The largest secret that nodes pass as an environment variable.
    pub const ENV_BYTES_MAX: usize = 64 << 10;

    /// Whether a secret with this content can be passed as an environment variable.
    pub fn is_valid_env_value(data: &[u8]) -> bool {
        data.len() <= Self::ENV_BYTES_MAX && !data.contains(&0) && str::from_utf8(data).is_ok()
    }

    /// Whether the secret's or config's file is updated in the running task for every new version.
    pub fn updates_in_running_task(&self) -> bool {
        !self.on_change.is_empty()
    }

    /// The signal that notifies the process of the file's new content.
    pub fn reload_signal<'a>(&'a self, new_version: &'a AssignedBlob) -> Option<&'a str> {
        let on_change = if new_version.on_change.is_empty() { &self.on_change } else { &new_version.on_change };
        on_change.strip_prefix("signal=")
    }

    /// The file's path in the container.
    pub fn path(&self, kind: BlobKind) -> String {
        match kind {
            _ if self.target.starts_with('/') => self.target.clone(),
            BlobKind::Secret | BlobKind::Login => format!("/run/secrets/{}", self.target),
            BlobKind::Config => format!("/{}", self.target),
        }
    }
}

impl Device {
    /// Whether the device is requested by name rather than by host path.
    pub fn is_named(&self) -> bool {
        names::is_cdi_device(&self.source)
    }
}
