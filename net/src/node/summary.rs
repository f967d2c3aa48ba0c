//! A summary of the node's record for processes other than the agent: the full record grows with the swarm, and every
//! task's shim would read it under the lock.
//!
//! Invariant: a summary identifies the exact files that it summarizes. If it does not match the current files, because of a kill or an
//! earlier release, it is ignored and the full record is read.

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
    /// The stamps of the `NodeRecord` file and of its delta file that this summary was made from.
    of: [Option<FileStamp>; 2],
    frame: Arc<NodeRecord>,
    /// The ingress network addresses of local containers that get no clients.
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

    /// The `NodeRecord` without endpoints and services, if this container is known to serve no routing mesh clients.
    pub(crate) fn node_summary_if_not_serving(&self, record: &SandboxRecord) -> Option<Arc<NodeRecord>> {
        let shows_not_serving = |summary: &NodeSummary| {
            summary
                .frame
                .ingress_endpoint(record)
                .is_none_or(|endpoint| summary.passed_over.contains(&endpoint.address.addr()))
        };
        self.read_node_summary().filter(shows_not_serving).map(|summary| summary.frame)
    }

    /// Reads the summary if it is current. Always `None` in the agent, which has the full record.
    fn read_node_summary(&self) -> Option<NodeSummary> {
        if self.is_agent_process() {
            return None;
        }
        load::<NodeSummary>(&self.paths.node_summary_file())
            .ok()?
            .filter(|summary| summary.of == self.node_file_stamps())
    }

    fn node_file_stamps(&self) -> [Option<FileStamp>; 2] {
        let path = self.paths.node_intent_file();
        [FileStamp::from_path(&path), FileStamp::from_path(&delta_path(&path))]
    }
}
