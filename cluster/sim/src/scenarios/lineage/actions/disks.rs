//! Actions that put data where the swarm's records do not expect it.

use itertools::Itertools;
use skep_cluster_api::backup_control_server::BackupControl;
use skep_cluster_api::control_server::Control;
use skep_cluster_api::{DataIdentity, NodeCondition, RemoveNodeRequest, ResumeBackupsRequest};
use skep_cluster_manager::volumes::existing;
use skep_cluster_model::env::Random;
use tonic::Request;

use super::{Operator, Outcome};
use crate::scenarios::lineage::oracle::{Files, Slot};
use crate::scenarios::lineage::steps::{Host, Volume};

/// What a host keeps when it leaves the swarm.
fn after_leaving(mut host: Host) -> Host {
    host.disk.values_mut().for_each(|volume| volume.keep_reason.clear());
    host.kept = Default::default();
    host
}

impl Operator {
    pub(super) fn import_volume(&mut self) -> Outcome {
        let (node, name) =
            (self.choices.pick(self.swarm.nodes_up())?, self.choices.pick(["data", "data", "files", "shard-1"])?);
        let view = &self.swarm.world.view;
        if self.swarm.hosts[&node].disk.contains_key(name) || view.volume_copy(name, &node).is_some() {
            return Err(format!("{node} has or had {name}"));
        }
        let mut files = Files::default();
        files.writes.insert(self.oracle.next_number());
        self.oracle.note(format!("{name} {:?} on {node}", files.writes));
        let identity = DataIdentity { id: self.swarm.world.rng.id(), ..DataIdentity::default() };
        self.swarm
            .host(&node)
            .disk
            .insert(name.to_owned(), Volume { is_imported: true, ..Volume::new(files, identity) });
        Ok(())
    }

    /// Runs the command that a waiting task names, with any node where it leaves the choice.
    pub(super) fn use_existing(&mut self) -> Outcome {
        let view = self.swarm.world.view.clone();
        let commands = view.tasks().values().filter(|task| task.is_desired_to_run()).filter_map(|task| {
            task.status.err.split_once("`skep volume use-existing ")?.1.split_once('`')?.0.split_once(" --from ")
        });
        let (volume, from) = self.choices.pick(commands)?;
        let holders = self.swarm.nodes_up().into_iter().filter(|node| self.swarm.hosts[node].disk.contains_key(volume));
        let node = self.choices.pick(holders.filter(|node| from == "NODE" || node == from).collect_vec())?;
        self.oracle.note(format!("{volume} on {node}"));
        self.swarm.refresh_inventory();
        let choice = existing::choose(&view, &self.swarm.world.inventory.get(), volume, view.node(&node));
        self.swarm.world.apply(choice.map_err(|error| error.to_string())?.0);
        for (id, host) in &mut self.swarm.hosts {
            host.disk.entry(volume.to_owned()).and_modify(|it| it.is_imported = *id == node);
        }
        let listed = self.swarm.slots_of(self.swarm.world.view.volume_copy(volume, &node).unwrap());
        self.oracle.accept_loss(&self.swarm.location(&node, volume), &listed);
        // A task's volumes belong together, so the choice of a node holds for all that the waiting tasks mount.
        let waiting = view.unassigned_tasks().filter(|task| task.volume_names(None).iter().any(|name| name == volume));
        for task in waiting {
            for name in task.volume_names(None).iter().filter(|name| *name != volume) {
                let slot = Slot::new(&self.swarm.location(&node, name), &task.service_annotations.name, task.slot);
                self.oracle.accept_loss(&self.swarm.location("", name), &[slot]);
            }
        }
        Ok(())
    }

    /// A host leaves, and joins under another name. The managers hear of its leaving, or the operator removes its node.
    pub(super) fn rejoin_node(&mut self) -> Outcome {
        let old = self.choices.pick(self.swarm.nodes_up())?;
        self.swarm.power_off(&old);
        if self.choices.one_in(2) {
            self.swarm.world.change_node(&old, |node| node.set_condition(NodeCondition::Left, "left"));
        } else {
            let request = Request::new(RemoveNodeRequest { r#ref: old.clone(), force: true });
            self.swarm.call(async |control| Control::remove_node(control, request).await)?;
        }
        let host = self.swarm.hosts.remove(&old).unwrap();
        let new = self.swarm.add_node();
        self.oracle.note(format!("{old} becomes {new}"));
        self.oracle.rename_node(self.swarm.index, &old, &new, |name| host.disk.contains_key(name));
        *self.swarm.host(&new) = after_leaving(host);
        Ok(())
    }

    /// The managers are lost. A saved state is restored, and the hosts join it with their disks as they are now.
    pub(super) fn restore_older_state(&mut self) -> Outcome {
        if self.swarm.nodes_up().len() < self.swarm.hosts.len() {
            return Err("a node is down".to_owned());
        }
        let (state, saved_slots) = self.choices.pick(self.swarm.states.iter().rev().take(6))?;
        let index = self.performed;
        let volumes = self.swarm.hosts.values().flat_map(|host| host.disk.values());
        let slots = self.oracle.knowable_slots(saved_slots, &volumes.map(|volume| &volume.files).collect_vec());
        self.oracle.restore_swarm(index, self.swarm.index, &slots);
        let restored = self.swarm.restored(index, state);
        let original = std::mem::replace(&mut self.swarm, restored);
        for ((old, host), new) in original.hosts.into_iter().zip(self.swarm.nodes_up()) {
            self.oracle.note(format!("{old} becomes {new}"));
            self.oracle.rename_node(index, &old, &new, |name| host.disk.contains_key(name));
            *self.swarm.host(&new) = after_leaving(host);
        }
        self.settle();
        self.oracle.decisions.insert(index, true);
        let request = Request::new(ResumeBackupsRequest { is_drill: false, services: Vec::new() });
        self.swarm.call(async |control| BackupControl::resume_backups(control, request).await)?;
        Ok(())
    }
}
