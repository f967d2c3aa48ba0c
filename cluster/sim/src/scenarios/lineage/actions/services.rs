//! Actions on services.

use itertools::Itertools;
use skep_cluster_api::control_server::Control;
use skep_cluster_api::{BackupPolicy, CreateServiceRequest};
use skep_cluster_model::testing::scale;
use skep_cluster_model::{Mode, Mount, ReplicatedJob, Service, ServiceSpec, UpdateConfig, UpdateOrder};
use tonic::Request;

use super::{Operator, Outcome};
use crate::scenarios::lineage::oracle::REFUSAL;
use crate::scenarios::volumes::{labelled, stateful};

const APPLICATIONS: [char; 3] = ['a', 'b', 'c'];
/// Services often have the same volume names.
const MOUNTS: [&[&str]; 6] =
    [&["data"], &["data"], &["data", "wal"], &["data", "wal"], &["files"], &["shard-{{.Task.Slot}}"]];

fn set_mounts(spec: &mut ServiceSpec, names: &[&str]) {
    let first = spec.task.container.mounts[0].clone();
    let mount =
        |(index, name): (usize, &&str)| Mount { source: (*name).into(), target: format!("/{index}"), ..first.clone() };
    spec.task.container.mounts = names.iter().enumerate().map(mount).collect();
    spec.backups.iter_mut().for_each(|policy| names[0].clone_into(&mut policy.volume));
}

impl Operator {
    pub(super) fn services(&self) -> Vec<Service> {
        let services = self.swarm.world.view.services().values().filter(|service| !service.pending_delete);
        services.map(|service| Service::clone(service)).sorted_by(|a, b| a.name().cmp(b.name())).collect()
    }

    pub(super) fn deploy(&mut self, spec: ServiceSpec) -> Outcome {
        let mounts = spec.task.container.mounts.iter().map(|mount| &mount.source).collect_vec();
        self.oracle.note(format!(
            "deploy {}: {:?}, {mounts:?}, {:?}, {} policies, {:?}",
            spec.annotations.name,
            spec.mode,
            spec.annotations.labels,
            spec.backups.len(),
            spec.task.placement.constraints
        ));
        let request = Request::new(CreateServiceRequest { spec: Some(spec.into()) });
        self.swarm.refresh_inventory();
        let result = self.swarm.call(async |control| Control::create_service(control, request).await);
        self.count_refusal(result.map(drop))
    }

    fn count_refusal(&mut self, result: Outcome) -> Outcome {
        result.inspect_err(|_| self.oracle.successes.push(REFUSAL))
    }

    pub(super) fn create(&mut self) -> Outcome {
        let specs =
            self.services().into_iter().map(|service| service.spec).chain(self.swarm.removed.clone()).collect_vec();
        let is_free = |letter: &char| specs.iter().all(|spec| !spec.annotations.name.starts_with(*letter));
        let mut spec = stateful(self.choices.pick([1, 1, 2])?);
        spec.annotations.name = APPLICATIONS.into_iter().find(is_free).ok_or("enough services")?.to_string();
        // Some operators have met the refusal of several replicas before.
        if self.choices.one_in(2) {
            spec = labelled("separate", spec);
        }
        if !self.choices.one_in(4) {
            spec.backups.push(BackupPolicy { schedule: "0 1 * * *".into(), ..self.pick_policy() });
        }
        set_mounts(&mut spec, self.choices.pick(MOUNTS)?);
        // Without this, a service takes the only existing volume of its name, and shares it.
        if self.choices.one_in(2) {
            let copies = self.swarm.world.view.copies_of_volume(&spec.task.container.mounts[0].source);
            spec.task.placement.constraints =
                copies.take(1).map(|copy| format!("node.hostname!={}", copy.hostname)).collect();
        }
        self.deploy(spec)
    }

    /// A job, such as a dump, that reads a service's first volume.
    pub(super) fn run_job(&mut self) -> Outcome {
        let mut spec = stateful(1);
        spec.task.container.mounts = vec![self.choices.pick(self.services())?.spec.task.container.mounts[0].clone()];
        "job".clone_into(&mut spec.annotations.name);
        spec.mode = Mode::ReplicatedJob(ReplicatedJob { max_concurrent: 1, total_completions: 1 });
        self.deploy(spec)?;
        self.settle();
        let id = self.swarm.world.view.existing_service("job").unwrap().id.clone();
        self.swarm.world.remove_service(&id).map_err(|status| status.to_string())
    }

    /// As `stack deploy --prune` does it: the new service is created while the tasks of the old one still run.
    pub(super) fn rename(&mut self) -> Outcome {
        self.remove()?;
        let mut spec = self.swarm.removed.pop().unwrap();
        spec.annotations.name = format!("{:.1}{}", spec.annotations.name, self.performed);
        if self.choices.one_in(2) {
            self.oracle.note("a pause".to_owned());
            self.settle();
        }
        self.deploy(spec)
    }

    pub(super) fn remove(&mut self) -> Outcome {
        let service = self.choices.pick(self.services())?;
        self.oracle.note(format!("remove {}", service.name()));
        self.swarm.world.remove_service(&service.id).map_err(|status| status.to_string())?;
        self.swarm.removed.push(service.spec);
        Ok(())
    }

    pub(super) fn redeploy(&mut self) -> Outcome {
        let index = self.choices.pick(0..self.swarm.removed.len())?;
        let spec = self.swarm.removed.remove(index);
        self.deploy(spec)
    }

    fn change_service(&mut self, description: String, change: impl Fn(&mut ServiceSpec)) -> Outcome {
        let service = self.choices.pick(self.services())?;
        self.oracle.note(format!("{}: {description}", service.name()));
        self.swarm.refresh_inventory();
        let result = self.swarm.world.update_service(&service.id, change);
        self.count_refusal(result.map_err(|status| status.to_string()))
    }

    pub(super) fn scale(&mut self) -> Outcome {
        let replicas = self.choices.pick([0, 1, 1, 2, 2, 3])?;
        self.change_service(format!("{replicas} replicas"), scale(replicas))
    }

    pub(super) fn update(&mut self) -> Outcome {
        let (image, order) =
            (format!("db:{}", self.performed), self.choices.pick([UpdateOrder::StopFirst, UpdateOrder::StartFirst])?);
        self.change_service(format!("{order:?}, without constraints"), |spec| {
            spec.task.container.image.clone_from(&image);
            spec.task.placement.constraints.clear();
            spec.update = Some(UpdateConfig { order, ..UpdateConfig::default() });
            spec.rollback = spec.update;
        })
    }

    pub(super) fn change_mounts(&mut self) -> Outcome {
        let names = self.choices.pick(MOUNTS)?;
        self.change_service(format!("{names:?}"), |spec| set_mounts(spec, names))
    }

    pub(super) fn roll_back(&mut self) -> Outcome {
        let service =
            self.choices.pick(self.services().into_iter().filter(|service| service.previous_spec.is_some()))?;
        self.oracle.note(service.name().to_owned());
        self.swarm.refresh_inventory();
        self.swarm.world.roll_back_service(&service.id).map_err(|status| status.to_string())
    }
}
