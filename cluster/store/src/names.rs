//! Tables of objects with an index by name.

use std::borrow::Borrow;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use skep_cluster_model::{Blob, Network, Service};

use super::view::Table;

/// An object with a name, which need not be unique.
pub(super) trait Named {
    /// The object's user-facing name.
    fn called(&self) -> &str;
}

impl Named for Service {
    fn called(&self) -> &str {
        self.name()
    }
}

impl Named for Network {
    fn called(&self) -> &str {
        self.name()
    }
}

impl Named for Blob {
    fn called(&self) -> &str {
        self.name()
    }
}

/// All objects of a kind, by id and by name. A clone costs nothing.
#[derive(Debug, Clone)]
pub(super) struct NamedTable<K: Ord, V> {
    objects: Table<K, V>,
    names: OrdSet<(Arc<str>, K)>,
}

impl<K: Ord, V> Default for NamedTable<K, V> {
    fn default() -> Self {
        Self { objects: OrdMap::new(), names: OrdSet::new() }
    }
}

impl<K: Ord + Clone + Default + Borrow<str>, V: Named> NamedTable<K, V> {
    /// All objects, by ID.
    pub(super) fn objects_by_id(&self) -> &Table<K, V> {
        &self.objects
    }

    /// The objects with this name, ordered by ID.
    pub(super) fn called<'a, 'n>(&'a self, name: &'n str) -> impl Iterator<Item = &'a Arc<V>> + use<'a, 'n, K, V> {
        let name_range = self.names.range((Arc::from(name), K::default())..);
        let ids = name_range.take_while(move |(indexed_name, _)| **indexed_name == *name).map(|(_, id)| id);
        ids.filter_map(|id| self.objects.get::<str>(id.borrow()))
    }

    /// Inserts the object, replacing any with the same ID.
    pub(super) fn upsert(&mut self, id: K, object: V) {
        let new_object = Arc::new(object);
        let previous = self.objects.insert(id.clone(), new_object.clone());
        let previous_name = previous.as_ref().map(|previous| previous.called());
        if previous_name != Some(new_object.called()) {
            if let Some(name) = previous_name {
                self.names.remove(&(Arc::from(name), id.clone()));
            }
            self.names.insert((new_object.called().into(), id));
        }
    }

    /// Removes an object; returns whether it existed.
    pub(super) fn remove(&mut self, object_id: &str) -> bool {
        let removed_entry = self.objects.remove_with_key(object_id);
        removed_entry.is_some_and(|(object_id, removed_entry)| {
            self.names.remove(&(Arc::from(removed_entry.called()), object_id)).is_some()
        })
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_model::{Annotations, ServiceId, ServiceSpec};

    use super::*;

    fn put(table: &mut NamedTable<ServiceId, Service>, id: &str, name: &str) {
        let annotations = Annotations { name: name.into(), ..Annotations::default() };
        let spec = ServiceSpec { annotations, ..ServiceSpec::default() };
        table.upsert(id.into(), Service { id: id.into(), spec, ..Service::default() });
    }

    #[test]
    fn name_index_returns_all_objects_with_the_current_name() {
        let mut table = NamedTable::<ServiceId, Service>::default();
        let entries = [("b", "web"), ("a", "web"), ("c", "web2"), ("d", "db"), ("d", "db2")];
        entries.into_iter().for_each(|(id, name)| put(&mut table, id, name));
        let called = |table: &NamedTable<_, Service>, name: &str| {
            table.called(name).map(|service| service.id.to_string()).collect::<Vec<_>>()
        };
        assert_eq!((called(&table, "web"), called(&table, "we")), (vec!["a".to_owned(), "b".into()], vec![]));
        assert_eq!((called(&table, "db"), called(&table, "db2")), (vec![], vec!["d".to_owned()]));
        assert!(table.remove("a") && !table.remove("a"));
        assert_eq!((called(&table, "web"), table.objects_by_id().len()), (vec!["b".to_owned()], 3));
    }

    proptest::proptest! {
        #[test]
        fn name_index_matches_full_scan_after_random_changes(steps in proptest::collection::vec((0..200_u8, proptest::option::of(0..60_u8)), 0..500)) {
            let mut table = NamedTable::<ServiceId, Service>::default();
            for (id, name) in steps {
                match name {
                    Some(name) => put(&mut table, &id.to_string(), &name.to_string()),
                    None => _ = table.remove(&id.to_string()),
                }
            }
            for name in (0..60).map(|name| name.to_string()) {
                let all = table.objects_by_id().values().filter(|service| service.name() == name);
                assert!(table.called(&name).map(|service| &service.id).eq(all.map(|service| &service.id)));
            }
        }
    }
}
