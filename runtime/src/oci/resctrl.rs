//! Intel RDT cache and memory bandwidth allocation (`linux.intelRdt`), through a group in the kernel's resctrl file
//! system. The group belongs to the container, unless the bundle names one, which is not removed.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use oci_spec::runtime::{Linux, LinuxIntelRdt};
use skep_common::files::{FileError, read_mount_table};

use super::error::{Error, Result};

/// The resctrl group that an OCI bundle requests.
#[derive(Debug)]
struct Group {
    path: PathBuf,
    /// The OCI bundle names the resctrl group, so other containers may share it.
    is_named: bool,
    /// The lines for the resctrl group's `schemata` file.
    shares: Vec<String>,
    /// The monitoring group that counts only this container's usage.
    counter: Option<PathBuf>,
}

/// Moves this process, and so its children, into the resctrl group that the OCI bundle requests, if any.
///
/// # Errors
/// The kernel lacks resctrl, or the group exists with different schemata.
pub(super) fn join_resctrl_group(container_id: &str, linux: &Linux) -> Result<()> {
    match requested_group(container_id, linux)? {
        Some(group) => group.join_resctrl_group(),
        None => Ok(()),
    }
}

/// Like `join_resctrl_group`, for an exec process. The group's schemata are not checked, because they may have been changed on purpose.
///
/// # Errors
/// The process cannot join the group.
pub(super) fn join_existing_group(id: &str, linux: &Linux) -> Result<()> {
    match requested_group(id, linux)?.filter(|group| group.path.exists()) {
        Some(group) => group.add_current_process(),
        None => Ok(()),
    }
}

/// Removes the resctrl groups created for a container that has no processes left.
pub(super) fn remove_groups(id: &str, linux: &Linux) -> Result<()> {
    // If the `linux.intelRdt` settings are absent or cannot be resolved to a resctrl group, `create` cannot have made one, so there is
    // nothing to remove.
    let Ok(Some(resctrl_group)) = requested_group(id, linux) else { return Ok(()) };
    let created_groups = resctrl_group.counter.iter().chain((!resctrl_group.is_named).then_some(&resctrl_group.path));
    for path in created_groups {
        match fs::remove_dir(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(file_error("remove", path)(error)),
            _ => {}
        }
    }
    Ok(())
}

fn requested_group(id: &str, linux: &Linux) -> Result<Option<Group>> {
    let Some(rdt_spec) = linux.intel_rdt().as_ref().filter(|rdt_spec| **rdt_spec != LinuxIntelRdt::default()) else {
        return Ok(None);
    };
    let Some(resctrl) = read_mount_table("/proc/self")?.into_iter().find(|entry| entry.fs_type == "resctrl") else {
        return Err(Error::NotSupported("linux.intelRdt on a host without a mounted resctrl file system".to_owned()));
    };
    Group::from_spec(id, rdt_spec, &resctrl.point).map(Some)
}

fn file_error(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Error {
    move |error| FileError::context(action, path)(error).into()
}

impl Group {
    fn from_spec(id: &str, rdt_spec: &LinuxIntelRdt, root: &Path) -> Result<Self> {
        let clos_name = rdt_spec.clos_id().as_deref().filter(|name| !name.is_empty());
        if let Some(name) = clos_name.filter(|name| name.contains('/') || name.starts_with('.')) {
            return Err(Error::Invalid(format!("invalid linux.intelRdt.closID {name:?}")));
        }
        let path = root.join(clos_name.unwrap_or(id));
        let schemes = [rdt_spec.l3_cache_schema(), rdt_spec.mem_bw_schema()];
        let schemata_lines = match rdt_spec.schemata().as_deref().unwrap_or_default() {
            [] => schemes.into_iter().flatten().flat_map(|text| text.lines()).map(str::to_owned).collect(),
            lines => lines.to_vec(),
        };
        let is_monitored = *rdt_spec.enable_monitoring() == Some(true);
        let monitor_group = is_monitored.then(|| path.join("mon_groups").join(id));
        Ok(Self { path, is_named: clos_name.is_some(), shares: schemata_lines, counter: monitor_group })
    }

    fn join_resctrl_group(&self) -> Result<()> {
        // Create the resctrl group, unless the OCI spec names a group (`closID`) but defines no cache or bandwidth allocation (schemata)
        // for it. Such a group must already exist.
        if (!self.is_named || !self.shares.is_empty()) && create_directory_if_missing(&self.path)? {
            let schemata_path = self.path.join("schemata");
            let write_result = self.shares.iter().try_for_each(|line| fs::write(&schemata_path, format!("{line}\n")));
            if let Err(error) = write_result {
                fs::remove_dir(&self.path).ok();
                return Err(file_error("write", schemata_path)(error));
            }
        } else {
            self.check_schemata()?;
        }
        if let Some(monitor_group) = &self.counter {
            create_directory_if_missing(monitor_group)?;
        }
        self.add_current_process()
    }

    fn add_current_process(&self) -> Result<()> {
        for directory in [Some(&self.path), self.counter.as_ref()].into_iter().flatten() {
            let tasks = directory.join("tasks");
            // Writing 0 to the resctrl `tasks` file adds the writing process to the group.
            fs::write(&tasks, "0\n").map_err(file_error("write", tasks))?;
        }
        Ok(())
    }

    /// Checks an existing group's schemata, which its other users rely on.
    fn check_schemata(&self) -> Result<()> {
        let schemata_path = self.path.join("schemata");
        let text = fs::read_to_string(&schemata_path).map_err(file_error("read", schemata_path))?;
        let current_entries: Vec<_> = text.lines().flat_map(parse_schemata_line).collect();
        match self
            .shares
            .iter()
            .find(|line| parse_schemata_line(line).iter().any(|entry| !current_entries.contains(entry)))
        {
            Some(mismatched_line) => {
                Err(Error::Invalid(format!("the schemata of {} do not match {mismatched_line:?}", self.path.display())))
            }
            None => Ok(()),
        }
    }
}

/// Creates the directory if it is missing. Returns whether it was created.
fn create_directory_if_missing(path: &Path) -> Result<bool> {
    match fs::create_dir(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
        Err(error) => Err(file_error("create", path)(error)),
    }
}

/// Parses a schemata line into (resource, domain, value), without the kernel's padding of spaces and zeros.
fn parse_schemata_line(line: &str) -> Vec<(&str, &str, &str)> {
    let Some((resource, entries)) = line.split_once(':') else { return Vec::new() };
    let entries = entries.split(';').filter_map(|entry| entry.split_once('='));
    entries.map(|(domain, value)| (resource.trim(), domain.trim(), value.trim().trim_start_matches('0'))).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;

    fn join(root: &Path, requested: Value) -> Result<()> {
        Group::from_spec("box", &serde_json::from_value(requested).unwrap(), root)?.join_resctrl_group()
    }

    #[test]
    fn container_joins_a_dedicated_or_the_named_resctrl_group() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        join(root, json!({ "l3CacheSchema": "L3:0=f" })).unwrap();
        assert_eq!(fs::read_to_string(root.join("box/schemata")).unwrap(), "L3:0=f\n");
        assert_eq!(fs::read_to_string(root.join("box/tasks")).unwrap(), "0\n");
        // A named group must either exist or come with schemata.
        join(root, json!({ "closID": "fast" })).unwrap_err();
        join(root, json!({ "closID": "fast", "schemata": ["MB:0=70"] })).unwrap();
        fs::write(root.join("fast/schemata"), "    MB:0= 70;1=100\n    L3:0=0ff\n").unwrap();
        join(root, json!({ "closID": "fast" })).unwrap();
        join(root, json!({ "closID": "fast", "memBwSchema": "MB:0=70", "l3CacheSchema": "L3:0=ff" })).unwrap();
        let error = join(root, json!({ "closID": "fast", "memBwSchema": "MB:0=50" })).unwrap_err().to_string();
        assert!(error.contains("do not match \"MB:0=50\""), "{error}");
        join(root, json!({ "closID": "../fast" })).unwrap_err();
        // Exec processes join the init process's group, even if its schemata have changed since.
        fs::write(root.join("fast/tasks"), "").unwrap();
        let changed = serde_json::from_value(json!({ "closID": "fast", "memBwSchema": "MB:0=50" })).unwrap();
        Group::from_spec("box", &changed, root).unwrap().add_current_process().unwrap();
        assert_eq!(fs::read_to_string(root.join("fast/tasks")).unwrap(), "0\n");
    }

    #[test]
    fn intel_rdt_monitoring_creates_a_monitoring_group() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("fast/mon_groups")).unwrap();
        fs::write(root.path().join("fast/schemata"), "").unwrap();
        join(root.path(), json!({ "closID": "fast", "enableMonitoring": true })).unwrap();
        assert!(root.path().join("fast/mon_groups/box/tasks").exists());
    }
}
