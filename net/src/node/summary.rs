//! The node's record in brief, for other processes than the agent: the whole grows with the swarm, and every task's shim would
//! read it under the lock.
//!
//! Invariant: a brief names the very files that it is of. One that a kill or an earlier release has left beside others counts for
//! nothing, and the whole is read.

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
    /// Addresses that containers here have on the mesh's network, and to which no client is led.
    passed_over: BTreeSet<Ipv4Addr>,
}

impl Net {
    /// Leaves the brief of the record that was just written. The lock is held.
    pub(super) fn leave_brief(&self, node: &NodeRecord, state: &State) {
        let legs = state.records().filter_map(|record| node.mesh_leg(record));
        let passed_over = legs.filter(|leg| !node.serves(leg)).map(|leg| leg.address.addr()).collect();
        let brief = Brief { of: self.stamps(), frame: Arc::new(node.frame()), passed_over };
        if let Err(failure) = files::store_news(&self.paths.brief(), &brief) {
            tracing::debug!(%failure, "others have to read the whole record");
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

    /// `None` for the agent, too, which knows the whole.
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
