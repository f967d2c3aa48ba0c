//! Says which data the tasks of a change would wait for, by running the scheduler on a copy of the state.

use std::collections::BTreeSet;

use itertools::Itertools;
use skep_cluster_api::{CheckVolumesRequest, ObjectKind, StoreAction};
use skep_cluster_model::data_guard::waits_for_data;
use skep_cluster_model::{Mode, Service, ServiceSpec, Task, TaskState, is_directory};
use skep_cluster_store::{View, create, remove, update};

use super::Scheduler;
use crate::volumes::inventory::{Choice, DataMap, Inventory, find_problems};

/// How many slots of a service are tried.
const SLOTS_MAX: usize = 64;

/// The warnings for a change, and the problems that its services' volumes have already.
pub fn preview(view: &View, inventory: &Inventory, request: CheckVolumesRequest, now_ns: i64) -> Vec<String> {
    let (mut planned, mut task_ids, mut names) = (view.clone(), Vec::new(), BTreeSet::from_iter(request.services));
    for service in request.removed.iter().filter_map(|name| view.existing_service(name)) {
        planned.apply_speculatively(&[update(Service { pending_delete: true, ..service.clone() })], now_ns);
        planned.apply_speculatively(&remove_tasks(view, service), now_ns);
    }
    for spec in request.specs.into_iter().map(ServiceSpec::from) {
        names.insert(spec.annotations.name.clone());
        let (actions, tasks) = plan_service(view, spec);
        task_ids.extend(tasks.iter().map(|task| task.id.clone()));
        planned.apply_speculatively(&Vec::from_iter(actions.into_iter().chain(tasks.into_iter().map(create))), now_ns);
    }
    let inventory = &inventory.without_waiting();
    let mut scheduled = planned.clone();
    scheduled.apply_speculatively(&Scheduler::default().schedule(&planned, inventory, now_ns).changes.concat(), now_ns);
    let data = DataMap::new(&planned, inventory);
    let tasks = task_ids.iter().filter_map(|id| scheduled.tasks().get(id));
    let warnings = tasks.filter_map(|task| Some((task, describe_outcome(&data, task)?)));
    let warnings = warnings.unique_by(|(task, text)| (task.service_id.clone(), text.clone()));
    let problems = find_problems(&planned, inventory).into_iter();
    let problems = problems.filter(|it| names.contains(it.service.name()) || names.contains(it.service.id.as_str()));
    (warnings
        .map(|(task, text)| format!("{}: {text}", task.slot_name().trim_end_matches(".0").trim_start_matches('.'))))
    .chain(problems.unique_by(|it| it.id.clone()).map(|it| format!("{}: {}", it.cause, it.remedy)))
    .map(|text| text.replace(char::is_control, " "))
    .collect()
}

fn remove_tasks(view: &View, service: &Service) -> Vec<StoreAction> {
    view.tasks_of_service(&service.id).map(|task| remove(ObjectKind::Task, task.id.as_str())).collect()
}

/// The actions that give a service its spec, and the pending tasks that may get other volumes as a result.
fn plan_service(view: &View, spec: ServiceSpec) -> (Vec<StoreAction>, Vec<Task>) {
    let old = view.existing_service(&spec.annotations.name);
    let new = Service { id: format!("planned-{}", spec.annotations.name).into(), ..Service::default() };
    let service = Service {
        spec,
        no_default_volume_affinity: view.has_no_default_volume_affinity(),
        ..old.cloned().unwrap_or(new)
    };
    let is_allowed = service.spec.task.constraint_filter();
    // A task that may stay where it is would only get another node by chance here.
    let must_leave = |task: &Task| task.is_desired_to_run() && !view.node_of(task).is_some_and(&is_allowed);
    let needs_placement = old.is_none_or(|old| {
        old.spec.task.container.mounts != service.spec.task.container.mounts
            || old.spec.task.placement.constraints != service.spec.task.placement.constraints
                && view.tasks_of_service(&old.id).any(|task| must_leave(task))
            || !old.has_volume_affinity() && service.has_volume_affinity()
    });
    let running = view.tasks_of_service(&service.id).filter(|task| task.is_desired_to_run());
    let running = BTreeSet::from_iter(running.map(|task| task.slot));
    let slots = match service.spec.mode {
        _ if !service.has_volumes() => Vec::new(),
        Mode::Replicated(_) => {
            let slots = running.iter().chain(service.volume_nodes.keys()).copied().chain(1..).unique();
            let slots = slots
                .take(usize::try_from(service.replica_count()).unwrap_or(usize::MAX).min(running.len() + SLOTS_MAX));
            slots.filter(|slot| needs_placement || !running.contains(slot)).take(SLOTS_MAX).collect()
        }
        Mode::ReplicatedJob(_) => Vec::from_iter(needs_placement.then_some(1)),
        Mode::Global | Mode::GlobalJob => Vec::from_iter(needs_placement.then_some(0)),
    };
    let to_task = |slot: u64| {
        let mut task = service.sample_task(slot);
        (task.id, task.desired_state) = (format!("planned-{}.{slot}", service.name()).into(), TaskState::Running);
        task.status.state = TaskState::Pending;
        if slot == 0 {
            task.node_id = view.nodes().values().find(|node| is_allowed(node) && node.may_take_tasks())?.id.clone();
        }
        Some(task)
    };
    let tasks = slots.into_iter().filter_map(to_task).collect();
    let mut actions = if needs_placement { remove_tasks(view, &service) } else { Vec::new() };
    actions.push(if old.is_some() { update(service) } else { create(service) });
    (actions, tasks)
}

fn describe_outcome(data: &DataMap<'_>, task: &Task) -> Option<String> {
    let (view, is_allowed) = (data.view, task.spec.constraint_filter());
    let service = view.services().get(&task.service_id)?;
    let name = view.needed_names(task, view.node_of(task)).into_iter().min_by_key(|name| is_directory(name))?;
    if waits_for_data(task) {
        return Some(format!("the task will wait: {}", task.status.err));
    }
    let chosen_node = || match data.choose(service).remove(&task.slot)? {
        Choice::Node(id) => Some(id),
        _ => None,
    };
    let pinned_node = service.node_holding_slot_volumes(task.slot).or_else(chosen_node).and_then(|id| view.node(id));
    if let Some(host) = pinned_node
        .filter(|node| {
            !is_allowed(node)
                && !task.is_on_its_node()
                && data.locations(&name).iter().any(|it| node.id == it.node_id && it.may_have_files)
        })
        .map(|node| node.hostname())
    {
        return Some(format!(
            "the constraints exclude {host}, which has the data in volume {name}, so the task will wait. Allow that node, or run \
             `skep volume move {name} --from {host} --to NODE`"
        ));
    }
    let starts_empty =
        service.has_volume_affinity() && !is_directory(&name) && data.locations(&name).iter().all(|it| !it.has_data);
    let unknown_nodes = view.nodes().values().filter(|node| {
        starts_empty
            && is_allowed(node)
            && !data.inventory.is_known(node)
            && !node.has_left()
            && node.description.is_some()
    });
    let hosts = unknown_nodes.map(|node| node.hostname()).sorted().take(5).join(", ");
    (!hosts.is_empty()).then(|| {
        format!("volume {name} starts empty, and may have data on a node that is down or does not answer: {hosts}")
    })
}
