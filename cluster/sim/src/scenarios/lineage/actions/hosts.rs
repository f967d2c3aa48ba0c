//! Actions on nodes, clocks and whole swarms.

use skep_cluster_api::backup_control_server::BackupControl;
use skep_cluster_api::control_server::Control;
use skep_cluster_api::{AcceptLossRequest, RemoveNodeRequest, ResumeBackupsRequest};
use tonic::Request;

use super::{Operator, Outcome};
use crate::scenarios::lineage::oracle::{Invariant, Slot};
use crate::scenarios::lineage::steps::Disk;
use crate::scenarios::lineage::swarm::{DAY, Swarm};

impl Operator {
    /// Sometimes the next step follows before the leader has reacted.
    fn power_off_node(&mut self) -> Outcome<String> {
        let node = self.choices.pick(self.swarm.nodes_up())?;
        self.oracle.note(format!("{node} goes down"));
        self.swarm.power_off(&node);
        if self.choices.one_in(2) {
            self.settle();
        }
        Ok(node)
    }

    pub(super) fn switch_node(&mut self) -> Outcome {
        let Some(node) = self.swarm.hosts.keys().find(|node| !self.swarm.is_up(node)).cloned() else {
            return self.power_off_node().map(drop);
        };
        self.oracle.note(format!("{node} returns"));
        self.swarm.world.heal(&node);
        Ok(())
    }

    /// The node returns with an empty disk, or another takes its place.
    pub(super) fn lose_node(&mut self) -> Outcome {
        let node = self.power_off_node()?;
        self.swarm.replace_disk(&mut self.oracle, &node, Disk::new());
        if self.choices.one_in(2) {
            self.swarm.world.heal(&node);
            return Ok(());
        }
        self.oracle.note(format!("{node} is removed"));
        self.swarm.hosts.remove(&node);
        self.swarm.add_node();
        let request = Request::new(RemoveNodeRequest { r#ref: node, force: true });
        self.swarm.call(async |control| Control::remove_node(control, request).await).map(drop)
    }

    pub(super) fn revert_node(&mut self) -> Outcome {
        let node = self.power_off_node()?;
        let mut image = self.choices.pick(self.swarm.hosts[&node].images.iter().rev().take(8))?.clone();
        image.values_mut().for_each(|volume| volume.is_imported = false);
        self.swarm.replace_disk(&mut self.oracle, &node, image);
        self.swarm.world.heal(&node);
        Ok(())
    }

    /// `system prune --all --volumes` on each node.
    pub(super) fn prune(&mut self) -> Outcome {
        let mut outcome = Err("nothing to prune".to_owned());
        for node in self.swarm.nodes_up() {
            let mut disk = self.swarm.hosts[&node].disk.clone();
            disk.retain(|name, volume| {
                let is_kept = !volume.keep_reason.is_empty()
                    || self.swarm.hosts[&node].kept.reason_to_keep(name).is_some()
                    || self.swarm.is_mounted(&node, name);
                if !is_kept {
                    self.swarm.judge_pruned(&mut self.oracle, &node, name, volume);
                }
                is_kept
            });
            if disk.len() < self.swarm.hosts[&node].disk.len() {
                outcome = Ok(());
            }
            for service in self.swarm.replace_disk(&mut self.oracle, &node, disk) {
                self.oracle.violate(Invariant::PruneKeepsCurrentCopy, format!("{service} loses its data on {node}"));
            }
        }
        outcome
    }

    /// Runs the command that a waiting task names.
    pub(super) fn accept_loss(&mut self) -> Outcome {
        let view = self.swarm.world.view.clone();
        let commands = view.tasks().values().filter(|task| task.is_desired_to_run()).filter_map(|task| {
            task.status.err.split_once("`skep volume accept-loss ")?.1.split_once('`')?.0.split_once(" --from ")
        });
        let (volume, from) = self.choices.pick(commands)?;
        self.oracle.note(format!("{volume} on {from}"));
        let request = Request::new(AcceptLossRequest { volume: volume.into(), from: from.into() });
        self.swarm.call(async |control| BackupControl::accept_loss(control, request).await)?;
        let (at, slots) = (self.swarm.location(from, volume), view.volume_copy(volume, from).unwrap().parsed_slots());
        self.oracle.accept_loss(&at, &Vec::from_iter(slots.map(|(service, number)| Slot::new(&at, service, number))));
        Ok(())
    }

    pub(super) fn step_clock(&mut self) -> Outcome {
        let days = self.choices.pick([-30, -2, 2, 30])?;
        if self.choices.one_in(2) {
            let node = self.choices.pick(self.swarm.nodes_up())?;
            self.oracle.note(format!("{node}: {days} days"));
            self.swarm.host(&node).clock_offset_ns += days * DAY;
            return Ok(());
        }
        self.oracle.note(format!("all nodes: {days} days"));
        match days > 0 {
            true => self.swarm.world.set_clock_forward(days * DAY),
            false => self.swarm.world.set_clock_back(days * DAY),
        }
        Ok(())
    }

    /// A staging swarm, or one that is rebuilt, from the same stack file.
    pub(super) fn start_second_swarm(&mut self) -> Outcome {
        let (services, first) = (self.services(), &self.swarm);
        let second = Swarm::new(self.performed, first.release, first.repository.clone(), first.world.rng.clone());
        self.other = Some(std::mem::replace(&mut self.swarm, second));
        services.into_iter().try_for_each(|service| self.deploy(service.spec))
    }

    /// The original keeps running beside a drill.
    pub(super) fn restore_swarm(&mut self, is_drill: bool) -> Outcome {
        let (state, slots) = self.choices.pick(self.swarm.states.iter().rev().take(3))?;
        self.oracle.restore_swarm(self.performed, self.swarm.index, slots);
        let restored = self.swarm.restored(self.performed, state);
        let original = std::mem::replace(&mut self.swarm, restored);
        if is_drill {
            self.other = Some(original);
        }
        self.settle();
        for copy in self.copies_in_use() {
            let is_lost = self.copies_in_use().contains(&copy) && !self.swarm.is_up(&copy.node_id);
            if is_lost && let Err(error) = self.restore(&copy, None) {
                self.oracle.note(format!("not restored: {error}"));
            }
        }
        if self.choices.one_in(2) {
            self.swarm.world.pass(DAY);
            self.settle();
        }
        self.oracle.decisions.insert(self.swarm.index, !is_drill);
        let request = Request::new(ResumeBackupsRequest { is_drill, services: Vec::new() });
        self.swarm.call(async |control| BackupControl::resume_backups(control, request).await)?;
        Ok(())
    }
}
