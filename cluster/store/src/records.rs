//! Typed access to records: the store objects of the kinds in `records.proto`, which share one table.

use skep_cluster_api::record::Body;
use skep_cluster_api::store_action::Action;
use skep_cluster_api::{self as api, Object, ObjectKind, Record, StoreAction};

use super::{View, remove};

/// A protobuf message type that can be saved in the swarm store as the body of a generic `Record` object.
pub trait RecordBody: Sized + 'static {
    /// The prefix of the store IDs of all records of this kind.
    const PREFIX: &'static str;

    fn into_body(self) -> Body;

    fn from_record(record: &Record) -> Option<&Self>;
}

macro_rules! record_bodies {
    ($($name:ident $prefix:literal,)*) => {$(
        impl RecordBody for api::$name {
            const PREFIX: &'static str = concat!($prefix, "/");

            fn into_body(self) -> Body {
                Body::$name(self)
            }

            fn from_record(record: &Record) -> Option<&Self> {
                if let Some(Body::$name(body)) = &record.body { Some(body) } else { None }
            }
        }
    )*};
}

record_bodies! {
    VolumeData "volume-data",
    OperationDetails "operation-details",
    BackupRole "backup-role",
    Release "release",
    ReleaseData "release-data",
    Admission "admission",
    ProblemSettings "problem-settings",
    Alert "alert",
    AlertTarget "alert-target",
    AlertSilence "alert-silence",
    AlertSettings "alert-settings",
    ProxyOptions "proxy-options",
    TraefikConfig "traefik-config",
    SpareCertificates "spare-certificates",
    BoundAccount "bound-account",
    DnsChallenge "dns-challenge",
    RetiredAccount "retired-account",
    WithdrawnKey "withdrawn-key",
}

fn record_id<T: RecordBody>(key: &str) -> String {
    [T::PREFIX, key].concat()
}

pub fn remove_record<T: RecordBody>(key: &str) -> StoreAction {
    remove(ObjectKind::Record, record_id::<T>(key))
}

impl View {
    pub fn record<T: RecordBody>(&self, key: &str) -> Option<&T> {
        T::from_record(self.records.get(&record_id::<T>(key))?)
    }

    /// When a record was last written, in nanoseconds since the epoch.
    pub fn record_updated_ns<T: RecordBody>(&self, key: &str) -> Option<i64> {
        Some(self.records.get(&record_id::<T>(key))?.meta?.updated_at_ns)
    }

    /// All records of one kind, with their keys.
    pub fn records<T: RecordBody>(&self) -> impl Iterator<Item = (&str, &T)> {
        let from_prefix = self.records.range(T::PREFIX.to_owned()..);
        from_prefix.map_while(|(id, record)| id.strip_prefix(T::PREFIX).zip(T::from_record(record)))
    }

    /// Returns the store action that saves `body` under `key`, creating or replacing the record. Committing it fails with a conflict if the
    /// record was modified after this `View` was taken.
    pub fn put_record<T: RecordBody>(&self, key: &str, body: T) -> StoreAction {
        let id = record_id::<T>(key);
        let stored_record = self.records.get(&id);
        let new_record = Record {
            id,
            meta: stored_record.and_then(|stored_record| stored_record.meta),
            body: Some(body.into_body()),
        };
        let action = if stored_record.is_some() { Action::Update } else { Action::Create };
        StoreAction { action: Some(action(Object::from(new_record))) }
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::{BackupRole, StoreTransaction, VolumeData};

    use super::*;

    #[test]
    fn store_records_are_versioned_listed_by_kind_and_snapshotted() {
        let transaction = |actions| StoreTransaction { actions, ..StoreTransaction::default() };
        let mut view = View::default();
        let created = vec![view.put_record("a", BackupRole::default()), view.put_record("b", VolumeData::default())];
        view.apply_transaction(&transaction(created), 1).unwrap();
        let undecided = BackupRole { is_undecided: true, ..BackupRole::default() };
        let change = transaction(vec![view.put_record("a", undecided.clone())]);
        view.apply_transaction(&change, 2).unwrap();
        assert!(view.apply_transaction(&change, 3).is_err());
        let mut view = View::from_snapshot(view.to_snapshot());
        assert_eq!(Vec::from_iter(view.records::<BackupRole>()), [("a", &undecided)]);
        view.apply_transaction(&transaction(vec![remove_record::<VolumeData>("b")]), 4).unwrap();
        assert_eq!(view.record::<VolumeData>("b"), None);
    }
}
