//! Queries about services, tasks and nodes that combine several tables of the store.

use std::sync::Arc;

use skep_cluster_model::{
    BlobReference, ContainerSpec, MONITOR_DEFAULT_NS, Node, NodeState, PlacementStrategy, PortConfig, Resources,
    Service, ServiceSpec, Task, TaskSpec, TaskState, UpdateState, blob_references, is_dirty, is_in_place_on_change,
};

use super::view::View;

impl View {
    /// The unfenced `--single` tasks that a node may still run although it is down.
    pub fn unfenced_tasks<'a>(&'a self, node_id: &str) -> impl Iterator<Item = &'a Arc<Task>> + use<'a> {
        let may_run = self.may_run_unseen(node_id);
        self.tasks_of_node(node_id).filter(move |task| may_run && task.is_unfenced() && task.is_on_its_node())
    }

    /// Whether a node is down, and its host is not known to have left the swarm, which stops its tasks.
    pub fn may_run_unseen(&self, node_id: &str) -> bool {
        self.node(node_id).is_some_and(|node| node.is_down() && !node.has_left())
            && self.find_rejoined_node(node_id).is_none()
    }

    /// The task's assigned node, if it is still in the swarm.
    pub fn node_of(&self, task: &Task) -> Option<&Node> {
        self.nodes().get(&task.node_id).map(AsRef::as_ref)
    }

    /// The tasks of a job without a schedule that a reachable node is running.
    pub fn running_job_tasks(&self, service_id: &str) -> impl Iterator<Item = &Task> {
        let job = self.services().get(service_id).filter(|it| it.is_one_time_job() && !it.pending_delete);
        let tasks = job.into_iter().flat_map(|job| self.tasks_of_service(&job.id)).map(AsRef::as_ref);
        tasks.filter(|task: &&Task| task.is_running_as_desired() && self.node_of(task).is_some_and(|it| !it.is_down()))
    }

    /// Whether the task differs from its service's spec, given its node's current state.
    pub fn is_task_outdated(&self, service: &Service, task: &Task) -> bool {
        is_dirty(service, task, self.node_of(task))
    }

    /// Whether tasks with this spec are bin-packed. Tasks without reservations have no size to pack by and are spread.
    pub fn uses_binpack_placement(&self, spec: &TaskSpec) -> bool {
        self.cluster().is_some_and(|cluster| cluster.placement_strategy() == PlacementStrategy::Binpack)
            && spec.resources.reservations != Resources::default()
    }

    /// Whether a job run is in progress. An unschedulable run does not block the next.
    pub fn has_job_run_in_progress(&self, service: &Service) -> bool {
        let is_unschedulable = |task: &Task| task.state() < TaskState::Assigned && !task.status.err.is_empty();
        let is_active_job_task =
            |task: &Task| task.job_iteration.is_some() && task.is_desired_to_run() && !task.has_completed();
        self.tasks_of_service(&service.id).any(|task| is_active_job_task(task) && !is_unschedulable(task))
    }

    /// Whether a service's update is paused and has not converged anyway: tasks that failed earlier may be running by
    /// now.
    pub fn has_failed_update(&self, service: &Service, now_ns: i64) -> bool {
        let monitor_period_ns = service.spec.update.and_then(|config| config.monitor_ns).unwrap_or(MONITOR_DEFAULT_NS);
        // A task in a crash loop runs briefly on each attempt.
        let outlived_monitor_period =
            |task: &Task| now_ns.saturating_sub(task.status.running_at_ns).saturating_abs() > monitor_period_ns;
        let has_converged = || {
            let mut desired_tasks =
                self.tasks_of_service(&service.id).filter(|task| task.is_desired_to_run()).peekable();
            desired_tasks.peek().is_some()
                && desired_tasks.all(|task| {
                    task.is_running_as_desired()
                        && outlived_monitor_period(task)
                        && !self.is_task_outdated(service, task)
                })
        };
        service.update_state() == UpdateState::Paused && !has_converged()
    }

    /// The secrets and configs needed to restart a service's tasks, some of which an update may not have reached.
    pub fn secrets_used_by_tasks<'a>(&'a self, service: &'a Service) -> impl Iterator<Item = &'a BlobReference> {
        let tasks = self.tasks_of_service(&service.id).filter(|task| task.is_desired_to_run() && !task.has_completed());
        tasks.flat_map(|task| blob_references(&task.spec.container)).map(|(_, reference)| reference)
    }

    /// Clears `in_place` on each secret or config reference whose running tasks cannot be notified of a changed file, so that those tasks
    /// are replaced instead. This includes all references to older versions, because the `on_change` action is known only for the current
    /// version.
    pub fn restrict_in_place_updates(&self, container: &mut ContainerSpec) {
        for reference in container.secrets.iter_mut().chain(&mut container.configs) {
            let secret_or_config = self.blobs().get(reference.blob_id.as_str());
            reference.in_place &= secret_or_config
                .is_some_and(|it| it.version == reference.version && is_in_place_on_change(&it.on_change));
        }
    }

    /// Forces task replacement when a service with only internal networks gets its first ingress port or loses its last.
    /// Those ports need external access, which a running task neither gains nor loses.
    pub fn force_update_to_change_egress(&self, previous_spec: &ServiceSpec, desired_spec: &mut ServiceSpec) {
        let has_ingress_port = |spec: &ServiceSpec| spec.endpoint.ports.iter().any(PortConfig::is_ingress);
        let is_internal = |id: &str| self.networks().get(id).is_some_and(|network| network.spec.internal);
        let networks = &desired_spec.task.networks;
        let is_internal_only = !networks.is_empty() && networks.iter().all(|network| is_internal(&network.target));
        if is_internal_only
            && has_ingress_port(previous_spec) != has_ingress_port(desired_spec)
            && desired_spec.task.force_update == previous_spec.task.force_update
        {
            desired_spec.task.force_update = desired_spec.task.force_update.wrapping_add(1);
        }
    }

    /// Returns the stale node objects left by a host that has rejoined the swarm as `new_node_id`. They are matched by `hostname` and
    /// `address`.
    pub fn previous_node_entries<'a>(
        &'a self,
        new_node_id: &'a str,
        hostname: &'a str,
        address: &'a str,
    ) -> impl Iterator<Item = &'a Node> {
        let joined_at = self
            .nodes()
            .get(new_node_id)
            .map(|node| node.meta.created_at_ns)
            .filter(|_| !hostname.is_empty() && !address.is_empty());
        self.nodes().values().map(AsRef::as_ref).filter(move |other_node: &&Node| {
            let is_stale_node =
                Some(other_node.meta.created_at_ns) < joined_at && other_node.status.state != NodeState::Ready;
            is_stale_node && other_node.hostname() == hostname && other_node.status.addr == address
        })
    }

    /// The new node entry of the host that was node `id` and has rejoined.
    pub fn find_rejoined_node(&self, id: &str) -> Option<&Node> {
        let former_node = self.nodes().get(id).filter(|node| node.status.state != NodeState::Ready)?;
        let same_hostname_nodes =
            self.nodes().values().map(AsRef::as_ref).filter(|node: &&Node| node.hostname() == former_node.hostname());
        same_hostname_nodes
            .filter(|node| {
                self.previous_node_entries(&node.id, node.hostname(), &node.status.addr)
                    .any(|previous_entry| previous_entry.id == former_node.id)
            })
            .max_by_key(|node| node.meta.created_at_ns)
    }
}
