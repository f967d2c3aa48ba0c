//! Reconciles the node's overlay data plane with its intent, and tears it down.
//!
//! Called by the swarm agent. Invariant: the intent is on disk before the kernel changes, and kernel objects that belong to no intent are
//! found by name, so the next call sees everything that a killed call left.
//!
//! Network changes are applied with the cheapest of three strategies, falling back to the next if needed. First, a [`PartialPlan`] updates
//! only the changed load balancer backends and services, without reading kernel state. Second, the full desired state is compared with the
//! previous one, and only the network namespaces that differ are read. Third, all kernel state is read, except for containers that the
//! [`ChangeTracker`] reports as unchanged.

pub(crate) mod batching;
mod connections;
mod names;
mod partial_plan;
mod record;
mod summary;
mod udp_conntrack;

use crate::reconcile::failure_domains::is_container_namespace;
use crate::reconcile::failure_domains::is_node_namespace;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

pub(crate) use self::partial_plan::PartialPlan;
use crate::reconcile::change_tracker::ChangeTracker;
pub(crate) use connections::ConntrackFlusher;
use connections::{StaleConnections, ops_change_packet_rules};
use names::OverlayDnsFiles;
use record::RecordFile;
pub(crate) use record::underlay_link_mtu;

use crate::error::{Error, Result};
use crate::host::firewalld;
use crate::kernel::netns::outside_async_runtime;
use crate::kernel::{netns, sysctl};
use crate::model::ids::{NetworkId, SandboxId};
use crate::model::intent::{NodeIntent, OverlayEndpoint, OverlayIntent};
use crate::model::names::{outer_veth_name, sandbox_netns_name};
use crate::model::op::Op;
use crate::model::results::{NodeFailure, NodeReport};
use crate::model::{Layer, NetnsId, NetnsScope, NetnsState, Plan, Scope};
use crate::net::{Net, flush_udp_after_firewall_reset};
use crate::reconcile::diff;
use crate::reconcile::failure_domains;
use crate::reconcile::failure_domains::{FailureDomain, FailureDomains};
use crate::reconcile::linux::Linux;
use crate::reconcile::{apply, implicit_state, neighbours, observe};
use crate::state::delta_file;
use crate::state::{NodeRecord, State};
use crate::{files, plan};

/// How long incremental changes may rely on the cached kernel state; after that a full scan looks for external changes.
/// An agent scans sooner when it is idle.
const FULL_SCAN_INTERVAL: Duration = Duration::from_secs(30);

/// The node's last applied network configuration, and when the kernel's state was last scanned in full.
#[derive(Debug)]
pub(crate) struct AppliedNodeState {
    /// The stored network state from which the desired kernel state was computed.
    state: State,
    record: Arc<NodeRecord>,
    /// The desired network state as it was requested, if parts of it were left out of `record`.
    requested: Option<NodeIntent>,
    file: RecordFile,
    names: OverlayDnsFiles,
    cache: KernelCache,
    last_scan: Instant,
}

impl AppliedNodeState {
    fn requested_intent(&self) -> &NodeIntent {
        self.requested.as_ref().unwrap_or(&self.record.intent)
    }
}

/// The cached kernel state.
#[derive(Debug, Default)]
pub(crate) struct KernelCache {
    /// The full network configuration that was last applied to the kernel. An incremental update (`PartialPlan`) resets it to `None`, and
    /// it is recomputed when next needed.
    plan: Option<Plan>,
    /// The digests of skep's nftables tables in the node's own namespaces. The host's tables are left out, because other processes change
    /// them too.
    digests: BTreeMap<(NetnsId, Layer), u64>,
    /// The namespaces in which an operation failed: their state is unknown, and only they are retried.
    unsettled: BTreeSet<NetnsId>,
}

impl KernelCache {
    fn new(plan: Plan, failed_namespaces: BTreeSet<NetnsId>) -> Self {
        let node_namespaces = plan
            .namespaces
            .iter()
            .filter(|(netns, _)| matches!(netns, NetnsId::Named(name) if is_node_namespace(name)));
        let table_digests = node_namespaces.flat_map(|(netns, netns_state)| {
            Layer::ALL.map(|layer| Some(((netns.clone(), layer), netns_state.table(layer)?.fingerprint.digest)))
        });
        Self { digests: table_digests.flatten().collect(), plan: Some(plan), unsettled: failed_namespaces }
    }

    /// Sets the `digest` field of each `AmendFirewall` operation from the cached hash of its nftables table, which saves reading the hash
    /// from the kernel. Then updates the cached hashes as if the operations had succeeded.
    fn apply_partial_ops(&mut self, ops: &mut [Op]) {
        self.plan = None;
        for op in ops {
            if let Op::AmendFirewall { netns, before: old_ruleset, ruleset, digest } = op
                && let Some(cached_digest) = self.digests.get_mut(&(netns.clone(), ruleset.layer))
            {
                *digest = Some(*cached_digest);
                *cached_digest = ruleset.digest_after_replacing(*cached_digest, old_ruleset);
            }
        }
    }
}

/// One reconcile pass under the lock: its target state and its results.
struct ReconcilePass {
    state: State,
    record: Arc<NodeRecord>,
    linux: Linux,
    report: NodeReport,
    stale: Option<StaleConnections>,
}

impl Net {
    /// Reconciles this node's overlay data plane with the desired network state in `intent`. Applying the same state again runs a full scan
    /// and repairs external changes. Applying a different state costs only the difference. Large additions are applied in batches, between
    /// which containers can start.
    ///
    /// A network or service that fails does not stop the others: it is listed in the report and keeps its previous
    /// state.
    ///
    /// # Errors
    /// Only failures that affect all networks: the state or the kernel cannot be read. Applying again resumes where
    /// this stopped.
    pub fn apply_node(&self, intent: &NodeIntent) -> Result<NodeReport> {
        outside_async_runtime(|| self.apply_node_in_batches(intent))
    }

    fn apply_node_in_batches(&self, intent: &NodeIntent) -> Result<NodeReport> {
        let previous_intent = self.last_requested_intent()?;
        let desired = intent.without_orphaned_members(previous_intent.as_ref());
        let (mut operation_count, mut message_count) = (0, 0);
        let mut next_batch = batching::first_batch(&desired, previous_intent.as_ref());
        while let Some(batch) = next_batch {
            let batch_report = self.apply_intent_batch(batch.clone())?;
            (operation_count, message_count) =
                (operation_count + batch_report.operations, message_count + batch_report.messages);
            self.paths.yield_to_waiters();
            next_batch = batching::first_batch(&desired, Some(&batch));
        }
        let report = self.apply_intent_batch(desired)?;
        Ok(NodeReport {
            operations: operation_count + report.operations,
            messages: message_count + report.messages,
            ..report
        })
    }

    /// The desired network state that was last requested, without the endpoints and services of networks that it does not list.
    fn last_requested_intent(&self) -> Result<Option<NodeIntent>> {
        if let Some(applied_state) = self.lock_applied_state().as_ref() {
            return Ok(Some(applied_state.requested_intent().clone()));
        }
        Ok(self.load_node_record()?.map(|record| record.intent.clone()))
    }

    /// Applies a desired network state in one pass. It must have no endpoints or services on networks that it does not list.
    fn apply_intent_batch(&self, desired_intent: NodeIntent) -> Result<NodeReport> {
        if desired_intent.networks.iter().any(|network| network.ingress || !network.internal) {
            let needs_ipv6 = |network: &OverlayIntent| network.ingress && network.ipv6_subnet.is_some();
            self.networks
                .ensure_gateway_bridge(sysctl::has_ipv6() && desired_intent.networks.iter().any(needs_ipv6))?;
        }
        self.cutter.wait_for_conflicting_flush(&desired_intent);
        let verified_at = self.verify_kernel_matches_intent(&desired_intent);
        let lock = self.paths.acquire_lock()?;
        let previous_record = self.load_node_record()?;
        let applied_state = self
            .lock_applied_state()
            .take()
            .filter(|applied_state| applied_state.file.is_file_unchanged(&self.paths.node_intent_file()));
        let is_first_apply = applied_state.is_none();
        let (mut reconcile_pass, requested_intent) =
            self.start_reconcile_pass(desired_intent, previous_record.as_deref())?;
        let can_skip_scan = |applied_state: &AppliedNodeState| {
            applied_state.record != reconcile_pass.record && applied_state.last_scan.elapsed() < FULL_SCAN_INTERVAL
        };
        let usable_state = applied_state.filter(|applied_state| verified_at.is_some() || can_skip_scan(applied_state));
        let applied_state = match usable_state
            .map(|applied_state| self.reconcile_incrementally(applied_state, verified_at, &mut reconcile_pass))
            .transpose()
        {
            Ok(Some(applied_state)) => applied_state,
            incremental_result => {
                if let Err(failure) = incremental_result {
                    tracing::debug!(%failure, "kernel state differs from the cache; running a full scan");
                }
                let is_conntrack_unknown = is_first_apply || previous_record.as_ref() != Some(&reconcile_pass.record);
                self.reconcile_from_scratch(is_conntrack_unknown, &mut reconcile_pass)?
            }
        };
        let ReconcilePass { state: network_state, record: node_record, mut linux, report, stale: stale_connections } =
            reconcile_pass;
        let bridges = plan::bridges_in_use(&network_state);
        let stale_neighbours = previous_record
            .as_deref()
            .map(|previous_record| neighbours::stale_vip_neighbours(&network_state, previous_record, &node_record))
            .unwrap_or_default();
        self.write_node_summary(&node_record, &network_state);
        *self.lock_applied_state() = Some(AppliedNodeState {
            state: network_state,
            record: node_record,
            requested: requested_intent,
            ..applied_state
        });
        drop(lock);
        neighbours::flush_stale_neighbours(&self.paths, &stale_neighbours);
        if let Some(stale_connections) = stale_connections {
            self.cutter.flush(stale_connections, &self.paths, &mut linux);
        }
        firewalld::trust_bridges(&bridges);
        Ok(NodeReport { messages: linux.messages_sent(), ..report })
    }

    /// Starts a network reconciliation, leaving out the parts of `desired` that are invalid or that this host does not support. If anything
    /// was left out, the second result is the unfiltered `desired`.
    fn start_reconcile_pass(
        &self,
        desired: NodeIntent,
        previous_record: Option<&NodeRecord>,
    ) -> Result<(ReconcilePass, Option<NodeIntent>)> {
        let (network_state, mut linux) = (self.load_state_without_node()?, Linux::new(&self.paths));
        let previous_intent = previous_record.map(|record| &record.intent);
        let (supported_intent, unsupported_failures) =
            without_unsupported_encryption(&desired, previous_intent, &mut linux);
        let candidate_intent = supported_intent.as_ref().unwrap_or(&desired);
        let (valid_intent, mut network_errors, omitted_members) =
            match candidate_intent.validate_changes_since(previous_intent) {
                Ok(()) => (supported_intent, Vec::new(), Vec::new()),
                Err(_) => {
                    let (mut valid_intent, network_errors) =
                        failure_domains::without_conflicting_networks(candidate_intent, previous_intent);
                    let omitted_members = failure_domains::remove_invalid_members(&mut valid_intent, previous_intent);
                    valid_intent.validate()?;
                    (Some(valid_intent), network_errors, omitted_members)
                }
            };
        network_errors.extend(unsupported_failures);
        let (intent, requested_intent) = match valid_intent {
            Some(valid_intent) => (valid_intent, Some(desired)),
            None => (desired, None),
        };
        let record = Arc::new(self.build_node_record(&network_state, previous_record, intent, &mut linux)?);
        let network_state = State { node: Some(Arc::clone(&record)), ..network_state };
        let report = NodeReport {
            displaced: plan::displaced_mesh_ports(&network_state),
            failures: network_errors,
            left_out: omitted_members,
            ..NodeReport::default()
        };
        Ok((ReconcilePass { state: network_state, record, linux, report, stale: None }, requested_intent))
    }

    /// Applies only the network changes made since `last_applied`. If the desired state is unchanged, `verified_at` is the start time of a
    /// full scan that found the kernel to match it. An error means that the cached kernel state is wrong, so a full scan is needed.
    fn reconcile_incrementally(
        &self,
        mut last_applied: AppliedNodeState,
        verified_at: Option<Instant>,
        pass: &mut ReconcilePass,
    ) -> Result<AppliedNodeState> {
        let (path, record) = (self.paths.node_intent_file(), Arc::clone(&pass.record));
        let partial_plan = PartialPlan::from_state_change(&last_applied.state, &pass.state);
        // When idle, the file is rewritten in full.
        match &partial_plan {
            Some(partial_plan) if verified_at.is_none() => {
                let length = record.intent.endpoints.len() + record.intent.services.len();
                last_applied.file.write_changes(&path, &record, length, partial_plan.changes.clone())?;
            }
            _ if last_applied.file.has_no_delta() && last_applied.record == record => {}
            _ => last_applied.file = RecordFile::write_full_file(&path, &record)?,
        }
        let partial_plan = partial_plan.filter(|_| last_applied.cache.unsettled.is_empty());
        let partial_plan = partial_plan.and_then(|partial_plan| Some((partial_plan.operations()?, partial_plan)));
        let partial_plan = match partial_plan {
            Some((ops, partial_plan)) => {
                apply_partial_ops(&mut last_applied.cache, ops, &partial_plan, pass)?;
                Some(partial_plan)
            }
            None => {
                last_applied.cache = self.apply_plan_diff(&mut last_applied, pass)?;
                None
            }
        };
        match (verified_at, partial_plan) {
            (Some(scanned_at), _) => {
                neighbours::raise_table_limits();
                self.allow_bridge_forwarding(&pass.state, &mut pass.linux);
                last_applied.names.write_record_files(&self.paths, &pass.state, None)?;
                last_applied.last_scan = scanned_at;
            }
            (None, Some(partial_plan)) => {
                last_applied.names.write_changed_records(&self.paths, &record, &partial_plan)?
            }
            (None, None) => {
                last_applied.names.write_record_files(&self.paths, &pass.state, Some(&last_applied.record))?
            }
        }
        Ok(last_applied)
    }

    /// Reconciles with a full scan, ignoring the cached state.
    fn reconcile_from_scratch(&self, is_conntrack_unknown: bool, pass: &mut ReconcilePass) -> Result<AppliedNodeState> {
        let file = RecordFile::write_full_file(&self.paths.node_intent_file(), &pass.record)?;
        let kernel_state_cache = self.repair_kernel_state(
            &pass.state,
            is_conntrack_unknown,
            self.change_tracker().subscribe_to_netlink(),
            &mut pass.linux,
            &mut pass.report,
        )?;
        let mut names = OverlayDnsFiles::default();
        names.write_record_files(&self.paths, &pass.state, None)?;
        let (network_state, record) = (pass.state.clone(), Arc::clone(&pass.record));
        Ok(AppliedNodeState {
            state: network_state,
            record,
            requested: None,
            file,
            names,
            cache: kernel_state_cache,
            last_scan: Instant::now(),
        })
    }

    /// If the desired network state is unchanged, scans the kernel, and returns the scan's start time if everything that was applied is
    /// intact. Runs without the lock, so that containers that start or stop do not wait. If one of them changes something meanwhile, the
    /// scan is repeated.
    fn verify_kernel_matches_intent(&self, desired_intent: &NodeIntent) -> Option<Instant> {
        let matches_desired_state =
            |applied_state: &&AppliedNodeState| applied_state.requested_intent() == desired_intent;
        let take_snapshot =
            |applied_state: &AppliedNodeState| (applied_state.record.clone(), applied_state.cache.unsettled.clone());
        let (node_record, failed_namespaces) =
            self.lock_applied_state().as_ref().filter(matches_desired_state).map(take_snapshot)?;
        let start_time = Instant::now();
        let state = State { node: Some(node_record), ..self.load_state_without_node().ok()? };
        let (_, ops) = self
            .diff_kernel_against_plan(
                &state,
                self.change_tracker().subscribe_to_netlink(),
                &mut Linux::new(&self.paths),
            )
            .ok()?;
        ops.iter().all(|op| failed_namespaces.contains(&op.namespace())).then_some(start_time)
    }

    /// Returns the desired kernel state and the operations needed to reach it. Changes nothing, except that `tracker` assigns NSIDs.
    pub(crate) fn diff_kernel_against_plan(
        &self,
        state: &State,
        tracker: &mut ChangeTracker,
        linux: &mut Linux,
    ) -> Result<(Plan, Vec<Op>)> {
        let (desired_plan, mut scope) = self.desired_plan(state, linux)?;
        let scan = tracker.start_scan(&self.paths, &desired_plan);
        let plan_to_observe = scan.plan_left_to_observe(&desired_plan, &mut scope);
        let mut observed_state = observe::observe_kernel_state(linux, &scope, &plan_to_observe, Plan::default())?;
        scan.fill_in_veth_peers(&mut observed_state, &plan_to_observe);
        preserve_container_routes(&mut observed_state, &plan_to_observe);
        // Repair implicit state first, because other routes may depend on the subnet routes.
        let mut ops = Vec::new();
        for (netns, netns_state) in observed_state.namespaces.iter().filter(|(netns, _)| !is_container_namespace(netns))
        {
            ops.extend(implicit_state::plan_implicit_state_repairs(linux, netns, netns_state, &desired_plan)?);
        }
        ops.extend(diff::diff(&observed_state, &plan_to_observe));
        tracker.finish_scan(scan, &desired_plan, &ops);
        Ok((desired_plan, ops))
    }

    /// Reads the kernel's full network configuration and corrects its differences from the desired state. `is_conntrack_unknown` is true
    /// after an agent start or a change of the desired state, when stale conntrack entries may not have been deleted yet.
    pub(crate) fn repair_kernel_state(
        &self,
        state: &State,
        is_conntrack_unknown: bool,
        tracker: &mut ChangeTracker,
        linux: &mut Linux,
        report: &mut NodeReport,
    ) -> Result<KernelCache> {
        neighbours::raise_table_limits();
        self.remove_dead_namespaces(linux)?;
        let (plan, ops) = self.diff_kernel_against_plan(state, tracker, linux)?;
        let failure_domains = FailureDomains::new(state.node.as_ref().map(|node| &node.intent), &plan);
        let failed_domains =
            apply::execute_by_failure_domain(linux, &ops, |op| failure_domains.failure_domain_of_op(op));
        let failed_namespaces =
            failed_domains.keys().flat_map(|domain| failure_domains.namespaces_in_domain(domain, &ops)).collect();
        report.failures.extend(failed_domains.into_iter().map(|(domain, error)| to_node_failure(domain, error)));
        report.operations = ops.len();
        // Delete synchronously. Processes other than the agent also run repairs, and a deferred deletion could cut connections to backends
        // that the agent has added meanwhile.
        StaleConnections::new(state, None, |netns| is_conntrack_unknown || ops_change_packet_rules(&ops, netns))
            .with_all_udp_flows()
            .flush(linux);
        if ops_change_packet_rules(&ops, &NetnsId::Host) {
            flush_udp_after_firewall_reset(state, linux);
        }
        self.allow_bridge_forwarding(state, linux);
        Ok(KernelCache::new(plan, failed_namespaces))
    }

    /// Applies the difference between the desired network state and the cached kernel state. An error means that the cache does not match
    /// the kernel. Failures in network namespaces that had already failed, and were therefore read from the kernel, are added to the report
    /// instead, because a full scan would hit them again.
    fn apply_plan_diff(&self, applied_state: &mut AppliedNodeState, pass: &mut ReconcilePass) -> Result<KernelCache> {
        let ReconcilePass { state, record, linux: kernel_handle, report, stale: stale_connections } = pass;
        let KernelCache { plan, unsettled: previously_failed, .. } = std::mem::take(&mut applied_state.cache);
        let plan =
            plan.map_or_else(|| self.desired_plan(&applied_state.state, kernel_handle).map(|(plan, _)| plan), Ok)?;
        let lost_backends = applied_state
            .record
            .intent
            .endpoints_that_stop_serving(&record.intent)
            .filter(|endpoint| endpoint.service.is_some());
        let balancers_losing_backends: BTreeSet<NetnsId> = lost_backends
            .filter_map(|endpoint| record.overlay_network(&endpoint.network))
            .map(plan::balancer_namespace)
            .collect();
        let has_failed = |(netns, _): &(NetnsId, NetnsState)| previously_failed.contains(netns);
        let (retry_namespaces, cached_namespaces): (BTreeMap<_, _>, BTreeMap<_, _>) =
            plan.namespaces.into_iter().partition(has_failed);
        let cached_state = Plan { namespaces: cached_namespaces };
        let (desired_plan, mut scope) = self.desired_plan(state, kernel_handle)?;
        scope.retain(|netns, _| {
            previously_failed.contains(netns)
                || cached_state.namespaces.get(netns) != desired_plan.namespaces.get(netns)
        });
        let is_netns_in_scope = |(netns, _): &(NetnsId, NetnsState)| scope.contains_key(netns);
        let (changed_namespaces, mut namespaces): (BTreeMap<_, _>, BTreeMap<_, _>) =
            desired_plan.namespaces.into_iter().partition(is_netns_in_scope);
        let changed_plan = Plan { namespaces: changed_namespaces };
        let mut observed_state = observe::observe_kernel_state(kernel_handle, &scope, &changed_plan, cached_state)?;
        observed_state
            .namespaces
            .iter_mut()
            .for_each(|(netns, netns_state)| observe::keep_known_veth_peers(retry_namespaces.get(netns), netns_state));
        preserve_container_routes(&mut observed_state, &changed_plan);
        let ops = diff::diff(&observed_state, &changed_plan);
        let domains = FailureDomains::new(state.node.as_ref().map(|node| &node.intent), &changed_plan);
        let mut failed_domains =
            apply::execute_by_failure_domain(kernel_handle, &ops, |op| domains.failure_domain_of_op(op));
        // Flush stale conntrack entries in each load balancer that loses a backend, even if its rules are unchanged, because removing a
        // drained backend changes no rule. Also flush a namespace whose earlier failed rule update is applied now, because the backends
        // that it lost are no longer known.
        let needs_flush = |netns: &NetnsId| {
            balancers_losing_backends.contains(netns)
                || ops_change_packet_rules(&ops, netns)
                    && (*netns == NetnsId::Host || previously_failed.contains(netns))
        };
        let mut misrouted_netns = udp_conntrack::misrouted_namespaces(&applied_state.record.intent, &record.intent);
        misrouted_netns.extend(previously_failed.iter().filter(|netns| ops_change_packet_rules(&ops, netns)).cloned());
        *stale_connections = Some(StaleConnections::new(state, None, needs_flush).with_udp_flows(misrouted_netns));
        let failing_namespaces: Vec<BTreeSet<NetnsId>> =
            failed_domains.keys().map(|domain| domains.namespaces_in_domain(domain, &ops)).collect();
        if failing_namespaces.iter().any(|namespaces| namespaces.is_disjoint(&previously_failed))
            && let Some((_, error)) = failed_domains.pop_first()
        {
            return Err(error);
        }
        report.failures.extend(failed_domains.into_iter().map(|(domain, error)| to_node_failure(domain, error)));
        report.operations = ops.len();
        if scope.contains_key(&NetnsId::Host) {
            self.allow_bridge_forwarding(state, kernel_handle);
        }
        namespaces.extend(changed_plan.namespaces);
        Ok(KernelCache::new(Plan { namespaces }, failing_namespaces.into_iter().flatten().collect()))
    }

    /// Updates the load balancers after a container's published ports change, because they must exclude tasks to which the host forwards
    /// traffic directly. The caller must hold the network lock. Errors are ignored, because the next full reconciliation repairs them.
    pub(crate) fn sync_balancers_with_containers(&self, state: State, kernel_handle: &mut Linux) {
        let mut applied_state = self.lock_applied_state();
        let is_cache_valid = |applied_state: &&mut AppliedNodeState| {
            applied_state.cache.unsettled.is_empty() && state.node.as_ref() == Some(&applied_state.record)
        };
        let Some(applied_state) = applied_state.as_mut().filter(is_cache_valid) else { return };
        let Some(mut ops) = PartialPlan::from_state_change(&applied_state.state, &state)
            .and_then(|partial_plan| partial_plan.operations())
        else {
            return;
        };
        applied_state.cache.apply_partial_ops(&mut ops);
        applied_state.state = state;
        if let Err(failure) = apply::execute_until_error(kernel_handle, &ops) {
            tracing::debug!(%failure, "cannot update the balancers incrementally");
        }
    }

    /// Creates an empty status file if there is none. The agent calls this before it sets up networks, so that other processes wait for
    /// [`Net::store_network_outcomes`] instead of assuming an agent that reports no status.
    pub fn ensure_network_outcomes_file(&self) {
        let path = self.paths.network_outcomes_file();
        if !path.exists()
            && let Err(error) = files::store_if_changed(&path, &BTreeMap::<String, Option<String>>::new())
        {
            tracing::warn!(%error, "cannot create the network status file");
        }
    }

    /// Publishes the status of the swarm's networks to other processes, by network ID: why the network could not be created, or `None` if
    /// it can be joined.
    pub fn store_network_outcomes(&self, outcomes: &BTreeMap<String, Option<String>>) {
        let path = self.paths.network_outcomes_file();
        // Delete the network status file if there is nothing to report or it cannot be written. Other processes would otherwise act on an
        // outdated status.
        if outcomes.is_empty() || files::store_if_changed(&path, outcomes).is_err() {
            std::fs::remove_file(path).ok();
        }
    }

    /// Reads the setup status of each swarm network, as saved by [`Net::store_network_outcomes`]: an error message, or `None` if the
    /// network is ready. Returns `None` if there is no status file.
    pub fn load_network_outcomes(&self) -> Option<BTreeMap<String, Option<String>>> {
        skep_common::files::load(&self.paths.network_outcomes_file()).ok().flatten()
    }

    /// Whether this process is an agent, which runs a full scan every few seconds.
    pub(crate) fn is_agent_process(&self) -> bool {
        self.lock_applied_state().is_some()
    }

    fn lock_applied_state(&self) -> MutexGuard<'_, Option<AppliedNodeState>> {
        self.applied.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn change_tracker(&self) -> MutexGuard<'_, ChangeTracker> {
        self.tracker.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes all of this node's tasks from routing mesh load balancing at once, before they are stopped. A failure only costs time: the
    /// host's nftables rules are then recomputed in full as each task stops.
    pub fn drain_local_tasks(&self) {
        let Ok(Some(mut intent)) = self.last_requested_intent() else { return };
        let on_mesh =
            intent.networks.iter().filter(|it| it.ingress).flat_map(|mesh| intent.endpoints.on_network(&mesh.id));
        let local_tasks =
            on_mesh.filter(|it| it.serving && it.service.is_some() && it.node_address == intent.data_path_address);
        let local_tasks: Vec<_> = local_tasks
            .map(|it| OverlayEndpoint { serving: false, draining: true, ..OverlayEndpoint::clone(it) })
            .collect();
        if local_tasks.is_empty() || self.paths.is_lock_stalled() {
            return;
        }
        intent.endpoints.extend(local_tasks);
        if let Err(failure) = self.apply_node(&intent) {
            tracing::debug!(%failure, "cannot drain local tasks; they will leave the mesh one by one");
        }
    }

    /// Removes the node's whole overlay data plane (`swarm leave`).
    ///
    /// # Errors
    /// When something could not be removed; the rest is removed all the same.
    pub fn teardown_node(&self) -> Result<()> {
        outside_async_runtime(|| self.teardown_node_blocking())
    }

    fn teardown_node_blocking(&self) -> Result<()> {
        let _lock = self.paths.acquire_lock()?;
        *self.change_tracker() = ChangeTracker::default();
        let mut state = self.load_state_without_node()?;
        let mut kernel_handle = Linux::new(&self.paths);
        *self.lock_applied_state() = None;
        self.remove_dead_namespaces(&kernel_handle)?;
        let (_, ops) = self.diff_kernel_against_plan(&state, &mut ChangeTracker::default(), &mut kernel_handle)?;
        apply::execute_best_effort(&mut kernel_handle, &ops)?;
        // An unreadable state file must not prevent the node from leaving the swarm.
        connections::flush_mesh_connections(
            &State { node: self.load_node_record().ok().flatten(), ..state.clone() },
            &mut kernel_handle,
        );
        skep_common::files::remove_replaced(&self.paths.node_summary_file())?;
        delta_file::remove_file_and_delta(&self.paths.node_intent_file())?;
        self.store_network_outcomes(&BTreeMap::new());
        OverlayDnsFiles::default().write_record_files(&self.paths, &state, None)?;
        if let Some(bridge) = state.gateway_bridge().filter(|bridge| !state.is_network_in_use(bridge)).cloned() {
            state.networks.remove(&bridge.id);
            self.remove_host_link(&state, &plan::bridge_name(&bridge))?;
            self.networks.delete_definition(&bridge.id)?;
        }
        self.allow_bridge_forwarding(&state, &mut kernel_handle);
        Ok(())
    }

    /// Computes the node's complete desired network configuration. Also returns the namespaces and interfaces whose kernel state must be
    /// read for comparison.
    fn desired_plan(&self, network_state: &State, kernel_handle: &mut Linux) -> Result<(Plan, Scope)> {
        let (mut desired_plan, mut scope) = (Plan::default(), Scope::new());
        scope.extend(self.list_node_namespaces()?.into_iter().map(|name| (NetnsId::Named(name), NetnsScope::Whole)));
        if let Some(bridge) = network_state.gateway_bridge() {
            plan::add_link_to_scope(&mut scope, &NetnsId::Host, &outer_veth_name("ingress", bridge.id.as_str()));
        }
        let has_namespace = |id: &&SandboxId| kernel_handle.namespace_exists(&NetnsId::Named(sandbox_netns_name(id)));
        let existing_sandboxes: BTreeSet<SandboxId> =
            network_state.sandboxes.keys().filter(has_namespace).cloned().collect();
        plan::plan_node(network_state, &existing_sandboxes, &mut desired_plan, &mut scope)?;
        self.plan_shared_firewall_rules(network_state, &mut desired_plan, &mut scope);
        Ok((desired_plan, scope))
    }

    /// Removes the stale namespace files that a reboot leaves when the run root is on disk.
    fn remove_dead_namespaces(&self, linux: &Linux) -> Result<()> {
        for name in self.list_node_namespaces()? {
            if !linux.namespace_exists(&NetnsId::Named(name.clone())) {
                netns::remove(&self.paths.namespace_file(&name))?;
            }
        }
        Ok(())
    }

    /// Lists the network namespaces that belong to swarm overlays and load balancers, excluding those of containers.
    fn list_node_namespaces(&self) -> Result<Vec<String>> {
        Ok(files::list_directory(&self.paths.namespaces_directory())?
            .into_iter()
            .filter(|name| is_node_namespace(name))
            .collect())
    }
}

/// Executes the operations of a partial plan.
fn apply_partial_ops(
    kernel_state_cache: &mut KernelCache,
    mut ops: Vec<Op>,
    partial_plan: &PartialPlan,
    pass: &mut ReconcilePass,
) -> Result<()> {
    kernel_state_cache.apply_partial_ops(&mut ops);
    apply::execute_until_error(&mut pass.linux, &ops)?;
    let is_changed = |netns: &NetnsId| {
        *netns != NetnsId::Host || partial_plan.publishes_udp_port() && ops_change_packet_rules(&ops, netns)
    };
    pass.stale = Some(
        StaleConnections::new(&pass.state, Some(partial_plan.lost_endpoints()), is_changed)
            .with_udp_flows(partial_plan.misrouted_udp_namespaces()),
    );
    pass.report.operations = ops.len();
    Ok(())
}

/// The desired network state without its new encrypted overlays, if there are any and this kernel lacks IPsec.
fn without_unsupported_encryption(
    desired: &NodeIntent,
    previous_intent: Option<&NodeIntent>,
    linux: &mut Linux,
) -> (Option<NodeIntent>, Vec<NodeFailure>) {
    let was_already_configured = |network_id: &NetworkId| {
        previous_intent.is_some_and(|previous_intent| {
            previous_intent.networks.iter().any(|network| network.id == *network_id && network.encrypted)
        })
    };
    let is_new_encrypted = |network: &OverlayIntent| network.encrypted && !was_already_configured(&network.id);
    if !desired.networks.iter().any(is_new_encrypted) {
        return (None, Vec::new());
    }
    let Err(probe_error) = linux.probe_ipsec() else { return (None, Vec::new()) };
    let mut desired = desired.clone();
    let failures = desired.networks.extract_if(.., |network| is_new_encrypted(network)).map(|network| {
        let source = std::io::Error::new(probe_error.kind(), probe_error.to_string());
        NodeFailure { network: Some(network.id), error: Error::EncryptionUnsupported { name: network.name, source } }
    });
    let failures = failures.collect();
    (Some(desired.without_orphaned_members(None)), failures)
}

/// Keeps a container's routes from being restored unless one of their links is missing or down. The container may have rerouted its
/// traffic, for example through a VPN.
fn preserve_container_routes(observed_state: &mut Plan, desired_plan: &Plan) {
    for (netns, planned_netns) in &desired_plan.namespaces {
        let Some(netns_state) = observed_state.namespaces.get_mut(netns).filter(|_| is_container_namespace(netns))
        else {
            continue;
        };
        if planned_netns.routes.iter().all(|route| netns_state.links.get(&route.link).is_some_and(|link| link.up)) {
            netns_state.routes.clone_from(&planned_netns.routes);
        }
    }
}

fn to_node_failure(failure_domain: FailureDomain, error: Error) -> NodeFailure {
    let network = match failure_domain {
        FailureDomain::Network(network) => Some(network),
        FailureDomain::Leg(..) | FailureDomain::Other(_) | FailureDomain::Host => None,
    };
    NodeFailure { network, error }
}
