//! Plans surveys: requests that make a node examine the volumes for which the cluster store has no `VolumeCopy` record. A survey is sent as
//! part of the leader's periodic volume check.
//!
//! Two kinds of volume have no record in the cluster store. One is a volume created by a swarm job. The other is the original of a moved
//! volume, which reappears if the source node's disk is rolled back.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::{Mode, Node, Service, ServiceId, Task, TaskId, TaskSpec};
use crate::proto::{DataIdentity, DataProblem, StoreAction, VolumeCopy, VolumeData, VolumeSurvey};
use crate::store::{View, create};

/// Decides which nodes the leader must query for local volumes that are not recorded in the cluster store. Initially, every node is due for
/// a query.
#[derive(Default)]
pub(super) struct SurveyPlanner {
    /// The spec versions of the jobs with volumes.
    jobs: BTreeMap<ServiceId, u64>,
    /// The tasks of `jobs` that have started, and so have created their volumes.
    started: BTreeSet<TaskId>,
    period: u64,
    /// The nodes that have already been queried for unrecorded volumes. Maps each node ID to the time at which the node had last become
    /// ready when it was queried.
    surveyed: BTreeMap<String, i64>,
}

impl SurveyPlanner {
    /// Marks nodes as due for another query about unrecorded volumes. This happens when the jobs that mount volumes or their started tasks
    /// change, and when a new polling period begins.
    pub(super) fn refresh(&mut self, view: &View, polling_period: u64) {
        let has_volumes = |job: &Service| task_specs(job).any(|spec| spec.data_mounts().next().is_some());
        let jobs = view.services().values().filter(|it| it.spec.mode.is_job() && !it.pending_delete && has_volumes(it));
        let jobs: BTreeMap<_, _> = jobs.map(|job| (job.id.clone(), job.spec_version)).collect();
        let needs_periodic_scan = !jobs.is_empty() || view.volume_copies().values().next().is_some();
        if jobs != self.jobs || needs_periodic_scan && polling_period != self.period {
            self.surveyed.clear();
        }
        let previously_started = std::mem::take(&mut self.started);
        for task in jobs.keys().flat_map(|id| view.tasks_of_service(id)).filter(|task| task.has_started()) {
            if !previously_started.contains(&task.id) {
                self.surveyed.remove(task.node_id.as_str());
            }
            self.started.insert(task.id.clone());
        }
        self.surveyed.retain(|id, since_ns| view.node(id).is_some_and(|node| node.status.since_ns == *since_ns));
        (self.jobs, self.period) = (jobs, polling_period);
    }

    pub(super) fn request_if_due(&mut self, view: &View, node: &Node) -> Option<VolumeSurvey> {
        if self.surveyed.insert(node.id.to_string(), node.status.since_ns).is_some() {
            return None;
        }
        let mut job_by_volume = BTreeMap::new();
        for job in self.jobs.keys().filter_map(|id| view.services().get(id)) {
            job_by_volume.extend(volumes_of_job(view, job, node).into_iter().map(|name| (name, job.name().to_owned())));
        }
        job_by_volume.retain(|name, _| !view.volume_copy(name, &node.id).is_some_and(|copy| view.is_superseded(copy)));
        Some(VolumeSurvey { jobs: job_by_volume })
    }
}

/// The current spec, and the one that a rollback returns to.
fn task_specs(service: &Service) -> impl Iterator<Item = &TaskSpec> {
    std::iter::once(&service.spec).chain(&service.previous_spec).map(|spec| &spec.task)
}

/// The names that a job's volumes have on a node. The task history is too short to tell on which nodes it has run.
fn volumes_of_job(view: &View, job: &Service, node: &Node) -> Vec<String> {
    let expand_volume_names = |source: &str| -> Vec<String> {
        let last_slot = match job.spec.mode {
            Mode::ReplicatedJob(_) if source.contains(".Task.Slot") => {
                view.tasks_of_service(&job.id).map(|task| task.slot).max().unwrap_or(1)
            }
            _ => 0,
        };
        let volume_name_for = |task: Task| Some(task.volume_name(source, Some(node))?.into_owned());
        (0..=last_slot).filter_map(|slot| volume_name_for(job.sample_task(slot))).collect()
    };
    task_specs(job).flat_map(TaskSpec::data_mounts).flat_map(|mount| expand_volume_names(&mount.source)).collect()
}

/// Handles a volume that a node reports but the cluster store has no record of. If another node has an intact, newer generation of the same
/// data, returns store actions that record this volume as outdated and superseded.
pub(super) fn record_returned_copy(
    view: &View,
    node_id: &str,
    name: &str,
    probed_identity: &DataIdentity,
) -> Option<Vec<StoreAction>> {
    let node = view.node(node_id).filter(|_| view.tracks_data() && view.volume_copy(name, node_id).is_none())?;
    let is_newer = |copy: &VolumeCopy| {
        view.data_identity(copy)
            .is_some_and(|stored| stored.id == probed_identity.id && stored.generation > probed_identity.generation)
            && view.data_problem(copy).is_none()
            && !copy.is_unconfirmed
            && view.find_rejoined_node(&copy.node_id).is_none()
    };
    let mut unfinished_operations = view.operations().filter(|it| it.is_running() || !it.cleanup_nodes.is_empty());
    if !view.copies_of_volume(name).any(is_newer)
        || unfinished_operations.any(|it| {
            it.nodes().any(|involved_node_id| involved_node_id == node_id)
                && it.volumes.iter().any(|other| other == name)
        })
    {
        return None;
    }
    let copy = node.new_volume_copy(name);
    let stored = VolumeData {
        identity: Some(probed_identity.clone()),
        problem: DataProblem::Outdated.into(),
        is_superseded: true,
        ..VolumeData::default()
    };
    Some(vec![view.put_record(&copy.id, stored), create(copy)])
}
