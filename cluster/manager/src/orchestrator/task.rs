//! Creates tasks from a service's specification.

use skep_cluster_api::StoreAction;
use skep_cluster_model::{
    Annotations, Endpoint, EndpointSpec, NodeId, RoutePort, Service, Task, TaskId, TaskSlot, TaskState, TaskStatus,
    ports_match,
};
use skep_cluster_store::create as store_create;

use super::Context;
use crate::reconciler::IdSource;
use crate::routes::{RouteResolver, target_ports};

/// Builds a task with the service's current spec. If `is_start_deferred` is set or the service is `--single`, the task stays READY until
/// the orchestrator releases it.
pub(crate) fn new_task_for_slot(
    context: &Context<'_>,
    service: &Service,
    slot_id: &TaskSlot,
    is_start_deferred: bool,
    ids: IdSource<'_>,
) -> Task {
    let id = TaskId::from(ids());
    let spec = &service.spec;
    let (slot, node_id, slot_id) = match slot_id {
        TaskSlot::Slot(number) => (*number, NodeId::default(), number.to_string()),
        TaskSlot::Node(node) => (0, node.clone(), node.to_string()),
    };
    Task {
        annotations: Annotations {
            name: format!("{}.{slot_id}.{id}", spec.annotations.name),
            ..Annotations::default()
        },
        id,
        spec: spec.task.clone(),
        spec_version: service.spec_version,
        service_id: service.id.clone(),
        slot,
        node_id,
        service_annotations: spec.annotations.clone(),
        status: TaskStatus::created(context.now_ns),
        desired_state: if is_start_deferred || super::single::may_have_occupant(context.view, service) {
            TaskState::Ready
        } else {
            TaskState::Running
        },
        endpoint: task_endpoint(context, service),
        created_at_version: context.view.version(),
        job_iteration: service.job_iteration(),
        is_disposable: service.is_disposable(),
        image_volumes: service.image_volumes.clone(),
        host_name: service.host_names.get(&slot).cloned().unwrap_or_default(),
        default_log_driver: context.view.cluster().and_then(|cluster| cluster.spec.log_driver.clone()),
        ..Task::default()
    }
}

/// The action that commits a new task.
pub(crate) fn create_task_action(task: Task) -> StoreAction {
    store_create(task)
}

/// The service's endpoint with the ports allocated so far. The allocator fills in the rest.
fn task_endpoint(context: &Context<'_>, service: &Service) -> Endpoint {
    let EndpointSpec { mode, ports, .. } = service.spec.endpoint.clone();
    let allocated_ports = service.allocated_ports();
    let ports = if ports_match(&ports, allocated_ports) { allocated_ports.to_vec() } else { ports };
    Endpoint { mode, ports, virtual_ips: Vec::new(), route_ports: task_route_ports(context, service) }
}

/// Returns the container ports to which the proxy routes traffic on a new task. While an update waits for `--after` dependencies, `service`
/// holds the previous spec, whose ports may differ from those of the stored service.
fn task_route_ports(context: &Context<'_>, service: &Service) -> Vec<RoutePort> {
    let view = context.view;
    let updated_service = view.services().get(&service.id).filter(|stored_service| {
        stored_service.spec_version != service.spec_version && !stored_service.route_ports().is_empty()
    });
    let Some(updated_service) = updated_service else { return service.route_ports().to_vec() };
    // Copying the ports from another task of the service is cheaper than resolving all routes.
    let same_spec_task = view.tasks_of_service(&service.id).find(|task| {
        task.is_desired_to_run() && task.spec == service.spec.task && view.is_task_outdated(updated_service, task)
    });
    match same_spec_task {
        Some(task) => task.endpoint.route_ports.clone(),
        None => target_ports(&RouteResolver::default().resolve_with(view, service), service),
    }
}
