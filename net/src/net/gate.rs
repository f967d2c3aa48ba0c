//! Stores and applies the host firewall's rules for published ports.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use skep_common::files::load;

use crate::error::Result;
use crate::model::gate::Gate;
use crate::model::{Plan, Scope};
use crate::net::Net;
use crate::ports::reservation::HostPort;
use crate::reconcile::linux::Linux;
use crate::reconcile::{apply, diff, observe};
use crate::{files, plan};

impl Net {
    /// The stored gate; `None` if none has ever been set.
    ///
    /// # Errors
    /// Its file cannot be read.
    pub fn gate(&self) -> Result<Option<Gate>> {
        Ok(load(&self.paths.gate_file())?)
    }

    /// Stores the gate, and applies it to the ports that are published now.
    ///
    /// # Errors
    /// The file cannot be written, or the kernel rejects the rules.
    pub fn set_gate(&self, gate: &Gate) -> Result<()> {
        self.in_host_netns(|| {
            let _lock = self.paths.acquire_lock()?;
            files::store_json_durably(&self.paths.gate_file(), gate)?;
            let (state, mut kernel) = (self.load_state()?, Linux::new(&self.paths));
            if plan::bridges_in_use(&state).is_empty() {
                return Ok(());
            }
            let (mut desired, mut scope) = (Plan::default(), Scope::new());
            self.plan_shared_firewall_rules(&state, &mut desired, &mut scope);
            let observed = observe::observe_kernel_state(&mut kernel, &scope, &desired, Plan::default())?;
            apply::execute_best_effort(&mut kernel, &diff::diff(&observed, &desired))
        })
    }

    /// Whether this host has been given its part of a swarm's networks since it booted.
    pub fn has_swarm_state(&self) -> bool {
        self.paths.node_intent_file().exists()
    }

    /// The ports of containers and of the routing mesh.
    ///
    /// # Errors
    /// The records cannot be read.
    pub fn published_ports(&self) -> Result<BTreeSet<HostPort>> {
        let (records, node) = (self.sandbox_records()?, self.load_node_record()?);
        let bound = records.iter().flat_map(|record| &record.sandbox.ports);
        let mesh = node.iter().flat_map(|node| node.intent.services.iter()).flat_map(|service| &service.ports);
        let mesh =
            mesh.map(|port| (port.host_ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), port.published, port.protocol));
        Ok(bound.map(|port| (port.host_ip, port.host_port, port.protocol)).chain(mesh).collect())
    }
}
