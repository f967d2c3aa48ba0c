//! Stores what the route table keeps from earlier ones.
//!
//! Each service's part is uncompressed JSON in a `ReleaseData` record.

use std::collections::BTreeMap;

use skep_cluster_api::{ReleaseData, StoreAction};
use skep_routes::Memory;

use crate::{View, remove_record};

const PREFIX: &str = "/routes/";

/// By service ID.
pub type Memories = BTreeMap<String, Memory>;

impl View {
    pub fn route_memories(&self) -> Memories {
        let records = self.records_under::<ReleaseData>(PREFIX).into_iter();
        records
            .map(|(id, data)| (id.to_owned(), serde_json::from_slice(&data.compressed).unwrap_or_default()))
            .collect()
    }

    /// The actions that replace the stored memories with these.
    pub fn put_route_memories(&self, memories: &Memories) -> Vec<StoreAction> {
        let (stored, empty) = (self.route_memories(), Memory::default());
        let removed = stored.keys().filter(|id| memories.get(*id).is_none_or(|memory| *memory == empty));
        let changed = memories.iter().filter(|(id, memory)| **memory != empty && stored.get(*id) != Some(memory));
        let put = |(id, memory): (&String, &Memory)| {
            let compressed = serde_json::to_vec(memory).ok()?;
            Some(self.put_record(&format!("{PREFIX}{id}"), ReleaseData { compressed }))
        };
        removed
            .map(|id| remove_record::<ReleaseData>(&format!("{PREFIX}{id}")))
            .chain(changed.filter_map(put))
            .collect()
    }
}
