//! Shares resolved route tables between the readers of one store. A change is validated, compared, allocated and dispatched by different
//! readers, and each would otherwise resolve all routes again.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};

use skep_cluster_store::View;
use skep_cluster_store::route_memory::Memories;
use skep_routes::{Bindings, Context, Declaration, Resolved};

/// Enough for the tables before and after a commit, each with and without its kept protections.
const TABLES_MAX: usize = 4;

/// Everything that a table depends on.
#[derive(PartialEq)]
pub(super) struct Inputs {
    pub memories: Memories,
    pub context: Context,
    /// Oldest first.
    pub declarations: Vec<Arc<Declaration>>,
}

/// The routes, and what each service's short names mean in them.
pub(super) type Outputs = (Arc<Resolved>, Arc<BTreeMap<String, Bindings>>);

/// The most recently used tables. Clones share them.
#[derive(Clone, Default)]
pub(super) struct RecentTables(Arc<Mutex<VecDeque<(Inputs, Outputs)>>>);

impl RecentTables {
    pub(super) fn of(view: &View) -> Self {
        let mut cache = view.reader_cache.lock().unwrap_or_else(PoisonError::into_inner);
        cache.get_or_insert_with(|| Box::new(Self::default())).downcast_ref().cloned().unwrap_or_default()
    }

    pub(super) fn resolve(&self, inputs: Inputs) -> Outputs {
        // The lock is held while resolving, so that readers which wake up together resolve once.
        let mut tables = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let known = tables.iter().position(|(known, _)| *known == inputs).and_then(|index| tables.remove(index));
        let (inputs, outputs) = known.unwrap_or_else(|| {
            let declarations = Vec::from_iter(inputs.declarations.iter().map(AsRef::as_ref));
            let (resolved, bindings) = skep_routes::resolve(&declarations, &inputs.context, &inputs.memories);
            (inputs, (Arc::new(resolved), Arc::new(bindings)))
        });
        tables.push_front((inputs, outputs.clone()));
        tables.truncate(TABLES_MAX);
        outputs
    }
}
