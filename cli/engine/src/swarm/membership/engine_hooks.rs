//! Implements the calls that the worker's executor makes to the engine.

use std::collections::BTreeMap;

use async_trait::async_trait;
use futures::future::BoxFuture;
use skep_cluster_model::Resources;
use skep_cluster_model::executor::NodeNetwork;
use skep_cluster_model::problem_kind::Kind;
use skep_net::Finding;
use skep_worker::{EngineHooks, ServiceImages};

use crate::agent::diagnose_this_agent;
use crate::docker::swarm::Advertised;
use crate::engine::Engine;
use crate::error::Result;
use crate::host::advertised::AdvertisedState;
use crate::host::checks::Command;
use crate::host::firewall::monitor::FirewallMonitor;

/// The engine of a running agent.
pub(super) struct AgentEngine {
    pub(super) engine: Engine,
    /// Node labels and resources to advertise, which override the stored ones.
    pub(super) advertised: Advertised,
    /// Keeps the swarm's ports open in the host's firewall.
    pub(super) firewall: FirewallMonitor,
}

#[async_trait]
impl EngineHooks for AgentEngine {
    fn advertised(&self) -> Result<(BTreeMap<String, String>, Resources)> {
        let mut state = AdvertisedState::load(&self.engine.roots().root)?;
        state.apply_changes(&self.advertised)?;
        let resources = state.generic_resources();
        Ok((state.labels, resources))
    }

    fn update_firewall(&self, network: Option<&NodeNetwork>) {
        self.firewall.set_network(&self.engine, network);
    }

    fn diagnose(&self) -> Vec<Finding> {
        let mut findings = diagnose_this_agent();
        findings.extend(self.engine.check_host_for(Command::NetworkDoctor).unwrap_or_default());
        findings
    }

    fn check_host(&self) -> Vec<(Kind, Finding)> {
        self.engine.check_host()
    }

    async fn maintain(&self, request: &[u8], service_images: BoxFuture<'_, Result<ServiceImages>>) -> Result<Vec<u8>> {
        self.engine.maintain(request, service_images).await
    }
}
