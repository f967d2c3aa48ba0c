//! Finds what earlier releases have stored in another place, or have not recorded.

use std::fs;
use std::path::{Path, PathBuf};

use crate::files;
use crate::records::roots::{ContainerPaths, Roots};

/// The file of a log in the plain format. Earlier releases stored every driver's log at the `json-file` path; such a log continues there.
pub(crate) fn plain_log_file(paths: &ContainerPaths) -> PathBuf {
    let (plain_path, old_path) = (paths.plain_log_file(), paths.log());
    if !plain_path.exists() && old_path.exists() { old_path } else { plain_path }
}

impl Roots {
    /// Infers the data root that owns the run directory when the `data-root` link is missing. Version 0.2.0 did not create that link.
    pub(crate) fn root_without_link(&self) -> Option<PathBuf> {
        match self.started_containers().next() {
            Some(_) => self.root_of_started_containers(),
            None => self.root_of_agent(),
        }
    }

    /// Finds the running agent's data root from its open files: an agent keeps `ROOT/swarm.lock` open.
    fn root_of_agent(&self) -> Option<PathBuf> {
        let pid: u32 = fs::read_to_string(self.run_root.join("swarm/agent.pid")).ok()?.trim().parse().ok()?;
        let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
        let mut paths = descriptors.filter_map(|entry| fs::read_link(entry.path()).ok());
        paths.find(|path| path.ends_with("swarm.lock"))?.parent().map(Path::to_owned)
    }

    /// Infers the data root from a started container's launch file, which has the path of its writable layer, `ROOT/containers/ID/upper`.
    fn root_of_started_containers(&self) -> Option<PathBuf> {
        // Report no conflict if any started container belongs to `self.root`, even if others belong to a different data directory. A
        // conflict error would prevent the user from stopping those containers.
        if self.started_containers().any(|paths| paths.directory.exists()) {
            return None;
        }
        self.started_containers().find_map(|paths| {
            let launch_config = files::load_json::<serde_json::Value>(&paths.launch_file()).ok()??;
            let upper_dir = Path::new(launch_config["container"]["rootfs"]["upper"].as_str()?);
            upper_dir.ancestors().nth(3).filter(|_| upper_dir.exists()).map(Path::to_owned)
        })
    }
}
