//! A persistent ordered set of keyed items, with cheap clones and diffs.
//!
//! `KeyedSet` holds the endpoints and services of a node's networks, all the way from the managers' messages to the code that configures
//! the kernel. A clone shares its memory with the original. The cost of cloning, modifying and diffing therefore depends on the size of the
//! change, not the size of the set.

use std::fmt;
use std::ops::RangeBounds;
use std::sync::Arc;

use imbl::ordmap::{self, DiffItem, OrdMap};
use imbl::shared_ptr::DefaultSharedPtr;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// An item that is identified by a key.
pub trait Keyed: Eq {
    /// The key type.
    type Key: Ord + Clone;

    /// The key that identifies and orders the item.
    fn key(&self) -> Self::Key;
}

/// An item's old and new value; `None` means absent.
pub type Difference<'a, T> = (Option<&'a Arc<T>>, Option<&'a Arc<T>>);

/// A set with one item per key, in key order. Serialized as a list.
pub struct KeyedSet<T: Keyed>(OrdMap<T::Key, Arc<T>>);

impl<T: Keyed> KeyedSet<T> {
    /// The number of items.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The item with this key.
    pub fn get(&self, key: &T::Key) -> Option<&Arc<T>> {
        self.0.get(key)
    }

    /// Iterates over all items.
    pub fn iter(&self) -> <&Self as IntoIterator>::IntoIter {
        self.0.values()
    }

    /// The items with keys in this range.
    pub fn range(&self, keys: impl RangeBounds<T::Key>) -> impl Iterator<Item = &Arc<T>> {
        self.0.range(keys).map(|(_, item)| item)
    }

    /// The items that differ from those in `previous_set`.
    pub fn diff_against<'a>(&'a self, previous_set: &'a Self) -> impl Iterator<Item = Difference<'a, T>> {
        previous_set.0.diff(&self.0).map(|difference| match difference {
            DiffItem::Add(_, new_item) => (None, Some(new_item)),
            DiffItem::Update { old: (_, old_item), new: (_, new_item) } => (Some(old_item), Some(new_item)),
            DiffItem::Remove(_, old_item) => (Some(old_item), None),
        })
    }

    /// The items added or changed since `previous_set`.
    pub fn new_since<'a>(&'a self, previous_set: &'a Self) -> impl Iterator<Item = &'a Arc<T>> {
        self.diff_against(previous_set).filter_map(|(_, new_item)| new_item)
    }

    /// Inserts an item, and returns the previous item with its key.
    pub fn insert(&mut self, item: impl Into<Arc<T>>) -> Option<Arc<T>> {
        let item = item.into();
        self.0.insert(item.key(), item)
    }

    /// Removes the item with this key.
    pub fn remove(&mut self, key: &T::Key) -> Option<Arc<T>> {
        self.0.remove(key)
    }

    /// Keeps only the items that match the predicate.
    pub fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        for item in self.clone().iter().filter(|item| !keep(item)) {
            self.remove(&item.key());
        }
    }

    /// Applies `change` to the items that match `predicate`; their keys may change too.
    pub fn change(&mut self, predicate: impl Fn(&T) -> bool, mut change: impl FnMut(&mut T))
    where
        T: Clone,
    {
        let mut matching_items: Vec<T> =
            self.iter().filter(|item| predicate(item)).map(|item| T::clone(item)).collect();
        for item in &mut matching_items {
            self.remove(&item.key());
            change(item);
        }
        self.extend(matching_items);
    }
}

impl<T: Keyed> Default for KeyedSet<T> {
    fn default() -> Self {
        Self(OrdMap::new())
    }
}

impl<T: Keyed> Clone for KeyedSet<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: Keyed> PartialEq for KeyedSet<T> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl<T: Keyed> Eq for KeyedSet<T> {}

impl<T: Keyed + fmt::Debug> fmt::Debug for KeyedSet<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self).finish()
    }
}

impl<'a, T: Keyed> IntoIterator for &'a KeyedSet<T> {
    type Item = &'a Arc<T>;
    type IntoIter = ordmap::Values<'a, T::Key, Arc<T>, DefaultSharedPtr>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<T: Keyed, I: Into<Arc<T>>> Extend<I> for KeyedSet<T> {
    fn extend<All: IntoIterator<Item = I>>(&mut self, items: All) {
        for item in items {
            self.insert(item);
        }
    }
}

impl<T: Keyed, I: Into<Arc<T>>> FromIterator<I> for KeyedSet<T> {
    fn from_iter<All: IntoIterator<Item = I>>(items: All) -> Self {
        let mut keyed_set = Self::default();
        keyed_set.extend(items);
        keyed_set
    }
}

impl<T: Keyed + Serialize> Serialize for KeyedSet<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.iter().map(Arc::as_ref))
    }
}

impl<'de, T: Keyed + Deserialize<'de>> Deserialize<'de> for KeyedSet<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::<T>::deserialize(deserializer).map(Self::from_iter)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::cell::Cell;
    use std::cmp::Ordering;
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    thread_local!(static COMPARED: Cell<usize> = const { Cell::new(0) });

    /// A key that counts how often it is compared.
    #[derive(Debug, Clone, PartialEq, Eq)]
    struct Counted(u32);

    impl Ord for Counted {
        fn cmp(&self, other: &Self) -> Ordering {
            COMPARED.set(COMPARED.get() + 1);
            self.0.cmp(&other.0)
        }
    }

    impl PartialOrd for Counted {
        fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
            Some(self.cmp(other))
        }
    }

    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    struct Item(u32, u8);

    impl Keyed for Item {
        type Key = Counted;

        fn key(&self) -> Counted {
            Counted(self.0)
        }
    }

    fn even(count: u32) -> KeyedSet<Item> {
        (0..count).map(|number| Item(2 * number, 0)).collect()
    }

    proptest! {
        /// Parts skipped as shared are never compared again, so a missed difference would stay missed.
        #[test]
        fn keyed_set_diff_reports_all_random_inserts_updates_and_removals(
            count in 0_u32..1500,
            changes in prop::collection::vec((0_u32..3000, 1_u32..40, prop::option::of(0_u8..2)), 0..8),
        ) {
            let before = even(count);
            let mut after = before.clone();
            for (first, length, value) in changes {
                for key in first..first + length {
                    match value {
                        Some(value) => after.insert(Item(key, value)),
                        None => after.remove(&Counted(key)),
                    };
                }
            }
            let mut expected: BTreeMap<u32, Difference<'_, Item>> = BTreeMap::new();
            before.iter().for_each(|item| expected.entry(item.0).or_default().0 = Some(item));
            after.iter().for_each(|item| expected.entry(item.0).or_default().1 = Some(item));
            let expected: Vec<_> = expected.into_values().filter(|(old, new)| old != new).collect();
            prop_assert_eq!(after == before, expected.is_empty());
            prop_assert_eq!(after.diff_against(&before).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn keyed_set_diff_after_one_insert_into_100k_items_needs_under_500_comparisons() {
        let before = even(100_000);
        let mut after = before.clone();
        after.insert(Item(77_777, 1));
        COMPARED.set(0);
        assert_eq!(after.diff_against(&before).count(), 1);
        assert!(COMPARED.get() < 500, "{}", COMPARED.get());
    }

    #[test]
    fn keyed_set_change_reindexes_items_whose_key_was_modified() {
        let mut set = even(3);
        set.change(|item| item.0 > 0, |item| item.0 += 2);
        set.retain(|item| item.0 > 0);
        assert_eq!(serde_json::to_string(&set).unwrap(), "[[4,0],[6,0]]");
        assert_eq!(serde_json::from_str::<KeyedSet<Item>>("[[6,0],[4,0]]").unwrap(), set);
    }
}
