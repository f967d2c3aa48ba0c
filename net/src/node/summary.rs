//! A summary of the node's record for processes other than the agent: the full record grows with the swarm, and every
//! task's shim would read it under the lock.
//!
//! Invariant: a summary identifies the exact files that it summarizes. One left next to other files by a kill or an
//! earlier release is ignored, and the full record is read.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skep_common::files::load;

use crate::error::Result;
use crate::files;
use crate::net::Net;
use crate::state::delta_file::{Stamp, amendments_of};
use crate::state::{NodeRecord, SandboxRecord, State};

#[derive(Serialize, Deserialize)]
struct Brief {
    /// The record's file and its amendments.
    of: [Option<Stamp>; 2],
    frame: Arc<NodeRecord>,
    /// The ingress network addresses of local containers that get no clients.
    passed_over: BTreeSet<Ipv4Addr>,
}

impl Net {
    /// Writes the summary of the record that was just stored. The caller holds the lock.
    pub(super) fn leave_brief(&self, node: &NodeRecord, state: &State) {
        let legs = state.records().filter_map(|record| node.mesh_leg(record));
        let passed_over = legs.filter(|leg| !node.serves(leg)).map(|leg| leg.address.addr()).collect();
        let brief = Brief { of: self.stamps(), frame: Arc::new(node.frame()), passed_over };
        if let Err(failure) = files::store_news(&self.paths.brief(), &brief) {
            tracing::debug!(%failure, "cannot write the node summary; other processes will read the full record");
        }
    }

    /// As [`Self::node`], perhaps without endpoints and services.
    pub(crate) fn node_frame(&self) -> Result<Option<Arc<NodeRecord>>> {
        self.brief().map_or_else(|| self.node(), |brief| Ok(Some(brief.frame)))
    }

    /// The record without them, if this container is known to serve none of the mesh's clients.
    pub(crate) fn frame_around(&self, record: &SandboxRecord) -> Option<Arc<NodeRecord>> {
        let tells = |brief: &Brief| {
            brief.frame.mesh_leg(record).is_none_or(|leg| brief.passed_over.contains(&leg.address.addr()))
        };
        self.brief().filter(tells).map(|brief| brief.frame)
    }

    /// `None` in the agent too, which has the full record.
    fn brief(&self) -> Option<Brief> {
        if self.is_looked_after() {
            return None;
        }
        load::<Brief>(&self.paths.brief()).ok()?.filter(|brief| brief.of == self.stamps())
    }

    fn stamps(&self) -> [Option<Stamp>; 2] {
        let path = self.paths.node();
        [Stamp::of(&path), Stamp::of(&amendments_of(&path))]
    }
}
