//! Verifies a backup: restores it into scratch volumes, and runs a command on them in a container that reaches nothing else.
//!
//! The container and the scratch volumes belong to the volume operation, and are removed when it ends.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use skep_cluster_api::RestoreItem;
use skep_common::error::{Error, Result};
use skep_runtime::config::{ContainerConfig, HealthCheck, LogConfig, MountSpec, MountType, NetworkMode};
use skep_runtime::{LogOptions, Runtime, StartOptions, VolumeOperation};
use skep_volumes::Progress;

use super::check_not_cancelled;
use super::repository::RepositoryClient;
use super::restore::Destination;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The size limit of the command's output. It is small because the output is stored in the swarm's state.
const OUTPUT_BYTES_MAX: usize = 4000;

/// Verifies one backup by restoring it into scratch volumes and running a command on them.
pub(crate) struct Verifier<'a> {
    pub(crate) runtime: &'a Runtime,
    pub(crate) operation: &'a VolumeOperation,
    pub(crate) items: &'a [RestoreItem],
    /// The configuration of a container that mounts the real volumes. The isolated verification container is derived from it.
    pub(crate) template: ContainerConfig,
    /// The contents of the secret and config files that the container configuration in `template` mounts.
    pub(crate) contents: &'a [Vec<u8>],
    pub(crate) command: &'a [String],
    pub(crate) timeout: Option<Duration>,
    pub(crate) progress: &'a Progress,
}

impl Verifier<'_> {
    /// Returns the command's exit code and the end of its output.
    pub(crate) fn run(&self, repository: &mut RepositoryClient) -> Result<(i32, String)> {
        if self.command.is_empty() {
            return Err(Error::bad_argument("a verification needs a command: pass it after --"));
        }
        let names = Vec::from_iter((0..self.items.len()).map(|index| self.operation.scratch_volume_name(index)));
        let scratch_volumes =
            self.items.iter().map(|item| item.volume.as_str()).zip(names.iter().map(String::as_str)).collect();
        let config = isolate(self.template.clone(), &scratch_volumes, self.command)?;
        let id = self.operation.start_scratch()?;
        // Create the verification container before downloading the backup, so that an invalid image fails early. The container also
        // references the temporary volumes, which protects them from being pruned.
        self.runtime.create(&ContainerConfig {
            id: Some(id.clone()),
            name: Some(format!("verify-{id:.12}")),
            ..config
        })?;
        for (name, item) in names.iter().zip(self.items) {
            let destination = Destination::new(self.runtime.volumes(), self.operation, name, false)?;
            destination.download(repository, &[], &RestoreItem { is_fork: true, ..item.clone() })?;
            destination.staging.install(false)?;
        }
        self.runtime.start_with(&id, StartOptions { contents: self.contents, lease: None })?;
        Ok((self.wait_for_exit(&id)?, self.read_output(&id)?))
    }

    fn wait_for_exit(&self, container_id: &str) -> Result<i32> {
        let start_time = Instant::now();
        loop {
            check_not_cancelled(self.progress)?;
            let (_, state) = self.runtime.record(container_id)?;
            if !state.status.is_active() {
                return Ok(state.exit_code);
            }
            if let Some(timeout) = self.timeout.filter(|timeout| start_time.elapsed() > *timeout) {
                let message = format!(
                    "the command timed out after {timeout:?}: raise --timeout\n{}",
                    self.read_output(container_id)?
                );
                return Err(Error::conflict(message.trim_end()));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn read_output(&self, container_id: &str) -> Result<String> {
        let mut output_tail = Vec::new();
        for entry in
            self.runtime.logs(container_id, LogOptions { tail: Some(OUTPUT_BYTES_MAX), ..LogOptions::default() })?
        {
            output_tail.extend(entry?.line);
            output_tail.drain(..output_tail.len().saturating_sub(OUTPUT_BYTES_MAX));
        }
        Ok(String::from_utf8_lossy(&output_tail).replace(|it: char| it.is_control() && !matches!(it, '\n' | '\t'), " "))
    }
}

/// A writable volume mount. Only an anonymous volume is filled from the image, so that the image's files are not mistaken for restored
/// files.
pub(super) fn volume_mount(name: &str, subpath: &str, target: &str) -> MountSpec {
    let (name, subpath) = (name.to_owned(), subpath.to_owned());
    let no_copy = !name.is_empty();
    let kind = MountType::Volume { name, no_copy, labels: BTreeMap::new(), options: BTreeMap::new(), subpath };
    MountSpec { kind, target: target.to_owned(), read_only: false }
}

/// Copies from `base_config` only the container settings that give no access to the host, the network or live data. Volumes without a
/// snapshot become anonymous.
fn isolate(
    base_config: ContainerConfig,
    scratch_volumes: &BTreeMap<&str, &str>,
    command: &[String],
) -> Result<ContainerConfig> {
    let is_restored = |mount: &MountSpec| matches!(&mount.kind, MountType::Volume { name, .. } if scratch_volumes.contains_key(name.as_str()));
    if !base_config.mounts.iter().any(is_restored) {
        return Err(Error::bad_argument("the container would mount none of the restored volumes"));
    }
    let mounts = base_config.mounts.into_iter().filter_map(|mount| match &mount.kind {
        MountType::Bind { .. } => None,
        MountType::Volume { name, subpath, .. } => Some(match scratch_volumes.get(name.as_str()) {
            Some(name) => volume_mount(name, subpath, &mount.target),
            None => volume_mount("", "", &mount.target),
        }),
        _ => Some(mount),
    });
    let log_options = [("max-size", "1m"), ("max-file", "2")].map(|(key, value)| (key.to_owned(), value.to_owned()));
    Ok(ContainerConfig {
        entrypoint: Some(command.to_vec()),
        mounts: mounts.collect(),
        network: NetworkMode::None,
        health: Some(HealthCheck { test: vec!["NONE".to_owned()], ..HealthCheck::default() }),
        log: LogConfig { driver: "json-file".to_owned(), options: log_options.into() },
        image: base_config.image,
        env: base_config.env,
        working_dir: base_config.working_dir,
        user: base_config.user,
        group_add: base_config.group_add,
        hostname: base_config.hostname,
        init: base_config.init,
        memory_files: base_config.memory_files,
        secret_env: base_config.secret_env,
        limits: base_config.limits,
        ulimits: base_config.ulimits,
        shm_size: base_config.shm_size,
        cap_add: base_config.cap_add,
        cap_drop: base_config.cap_drop,
        security_opt: base_config.security_opt,
        userns_mode: base_config.userns_mode,
        ..ContainerConfig::default()
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn backup_verification_container_cannot_reach_live_data() {
        let bind = serde_json::from_str(r#"{"type": "bind", "source": "/srv", "target": "/srv"}"#).unwrap();
        let template = ContainerConfig {
            mounts: vec![volume_mount("data", "pg", "/data"), volume_mount("cache", "part", "/cache"), bind],
            network: NetworkMode::Host,
            pid_mode: "host".to_owned(),
            privileged: true,
            user: Some("postgres".to_owned()),
            ..ContainerConfig::default()
        };
        let config = isolate(template.clone(), &[("data", "scratch")].into(), &[]).unwrap();
        assert_eq!(config.mounts, [volume_mount("scratch", "pg", "/data"), volume_mount("", "", "/cache")]);
        assert!(config.network == NetworkMode::None && config.pid_mode.is_empty() && !config.privileged);
        assert_eq!(config.user, template.user);
        assert!(isolate(template, &[("other", "scratch")].into(), &[]).is_err());
    }
}
