//! The crate's entry point: manages containers' sandboxes and the node's overlay data plane.
//!
//! The container runtime (`connect`, `disconnect`, `redirect_dns`, garbage collection), the swarm agent (`apply_node`, `teardown_node`) and
//! the CLI (inspection, diagnostics) call this API. All calls block, so async callers must use `spawn_blocking`. Every change holds the
//! network lock and, except for `redirect_dns`, saves the desired state to disk before modifying the kernel, so a later call can finish an
//! interrupted change. A call that only adds or removes one container's [`ContainerRules`] leaves other repairs to the agent's periodic
//! reconciliation. Only work that cannot affect other callers runs without the lock: creating an empty network namespace beforehand, and
//! afterwards calling firewalld (which may be slow) and letting the kernel destroy namespaces and their interfaces.

mod gate;
pub(crate) mod inspect;
pub(crate) mod networks;
pub(crate) mod port_drain;
mod redirects;
mod taken_subnets;

use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use redirects::{flush_conntrack_after_network_change, flush_container_conntrack, udp_host_ports};
pub(crate) use redirects::{flush_udp_after_firewall_reset, flush_untranslated_udp};
use skep_common::files::{Cache, FileError, load, remove_replaced};

use crate::dns::records;
use crate::error::{Error, Result};
use crate::files::{self, NetPaths, Queue};
use crate::host::firewalld;
use crate::host::rootless;
use crate::host::rootless::Uplink;
use crate::kernel::netlink::Protocol;
use crate::kernel::netns;
use crate::kernel::netns::outside_async_runtime;
use crate::kernel::nft::foreign;
use crate::model::ids::{NetworkId, SandboxId};
use crate::model::intent::{NetworkRef, SandboxIntent};
use crate::model::ipam::Pool;
use crate::model::names;
use crate::model::network::NetworkDefinition;
use crate::model::op::Op;
use crate::model::results::{Backend, Sandbox};
use crate::model::{Family, LinkKind, NetnsId, NetnsScope, NetnsState, Plan, Scope};
use crate::node::{AppliedNodeState, ConntrackFlusher};
use crate::plan::ContainerRules;
use crate::plan::resolve;
use crate::reconcile::change_tracker::ChangeTracker;
use crate::reconcile::diff;
use crate::reconcile::linux::Linux;
use crate::reconcile::{apply, neighbours, observe};
use crate::state::store::NetworkStore;
use crate::state::{self, SandboxRecord, State};
use crate::{plan, ports};

/// The sysctl for how many times a closed (orphaned) TCP connection retransmits while waiting for its peer (see the kernel's ip-sysctl).
/// Meanwhile the connection keeps its namespace and links alive, by default for a hundred seconds, and a bridge has only 1,023 ports. A
/// process that exits right after closing leaves such a connection, because the peer delays its ACK for longer than it takes to remove the
/// addresses.
const ORPHAN_RETRIES: &str = "net/ipv4/tcp_orphan_retries";

/// How the nftables rules that all containers share are updated when one container connects or disconnects.
enum SharedRules {
    /// The container's [`ContainerRules`] are added or removed incrementally.
    Amended,
    /// The nftables rules that all containers share must be recomputed in full and compared with those in the kernel. The field holds the
    /// rules that the kernel is expected to have before the change.
    Known(Plan),
}

/// The networks of one host (or of one of the nodes on it).
#[derive(Debug, Clone)]
pub struct Net {
    pub(crate) paths: NetPaths,
    pub(crate) networks: NetworkStore,
    pub(crate) chosen_balancer: Option<Backend>,
    /// The rootless network namespace, used instead of the host's if this process may not change the host's network.
    pub(crate) uplink: Option<Uplink>,
    /// The state that the swarm agent applied last. Other processes change only containers.
    pub(crate) applied: Arc<Mutex<Option<AppliedNodeState>>>,
    pub(crate) cutter: Arc<ConntrackFlusher>,
    pub(crate) tracker: Arc<Mutex<ChangeTracker>>,
    records: Arc<Cache<SandboxRecord>>,
    /// All sandbox records, cached until one is replaced.
    all_records: Arc<Cache<Vec<Arc<SandboxRecord>>>>,
    /// The cached file names of the sandbox records.
    record_names: Arc<Cache<Vec<String>>>,
    /// The cached sandboxes as shown in listings, for processes that do not need full records.
    listed: Arc<Cache<Vec<Arc<Sandbox>>>>,
}

impl Net {
    /// Opens the network state under the two root directories, creating them if needed. Touches no kernel state.
    ///
    /// # Errors
    /// [`Error::File`] when a directory cannot be created.
    pub fn open(paths: NetPaths) -> Result<Self> {
        for directory in [paths.networks_directory(), paths.sandboxes_directory(), paths.namespaces_directory()] {
            // On a frozen file system, mkdir(2) blocks even if the directory exists.
            if !directory.is_dir() {
                files::create_directory(&directory).map_err(FileError::context("create directory", directory))?;
            }
        }
        let networks = NetworkStore::new(paths.networks_directory());
        let uplink = rootless::lacks_network_admin_rights().then(|| Uplink::new(&paths));
        Ok(Self {
            paths,
            networks,
            chosen_balancer: None,
            uplink,
            applied: Arc::default(),
            cutter: Arc::default(),
            tracker: Arc::default(),
            records: Arc::default(),
            all_records: Arc::default(),
            record_names: Arc::default(),
            listed: Arc::default(),
        })
    }

    /// Forces a load balancer backend regardless of kernel support; `None` selects the best available.
    #[must_use]
    pub fn with_load_balancer(mut self, backend: Option<Backend>) -> Self {
        self.chosen_balancer = backend;
        self
    }

    /// Allocates default subnets from these pools, if there are any, instead of Docker's.
    #[must_use]
    pub fn with_address_pools(mut self, pools: Vec<Pool>) -> Self {
        if !pools.is_empty() {
            self.networks.pools = pools.into();
        }
        self
    }

    /// Where state is kept.
    pub fn paths(&self) -> &NetPaths {
        &self.paths
    }

    /// Loads all state from disk.
    pub(crate) fn load_state(&self) -> Result<State> {
        Ok(State { node: self.load_node_record()?, ..self.load_state_without_node()? })
    }

    /// Like `load_state`, but without the node's stored overlay state, for callers that already have it.
    pub(crate) fn load_state_without_node(&self) -> Result<State> {
        self.load_state_with_records(&self.sandbox_records()?)
    }

    /// Loads the state with only these containers' records.
    fn load_state_with_records(&self, records: &[Arc<SandboxRecord>]) -> Result<State> {
        let state = State::new(&self.paths, self.networks.list()?, records);
        Ok(State { ports_elsewhere: self.uplink.is_some(), gate: Arc::new(self.gate()?.unwrap_or_default()), ..state })
    }

    /// Runs `work` in the host's network namespace, or in the rootless one that stands in for it.
    pub(crate) fn in_host_netns<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        match &self.uplink {
            Some(uplink) => outside_async_runtime(|| uplink.run_in_namespace(work))?,
            None => outside_async_runtime(work),
        }
    }

    /// Moves this process, which must be single-threaded, into the rootless network namespace, if there is one.
    pub(crate) fn enter_rootless_netns(&self) -> Result<()> {
        self.uplink.as_ref().map_or(Ok(()), Uplink::enter_namespace)
    }

    /// The pid of the rootless networking helper, if one is running.
    pub fn rootless_helper_pid(&self) -> Option<i32> {
        self.uplink.as_ref().and_then(Uplink::helper_pid)
    }

    /// Tears down the rootless network namespace, once no container uses it.
    ///
    /// # Errors
    /// Part of the namespace could not be removed.
    pub fn tear_down_rootless_netns(&self) -> Result<()> {
        self.uplink.as_ref().map_or(Ok(()), Uplink::tear_down)
    }

    /// The networks defined on this machine.
    pub fn networks(&self) -> &NetworkStore {
        &self.networks
    }

    /// Connects a container to its networks, or applies a change to its desired network configuration. Idempotent.
    ///
    /// It opens the TCP ports in `route_ports` to the HTTP proxies on the ingress network. Each pair is the port that they dial, and the
    /// different container port that it is translated to.
    ///
    /// # Errors
    /// Any error; partial changes are rolled back first.
    pub fn connect(&self, intent: &SandboxIntent, route_ports: &[(u16, u16)]) -> Result<Sandbox> {
        let Some(uplink) = &self.uplink else {
            return outside_async_runtime(|| self.connect_in_current_netns(intent, route_ports));
        };
        let mut intent = intent.clone();
        if !intent.endpoints.is_empty() {
            ports::choose_rootless_ports(&self.load_state_without_node()?, &mut intent)?;
            uplink.ensure_outbound_connectivity()?;
        }
        self.in_host_netns(|| self.connect_in_current_netns(&intent, route_ports))
    }

    /// Lets the caller supply a container's network namespace before the container is connected, for example one owned by a user namespace.
    /// Calls `create` and bind-mounts the returned namespace, unless the container already has one.
    ///
    /// # Errors
    /// `create` fails, or the namespace cannot be bind-mounted.
    pub fn provide_namespace(&self, id: &SandboxId, create: impl FnOnce() -> io::Result<OwnedFd>) -> Result<()> {
        let path = self.paths.namespace_file(&names::sandbox_netns_name(id));
        if netns::exists(&path) {
            return Ok(());
        }
        let mount_result = create().and_then(|namespace| netns::bind_mount_namespace(&path, &namespace));
        mount_result.map_err(|source| Error::Namespace { operation: "create", path, source })
    }

    fn connect_in_current_netns(&self, intent: &SandboxIntent, route_ports: &[(u16, u16)]) -> Result<Sandbox> {
        intent.validate()?;
        if intent.endpoints.iter().any(|endpoint| matches!(endpoint.network, NetworkRef::Overlay(_))) {
            self.networks.ensure_gateway_bridge(false)?;
        }
        let namespace = self.paths.namespace_file(&names::sandbox_netns_name(&intent.id));
        // Create the namespace outside the lock: the kernel takes milliseconds, which would serialize concurrent container starts.
        let namespace_created = netns::create(&namespace)?;
        let connect_result = self.connect_locked(intent, route_ports.to_vec());
        // Keep the namespace if the rollback restored an earlier connection.
        if namespace_created
            && connect_result.is_err()
            && matches!(self.sandbox(&intent.id), Ok(None))
            && let Err(cleanup_error) = netns::remove(&namespace)
        {
            tracing::warn!(sandbox = %intent.id, left = %cleanup_error, "cannot remove the network namespace after a failed connect");
        }
        connect_result
    }

    /// Acquires the network lock and connects a container to its networks. Setup that needs no lock is left to the caller.
    fn connect_locked(&self, intent: &SandboxIntent, route_ports: Vec<(u16, u16)>) -> Result<Sandbox> {
        let locks = self.paths.acquire_lock_queued(Queue::Joining)?;
        self.check_namespace_is_free(intent)?;
        let previous_record: Option<SandboxRecord> = load(&self.paths.sandbox_file(&intent.id))?;
        let was_alone = previous_record.as_ref().is_none_or(|record| record.alone);
        let is_isolated = was_alone && intent.endpoints.is_empty() && intent.ports.is_empty();
        let mut network_state = match is_isolated {
            true => State { alone: is_isolated, ..State::default() },
            false => State { egress_mtu: observe::default_route_mtu(), ..self.load_state()? },
        };
        network_state.sandboxes.remove(&intent.id);
        let mut intent = intent.clone();
        intent.dns = intent.dns.or(previous_record.as_ref().and_then(|record| record.intent.dns));
        let sandbox = resolve::resolve_sandbox(&network_state, &self.paths, &intent, previous_record.as_ref())?;
        taken_subnets::check_new_bridges(&network_state, &sandbox)?;
        let (sandbox, is_first_connect) = (Arc::new(sandbox), previous_record.is_none());
        let dns_redirect = previous_record.as_ref().map(|record| record.dns_redirect).unwrap_or_default();
        let record = SandboxRecord {
            version: state::VERSION,
            intent,
            sandbox,
            closed: false,
            alone: is_isolated,
            first: is_first_connect,
            dns_redirect,
            route_ports,
        };
        let (id, record) = (record.intent.id.clone(), Arc::new(record));
        files::store_volatile(&self.paths.sandbox_file(&id), &record)?;
        let mut kernel_handle = Linux::new(&self.paths);
        // Only the agent patches the shared rules incrementally, because it also reconciles everything periodically. Other callers must
        // compare the rules in full to find external changes.
        let can_patch_rules = !is_isolated && self.is_agent_process();
        let container_rules = can_patch_rules
            .then(|| ContainerRules::for_container(&network_state, &record, network_state.sandboxes.values().cloned()))
            .flatten();
        let shared_rules = match container_rules.filter(|container_rules| {
            try_patch_shared_rules(&mut kernel_handle, &container_rules.ops_to_add_container())
        }) {
            Some(_) => SharedRules::Amended,
            None => self.expected_shared_rules(&network_state, previous_record.as_ref(), &record),
        };
        network_state.sandboxes.insert(id.clone(), Arc::clone(&record));
        match self.apply_sandbox(&network_state, &record, previous_record.as_ref(), &shared_rules, &mut kernel_handle) {
            Ok(()) => {
                self.write_local_dns_records(&network_state, previous_record.iter().chain([&*record]))?;
                drop(locks);
                firewalld::trust_bridges(&plan::bridges_in_use(&network_state));
                Ok(Sandbox::clone(&record.sandbox))
            }
            Err(failure) => {
                network_state.sandboxes.remove(&id);
                if let Err(rollback_error) = self.roll_back_connect(network_state, &record, previous_record) {
                    tracing::warn!(sandbox = %id, left = %rollback_error, "cannot roll back a failed network connect");
                }
                Err(failure)
            }
        }
    }

    /// Rolls back a partially failed change. Previously connected endpoints stay connected.
    fn roll_back_connect(
        &self,
        mut network_state: State,
        record: &SandboxRecord,
        previous_record: Option<SandboxRecord>,
    ) -> Result<()> {
        let (unknown_rules, mut linux) = (SharedRules::Known(Plan::default()), Linux::new(&self.paths));
        let Some(previous_record) = previous_record else {
            self.tear_down_sandbox(&network_state, record, &unknown_rules, &mut linux)?;
            return self.write_local_dns_records(&network_state, std::iter::once(record));
        };
        // Restore the container's previous network record, but clear `first` and keep the `alone` flag of the failed connect. If this
        // process is killed during the rollback, these flags make a later disconnect clean up what the connect created outside the
        // container's namespace.
        let previous_record = SandboxRecord { alone: record.alone, first: false, ..previous_record };
        let sandbox_id = previous_record.intent.id.clone();
        files::store_volatile(&self.paths.sandbox_file(&sandbox_id), &previous_record)?;
        network_state.sandboxes.insert(sandbox_id, Arc::new(previous_record.clone()));
        self.apply_sandbox(&network_state, &previous_record, Some(record), &unknown_rules, &mut linux)
    }

    /// Disconnects a container from its networks. Succeeds if it is not connected.
    ///
    /// # Errors
    /// When something could not be removed; the rest is removed all the same.
    pub fn disconnect(&self, id: &SandboxId) -> Result<()> {
        let (record, namespace) =
            (self.paths.sandbox_file(id), self.paths.namespace_file(&names::sandbox_netns_name(id)));
        if !record.exists() && !namespace.exists() {
            // The container left its networks when it exited. Do not wait for the lock just to confirm that.
            return Ok(remove_replaced(&record)?);
        }
        self.in_host_netns(|| self.disconnect_in_current_netns(id, &record))
    }

    /// Returns the time at which the most recent network disconnect of any container started, or `None` if container `id` is already
    /// disconnected. Disconnects run one at a time. As long as this time advances, an exited container may be queued behind others instead
    /// of stuck.
    pub fn last_disconnect_started_at(&self, id: &SandboxId) -> Option<SystemTime> {
        self.paths.queue_last_acquired_at(Queue::Leaving).filter(|_| self.paths.sandbox_file(id).exists())
    }

    fn disconnect_in_current_netns(&self, id: &SandboxId, record_path: &Path) -> Result<()> {
        let _locks = self.paths.acquire_lock_queued(Queue::Leaving)?;
        let stored_record = match load::<SandboxRecord>(record_path)? {
            Some(stored_record) if stored_record.alone => return self.tear_down_isolated_sandbox(id),
            Some(stored_record) => Arc::new(stored_record),
            // A connect that was killed early may have left a namespace and a partial record.
            None if self.find_namespace_collision(id)?.is_none() => return self.tear_down_isolated_sandbox(id),
            None => return Ok(remove_replaced(record_path)?),
        };
        let node_summary = self.node_summary_if_not_serving(&stored_record);
        let has_summary_only = node_summary.is_some();
        let node = if has_summary_only { node_summary } else { self.load_node_record()? };
        let (base_state, mut kernel_handle) =
            (State { node, ..self.load_state_with_records(&[])? }, Linux::new(&self.paths));
        let names = self.sandbox_record_file_names()?;
        let other_records = names.iter().filter_map(|name| load(&self.paths.sandboxes_directory().join(name)).ok()?);
        let load_full_state = || -> Result<State> {
            let node = if has_summary_only { self.load_node_record()? } else { base_state.node.clone() };
            let mut state = State { node, ..self.load_state_without_node()? };
            state.sandboxes.remove(id);
            Ok(state)
        };
        // Remove this container's entries from the shared nftables rules incrementally only in swarm mode, where the agent periodically
        // repairs all rules. Outside a swarm there is no agent, so the rules are recomputed in full.
        let container_rules = base_state
            .node
            .as_ref()
            .and_then(|_| ContainerRules::for_container(&base_state, &stored_record, other_records));
        if container_rules.is_some_and(|container_rules| {
            try_patch_shared_rules(&mut kernel_handle, &container_rules.ops_to_remove_container())
        }) {
            self.tear_down_sandbox(&base_state, &stored_record, &SharedRules::Amended, &mut kernel_handle)?;
            if !self.may_have_dns_records(&base_state, &stored_record) {
                return Ok(());
            }
            return self.write_local_dns_records(&load_full_state()?, std::iter::once(&*stored_record));
        }
        let state = load_full_state()?;
        self.tear_down_sandbox(
            &state,
            &stored_record,
            &self.expected_shared_rules(&state, Some(&stored_record), &stored_record),
            &mut kernel_handle,
        )?;
        self.write_local_dns_records(&state, std::iter::once(&*stored_record))
    }

    /// The connected sandbox of a container.
    ///
    /// # Errors
    /// When the sandbox's state file cannot be read.
    pub fn sandbox(&self, id: &SandboxId) -> Result<Option<Sandbox>> {
        let record: Option<SandboxRecord> = load(&self.paths.sandbox_file(id))?;
        Ok(record.map(|record| Arc::unwrap_or_clone(record.sandbox)))
    }

    /// All connected sandboxes, by id.
    ///
    /// # Errors
    /// When a sandbox's state file cannot be read.
    pub fn sandboxes(&self) -> Result<Vec<Arc<Sandbox>>> {
        let read_sandboxes = || -> Result<Vec<Arc<Sandbox>>> {
            Ok(self.sandbox_records()?.iter().map(|record| Arc::clone(&record.sandbox)).collect())
        };
        let cache_file = self.paths.sandbox_cache_file();
        let is_first_load = self.listed.load_from_file(&cache_file);
        let listed_sandboxes = self.listed.get(&self.paths.sandboxes_directory(), |_| read_sandboxes())?;
        if is_first_load {
            self.listed.save_to_file(&cache_file);
        }
        Ok(listed_sandboxes.to_vec())
    }

    /// The connected sandboxes whose namespace was unmounted externally.
    ///
    /// # Errors
    /// When the sandboxes' state files cannot be listed.
    pub fn list_sandboxes_missing_netns(&self) -> Result<Vec<SandboxId>> {
        let mut ids = self.connected_sandbox_ids()?;
        ids.retain(|id| !netns::exists(&self.paths.namespace_file(&names::sandbox_netns_name(id))));
        Ok(ids)
    }

    /// Loads the sandbox records. Cached ones are re-read only if they were replaced.
    fn sandbox_records(&self) -> Result<Arc<Vec<Arc<SandboxRecord>>>> {
        self.all_records.get(&self.paths.sandboxes_directory(), |_| self.read_sandbox_records())
    }

    fn read_sandbox_records(&self) -> Result<Vec<Arc<SandboxRecord>>> {
        let read_record = |path: &Path| load(path).map_err(|error| Some(Error::from(error)))?.ok_or(None);
        let mut records = Vec::new();
        for sandbox_record in
            self.records.get_each(&self.paths.sandboxes_directory(), &self.sandbox_record_file_names()?, read_record)
        {
            match sandbox_record {
                Ok(sandbox_record) => records.push(sandbox_record),
                Err(Some(error)) => return Err(error),
                // The record was removed meanwhile.
                Err(None) => {}
            }
        }
        Ok(records)
    }

    /// Returns the sorted names of the JSON files that store each container's network state.
    pub(crate) fn sandbox_record_file_names(&self) -> Result<Arc<Vec<String>>> {
        self.record_names.get(&self.paths.sandboxes_directory(), |directory| {
            let mut names = files::list_directory(directory)?;
            names.retain(|name| !name.starts_with('.') && name.ends_with(".json"));
            Ok(names)
        })
    }

    /// The ids of all sandbox records, without reading them.
    ///
    /// # Errors
    /// When the sandboxes' state files cannot be listed.
    pub fn connected_sandbox_ids(&self) -> Result<Vec<SandboxId>> {
        Ok(self
            .sandbox_record_file_names()?
            .iter()
            .filter_map(|name| SandboxId::new(name.strip_suffix(".json")?).ok())
            .collect())
    }

    /// Disconnects every container for which `is_live` is false, and returns their IDs. The caller must keep those containers from
    /// starting until this returns.
    ///
    /// # Errors
    /// When something could not be removed; the rest is removed all the same.
    pub fn disconnect_dead_sandboxes(&self, is_live: impl Fn(&SandboxId) -> bool) -> Result<Vec<SandboxId>> {
        let mut removed_ids = Vec::new();
        let mut failure = None;
        for id in self.connected_sandbox_ids()?.iter().filter(|id| !is_live(id)) {
            match self.disconnect(id) {
                Ok(()) => removed_ids.push(id.clone()),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        failure.map_or(Ok(removed_ids), Err)
    }

    /// Rejects a namespace name collision between two IDs with the same first twelve characters.
    fn check_namespace_is_free(&self, intent: &SandboxIntent) -> Result<()> {
        match self.find_namespace_collision(&intent.id)? {
            None => Ok(()),
            Some(colliding_id) => Err(Error::InvalidIntent {
                subject: format!("container {}", intent.name),
                reason: format!("its id has the same prefix as that of container {colliding_id}"),
            }),
        }
    }

    /// Finds another container whose namespace has the same name, using the records' file names.
    fn find_namespace_collision(&self, sandbox_id: &SandboxId) -> Result<Option<SandboxId>> {
        let name = names::sandbox_netns_name(sandbox_id);
        Ok(self
            .connected_sandbox_ids()?
            .into_iter()
            .find(|other| other != sandbox_id && names::sandbox_netns_name(other) == name))
    }

    /// Computes the nftables rules, shared by all containers, that the kernel should have before a container's network configuration
    /// changes. `previous_record` is that container's old configuration, and `state` holds the other containers.
    fn expected_shared_rules(
        &self,
        state: &State,
        previous_record: Option<&SandboxRecord>,
        record: &SandboxRecord,
    ) -> SharedRules {
        let (mut state, mut expected_plan) = (state.clone(), Plan::default());
        state.sandboxes.extend(
            previous_record
                .map(|previous_record| (previous_record.intent.id.clone(), Arc::new(previous_record.clone()))),
        );
        for endpoint in previous_record.into_iter().chain([record]).flat_map(|record| &record.sandbox.endpoints) {
            expected_plan.namespace_mut(&state.overlay_namespace(&endpoint.network));
        }
        self.plan_shared_firewall_rules(&state, &mut expected_plan, &mut Scope::new());
        SharedRules::Known(expected_plan)
    }

    /// Reads the current kernel configuration of the namespaces and interfaces in `scope`. If the nftables rules that all containers share
    /// have not already been updated incrementally, it reads those too and adds their desired form to `desired_plan`.
    fn observe_with_shared_rules(
        &self,
        state: &State,
        shared_rules: &SharedRules,
        desired_plan: &mut Plan,
        mut scope: Scope,
        linux: &mut Linux,
    ) -> Result<Plan> {
        keep_shared_namespaces(&scope, desired_plan);
        let SharedRules::Known(expected_plan) = shared_rules else {
            return observe::observe_kernel_state(linux, &scope, desired_plan, Plan::default());
        };
        self.plan_shared_firewall_rules(state, desired_plan, &mut scope);
        let mut observed_state = observe::observe_kernel_state(linux, &scope, desired_plan, Plan::default())?;
        observed_state.adopt_known_rulesets(expected_plan);
        Ok(observed_state)
    }

    /// Sets up a sandbox according to its record.
    fn apply_sandbox(
        &self,
        state: &State,
        record: &SandboxRecord,
        previous_record: Option<&SandboxRecord>,
        shared_rules: &SharedRules,
        linux: &mut Linux,
    ) -> Result<()> {
        let (mut desired_plan, mut scope) = (Plan::default(), Scope::new());
        if let Some(previous_record) = previous_record {
            plan::add_sandbox_to_scope(state, previous_record, &mut scope);
        }
        plan::plan_sandbox(state, record, &mut desired_plan, &mut scope)?;
        if previous_record.is_none() {
            plan::inherit_host_ip_forwarding(record, &mut desired_plan);
            // A namespace is empty until its sandbox has a state file, so there is nothing to read from the kernel.
            scope.remove(&NetnsId::Named(names::sandbox_netns_name(&record.intent.id)));
        }
        let overlay_namespaces: Vec<NetnsId> =
            desired_plan.namespaces.keys().filter(|netns| is_overlay_namespace(netns)).cloned().collect();
        let mut observed_state =
            self.observe_with_shared_rules(state, shared_rules, &mut desired_plan, scope, linux)?;
        // Preserve the container's current default routes only if the requested configuration has changed. An identical request may be the
        // retry of a connect that was killed before it added the routes.
        if let Some(previous_record) = previous_record.filter(|previous_record| previous_record.intent != record.intent)
        {
            preserve_default_routes(previous_record, &mut observed_state, &desired_plan);
        }
        if let Some(netns) = overlay_namespaces.iter().find(|netns| !observed_state.namespaces.contains_key(netns)) {
            return Err(Error::OverlayNotHere { network: netns.to_string() });
        }
        desired_plan
            .namespaces
            .retain(|netns, _| !is_overlay_namespace(netns) || observed_state.namespaces.contains_key(netns));
        apply::execute_until_error(linux, &diff::diff(&observed_state, &desired_plan))?;
        neighbours::announce_new_addresses(state, record, previous_record, linux);
        if let Some(previous_record) = previous_record {
            flush_conntrack_after_network_change(previous_record, record, linux);
        }
        if state.alone || matches!(shared_rules, SharedRules::Amended) {
            return Ok(());
        }
        self.allow_bridge_forwarding(state, linux);
        self.repair_after_connect(state, record, &observed_state, linux);
        self.save_fingerprint(state, linux);
        flush_untranslated_udp(&udp_host_ports([record]), linux);
        if state.sandboxes.len() > 1 && is_host_firewall_missing(&observed_state) {
            flush_udp_after_firewall_reset(state, linux);
        }
        Ok(())
    }

    /// Removes a sandbox as its state file describes it, and deletes that file last. The links are only set down, because deleting each by
    /// name would block until every CPU has released it. They disappear when the kernel asynchronously destroys their namespace. They must
    /// be down because another process, such as a container that shares the network, may hold the namespace for a long time, and a link
    /// would keep answering for an address that has been reassigned.
    fn tear_down_sandbox(
        &self,
        state: &State,
        record: &SandboxRecord,
        shared_rules: &SharedRules,
        linux: &mut Linux,
    ) -> Result<()> {
        if state.alone {
            return self.tear_down_isolated_sandbox(&record.intent.id);
        }
        let (mut desired_plan, mut scope) = (Plan::default(), Scope::new());
        plan::add_sandbox_to_scope(state, record, &mut scope);
        let mut observed_state =
            self.observe_with_shared_rules(state, shared_rules, &mut desired_plan, scope, linux)?;
        desired_plan.namespaces.retain(|netns_id, _| observed_state.namespaces.contains_key(netns_id));
        let sandbox_netns = NetnsId::Named(names::sandbox_netns_name(&record.intent.id));
        let mut ops = Vec::new();
        // The sandbox's routes and rules disappear with its namespace. Its addresses are removed now, because they may soon be reassigned
        // and only the new owner must respond.
        if let Some(netns_state) = observed_state.namespaces.get_mut(&sandbox_netns) {
            let NetnsState { addresses, links, .. } = std::mem::take(netns_state);
            let sysctl_values = [(ORPHAN_RETRIES.to_owned(), "1".to_owned())].into();
            ops.push(Op::SetSysctls { netns: sandbox_netns.clone(), values: sysctl_values });
            let remove_address_op = |(link, address)| Op::RemoveAddress { netns: sandbox_netns.clone(), link, address };
            ops.extend(addresses.into_iter().map(remove_address_op));
            // Only macvlan and ipvlan links are set down inside the namespace. The others are veth pairs, which are set down at their outer
            // end.
            let shared_links = links.into_iter().filter(|(_, link)| matches!(link.kind, LinkKind::Shared(_)));
            ops.extend(shared_links.map(|(link, _)| Op::RaiseLink { netns: sandbox_netns.clone(), link, up: false }));
        }
        ops.extend(diff::diff(&observed_state, &desired_plan).into_iter().map(|op| match op {
            Op::RemoveLink { netns: netns_id, link } => Op::RaiseLink { netns: netns_id, link, up: false },
            unchanged_op => unchanged_op,
        }));
        apply::execute_best_effort(linux, &ops)?;
        // A killed connect can leave a namespace file without a namespace.
        netns::remove(&record.sandbox.namespace)?;
        if matches!(shared_rules, SharedRules::Known(_)) {
            self.allow_bridge_forwarding(state, linux);
            self.save_fingerprint(state, linux);
            if is_host_firewall_missing(&observed_state) {
                flush_udp_after_firewall_reset(state, linux);
            }
        }
        flush_container_conntrack(record, linux);
        Ok(remove_replaced(&self.paths.sandbox_file(&record.intent.id))?)
    }

    /// Tears down a sandbox that has no state outside its namespace.
    fn tear_down_isolated_sandbox(&self, id: &SandboxId) -> Result<()> {
        netns::remove(&self.paths.namespace_file(&names::sandbox_netns_name(id)))?;
        Ok(remove_replaced(&self.paths.sandbox_file(id))?)
    }

    /// Adds all the nftables rules that containers share, for the host and the bridges, to the desired state. Skipped for a container
    /// without networks.
    pub(crate) fn plan_shared_firewall_rules(&self, state: &State, desired: &mut Plan, scope: &mut Scope) {
        if state.alone {
            return;
        }
        plan::add_host_firewall_to_scope(scope);
        let host = desired.namespace_mut(&NetnsId::Host);
        host.firewall = plan::host_firewall(state);
        host.firewall_ipv6 = plan::host_firewall_ipv6(state);
        plan::add_antispoof_rules(state, desired);
    }

    /// Accepts the bridges' traffic in a FORWARD chain with policy DROP. A failure does not fail the container:
    /// `diagnose` reports it.
    pub(crate) fn allow_bridge_forwarding(&self, state: &State, linux: &mut Linux) {
        let networks: Vec<&NetworkDefinition> = state.bridge_networks_in_use().collect();
        let Ok(socket) = linux.netlink_socket(&NetnsId::Host, Protocol::Netfilter) else { return };
        // A network stays defined while it is in use, so no IPv6 rules are left over if no defined network has IPv6.
        let has_ipv6 = state.networks.values().any(|network| network.ipv6.is_some());
        for family in Family::ALL.into_iter().filter(|family| *family == Family::Ipv4 || has_ipv6) {
            let uses_ip_family = |network: &&&NetworkDefinition| family == Family::Ipv4 || network.ipv6.is_some();
            let bridges: Vec<String> =
                networks.iter().filter(uses_ip_family).map(|network| plan::bridge_name(network)).collect();
            if let Err(failure) = foreign::sync_accept_rules(socket, family, &bridges) {
                tracing::warn!(%failure, ?family, "cannot allow container traffic in the FORWARD chain");
            }
        }
    }

    /// Whether a container may have local DNS records on one of its networks.
    fn may_have_dns_records(&self, state: &State, record: &SandboxRecord) -> bool {
        record.sandbox.endpoints.iter().any(|endpoint| match endpoint.overlay {
            true => self.paths.local_dns_records_file(&endpoint.network).exists(),
            false => state.networks.get(&endpoint.network).is_some_and(NetworkDefinition::resolves_container_names),
        })
    }

    /// Writes this host's DNS records for every network that one of these sandboxes is on.
    fn write_local_dns_records<'a>(
        &self,
        state: &State,
        records: impl Iterator<Item = &'a SandboxRecord>,
    ) -> Result<()> {
        let all_endpoints = records.flat_map(|record| &record.sandbox.endpoints);
        let affected_networks: BTreeSet<(&NetworkId, bool)> =
            all_endpoints.map(|endpoint| (&endpoint.network, endpoint.overlay)).collect();
        for (id, is_overlay) in affected_networks {
            if is_overlay {
                let path = self.paths.local_dns_records_file(id);
                match plan::dns_records::standalone_container_records(state, id) {
                    Some(names) => records::store(&path, &names)?,
                    None => remove_replaced(&path)?,
                }
            } else if let Some(network) = state.networks.get(id).filter(|network| network.resolves_container_names()) {
                records::store(&self.paths.dns_records(id), &plan::dns_records::bridge_records(state, network))?;
            }
        }
        Ok(())
    }
}

/// Incrementally adds or removes a container's part of the shared nftables rules. Returns false if the kernel's rules were not as expected.
fn try_patch_shared_rules(linux: &mut Linux, ops: &[Op]) -> bool {
    apply::execute_until_error(linux, ops)
        .inspect_err(|failure| tracing::debug!(%failure, "incremental update failed; rebuilding the shared rules"))
        .is_ok()
}

/// Whether skep's nftables table is missing from the observed host state.
fn is_host_firewall_missing(observed_state: &Plan) -> bool {
    observed_state.namespaces.get(&NetnsId::Host).is_some_and(|host| host.firewall.is_none())
}

/// Keeps the shared namespaces in the desired state, so that they are observed but not removed.
fn keep_shared_namespaces(scope: &Scope, desired: &mut Plan) {
    for (netns, _) in scope.iter().filter(|(_, netns_scope)| matches!(netns_scope, NetnsScope::Links { .. })) {
        desired.namespace_mut(netns);
    }
}

fn is_overlay_namespace(netns: &NetnsId) -> bool {
    matches!(netns, NetnsId::Named(name) if name == names::INGRESS_SANDBOX || name.starts_with(names::OVERLAY_PREFIX))
}

/// Keeps a default route that the container has removed from being restored, unless its link is restored too. The container may have
/// rerouted its traffic, for example through a VPN.
fn preserve_default_routes(previous_record: &SandboxRecord, observed_state: &mut Plan, desired_plan: &Plan) {
    let netns = NetnsId::Named(names::sandbox_netns_name(&previous_record.intent.id));
    let Some((actual_netns, planned_netns)) =
        observed_state.namespaces.get_mut(&netns).zip(desired_plan.namespaces.get(&netns))
    else {
        return;
    };
    for route in planned_netns.routes.iter().filter(|route| route.destination.prefix_len() == 0) {
        let endpoint = previous_record.sandbox.endpoints.iter().find(|endpoint| endpoint.interface == route.link);
        let was_default = endpoint.is_some_and(|endpoint| match route.destination.addr().is_ipv4() {
            true => endpoint.default_route,
            false => endpoint.ipv6.as_ref().is_some_and(|ipv6| ipv6.default_route),
        });
        let is_intact = actual_netns.links.get(&route.link).is_some_and(|link| link.up)
            && planned_netns.addresses.difference(&actual_netns.addresses).all(|(link, _)| *link != route.link);
        if was_default && is_intact {
            actual_netns.routes.retain(|other| other.destination != route.destination);
            actual_netns.routes.insert(route.clone());
        }
    }
}
