//! /etc/skep: the operator's settings, and the record of what the installation has changed on the host.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use skep_common::files::{self, Durability};

use super::SETTINGS_DIRECTORY;
use super::firewall::Rule;

/// The record, locked against other installations for as long as this value lives.
pub(crate) struct State {
    pub record: Record,
    /// An earlier run of the installer has left the record.
    pub existed: bool,
    _lock: File,
}

/// installed.json.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    /// The units were enabled once.
    pub units_enabled: bool,
    /// The units were started once.
    pub units_started: bool,
    /// `--no-firewall` was given once.
    pub no_firewall: bool,
    /// The swarm's ports were opened once.
    pub firewall_opened: bool,
    /// The rules that the firewall did not have before.
    pub firewall_rules: Vec<Rule>,
    /// The binary for which an SELinux file context was added.
    pub selinux_binary: Option<String>,
}

impl State {
    pub(crate) fn lock_and_load() -> Result<Self> {
        files::make_directory_for_all(Path::new(SETTINGS_DIRECTORY))?;
        let lock = File::open(SETTINGS_DIRECTORY).and_then(|directory| directory.lock().map(|()| directory));
        let lock = lock.with_context(|| format!("cannot lock {SETTINGS_DIRECTORY}"))?;
        let record = files::load(&record_path());
        let record = record.with_context(|| format!("repair or delete {}", record_path().display()))?;
        Ok(Self { existed: record.is_some(), record: record.unwrap_or_default(), _lock: lock })
    }

    pub(crate) fn save(&self) -> Result<()> {
        Ok(files::store(&record_path(), &self.record, Durability::Durable)?)
    }

    /// Writes the template of skep.env, unless there is such a file.
    pub(crate) fn create_settings_template(&self) -> Result<()> {
        let path = Path::new(SETTINGS_DIRECTORY).join("skep.env");
        if fs::symlink_metadata(&path).is_err() {
            // A proxy's address may hold a password.
            files::replace(&path, include_bytes!("data/skep.env"), 0o600, Durability::Durable)?;
        }
        Ok(())
    }

    /// Removes the record, and with `purge` the operator's settings.
    pub(crate) fn remove_install_record(self, purge: bool) -> Result<()> {
        if purge {
            return Ok(files::remove_tree(Path::new(SETTINGS_DIRECTORY))?);
        }
        files::remove_replaced(&record_path())?;
        // It stays if it has settings.
        fs::remove_dir(SETTINGS_DIRECTORY).ok();
        Ok(())
    }
}

fn record_path() -> PathBuf {
    Path::new(SETTINGS_DIRECTORY).join("installed.json")
}
