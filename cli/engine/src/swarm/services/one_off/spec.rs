//! Derives the job of a one-off task from a service. Pure.

use skep_cluster_api::{self as api, MountType, RestartCondition, VolumeStatus, service_spec};
use skep_cluster_model::one_off::LABEL;
use skep_cluster_model::{
    Annotations, ContainerSpec, HealthCheck, Mount, Node, ReplicatedJob, Service, Task, TaskSpec, TaskState,
    UpdateState,
};
use skep_common::names::random_id;
use skep_worker::TemplateContext;

use super::{OneOffOptions, VolumeAccess};
use crate::error::{Error, Result};

/// The service that a one-off job is derived from, and the related swarm state.
#[derive(Default)]
pub(super) struct Source {
    pub(super) service: Service,
    /// Whether the rollout of the service's spec is waiting for a dependency.
    pub(super) is_spec_withheld: bool,
    /// The service's tasks.
    pub(super) tasks: Vec<Task>,
    pub(super) nodes: Vec<Node>,
    pub(super) volumes: Vec<VolumeStatus>,
}

impl Source {
    /// The job's spec, and the mount points that were made read-only.
    pub(super) fn derive_job(&self, options: &OneOffOptions) -> Result<(api::ServiceSpec, Vec<String>)> {
        let mut task = self.admitted_task_spec().clone();
        let read_only_targets = self.restrict_mounts(&mut task, options.volumes)?;
        self.place_task(&mut task)?;
        self.expand_service_variables(&mut task.container)?;
        remove_service_duties(&mut task);
        apply_options(&mut task.container, options)?;
        let spec = api::ServiceSpec {
            annotations: Some(Annotations {
                name: format!("{:.50}-run-{:.8}", self.name(), random_id()),
                labels: [(LABEL.to_owned(), self.service.id.to_string())].into(),
            }),
            task: Some(task.into()),
            mode: Some(service_spec::Mode::ReplicatedJob(ReplicatedJob { max_concurrent: 1, total_completions: 1 })),
            ..api::ServiceSpec::default()
        };
        Ok((spec, read_only_targets))
    }

    fn name(&self) -> &str {
        &self.service.spec.annotations.name
    }

    /// The spec that a crashed task would be replaced with. This is the previous spec while an update is waiting for a dependency, is
    /// paused or is in its canary phase.
    fn admitted_task_spec(&self) -> &TaskSpec {
        let update_state = self.service.update_status.as_ref().map(|status| status.state);
        let uses_previous_spec =
            self.is_spec_withheld || matches!(update_state, Some(UpdateState::Paused | UpdateState::Canary));
        &self.service.previous_spec.as_ref().filter(|_| uses_previous_spec).unwrap_or(&self.service.spec).task
    }

    fn restrict_mounts(&self, task: &mut TaskSpec, access: VolumeAccess) -> Result<Vec<String>> {
        let mounts = &mut task.container.mounts;
        let is_per_task = |mount: &Mount| [".Task.ID", ".Task.Name"].iter().any(|field| mount.source.contains(field));
        // Per-task volumes become anonymous, so they are removed with the container.
        mounts
            .iter_mut()
            .filter(|it| it.r#type() == MountType::Volume && is_per_task(it))
            .for_each(|it| it.source.clear());
        mounts.retain(|mount| access != VolumeAccess::None || !is_persistent(mount));
        let is_in_use = |task: &Task| task.is_on_its_node() || task.is_desired_to_run() && !task.has_completed();
        let mut read_only_targets = Vec::new();
        for mount in mounts.iter_mut().filter(|mount| is_persistent(mount) && !mount.read_only) {
            if access == VolumeAccess::ReadOnly {
                mount.read_only = true;
                read_only_targets.push(mount.target.clone());
            } else if task.single && self.tasks.iter().any(is_in_use) {
                return Err(Error::conflict(format!(
                    "service {} is --single, so {} must not have a second writer: scale it to 0 first, or use `skep service exec`",
                    self.name(),
                    mount.target
                )));
            }
        }
        Ok(read_only_targets)
    }

    /// If the task mounts the service's data, pins it to the node with that data.
    fn place_task(&self, task: &mut TaskSpec) -> Result<()> {
        let location = self.data_location().filter(|_| task.container.mounts.iter().any(is_persistent));
        let volume = task.data_mounts().next().map(|mount| mount.source.clone());
        match (location, volume) {
            (Some((node, _)), _) => task.placement.constraints.push(format!("node.id=={}", node.id)),
            (None, Some(volume)) => {
                return Err(Error::conflict(format!(
                    "no node is known to have volume {volume} of service {}: start the service first, or use --volumes none",
                    self.name()
                )));
            }
            (None, None) => {}
        }
        let expansion_context = self.template_context(location);
        for mount in task.container.mounts.iter_mut().filter(|mount| is_persistent(mount)) {
            mount.bind_create_source = false;
            if location.is_some() || !mount.source.contains(".Node") {
                mount.source = expand(&expansion_context, &mount.source)?;
            }
        }
        Ok(())
    }

    /// The node and slot of the first running task, or else of the first recorded volume, or else of the last task that ran.
    fn data_location(&self) -> Option<(&Node, u64)> {
        let running_location =
            self.tasks.iter().filter(|task| task.state() == TaskState::Running && task.is_desired_to_run());
        let running_location = running_location.map(|task| (task.slot, task.node_id.as_str())).min();
        let volume_locations = self.volumes.iter().filter_map(|volume| {
            let slot = volume.users.iter().filter(|user| user.service == self.name()).map(|user| user.slot).min()?;
            Some((slot, volume.copy.as_ref()?.node_id.as_str()))
        });
        let has_run = |task: &&Task| {
            task.status.running_at_ns != 0 || matches!(task.state(), TaskState::Complete | TaskState::Failed)
        };
        let last_task = self.tasks.iter().filter(has_run).max_by_key(|task| task.created_at_version);
        let (slot, data_node_id) =
            running_location.or(volume_locations.min()).or(last_task.map(|task| (task.slot, task.node_id.as_str())))?;
        Some((self.nodes.iter().find(|node| node.id.as_str() == data_node_id)?, slot))
    }

    /// The template values of a task of the original service, rather than of the one-off job.
    fn template_context(&self, location: Option<(&Node, u64)>) -> TemplateContext {
        let task = Task {
            service_id: self.service.id.clone(),
            service_annotations: self.service.spec.annotations.clone(),
            slot: location.map_or(1, |(_, slot)| slot),
            node_id: location.map(|(node, _)| node.id.clone()).unwrap_or_default(),
            ..Task::default()
        };
        TemplateContext::new(&task, location.map_or("", |(node, _)| node.hostname()))
    }

    /// Expands the variables that depend only on the service, such as a database name. The node expands the others.
    fn expand_service_variables(&self, container: &mut ContainerSpec) -> Result<()> {
        let expansion_context = self.template_context(None);
        for variable in container.env.iter_mut().filter(|it| !it.contains(".Node") && !it.contains(".Task")) {
            *variable = escape_template(&expand(&expansion_context, variable)?);
        }
        Ok(())
    }
}

fn is_persistent(mount: &Mount) -> bool {
    matches!(mount.r#type(), MountType::Bind | MountType::Volume) && !mount.source.is_empty()
}

fn expand(templates: &TemplateContext, text: &str) -> Result<String> {
    templates.expand(text).map_err(|error| Error::bad_argument(error.to_string()))
}

fn escape_template(text: &str) -> String {
    text.replace("{{", r#"{{"{{"}}"#)
}

/// Removes the settings that would send the service's traffic to the task, restart it, or run health checks and hooks in it.
fn remove_service_duties(task: &mut TaskSpec) {
    task.restart.insert(Default::default()).condition = RestartCondition::None;
    (task.single, task.stop_drain_ns) = (false, Some(0));
    for network in &mut task.networks {
        network.aliases.clear();
        network.virtual_address = Default::default();
    }
    let container = &mut task.container;
    // Clear the labels, because stacks and proxies select containers by them, and because a private SELinux relabel would lock the
    // service's tasks out.
    container.labels.clear();
    container.hostname.clear();
    container.health_check = Some(HealthCheck { test: vec!["NONE".to_owned()], ..HealthCheck::default() });
    container.post_start.clear();
    container.pre_stop.clear();
}

fn apply_options(container: &mut ContainerSpec, options: &OneOffOptions) -> Result<()> {
    let args = options.args.clone();
    match options.entrypoint.as_deref() {
        Some("") if args.is_empty() => return Err(Error::bad_argument("an empty --entrypoint needs a command")),
        Some("") => (container.command, container.args) = (args, Vec::new()),
        Some(program) => (container.command, container.args) = (vec![program.to_owned()], args),
        None if args.is_empty() => {}
        None => container.args = args,
    }
    for variable in &options.env {
        let name = variable.split('=').next();
        container.env.retain(|existing_variable| existing_variable.split('=').next() != name);
        container.secrets.retain(|secret| !secret.is_env || Some(secret.target.as_str()) != name);
        container.env.push(escape_template(variable));
    }
    options.user.iter().for_each(|user| container.user.clone_from(user));
    options.working_dir.iter().for_each(|directory| container.dir.clone_from(directory));
    (container.tty, container.open_stdin) = (options.tty, options.stdin);
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use skep_cluster_model::{NetworkAttachmentSpec, NodeDescription};

    use super::*;

    /// `db`, with a volume for each slot, and slot 2 running on the node `new`.
    fn source() -> Source {
        let node = |id: &str, level| Node {
            id: id.into(),
            description: Some(NodeDescription { level, ..NodeDescription::default() }),
            ..Node::default()
        };
        let mut task = Task { slot: 2, node_id: "new".into(), desired_state: TaskState::Running, ..Task::default() };
        task.status.state = TaskState::Running;
        let mut source = Source { tasks: vec![task], nodes: vec![node("old", 2), node("new", 3)], ..Source::default() };
        source.service.spec.annotations.name = "db".into();
        let (r#type, name) = (MountType::Volume.into(), "{{.Service.Name}}-{{.Task.Slot}}".into());
        source.service.spec.task.container.mounts = vec![Mount { r#type, source: name, ..Mount::default() }];
        source
    }

    #[test]
    fn service_run_uses_previous_spec_while_update_waits_for_a_dependency() {
        let mut source = Source { is_spec_withheld: true, ..source() };
        source.service.previous_spec.get_or_insert_default().task.container.image = "old".into();
        assert_eq!(source.admitted_task_spec().container.image, "old");
    }

    fn derive(source: &Source, volumes: VolumeAccess) -> Result<TaskSpec, String> {
        let job = source.derive_job(&OneOffOptions { volumes, ..OneOffOptions::default() });
        job.map(|(spec, _)| spec.task.unwrap().into()).map_err(|error| error.to_string())
    }

    #[test]
    fn one_off_task_is_rejected_if_it_would_add_a_second_writer_or_get_an_empty_volume() {
        let mut source = source();
        let task = derive(&source, VolumeAccess::ReadOnly).unwrap();
        assert_eq!((task.container.mounts[0].source.as_str(), task.container.mounts[0].read_only), ("db-2", true));
        assert_eq!(task.placement.constraints, ["node.id==new"]);
        assert!(!derive(&source, VolumeAccess::ReadWrite).unwrap().container.mounts[0].read_only);
        source.service.spec.task.single = true;
        assert!(derive(&source, VolumeAccess::ReadWrite).unwrap_err().contains("second writer"));
        source.tasks.clear();
        assert!(derive(&source, VolumeAccess::ReadOnly).unwrap_err().contains("--volumes none"));
    }

    #[test]
    fn one_off_task_has_no_aliases_stack_label_or_restart() {
        let mut source = source();
        let spec = &mut source.service.spec.task;
        spec.networks.push(NetworkAttachmentSpec { aliases: vec!["db".into()], ..Default::default() });
        spec.container.labels.insert("com.docker.stack.namespace".into(), "shop".into());
        let task = derive(&source, VolumeAccess::None).unwrap();
        assert!(task.networks[0].aliases.is_empty() && task.container.labels.is_empty());
        assert_eq!(task.restart.unwrap().condition, RestartCondition::None);
    }
}
