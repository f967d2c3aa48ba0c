//! `service run`: the client's side of a one-off task.

mod spec;

use std::time::{Duration, Instant};

use skep_cluster_api::{
    CreateServiceRequest, GetServiceRequest, ListNodesRequest, ListServicesRequest, ListTasksRequest,
    ListVolumesRequest,
};
use skep_cluster_model::one_off::{LABEL, awaits_client};
use skep_cluster_model::{Node, Service, Task, TaskState};

use super::tunnels::TaskSession;
use crate::ErrorKind;
use crate::client::Swarm;
use crate::error::{Error, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a one-off task may be unable to start before the client gives up.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(30);

/// What a one-off task may do with its service's named volumes and bind mounts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum VolumeAccess {
    /// The task mounts the volumes read-only, on the node that has the data.
    #[default]
    ReadOnly,
    /// The task can also write to the volumes that the service writes to.
    ReadWrite,
    /// The one-off task does not mount the service's volumes.
    None,
}

/// How a one-off task differs from its service's tasks.
#[derive(Debug, Clone, Default)]
pub struct OneOffOptions {
    /// The service's name or ID.
    pub service: String,
    /// Replaces the service's command, unless it is empty.
    pub args: Vec<String>,
    /// Replaces the entrypoint and drops the service's command. An empty one runs `args` directly.
    pub entrypoint: Option<String>,
    /// Additional variables, as `NAME=value`.
    pub env: Vec<String>,
    /// Overrides the user that the service's containers run as.
    pub user: Option<String>,
    /// Replaces the working directory.
    pub working_dir: Option<String>,
    /// Whether the task has a terminal.
    pub tty: bool,
    /// Whether the task reads the session's input.
    pub stdin: bool,
    /// The one-off task's access to the service's volumes and bind mounts.
    pub volumes: VolumeAccess,
    /// The time limit for scheduling the task and pulling its image.
    pub start_timeout: Option<Duration>,
}

/// The job of a one-off task that has not started yet.
#[derive(Debug, Clone)]
pub struct OneOffJob {
    /// The job's service ID.
    pub id: String,
    /// The mount points that are writable for the service, but not for this task.
    pub read_only_targets: Vec<String>,
}

impl Swarm {
    /// Creates the job. Its command runs only after [`Self::start_one_off_task`].
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if there is no such service, [`ErrorKind::Conflict`] if its volumes cannot be mounted safely.
    pub async fn create_one_off_job(&self, options: &OneOffOptions) -> Result<OneOffJob> {
        let client = self.client();
        let nodes: Vec<Node> =
            client.list_nodes(ListNodesRequest {}).await?.nodes.into_iter().map(Node::from).collect();
        let service_response = client.get_service(GetServiceRequest { r#ref: options.service.clone() }).await?;
        let service = Service::from(service_response.service.unwrap_or_default());
        let tasks = self.tasks_of_service_id(service.id.as_str()).await?;
        let volumes = client.list_volumes(ListVolumesRequest {}).await?.volumes;
        let is_spec_withheld = self.check_service(&service.id).await?.is_some_and(|check| check.is_spec_withheld);
        let (spec, read_only_targets) =
            spec::Source { service, is_spec_withheld, tasks, nodes, volumes }.derive_job(options)?;
        let create_response = client.create_service(CreateServiceRequest { spec: Some(spec) }).await?;
        Ok(OneOffJob { id: create_response.service.unwrap_or_default().id, read_only_targets })
    }

    /// Starts the job's task, and returns a session with all of its output. The task is stopped when the session ends.
    /// `report_progress` receives each reason for which the task cannot start yet.
    ///
    /// # Errors
    /// [`Error::exit_code`] is 126 or 127 if the command cannot be run. It also fails if the task failed before its command started, or did not start in
    /// time.
    pub async fn start_one_off_task(
        &self,
        job: &OneOffJob,
        options: &OneOffOptions,
        report_progress: &mut (dyn FnMut(&str) + Send),
    ) -> Result<TaskSession> {
        let container_wait = self.wait_for_one_off_container(&job.id, report_progress);
        let task = tokio::time::timeout(options.start_timeout.unwrap_or(Duration::MAX), container_wait).await;
        let task = task.map_err(|_| Error::new(ErrorKind::Timeout, "the task did not start within --timeout"))??;
        self.attach_to_task(task.id.as_str(), options.stdin).await
    }

    async fn wait_for_one_off_container(
        &self,
        job_id: &str,
        report_progress: &mut (dyn FnMut(&str) + Send),
    ) -> Result<Task> {
        let start_error = |reason: &str| Error::conflict(format!("the task did not start: {reason}"));
        let (mut reason, mut last_progress) = (String::new(), Instant::now());
        loop {
            match self.tasks_of_service_id(job_id).await?.pop() {
                Some(task) if task.state() > TaskState::Running && !task.status.err.is_empty() => {
                    return Err(start_error(&task.status.err));
                }
                Some(task) if !task.is_desired_to_run() => {
                    return Err(start_error("it was removed, or has lost its node"));
                }
                Some(task) if awaits_client(&task) => return Ok(task),
                Some(task) if task.state() >= TaskState::Running => {
                    return Err(Error::conflict("the task was started without this client: run the command again"));
                }
                Some(task) if task.status.err.is_empty() && task.is_on_its_node() => last_progress = Instant::now(),
                Some(task) if !task.status.err.is_empty() && task.status.err != reason => {
                    reason = task.status.err;
                    report_progress(&reason);
                }
                _ => {}
            }
            if last_progress.elapsed() > BLOCKED_TIMEOUT {
                return Err(start_error(if reason.is_empty() { "it was removed, or not scheduled" } else { &reason }));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn tasks_of_service_id(&self, id: &str) -> Result<Vec<Task>> {
        let request = ListTasksRequest { service_ids: vec![id.to_owned()], ..ListTasksRequest::default() };
        Ok(self.client().list_tasks(request).await?.tasks.into_iter().map(Task::from).collect())
    }

    /// Removes a one-off job, unless the leader already has.
    ///
    /// # Errors
    /// The managers are unreachable.
    pub async fn remove_one_off_job(&self, id: &str) -> Result<()> {
        match self.remove_service(id).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removal_result => removal_result.map(drop),
        }
    }

    /// Removes the one-off jobs of the services with these IDs, and returns the jobs' IDs.
    pub(crate) async fn remove_one_off_jobs(&self, service_ids: &[String]) -> Result<Vec<String>> {
        let mut removed_job_ids = Vec::new();
        for job in
            self.client().list_services(ListServicesRequest::default()).await?.services.into_iter().map(Service::from)
        {
            if job
                .spec
                .annotations
                .labels
                .get(LABEL)
                .is_some_and(|source_service_id| service_ids.contains(source_service_id))
            {
                self.remove_one_off_job(job.id.as_str()).await?;
                removed_job_ids.push(job.id.to_string());
            }
        }
        Ok(removed_job_ids)
    }
}
