//! Maintains a small summary of the node's overlay network state (`NodeRecord`) for processes other than the agent. The full record grows
//! with the swarm, and every container's shim would otherwise read it while holding the network lock.
//!
//! Invariant: the summary file stores the `FileStamp` of each `NodeRecord` file that it was built from. The stamps differ if the agent was
//! killed between writes or an earlier release wrote the record. Readers then ignore the summary and load the full record.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skep_common::files::load;

use crate::error::Result;
use crate::files;
use crate::net::Net;
use crate::state::delta_file::{FileStamp, delta_path};
use crate::state::{NodeRecord, SandboxRecord, State};

#[derive(Serialize, Deserialize)]
struct NodeSummary {
    /// The versions of the `NodeRecord` file and its delta file from which this summary was built. The summary is stale if either file has
    /// changed.
    of: [Option<FileStamp>; 2],
    frame: Arc<NodeRecord>,
    /// The ingress network IP addresses of the local containers to which the routing mesh currently sends no traffic.
    passed_over: BTreeSet<Ipv4Addr>,
}

impl Net {
    /// Writes the summary of the `NodeRecord` that was just stored. The caller holds the network lock.
    pub(super) fn write_node_summary(&self, node: &NodeRecord, state: &State) {
        let endpoints = state.sandbox_records().filter_map(|record| node.ingress_endpoint(record));
        let passed_over = endpoints
            .filter(|endpoint| !node.is_endpoint_serving(endpoint))
            .map(|endpoint| endpoint.address.addr())
            .collect();
        let summary = NodeSummary { of: self.node_file_stamps(), frame: Arc::new(node.without_members()), passed_over };
        if let Err(failure) = files::store_if_changed(&self.paths.node_summary_file(), &summary) {
            tracing::debug!(%failure, "cannot write the node summary; other processes will read the full record");
        }
    }

    /// Like [`Self::load_node_record`], but the record may lack endpoints and services.
    pub(crate) fn node_without_members(&self) -> Result<Option<Arc<NodeRecord>>> {
        self.read_node_summary().map_or_else(|| self.load_node_record(), |summary| Ok(Some(summary.frame)))
    }

    /// Returns a reduced `NodeRecord`, without endpoints and services, from the node summary file. Returns `None` unless the summary shows
    /// that the container in `record` receives no routing mesh traffic.
    pub(crate) fn node_summary_if_not_serving(&self, record: &SandboxRecord) -> Option<Arc<NodeRecord>> {
        let shows_not_serving = |summary: &NodeSummary| {
            summary
                .frame
                .ingress_endpoint(record)
                .is_none_or(|endpoint| summary.passed_over.contains(&endpoint.address.addr()))
        };
        self.read_node_summary().filter(shows_not_serving).map(|summary| summary.frame)
    }

    /// Reads the summary file of the node's network state, or returns `None` if it is missing or stale. It always returns `None` in the
    /// agent process, which has the full `NodeRecord` in memory.
    fn read_node_summary(&self) -> Option<NodeSummary> {
        if self.is_agent_process() {
            return None;
        }
        load::<NodeSummary>(&self.paths.node_summary_file())
            .ok()?
            .filter(|node_summary| node_summary.of == self.node_file_stamps())
    }

    fn node_file_stamps(&self) -> [Option<FileStamp>; 2] {
        let path = self.paths.node_intent_file();
        [FileStamp::from_path(&path), FileStamp::from_path(&delta_path(&path))]
    }
}
