//! `start`: gives a container its network and its files, and hands it to a new shim.
//!
//! Called by `cli` and the swarm's executor, from any thread. The container's lock is held from before the first change
//! until the shim has recorded itself in state.json. The lock's descriptor is passed to the shim, so that a kill never
//! leaves the container both unlocked and without a recorded shim.

use super::port_ranges::PortRanges;
use crate::records::state::SHIM_TRANSITION_TIMEOUT;
use std::io::{self, BufRead, BufReader, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use skep_common::signal;
use skep_image::ImageId;
use skep_net::{DnsPorts, SandboxId};

use crate::cdi;
use crate::docker_paths::{Source, activator};
use crate::error::{Error, Result};
use crate::error_chain::DisplayChain;
use crate::files::{self, Durability, FileLock};
use crate::kernel::helper::Helper;
use crate::kernel::process::ProcessId;
use crate::kernel::secret_files::ContentsMemfd;
use crate::kernel::selinux::{self, Labels};
use crate::kernel::{
    self, AppArmor, CgroupPath, Contents, FileBind, KernelConfig, Layers, Mount, MountKind, Namespace, Namespaces,
    Rootfs, Seccomp, descriptors, process,
};
use crate::launch::Launch;
use crate::lifecycle::create::ensure_bind_sources;
use crate::lifecycle::hosts::{self, Dns, Hosts, Resolver};
use crate::lifecycle::links::LinkedContainer;
use crate::lifecycle::network::JoinedNetworks;
use crate::logs::attributes::ContainerInfo;
use crate::logs::settings::{self, LogSettings};
use crate::records::config::MountType;
use crate::records::config::{self, ContainerRecord, NetworkMode};
use crate::records::resolve;
use crate::records::roots::ContainerPaths;
use crate::records::state::ContainerState;
use crate::records::transitions::Operation;
use crate::runtime::Runtime;
use crate::streams::attach::Attach;
use crate::streams::control::{self, StartReport, StartRequest};
use crate::streams::early_attach;
use crate::streams::session::Session;

/// How often to check that a shim that has not reported yet is still alive.
const SHIM_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Start parameters that are never written to disk.
#[derive(Debug, Clone, Copy, Default)]
pub struct StartOptions<'a> {
    /// The contents of the container's `memory_files`, then the values of its `secret_env`.
    pub contents: &'a [Vec<u8>],
    /// The container stops by itself after this time, as with [`Runtime::lease`].
    pub lease: Option<Duration>,
}

impl Runtime {
    /// Starts a container, and returns warnings once its process runs. Does nothing if it is already running.
    ///
    /// # Errors
    /// [`Error::Start`] with Docker's message and exit code; [`Error::StartPaused`].
    pub fn start(&self, name_or_id: &str) -> Result<Vec<String>> {
        self.start_with(name_or_id, StartOptions::default())
    }

    /// Starts a container like `start`, with parameters that only the caller has.
    ///
    /// # Errors
    /// Same errors as [`Runtime::start`].
    pub fn start_with(&self, name_or_id: &str, options: StartOptions<'_>) -> Result<Vec<String>> {
        Ok(self.start_unless_running(name_or_id, None, false, options)?.warnings)
    }

    /// Starts a container and connects to its streams before its program runs: nothing it prints
    /// is missed.
    ///
    /// # Errors
    /// Same errors as [`Runtime::start`].
    pub fn start_attached(&self, name_or_id: &str, attach: Attach) -> Result<Session> {
        match self.start_unless_running(name_or_id, Some(attach), false, StartOptions::default())?.session {
            Some(session) => Ok(session),
            None => self.attach(name_or_id, attach),
        }
    }

    /// Waits for a start that is under way to succeed or fail. The shim completes a start even if its command was killed.
    ///
    /// # Errors
    /// The container does not exist, or stays busy.
    pub fn wait_for_pending_start(&self, name_or_id: &str) -> Result<()> {
        let id = self.resolve(name_or_id)?;
        let _lock = self.lock_container(&id)?;
        self.wait_for_stable_state(&id).map(drop)
    }

    /// Starts a container, unless it runs already.
    pub(crate) fn start_unless_running(
        &self,
        name_or_id: &str,
        attach: Option<Attach>,
        is_restart: bool,
        StartOptions { contents: secret_contents, lease }: StartOptions<'_>,
    ) -> Result<Launched> {
        let request = StartRequest {
            restarted: is_restart,
            lease_until_ms: lease.map(process::boot_deadline_ms),
            ..StartRequest::default()
        };
        let id = self.resolve(name_or_id)?;
        let lock = self.lock_container(&id)?;
        self.repair_locked_container(&id)?;
        let not_found_error = || Error::NoSuchContainer(name_or_id.to_owned());
        let status = self.wait_for_stable_state(&id)?.ok_or_else(not_found_error)?.status;
        if status.is_started() {
            return Ok(Launched::default());
        }
        Operation::Start.check_allowed_in_status(status, name_or_id)?;
        let (mut record, state) = self.load_record_and_state(&id)?.ok_or_else(not_found_error)?;
        if record.config.memory_files.len() + record.config.secret_env.len() != secret_contents.len() {
            return Err(Error::FilesMissing(name_or_id.to_owned()));
        }
        if record.is_task() && state.started_at.is_some() {
            return Err(Error::TaskRunsOnce(name_or_id.to_owned()));
        }
        for (name, value) in record.config.secret_env.iter().zip(&secret_contents[record.config.memory_files.len()..]) {
            validate_secret_variable(name, value)?;
        }
        let unresolved_record =
            if state.started_at.is_none() { self.resolve_short_prefixes(&mut record)? } else { None };
        let attach = attach.map(|attach| Attach { stdin: attach.stdin && record.config.stdin_open, ..attach });
        tracing::info!(container.id = %id, "starting");
        let start_result = self.prepare_start(&record).and_then(|dns_sockets| {
            let contents_memfd = ContentsMemfd::new(secret_contents).map_err(Error::syscall_error("memfd_create"))?;
            let denials = self.selinux_denials(&record);
            match self.spawn_shim(&record, &lock, attach, dns_sockets, contents_memfd, request) {
                Ok((stream, warnings)) => Ok((stream, [warnings, denials].concat())),
                // The program or its working directory may be on a mount to which SELinux denies access.
                Err(Error::Start { name, message, exit_code }) => {
                    Err(Error::Start { name, message: [vec![message], denials].concat().join("; "), exit_code })
                }
                Err(error) => Err(error),
            }
        });
        match start_result {
            Ok((stream, mut warnings)) => {
                if record.config.network == NetworkMode::Endpoints {
                    warnings.extend(self.net().take_legacy_firewall_warning());
                }
                let Some((socket, attach)) = stream.zip(attach) else {
                    return Ok(Launched { session: None, warnings });
                };
                let shim = self.recorded_shim_process(&id);
                let session = Session::for_container(self.clone(), id, shim, socket)?;
                let session = session.with_settings(record.config.tty, attach.stdin, warnings.clone());
                Ok(Launched { session: Some(session), warnings })
            }
            Err(error) => {
                // Before the next attempt, the user may create a network whose name was read as an ID prefix.
                if let Some(unresolved_record) = unresolved_record
                    && let Err(failure) =
                        files::store_json(&self.container_paths(&id).config_file(), &unresolved_record)
                {
                    tracing::warn!(container.id = %id, error = %DisplayChain(&failure), "cannot restore the network names after a failed start");
                }
                Err(self.clean_up_failed_start(&record, error))
            }
        }
    }

    /// Cleans up after a failed start and records the failure in `state.json`. The caller holds the lock.
    fn clean_up_failed_start(&self, record: &ContainerRecord, error: Error) -> Error {
        let is_temporary = match &error {
            Error::Network(cause) => matches!(**cause, skep_net::Error::OverlayNotHere { .. }),
            other => matches!(other, Error::VolumeBusy { .. }) && record.is_task(),
        };
        let error = match error {
            Error::Start { .. } => error,
            // The error is temporary: an overlay network is not set up yet, or a volume is locked. Clean up and return the error unchanged,
            // because the caller will retry the start.
            _ if is_temporary && !record.config.auto_remove => {
                if let Err(failure) = self.tear_down_container(&record.id, false) {
                    tracing::warn!(container.id = %record.id, error = %DisplayChain(&failure), "cannot fully clean up after a failed start");
                }
                return error;
            }
            other => Error::Start {
                name: record.name.clone(),
                message: DisplayChain(&other).to_string(),
                // Use an exit code of at least 125, which means that this container could not be started. An error with exit code 1 would
                // be about another container, whose namespaces this one tried to join.
                exit_code: other.exit_code().max(125),
            },
        };
        let Error::Start { message, exit_code, .. } = &error else { return error };
        // The shim has already removed an auto-remove container and its kernel resources.
        if !self.container_paths(&record.id).config_file().exists() {
            return error;
        }
        if let Err(failure) = self.tear_down_container(&record.id, record.config.auto_remove) {
            tracing::warn!(container.id = %record.id, error = %DisplayChain(&failure), "cannot fully clean up after a failed start");
        }
        if !record.config.auto_remove {
            let mut state = self.load_container_state(&record.id).ok().flatten().unwrap_or_default();
            state.error.clone_from(message);
            state.exit_code = *exit_code;
            state.shim = None;
            state.init = None;
            state.store(&self.container_paths(&record.id), Durability::Durable).ok();
        }
        early_attach::reject_waiting_clients(self.roots(), &record.id);
        error
    }

    /// Prepares what must exist before the shim starts: network, files, launch.json.
    fn prepare_start(&self, record: &ContainerRecord) -> Result<Option<DnsSockets>> {
        let cgroup = self.container_cgroup_path(record);
        kernel::check_host(&cgroup)?;
        let paths = self.container_paths(&record.id);
        for directory in [&paths.bundle(), &paths.libcontainer_state_dir(), &self.roots().seccomp_cache_dir()] {
            files::make_directory(directory)?;
        }
        ensure_bind_sources(self.roots(), &record.mounts)?;
        let labels = self.selinux_labels(record)?;
        self.start_api_socket_if_mounted(record, labels.as_ref())?;
        // The leader decides between two tasks.
        self.check_sole_writer(record, |other| other.is_task() != record.is_task())?;
        self.mount_volumes(record)?;
        self.refresh_owned_volumes(record)?;
        let linked = self.linked_containers(record)?;
        self.check_shared_id_ranges_match(record)?;
        self.check_overlays(record)?;
        let joined_networks = self.join_networks(record)?;
        joined_networks.sandbox.iter().for_each(|sandbox| self.journal().record_endpoint_events("connect", sandbox));
        let shared_hostname =
            joined_networks.shared.as_ref().and_then(|shared_network| shared_network.hostname.clone());
        let hostname = shared_hostname.unwrap_or_else(|| self.container_hostname(record));
        labels.iter().try_for_each(|labels| self.label_files(record, labels))?;
        self.write_etc_network_files(record, &joined_networks, &linked, &hostname)?;
        let mut launch_config = self.build_launch_config(record, &joined_networks, cgroup, &hostname)?;
        if let Some(labels) = labels {
            (launch_config.container.label, launch_config.container.rootfs.label) = (labels.process, labels.files);
        }
        let link_env: Vec<String> = linked.into_iter().flat_map(|linked| linked.variables).collect();
        let process = &mut launch_config.container.process;
        process.env = resolve::merge_variables(&process.env, &link_env);
        self.update_linking_hosts_files(record, &joined_networks);
        let dns_sockets = match (&launch_config.dns, &joined_networks.sandbox) {
            (Some(_), Some(sandbox)) => Some(self.open_and_redirect_dns_sockets(&record.id, &sandbox.namespace)?),
            _ => None,
        };
        if dns_sockets.is_none() {
            launch_config.dns = None;
        }
        launch_config.store(&paths)?;
        self.journal().record_volume_mount_events(record);
        Ok(dns_sockets)
    }

    fn open_and_redirect_dns_sockets(&self, id: &str, namespace: &Path) -> Result<DnsSockets> {
        let sockets = DnsSockets::open(namespace)?;
        self.net().redirect_dns(&SandboxId::new(id)?, sockets.ports)?;
        Ok(sockets)
    }

    pub(crate) fn container_cgroup_path(&self, record: &ContainerRecord) -> CgroupPath {
        let parent = record.config.cgroup_parent.as_ref().unwrap_or(&self.roots().cgroup_parent);
        CgroupPath { parent: parent.clone(), name: record.id.clone() }
    }

    /// The container's host name.
    pub(crate) fn container_hostname(&self, record: &ContainerRecord) -> String {
        let default_hostname = || skep_common::names::short_id(&record.id).to_owned();
        match &record.config.hostname {
            Some(hostname) => hostname.clone(),
            None if record.config.network == NetworkMode::Host || record.config.uts_mode == "host" => {
                nix::unistd::gethostname()
                    .ok()
                    .and_then(|name| name.into_string().ok())
                    .unwrap_or_else(default_hostname)
            }
            None => default_hostname(),
        }
    }

    fn write_etc_network_files(
        &self,
        record: &ContainerRecord,
        joined_networks: &JoinedNetworks,
        linked: &[LinkedContainer],
        hostname: &str,
    ) -> Result<()> {
        let (paths, config) = (self.container_paths(&record.id), &record.config);
        let write_file = |path: PathBuf, text: &str| files::replace_file_without_sync(&path, text.as_bytes(), 0o644);
        write_file(paths.hostname(), &format!("{hostname}\n"))?;
        let host_network = config.network == NetworkMode::Host;
        let base_hosts = host_network.then(|| std::fs::read_to_string("/etc/hosts").unwrap_or_default());
        let names = hosts::own_host_names(hostname, config.domainname.as_deref());
        let entries = joined_networks.addresses(config).into_iter().map(|address| (address, names.clone()));
        let entries = linked.iter().map(|linked| (linked.address, linked.names.clone())).chain(entries).collect();
        let hosts_inputs = Hosts { extra: &config.extra_hosts, host_gateway: joined_networks.host_gateway, entries };
        write_file(paths.hosts(), &hosts::render_hosts_file(base_hosts.as_deref(), &hosts_inputs))?;
        write_file(paths.resolv_conf(), &self.build_resolv_conf(record, joined_networks.has_dns_network()))
    }

    /// Builds a container's `/etc/resolv.conf`, depending on whether its networks resolve container names.
    pub(crate) fn build_resolv_conf(&self, record: &ContainerRecord, resolves_names: bool) -> String {
        let config = &record.config;
        let dns = Dns { servers: &config.dns, search: &config.dns_search, options: &config.dns_options };
        let resolver = match (config.network == NetworkMode::Host, resolves_names) {
            (true, _) => Resolver::Host,
            (false, true) => Resolver::Embedded,
            (false, false) => Resolver::Filtered,
        };
        let read_file = |path: &str| std::fs::read_to_string(path).ok();
        let host_conf = read_file("/etc/resolv.conf").unwrap_or_default();
        // systemd-resolved's stub listens only on the host's loopback; this file lists its upstream servers.
        let read_upstream = || read_file("/run/systemd/resolve/resolv.conf");
        let source_conf = match resolver {
            Resolver::Filtered if hosts::is_systemd_resolved_stub(&host_conf) => read_upstream().unwrap_or(host_conf),
            _ => host_conf,
        };
        hosts::render_resolv_conf(&source_conf, &dns, resolver)
    }

    fn build_launch_config(
        &self,
        record: &ContainerRecord,
        joined_networks: &JoinedNetworks,
        cgroup: CgroupPath,
        hostname: &str,
    ) -> Result<Launch> {
        let (config, resolved_config) = (&record.config, &record.resolved);
        let security_options = resolve::parse_security_options(config)?;
        let paths = self.container_paths(&record.id);
        let [masked_paths, read_only_paths] = security_options.system_paths(config);
        let (namespaces, joined_processes) = self.resolve_container_namespaces(record, joined_networks)?;
        let has_private_uts = namespaces.uts == Namespace::Private;
        let mut container = KernelConfig {
            id: record.id.clone(),
            state_dir: paths.libcontainer_state_dir(),
            filter_dir: self.roots().seccomp_cache_dir(),
            rootfs: self.build_rootfs_config(record)?,
            process: resolve::build_main_process(config, resolved_config, hostname)?,
            // As in Docker: the PID namespace of the host or of another container already has an init.
            init: config.init == Some(true) && namespaces.pid == Namespace::Private,
            hostname: has_private_uts.then(|| hostname.to_owned()),
            domainname: config.domainname.clone().filter(|_| has_private_uts),
            namespaces,
            mounts: self.build_kernel_mounts(record)?,
            files: self.etc_file_bind_mounts(record, joined_networks.shared.as_ref().map(|shared| &*shared.files)),
            memory_files: config.memory_files.clone(),
            contents: Contents::default(),
            shm: self.prepare_dev_shm(record)?,
            masked_paths,
            read_only_paths,
            seccomp: match (security_options.seccomp, config.privileged) {
                (Some(Seccomp::Default), true) => kernel::seccomp::default_profile()?,
                (Some(profile), _) => profile,
                (None, true) => Seccomp::Unconfined,
                (None, false) => Seccomp::Default,
            },
            apparmor: security_options.apparmor.unwrap_or(match config.privileged {
                true => AppArmor::Unconfined,
                false => AppArmor::Default,
            }),
            label: String::new(),
            devices: kernel::expand_devices(&config.devices)?,
            device_nodes: Vec::new(),
            hooks: Vec::new(),
            privileged: config.privileged,
            writable_cgroups: security_options.writable_cgroups,
            resources: resolve::resolve_resource_limits(
                &config.limits,
                &config.device_rules,
                skep_common::procfs::processor_count(),
            )?,
            cgroup,
            sysctls: joined_networks.remaining_sysctls(config),
        };
        self.disable_idmap_for_host_volumes(record, &mut container.mounts)?;
        if !config.device_requests.is_empty() {
            cdi::inject_cdi_devices(&mut container, &config.device_requests, &self.devices())?;
        }
        let requested_ports = PortRanges::new(&resolved_config.ports, config.request.as_ref()).unpicked();
        Ok(Launch {
            version: config::VERSION,
            container,
            joined: joined_processes,
            restart: config.restart,
            auto_remove: config.auto_remove,
            release: Some(skep_common::release::CURRENT.to_owned()),
            is_task: record.is_task(),
            is_build_step: config.build_step.is_some(),
            stdin_open: config.stdin_open,
            stdin_once: config.stdin_once,
            stop_signal: signal::parse(&resolved_config.stop_signal)?,
            stop_timeout: resolved_config.stop_timeout,
            health: resolved_config.health.clone(),
            secret_env: config.secret_env.clone(),
            log: self.log_settings(record)?,
            dns: joined_networks.has_dns_network().then(|| joined_networks.dns_settings(self.net(), config)),
            resolv_conf: (!joined_networks.has_dns_network()).then(|| self.build_resolv_conf(record, false)),
            ports: joined_networks.host_ports(|_| true),
            ipv4_ports: joined_networks.host_ports(|port| port.is_ipv4_only(&requested_ports)),
        })
    }

    fn log_settings(&self, record: &ContainerRecord) -> Result<LogSettings> {
        let (config, resolved_config) = (&record.config, &record.resolved);
        let host = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()).unwrap_or_default();
        let container_info = ContainerInfo {
            id: &record.id,
            name: &record.name,
            image: &config.image,
            image_id: &record.image_id,
            created: record.created,
            entrypoint: &resolved_config.entrypoint,
            cmd: &resolved_config.cmd,
            env: &resolved_config.env,
            labels: &resolved_config.labels,
            host: &host,
        };
        settings::resolve_log_settings(
            &config.log,
            settings::readable_log_path(&config.log, &self.container_paths(&record.id)),
            container_info,
        )
    }

    pub(crate) fn build_rootfs_config(&self, record: &ContainerRecord) -> Result<Rootfs> {
        let paths = self.container_paths(&record.id);
        let (layers, upper, work) = match &record.config.build_step {
            Some(step) => (step.layers.clone(), step.upper(), step.directory.join("work")),
            None => {
                let mut layers = self.image_layers_by_id(&record.image_id)?;
                // Add skep's init layer as the lowest overlayfs layer. The image's files then take precedence over it, and its files do
                // not appear as changes made by the container.
                layers.names.push(self.ensure_init_layer(&paths)?.display().to_string());
                (layers, paths.overlay_upper_dir(), paths.overlay_work_dir())
            }
        };
        Ok(Rootfs {
            lower_base: layers.base,
            lower: layers.names,
            upper,
            work,
            merged: paths.rootfs(),
            read_only: record.config.read_only,
            volatile: record.config.auto_remove,
            label: String::new(),
        })
    }

    /// The base layer that Docker gives every container: `/.dockerenv`, `/etc/mtab` and the mount points. It is created
    /// atomically, because nothing may change below an overlay.
    fn ensure_init_layer(&self, paths: &ContainerPaths) -> Result<PathBuf> {
        let directory = self.roots().init_layer_dir();
        if !directory.exists() {
            let staging_directory = paths.directory.join("scaffold");
            files::remove_tree(&staging_directory)?;
            for name in ["etc", "dev", "proc", "sys"] {
                files::make_world_readable_directory(&staging_directory.join(name))?;
            }
            for name in ["etc/hostname", "etc/hosts", "etc/resolv.conf"] {
                files::replace_file_without_sync(&staging_directory.join(name), b"", 0o644)?;
            }
            files::replace_file_without_sync(&staging_directory.join(".dockerenv"), b"", 0o755)?;
            symlink("/proc/mounts", staging_directory.join("etc/mtab"))
                .map_err(Error::file_error("write to", &staging_directory))?;
            match std::fs::rename(&staging_directory, &directory) {
                // Another process created the init layer's directory first.
                Err(_) if directory.exists() => files::remove_tree(&staging_directory)?,
                rename_result => rename_result.map_err(Error::file_error("rename", staging_directory))?,
            }
        }
        Ok(directory)
    }

    /// Converts a container's mounts to their kernel-level configuration.
    pub(crate) fn build_kernel_mounts(&self, record: &ContainerRecord) -> Result<Vec<Mount>> {
        let socket = self.container_paths(&record.id).api_socket();
        let mut mount_points = record.mounts.clone();
        mount_points.retain_mut(|point| {
            let MountType::Bind { source, .. } = &mut point.kind else { return true };
            match self.roots().resolve_bind_source(source, point.read_only) {
                Source::Host => {}
                Source::Data(path) => *source = path,
                // A container that does not run has no socket.
                Source::ApiSocket if !socket.exists() => return false,
                Source::ApiSocket => source.clone_from(&socket),
            }
            true
        });
        let mut mounts = resolve::to_kernel_mounts(
            &mount_points,
            |name| self.volumes().data(name),
            |id| self.image_layers_by_id(id),
        )?;
        for mount in &mut mounts {
            if let MountKind::Bind { own_ids, .. } = &mut mount.kind {
                // A build stores its files with the container's IDs, as a volume does.
                *own_ids |= record.config.build_step.is_some();
            }
        }
        Ok(mounts)
    }

    /// The mounts and generated `/etc` files of a stopped container, for `cp`. Missing bind sources are created, as at a start.
    pub(crate) fn prepare_stopped_container_mounts(
        &self,
        record: &ContainerRecord,
    ) -> Result<(Vec<Mount>, Vec<FileBind>)> {
        ensure_bind_sources(self.roots(), &record.mounts)?;
        let mut mounts = self.build_kernel_mounts(record)?;
        self.disable_idmap_for_host_volumes(record, &mut mounts)?;
        Ok((mounts, self.etc_file_bind_mounts(record, None)))
    }

    fn start_api_socket_if_mounted(&self, record: &ContainerRecord, labels: Option<&Labels>) -> Result<()> {
        let mut bind_sources = record.mounts.iter().filter_map(|mount_point| match &mount_point.kind {
            MountType::Bind { source, .. } => Some((source, mount_point.read_only)),
            _ => None,
        });
        let socket_mount = bind_sources
            .find(|(source, read_only)| self.roots().resolve_bind_source(source, *read_only) == Source::ApiSocket);
        let Some((source, _)) = socket_mount else { return Ok(()) };
        let start_activator = || activator::start_socket_activator(self.roots(), &record.id, source);
        let Some(labels) = labels.filter(|labels| selinux::can_listen_as(&labels.process)) else {
            return start_activator();
        };
        // SELinux lets a container connect to a socket with the container's label, but not to one with the runtime's label.
        let socket = self.container_paths(&record.id).api_socket();
        selinux::with_socket_label(&labels.process, start_activator).map_err(Error::file_error("label", &socket))??;
        selinux::set_file_label(&socket, &labels.files).map_err(Error::file_error("label", &socket))
    }

    /// The layers of an image by its id.
    pub(crate) fn image_layers_by_id(&self, image_id: &str) -> Result<Layers> {
        let id: ImageId =
            image_id.parse().map_err(|_| Error::InvalidConfig(format!("invalid image id {image_id:?}")))?;
        let (base, names) = self.images().image(&id)?.overlay_lowers();
        Ok(Layers { base, names })
    }

    /// The bind mounts over the image's `/etc` files. A user mount at the same path takes precedence. `shared_files` are those of
    /// another container whose network this one shares.
    fn etc_file_bind_mounts(&self, record: &ContainerRecord, shared_files: Option<&[FileBind]>) -> Vec<FileBind> {
        let paths = self.container_paths(&record.id);
        let etc_files = [
            (paths.resolv_conf(), "/etc/resolv.conf"),
            (paths.hostname(), "/etc/hostname"),
            (paths.hosts(), "/etc/hosts"),
        ];
        let etc_files =
            etc_files.map(|(source, target)| FileBind { source, target: target.to_owned(), read_only: false });
        let generated_files = shared_files.unwrap_or(&etc_files).iter().cloned();
        let is_overridden = |file: &FileBind| {
            // As in BuildKit, a build step may write the image's own /etc/hostname.
            (record.config.build_step.is_some() && file.target == "/etc/hostname")
                || record.mounts.iter().any(|mount_point| mount_point.target == file.target)
        };
        // Mount the generated `/etc` files read-only if this container's root file system is read-only, even if they are shared from
        // another container.
        let with_rootfs_access = |file: FileBind| FileBind { read_only: record.config.read_only, ..file };
        generated_files.filter(|file| !is_overridden(file)).map(with_rootfs_access).collect()
    }

    /// The container's namespaces, and the processes whose namespaces it joins.
    fn resolve_container_namespaces(
        &self,
        record: &ContainerRecord,
        joined_networks: &JoinedNetworks,
    ) -> Result<(Namespaces, Vec<ProcessId>)> {
        let config = &record.config;
        let mut joined_processes = Vec::new();
        let mut namespace_for_mode = |mode: &str, kind: &str| -> Result<Namespace> {
            match mode.split_once(':') {
                _ if mode == "host" => Ok(Namespace::Host),
                Some(("container", namespace_owner)) => {
                    let (namespace_owner, state) = self.record(namespace_owner)?;
                    let kind_name = kind.to_uppercase();
                    let init_process = state
                        .init
                        .ok_or(Error::NamespaceUnavailable { kind: kind_name, container: namespace_owner.id })?;
                    joined_processes.push(init_process);
                    Ok(Namespace::Path(format!("/proc/{}/ns/{kind}", init_process.pid).into()))
                }
                _ if matches!(mode, "" | "private" | "shareable" | "none") => Ok(Namespace::Private),
                _ => Err(Error::InvalidConfig(format!("invalid {kind} mode: {mode}"))),
            }
        };
        let namespaces = Namespaces {
            network: joined_networks.namespace.clone(),
            pid: namespace_for_mode(&config.pid_mode, "pid")?,
            ipc: namespace_for_mode(&config.ipc_mode, "ipc")?,
            uts: namespace_for_mode(&config.uts_mode, "uts")?,
            cgroup: namespace_for_mode(&config.cgroupns_mode, "cgroup")?,
            user: record.resolved.own_ids,
        };
        Ok((namespaces, joined_processes))
    }

    /// Starts the shim and waits for its report.
    fn spawn_shim(
        &self,
        record: &ContainerRecord,
        lock: &FileLock,
        attach: Option<Attach>,
        dns: Option<DnsSockets>,
        contents_memfd: ContentsMemfd,
        start_request: StartRequest,
    ) -> Result<(Option<UnixStream>, Vec<String>)> {
        let spawn_error = |source| Error::SpawnShim { path: "/proc/self/exe".into(), source };
        let previous_shim = self.recorded_shim_process(&record.id);
        let (parent_socket, shim_socket) = UnixStream::pair().map_err(spawn_error)?;
        let attach_sockets = match attach {
            Some(attach) => {
                let (mut client_end, shim_end) = UnixStream::pair().map_err(spawn_error)?;
                control::send_request(&mut client_end, &attach.shim_attach_request()).map_err(spawn_error)?;
                Some((client_end, shim_end))
            }
            None => None,
        };
        // The shim runs in its own mount namespace, but must clean up in the caller's.
        let mount_namespace = std::fs::File::open("/proc/self/ns/mnt").map_err(spawn_error)?;
        let mut fds: Vec<BorrowedFd<'_>> = vec![lock.as_fd(), mount_namespace.as_fd()];
        fds.extend(attach_sockets.iter().map(|(_, shim_end)| shim_end.as_fd()));
        fds.extend(dns.iter().flat_map(|sockets| [sockets.udp.as_fd(), sockets.tcp.as_fd()]));
        fds.push(contents_memfd.as_fd());
        let files_sizes = contents_memfd.sizes().to_vec();
        let start_request =
            StartRequest { attach: attach_sockets.is_some(), dns: dns.is_some(), files: files_sizes, ..start_request };
        let start_request = serde_json::to_vec(&start_request).unwrap_or_default();
        descriptors::send_with_fds(&parent_socket, &start_request, &fds).map_err(spawn_error)?;
        drop(fds);
        drop(dns);
        let shim = Helper::new_hardened("skep-shim")?.args(["__shim"]).args(self.roots().helper_arguments(&record.id));
        shim.spawn_detached(Some(shim_socket.as_fd()), None).map_err(spawn_error)?;
        drop(shim_socket);
        let has_shim_died = || {
            self.recorded_shim_process(&record.id).is_some_and(|shim| Some(shim) != previous_shim && !shim.is_alive())
        };
        match serde_json::from_slice(&read_shim_start_report(&parent_socket, has_shim_died).map_err(spawn_error)?) {
            Ok(StartReport::Started { warnings }) => Ok((attach_sockets.map(|(client_end, _)| client_end), warnings)),
            Ok(StartReport::Failed { message, exit_code }) => {
                Err(Error::Start { name: record.name.clone(), message, exit_code })
            }
            Err(_) => Err(Error::ShimLost(record.id.clone())),
        }
    }

    /// The shim that state.json names.
    fn recorded_shim_process(&self, id: &str) -> Option<ProcessId> {
        self.load_container_state(id).ok().flatten()?.shim
    }

    /// Waits until the container is either running or has no live shim, and returns its state. A shim without a running container is about
    /// to exit or, if the `start` command was killed, about to start the container. Only the container's lock keeps that state current.
    pub(crate) fn wait_for_stable_state(&self, container_id: &str) -> Result<Option<ContainerState>> {
        let deadline = Instant::now() + SHIM_TRANSITION_TIMEOUT;
        let mut delay = Duration::from_millis(1);
        loop {
            let Some(state) = self.load_container_state(container_id)? else { return Ok(None) };
            match state.shim {
                Some(shim) if !state.status.is_active() && shim.is_alive() => {}
                _ => return Ok(Some(state)),
            }
            if Instant::now() >= deadline {
                return Err(Error::Busy(container_id.to_owned()));
            }
            std::thread::sleep(delay);
            delay = (delay * 2).min(Duration::from_millis(50));
        }
    }
}

/// Validates a secret environment variable. Its value must fit into the single frame in which `exec` gets it from the shim. The error does
/// not show the value.
fn validate_secret_variable(name: &str, value: &[u8]) -> Result<()> {
    if value.len() <= control::PAYLOAD_MAX && !value.contains(&0) && str::from_utf8(value).is_ok() {
        return Ok(());
    }
    Err(Error::InvalidConfig(format!(
        "the secret for the environment variable {name} must be UTF-8 text of at most {} KiB without NUL bytes: \
         encode it, or mount it as a file",
        control::PAYLOAD_MAX >> 10
    )))
}

/// Reads a shim's start report, giving up once `has_shim_died` says that the shim has died. EOF cannot be relied on, because the
/// container's first process holds a copy of the socket until it execs, and may wait for the shim forever.
fn read_shim_start_report(socket: &UnixStream, has_shim_died: impl Fn() -> bool) -> io::Result<Vec<u8>> {
    socket.set_read_timeout(Some(SHIM_POLL_INTERVAL))?;
    let (mut reader, mut line) = (BufReader::new(socket), Vec::new());
    loop {
        // Check whether the shim has exited before reading its report, because a shim writes the report before it exits.
        let shim_died = has_shim_died();
        match reader.read_until(b'\n', &mut line) {
            Err(error) if error.kind() == ErrorKind::WouldBlock && !shim_died => {}
            Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
            _ => return Ok(line),
        }
    }
}

/// A container that was started.
#[derive(Debug, Default)]
pub(crate) struct Launched {
    /// `None` if no attach was requested, or the container is already running.
    pub(super) session: Option<Session>,
    /// Warnings for the user.
    warnings: Vec<String>,
}

/// The listening sockets of a container's embedded DNS server.
pub(crate) struct DnsSockets {
    pub(crate) udp: OwnedFd,
    pub(crate) tcp: OwnedFd,
    pub(crate) ports: DnsPorts,
}

impl DnsSockets {
    /// Opens the sockets in a container's network namespace.
    ///
    /// # Errors
    /// The namespace cannot be entered, or the sockets cannot be bound.
    pub(crate) fn open(namespace: &Path) -> Result<Self> {
        let bind_address = (Ipv4Addr::new(127, 0, 0, 11), 0);
        let bind_result = skep_net::in_namespace(namespace, || -> io::Result<(UdpSocket, TcpListener)> {
            Ok((UdpSocket::bind(bind_address)?, TcpListener::bind(bind_address)?))
        })?;
        let (udp, tcp) = bind_result.map_err(Error::syscall_error("open the container's name server"))?;
        let port_of = |address: io::Result<SocketAddr>| {
            address.map(|address| address.port()).map_err(Error::syscall_error("read a socket's address"))
        };
        let ports = DnsPorts { udp: port_of(udp.local_addr())?, tcp: port_of(tcp.local_addr())? };
        Ok(Self { udp: udp.into(), tcp: tcp.into(), ports })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn start_does_not_wait_for_dead_shim_whose_socket_stays_open() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let _held = theirs.try_clone().unwrap();
        assert_eq!(read_shim_start_report(&ours, || true).unwrap(), b"");
        (&theirs).write_all(b"said before its end\n").unwrap();
        assert_eq!(read_shim_start_report(&ours, || true).unwrap(), b"said before its end\n");
    }
}
